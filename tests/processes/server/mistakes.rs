//! Operators' ordinary mistakes: `raftlock health` must name the cause and a remedy that is safe.

use raftlock_harness::cluster::eventually;

use crate::server::readiness::until_readyz_passes;
use crate::support::cli::{Done, dead_endpoint, finish, raftlock};
use crate::support::{PATIENT, Processes};

const RUNBOOK: &str = "keep every data directory, and follow the quorum loss runbook";

#[tokio::test]
async fn two_rebuilt_voters_lead_to_the_quorum_loss_runbook() {
    let mut cluster = Processes::start(3, &[]).await;
    for at in [1, 2] {
        cluster.kill(at);
    }
    // A leader that has not noticed the loss yet would send its log to the rebuilt servers.
    until_health_says(&cluster.servers[0].listen, "start 1 of them to restore the quorum").await;
    for at in [1, 2] {
        std::fs::remove_dir_all(&cluster.servers[at].data).expect("wiped");
        cluster.spawn(at);
    }

    let survivor = until_health_says(&cluster.servers[0].listen, "in place of n").await;
    survivor.exits(69).complains(&[
        "2 of 3 voters are dead",
        "empty disk",
        "original disk",
        RUNBOOK,
    ]);
    for at in [1, 2] {
        let rebuilt =
            until_health_says(&cluster.servers[at].listen, "has a new data directory").await;
        rebuilt.exits(69).complains(&[RUNBOOK]);
    }
    for at in 0..3 {
        eventually("the log names the runbook", async || cluster.log(at).find(RUNBOOK)).await;
        assert!(!cluster.log(at).contains("empty its data directory"), "{}", cluster.log(at));
    }

    cluster.kill(1);
    let listed = finish(raftlock([
        "list".as_ref(),
        "--stopped".as_ref(),
        cluster.servers[1].data.as_os_str(),
    ]));
    let listed = listed.exits(1).complains(&["contains no cluster data"]);
    assert!(!listed.stderr.contains("--token-floor"), "{listed:?}");
}

#[tokio::test]
async fn five_servers_with_three_voters_are_told_that_they_tolerate_one_failure() {
    let cluster = Processes::start(5, &["--voters=3"]).await;
    let noted = until_health_says(&cluster.endpoints(), "3 voters among its 5 servers").await;
    let noted = noted.exits(0).complains(&["tolerates 1 failure", "`raftlock members voters 5`"]);
    assert_eq!(noted.stdout.lines().count(), 5, "{noted:?}");

    finish(raftlock(["members", "voters", "5", "--endpoints", &cluster.endpoints()])).exits(0);
    let is_quiet = async || health(&cluster.endpoints(), &[]).stderr.is_empty().then_some(());
    eventually("the note is gone", is_quiet).await;
}

#[tokio::test]
async fn an_invalid_acl_file_blocks_the_restart_check_until_it_is_fixed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("auth.toml");
    let valid = "[anonymous]\nlock = [\"search:*\"]\nobserve = true\n";
    std::fs::write(&file, valid).expect("written");
    let cluster = Processes::start(3, &[&format!("--auth={}", file.display())]).await;
    let endpoints = cluster.endpoints();

    std::fs::write(&file, valid.replace("[\"search:*\"]", "\"search:*\"")).expect("written");
    let named = format!("the ACL file {}", file.display());
    let refused = health(&endpoints, &["--before-restart"]).exits(69);
    let refused = refused.complains(&["would fail to restart", &named, "needs no restart"]);
    assert!(!refused.stderr.contains("search:"), "the file is quoted: {refused:?}");
    health(&endpoints, &[]).exits(0).complains(&["warning: ", &named, "in place"]);
    health(&endpoints, &["--before-restart", "--restart-first=n3"]).exits(0).complains(&[&named]);
    cluster.until_logged("the ACL file is invalid").await;

    std::fs::write(&file, valid).expect("written");
    assert_eq!(health(&endpoints, &["--before-restart"]).exits(0).stderr, "");
}

#[tokio::test]
async fn an_invalid_tls_key_blocks_the_restart_check_but_an_invalid_jwks_file_does_not() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (acl, jwks) = (dir.path().join("auth.toml"), dir.path().join("jwks.json"));
    std::fs::write(&acl, "[client]\nobserve = true\n").expect("written");
    std::fs::write(&jwks, "<html>").expect("written");
    let flags = [
        format!("--auth={}", acl.display()),
        format!("--jwks=https://issuer.example={}", jwks.display()),
    ];
    let cluster = Processes::start_with_tls(3, &[&flags[0], &flags[1]]).await;
    let tls = format!("--tls={}", cluster.tls("client").display());
    let check = || health(&cluster.endpoints(), &["--before-restart", &tls]);
    check().exits(0).complains(&[&format!("cannot load the JWKS file {}", jwks.display())]);

    let key = cluster.tls("n2").join("tls.key");
    std::fs::copy(cluster.tls("n1").join("tls.key"), &key).expect("copied");
    let refusal = format!(
        "{} would fail to restart, because it cannot load the TLS files",
        cluster.servers[1].listen
    );
    check().exits(69).complains(&[&refusal]);
    cluster.until_logged("key does not match tls.crt").await;
}

/// The default peer port is on loopback, and so is one whose host name resolves to loopback.
#[tokio::test]
async fn a_peer_port_on_loopback_is_named_if_the_seeds_are_not() {
    // This address is not a loopback address, but a connection to it stays on this host.
    let remote_seed = dead_endpoint().replace("127.0.0.1", "0.0.0.0");
    let mut cluster = Processes::of(2, &[]);
    set_flag(&mut cluster, 0, "--seeds", &remote_seed);
    set_flag(&mut cluster, 1, "--seeds", &remote_seed);
    let by_name = cluster.servers[1].peer.replace("127.0.0.1", "localhost");
    set_flag(&mut cluster, 1, "--peer-listen", &by_name);

    for at in 0..2 {
        cluster.spawn(at);
        let named =
            until_health_says(&cluster.servers[at].listen, "listens on the loopback address").await;
        named.exits(69).complains(&["set --peer-listen", "sidecar", "found 1 of 2"]);
    }
    cluster.until_logged("listens on the loopback address").await;
}

#[tokio::test]
async fn client_ports_in_the_seeds_are_named() {
    let mut cluster = Processes::of(3, &[]);
    let client_ports = cluster.endpoints();
    for at in 0..3 {
        set_flag(&mut cluster, at, "--seeds", &client_ports);
        cluster.spawn(at);
    }

    let cause = format!("{} is a client port", cluster.servers[1].listen);
    let named = until_health_says(&cluster.servers[0].listen, &cause).await;
    named.exits(69).complains(&["--seeds needs peer ports"]);
}

#[tokio::test]
async fn client_ports_in_the_seeds_are_named_with_tls() {
    let mut cluster = Processes::of(2, &[]);
    cluster.certify("");
    let client_ports = cluster.endpoints();
    set_flag(&mut cluster, 0, "--seeds", &client_ports);
    cluster.use_tls(0, &[]);
    cluster.spawn(0);

    let tls = format!("--tls={}", cluster.tls("client").display());
    let says = async || {
        health(&cluster.servers[0].listen, &[&tls]).stderr.find("--seeds needs peer ports")
    };
    eventually("health names the client port", says).await;
}

#[tokio::test]
async fn a_missing_bootstrap_expect_is_named() {
    let mut cluster = Processes::of(3, &[]);
    for at in 0..3 {
        let args = &mut cluster.servers[at].args;
        let flag = args.iter().position(|arg| arg == "--bootstrap-expect").expect("it is set");
        args.drain(flag..=flag + 1);
        cluster.spawn(at);
    }

    let named =
        until_health_says(&cluster.servers[0].listen, "waiting for a cluster to join").await;
    named.exits(69).complains(&["start the new servers with --bootstrap-expect"]);
}

/// A host name that resolves to loopback on every server leads each server to itself.
#[tokio::test]
async fn an_advertised_address_that_leads_to_another_server_is_named() {
    let mut cluster = Processes::of(3, &[]);
    let shared = cluster.servers[0].peer.replace("127.0.0.1", "localhost");
    for at in 0..3 {
        cluster.servers[at].args.push(format!("--peer-advertise={shared}"));
        cluster.spawn(at);
    }

    let cause = format!("a different server responds at {shared}");
    let named = until_health_says(&cluster.servers[0].listen, &cause).await;
    named.exits(69).complains(&["check --peer-advertise on n2"]);
}

#[tokio::test]
async fn correct_clusters_get_no_warning_even_during_a_rolling_restart() {
    for count in [1, 3, 5] {
        let mut cluster =
            Processes::start(count, &[PATIENT, &[&format!("--voters={count}")]].concat()).await;
        cluster.until_voter(0, "n1", count).await;
        let endpoints = cluster.endpoints();
        let assert_no_advice = || {
            let stderr = health(&endpoints, &[]).stderr;
            let is_advice = |line: &&str| line.starts_with("warning:") || line.starts_with("note:");
            let mut advice = stderr.lines().filter(is_advice);
            assert!(
                advice.all(|line| line.ends_with("is down; restart or replace it")),
                "{stderr}"
            );
            assert!(!stderr.contains("runbook"), "{stderr}");
        };

        for at in 0..count {
            assert_no_advice();
            assert!(!cluster.log(at).contains("--voters"), "{}", cluster.log(at));
            assert_eq!(cluster.terminate(at).await, Some(0));
            assert_no_advice();
            cluster.spawn(at);
            assert_no_advice();
            until_readyz_passes(&cluster, at).await;
        }
    }
}

#[test]
fn a_certificate_for_a_different_cluster_causes_a_warning() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cert = |flags: &[&str]| {
        let mut cert = raftlock(["cert"].iter().chain(flags));
        cert.arg(dir.path());
        finish(cert).exits(0)
    };
    for flags in [["--cluster-name=prod", "--node=n1"], ["--cluster-name=prod", "--client=billing"]]
    {
        assert!(!cert(&flags).stderr.contains("warning"));
    }

    cert(&["--client=search"]).complains(&[
        "warning",
        "cluster raftlock",
        "billing",
        "--cluster-name",
    ]);
    let repaired = cert(&["--cluster-name=prod", "--client=search"]);
    assert!(!repaired.stderr.contains("warning"), "{repaired:?}");
}

fn set_flag(cluster: &mut Processes, at: usize, flag: &str, value: &str) {
    let args = &mut cluster.servers[at].args;
    let position = args.iter().position(|arg| arg == flag).expect("it is set");
    args[position + 1] = value.to_owned();
}

fn health(endpoints: &str, flags: &[&str]) -> Done {
    finish(raftlock(["health", "--endpoints", endpoints].iter().chain(flags)))
}

async fn until_health_says(endpoints: &str, text: &str) -> Done {
    let says = async || Some(health(endpoints, &[])).filter(|done| done.stderr.contains(text));
    eventually(&format!("health says {text:?}"), says).await
}
