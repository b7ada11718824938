//! Busy SDK clients follow the leader, and keep the order of their requests while they do.

use std::fmt::{Debug, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use raftlock::Client;
use raftlock_sim::world::scenario::{Server, now, scenario};
use tokio::time::sleep;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::transfers::transfer_to;

const SECOND: Duration = Duration::from_secs(1);

/// Collects the SDK's log lines about new session streams, because a move to the leader is no event.
#[derive(Clone, Default)]
struct OpenedStreams(Arc<Mutex<Vec<String>>>);

impl OpenedStreams {
    fn collect(&self) -> tracing::subscriber::DefaultGuard {
        let keeper = Targets::new().with_target("raftlock::keeper::streams", Level::DEBUG);
        let subscriber = tracing_subscriber::registry().with(keeper).with(self.clone());
        tracing::subscriber::set_default(subscriber)
    }

    fn to(&self, server: Server) -> usize {
        let lines = self.0.lock().expect("not poisoned");
        lines.iter().filter(|line| line.contains(&format!("endpoint=\"{server}:"))).count()
    }
}

impl<S: Subscriber> Layer<S> for OpenedStreams {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            write!(line, "{field}={value:?} ").expect("a string grows");
        });
        if line.contains("stream opened") {
            self.0.lock().expect("not poisoned").push(line);
        }
    }
}

/// Acquires enough locks to count as busy, and then one every few seconds.
async fn keep_busy(client: &Client, number: u32, until: Duration) {
    let lock = |name: u32| client.lock(format!("{number}/{name}")).into_future();
    let _held = try_join_all((0..100).map(lock)).await.expect("granted");
    while now() < until {
        sleep(6 * SECOND).await;
        drop(lock(100).await.expect("granted"));
    }
}

/// `.ci/run long-simulation` sets `FLEET_SIZE` to 1,000.
#[test]
fn each_client_of_a_busy_fleet_moves_to_the_new_leader_once() {
    let size: u32 = std::env::var("FLEET_SIZE").map_or(20, |size| size.parse().expect("a number"));
    scenario(async move |cluster| {
        let servers = cluster.bootstrap::<3>().await;
        let mut fleet = Vec::new();
        for number in 0..size {
            fleet.push((number, cluster.client_of("app", &servers)));
        }
        let hold = async |(number, client): &(u32, Client)| {
            sleep(SECOND * *number / size).await;
            client.lock(format!("held/{number}")).await.expect("granted")
        };
        let held = join_all(fleet.iter().map(hold)).await;
        sleep(3 * SECOND).await;

        let opened = OpenedStreams::default();
        let _collecting = opened.collect();
        let killed = now();
        cluster.kill(cluster.leader().await).await;
        let leader = cluster.leader().await;
        sleep(SECOND).await;
        assert!(opened.to(leader) < size as usize, "no client needs to move");

        let busy = fleet.iter().map(async |(number, client)| {
            sleep(5 * SECOND * *number / size).await;
            keep_busy(client, *number, killed + 18 * SECOND).await;
        });
        join_all(busy).await;
        assert_eq!(opened.to(leader), size as usize);
        assert!(held.iter().all(|guard| guard.is_held()));
    });
}

/// Each caller has its own session, so a new acquire may use another session than the release that
/// it must not overtake.
#[test]
#[ignore = "expensive; `.ci/run simulation` runs it"]
fn each_of_2_048_callers_gets_its_dropped_lock_again_across_transfers() {
    scenario(async |cluster| {
        let servers @ [first, second, third] = cluster.bootstrap::<3>().await;
        let builder = cluster.client_builder(&servers).default_max_hold(600 * SECOND);
        let client = builder.lazy().expect("valid settings");

        let caller = async |number: usize| -> ! {
            loop {
                let guard = client.lock(format!("k{number}")).try_acquire().await;
                drop(guard.expect("a response").expect("the release came first"));
            }
        };
        let transfers = async {
            for (leader, target) in [(first, second), (second, third), (third, first)] {
                sleep(SECOND / 10).await;
                cluster.change(leader, transfer_to(target)).await.expect("transferred");
            }
            sleep(SECOND / 10).await;
        };
        tokio::select! {
            biased;
            () = transfers => {}
            _ = join_all((0..2_048).map(caller)) => {}
        }
        assert!(cluster.status(first).counters.expect("counters").commands > 4 * 2_048);
    });
}
