//! Tests graceful shutdown. After SIGTERM, a running job still marks its lock done, so that no
//! other host runs the job again. No acquire reports a free lock as taken.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use raftlock::{Client, Error};
use raftlock_testing::{Cluster, PATIENCE, wait};

use crate::support::s;

#[tokio::test(flavor = "multi_thread")]
async fn after_sigterm_new_acquires_fail_and_a_done_mark_is_retried_through_an_outage() {
    let mut cluster = Cluster::start(1).await;
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "sigterm::job", "--ignored", "--nocapture"]).stdout(Stdio::piped());
    let mut child =
        command.env_clear().env("RAFTLOCK_ENDPOINTS", cluster.endpoints()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.ends_with("working")));
    cluster.kill(0).await;
    // SAFETY: the child has not been reaped yet, so its PID is still valid.
    assert_eq!(unsafe { libc::kill(child.id() as i32, libc::SIGTERM) }, 0);
    for expected in [
        "try under a lock: Err(Stopped)",
        "try with until: Err(Stopped)",
        "timed wait: Err(Stopped)",
        "try elsewhere has returned: false",
    ] {
        assert_eq!(lines.next().unwrap(), expected);
    }

    // An exiting process would give up on an ordinary release during an outage this long. It must
    // keep retrying the done mark.
    tokio::time::sleep(s(2.0)).await;
    cluster.restart(0).await;
    wait::eventually("the process exits", async || child.try_wait().unwrap()).await;
    assert!(matches!(
        cluster.connect().await.lock("job").wait(PATIENCE).await,
        Err(Error::Done(_))
    ));
}

#[tokio::test]
#[ignore = "the test above runs it, and the signal terminates it"]
async fn job() {
    let (stop, client) = (raftlock::stop_on_sigterm().unwrap(), Client::from_env().await.unwrap());
    let work = async |_: &raftlock::LockGuard| {
        println!("working");
        stop.cancelled().await;
        let free = client.lock("free");
        let elsewhere = tokio::spawn(free.clone().try_acquire());
        println!("try under a lock: {:?}", free.clone().try_acquire().await);
        let until = tokio::spawn(free.clone().until(stop.clone()).try_acquire());
        println!("try with until: {:?}", until.await.unwrap());
        println!("timed wait: {:?}", tokio::spawn(free.wait(s(0.1)).acquire()).await.unwrap());
        println!("try elsewhere has returned: {}", elsewhere.is_finished());
        Ok::<_, Error>(())
    };
    let _ = client.once("job", s(600.0), work).await;
    std::future::pending().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acquire_that_blocks_the_exit_causes_a_warning() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let _busy = client.lock("busy").await.unwrap();
    let directory = tempfile::tempdir().unwrap();

    let start = |name: &str| {
        let log = directory.path().join(name);
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "sigterm::parked", "--ignored", "--nocapture"]);
        command.env_clear().env("RAFTLOCK_ENDPOINTS", cluster.endpoints()).env("HELD", name);
        (command.stdout(File::create(&log).unwrap()).spawn().unwrap(), log)
    };
    let children = ["waits-before", "waits-after"].map(|name| (name, start(name)));
    wait::eventually("both hold their lock, and one waits", async || {
        let is_waiting = client.get("busy").await.ok()?.queue_length == 1;
        let is_held = !client.get("waits-after").await.ok()?.is_free();
        (is_waiting && is_held).then_some(())
    })
    .await;

    for (_, (child, _)) in &children {
        // SAFETY: the child has not been reaped yet, so its PID is still valid.
        assert_eq!(unsafe { libc::kill(child.id() as i32, libc::SIGTERM) }, 0);
    }
    for (name, (mut child, log)) in children {
        let warning = wait::eventually("the client warns", async || {
            let log = std::fs::read_to_string(&log).unwrap();
            log.lines().find(|line| line.contains("until(stop)")).map(str::to_owned)
        });
        let warning = warning.await;
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(warning.contains(name), "{warning}");
    }
}

#[tokio::test]
#[ignore = "the test above runs it, and kills it"]
async fn parked() {
    tracing_subscriber::fmt().init();
    let stop = raftlock::stop_on_sigterm().unwrap();
    let client = Client::from_env().await.unwrap();
    let name = std::env::var("HELD").unwrap();

    let _held = client.lock(&name).await.unwrap();
    if name == "waits-after" {
        stop.cancelled().await;
    }
    // The limit ends this process if the test above has failed.
    let _ = tokio::time::timeout(2 * PATIENCE, client.lock("busy").acquire()).await;
}
