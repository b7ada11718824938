//! Runs one schedule of the SDK tests: a random sequence of client actions and network faults. Two
//! or three applications use locks over faulty connections. The connections are then healed, the
//! clients close, and their history is checked.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::Client;
use raftlock::environment::{ClientEnvironment, Executor};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::app::{AT_THE_LAST_MOMENT, App, LOST, TTL_MAX};
use super::connections::Connections;
use super::leader::Leader;
use crate::history::History;
use crate::tally::Tally;
use crate::world::lock;

/// The time limit for an application, in simulated time. It is generous: an application makes at
/// most four acquires, and each waits for at most 5 s.
const LIMIT: Duration = Duration::from_secs(120);

/// The time limit for closing a client over healthy connections, which takes a few round trips.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// The counter of held locks that the `operator` task revoked.
const REVOKED: &str = "locks revoked";

/// Runs the schedule of one seed.
///
/// # Errors
/// Describes the check that failed.
pub fn run(seed: u64) -> Result<Tally, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    runtime.build().expect("a runtime").block_on(schedule(seed))
}

async fn schedule(seed: u64) -> Result<Tally, String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let locks: Vec<String> = (0..rng.usize(1..=2)).map(|at| format!("lock-{at}")).collect();
    let leader = Leader::new(&locks);
    let began = Instant::now();
    let history = History::with_clock(move || began.elapsed());
    let tally = Arc::new(Mutex::new(Tally::default()));
    let has_faults = rng.u8(0..4) > 0;
    let (mut clients, mut apps) = (Vec::new(), Vec::new());
    for at in 0..rng.usize(2..=3) {
        let (accepting, accepted) = mpsc::unbounded_channel();
        leader.serve(accepted);
        let connections =
            Connections::new(rng.u64(..), if has_faults { rng.u64(0..400) } else { 1 }, accepting);
        let name = format!("c{at}");
        let client = client(&name, &connections, rng.u64(..)).map_err(|error| error.to_string())?;
        let app = App {
            name,
            client: client.clone(),
            locks: locks.clone(),
            rng: fastrand::Rng::with_seed(rng.u64(..)),
            history: history.clone(),
            tally: tally.clone(),
        };
        apps.push(tokio::spawn(app.live()));
        clients.push((client, connections));
    }
    let all_connections: Vec<Connections> =
        clients.iter().map(|(_, connections)| connections.clone()).collect();
    let injector =
        has_faults.then(|| tokio::spawn(inject_faults(all_connections, rng.fork(), tally.clone())));
    let operator =
        tokio::spawn(operator(leader.clone(), locks, rng.fork(), history.clone(), tally.clone()));
    for app in apps {
        let ended = timeout(LIMIT, app)
            .await
            .map_err(|_| format!("an application has not finished after {LIMIT:?}"))?;
        ended.map_err(|panic| format!("an application: {panic}"))?;
    }
    operator.abort();
    injector.inspect(tokio::task::JoinHandle::abort);
    for (client, connections) in &clients {
        connections.heal();
        // `close` returns only after the locks of all dropped guards have been released.
        timeout(CLOSE_LIMIT, client.close())
            .await
            .map_err(|_| format!("a close takes longer than {CLOSE_LIMIT:?}"))?;
    }
    let mut tally = lock(&tally).clone();
    if has_faults || tally.get(AT_THE_LAST_MOMENT) + tally.get(LOST) > 0 {
        // A client considers its lease expired slightly before the leader does, and then sends no
        // release. Wait until such leases have also expired on the leader.
        tokio::time::sleep(TTL_MAX + Duration::from_secs(2)).await;
    }
    let log = leader.verdict().map_err(|what| format!("{what} (faults injected: {has_faults})"))?;
    history
        .check_against(&log)
        .and_then(|()| history.check().map(drop))
        .map_err(|violation| violation.to_string())?;
    tally.add("client schedules", 1);
    Ok(tally)
}

fn client(name: &str, connections: &Connections, seed: u64) -> Result<Client, raftlock::Error> {
    let began = Instant::now();
    let dialed = connections.clone();
    let environment = ClientEnvironment {
        clock: Arc::new(move || Duration::from_secs(1_000) + began.elapsed()),
        executor: Executor::Given(Arc::new(|keeper| drop(tokio::spawn(keeper)))),
        resolve: None,
        dial: Arc::new(move |_| Box::pin(dialed.clone().dial())),
        auth_token: None,
        seed: Some(seed),
    };
    Client::builder().endpoints("a:1,b:1").owner(name).environment(environment).lazy()
}

/// Revokes a lock now and then, until this task is aborted.
async fn operator(
    leader: Leader,
    locks: Vec<String>,
    mut rng: fastrand::Rng,
    history: History,
    tally: Arc<Mutex<Tally>>,
) {
    loop {
        tokio::time::sleep(Duration::from_millis(rng.u64(100..3_000))).await;
        let name = &locks[rng.usize(0..locks.len())];
        if let Some(token) = leader.token(name) {
            history.revoking(token, false);
        }
        if leader.revoke(name) {
            lock(&tally).add(REVOKED, 1);
        }
    }
}

/// Repeatedly injects a fault into a random client's connections and heals it, until this task
/// is aborted.
async fn inject_faults(
    connections: Vec<Connections>,
    mut rng: fastrand::Rng,
    tally: Arc<Mutex<Tally>>,
) {
    loop {
        tokio::time::sleep(Duration::from_millis(rng.u64(50..1_500))).await;
        let one = &connections[rng.usize(0..connections.len())];
        // The fault can outlast a lease.
        let time = Duration::from_millis(rng.u64(10..2_500));
        let what = match rng.u8(0..4) {
            0 | 1 => {
                one.cut();
                "connections cut"
            }
            2 => {
                one.set_down(true);
                one.cut();
                tokio::time::sleep(time).await;
                one.set_down(false);
                "server outages"
            }
            _ => {
                one.set_drops_responses(true);
                tokio::time::sleep(time).await;
                one.set_drops_responses(false);
                "response losses"
            }
        };
        lock(&tally).add(what, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::super::app::FOUND_DONE;
    use super::*;

    #[test]
    fn random_schedules_pass_and_cover_every_fault_and_guard_ending() {
        let mut all = Tally::default();
        // The last two seeds are regression tests: for a busy loop, and for a caller that kept
        // waiting after its lock was lost.
        (1..=100).chain([3_899, 6_386]).for_each(|seed| {
            all.merge(&run(seed).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}")))
        });
        let expected = [
            "grants",
            "acquires dropped",
            "extensions",
            LOST,
            REVOKED,
            FOUND_DONE,
            AT_THE_LAST_MOMENT,
            "connections cut",
            "response losses",
            "server outages",
        ];
        let endings =
            ["Release", "Finish", "Drop", "OffRuntime", "Panic", "Abort", "RuntimeShutdown"];
        let endings = endings.map(|ending| format!("guards ended by {ending}"));
        for what in expected.map(str::to_owned).into_iter().chain(endings) {
            assert!(all.get(&what) > 0, "{what}: {all}");
        }
    }
}
