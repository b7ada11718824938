//! Multi-lock calls on busy locks, in the clients that send one request per lock.
//! `.ci/run long-conformance` runs the tests in `long`.

use std::time::Duration;

use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::{eventually, soon};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::driver::start;

const WORK: Duration = Duration::from_millis(10);

async fn queue_has(sdk: &Client, name: &str, length: u32) {
    let has_length = async || (sdk.get(name).await.ok()?.queue_length == length).then_some(());
    eventually(&format!("{length} wait for {name}"), has_length).await;
}

/// Lets the driver, which waits for `a`, fail its first round on `b`. Returns both locks once the
/// driver waits for `a` again.
async fn spoil_round(sdk: &Client, a: LockGuard) -> (LockGuard, LockGuard) {
    let b = sdk.lock("b").await.expect("it is free");
    let again = tokio::spawn(sdk.lock("a").acquire());
    queue_has(sdk, "a", 2).await;
    a.release().await.expect("it was held");
    let a = soon("the round fails", again).await.expect("no panic").expect("granted");
    queue_has(sdk, "a", 1).await;
    (a, b)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_multi_lock_call_keeps_its_first_lock_while_it_passes_through_a_similar_queue() {
    let (_cluster, mut driver, sdk) = start(1).await;
    let a = sdk.lock("a").await.expect("it is free");
    driver.tell("transfer", "lock b,a ttl=60000");
    queue_has(&sdk, "a", 1).await;
    let (a, b) = spoil_round(&sdk, a).await;
    sleep(Duration::from_secs(4)).await;
    a.release().await.expect("it was held");
    queue_has(&sdk, "b", 1).await;
    sdk.lock("a").wait(Duration::from_secs(1)).await.expect_err("the driver keeps it for 6 s");
    drop(b);
    driver.says("transfer", "held").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_multi_lock_call_succeeds_beside_eight_busy_single_lock_users() {
    let (_cluster, mut driver, sdk) = start(1).await;
    let mut users = JoinSet::new();
    for name in ["a", "b"].repeat(4) {
        let sdk = sdk.clone();
        users.spawn(async move {
            while let Ok(_guard) = sdk.lock(name).await {
                sleep(WORK).await;
            }
        });
    }
    for id in (0..5).map(|number| number.to_string()) {
        driver.ask(&id, "lock b,a wait=30000", "held").await;
        driver.ask(&id, "release", "released").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_deadlock_with_reverse_nesting_or_an_atomic_request_resolves_itself() {
    let (_cluster, mut driver, sdk) = start(1).await;
    for (id, is_atomic) in [("nested", false), ("atomic", true)] {
        let a = sdk.lock("a").await.expect("it is free");
        driver.tell(id, "lock b,a");
        queue_has(&sdk, "a", 1).await;
        // In its second round, the driver keeps `a` while it waits for `b`.
        let (a, b) = spoil_round(&sdk, a).await;
        let b = (!is_atomic).then_some(b);
        let rival = tokio::spawn(
            sdk.lock_all(["a", "b"].into_iter().take(1 + usize::from(is_atomic))).acquire(),
        );
        queue_has(&sdk, "a", 2).await;
        a.release().await.expect("it was held");
        let rival = soon("the deadlock resolves", rival).await.expect("no panic").expect("granted");
        queue_has(&sdk, "b", 1).await;
        // The driver now waits for `b`, for as long as that takes, and leaves `a` alone.
        assert_eq!(sdk.get("a").await.expect("it serves").queue_length, 0);
        drop((rival, b));
        driver.says(id, "held").await;
        driver.ask(id, "release", "released").await;
    }
}

mod long {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::{Arc, Mutex};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tokio::time::Instant;

    use super::*;
    use crate::languages::driver::{Driver, SharedDriver};
    use crate::support::{PATIENT, Processes, chosen_binary};

    fn two_accounts(count: usize, rng: &mut StdRng) -> [usize; 2] {
        let from = rng.random_range(0..count);
        [from, (from + rng.random_range(1..count)) % count]
    }

    /// The transfers that 64 workers complete on four accounts in 8 s.
    async fn transfers(driver: &SharedDriver, round: &str, nests: bool) -> u64 {
        let (end, mut workers) = (Instant::now() + Duration::from_secs(8), JoinSet::new());
        for worker in 0..64 {
            let (driver, round) = (driver.clone(), format!("{round}-{nests}"));
            workers.spawn(async move {
                let (mut rng, mut done) = (StdRng::seed_from_u64(worker), 0);
                for attempt in (0..).take_while(|_| Instant::now() < end) {
                    let mut names =
                        two_accounts(4, &mut rng).map(|account| format!("{round}/{account}"));
                    names.sort();
                    let calls = if nests { names.to_vec() } else { vec![names.join(",")] };
                    let mut held = Vec::new();
                    for call in &calls {
                        let id = format!("{worker}-{attempt}-{call}");
                        match &*driver.ask(&id, &format!("lock {call} wait=5000")).await {
                            "busy" => break,
                            line => assert!(line.starts_with("held"), "{line}"),
                        }
                        held.push(id);
                    }
                    if held.len() == calls.len() {
                        sleep(WORK).await;
                        done += u64::from(Instant::now() < end);
                    }
                    for id in held.iter().rev() {
                        assert_eq!(driver.ask(id, "release").await, "released");
                    }
                }
                done
            });
        }
        workers.join_all().await.into_iter().sum()
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a client: tests/conformance/run"]
    async fn hot_transfers_reach_80_percent_of_sorted_nesting() {
        // The ratio depends on the commit latency, so the servers must be optimized.
        let cluster = Processes::start_binary(3, PATIENT, chosen_binary()).await;
        let driver = Driver::start(&cluster.endpoints()).await.share();
        let mut ratios = Vec::new();
        for round in ["1", "2", "3"] {
            let (nested, multi) =
                (transfers(&driver, round, true).await, transfers(&driver, round, false).await);
            println!("round {round}: {multi} transfers with one call, {nested} with nesting");
            ratios.push(100 * multi / nested);
        }
        ratios.sort_unstable();
        assert!(ratios[1] >= 80, "{ratios:?} percent");
    }

    #[derive(Clone, Copy, Default)]
    struct Account {
        balance: i64,
        token: u64,
        is_in_use: bool,
    }

    /// Reads both balances, works, and writes them. Overlapping transfers would lose an update.
    async fn transfer(
        ledger: &Mutex<[Account; 100]>,
        accounts: [usize; 2],
        token: u64,
        cents: i64,
    ) {
        let balances = accounts.map(|at| {
            let account = &mut ledger.lock().expect("not poisoned")[at];
            assert!(!account.is_in_use, "account {at} has two holders");
            assert!(token > account.token, "account {at}: token {token} after {}", account.token);
            (account.token, account.is_in_use) = (token, true);
            account.balance
        });
        sleep(WORK).await;
        for (at, balance) in accounts.into_iter().zip([balances[0] - cents, balances[1] + cents]) {
            ledger.lock().expect("not poisoned")[at] = Account { balance, token, is_in_use: false };
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs all clients: tests/conformance/run"]
    async fn five_languages_share_a_ledger_through_leader_crashes() {
        let mut cluster = Processes::start(3, &[]).await;
        let (ledger, stop) =
            (Arc::new(Mutex::new([Account::default(); 100])), raftlock::CancellationToken::new());
        let (mut workers, mut counts) = (JoinSet::new(), Vec::new());
        for command in std::env::var("DRIVERS").expect("DRIVERS has one command per line").lines() {
            let (driver, count) = (
                Driver::run(command, &cluster.endpoints(), &[]).await.share(),
                Arc::new(AtomicU64::new(0)),
            );
            for worker in 0..8 {
                let (driver, ledger, stop, count) =
                    (driver.clone(), ledger.clone(), stop.clone(), count.clone());
                let mut rng = StdRng::seed_from_u64(8 * counts.len() as u64 + worker);
                workers.spawn(async move {
                    for id in (0..)
                        .take_while(|_| !stop.is_cancelled())
                        .map(|number| format!("{worker}-{number}"))
                    {
                        let [from, to] = two_accounts(100, &mut rng);
                        let line =
                            driver.ask(&id, &format!("lock account:{from},account:{to}")).await;
                        let token = line.strip_prefix("held ").unwrap_or_else(|| panic!("{line}"));
                        transfer(
                            &ledger,
                            [from, to],
                            token.parse().expect("a token"),
                            rng.random_range(1..100),
                        )
                        .await;
                        assert_eq!(driver.ask(&id, "release").await, "released");
                        count.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            counts.push(count);
        }
        assert_eq!(counts.len(), 5);
        let done = || counts.iter().map(|count| count.load(Ordering::Relaxed)).collect::<Vec<_>>();
        let await_progress = async || {
            let before = done();
            let all_progress = async || {
                done().iter().zip(&before).all(|(now, before)| *now >= before + 100).then_some(())
            };
            eventually("every language makes progress", all_progress).await;
        };
        for _ in 0..10 {
            await_progress().await;
            let leader = cluster.leader().await;
            cluster.kill(leader);
            await_progress().await;
            cluster.spawn(leader);
            cluster.ready().await;
        }
        stop.cancel();
        workers.join_all().await;
        println!("transfers in each language: {:?}", done());
        assert_eq!(
            ledger.lock().expect("not poisoned").iter().map(|account| account.balance).sum::<i64>(),
            0
        );
    }
}
