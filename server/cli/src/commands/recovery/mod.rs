//! `backup` and `restore`, which copy done marks and limits from one cluster to another. Neither
//! copies held locks or Raft state.

pub mod backup;
mod file;
mod listing;
mod marks;
pub mod restore;

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftlock_proto::v1::{ListLocksRequest, StatusResponse};

use crate::args::target::Target;
use crate::commands::locks::list;
use crate::output::failure::Failure;

/// The status of a cluster that is serving. `advice` says what to do if it is not.
async fn serving_status(target: &Target, advice: &str) -> Result<StatusResponse, Failure> {
    // Unlike `Status`, a read waits for a leader.
    let read = list::page(&ListLocksRequest { page_size: 1, ..Default::default() }, target).await;
    read.map_err(|failure| match failure {
        Failure::NoLeader(why) => Failure::NoLeader(format!("{why}\n{advice}")),
        Failure::NotAllowed(why) => Failure::NotAllowed(format!(
            "{}; use a server certificate, or for a backup, read = [\"*\"] and observe = true",
            why.split(';').next().unwrap_or_default()
        )),
        other => other,
    })?;

    let status = crate::commands::cluster::members::best_view(target).await?;
    match status.limits.is_empty() {
        true => {
            Err(Failure::NoLeader("the cluster is still starting; try again in a moment".into()))
        }
        false => Ok(status),
    }
}

/// Counts done marks on stderr, if that is a terminal. Cleared on drop.
fn progress(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "[{bar:40}] {human_pos} of {human_len} done marks, {elapsed}")
        }
        None => (ProgressBar::no_length(), "{spinner} {human_pos} done marks, {elapsed}"),
    };

    bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
    bar.enable_steady_tick(Duration::from_millis(200));
    bar.with_finish(ProgressFinish::AndClear)
}
