//! Kills and freezes real server processes. Acknowledged locks must survive, the queue must keep
//! its order, and a holder must notice when it loses its lock. H1, H2 and so on are the safety
//! properties listed under "History checks" in `tests/sim/README.md`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::Processes;
use raftlock::{Client, ErrorKind, LockGuard};
use raftlock_harness::cluster::{PAUSE, eventually, soon};
use raftlock_sim::history::History;

const TTL: Duration = Duration::from_secs(10);

async fn client(processes: &Processes, owner: &str) -> Client {
    Client::builder()
        .endpoints(processes.endpoints())
        .owner(owner)
        .connect()
        .await
        .expect("a server responds")
}

/// The name and fencing token of every held lock.
async fn held(client: &Client) -> BTreeSet<(String, u64)> {
    let locks = eventually("the locks can be listed", async || client.list("").await.ok()).await;
    let mut held = BTreeSet::new();
    for lock in locks {
        let info =
            eventually("the lock can be read", async || client.get(&lock.name).await.ok()).await;
        held.extend(info.holders.iter().map(|holder| (lock.name.clone(), holder.token.get())));
    }
    held
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_and_twenty_waiters_keep_their_order_when_the_leader_is_killed() {
    let mut processes = Processes::start(3, &[]).await;
    let holder = client(&processes, "holder").await;
    let history = History::new();
    let asked = history.now();
    let guard = holder.lock("hot").ttl(TTL).await.expect("granted");
    let hold = history.granted("holder", "hot", guard.token().get(), asked);

    // Twenty clients, queued one after another, so that their order is known.
    let served = Arc::new(AtomicUsize::new(0));
    let mut waiters = Vec::new();
    for at in 0..20usize {
        let (mine, history, served) =
            (client(&processes, &format!("w{at:02}")).await, history.clone(), served.clone());
        let task = tokio::spawn(async move {
            let asked = history.now();
            let guard = mine.lock("hot").ttl(TTL).await.expect("granted in the end");
            let hold = history.granted(&format!("w{at:02}"), "hot", guard.token().get(), asked);
            let position = served.fetch_add(1, Ordering::SeqCst);
            history.releasing(hold);
            guard.release().await.expect("released");
            history.released(hold);
            mine.close().await;
            position
        });
        waiters.push(task);
        eventually("the waiter is queued", async || {
            (holder.get("hot").await.ok()?.queue_length as usize > at).then_some(())
        })
        .await;
    }

    let leader = processes.leader().await;
    processes.kill(leader);
    // The lock is still held, with the same token, and the queue is unchanged.
    let info = eventually("a new leader responds", async || {
        let info = holder.get("hot").await.ok()?;
        (info.queue_length == 20).then_some(info)
    })
    .await;

    assert_eq!(info.holders[0].token, guard.token());
    assert!(guard.is_held());
    let order: Vec<String> = info.waiters.iter().map(|waiter| waiter.owner.clone()).collect();
    let expected: Vec<String> = (0..20).map(|at| format!("w{at:02}")).collect();
    assert_eq!(order, expected);
    // Outlast the lease that the old leader granted, to prove that the client renews with the
    // new leader.
    tokio::time::sleep(TTL + Duration::from_secs(1)).await;
    assert!(guard.is_held(), "{:?}", guard.state());

    history.releasing(hold);
    guard.release().await.expect("released");
    history.released(hold);
    for (at, waiter) in waiters.into_iter().enumerate() {
        assert_eq!(waiter.await.expect("no panic"), at, "first come, first served");
    }
    let summary = history.check().expect("H1 to H3");
    assert_eq!(summary.grants, 21);

    // After a restart from disk, all servers report the same locks.
    let last = holder.lock("after").ttl(Duration::from_secs(600)).await.expect("granted");
    let survivors: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    survivors.iter().for_each(|at| processes.kill(*at));
    (0..3).for_each(|at| processes.spawn(at));
    processes.ready().await;
    for server in &processes.servers {
        let alone = Client::builder()
            .endpoints(format!("http://{}", server.listen))
            .connect()
            .await
            .expect("it responds");
        assert_eq!(held(&alone).await, BTreeSet::from([("after".to_owned(), last.token().get())]));
        alone.close().await;
    }
    holder.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_are_killed_under_load_and_nothing_acknowledged_is_lost() {
    let mut processes = Processes::start(3, &[]).await;
    let history = History::new();
    let (tried, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let mut clients = Vec::new();
    for at in 0..4 {
        clients.push(client(&processes, &format!("c{at}")).await);
    }
    let loads: Vec<_> = clients
        .iter()
        .enumerate()
        .map(|(at, client)| {
            let (client, history) = (client.clone(), history.clone());
            let (tried, stop) = (tried.clone(), stop.clone());
            tokio::spawn(take_and_keep(format!("c{at}"), client, history, tried, stop))
        })
        .collect();
    let more_are_tried = async |more: u64| {
        let before = tried.load(Ordering::Relaxed);
        let ran = async || (tried.load(Ordering::Relaxed) > before + more).then_some(());
        eventually("the load runs", ran).await;
    };
    for round in 1..=3 {
        more_are_tried(100).await;
        (0..3).for_each(|at| processes.kill(at));
        (0..3).for_each(|at| processes.spawn(at));
        processes.ready().await;
        println!("round {round}: {} locks tried", tried.load(Ordering::Relaxed));
    }
    more_are_tried(50).await;
    stop.store(true, Ordering::Relaxed);
    // The guards must live until the check is done: a dropped guard releases its lock.
    let mut guards = Vec::new();
    for load in loads {
        guards.extend(load.await.expect("no panic"));
    }
    println!("{}", history.check().expect("H1 to H3"));
    let reader = client(&processes, "reader").await;
    let standing = history.check_durable(&held(&reader).await).expect("H10");
    println!("{standing} grants stand");
    assert!(standing > 100, "too little load: only {standing} locks are still held");
    assert_eq!(standing, guards.len());
    assert!(guards.iter().all(LockGuard::is_held));
    drop(guards);
    reader.close().await;
    for client in clients {
        client.close().await;
    }
}

/// Acquires one lock after another until `stop` is set, and releases every third. Returns the
/// other guards.
async fn take_and_keep(
    owner: String,
    client: Client,
    history: History,
    tried: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Vec<LockGuard> {
    // No lease may expire during the test: at the end every hold must still exist.
    const TTL: Duration = Duration::from_secs(3600);
    let mut kept = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE).await;
        let number = tried.fetch_add(1, Ordering::Relaxed);
        let (name, asked) = (format!("lock-{number}"), history.now());
        let guard = match client.lock(&name).ttl(TTL).await {
            Ok(guard) => guard,
            // The cluster was unavailable for too long. The lock may have been granted, but the
            // grant was never acknowledged.
            Err(error) if error.kind() == ErrorKind::Unavailable => continue,
            Err(error) => panic!("{owner}: {name}: {error}"),
        };
        let hold = history.granted(&owner, &name, guard.token().get(), asked);
        if number.is_multiple_of(3) {
            history.releasing(hold);
            if guard.release().await.is_ok() {
                history.released(hold);
            }
        } else {
            kept.push(guard);
        }
    }
    kept
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn if_all_servers_freeze_the_holder_knows_before_its_lease_can_expire() {
    let processes = Processes::start(3, &[]).await;
    let holder = client(&processes, "holder").await;
    let ttl = Duration::from_secs(3);
    let guard = holder.lock("k").ttl(ttl).await.expect("granted");
    let lost = tokio::spawn(guard.lost());
    (0..3).for_each(|at| processes.signal(at, libc::SIGSTOP));
    // The client counts its lease from when it sent its last confirmed renewal, which was before
    // the freeze. So it must give up the lock within one TTL.
    tokio::time::sleep(ttl).await;
    assert!(!guard.is_held());
    soon("the holder is told", lost).await.expect("no panic");
    (0..3).for_each(|at| processes.signal(at, libc::SIGCONT));
    holder.close().await;
}
