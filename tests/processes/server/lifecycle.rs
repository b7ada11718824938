//! The lifecycle of a cluster of real processes: rolling restarts, upgrades and downgrades,
//! failover, and failure detection. H1 to H3 are safety properties, listed under "History checks"
//! in `tests/sim/README.md`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::support::cli::{Running, finish, raftlock};
use crate::support::{PATIENT, Processes, tested_binary};
use lock_table::RULES_SERVED;
use raftlock::Client;
use raftlock_harness::cluster::{PAUSE, eventually};
use raftlock_harness::released;
use raftlock_sim::history::History;

const ROUNDS: usize = 3;

pub async fn client(processes: &Processes, owner: &str) -> Client {
    Client::builder()
        .endpoints(processes.endpoints())
        .owner(owner)
        .connect()
        .await
        .expect("a server responds")
}

/// Clients that constantly acquire and release locks. They panic if a call fails.
pub struct Load {
    stop: Arc<AtomicBool>,
    history: History,
    clients: Vec<Client>,
    tasks: Vec<tokio::task::JoinHandle<Duration>>,
}

impl Load {
    #[allow(clippy::disallowed_methods, reason = "the harness measures with its own clock")]
    pub async fn start(processes: &Processes, count: usize) -> Load {
        let (stop, history) = (Arc::new(AtomicBool::new(false)), History::new());
        let mut load = Load { stop, history, clients: Vec::new(), tasks: Vec::new() };
        for at in 0..count {
            let client = client(processes, &format!("c{at}")).await;
            load.clients.push(client.clone());
            let (stop, history) = (load.stop.clone(), load.history.clone());
            load.tasks.push(tokio::spawn(async move {
                let (mut longest, mut last) = (Duration::ZERO, Instant::now());
                while !stop.load(Ordering::Relaxed) {
                    let (name, asked) = (format!("lock-{at}"), history.now());
                    let guard = client
                        .lock(&name)
                        .ttl(Duration::from_secs(10))
                        .await
                        .expect("no call fails");
                    let hold =
                        history.granted(&format!("c{at}"), &name, guard.token().get(), asked);
                    history.releasing(hold);
                    guard.release().await.expect("no call fails");
                    history.released(hold);
                    longest = longest.max(last.elapsed());
                    tokio::time::sleep(PAUSE).await;
                    last = Instant::now();
                }
                longest
            }));
        }
        load
    }

    /// Waits until the clients have been granted more locks.
    pub async fn await_progress(&self) {
        let before = self.history.check().expect("H1 to H3").grants;
        eventually("the load makes progress", async || {
            (self.history.check().expect("H1 to H3").grants > before + 20).then_some(())
        })
        .await;
    }

    /// Stops the load. Returns the longest time that a client was without a grant.
    pub async fn end(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        let mut longest = Duration::ZERO;
        for task in self.tasks {
            longest = longest.max(task.await.expect("no call fails"));
        }
        println!("{}", self.history.check().expect("H1 to H3"));
        for client in self.clients {
            client.close().await;
        }
        longest
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_during_rolling_restarts() {
    let mut processes = Processes::start(3, PATIENT).await;
    let load = Load::start(&processes, 4).await;
    for round in 0..ROUNDS {
        for at in 0..3 {
            assert_eq!(processes.terminate(at).await, Some(0), "round {round}");
            processes.spawn(at);
            processes.ready().await;
        }
    }
    load.await_progress().await;
    println!(
        "{ROUNDS} rolling restarts: longest gap between two grants of a client {:?}",
        load.end().await
    );
}

/// The manual's wait between restarts. `tls` is the client's certificate directory, if the servers
/// require one.
pub async fn next_may_restart(processes: &Processes, tls: Option<&Path>) {
    eventually("the next server may restart", async || {
        let mut health =
            raftlock(["health", "--before-restart", "--endpoints", &processes.endpoints()]);
        health.envs(tls.map(|dir| ("RAFTLOCK_TLS", dir)));
        finish(health).code.filter(|code| *code == 0)
    })
    .await;
}

/// Waits until the leader has pinged a restarted server and has replicated to it. The cluster must
/// be appending entries, as it does while a lock is held.
pub async fn leader_has_reconnected(processes: &Processes, at: usize) {
    let (restarted, leader) = (tokio::time::Instant::now(), processes.leader().await);
    let index = eventually("a status", async || processes.status(leader).await).await.applied_index;
    eventually("the leader reaches the restarted server", async || {
        let since_restart = restarted.elapsed().as_millis() as u64;
        let members = processes.status(processes.leader().await).await?.members;
        let member =
            members.into_iter().find(|member| member.name == processes.servers[at].name)?;
        (member.leader
            || (member.matched_index? > index && member.last_contact_ms? < since_restart))
            .then_some(())
    })
    .await;
}

/// `--token-floor` sets a minimum for fencing tokens after a disaster. Operators may leave it set,
/// so it must not prevent a downgrade.
fn upgrade_flags() -> Vec<&'static str> {
    [PATIENT, &["--snapshot-log-bytes=4096", "--token-floor=1000", "--history=64MiB"]].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_work_together_through_an_upgrade_and_a_downgrade() {
    upgrade_and_downgrade(Processes::start_released(3, &upgrade_flags()).await).await;
}

/// The data has state machine version 1 or 2, which the previous release upgrades before it serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_upgrade_and_downgrade_a_cluster_with_old_data() {
    for commit in ["23e4108", "31d5096"] {
        let archive = released::compat_dir().join(commit).join("data.tar.gz");
        let mut processes = Processes::unpack(&archive, &upgrade_flags());
        processes.servers.iter_mut().for_each(|server| server.binary = Some(released::program()));
        processes.spawn_all().await;
        // A follower can be ready before it has applied the upgrade.
        assert_eq!(processes.status(processes.leader().await).await.expect("it serves").rules, 3);

        upgrade_and_downgrade(processes).await;
    }
}

/// A rolling upgrade from the previous release, then a downgrade. Clients of both versions hold,
/// renew and acquire locks throughout. After each restart, the restarted server and then another
/// one become the leader, so both versions lead a mixed cluster. Each version also starts from a
/// snapshot and a `history.db` that the other has written.
async fn upgrade_and_downgrade(mut processes: Processes) {
    let binaries = [None, Some(released::program())];
    let endpoints = processes.endpoints();
    let command = |binary: &Option<PathBuf>, line: &str| {
        let binary = binary.as_deref().unwrap_or(Path::new(tested_binary()));
        let mut command = Command::new(binary);
        command.args(line.split(' ')).env("RAFTLOCK_ENDPOINTS", &endpoints);
        command
    };
    let holders = binaries.each_ref().map(|binary| {
        let mut hold = command(binary, "hold held --shared --ttl 10s");
        hold.stdin(Stdio::piped());
        let holder = Running::printing(hold);
        holder.line(|line| line.contains("token").then_some(()));
        holder
    });
    let succeeds = |client, line: &str| finish(command(client, line)).exits(0);
    let [current, old] = &binaries;
    succeeds(old, "lock renewed --ttl 1h");
    succeeds(old, "run before --id ann -- true");
    let status = async |processes: &Processes, at| {
        eventually("a status", async || processes.status(at).await).await
    };
    let load = Load::start(&processes, 4).await;
    for next in &binaries {
        for at in 0..3 {
            let applied = status(&processes, at).await.applied_index;
            load.await_progress().await;
            eventually("a new snapshot", async || {
                (processes.status(at).await?.snapshot_index > applied).then_some(())
            })
            .await;
            processes.restart_with(at, next.clone()).await;
            // The manual's check takes two seconds, so only the upgrade uses it.
            match next {
                None => next_may_restart(&processes, None).await,
                Some(_) => leader_has_reconnected(&processes, at).await,
            }
            for leader in [at, (at + 1) % 3] {
                if processes.leader().await != leader {
                    succeeds(
                        current,
                        &format!("transfer-leader {}", processes.servers[leader].name),
                    );
                }
                for client in &binaries {
                    succeeds(client, "run job --ttl 10s -- true");
                    succeeds(client, "renew renewed --ttl 2h");
                    succeeds(client, "renew renewed --ttl 1h");
                    let held = succeeds(client, "get held --json").json();
                    assert_eq!(held["holder_count"], 2, "{held}");
                }
            }
            assert_eq!(
                status(&processes, at).await.rules,
                *RULES_SERVED.start(),
                "a downgrade must remain possible"
            );
            let line =
                format!("history before --json --endpoints {}", processes.servers[at].listen);
            let history = succeeds(current, &line).json();
            assert_eq!(history["holds"][0]["owner"], "ann", "{history}");
        }
    }
    load.await_progress().await;
    load.end().await;
    for mut holder in holders {
        holder.close_stdin();
        assert!(holder.wait().success());
        assert_eq!(holder.rest(), "", "nothing happened to its lock");
    }
}

/// The kernel closes a killed leader's connections, and the followers react by starting an
/// election. The election timeout is longer than this test, so nothing else can cause one. Later
/// rounds check that this also works for a follower that has just restarted, and may have received
/// only heartbeats from the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_before_the_election_timeout() {
    let mut processes =
        Processes::start(3, &["--heartbeat=1s", "--election-min=5m", "--election-max=6m"]).await;
    for _ in 0..ROUNDS {
        let victim = processes.leader().await;
        processes.kill(victim);
        let next = processes.leader().await;

        let client = client(&processes, "after").await;
        client.lock("free").await.expect("granted").release().await.expect("released");
        processes.spawn(victim);
        processes.until_voter(next, &format!("n{}", victim + 1), 3).await;
        processes.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_other_server_reports_a_killed_member_as_dead() {
    kill_members().await;
}

/// Kills the leader and then another server. Returns the longest time that a surviving server took
/// to report one as dead.
#[allow(clippy::disallowed_methods, reason = "the harness measures with its own clock")]
pub async fn kill_members() -> Duration {
    let mut processes = Processes::start(3, &[]).await;
    processes.until_voter(0, "n3", 3).await;
    let mut longest = Duration::ZERO;
    for victim in [processes.leader().await, (processes.leader().await + 1) % 3] {
        let name = format!("n{}", victim + 1);
        let begun = Instant::now();
        processes.kill(victim);
        for other in (0..3).filter(|at| *at != victim) {
            eventually("it is seen dead", async || {
                let members = processes.status(other).await?.members;
                members
                    .iter()
                    .any(|member| member.name == name && member.state == "dead")
                    .then_some(())
            })
            .await;
            longest = longest.max(begun.elapsed());
        }
        processes.spawn(victim);
        processes.ready().await;
        processes.until_voter((victim + 1) % 3, &name, 3).await;
    }
    longest
}
