//! Checks that the Rust SDK of the previous release copes with expiring JWTs and key rotation. The
//! test uses that SDK through the release's `raftlock hold` and `raftlock watch` commands.
//! `.ci/run long-upgrade` runs it.

use std::process::{Command, Stdio};

use raftlock::Client;
use raftlock_harness::cluster::eventually;
use raftlock_harness::released;
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::rotation::TokenRotation;
use crate::support::cli::Running;

/// Waits for a line that contains `text`, without blocking the task that refreshes the token file.
async fn line_with(process: Running, text: String) -> (Running, String) {
    let read = move || {
        let line = process.line(|line| line.contains(&text).then(|| line.to_owned()));
        (process, line)
    };
    spawn_blocking(read).await.expect("the line is printed")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: .ci/run long-upgrade"]
async fn a_released_sdk_keeps_its_lock_queue_position_and_watch() {
    let mut rotation = TokenRotation::start().await;
    let sdk = Client::connect(rotation.cluster.endpoints()).await.expect("it serves");
    let has = async |name: &str, holders: usize, waiters: usize| {
        let state = async || {
            sdk.get(name)
                .await
                .ok()
                .filter(|it| (it.holders.len(), it.waiters.len()) == (holders, waiters))
        };
        eventually(&format!("{name} has {holders} holders and {waiters} waiters"), state).await
    };
    let open = async {
        let mut clients = Vec::new();
        for (number, endpoints) in rotation.endpoint_choices().await.iter().enumerate() {
            let start = |arguments: &[&str]| {
                let mut command = Command::new(released::program());
                command.args(arguments).stdin(Stdio::piped()).env("RAFTLOCK_ENDPOINTS", endpoints);
                command.env("RAFTLOCK_AUTH_TOKEN_FILE", &rotation.token_file);
                Running::printing(command)
            };
            let name = format!("job-{number}");
            let holder = start(&["hold", &name, "--ttl=10s"]);
            let token = has(&name, 1, 0).await.holders[0].token;
            let waiter = start(&["hold", &name, "--ttl=10s", "--wait=10m"]);
            has(&name, 1, 1).await;
            let second = tokio::spawn(sdk.lock(&name).into_future());
            has(&name, 1, 2).await;
            let (watch, _) = line_with(start(&["watch", &name, "--json"]), token.to_string()).await;
            clients.push((name, token, holder, waiter, second, watch));
        }
        clients
    };
    let clients = rotation.refreshing(open).await;

    rotation.expire_and_rotate().await;

    let check = async {
        for (name, token, mut holder, waiter, second, watch) in clients {
            let state = has(&name, 1, 2).await;
            assert!(
                state.holders[0].token == token && state.holders[0].owner.starts_with("payments/"),
                "{state:?}"
            );
            holder.close_stdin();
            let (_waiter, granted) = line_with(waiter, "token".to_owned()).await;
            assert!(!second.is_finished(), "{name}: the waiter lost its queue position");
            let granted: Value = serde_json::from_str(&granted).expect("JSON");
            line_with(watch, granted["token"].as_str().expect("a fencing token").to_owned()).await;
            assert!(
                spawn_blocking(move || holder.wait()).await.expect("it exits").success(),
                "{name}"
            );
        }
    };
    rotation.refreshing(check).await;
}
