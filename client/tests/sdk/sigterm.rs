//! Tests graceful shutdown. After SIGTERM, a running job still marks its lock done, so that no
//! other host runs the job again. No acquire reports a free lock as taken.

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
