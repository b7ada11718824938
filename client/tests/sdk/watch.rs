//! Tests lock watches, including failover and errors.

use crate::support::*;
use futures_util::StreamExt;
use raftlock::{ErrorKind, LockInfo};
use raftlock_proto::v1;
use raftlock_proto::v1::watch_request::What;
use tokio::time::Instant;
use tonic::Status;

/// Builds a watch response from (lock name, fencing token) pairs. A token of 0 means that the lock is free.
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
async fn a_watch_goes_on_elsewhere_and_tells_only_what_differs() {
    let net = Net::default();
    let (mut first, mut second) = (net.node("a:1"), net.node("b:1"));
    let client = net.client("a:1,b:1");
    let mut watch = client.watch_all("k");
    let ((asked, told), others) = tokio::select! {
        watch = first.watch() => (watch, &mut second),
        watch = second.watch() => (watch, &mut first),
    };
    assert_eq!(asked.what, Some(What::Prefix("k".to_owned())));
    told.send(states(&[("k1", 5), ("k2", 6)], true)).await.unwrap();
    assert_eq!(token(&watch.next().await.unwrap()), ("k1", 5));
    assert_eq!(token(&watch.next().await.unwrap()), ("k2", 6));
    told.send(Err(Status::unavailable("no leader"))).await.unwrap();
    let (_, told) = others.watch().await;
    told.send(states(&[("k1", 5), ("k3", 7)], true)).await.unwrap();
    assert_eq!(token(&watch.next().await.unwrap()), ("k3", 7));
    assert_eq!(token(&watch.next().await.unwrap()), ("k2", 0));
    drop(watch);
    told.closed().await;
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_is_told_and_a_silent_server_is_left() {
    let net = Net::default();
    let mut node = net.node("a:1");
    let client = net.client("a:1");
    let mut watch = client.watch("k");
    let (asked, told) = node.watch().await;
    assert_eq!(asked.what, Some(What::ResourceId("k".to_owned())));
    told.send(states(&[("k", 0)], true)).await.unwrap();
    assert!(watch.next().await.unwrap().is_free());
    let silent_since = Instant::now();
    let (_, told) = node.watch().await;
    assert!(silent_since.elapsed() < s(16.0), "{:?}", silent_since.elapsed());
    told.send(states(&[("k", 0)], true)).await.unwrap();
    told.send(states(&[("k", 3)], true)).await.unwrap();
    assert_eq!(token(&watch.next().await.unwrap()), ("k", 3));
    client.close().await;
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_is_refused_says_why() {
    let net = Net::default();
    let mut node = net.node("a:1");
    let client = net.client("a:1");
    assert_eq!(client.watch("").next().await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(
        client.watch_all("x".repeat(513)).next().await.unwrap_err().kind(),
        ErrorKind::InvalidArgument
    );
    let mut watch = client.watch_all("");
    let (_, told) = node.watch().await;
    told.send(Err(Status::permission_denied("no right"))).await.unwrap();
    assert_eq!(watch.next().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_has_missed_changes_begins_anew_alone() {
    let (net, mut node, client) = pair().await;
    let _watches = [client.watch("a"), client.watch("b")];
    let ((_, first), (_, second)) = (node.watch().await, node.watch().await);
    first.send(Err(Status::aborted("changes were left out"))).await.unwrap();
    let (asked, _first) = node.watch().await;
    assert_eq!(asked.what, Some(What::ResourceId("a".to_owned())));
    settle().await;
    assert!(!second.is_closed(), "the server works, so the other one goes on");
    assert_eq!(net.dials("a:1"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_a_stream_that_ends_after_its_error() {
    let net = Net::default();
    let mut node = net.node("a:1");
    let client = net.client("a:1");
    let watch = client.watch_all("k");
    let (_, told) = node.watch().await;
    told.send(states(&[("k1", 5), ("k2", 6)], true)).await.unwrap();
    let states = tokio::spawn(watch.map(|state| state.map(|lock| lock.name).map_err(|e| e.kind())).collect());
    settle().await;
    client.close().await;
    let states: Vec<_> = states.await.unwrap();
    assert_eq!(states, [Ok("k1".to_owned()), Ok("k2".to_owned()), Err(ErrorKind::Closed)]);
}

#[cfg(feature = "serde")]
#[tokio::test(start_paused = true)]
async fn what_a_watch_tells_can_be_written_as_json() {
    let net = Net::default();
    let mut node = net.node("a:1");
    let client = net.client("a:1");
    let mut watch = client.watch("k");
    let (_, told) = node.watch().await;
    told.send(states(&[("k", 5)], true)).await.unwrap();
    let lock = watch.next().await.unwrap();
    let json = serde_json::to_value(&lock).unwrap();
    assert_eq!((&json["name"], &json["holders"][0]["token"]), (&"k".into(), &5.into()));
    assert_eq!(serde_json::from_value::<LockInfo>(json).unwrap(), lock);
}
