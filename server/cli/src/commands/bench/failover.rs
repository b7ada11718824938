//! The `failover` and `transfer` benchmarks. They kill the leader under load, or transfer its
//! leadership, and measure the longest time in which no lock is granted.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::change_members_request::Change;
use raftlock_server::clock::Clock;

use super::load::Measured;
use super::pairs::connect;
use super::results::{histogram, micros};
use super::{Args, Bench, Workload};
use crate::commands::cluster::members;
use crate::output::failure::Failure;
use crate::output::print;

/// Time between two leader changes. Longer than a failover, so that the load is steady again.
const SETTLE: Duration = Duration::from_secs(3);

/// The time of the last grant, and the longest time between two grants since [`Gaps::take_longest`]
/// was called.
struct Gaps {
    clock: Arc<dyn Clock>,
    last: Cell<Duration>,
    longest: Cell<Duration>,
    grants: Cell<u64>,
}

impl Gaps {
    fn new(clock: Arc<dyn Clock>) -> Gaps {
        let last = Cell::new(clock.monotonic());
        Gaps { clock, last, longest: Cell::default(), grants: Cell::default() }
    }

    fn grant(&self) {
        let now = self.clock.monotonic();
        let gap = now - self.last.replace(now);
        self.longest.set(self.longest.get().max(gap));
        self.grants.set(self.grants.get() + 1);
    }

    /// The longest gap between grants since the last call, including a gap that is still ongoing.
    fn take_longest(&self) -> Duration {
        self.longest.take().max(self.clock.monotonic() - self.last.get())
    }
}

/// Runs `clients` clients while the leader changes `--kills` times.
pub async fn run(bench: &mut Bench, args: &Args, clients: usize) -> Result<Measured, Failure> {
    let began = bench.clock.monotonic();
    let gaps = Rc::new(Gaps::new(bench.clock.clone()));
    let client = connect(&bench.target).await?;
    let over = Rc::new(Cell::new(false));
    let errors = Rc::new(RefCell::new(Vec::new()));

    let working = tokio::task::LocalSet::new();
    for number in 0..clients {
        let client = client.clone();
        let gaps = gaps.clone();
        let over = over.clone();
        let errors = errors.clone();
        working.spawn_local(async move {
            while !over.get() {
                let pair = async {
                    let guard = client.lock(format!("bench-{number}")).await?;
                    gaps.grant();
                    guard.release().await
                };
                if let Err(error) = pair.await {
                    errors.borrow_mut().push(Failure::from(error).to_string());
                }
            }
        });
    }

    let mut times = histogram();
    let changes = working.run_until(async {
        tokio::time::sleep(SETTLE).await;
        for _ in 0..args.kills {
            gaps.take_longest();
            change_leader(bench, args).await?;
            tokio::time::sleep(SETTLE).await;
            times.saturating_record(micros(gaps.take_longest()));
            if let Some(local) = &mut bench.local {
                local.ready().await?;
            }
        }
        Ok::<_, Failure>(())
    });
    changes.await?;

    over.set(true);
    working.await;
    client.close().await;

    if let Some(first) = errors.borrow().first() {
        print::aside(format_args!(
            "{} acquire/release pairs failed; first error: {first}",
            errors.borrow().len()
        ));
    }
    Ok(Measured::new(times, gaps.grants.get(), bench.clock.monotonic() - began))
}

async fn change_leader(bench: &mut Bench, args: &Args) -> Result<(), Failure> {
    match (&mut bench.local, args.workload) {
        (Some(local), Workload::Failover) => {
            let leader = local.leader().await?;
            local.kill(leader).await?;
            // Restart the server, as an init system would.
            tokio::time::sleep(SETTLE / 2).await;
            local.begin(leader)
        }
        _ => members::request_change(Change::TransferLeader(String::new()), false, &bench.target)
            .await
            .map(drop),
    }
}
