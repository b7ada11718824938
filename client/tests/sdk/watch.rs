//! Tests lock watches, including failover and errors.

use crate::support::*;
use futures_util::StreamExt;
use raftlock::{ErrorKind, LockInfo};
use raftlock_proto::v1;
use raftlock_proto::v1::watch_request::What;
use tokio::time::Instant;
use tonic::Status;

/// Builds a watch response from (lock name, fencing token) pairs. A token of 0 means that the lock
/// is free.
fn states(locks: &[(&str, u64)], complete: bool) -> Result<v1::WatchResponse, Status> {
    let state = |&(name, token): &(&str, u64)| v1::GetLockResponse {
        resource_id: name.to_owned(),
        holders: (token > 0)
            .then(|| v1::LockHolder { fencing_token: token, ..Default::default() })
            .into_iter()
            .collect(),
        holder_count: u32::from(token > 0),
        ..Default::default()
    };
    Ok(v1::WatchResponse { revision: 1, locks: locks.iter().map(state).collect(), complete })
}

fn token(lock: &LockInfo) -> (&str, u64) {
    (&lock.name, lock.holder().map_or(0, |holder| holder.token.get()))
}

#[tokio::test(start_paused = true)]
async fn a_watch_fails_over_and_yields_only_the_changes() {
    let net = Net::default();
    let (mut first, mut second) = (net.server("a:1"), net.server("b:1"));
    let client = net.client("a:1,b:1");
    let mut watch = client.watch_all("k");
    let ((asked, sender), others) = tokio::select! {
        watch = first.watch() => (watch, &mut second),
        watch = second.watch() => (watch, &mut first),
    };
    assert_eq!(asked.what, Some(What::Prefix("k".to_owned())));
    sender.send(states(&[("k1", 5), ("k2", 6)], true)).await.unwrap();
    assert_eq!(token(&watch.next().await.unwrap()), ("k1", 5));
    assert_eq!(token(&watch.next().await.unwrap()), ("k2", 6));
    sender.send(Err(Status::unavailable("no leader"))).await.unwrap();
    let (_, sender) = others.watch().await;
    sender.send(states(&[("k1", 5), ("k3", 7)], true)).await.unwrap();
    assert_eq!(token(&watch.next().await.unwrap()), ("k3", 7));
    assert_eq!(token(&watch.next().await.unwrap()), ("k2", 0));
    drop(watch);
    sender.closed().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_a_free_lock_and_reconnects_when_the_server_goes_silent() {
    let net = Net::default();
    let mut server = net.server("a:1");
    let client = net.client("a:1");
    let mut watch = client.watch("k");
    let (asked, sender) = server.watch().await;
    assert_eq!(asked.what, Some(What::ResourceId("k".to_owned())));
    sender.send(states(&[("k", 0)], true)).await.unwrap();
    assert!(watch.next().await.unwrap().is_free());
    let silent_since = Instant::now();
    let (_, sender) = server.watch().await;
    assert!(silent_since.elapsed() < s(16.0), "{:?}", silent_since.elapsed());
    sender.send(states(&[("k", 0)], true)).await.unwrap();
    sender.send(states(&[("k", 3)], true)).await.unwrap();
    assert_eq!(token(&watch.next().await.unwrap()), ("k", 3));
    client.close().await;
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_watch_returns_the_error() {
    let net = Net::default();
    let mut server = net.server("a:1");
    let client = net.client("a:1");
    assert_eq!(client.watch("").next().await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(
        client.watch_all("x".repeat(513)).next().await.unwrap_err().kind(),
        ErrorKind::InvalidArgument
    );
    let mut watch = client.watch_all("");
    let (_, sender) = server.watch().await;
    sender.send(Err(Status::permission_denied("no permission"))).await.unwrap();
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_missed_changes_restarts_without_affecting_other_watches() {
    let (net, mut server, client) = pair().await;
    let _a = client.watch("a");
    let (_, first) = server.watch().await;
    let _b = client.watch("b");
    let (_, second) = server.watch().await;
    first.send(Err(Status::aborted("changes were left out"))).await.unwrap();
    let (asked, _first) = server.watch().await;
    assert_eq!(asked.what, Some(What::ResourceId("a".to_owned())));
    settle().await;
    assert!(!second.is_closed(), "the server is healthy, so the other watch continues");
    assert_eq!(net.dials("a:1"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_a_stream_that_ends_after_its_error() {
    let net = Net::default();
    let mut server = net.server("a:1");
    let client = net.client("a:1");
    let watch = client.watch_all("k");
    let (_, sender) = server.watch().await;
    sender.send(states(&[("k1", 5), ("k2", 6)], true)).await.unwrap();
    let states = tokio::spawn(
        watch.map(|state| state.map(|lock| lock.name).map_err(|e| e.kind())).collect(),
    );
    settle().await;
    client.close().await;
    let states: Vec<_> = states.await.unwrap();
    assert_eq!(states, [Ok("k1".to_owned()), Ok("k2".to_owned()), Err(ErrorKind::Closed)]);
}

#[cfg(feature = "serde")]
#[tokio::test(start_paused = true)]
async fn a_watched_state_round_trips_through_json() {
    let net = Net::default();
    let mut server = net.server("a:1");
    let client = net.client("a:1");
    let mut watch = client.watch("k");
    let (_, sender) = server.watch().await;
    sender.send(states(&[("k", 5)], true)).await.unwrap();
    let lock = watch.next().await.unwrap();
    let json = serde_json::to_value(&lock).unwrap();
    assert_eq!((&json["name"], &json["holders"][0]["token"]), (&"k".into(), &5.into()));
    assert_eq!(serde_json::from_value::<LockInfo>(json).unwrap(), lock);
}
