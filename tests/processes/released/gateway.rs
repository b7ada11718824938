//! Checks two things that must stay the same across releases. Redis clients depend on the gateway's
//! replies. Gateways of other versions in the same cluster depend on how it stores a Redis key as
//! a lock.
//!
//! The results are compared with those recorded for each release in `tests/compat`, so never edit
//! an existing case. Add a new one.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;

use raftlock_harness::released::{being_recorded, keeps};
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, LockRequest};

use crate::redis::cli::{connect, gateway, send};
use crate::support::Processes;
use crate::support::cli::{Running, clean_command};

/// Each case has its own connection and keys. `~` marks a command whose reply varies, so that only
/// its type is recorded.
const COMMANDS: &[&str] = &[
    "SET a v NX PX 600000; SET a w NX PX 600000; GET a; DEL a; GET a; DEL a",
    "SET b v NX EX 600; SET b w NX EX 600 GET; SET b v XX EX 700; SET b v XX KEEPTTL; UNLINK b; SET b v XX EX 600",
    "SET c v NX EX 600; SET c v IFEQ w EX 700; SET c v IFEQ v EX 700; DELEX c IFEQ w; DELEX c IFEQ v; DELEX c",
    "SET d v NX EX 600; DELIFEQ d w; DELIFEQ d v",
    "SETNX e v; SETNX e w; TTL e; PTTL e; EXPIRE e 7200; PEXPIRE e 9000000; ~TTL e; ~PTTL e; EXPIRE e 0; TTL e; EXPIRE e 7200",
    "MSETNX f v g w; MSETNX g v h w; MGET f g h; EXISTS f g h; DEL f g h",
    "SET i value NX EX 600; GETRANGE i 1 -2; TYPE i; TYPE none; ~FENCINGTOKEN i value; FENCINGTOKEN i other",
    "SET j v NX EX 600; SELECT 3; GET j; SET j w NX EX 600; SELECT 0; GET j",
    "SET k v EX 600; SETEX k 600 v; PSETEX k 600000 v; MSET k v; GET k",
    "EVAL return(redis.call('exists',KEYS[1])==0)and(redis.call('setex',KEYS[1],600,ARGV[1])) 1 l v; GET l",
    "EVAL return(redis.call('exists',KEYS[1])==0)and(redis.call('psetex',KEYS[1],600000,ARGV[1])) 1 m v; GET m",
    "SET n v NX EX 600; EVAL return(redis.pcall('get',KEYS[1])==ARGV[1])and(redis.call('del',KEYS[1])) 1 n v; GET n",
    "SCRIPT LOAD return(1); SCRIPT EXISTS DIGEST; EVALSHA DIGEST 0; SCRIPT FLUSH; EVALSHA DIGEST 0",
    "PING; PING text; ECHO text; ROLE; ~INFO; AUTH password; AUTH user password",
    "CLIENT GETNAME; CLIENT SETNAME app; CLIENT GETNAME; CLIENT SETINFO LIB-NAME x; ~CLIENT ID",
    "~HELLO; ~HELLO 2; GET none; ~HELLO 3 SETNAME app; GET none; CLIENT GETNAME; HELLO 4",
    "~SENTINEL GET-MASTER-ADDR-BY-NAME mymaster; ~SENTINEL MASTER mymaster; ~SENTINEL MASTERS",
    "SENTINEL SENTINELS mymaster; SENTINEL REPLICAS mymaster; SENTINEL SLAVES mymaster",
    "QUIT",
];

/// The SHA-1 of the script `return(1)`.
const DIGEST: &str = "930269f31393d0be681588b6ab08dccee7d6bb67";

/// Commands that acquire a lock, and the name of that lock.
const STORED: &[(&str, &str)] = &[
    ("SET text v NX EX 600", "text"),
    ("SET binary \u{1}v NX EX 600", "binary"),
    ("SETNX default v", "default"),
    ("SELECT 3; SET text v NX EX 600", "text@db3"),
];

/// Metadata that another gateway may have stored, and that this gateway must understand. Each lock
/// has a TTL of one hour.
const READ: &[&str] = &[
    "redis-value=v",
    "redis-value-base64=dg==",
    "redis-value=v redis-default-ttl=3600000",
    "redis-value=v redis-default-ttl=1000",
    "redis-value=v redis-token=1",
];

/// Starts a server and a gateway from the current binary. While `tests/compat/make` records the
/// expected results of a release, uses that release's binary instead.
async fn start() -> (Processes, Running, String) {
    let cluster = match being_recorded() {
        Some(_) => Processes::start_released(1, &[]).await,
        None => Processes::start(1, &[]).await,
    };
    let command = clean_command(
        cluster.servers[0].binary(),
        [
            "redis",
            "--listen=127.0.0.1:0",
            "--ttl-if-missing=1h",
            "--endpoints",
            &cluster.endpoints(),
        ],
    );
    let (running, address) = gateway(command);
    (cluster, running, address)
}

/// Sends the commands of a case one by one, and returns their replies.
fn replies(address: &str, case: &str) -> String {
    let mut redis = BufReader::new(connect(address));
    let ask = |command: &str| {
        let line = command.trim_start_matches('~').replace("DIGEST", DIGEST);
        send(redis.get_mut(), &line.split(' ').collect::<Vec<_>>());
        let reply = reply(&mut redis);
        if command.starts_with('~') { format!("{}…", &reply[..1]) } else { reply }
    };
    case.split("; ").map(ask).collect::<Vec<_>>().join("; ")
}

/// Reads a reply, and formats it as one line. Keeps only the first word of an error, because the
/// rest may change between versions.
fn reply(redis: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    redis.read_line(&mut line).expect("the gateway replies");
    let line = line.trim_end();
    let count = line[1..].parse::<usize>();
    match (&line[..1], count) {
        ("-", _) => line.split(' ').next().unwrap_or(line).to_owned(),
        ("$", Ok(length)) => {
            let mut text = String::new();
            while text.len() < length + 2 {
                assert!(
                    redis.read_line(&mut text).expect("the gateway replies") > 0,
                    "a truncated reply"
                );
            }
            format!("${:?}", &text[..length])
        }
        (kind @ ("*" | "%"), Ok(count)) => {
            let items: Vec<_> =
                (0..if kind == "%" { 2 * count } else { count }).map(|_| reply(redis)).collect();
            format!("{kind}[{}]", items.join(", "))
        }
        _ => line.to_owned(),
    }
}

#[tokio::test]
async fn the_replies_match_every_release() {
    let (_cluster, _gateway, address) = start().await;
    let lines = COMMANDS.iter().map(|case| format!("{case} => {}", replies(&address, case)));
    keeps("redis-commands", lines);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_metadata_matches_every_release() {
    let (cluster, _gateway, address) = start().await;
    let mut client = RaftLockClient::new(cluster.channel(0).await.expect("it listens"));
    let as_gateway = |name: &str, client_id: &str| LockRequest {
        resource_id: name.to_owned(),
        client_id: client_id.to_owned(),
        request_id: "redis".to_owned(),
        ttl_ms: 3_600_000,
        ..Default::default()
    };
    let mut lines = Vec::new();
    for (case, name) in STORED {
        replies(&address, &format!("CLIENT SETNAME a/b; {case}"));
        let get = GetLockRequest { resource_id: (*name).to_owned(), ..Default::default() };
        let holders = client.get_lock(get).await.expect("a response").into_inner().holders;
        let holder = holders.first().unwrap_or_else(|| panic!("{case:?} does not acquire {name}"));
        let start = format!("{case:?} acquires {name}");
        lines.extend(
            holder.metadata.iter().map(|(key, value)| format!("{start} with {key}={value}")),
        );
        lines.extend(
            holder.owner.split_once('#').map(|(client, _)| format!("{start} as {client}#…")),
        );
        if client
            .lock(as_gateway(name, &holder.owner))
            .await
            .expect("a response")
            .into_inner()
            .success
        {
            lines.push(format!("{start} with the request ID redis"));
        }
    }
    for (number, entries) in READ.iter().enumerate() {
        let pairs = entries.split(' ').filter_map(|entry| entry.split_once('='));
        let metadata = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let name = format!("k{number}");
        let lock = LockRequest { metadata, ..as_gateway(&name, "other#00") };
        assert!(client.lock(lock).await.expect("a response").into_inner().success);
        let has_ttl = replies(&address, &format!("TTL {name}")) != ":-1";
        let case = format!("SET {name} v IFEQ v EX 7200; DELIFEQ {name} v; EXISTS {name}");
        lines.push(format!(
            "a lock with {entries}: has a TTL => {has_ttl}; {case} => {}",
            replies(&address, &case)
        ));
    }
    keeps("redis-metadata", lines);
}
