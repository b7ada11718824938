//! Tests DNS names with several addresses: the client must reach a healthy server, however the
//! other addresses fail.

use std::io;
use std::sync::{Arc, Mutex};

use crate::support::*;
use raftlock::Client;
use tokio::time::Instant;

/// The addresses that the name server returns for every name. An empty list is an error.
type Addresses = Arc<Mutex<Vec<&'static str>>>;

/// Returns a client whose only endpoint is the DNS name `service:1`.
fn client(net: &Net, addresses: &Addresses, seed: u64) -> Client {
    let (mut environment, _) = net.environment();
    let addresses = addresses.clone();
    environment.seed = Some(seed);
    environment.resolve = Some(Arc::new(move |name| {
        assert_eq!(name, "service:1");
        let found: Vec<String> =
            addresses.lock().unwrap().iter().map(|&address| address.to_owned()).collect();
        Box::pin(async {
            if found.is_empty() {
                Err(io::Error::new(io::ErrorKind::NotFound, "no such host"))
            } else {
                Ok(found)
            }
        })
    }));
    Client::builder().endpoints("service:1").environment(environment).lazy().unwrap()
}

#[tokio::test(start_paused = true)]
async fn unresponsive_addresses_do_not_block_connecting_to_a_healthy_address() {
    let addresses = Addresses::new(Mutex::new(vec!["black-hole", "frozen", "partitioned", "good"]));
    for seed in 0..8 {
        let net = Net::default();
        let [black_hole, frozen, partitioned, _good] =
            ["black-hole", "frozen", "partitioned", "good"].map(|address| net.server(address));
        black_hole.set(State::BlackHole);
        frozen.set(State::Frozen);
        partitioned.reject(Some(tonic::Status::unavailable("no leader is known")));
        let client = client(&net, &addresses, seed);
        let started = Instant::now();
        client.get("k").await.unwrap();
        assert!(started.elapsed() < s(0.6), "seed {seed}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_is_resolved_again_when_its_addresses_fail() {
    let net = Net::default();
    let (mut old, mut new) = (net.server("old"), net.server("new"));
    let addresses = Addresses::new(Mutex::new(vec!["old"]));
    let client = client(&net, &addresses, 1);
    let mut stream = open_stream(&mut old, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    old.set(State::Down);
    *addresses.lock().unwrap() = vec!["new"];
    drop(stream);
    let mut stream = new.stream().await;
    stream.resumed(1, &[(1, 5)], &[]).await;
    // When DNS lookups fail, the client uses the last known addresses.
    addresses.lock().unwrap().clear();
    drop(stream);
    new.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert!(guard.is_held());
    let dials = net.dials("old");
    tokio::time::sleep(s(5.0)).await;
    assert_eq!(net.dials("old"), dials, "the old address is no longer in DNS");
}

#[tokio::test(start_paused = true)]
async fn a_failed_lookup_is_reported_and_retried_until_the_name_resolves() {
    let net = Net::default();
    let mut server = net.server("late");
    let addresses = Addresses::default();
    let client = client(&net, &addresses, 1);
    let started = Instant::now();
    let error = client.get("k").await.unwrap_err().to_string();
    assert_eq!(started.elapsed().as_secs(), 5);
    assert!(error.ends_with("service:1: no such host"), "{error}");
    let waiting = tokio::spawn(client.lock("k").wait(s(60.0)).into_future());
    tokio::time::sleep(s(20.0)).await;
    addresses.lock().unwrap().push("late");
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn reads_and_locks_share_the_addresses_that_either_has_resolved() {
    for reads_first in [true, false] {
        let net = Net::default();
        net.server("good").serve_sessions(&table::Table::default());
        let addresses = Addresses::new(Mutex::new(vec!["good"]));
        let client = client(&net, &addresses, 1);

        for reads in [reads_first, !reads_first] {
            if reads {
                client.get("k").await.unwrap();
            } else {
                assert!(client.lock("k").try_acquire().await.unwrap().is_some());
            }
            addresses.lock().unwrap().clear();
        }
    }
}
