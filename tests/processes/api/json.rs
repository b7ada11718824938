//! The JSON API for clients without gRPC: long polling, streamed responses as JSON lines, and
//! retry delays.

use std::time::Duration;

use raftlock_testing::wait::{eventually, soon};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::support::{CALM, Processes};

/// A call in progress. Dropping it closes the connection.
struct Call(Lines<BufReader<TcpStream>>);

impl Call {
    async fn with(address: &str, method: &str, headers: &str, body: Value) -> Call {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        let head = format!(
            "POST /raftlock.v1.RaftLock/{method} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n{headers}"
        );
        let length = body.to_string().len();
        let request = format!(
            "{head}content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.expect("it reads");
        Call(BufReader::new(stream).lines())
    }

    async fn next(&mut self) -> Value {
        loop {
            let line = soon("a response", self.0.next_line())
                .await
                .expect("it is open")
                .expect("a response");
            if line.starts_with('{') {
                return serde_json::from_str(&line).expect("JSON");
            }
        }
    }
}

async fn call(address: &str, method: &str, body: Value) -> Value {
    Call::with(address, method, "", body).await.next().await
}

fn of(owner: &str) -> Value {
    json!({ "resourceId": "k", "clientId": owner, "requestId": "1" })
}

/// A long-polling `Lock` request. If it is still waiting after `answer_ms`, the server responds
/// with `queued`.
fn long_poll(owner: &str, answer_ms: i64) -> Value {
    json!({
        "resourceId": "k", "clientId": owner, "requestId": "1", "ttlSeconds": 600, "waitMs": 600_000,
        "answerMs": answer_ms,
    })
}

async fn waiters(address: &str) -> Value {
    call(address, "GetLock", json!({ "resourceId": "k" })).await["waiters"].take()
}

#[tokio::test]
async fn a_batch_error_has_the_limit_on_waits() {
    let cluster = Processes::start(1, &[]).await;
    let too_long = json!({ "resourceId": "k", "clientId": "ann", "waitMs": 600_001 });
    let body = json!({ "operations": [{ "lock": too_long }] });
    let response = call(&cluster.servers[0].listen, "Batch", body).await;
    assert_eq!(response["results"][0]["error"]["metadata"]["wait_ms_max"], "600000", "{response}");
}

#[tokio::test]
async fn a_batch_streams_its_results_as_they_become_known() {
    let processes = Processes::start(1, &[]).await;
    let address = &processes.servers[0].listen;
    call(address, "Lock", of("ann")).await;
    let operations =
        json!([{ "lock": long_poll("bob", 600_000) }, { "renew": { "resourceId": "k" } }]);
    let mut batch = Call::with(address, "Batch", "", json!({ "operations": operations })).await;
    let rejected = batch.next().await["results"][0].take();
    assert_eq!(
        (&rejected["index"], &rejected["error"]["code"]),
        (&json!(1), &json!("invalid_argument"))
    );
    call(address, "Unlock", of("ann")).await;
    let granted = batch.next().await["results"][0].take();
    assert_eq!((&granted["index"], &granted["lock"]["success"]), (&Value::Null, &json!(true)));
}

#[tokio::test]
async fn long_polls_keep_their_queue_position_through_any_server() {
    let cluster = Processes::start(3, CALM).await;
    let at = &cluster.servers[0].listen;
    assert_eq!(call(at, "Lock", long_poll("holder", 1)).await["success"], true);
    assert_eq!(call(at, "Lock", long_poll("first", 1)).await["queued"], true);
    for server in &cluster.servers {
        for owner in ["second", "first"] {
            let began = Instant::now();
            assert_eq!(call(&server.listen, "Lock", long_poll(owner, 50)).await["queued"], true);
            assert!(began.elapsed() >= Duration::from_millis(50));
        }
    }
    // The lock is granted to `first` between two of its polls.
    call(at, "Unlock", of("holder")).await;
    assert_eq!(call(at, "Lock", long_poll("second", 1)).await["queued"], true);
    let granted = call(at, "Lock", long_poll("first", 1)).await;
    assert_eq!((&granted["success"], &granted["remainingMs"]), (&json!(true), &json!("600000")));
    call(at, "Unlock", of("second")).await;
    assert_eq!(waiters(at).await, json!([]));
}

#[tokio::test]
async fn a_queue_position_is_kept_for_ten_seconds_after_the_last_poll() {
    let cluster = Processes::start(1, &[]).await;
    let at = &cluster.servers[0].listen;
    call(at, "Lock", long_poll("holder", 1)).await;
    let began = Instant::now();
    assert_eq!(call(at, "Lock", long_poll("gone", 2_000)).await["queued"], true);
    eventually("it is forgotten", async || (cluster.status(0).await?.waiters == 0).then_some(()))
        .await;
    assert!(began.elapsed() > Duration::from_millis(11_900), "{:?}", began.elapsed());
    assert_eq!(cluster.expired_sessions(0).await, 1);
}

/// Starts a long poll that stays open, and waits until the only server has proposed it.
async fn open_poll(cluster: &Processes, owner: &str, headers: &str) -> Call {
    let commands = async || Some(cluster.status(0).await?.counters?.commands);
    let before = eventually("the server responds", async || commands().await).await;
    let poll =
        Call::with(&cluster.servers[0].listen, "Lock", headers, long_poll(owner, 500_000)).await;
    eventually("the poll is proposed", async || commands().await.filter(|now| *now > before)).await;
    poll
}

/// Checks that a request keeps its queue position when a stale poll for it ends. In production, a
/// stale poll is one that a follower forwards late, after the client has sent its next, live poll.
/// So the test opens the live poll first. It then opens the stale poll with `headers`, and passes
/// it to `end`, which terminates it.
async fn a_stale_poll_ends(headers: &str, end: impl AsyncFnOnce(Call)) {
    let cluster = Processes::start(1, &[]).await;
    let at = &cluster.servers[0].listen;
    call(at, "Lock", long_poll("holder", 1)).await;
    let live = open_poll(&cluster, "first", "").await;
    let _second = open_poll(&cluster, "second", "").await;
    end(open_poll(&cluster, "first", headers).await).await;
    // This poll takes longer than the 2 s after which the leader would remove a canceled request
    // from the queue.
    assert_eq!(call(at, "Lock", long_poll("third", 3_000)).await["queued"], true);
    assert_eq!(waiters(at).await[0]["owner"], "first");

    // Now cancel the live poll, which must remove the request from the queue. The lock table honors
    // a cancellation only for the poll that it applied last, here the stale one. So the leader must
    // propose cancellations for both polls. Otherwise the request would stay queued until
    // it expires.
    let began = Instant::now();
    drop(live);
    eventually("the first waiter has left", async || {
        (waiters(at).await[0]["owner"] == "second").then_some(())
    })
    .await;
    assert!(began.elapsed() >= Duration::from_secs(2), "the client has time for its next poll");
    assert_eq!(cluster.expired_sessions(0).await, 0);
}

#[tokio::test]
async fn the_queue_position_survives_the_cancellation_of_a_stale_poll() {
    a_stale_poll_ends("", async |stale| drop(stale)).await;
}

#[tokio::test]
async fn the_queue_position_survives_the_timeout_of_a_stale_poll() {
    let times_out = async |mut stale: Call| assert!(stale.next().await["code"].is_string());
    a_stale_poll_ends("connect-timeout-ms: 3000\r\n", times_out).await;
}

#[tokio::test]
async fn invalid_long_polls_are_rejected() {
    let cluster = Processes::start(1, &[]).await;
    let without_id = json!({ "resourceId": "k", "clientId": "me", "waitMs": 9, "answerMs": 1 });
    for wrong in [without_id, long_poll("me", -1), long_poll("me", i64::MAX)] {
        let rejection = call(&cluster.servers[0].listen, "Lock", wrong).await;
        assert!(rejection["message"].to_string().contains("answer_ms"), "{rejection}");
    }
}

#[tokio::test]
async fn the_rate_limit_exempts_later_polls_and_its_errors_include_a_retry_delay() {
    let acl = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&acl, "[anonymous]\nlock = [\"*\"]\nobserve = true\nrate = 4\n")
        .expect("written");
    let cluster = Processes::start(1, &[&format!("--auth={}", acl.path().display())]).await;
    let at = &cluster.servers[0].listen;
    call(at, "Lock", long_poll("holder", 1)).await;
    for owner in ["first"; 20].into_iter().chain(["second", "third"]) {
        assert_eq!(call(at, "Lock", long_poll(owner, 1)).await["queued"], true, "{owner}");
    }
    let rejected = async || call(at, "Lock", of("hasty")).await.get("details").cloned();
    let details = eventually("it is rate limited", rejected).await;
    assert_eq!(details[0]["debug"]["reason"], "RATE_LIMITED");
    let delay = details[1]["debug"]["retryDelay"]
        .as_str()
        .and_then(|it| it.strip_suffix('s')?.parse().ok());
    assert!(delay.is_some_and(|seconds: f64| 0.0 < seconds && seconds < 0.26), "{details}");
}

#[tokio::test]
async fn a_watch_streams_json_lines_and_the_last_one_has_the_error() {
    let mut cluster = Processes::start(1, &[]).await;
    let (at, lock) = (&cluster.servers[0].listen.clone(), json!({ "resourceId": "k" }));
    assert_eq!(call(at, "Watch", json!({})).await["code"], "invalid_argument");
    let mut watch = Call::with(at, "Watch", "", lock.clone()).await;
    let mut short = Call::with(at, "Watch", "connect-timeout-ms: 2000\r\n", lock).await;
    let mut head = String::new();
    while !head.ends_with("\n\n") {
        head +=
            &(soon("a header", watch.0.next_line()).await.expect("it is open").expect("a line")
                + "\n");
    }
    assert!(head.contains("x-accel-buffering: no\n"), "nginx would buffer the stream: {head}");
    watch.next().await;
    let token = call(at, "Lock", of("holder")).await["fencingToken"].take();
    let told = async || watch.next().await.pointer("/locks/0/holders/0/fencingToken").cloned();
    assert_eq!(eventually("it is told", told).await, token);
    let end = async |call: &mut Call| {
        eventually("it ends", async || call.next().await.get("error").cloned()).await
    };
    assert_eq!(end(&mut short).await["code"], "deadline_exceeded");
    cluster.terminate(0).await;
    assert_eq!(end(&mut watch).await["code"], "unavailable");
}

#[tokio::test]
async fn grpc_compression_headers_do_not_break_json_calls() {
    let cluster = Processes::start(1, &[]).await;
    let headers = "grpc-encoding: gzip\r\ngrpc-accept-encoding: gzip\r\n";
    for (method, field) in [("GetLock", "holders"), ("Watch", "locks")] {
        let mut call =
            Call::with(&cluster.servers[0].listen, method, headers, json!({ "resourceId": "k" }))
                .await;
        assert!(call.next().await[field].is_array());
    }
}

#[tokio::test]
async fn released_holds_do_not_count_against_the_limit_of_a_query_for_lost_holds() {
    let cluster = Processes::start(1, &["--history=1MiB"]).await;
    let at = &cluster.servers[0].listen;
    call(at, "Lock", json!({ "resourceId": "k", "clientId": "lost", "ttlSeconds": 1 })).await;
    call(at, "Lock", long_poll("released", 60_000)).await;
    call(at, "Unlock", of("released")).await;
    let newest = async |only_lost: bool| {
        call(at, "History", json!({ "most": 1, "onlyLost": only_lost })).await["holds"][0]["owner"]
            .clone()
    };
    eventually("it is written", async || (newest(false).await == "released").then_some(())).await;
    assert_eq!(newest(true).await, "lost");
}
