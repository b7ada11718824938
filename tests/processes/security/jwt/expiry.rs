//! What happens to open calls, streams and connections when their JWT expires.

use std::error::Error;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream;
use raftlock::Client;
use raftlock_harness::cluster::{eventually, soon};
use raftlock_harness::issuer::{
    ISSUER, SigningKey, claims, replace_file, sleep_until_unix, unix_now,
};
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::v1::{LockRequest, SessionRequest, WatchRequest};
use tonic::{Code, Status, Streaming};

use super::{IssuerFiles, connect, get, lasting_token, metric};

/// Long enough to open a few calls on a slow machine.
const LIFETIME_SECONDS: u64 = 6;

/// How long a client waits before it retries with a new JWT. An ordinary canceled call would lose
/// its queue position sooner, after two seconds.
const AWAY: Duration = Duration::from_secs(3);

fn assert_expired(status: &Status) {
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains("the auth token expired"), "{status}");
}

async fn end_of<T>(mut stream: Streaming<T>) -> Status {
    loop {
        match soon("the stream ends", stream.message()).await {
            Ok(message) => assert!(message.is_some(), "the stream ended without an error"),
            Err(status) => return status,
        }
    }
}

async fn has_waiters(sdk: &Client, name: &str, count: usize) {
    let are_there = async || (sdk.get(name).await.ok()?.waiters.len() == count).then_some(());
    eventually(&format!("{name} has {count} waiters"), are_there).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_with_unavailable_and_their_connection_closes() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let cluster = files.start(1).await;
    let exp = unix_now() + LIFETIME_SECONDS;
    let mut client = connect(&cluster.endpoints(), &key.sign(&claims(ISSUER, exp))).await;
    let watch = client.watch(WatchRequest { what: Some(What::ResourceId("job".to_owned())) }).await;
    let session = client.session(stream::pending::<SessionRequest>()).await;

    assert_expired(&end_of(watch.expect("accepted").into_inner()).await);
    assert!(unix_now() >= exp, "the watch ended early");
    assert_expired(&end_of(session.expect("accepted").into_inner()).await);
    // A status has a `source` only if the connection has failed, not if the server has rejected
    // the call.
    let is_closed = async || get(&mut client, "job").await.expect_err("expired").source().map(drop);
    eventually("the connection closes", is_closed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sdk_sends_no_expired_token_on_its_standby_connection() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let (cluster, token_file) = (files.start(3).await, files.path("token"));
    let (leader, exp) = (cluster.leader().await, unix_now() + LIFETIME_SECONDS);
    let expiring = key.sign(&claims(ISSUER, exp));
    replace_file(&token_file, &expiring);

    // The SDK keeps a spare connection to its second endpoint, and switches to it when its JWT
    // expires.
    let standby = (leader + 1) % 3;
    let endpoints = [leader, standby].map(|at| cluster.servers[at].listen.clone()).join(",");
    let sdk = Client::builder()
        .endpoints(endpoints)
        .auth_token_file(&token_file)
        .connect()
        .await
        .expect("it serves");
    let held = sdk.lock("job").await.expect("free");

    // A server verifies a valid JWT only once, so after this call it verifies only the old one.
    let (address, lasting) = (&cluster.servers[standby].listen, lasting_token(&key));
    get(&mut connect(address, &lasting).await, "job").await.expect("accepted");
    let verified = async || metric(&cluster, standby, "raftlock_jwt_verifications_total").await;

    sleep_until_unix(exp - 2).await;
    replace_file(&token_file, &lasting);
    let before = verified().await;

    sleep_until_unix(exp + 1).await;
    held.extend(Duration::from_secs(60)).await.expect("it is still held");
    assert_eq!(verified().await, before);

    get(&mut connect(address, &expiring).await, "job").await.expect_err("expired");
    assert_eq!(verified().await, before + 1, "the count would have shown the old JWT");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_call_keeps_its_queue_position_for_a_retry_with_a_new_token() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let cluster = files.start(3).await;
    let (leader, sdk) =
        (cluster.leader().await, Client::connect(cluster.endpoints()).await.expect("it serves"));
    let cases = [leader, (leader + 1) % 3].into_iter().flat_map(|at| [(at, 0), (at, 300_000)]);
    join_all(cases.map(async |(at, answer_ms)| {
        let (name, address) = (format!("job-{at}-{answer_ms}"), &cluster.servers[at].listen);
        let held = sdk.lock(&name).await.expect("free");
        let request = LockRequest {
            resource_id: name.clone(),
            client_id: "first".to_owned(),
            request_id: "1".to_owned(),
            wait_ms: 600_000,
            answer_ms,
            ..Default::default()
        };
        let mut client =
            connect(address, &key.sign(&claims(ISSUER, unix_now() + LIFETIME_SECONDS))).await;
        let first_attempt = request.clone();
        let first = tokio::spawn(async move { client.lock(first_attempt).await });
        has_waiters(&sdk, &name, 1).await;
        let second = tokio::spawn(sdk.lock(&name).into_future());
        has_waiters(&sdk, &name, 2).await;

        assert_expired(
            &soon("the call ends", first).await.expect("no panic").expect_err("expired"),
        );
        tokio::time::sleep(AWAY).await;
        let mut client = connect(address, &lasting_token(&key)).await;
        let waiters = get(&mut client, &name).await.expect("accepted").waiters;
        assert_eq!(waiters[0].owner, "payments/first", "{name}");
        let (granted, released) =
            tokio::join!(soon("the retry", client.lock(request)), held.release());
        released.expect("released");
        assert!(granted.expect("accepted").into_inner().success && !second.is_finished(), "{name}");
        second.abort();
    }))
    .await;
}
