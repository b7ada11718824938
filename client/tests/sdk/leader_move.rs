//! Tests that a busy client follows the leader, and that other clients stay where they are.

use std::sync::{Arc, Mutex};

use raftlock::Client;
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::support::table::Table;
use crate::support::*;

struct Setup {
    client: Client,
    a: Node,
    /// The tasks that serve the client's streams to `b`.
    streams_to_b: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Setup {
    /// A client on `a`, which has just reported `leader`.
    async fn after_election(leader: &str) -> Setup {
        let net = Net::default();
        let (mut a, mut b) = (net.server("a:1"), net.server("b:1"));
        b.set(State::Down);
        let client = net.client("a:1,b:1");
        let mut stream = open_stream(&mut a, &client).await;
        b.set(State::Up);

        let table = Table::default();
        stream.send(Event::Moved(v1::Moved { leader: leader.to_owned() })).await;
        tokio::spawn(table.clone().respond(stream));
        a.serve_sessions(&table);

        let streams_to_b = Arc::new(Mutex::new(Vec::new()));
        let accepted = streams_to_b.clone();
        tokio::spawn(async move {
            loop {
                let serving = tokio::spawn(table.clone().respond(b.stream().await));
                accepted.lock().unwrap().push(serving);
            }
        });
        Setup { client, a, streams_to_b }
    }

    /// Acquires `rate` locks per second, for at most a minute. Returns the seconds until the client
    /// opened another stream to `b`.
    async fn until_moved(&self, rate: f64) -> Option<f64> {
        let count = || self.streams_to_b.lock().unwrap().len();
        let (before, began) = (count(), Instant::now());
        while count() == before {
            if began.elapsed() > s(60.0) {
                return None;
            }
            let _guard = self.client.lock("k").await.unwrap();
            sleep(s(1.0 / rate)).await;
        }
        Some(began.elapsed().as_secs_f64())
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_client_moves_to_the_new_leader_once_and_keeps_its_locks() {
    let setup = Setup::after_election("b:1").await;
    let guard = setup.client.lock("held").await.unwrap();
    let seconds = setup.until_moved(7.0).await.expect("the client moves");
    assert!((14.0..20.0).contains(&seconds), "{seconds}");

    assert_eq!(setup.until_moved(20.0).await, None);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_client_stays_if_it_is_not_busy_or_does_not_list_the_leader() {
    for (leader, rate) in [("b:1", 6.0), ("elsewhere:1", 20.0), ("", 20.0)] {
        assert_eq!(Setup::after_election(leader).await.until_moved(rate).await, None, "{leader}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_does_not_flap_between_a_follower_and_a_failing_leader() {
    let setup = Setup::after_election("b:1").await;
    setup.a.follow("b:1");
    let _guard = setup.client.lock("held").await.unwrap();
    setup.until_moved(20.0).await.expect("the client moves");
    sleep(s(60.0)).await;

    setup.streams_to_b.lock().unwrap()[0].abort();
    let seconds = setup.until_moved(20.0).await.expect("the client tries again");
    assert!((25.0..30.0).contains(&seconds), "{seconds}");
}
