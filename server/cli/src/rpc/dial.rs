//! Connects to every address of every endpoint. Dials the next address when the previous attempt
//! has completed, or has been pending for [`HEAD_START`], so an unresponsive address delays the
//! others only briefly.
//!
//! A connection counts as open when the server has sent its first HTTP/2 frame. So no call goes to
//! a frozen server, or to a server that speaks another protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use raftlock::ServerChannel;
use raftlock::environment::{
    ClientEnvironment, ConnectTarget, DIAL_LIMIT, HEAD_START, REDIAL_DELAY,
};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::output::print::brief;

/// Time limit of [`connect`], after the DNS lookup. TCP, TLS and HTTP/2 take three round trips.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// The interval and timeout of HTTP/2 pings. They detect a dead connection while a call is silently
/// waiting for a lock.
const PING: Duration = Duration::from_secs(2);

/// An endpoint's display name, and the result of connecting to it.
pub type Dialed = (String, io::Result<ServerChannel>);

/// A host name, and the result of its DNS lookup.
type LookedUp = (String, io::Result<Vec<String>>);

/// Resolves and dials a list of names. Makes one round over all of them, and further rounds
/// on request.
pub struct Dials {
    environment: ClientEnvironment,
    names: Vec<String>,
    lookups: FuturesUnordered<BoxFuture<'static, LookedUp>>,
    /// Names whose last lookup has completed.
    looked_up: BTreeSet<String>,
    /// Names whose first lookup is running.
    unknown: BTreeSet<String>,
    /// Addresses that have not been dialed yet. The resolver bounds their number for each name.
    waiting: VecDeque<ConnectTarget>,
    dialing: FuturesUnordered<BoxFuture<'static, Dialed>>,
    /// The endpoints that have been dialed, each with the start time of its attempt if that is
    /// still in progress.
    dialed: BTreeMap<String, Option<Instant>>,
    next_at: Instant,
    limit: Duration,
    until: Instant,
    has_connected: bool,
}

impl Dials {
    /// Starts the first round. `limit` is the time for connecting, and counts from when the
    /// addresses are resolved.
    pub fn new(environment: &ClientEnvironment, names: &[String], limit: Duration) -> Dials {
        let now = Instant::now();
        let mut dials = Dials {
            environment: environment.clone(),
            names: names.to_vec(),
            lookups: FuturesUnordered::new(),
            looked_up: names.iter().cloned().collect(),
            unknown: names.iter().cloned().collect(),
            waiting: VecDeque::new(),
            dialing: FuturesUnordered::new(),
            dialed: BTreeMap::new(),
            next_at: now,
            limit,
            until: now + limit,
            has_connected: false,
        };
        dials.start_round();
        dials
    }

    /// Starts another round, without waiting for the current round's slow lookups and
    /// connection attempts.
    pub fn start_round(&mut self) {
        for name in self.names.iter().filter(|&name| self.looked_up.remove(name)).cloned() {
            let lookup = match &self.environment.resolve {
                Some(resolve) => resolve(name.clone()),
                None => Box::pin(std::future::ready(Ok(vec![name.clone()]))),
            };
            self.lookups.push(Box::pin(async move { (name, lookup.await) }));
        }
    }

    /// How many addresses have been resolved so far.
    pub fn addresses(&self) -> usize {
        self.dialed.len() + self.waiting.len()
    }

    /// The time that remains of `limit`.
    pub fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Adds to the time that remains.
    pub fn extend(&mut self, time: Duration) {
        self.until += time;
    }

    /// The next result: a connection, or why there is none. `None` when all addresses were tried.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Dialed> {
        loop {
            tokio::select! {
                biased;
                Some((name, found)) = self.lookups.next() => {
                    self.looked_up.insert(name.clone());
                    if self.unknown.remove(&name) && !self.has_connected {
                        self.until = Instant::now() + self.limit;
                    }
                    match found {
                        Ok(addresses) => self.enqueue(&name, addresses),
                        Err(why) => return Some((name, Err(why))),
                    }
                }
                Some((endpoint, channel)) = self.dialing.next() => {
                    self.next_at = Instant::now();
                    self.dialed.insert(endpoint.clone(), None);
                    self.has_connected |= channel.is_ok();
                    return Some((endpoint, channel));
                }
                () = until_due(self.next_at), if !self.waiting.is_empty() => self.dial_next(),
                else => return None,
            }
        }
    }

    fn enqueue(&mut self, name: &str, addresses: Vec<String>) {
        for address in addresses {
            let target = ConnectTarget { name: name.to_owned(), address };
            let started = self.dialed.get(&endpoint(&target)).copied().flatten();
            // Rounds start `REDIAL_DELAY` apart, or much sooner after a failure, and a dial starts
            // a little after its round.
            let is_due = started.is_none_or(|at| at.elapsed() >= REDIAL_DELAY / 2);
            if is_due && !self.waiting.contains(&target) {
                self.waiting.push_back(target);
            }
        }
    }

    fn dial_next(&mut self) {
        let Some(target) = self.waiting.pop_front() else { return };
        let now = Instant::now();
        let endpoint = endpoint(&target);
        self.next_at = now + HEAD_START;
        let is_first = self.dialed.insert(endpoint.clone(), Some(now)).is_none();

        let until = now + DIAL_LIMIT.min(if is_first { self.limit } else { self.left() });
        let environment = self.environment.clone();
        self.dialing
            .push(Box::pin(async move { (endpoint, open(environment, target, now, until).await) }));
    }
}

/// Completes immediately if `at` has passed. `sleep_until` would wait for the timer's next tick.
async fn until_due(at: Instant) {
    if at > Instant::now() {
        sleep_until(at).await;
    }
}

/// An endpoint's display name: `NAME (ADDRESS)`, or only the name if both are the same.
pub fn endpoint(ConnectTarget { name, address }: &ConnectTarget) -> String {
    if name == address { name.clone() } else { format!("{name} ({address})") }
}

async fn open(
    environment: ClientEnvironment,
    target: ConnectTarget,
    now: Instant,
    until: Instant,
) -> io::Result<ServerChannel> {
    let limit = brief(until - now);
    let connection = match timeout_at(until, (environment.dial)(target.clone())).await {
        Ok(connection) => connection?,
        Err(_) => return Err(io::Error::other(format!("connection timed out after {limit}"))),
    };

    let channel = timeout_at(
        until,
        raftlock::channel(connection, &target, environment.auth_token.as_ref(), PING),
    )
    .await;
    let silent = format!("connected, but the server sent nothing within {limit}");
    channel.unwrap_or_else(|_| Err(io::Error::other(silent)))
}

/// Connects to the first address of `name` that responds.
pub async fn connect(environment: &ClientEnvironment, name: &str) -> io::Result<ServerChannel> {
    let mut dials = Dials::new(environment, &[name.to_owned()], CONNECT_LIMIT);
    let mut why = io::Error::other("the host name resolves to no addresses");
    while let Some((_, channel)) = dials.next().await {
        match channel {
            Ok(channel) => return Ok(channel),
            Err(reason) => why = reason,
        }
    }
    Err(why)
}

#[cfg(test)]
mod tests {
    use raftlock::environment::ClientEnvironment;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// A port that accepts connections, sends these bytes, and then nothing more.
    async fn fake_server(words: &'static [u8]) -> String {
        let port = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = port.local_addr().expect("bound").to_string();
        tokio::spawn(async move {
            let mut accepted = Vec::new();
            while let Ok((mut stream, _)) = port.accept().await {
                stream.write_all(words).await.expect("the client is connected");
                accepted.push(stream);
            }
        });
        address
    }

    /// An empty SETTINGS frame, which is the first thing that an HTTP/2 server sends.
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

    #[tokio::test]
    async fn silent_endpoints_do_not_block_later_endpoints() {
        let (silent, server) = (fake_server(b"").await, fake_server(SETTINGS).await);
        let environment = ClientEnvironment::production();
        let mut dials = Dials::new(
            &environment,
            &[silent.clone(), silent, server.clone()],
            Duration::from_secs(60),
        );
        let (first, channel) = dials.next().await.expect("a dial result");
        assert_eq!(
            (first, channel.is_ok()),
            (server, true),
            "the server connects before the silent endpoints time out"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_dial_that_is_due_does_not_wait_for_a_timer_tick() {
        let mut environment = ClientEnvironment::production();
        environment.resolve = None;
        environment.dial =
            std::sync::Arc::new(|_| Box::pin(async { Err(io::Error::other("refused")) }));
        tokio::time::advance(Duration::from_micros(100)).await;
        let started = Instant::now();
        connect(&environment, "a:1").await.expect_err("no server");
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn the_error_describes_a_peer_that_is_silent_or_not_http2() {
        let environment = ClientEnvironment::production();
        let error_for = async |words| {
            connect(&environment, &fake_server(words).await)
                .await
                .expect_err("no server")
                .to_string()
        };
        assert!(error_for(b"SSH-2.0-OpenSSH_9.2\r\n").await.contains("SSH-2.0-OpenSSH_9.2"));
        assert!(error_for(b"").await.contains("connected, but the server sent nothing within"));
    }
}
