//! What running applications see after the "Quorum loss" runbook in
//! `docs/operations/disaster-recovery.md`.

use crate::conformance::driver::Driver;
use crate::support::cli::{finish, raftlock};
use crate::support::{PATIENT, Processes};

/// Follows the runbook. Only the survivor keeps its client address.
async fn recover(old: &mut Processes, survivor: usize) -> Processes {
    (0..3).filter(|at| *at != survivor).for_each(|at| old.kill(at));
    old.terminate(survivor).await;
    let survivor = &old.servers[survivor];
    let data = survivor.data.to_str().expect("UTF-8");
    let marks = format!("{data}.jsonl");
    finish(raftlock(["backup", &marks, "--stopped", data])).exits(0);
    let listed = finish(raftlock(["list", "--stopped", data])).exits(0).stderr;
    let (_, flags) = listed.trim_end().rsplit_once("with: ").expect("suggested flags");

    // No client knows these ports. A client learns of the new cluster only while it has a leader.
    let flags = Vec::from_iter(flags.split(' ').chain(PATIENT.iter().copied()));
    let mut new = Processes::of(3, &flags);
    (0..3).for_each(|at| new.spawn(at));
    new.ready().await;
    finish(raftlock(["restore", &marks, "--endpoints", &new.endpoints()])).exits(0);

    new.servers[0].listen.clone_from(&survivor.listen);
    new.servers[0].args.push(format!("--listen={}", survivor.listen));
    new.restart_with(0, None).await;
    new
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn applications_work_again_after_a_recovery_at_new_addresses() {
    let mut old = Processes::start(3, &[]).await;
    let survivor = old.leader().await;
    let mut outdated = Driver::start(&old.endpoints()).await;
    // This client's only endpoint stays valid, like that of a Kubernetes Service.
    let mut unchanged = Driver::start(&old.servers[survivor].listen).await;
    outdated.ask("job", "once invoice keep=3600000 ttl=8000", "working").await;
    outdated.ask("job", "finish", "ran").await;
    let old_token = unchanged.number("old", "lock account ttl=8000", "held").await;

    let new = recover(&mut old, survivor).await;

    unchanged.says("old", "lost expired").await;
    for command in ["lock account wait=0", "get account"] {
        let error = outdated.ask("refused", command, "error unavailable").await;
        assert!(
            error.contains("update the endpoints and restart this client"),
            "{command}: {error}"
        );
    }
    outdated.end().await;
    for mut driver in [unchanged, Driver::start(&new.endpoints()).await] {
        assert!(driver.number("new", "lock account", "held").await > old_token);
        driver.ask("job", "once invoice keep=3600000", "done").await;
        driver.end().await;
    }
}
