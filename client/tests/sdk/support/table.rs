//! A fake server with a minimal lock table, which responds without a script. Locks are exclusive
//! and granted in FIFO order, and sessions never expire. It is used by the threading tests, which
//! do not inspect messages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use super::*;

#[derive(Clone, Default)]
pub struct Table(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    last: u64,
    /// Each lock's requests as (session, ticket): first the holder, then the waiters.
    locks: BTreeMap<String, VecDeque<(u64, u64)>>,
    tokens: BTreeMap<(u64, u64), u64>,
    /// The highest renewal number of each session.
    numbers: BTreeMap<u64, u64>,
    pushes: BTreeMap<u64, mpsc::UnboundedSender<Event>>,
    pub renewals: usize,
    closed: usize,
}

impl Table {
    /// Serves on a separate thread, so that a test that blocks its thread does not stop the server.
    pub fn serve(&self, net: &Net, address: &str) {
        let (net, address, table) = (net.clone(), address.to_owned(), self.clone());
        let (ready, is_ready) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let mut server = net.server(&address);
                ready.send(()).unwrap();
                loop {
                    tokio::spawn(table.clone().respond(server.stream().await));
                }
            });
        });
        is_ready.recv().unwrap();
    }

    pub fn is_free(&self, name: &str) -> bool {
        self.0.lock().unwrap().locks.get(name).is_none_or(VecDeque::is_empty)
    }

    pub fn renewals(&self) -> usize {
        self.0.lock().unwrap().renewals
    }

    pub fn closed(&self) -> usize {
        self.0.lock().unwrap().closed
    }

    /// Serves one stream until it closes.
    pub async fn respond(self, mut script: Script) {
        script.renews = false;
        let (push, mut pushes) = mpsc::unbounded_channel();
        loop {
            tokio::select! {
                op = script.op() => match op {
                    Some(op) => self.0.lock().unwrap().take(op, &push),
                    None => return,
                },
                Some(event) = pushes.recv() => script.send(event).await,
            }
        }
    }
}

impl Inner {
    fn take(&mut self, op: Op, push: &mpsc::UnboundedSender<Event>) {
        let send = |event| drop(push.send(event));
        match op {
            Op::Open(open) => {
                self.last += 1;
                self.pushes.insert(self.last, push.clone());
                self.numbers.insert(self.last, open.number);
                send(Event::Opened(v1::SessionOpened {
                    key: open.key,
                    session: self.last,
                    number: open.number,
                }));
            }
            Op::Renew(renew) => {
                self.renewals += 1;
                for session in &renew.sessions {
                    self.numbers.insert(*session, renew.number);
                }
                send(Event::Renewed(v1::SessionsRenewed {
                    number: renew.number,
                    sessions: renew.sessions,
                }));
            }
            Op::Acquire(acquire) => {
                let name = acquire.names[0].clone();
                let queue = self.locks.entry(name.clone()).or_default();
                assert!(!queue.contains(&(acquire.session, acquire.ticket)), "duplicate acquire");
                queue.push_back((acquire.session, acquire.ticket));
                match queue.len() {
                    1 => self.grant(&name),
                    position => {
                        let queued = Outcome::Queued(v1::Queued { place: position as u32 - 1 });
                        self.tell(acquire.session, acquire.ticket, queued);
                    }
                }
            }
            Op::Release(v1::Release { session, ticket, .. })
            | Op::Cancel(v1::Cancel { session, ticket, .. }) => {
                self.remove(|request| request == (session, ticket));
                self.tell(session, ticket, Outcome::Finished(v1::Finished::default()));
            }
            Op::Close(v1::CloseSession { session }) => {
                self.closed += 1;
                self.remove(|(of, _)| of == session);
                send(Event::Lost(v1::SessionLost {
                    session,
                    key: 0,
                    reason: v1::session_lost::Reason::Closed.into(),
                }));
            }
            Op::Annotate(_) => unreachable!("the tests with this table change no metadata"),
            // On a busy machine, a response may be so slow that the client opens another stream.
            Op::Resume(v1::ResumeSession { key, session, .. }) => {
                self.pushes.insert(session, push.clone());
                send(Event::Resumed(self.resumed(key, session)));
            }
        }
    }

    fn resumed(&self, key: u64, session: u64) -> v1::SessionResumed {
        let mut response = v1::SessionResumed {
            key,
            session,
            number: self.numbers[&session],
            ..Default::default()
        };
        for queue in self.locks.values() {
            for (position, &(of, ticket)) in
                queue.iter().enumerate().filter(|(_, (of, _))| *of == session)
            {
                match position {
                    0 => response
                        .held
                        .push(v1::HeldTicket { ticket, token: self.tokens[&(of, ticket)] }),
                    _ => response.queued.push(v1::QueuedTicket { ticket, place: position as u32 }),
                }
            }
        }
        response
    }

    fn remove(&mut self, goes: impl Fn((u64, u64)) -> bool) {
        let names: Vec<String> = self.locks.keys().cloned().collect();
        for name in names {
            let queue = self.locks.get_mut(&name).unwrap();
            let holder = queue.front().copied();
            queue.retain(|&request| !goes(request));
            if queue.front().copied() != holder {
                self.grant(&name);
            }
        }
    }

    fn grant(&mut self, name: &str) {
        if let Some(&(session, ticket)) = self.locks[name].front() {
            self.last += 1;
            let token = self.last;
            self.tokens.insert((session, ticket), token);
            self.tell(
                session,
                ticket,
                Outcome::Granted(v1::Granted { token, ..Default::default() }),
            );
        }
    }

    fn tell(&self, session: u64, ticket: u64, outcome: Outcome) {
        let _ = self.pushes[&session].send(Event::Outcome(v1::TicketOutcome {
            session,
            ticket,
            outcome: Some(outcome),
        }));
    }
}
