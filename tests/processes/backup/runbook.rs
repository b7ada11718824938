//! Follows the "Quorum loss" runbook in `docs/operations/disaster-recovery.md`, with TLS and an
//! ACL file.

use std::fs;

use raftlock_harness::wires::FreePorts;

use super::{assert_same, command, directory, lost_ms, marks_in, run};
use crate::support::cli::{Running, finish};
use crate::support::{PATIENT, Processes};

#[tokio::test]
async fn jobs_that_wait_through_the_recovery_are_not_repeated() {
    let acl = tempfile::NamedTempFile::new().unwrap();
    fs::write(acl.path(), "[client]\nlock = ['*']\nread = ['*']\nobserve = true\n").unwrap();
    let flags = [PATIENT, &["--auth", acl.path().to_str().unwrap()]].concat();
    let mut cluster = Processes::start_with_tls(3, &flags).await;
    let jobs = ["daily --every=1d", "invoice --keep=1h", "new --keep=1h"];
    let job = |cluster: &Processes, job: &str| {
        let mut once = command(
            cluster,
            &format!("once {job} --tls=tls/client --id=w1 --metadata=k=v -- sh -c"),
        );
        once.arg("echo $RAFTLOCK_NAME >> runs");
        once
    };
    for finished in &jobs[..2] {
        finish(job(&cluster, finished)).exits(0);
    }
    run(&cluster, "lock held --ttl=1h --tls=tls/client").exits(0);
    let original = marks_in(&run(&cluster, "backup - --tls=tls/client").exits(0).stdout);
    assert_eq!(original[0]["owner"], "client/w1");
    assert_eq!(original[0]["metadata"]["k"], "v");
    assert_eq!(original[0]["schedule"]["period_ms"], 86_400_000);

    let survivor = cluster.leader().await;
    (0..3).for_each(|at| cluster.kill(at));
    let mut waiting = jobs.map(|line| Running::start(job(&cluster, line)));
    // The age of the files must not affect the marks' expiry.
    for file in cluster.servers[survivor].data.read_dir().unwrap() {
        fs::File::open(file.unwrap().path()).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    run(&cluster, &format!("backup marks --stopped {}", cluster.servers[survivor].name)).exits(0);
    let listed = run(&cluster, &format!("list --stopped {}", cluster.servers[survivor].name))
        .exits(0)
        .stderr;
    let (_, floor) = listed.trim_end().rsplit_once("--token-floor ").expect("a suggested floor");

    let private = FreePorts::take(3);
    let mut public = Vec::new();
    for (at, address) in private.addresses.iter().enumerate() {
        fs::remove_dir_all(&cluster.servers[at].data).unwrap();
        public.push(std::mem::replace(&mut cluster.servers[at].listen, address.clone()));
        let flags = ["--grant-after=1s", "--token-floor", floor, "--listen", address];
        cluster.spawn_with(at, |serve| _ = serve.args(flags));
    }
    cluster.ready().await;
    let follower = &private.addresses[(cluster.leader().await + 1) % 3];
    let restore = |certificate| {
        run(&cluster, &format!("restore marks --endpoints={follower} --tls=tls/{certificate}"))
    };
    restore("client").exits(77).complains(&["would become \"client/client/w1\"", "--tls"]);
    run(&cluster, "lock held --ttl=1h --tls=tls/n1").exits(0);
    let lost_before = lost_ms(&cluster).await;
    assert!(restore("n1").exits(0).stdout.contains("2 restored"));
    let restored = marks_in(&run(&cluster, "backup - --tls=tls/n1").exits(0).stdout);
    assert_same(&original, restored, lost_ms(&cluster).await - lost_before);

    for (at, address) in public.into_iter().enumerate() {
        cluster.servers[at].listen = address;
        cluster.restart_with(at, None).await;
    }
    for once in &mut waiting {
        assert!(once.wait().success(), "{}", once.rest());
    }
    assert_eq!(
        fs::read_to_string(directory(&cluster).join("runs")).unwrap(),
        "daily\ninvoice\nnew\n"
    );
}
