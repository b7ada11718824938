//! How many calls and round trips to the cluster a script with many keys takes. A proxy holds back
//! the responses until the gateway has nothing more to send, so the count does not depend on the
//! speed of the machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftlock_testing::Cluster;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::support::{Redis, settings, start};

/// The keys have this prefix, by which the proxy recognizes the responses that it counts.
const PREFIX: &str = "shard/";

/// How long both sides must be silent before the proxy delivers the responses.
const QUIET: Duration = Duration::from_millis(30);

/// These have the shape of the scripts in Node's redlock.
const ACQUIRE: &str =
    "for _, k in ipairs(KEYS) do if redis.call('exists', k) == 1 then return 0 end end
    for _, k in ipairs(KEYS) do redis.call('set', k, ARGV[1], 'PX', 900000) end return #KEYS";
const EXTEND: &str =
    "for _, k in ipairs(KEYS) do if redis.call('get', k) ~= ARGV[1] then return 0 end end
    for _, k in ipairs(KEYS) do redis.call('set', k, ARGV[1], 'PX', 900000) end return #KEYS";
const RELEASE: &str = "local n = 0
    for _, k in ipairs(KEYS) do if redis.call('get', k) == ARGV[1] then n = n + redis.call('del', k) end end return n";

/// The calls that name a key, and the bursts of such calls.
#[derive(Default)]
struct Counts {
    calls: AtomicUsize,
    round_trips: AtomicUsize,
}

/// Relays one connection.
async fn relay(mut gateway: TcpStream, mut server: TcpStream, counts: &Counts) -> Option<()> {
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    loop {
        let sent = requests.len();
        let either = async {
            tokio::select! {
                read = gateway.read_buf(&mut requests) => read,
                read = server.read_buf(&mut responses) => read,
            }
        };
        match timeout(QUIET, either).await {
            Ok(Ok(1..)) => server.write_all(&requests[sent..]).await.ok()?,
            Ok(_) => return None,
            Err(_) if responses.is_empty() => {}
            Err(_) => {
                let calls =
                    requests.windows(PREFIX.len()).filter(|at| *at == PREFIX.as_bytes()).count();
                counts.calls.fetch_add(calls, Ordering::SeqCst);
                counts.round_trips.fetch_add((calls > 0).into(), Ordering::SeqCst);
                requests.clear();
                gateway.write_all(&std::mem::take(&mut responses)).await.ok()?;
            }
        }
    }
}

/// Starts a gateway whose requests to the cluster are counted, and connects to it. Another gateway
/// has set all `keys` to `me`.
async fn connect_counted(cluster: &Cluster, keys: &[String]) -> (Redis, Arc<Counts>) {
    let mut direct = Redis::connect(&start(settings(cluster)).await).await;
    for key in keys {
        direct.check(&format!("SET {key} me NX EX 600 => OK")).await;
    }

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let mut settings = settings(cluster);
    let server = settings.endpoints.remove(0);
    settings.endpoints.push(listener.local_addr().expect("bound").to_string());
    let counts = Arc::new(Counts::default());
    let counted = counts.clone();
    tokio::spawn(async move {
        while let Ok((gateway, _)) = listener.accept().await {
            let server = TcpStream::connect(&server).await.expect("the server listens");
            gateway.set_nodelay(true).and(server.set_nodelay(true)).expect("open sockets");
            let counts = counted.clone();
            tokio::spawn(async move { relay(gateway, server, &counts).await });
        }
    });

    let mut redis = Redis::connect(&start(settings).await).await;
    redis.check("EXISTS connected => 0").await;
    (redis, counts)
}

fn keys() -> Vec<String> {
    Vec::from_iter((0..32).map(|number| format!("{PREFIX}{number}")))
}

#[tokio::test]
async fn a_script_renews_or_releases_32_keys_in_at_most_three_round_trips() {
    let cluster = Cluster::start(1).await;
    let (mut redis, counts) = connect_counted(&cluster, &keys()).await;

    for script in [EXTEND, RELEASE] {
        assert_eq!(
            redis.eval_in_budget(script, &format!("32 {} me", keys().join(" "))).await,
            "32"
        );
        let round_trips = counts.round_trips.swap(0, Ordering::SeqCst);
        assert!((1..=3).contains(&round_trips), "{round_trips} round trips");
    }
}

/// Libraries poll, so every waiter repeats this script many times per second.
#[tokio::test]
async fn an_acquire_whose_first_key_is_held_reads_no_other_key() {
    let cluster = Cluster::start(1).await;
    let (mut redis, counts) = connect_counted(&cluster, &keys()).await;

    assert_eq!(redis.eval_in_budget(ACQUIRE, &format!("32 {} you", keys().join(" "))).await, "0");
    assert_eq!(counts.calls.load(Ordering::SeqCst), 1);
}
