//! After a majority of the servers is permanently lost, the flags and the script from
//! `list --stopped` bootstrap a safe replacement. `backup/runbook.rs` covers the rest of
//! the runbook.

#![cfg(target_os = "linux")]

use std::path::{Path, PathBuf};
use std::process::Command;

use raftlock_harness::cluster::eventually;

use crate::support::Processes;
use crate::support::cli::{Running, finish, raftlock, sh};

/// The timestamps that a [`worker`] has written, in nanoseconds.
fn times(file: &Path) -> Vec<u128> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// A command that holds the lock `name` and keeps appending timestamps to `file`. It runs the shell
/// code `after_write` after each one.
fn worker(name: &str, file: &Path, after_write: &str, endpoints: &str) -> Command {
    let script = format!("while :; do date +%s%N >> {}; {after_write}; done", file.display());
    let mut run =
        raftlock(["run", name, "--ttl=8s", "--endpoints", endpoints, "--", "sh", "-c", &script]);
    run.stderr(std::process::Stdio::null());
    run
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_grants_no_lock_until_the_old_clusters_leases_have_expired() {
    let mut old = Processes::start(3, &[]).await;
    let endpoints = old.endpoints();
    finish(raftlock(["limits", "table_bytes_max", "2GiB", "--endpoints", &endpoints])).exits(0);
    let once = ["once", "--keep=1h", "--endpoints", &endpoints, "--", "-it's done", "true"];
    finish(raftlock(once)).exits(0);
    let files = tempfile::tempdir().expect("a directory");
    let file = |name: &str| -> PathBuf { files.path().join(name) };
    let mut workers = Vec::new();
    let mut work = async |name: &str| {
        workers.push(Running::unread(
            worker(name, &file(name), "sleep 0.02", &endpoints),
            std::process::Stdio::null(),
        ));
        eventually("it works", async || (times(&file(name)).len() > 3).then_some(())).await;
    };
    work("early").await;
    // Freeze the server that will survive, so that it never learns of the lock `late`.
    let survivor = (old.leader().await + 1) % 3;
    old.signal(survivor, libc::SIGSTOP);
    work("late").await;
    for at in (0..3).filter(|at| *at != survivor) {
        old.kill(at);
    }
    old.signal(survivor, libc::SIGCONT);

    let data = old.servers[survivor].data.to_str().expect("ASCII").to_owned();
    let list = || finish(raftlock(["list", "--stopped", &data]));
    list().exits(1).complains(&["a server is using this data directory: stop it first"]);
    old.terminate(survivor).await;
    let known = list().exits(0);
    assert!(known.stdout.lines().any(|line| line.starts_with("early ")), "{known:?}");
    let told = finish(raftlock(["list", "--stopped", &data, "--commands"])).exits(0).stdout;
    assert!(told.contains("raftlock limits table_bytes_max 2147483648\n"), "{told}");
    let done = told
        .lines()
        .find(|line| line.starts_with("raftlock once --keep "))
        .expect("the finished work");
    assert!(done.ends_with(" -- '-it'\\''s done' true"), "{told}");

    // The new cluster has new addresses, so the old clients cannot reach it. Its servers start with
    // the flags that `list` suggested.
    let (_, flags) = known.stderr.trim_end().rsplit_once("with: ").expect("what to do");
    assert!(flags.starts_with("--grant-after 8s --token-floor "), "{known:?}");
    let mut new = Processes::of(3, &flags.split(' ').collect::<Vec<_>>());
    (0..3).for_each(|at| new.spawn(at));
    let endpoints = new.endpoints();
    let waiting = eventually("it says why it waits", async || {
        let health = finish(raftlock(["health", "--endpoints", &endpoints]));
        health.stderr.contains("before bootstrapping a new cluster").then_some(health)
    });
    waiting.await.exits(69);
    new.ready().await;
    let mut restore = sh(&told);
    restore.env("RAFTLOCK_ENDPOINTS", &endpoints);
    finish(restore).exits(0);
    let limits = finish(raftlock(["limits", "--endpoints", &endpoints])).exits(0).stdout;
    assert!(limits.contains("2147483648"), "{limits}");
    for (name, old_worker) in ["early", "late"].into_iter().zip(&mut workers) {
        let (before, after) = (file(name), file(&format!("{name}.new")));
        let _new =
            Running::unread(worker(name, &after, "exit", &endpoints), std::process::Stdio::null());
        let began =
            eventually("the new cluster grants it", async || times(&after).first().copied()).await;
        old_worker.wait();
        let ended = times(&before).last().copied().expect("it worked");
        assert!(ended < began, "{name} had two holders for {} ms", (ended - began) / 1_000_000);
    }
}
