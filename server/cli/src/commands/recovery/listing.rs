//! Reads a cluster's done marks in the order of their names, one page at a time.

use std::collections::VecDeque;

use raftlock_proto::v1::{ListLocksRequest, LockSummary};

use crate::args::target::Target;
use crate::commands::locks::list::{self, PAGE_SIZE};
use crate::output::failure::Failure;

pub struct MarkListing<'a> {
    target: &'a Target,
    /// `None` after the last page.
    next: Option<ListLocksRequest>,
    /// The names of the current page that [`MarkListing::contains`] has not passed yet.
    names: VecDeque<String>,
}

impl MarkListing<'_> {
    pub fn new(target: &Target) -> MarkListing<'_> {
        let first =
            ListLocksRequest { page_size: PAGE_SIZE, with_marks: true, ..Default::default() };
        MarkListing { target, next: Some(first), names: VecDeque::new() }
    }

    pub async fn next_page(&mut self) -> Result<Option<Vec<LockSummary>>, Failure> {
        let Some(request) = self.next.take() else { return Ok(None) };
        let mut page = list::page(&request, self.target).await?;
        if !page.next_page_token.is_empty() {
            self.next = Some(ListLocksRequest { page_token: page.next_page_token, ..request });
        }
        page.locks.retain(|lock| lock.done);
        Ok(Some(page.locks))
    }

    /// Whether `name` is marked done. Ask in ascending order.
    pub async fn contains(&mut self, name: &str) -> Result<bool, Failure> {
        loop {
            match self.names.front() {
                Some(next) if next.as_str() < name => drop(self.names.pop_front()),
                Some(next) => return Ok(next == name),
                None => match self.next_page().await? {
                    Some(page) => self.names.extend(page.into_iter().map(|lock| lock.resource_id)),
                    None => return Ok(false),
                },
            }
        }
    }
}
