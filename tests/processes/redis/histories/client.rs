//! One client of a generated history. It sends a random sequence of commands on one lock, and
//! sometimes gives up on a command.

use std::fmt;
use std::time::Duration;

use raftlock_harness::cluster::{eventually, soon};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, timeout};

use crate::redis::resp::{EXTEND, REENTER, RELEASE, RedisConnection, Reply};

/// Ten hours and one hour, so that only a rival's lease expires during a test.
const LONG_TTL_MS: &str = "36000000";
pub const SHORT_TTL: Duration = Duration::from_secs(3_600);

/// The rival's value.
pub const RIVAL: &str = "rival";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Acquire,
    Reenter,
    Read,
    Extend,
    Shorten,
    Release,
}

pub struct Step {
    pub kind: Kind,
    pub gateway: usize,
    pub connection: usize,
    pub value: String,
    /// The command arrived between these times.
    pub sent: (Instant, Instant),
    /// Whether an earlier command on the connection had no reply yet.
    pub is_pipelined: bool,
    /// `None` if the client gave up.
    pub reply: Option<Reply>,
    pub ended: Instant,
}

pub struct History {
    pub key: String,
    pub steps: Vec<Step>,
    /// For each of the gateway's failed attempts to acquire this lock: the times between which it
    /// reached the leader after all.
    pub late_acquires: Vec<(Instant, Instant)>,
}

struct OpenConnection {
    redis: RedisConnection,
    gateway: usize,
    number: usize,
    /// The number of replies that the client has given up on.
    unread: usize,
}

/// Waits until the gateway has found the leader, and has seen that the scripts declare their keys.
pub async fn warm_up(connection: &mut RedisConnection) {
    for script in [REENTER, EXTEND, RELEASE] {
        let words = ["EVAL", script, "1", "warm-up", "value", LONG_TTL_MS];
        let mut succeeds = async || matches!(connection.call(&words).await, Ok(Reply::Integer(_)));
        eventually("the gateway serves", async || succeeds().await.then_some(())).await;
    }
}

/// Like [`generate`], but a rival holds the lock at first, until its short lease expires.
pub async fn generate_with_rival(key: String, gateways: [String; 2], mut rng: StdRng) -> History {
    let mut rival = RedisConnection::open(&gateways[1]).await.expect("the gateway listens");
    let ttl_ms = rng.random_range(1_000..2_500).to_string();
    rival.call(&["SET", &key, RIVAL, "NX", "PX", &ttl_ms]).await.expect("the gateway is up");
    generate(key, gateways, rng).await
}

pub async fn generate(key: String, gateways: [String; 2], mut rng: StdRng) -> History {
    let (home, roams, has_unique_values) =
        (usize::from(rng.random_bool(0.2)), rng.random_bool(0.5), rng.random_bool(0.2));
    let (mut steps, mut open, mut value) =
        (Vec::<Step>::new(), Vec::<OpenConnection>::new(), "0".to_owned());
    let length = rng.random_range(2..=5);
    // A client that has given up on its last command believes nothing, so it tries again.
    while steps.len() < length
        || steps.len() < 2 * length && steps.last().is_some_and(|last| last.reply.is_none())
    {
        sleep(Duration::from_millis(pause_ms(steps.last(), &mut rng))).await;
        let kind = next_kind(steps.last(), &mut rng);
        let gateway = if roams && !steps.is_empty() { rng.random_range(0..2) } else { home };
        if has_unique_values && matches!(kind, Kind::Acquire | Kind::Reenter) {
            value = steps.len().to_string();
        }
        let reused = open
            .iter()
            .position(|connection| connection.gateway == gateway)
            .filter(|_| rng.random_bool(0.5));
        let mut connection = match reused {
            Some(at) => open.swap_remove(at),
            None => {
                let redis =
                    RedisConnection::open(&gateways[gateway]).await.expect("the gateway listens");
                OpenConnection { redis, gateway, number: steps.len(), unread: 0 }
            }
        };
        let patience = Duration::from_millis(
            *[40, 150, 400, 400, 30_000].choose(&mut rng).expect("not empty"),
        );
        let step = execute(&mut connection, kind, &key, &value, patience).await;
        let has_given_up = step.reply.is_none();
        steps.push(step);
        if !has_given_up || rng.random_bool(0.3) {
            open.push(connection);
        }
        if has_given_up {
            wait_until_read(&gateways[gateway]).await;
        }
    }
    History { key, steps, late_acquires: Vec::new() }
}

/// The first pause spreads the clients around the start of the fault. A client retries quickly
/// after a timeout.
fn pause_ms(last: Option<&Step>, rng: &mut StdRng) -> u64 {
    match last {
        None => rng.random_range(0..1_400),
        Some(last) if last.reply.is_none() || rng.random_bool(0.3) => rng.random_range(0..150),
        Some(_) => rng.random_range(800..1_200),
    }
}

fn next_kind(last: Option<&Step>, rng: &mut StdRng) -> Kind {
    use Kind::{Acquire, Extend, Read, Reenter, Release, Shorten};
    let choices: &[Kind] = match last.map(|last| (last.kind, last.reply.is_some())) {
        None => &[Acquire, Acquire, Reenter],
        Some((Acquire | Reenter, false)) => &[Release, Read, Extend, Reenter],
        Some((Release, false)) => &[Acquire, Reenter, Reenter, Read, Extend],
        Some((Release, true)) => &[Acquire, Reenter],
        Some((Shorten, false)) => &[Extend, Reenter],
        Some((Read | Extend, false)) => &[Read, Extend, Reenter],
        Some((_, true)) => &[Release, Release, Release, Shorten, Extend, Read],
    };
    *choices.choose(rng).expect("not empty")
}

async fn execute(
    connection: &mut OpenConnection,
    kind: Kind,
    key: &str,
    value: &str,
    patience: Duration,
) -> Step {
    let short_ttl_ms = SHORT_TTL.as_millis().to_string();
    let words: &[&str] = match kind {
        Kind::Acquire => &["SET", key, value, "NX", "PX", LONG_TTL_MS],
        Kind::Reenter => &["EVAL", REENTER, "1", key, value, LONG_TTL_MS],
        Kind::Read => &["GET", key],
        Kind::Extend => &["EVAL", EXTEND, "1", key, value, LONG_TTL_MS],
        Kind::Shorten => &["EVAL", EXTEND, "1", key, value, &short_ttl_ms],
        Kind::Release => &["EVAL", RELEASE, "1", key, value],
    };
    let (before, is_pipelined) = (Instant::now(), connection.unread > 0);
    connection.redis.send(words).await.expect("the gateway is up");
    let (sent, mut reply) = ((before, Instant::now()), None);
    connection.unread += 1;
    while connection.unread > 0
        && timeout(patience.saturating_sub(before.elapsed()), connection.redis.readable())
            .await
            .is_ok()
    {
        let next = connection.redis.receive().await.expect("the gateway is up");
        connection.unread -= 1;
        reply = (connection.unread == 0).then_some(next);
    }
    let (gateway, connection) = (connection.gateway, connection.number);
    Step {
        kind,
        gateway,
        connection,
        value: value.to_owned(),
        sent,
        is_pipelined,
        reply,
        ended: Instant::now(),
    }
}

/// Waits until the gateway has read all that was sent to it. A command that is still unread has
/// weaker guarantees.
async fn wait_until_read(gateway: &str) {
    let mut connection = RedisConnection::open(gateway).await.expect("the gateway listens");
    for _ in 0..2 {
        soon("the gateway replies", connection.call(&["ECHO", "x"]))
            .await
            .expect("the gateway is up");
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lock {}", self.key)?;
        for Step { kind, gateway, connection, value, sent, reply, ended, .. } in &self.steps {
            let [from, to] = [sent.0, *ended].map(|time| (time - self.steps[0].sent.0).as_millis());
            write!(
                f,
                "\n    {from}..{to} ms: {kind:?} {value}, gateway {gateway}, connection {connection}: {reply:?}"
            )?;
        }
        Ok(())
    }
}
