//! How many round trips to the cluster a script with many keys takes. A proxy holds back the
//! responses until the gateway has nothing more to send, so the count does not depend on the speed
//! of the machine.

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
const EXTEND: &str =
    "for _, k in ipairs(KEYS) do if redis.call('get', k) ~= ARGV[1] then return 0 end end
    for _, k in ipairs(KEYS) do redis.call('set', k, ARGV[1], 'PX', 900000) end return #KEYS";
const RELEASE: &str = "local n = 0
    for _, k in ipairs(KEYS) do if redis.call('get', k) == ARGV[1] then n = n + redis.call('del', k) end end return n";

/// Relays one connection. Counts each burst of requests that names a key.
async fn relay(mut gateway: TcpStream, mut server: TcpStream, count: &AtomicUsize) -> Option<()> {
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
                let names_key = requests.windows(PREFIX.len()).any(|at| at == PREFIX.as_bytes());
                count.fetch_add(names_key.into(), Ordering::SeqCst);
                requests.clear();
                gateway.write_all(&std::mem::take(&mut responses)).await.ok()?;
            }
        }
    }
}

#[tokio::test]
async fn a_script_renews_or_releases_32_keys_in_at_most_three_round_trips() {
    let cluster = Cluster::start(1).await;
    let mut direct = Redis::connect(&start(settings(&cluster)).await).await;
    let keys = Vec::from_iter((0..32).map(|number| format!("{PREFIX}{number}")));
    for key in &keys {
        direct.check(&format!("SET {key} me NX EX 600 => OK")).await;
    }

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let mut settings = settings(&cluster);
    let server = settings.endpoints.remove(0);
    settings.endpoints.push(listener.local_addr().expect("bound").to_string());
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    tokio::spawn(async move {
        while let Ok((gateway, _)) = listener.accept().await {
            let server = TcpStream::connect(&server).await.expect("the server listens");
            gateway.set_nodelay(true).and(server.set_nodelay(true)).expect("open sockets");
            let count = counted.clone();
            tokio::spawn(async move { relay(gateway, server, &count).await });
        }
    });

    let mut redis = Redis::connect(&start(settings).await).await;
    redis.check("EXISTS connected => 0").await;
    for script in [EXTEND, RELEASE] {
        assert_eq!(redis.eval_in_budget(script, &format!("32 {} me", keys.join(" "))).await, "32");
        let round_trips = count.swap(0, Ordering::SeqCst);
        assert!((1..=3).contains(&round_trips), "{round_trips} round trips");
    }
}
