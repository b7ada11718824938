//! Workloads in which each client acquires a lock, releases it and waits for the response. The
//! clients use separate locks (`pairs`), one exclusive lock (`hot`) or one shared lock (`shared`).
//! `mixed` mostly renews, as real clients do.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use raftlock::{Client, LockGuard};
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, UnlockRequest};

use super::load::{self, Measured};
use super::results::{histogram, micros};
use super::{Api, Args, Bench, Workload};
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::rpc::calls;

/// The TTL is long, so that renewals barely affect the measurement.
const TTL: Duration = Duration::from_secs(30);

/// The number of locks that a run with `--rate` cycles through. Equals the limit on in-flight
/// calls, so that no two calls contend for a lock.
const LOCKS: usize = load::IN_FLIGHT_MAX;

/// A new server is slower until its write-ahead log has reached its full size, which takes about
/// 1,000 consecutive pairs.
const WARM_UP_PAIRS: usize = 1_100;

/// Limits the warm-up on a slow disk.
const WARM_UP_LIMIT: Duration = Duration::from_secs(10);

/// Brings new servers to their steady state.
pub async fn warm_up(bench: &Bench) -> Result<(), Failure> {
    let client = connect(&bench.target).await?;
    let deadline = bench.clock.monotonic() + WARM_UP_LIMIT;
    for _ in 0..WARM_UP_PAIRS {
        if bench.clock.monotonic() >= deadline {
            break;
        }
        private(client.clone(), 0).await?;
    }
    client.close().await;
    Ok(())
}

/// Runs the workload for `time`.
pub async fn run(
    bench: &Bench,
    args: &Args,
    clients: usize,
    time: Duration,
) -> Result<Measured, Failure> {
    match (args.workload, args.api) {
        (Workload::Hot, _) => hot(bench, clients, time).await,
        (Workload::Shared, _) => shared(bench, clients, time).await,
        (Workload::Mixed, _) => mixed(bench, clients, time).await,
        (_, Api::Session) => session(bench, args.rate, clients, time).await,
        (_, Api::Unary) => unary(bench, args.rate, clients, time).await,
    }
}

/// Connects one SDK client. The benchmark's clients are tasks that share it, as the tasks of one
/// application would.
pub async fn connect(target: &Target) -> Result<Client, Failure> {
    let builder = target.client().owner("bench").default_ttl(TTL);
    Ok(builder.connect().await?)
}

/// Runs `pairs` as background load for another workload.
pub async fn background(
    bench: &Bench,
    clients: usize,
    time: Duration,
) -> Result<Measured, Failure> {
    session(bench, None, clients, time).await
}

async fn session(
    bench: &Bench,
    rate: Option<u32>,
    clients: usize,
    time: Duration,
) -> Result<Measured, Failure> {
    let client = connect(&bench.target).await?;
    let worker = client.clone();
    let measured =
        looped(bench, rate, clients, time, move |number| private(worker.clone(), number)).await;
    client.close().await;
    measured
}

/// Acquires and releases the lock of client `number`.
pub async fn private(client: Client, number: usize) -> Result<(), Failure> {
    let guard = client.lock(format!("bench-{}", number % LOCKS)).await?;
    Ok(guard.release().await?)
}

/// Mimics Chubby's traffic (OSDI 2006, section 4.1): 93% of the operations renew a lease, 6% read a
/// lock, and 1% release and reacquire a lock.
async fn mixed(bench: &Bench, clients: usize, time: Duration) -> Result<Measured, Failure> {
    let client = connect(&bench.target).await?;
    let name = |number: usize| format!("bench-{number}");
    let acquire = move |client: Client, number: usize| async move {
        // No automatic renewal: each renewal is an operation that is measured.
        client.lock(name(number)).auto_renew(false).await
    };
    let acquiring = (0..clients).map(|number| acquire(client.clone(), number));
    let holders = try_join_all(acquiring).await?.into_iter().enumerate();
    // Each client starts at a different point in the cycle of 100 operations.
    let holders = holders.map(|(number, guard)| MixedClient { turn: number, guard: Some(guard) });
    let holders: Rc<RefCell<Vec<MixedClient>>> = Rc::new(RefCell::new(holders.collect()));

    let worker = client.clone();
    let kept = holders.clone();
    let op = move |number: usize| {
        let client = worker.clone();
        let holders = kept.clone();
        async move {
            let (turn, guard) = {
                let holder = &mut holders.borrow_mut()[number];
                holder.turn += 1;
                let guard = holder.guard.take().expect("one operation of a client at a time");
                (holder.turn % 100, guard)
            };

            let guard = match turn {
                0 => {
                    guard.release().await?;
                    acquire(client, number).await?
                }
                1..=6 => {
                    client.get(name(number)).await?;
                    guard
                }
                _ => {
                    guard.extend(TTL).await?;
                    guard
                }
            };

            holders.borrow_mut()[number].guard = Some(guard);
            Ok(())
        }
    };

    let measured = load::closed(&bench.clock, clients, move |elapsed| elapsed < time, op).await;
    holders.borrow_mut().clear();
    client.close().await;
    measured
}

/// One client of [`mixed`].
struct MixedClient {
    turn: usize,
    /// `None` while an operation is running.
    guard: Option<LockGuard>,
}

async fn unary(
    bench: &Bench,
    rate: Option<u32>,
    clients: usize,
    time: Duration,
) -> Result<Measured, Failure> {
    // Call the leader directly if it is known: this saves each call a hop.
    let leader =
        calls::status(&bench.target, &bench.addresses[0]).await.map(|status| status.leader_address);
    let leader = leader.ok().filter(|leader| bench.addresses.contains(leader));
    let addresses = leader.map_or_else(|| bench.addresses.clone(), |leader| vec![leader]);

    let mut channels = Vec::new();
    for address in &addresses {
        channels.push(RaftLockClient::new(calls::connect(&bench.target, address).await?));
    }

    let pair = move |number: usize| {
        let mut client = channels[number % channels.len()].clone();
        async move { unary_pair(&mut client, number % LOCKS).await }
    };
    looped(bench, rate, clients, time, pair).await
}

async fn unary_pair(
    client: &mut RaftLockClient<raftlock::ServerChannel>,
    number: usize,
) -> Result<(), Failure> {
    let resource_id = format!("bench-{number}");
    let client_id = format!("bench-{number}");
    let lock = LockRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        ttl_seconds: TTL.as_secs() as i64,
        ..LockRequest::default()
    };
    let granted = client.lock(lock).await.map_err(calls::failed)?.into_inner();
    if !granted.success {
        return Err(Failure::Other(format!(
            "{resource_id} is held by another client: {}",
            granted.message
        )));
    }

    let fencing_token = granted.fencing_token;
    let unlock =
        UnlockRequest { resource_id, client_id, fencing_token, ..UnlockRequest::default() };
    client.unlock(unlock).await.map_err(calls::failed)?;
    Ok(())
}

async fn looped<F, Fut>(
    bench: &Bench,
    rate: Option<u32>,
    clients: usize,
    time: Duration,
    pair: F,
) -> Result<Measured, Failure>
where
    F: Fn(usize) -> Fut + 'static,
    Fut: Future<Output = Result<(), Failure>> + 'static,
{
    match rate {
        Some(rate) => load::open(&bench.clock, f64::from(rate), time, pair).await,
        None => load::closed(&bench.clock, clients, move |elapsed| elapsed < time, pair).await,
    }
}

/// All clients contend for one lock. Latency is measured from the start of a release until the next
/// holder has its grant.
async fn hot(bench: &Bench, clients: usize, time: Duration) -> Result<Measured, Failure> {
    let client = connect(&bench.target).await?;
    let worker = client.clone();
    let clock = bench.clock.clone();
    let released: Rc<Cell<Option<Duration>>> = Rc::default();
    let times = Rc::new(RefCell::new(histogram()));
    let noted = times.clone();

    let hand_over = move |_| {
        let client = worker.clone();
        let clock = clock.clone();
        let released = released.clone();
        let times = noted.clone();
        async move {
            let guard = client.lock("bench-hot").await?;
            if let Some(at) = released.take() {
                times.borrow_mut().saturating_record(micros(clock.monotonic() - at));
            }
            released.set(Some(clock.monotonic()));
            Ok(guard.release().await?)
        }
    };

    let measured =
        load::closed(&bench.clock, clients, move |elapsed| elapsed < time, hand_over).await;
    client.close().await;
    let times = times.borrow().clone();
    Ok(Measured { times, ..measured? })
}

async fn shared(bench: &Bench, clients: usize, time: Duration) -> Result<Measured, Failure> {
    let client = connect(&bench.target).await?;
    let worker = client.clone();
    let pair = move |_| {
        let client = worker.clone();
        async move {
            let guard = client.lock("bench-shared").shared().await?;
            Ok(guard.release().await?)
        }
    };
    let measured = load::closed(&bench.clock, clients, move |elapsed| elapsed < time, pair).await;
    client.close().await;
    measured
}
