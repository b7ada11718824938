//! Many workers transfer money between accounts, with one multi-lock call per transfer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock_harness::cluster::eventually;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::conformance::driver::{Driver, SharedDriver};
use crate::conformance::json::transfers::WORK;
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
async fn transfer(ledger: &Mutex<[Account; 100]>, accounts: [usize; 2], token: u64, cents: i64) {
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
                    let line = driver.ask(&id, &format!("lock account:{from},account:{to}")).await;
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
