//! Current servers must open the data of every release. Each release has a directory
//! `tests/compat/COMMIT`. It contains the data directories of three servers (`data.tar.gz`), and
//! what those servers reported about their locks, state machine version and history (`data.json`).

mod gateway;
mod mixed_versions;
mod too_old;

use std::path::Path;
use std::process::{Command, Stdio};

use lock_table::RULES_SERVED;
use raftlock_harness::cluster::eventually;
use raftlock_harness::released::{being_recorded, commits, compat_dir};
use serde_json::{Value, json};

use crate::support::Processes;
use crate::support::cli::{Running, clean_command, finish};

/// Command lines that create locks of every kind. The `hold` commands use sessions, and are killed
/// while they hold or wait.
const IN_THE_SNAPSHOT: &[&str] = &[
    "lock exclusive --id ann --metadata ticket=7",
    "lock shared --shared --id ann",
    "lock shared --shared --id bob",
    "lock permits --permits 2/5 --id bob",
    "hold one two three --id cat --metadata host=n1",
    "hold two --id dan",
    "hold pool --permits 1/3 --id dan",
    "hold crowd --shared --id cat",
    "hold crowd --id dan",
    "hold crowd --shared --id eve",
    "lock done --id cat",
    "unlock done --id cat --keep 366d",
    "lock stuck --id ann",
    "revoke stuck --id ops --reason because",
    // The locks `past` and `taken` appear only in `history.db`, because a snapshot does not contain
    // holds that have ended.
    "lock past --id ann",
    "unlock past --id ann",
    "lock taken --id bob",
    "revoke taken --id ops --reason overdue",
    "unlock taken --id bob",
];
const IN_THE_LOG: &[&str] = &[
    "hold exclusive --id fay",
    "unlock shared --id bob",
    "renew permits --id bob --ttl 23h",
    "hold four five --id eve --metadata host=n2",
    "hold five --id cat",
    "revoke four --id ops",
    "lock finished --id bob",
    "unlock finished --id bob --keep 300d",
    "limits waiters_per_lock_max 50",
];

const WITH_HISTORY: &str = "--history=16MiB";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_written_by_released_servers_can_be_opened() {
    if let Some(commit) = being_recorded() {
        write(&compat_dir().join(commit)).await;
    }
    for commit in commits() {
        println!("the data of {commit}");
        assert_opens(&compat_dir().join(commit)).await;
    }
}

async fn assert_opens(release: &Path) {
    let mut before: Value =
        serde_json::from_slice(&std::fs::read(release.join("data.json")).expect("a file"))
            .expect("JSON");
    // The first leader upgrades the state machine version of old data. The oldest has no record.
    let recorded = before["rules"].as_u64().unwrap_or(1);
    before["rules"] = recorded.max((*RULES_SERVED.start()).into()).into();

    let mut processes = Processes::unpack(&release.join("data.tar.gz"), &[WITH_HISTORY]);
    processes.spawn(0);
    processes.spawn(1);
    processes.ready().await;
    let mut of_two_servers = before.clone();
    // The oldest data has no history.
    if let Some(Value::Array(histories)) = of_two_servers.get_mut("history") {
        histories.truncate(2);
    }
    assert_preserved("", &of_two_servers, &visible_state(&processes, 2).await);

    processes.spawn(2);
    processes.ready().await;
    assert_preserved("", &before, &visible_state(&processes, 3).await);
    let locks = before["list"].as_array().expect("an array");
    for at in 0..3 {
        eventually("each server has them all", async || {
            (processes.status(at).await?.locks == locks.len() as u64).then_some(())
        })
        .await;
    }

    // Under state machine versions 1 and 2, this hold got no lease version.
    let renew = |ttl| run(&processes, &format!("renew exclusive --id ann --json --ttl {ttl}"));
    assert_eq!(renew("1h")["remaining_ms"], 3_600_000);
    assert_eq!(renew("2h --extend-only")["remaining_ms"], 7_200_000);
    run(&processes, "unlock exclusive --id ann");

    // The cluster accepts new requests, and its fencing tokens keep increasing.
    let token = |value: &Value| value["fencing_token"].as_u64().expect("a token");
    let highest = locks.iter().map(token).max().expect("locks");
    run(&processes, "unlock stuck --id ann");
    let next = run(&processes, "lock stuck --id bob --json");
    assert!(token(&next) > highest, "{next}");
}

/// Asserts that `now` contains everything in `before`. Durations may have advanced, but history
/// timestamps must be equal. `at` is the JSON path of both values.
fn assert_preserved(at: &str, before: &Value, now: &Value) {
    match (before, now) {
        (Value::Object(fields), Value::Object(_)) => {
            fields.iter().for_each(|(name, value)| {
                assert_preserved(&format!("{at}.{name}"), value, &now[name])
            });
        }
        (Value::Array(items), Value::Array(same)) if items.len() == same.len() => {
            let pairs = items.iter().zip(same).enumerate();
            pairs.for_each(|(number, (item, same))| {
                assert_preserved(&format!("{at}[{number}]"), item, same)
            });
        }
        (Value::Number(before), Value::Number(now))
            if at.ends_with("_ms") && !at.starts_with(".history") =>
        {
            let [before, now] = [before, now].map(|number| number.as_i64().expect("milliseconds"));
            let passed = if at.ends_with("remaining_ms") { before - now } else { now - before };
            assert!((0..=300_000).contains(&passed), "{at} was {before}, and is {now}");
        }
        _ => assert_eq!(before, now, "{at}"),
    }
}

/// What users see of the locks, the limits, the state machine version, and the history of each of
/// the first `running` servers.
async fn visible_state(processes: &Processes, running: usize) -> Value {
    let list = run(processes, "list --json");
    let names = list
        .as_array()
        .expect("an array")
        .iter()
        .map(|lock| lock["name"].as_str().expect("a name"));
    let locks: Vec<Value> =
        names.map(|name| run(processes, &format!("get {name} --json"))).collect();
    let version = eventually("a status", async || processes.status(0).await).await.rules;
    let history: Vec<Value> = processes.servers[..running]
        .iter()
        .map(|server| ended_holds(processes, &server.listen))
        .collect();
    json!({ "list": list, "locks": locks, "limits": run(processes, "limits --json"), "rules": version, "history": history })
}

fn ended_holds(processes: &Processes, server: &str) -> Value {
    let history = run(processes, &format!("history --json --endpoints {server}"));
    let holds = history["holds"].as_array().expect("an array");
    holds.iter().filter(|hold| hold["held"]["to_ms"] != 0).cloned().collect()
}

fn command(processes: &Processes, line: &str) -> Command {
    let mut command = clean_command(processes.servers[0].binary(), line.split(' '));
    command.env("RAFTLOCK_ENDPOINTS", processes.endpoints());
    command
}

/// Runs a command with the same binary as the servers. Returns its JSON output, or null if the
/// output is not JSON.
fn run(processes: &Processes, line: &str) -> Value {
    let done = finish(command(processes, line)).exits(0);
    serde_json::from_str(&done.stdout).unwrap_or_default()
}

/// Records `data.tar.gz` and `data.json` for a new release, using that release's binary.
async fn write(release: &Path) {
    let mut processes =
        Processes::start_released(3, &["--snapshot-log-bytes=1", WITH_HISTORY]).await;
    let mut holders = Vec::new();
    create_locks(&processes, &mut holders, IN_THE_SNAPSHOT).await;
    let last = processes.status(processes.leader().await).await.expect("it serves").applied_index;
    for at in 0..3 {
        eventually("a snapshot of it all", async || {
            (processes.status(at).await?.snapshot_index >= last).then_some(())
        })
        .await;
    }
    // Servers buffer their history. Query it, which makes them write it to disk before they
    // are killed.
    visible_state(&processes, 3).await;
    restart(&mut processes).await;
    create_locks(&processes, &mut holders, IN_THE_LOG).await;
    drop(holders);
    visible_state(&processes, 3).await;
    restart(&mut processes).await;
    let text = serde_json::to_string_pretty(&visible_state(&processes, 3).await).expect("JSON");
    std::fs::write(release.join("data.json"), text + "\n").expect("a writable directory");
    (0..3).for_each(|at| processes.kill(at));
    processes.pack(&release.join("data.tar.gz"));
}

/// Kills all servers, and restarts them with a threshold so high that they take no more snapshots.
async fn restart(processes: &mut Processes) {
    for at in 0..3 {
        processes.kill(at);
        processes.servers[at].args.push("--snapshot-log-bytes=64MiB".to_owned());
    }
    (0..3).for_each(|at| processes.spawn(at));
    processes.ready().await;
}

async fn create_locks(processes: &Processes, holders: &mut Vec<Running>, lines: &[&str]) {
    for line in lines {
        let mut command = command(processes, line);
        if line.starts_with("lock ") || line.starts_with("hold ") {
            command.args(["--ttl", "24h"]);
        }
        if !line.starts_with("hold ") {
            finish(command).exits(0);
            continue;
        }
        command.stdin(Stdio::piped());
        holders.push(Running::printing(command));
        let (names, flags) = line.split_once(" --").expect("a flag");
        let get = format!("get {} --json", names.split(' ').nth(1).expect("a lock"));
        let owner = flags.split_once("id ").expect("an owner").1.split(' ').next();
        eventually("it holds the lock, or waits for it", async || {
            run(processes, &get).to_string().contains(owner?).then_some(())
        })
        .await;
    }
}
