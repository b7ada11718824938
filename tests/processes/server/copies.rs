//! A restore test boots copies of the servers' disks where they can reach production.

use raftlock_harness::cluster::{copy_dir, eventually};
use rusqlite::Connection;

use crate::server::readiness::until_readyz_passes;
use crate::support::Processes;
use crate::support::cli::{Done, finish, raftlock};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_all_servers_exit_with_74_and_the_originals_keep_their_locks() {
    // The check gives up after a second, and unoptimized TLS handshakes need CPU time.
    raftlock_harness::cpu::reserve_core();
    let mut originals = Processes::start_with_tls(3, &[]).await;
    let client = originals.tls("client").display().to_string();
    let endpoints = originals.endpoints();
    let run = |arguments: &[&str]| -> Done {
        finish(raftlock(arguments.iter().chain(&["--endpoints", &endpoints, "--tls", &client])))
    };
    run(&["lock", "held", "--ttl", "10m"]).exits(0);
    let token =
        || run(&["get", "held", "--json"]).exits(0).json()["holders"][0]["fencing_token"].clone();
    let held = token();
    assert!(!held.is_null());

    let mut copies = copy(&originals);
    for (at, copy) in copies.servers.iter_mut().enumerate() {
        copy.args.push(format!("--tls={}", originals.tls(&copy.name).display()));
        if at == 0 {
            copy.args.push(format!("--peer-advertise={}", originals.servers[at].peer));
        }
    }
    for (at, original) in originals.servers.iter().enumerate() {
        assert_refuses(&mut copies, at, &original.peer).await;
    }

    for at in 0..3 {
        assert_eq!(originals.terminate(at).await, Some(0));
        assert_refuses(&mut copies, at, &originals.servers[at].peer).await;
        originals.spawn(at);
        originals.ready().await;
    }
    assert_eq!(token(), held);

    // The runbook relies on this, in case the copy is all that is left.
    let listed = finish(raftlock([
        "list".as_ref(),
        "--stopped".as_ref(),
        copies.servers[0].data.as_os_str(),
    ]));
    listed.exits(0).complains(&["--token-floor"]);
}

/// The copy starts while the original is down, so the check cannot detect it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manuals_steps_restore_a_voter_that_a_copy_has_displaced() {
    let mut originals = Processes::start(3, &[]).await;
    let endpoints = format!("--endpoints={}", originals.endpoints());
    finish(raftlock(["lock", "held", "--ttl=10m", &endpoints])).exits(0);
    let mut copies = Processes::of(1, &[]);
    assert_eq!(originals.terminate(0).await, Some(0));
    copy_dir(&originals.servers[0].data, &copies.servers[0].data);
    copies.spawn(0);
    until_readyz_passes(&copies, 0).await;
    originals.spawn(0);
    assert_eq!(eventually("the original exits", async || originals.ended(0)).await, Some(74));
    originals.kill(0);

    assert_eq!(copies.terminate(0).await, Some(0));
    std::fs::remove_dir_all(&originals.servers[0].data).expect("wiped");
    originals.spawn(0);
    originals.ready().await;
    finish(raftlock(["members", "replace", "n1", "n1", &endpoints])).exits(0);

    originals.until_voter(1, "n1", 3).await;
    finish(raftlock(["lock", "held", "--wait=0", &endpoints])).exits(75);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_can_be_moved_one_at_a_time() {
    let mut cluster = Processes::start(3, &[]).await;
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    finish(raftlock(["lock", "held", "--ttl=10m", &endpoints])).exits(0);

    for at in 0..3 {
        assert_eq!(cluster.terminate(at).await, Some(0));
        let server = &mut cluster.servers[at];
        let moved = server.data.with_extension("moved");
        std::fs::rename(&server.data, &moved).expect("moved");
        let flag = server.args.iter().position(|arg| arg == "--data-dir").expect("it is set");
        server.args[flag + 1] = moved.display().to_string();
        cluster.spawn(at);
        until_readyz_passes(&cluster, at).await;
    }
    finish(raftlock(["lock", "held", "--wait=0", &endpoints])).exits(75);
}

/// Old data has no record of the last boot, so the copy must find its address in the membership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_without_a_record_of_its_last_boot_exits_with_74() {
    let originals = Processes::start(3, &[]).await;
    let mut copies = eventually("the original has recorded its boot", async || {
        let copies = copy(&originals);
        let database = Connection::open(copies.servers[0].data.join("raft.db")).expect("a file");
        let deleted = database.execute("DELETE FROM value WHERE name = 'node/last_boot'", []);
        (deleted == Ok(1)).then_some(copies)
    })
    .await;

    assert_refuses(&mut copies, 0, &originals.servers[0].peer).await;
    originals.ready().await;
}

/// Configures servers at new addresses, each with a disk snapshot of a running original.
fn copy(originals: &Processes) -> Processes {
    let copies = Processes::of(originals.servers.len(), &[]);
    for (at, (original, copy)) in originals.servers.iter().zip(&copies.servers).enumerate() {
        originals.signal(at, libc::SIGSTOP);
        copy_dir(&original.data, &copy.data);
        originals.signal(at, libc::SIGCONT);
    }
    copies
}

async fn assert_refuses(copies: &mut Processes, at: usize, original_address: &str) {
    copies.spawn(at);
    let code = eventually("the copy exits", async || copies.ended(at)).await;
    let log = copies.log(at);
    assert_eq!(code, Some(74), "{log}");
    assert!(
        log.contains(&format!("the original server was running at {original_address}")),
        "{log}"
    );
    assert!(!log.contains("needs no action"), "the original may have died since: {log}");
    assert!(!log.contains("server starting"), "the copy has opened its ports: {log}");
    copies.kill(at);
}
