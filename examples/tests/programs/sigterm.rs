//! Tests how an application that has called `stop_on_sigterm` shuts down on SIGTERM.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raftlock::{Client, Error};
use raftlock_harness::http::metric;
use raftlock_server::config::HttpListen;
use raftlock_testing::{Cluster, wait};

use crate::run::built;

/// Sends SIGTERM twice. This happens under systemd, which signals both the application and a
/// wrapper that forwards signals.
async fn terminate_twice(child: &Child) {
    for _ in 0..2 {
        // SAFETY: `kill` touches no memory, and the child has not been reaped, so its PID is
        // still valid.
        assert_eq!(unsafe { libc::kill(child.id() as i32, libc::SIGTERM) }, 0);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until the child has printed `text`, and leaves the rest of its output unread. Polling the
/// cluster would not be enough, because the cluster shows a grant before the holder has
/// received it.
async fn after_printing(mut child: Child, text: &'static str) -> Child {
    let read = tokio::task::spawn_blocking(move || {
        let (mut printed, mut byte) = (Vec::new(), [0]);
        while !printed.ends_with(text.as_bytes()) {
            child
                .stdout
                .as_mut()
                .expect("piped")
                .read_exact(&mut byte)
                .expect("the child is running");
            printed.extend(byte);
        }
        child
    });
    wait::soon(text, read).await.expect("no panic")
}

/// Waits until SIGTERM has terminated the child, and returns its remaining output.
async fn output(child: Child) -> String {
    let ended = tokio::task::spawn_blocking(|| child.wait_with_output());
    let ended = wait::soon("the child exits", ended).await.expect("no panic").expect("ours");
    assert_eq!(ended.status.signal(), Some(libc::SIGTERM), "{ended:?}");
    String::from_utf8(ended.stdout).expect("text")
}

/// The example runs three candidates in one process. After SIGTERM, neither of the waiting
/// candidates may become the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_finishes_its_work_and_releases_the_lock() {
    let cluster = Cluster::start_with(1, |config| {
        config.http_listen = HttpListen::At("127.0.0.1:0".to_owned())
    })
    .await;
    let client = cluster.connect().await;
    let mut command = Command::new(built("leader_election"));
    let child =
        command.arg(format!("--endpoints={}", cluster.endpoints())).stdout(Stdio::piped()).spawn();
    let child = after_printing(child.expect("it was built"), " is the leader,").await;
    let leads = async || client.get("scheduler").await.ok()?.holder().map(|leader| leader.token);
    let first = wait::eventually("one leads", leads).await;
    terminate_twice(&child).await;

    let next = wait::soon("the next one leads", client.lock("scheduler").acquire());
    assert!(next.await.expect("granted").token() > first);
    let expired = "raftlock_session_ends_total{cause=\"expired\"}";
    let port = cluster.node(0).http_address().expect("it has the port");
    assert_eq!(metric(port, expired).await, 0, "the lock was not released");
    let output = output(child).await;
    assert_eq!(
        (output.matches(" is the leader,").count(), output.matches(" finished its work").count()),
        (0, 1),
        "{output}"
    );
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_keeps_running_but_acquires_no_further_locks() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let mut command = Command::new(std::env::current_exe().expect("a test has a path"));
    command.args(["--exact", "sigterm::holder", "--ignored", "--nocapture"]);
    command.env_clear().env("RAFTLOCK_ENDPOINTS", cluster.endpoints()).stdout(Stdio::piped());
    let child =
        after_printing(command.spawn().expect("the test binary"), "holds the first lock").await;
    terminate_twice(&child).await;
    let output = output(child).await;
    assert!(output.contains("nested: true, tried: true, waited: true"), "{output}");
    assert!(client.get("first").await.expect("a response").is_free());
    cluster.end().await;
}

#[tokio::test]
#[ignore = "runs as a child process of another test, until SIGTERM"]
async fn holder() {
    let stop = raftlock::stop_on_sigterm().expect("a handler");
    let client = Client::from_env().await.expect("a server responds");
    let first = client.lock("first").await.expect("granted");
    println!("holds the first lock");
    let itself = first.run(client.lock("first").wait(Duration::from_secs(600))).await;
    let nested = matches!(itself, Ok(Err(Error::Stopped))) && stop.is_cancelled();
    let tried = client.lock("second").until(stop.clone()).try_acquire().await;
    let tried = matches!(tried, Err(Error::Stopped));
    let waited = client.lock("second").wait(Duration::from_millis(100)).await;
    let waited = matches!(waited, Err(Error::Stopped));
    println!("nested: {nested}, tried: {tried}, waited: {waited}");
    drop(first);
    std::future::pending::<()>().await;
}
