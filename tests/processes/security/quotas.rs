//! Quotas, pending revocations and auth token rotation on a real server. The quota logic itself is
//! tested in `server/src/leader/properties.rs`.

#![cfg(target_os = "linux")]

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock::{Client, ServerChannel};
use raftlock_harness::cluster::{eventually, soon};
use raftlock_harness::proxy::Proxy;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::{NO_FORWARD_KEY, v1};
use tempfile::TempDir;
use tonic::{Code, Request};

use crate::support::cli::{Running, Server, finish, raftlock, sh};

fn with_acl(text: &str) -> (Server, TempDir) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("auth.toml");
    std::fs::write(&path, text).expect("written");
    let server = Server::with(|serve| {
        serve.arg("--auth").arg(&path);
    });
    (server, directory)
}

async fn connect(server: &Server) -> RaftLockClient<ServerChannel> {
    let target = ConnectTarget::named(&server.address);
    let connection =
        (ClientEnvironment::production().dial)(target.clone()).await.expect("it listens");
    let channel = raftlock::channel(connection, &target, None, Duration::from_secs(10)).await;
    RaftLockClient::new(channel.expect("it serves"))
}

fn lock(name: &str, owner: &str, wait_ms: i64) -> v1::LockRequest {
    let (resource_id, client_id, request_id) =
        (name.to_owned(), owner.to_owned(), owner.to_owned());
    v1::LockRequest {
        resource_id,
        client_id,
        request_id,
        wait_ms,
        ttl_seconds: 600,
        ..Default::default()
    }
}

#[test]
fn watch_warns_once_at_the_limit_and_keeps_retrying() {
    let (server, _acl) = with_acl("[anonymous]\nlock = [\"*\"]\nobserve = true\nstreams = 1\n");
    let first = Running::printing(server.command(["watch", "a"]));
    first.line(|line| line.find("a  free"));
    let mut second = sh("exec raftlock watch b 2>&1");
    second
        .env("RAFTLOCK_ENDPOINTS", &server.address)
        .env("RAFTLOCK_LOG", "warn,raftlock::reader=debug");
    let second = Running::printing(second);
    // Each attempt also logs the reason at the debug level.
    let is_warning =
        |line: &str| line.contains("limit of 1 streams").then(|| line.contains("WARN"));
    assert_eq!([(); 4].map(|()| second.line(is_warning)), [true, false, false, false]);
    drop(first);
    second.line(|line| line.find("b  free"));
}

#[tokio::test]
async fn the_stream_quota_counts_only_calls_that_wait() {
    let (server, _acl) = with_acl("[anonymous]\nlock = [\"*\"]\nobserve = true\nstreams = 1\n");
    let client = connect(&server).await;
    let call = async |request: Request<v1::LockRequest>| {
        client
            .clone()
            .lock(request)
            .await
            .map(|response| response.into_inner())
            .map_err(|status| status.code())
    };
    let free =
        join_all((0..60).map(|n| call(Request::new(lock(&format!("k{n}"), "holder", 60_000)))))
            .await;
    assert!(free.iter().all(|response| response.as_ref().is_ok_and(|it| it.success)), "{free:?}");

    let waits = async {
        let poll = v1::LockRequest { answer_ms: 1, ..lock("k0", "waiter", 60_000) };
        assert!(call(Request::new(poll)).await.expect("a quota slot is free").queued);
        call(Request::new(lock("k0", "waiter", 60_000))).await
    };
    let others = async {
        eventually("it waits", async || {
            let request = v1::GetLockRequest { resource_id: "k0".into(), ..Default::default() };
            (client.clone().get_lock(request).await.ok()?.into_inner().queue_length == 1)
                .then_some(())
        })
        .await;
        let mut direct = Request::new(lock("k0", "other", 60_000));
        direct.metadata_mut().insert(NO_FORWARD_KEY, "1".parse().expect("ASCII"));
        assert_eq!(call(direct).await, Err(Code::ResourceExhausted));
        assert!(call(Request::new(lock("k1", "holder", 60_000))).await.expect("a retry").success);
        server.run(["unlock", "k0", "--id", "holder"]).exits(0);
    };
    let (granted, ()) = soon("both finish", async { tokio::join!(waits, others) }).await;
    assert!(granted.expect("it has kept its quota slot").success);
}

#[tokio::test]
async fn at_its_quota_a_session_still_learns_that_a_lock_is_busy_or_done() {
    let (server, _acl) = with_acl("[anonymous]\nlock = [\"*\"]\nobserve = true\nlocks = 1\n");
    server.run(["lock", "k"]).exits(0);
    server.run(["run", "k", "--wait", "0s", "--", "true"]).exits(75);
    server.run(["unlock", "k", "--keep", "1h"]).exits(0);
    server.run(["once", "k", "--keep", "1h", "--", "false"]).exits(0);
}

#[tokio::test]
async fn a_watch_survives_the_rotation_of_its_auth_token() {
    let (old, new) =
        (finish(raftlock(["token", "app"])).exits(0), finish(raftlock(["token", "app"])).exits(0));
    let acl = |entry: &str| {
        format!("{entry}\nlock = [\"*\"]\n[anonymous]\nlock = [\"*\"]\nobserve = true\n")
    };
    let (server, directory) = with_acl(&acl(&old.stderr));
    let replace = |name: &str, text: &str| {
        std::fs::write(directory.path().join("next"), text).expect("written");
        std::fs::rename(directory.path().join("next"), directory.path().join(name))
            .expect("replaced");
    };
    replace("token", &old.stdout);
    let builder = Client::builder().endpoints(&*server.address);
    let client = builder.clone().auth_token_file(directory.path().join("token")).connect().await;
    let client = client.expect("its auth token is valid");
    let mut watch = client.watch("k");
    assert!(watch.next().await.expect("the first state").is_free());

    replace("token", &new.stdout);
    replace("auth.toml", &acl(&new.stderr));
    eventually("the new file is in use", async || {
        builder.clone().auth_token(new.stdout.trim()).connect().await.ok()
    })
    .await;
    server.run(["lock", "k"]).exits(0);
    let next = soon("the watch reconnects", watch.next()).await;
    assert!(!next.expect("it has the new auth token").is_free());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_revocation_says_why_it_waits_and_blocks_no_other_holder() {
    let server = Server::start();
    let client = connect(&server).await;
    let take = async |n: usize| {
        client.clone().lock(lock(&format!("r{n}"), "dead", 0)).await.expect("it is free")
    };
    stream::iter(0..4_097).map(take).buffer_unordered(200).count().await;
    server.run(["lock", "deploy", "--id", "other", "--ttl=1h"]).exits(0);

    let proxy = Proxy::to(&server.address);
    let mut bulk = Running::start(raftlock([
        "revoke",
        "--holder",
        "dead",
        "--yes",
        "--endpoints",
        &proxy.address,
    ]));
    bulk.line(|line| line.ends_with("waiting for revoked leases to expire").then_some(()));
    let connections = proxy.connections();
    assert!(connections < 400, "{connections} connections for 4,096 locks");
    server.run(["revoke", "deploy"]).exits(0);
    server.run(["unlock", "r0", "--id", "dead"]).exits(0);
    assert!(bulk.wait().success());
}
