//! A [`Net`] that caches the addresses of each host name, so that slow DNS cannot delay a failover.
//!
//! With one of two DNS servers down, every lookup takes 5 s, which exceeds the timeout of most
//! calls between servers. So lookups run in tasks of their own, where no caller's timeout cancels
//! them, and callers fall back on the last known addresses. A stale address is harmless, because
//! `peers/identity.rs` rejects a response from the wrong server.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::Shared;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raftlock::environment::{self, Resolve};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{BoxFuture, Connection, Listen, Net};
use crate::system::log_throttle::LogThrottle;
use crate::system::mutex::lock;

/// How long callers wait for a new lookup before they fall back on the previous result. A healthy
/// resolver responds sooner.
const FRESH_WAIT: Duration = Duration::from_millis(100);

/// Timeout of a lookup. The system's resolver spends 5 s on each dead DNS server, for each
/// search domain.
const LOOKUP_LIMIT: Duration = Duration::from_secs(60);

/// A lookup that takes this long is logged: a DNS server is probably down.
const SLOW_LOOKUP: Duration = Duration::from_secs(2);

/// How often slow lookups are logged.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// While a dial gets no response, the name is resolved and dialed again at this interval. The
/// server may have moved. Also, after a partition heals, a new attempt connects immediately,
/// whereas an old one waits for TCP to retransmit its SYN.
const REDIAL_EVERY: Duration = Duration::from_millis(500);

/// The maximum number of cached names, far more than the seeds and members of a cluster. The least
/// recently used name is evicted.
const NAMES_MAX: usize = 1_024;

/// The maximum number of addresses used per name, which equals the maximum cluster size.
const ADDRESSES_MAX: usize = 64;

/// Wraps a [`Net`], and passes only resolved addresses to its `dial`.
#[derive(Debug)]
pub struct DnsCache {
    net: Arc<dyn Net>,
    names: CachedNames,
    slow_lookups: Arc<LogThrottle>,
}

impl DnsCache {
    pub fn new(net: Arc<dyn Net>) -> DnsCache {
        DnsCache {
            net,
            names: CachedNames::default(),
            slow_lookups: Arc::new(LogThrottle::new(LOG_EVERY)),
        }
    }

    /// Resolves `name` through the cache, unless it is already an IP address. Cancel safe.
    async fn addresses(&self, name: &str) -> io::Result<Vec<String>> {
        if name.parse::<SocketAddr>().is_ok() {
            return Ok(vec![name.to_owned()]);
        }
        self.names.refresh(name, || self.look_up(name.to_owned())).addresses().await
    }

    fn look_up(&self, name: String) -> DnsLookup {
        let net = self.net.clone();
        let slow_lookups = self.slow_lookups.clone();
        Box::pin(async move {
            let started = Instant::now();
            let found = match timeout(LOOKUP_LIMIT, net.resolve(&name)).await {
                Ok(Ok(found)) if found.is_empty() => Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "the host name resolved to no addresses",
                )),
                Ok(found) => found,
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the DNS lookup timed out")),
            };

            let took = started.elapsed();
            if took >= SLOW_LOOKUP && slow_lookups.pass().is_some() {
                tracing::warn!(
                    name,
                    ?took,
                    // Do not reword: the documentation tells operators to search for "slow
                    // DNS lookup".
                    "slow DNS lookup: check that each DNS server of this host responds"
                );
            }

            Ok(found?.into_iter().take(ADDRESSES_MAX).collect())
        })
    }
}

impl Net for DnsCache {
    /// Dials all addresses concurrently, and the first connection wins. The caller's timeout bounds
    /// the number of attempts.
    fn dial<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let mut attempts = FuturesUnordered::new();
            let mut addresses = self.addresses(name).await?;
            loop {
                for address in addresses.drain(..) {
                    attempts.push(async move { self.net.dial(&address).await });
                }

                let looked_up = async {
                    sleep(REDIAL_EVERY).await;
                    self.addresses(name).await.unwrap_or_default()
                };
                tokio::select! {
                    biased;
                    Some(dialled) = attempts.next() => if dialled.is_ok() || attempts.is_empty() {
                        return dialled;
                    },
                    found = looked_up => addresses = found,
                }
            }
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(self.addresses(name))
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        self.net.listen(address)
    }
}

/// Puts the cache in front of a client's resolver, so that a CLI command waits for a slow resolver
/// only once.
pub fn cached_resolver(resolve: Resolve) -> Resolve {
    let names = CachedNames::default();
    Arc::new(move |name: String| {
        // An IP address bypasses the cache, whose background tasks can finish in any order. IP
        // addresses are thus tried in the order in which the user gave them.
        if name.parse::<SocketAddr>().is_ok() {
            return resolve(name);
        }

        let mut entry = names.refresh(&name, || {
            let lookup = timeout(environment::LOOKUP_LIMIT, resolve(name.clone()));
            lookup
                .map(|found| {
                    found.unwrap_or_else(|_| Err(io::Error::other("DNS lookup timed out")))
                })
                .boxed()
        });

        // If the previous lookup failed, wait for the new one, however slow. A CLI command can do
        // nothing without an address.
        entry.previous = entry.previous.filter(Result::is_ok);
        entry
            .addresses()
            .map(|found| found.map_err(|error| io::Error::other(error.to_string())))
            .boxed()
    })
}

type DnsLookup = BoxFuture<'static, io::Result<Vec<String>>>;
type Addresses = Result<Vec<String>, Arc<io::Error>>;

#[derive(Debug, Default)]
struct CachedNames(Mutex<BTreeMap<String, CachedName>>);

impl CachedNames {
    /// Starts a lookup of `name`, unless one is running.
    fn refresh(&self, name: &str, look_up: impl FnOnce() -> DnsLookup) -> CachedName {
        let mut names = lock(&self.0);
        let previous = match names.get(name) {
            Some(known) if known.lookup.peek().is_none() => return known.clone(),
            known => known.and_then(|known| known.lookup.peek().cloned()),
        };

        if previous.is_none() && names.len() >= NAMES_MAX {
            let oldest =
                names.iter().min_by_key(|(_, known)| known.started).map(|(name, _)| name.clone());
            names.remove(&oldest.expect("the map is full"));
        }

        let last_known = previous.clone().and_then(Result::ok);
        let lookup =
            look_up().map(|found| found.or_else(|error| last_known.ok_or_else(|| Arc::new(error))));
        let lookup = lookup.boxed().shared();
        tokio::spawn(lookup.clone());

        let entry = CachedName { lookup, started: Instant::now(), previous };
        names.insert(name.to_owned(), entry.clone());
        entry
    }
}

#[derive(Clone, Debug)]
struct CachedName {
    /// The newest lookup. If it fails, it yields the addresses of the last one that succeeded.
    lookup: Shared<BoxFuture<'static, Addresses>>,
    started: Instant,
    /// The result of the previous lookup.
    previous: Option<Addresses>,
}

impl CachedName {
    /// Waits for the lookup. If there is a previous result, falls back on it after [`FRESH_WAIT`].
    async fn addresses(self) -> io::Result<Vec<String>> {
        let found = match self.previous {
            Some(previous) => {
                timeout_at(self.started + FRESH_WAIT, self.lookup).await.unwrap_or(previous)
            }
            None => self.lookup.await,
        };
        found.map_err(|error| io::Error::new(error.kind(), error))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const NAME: &str = "n1:7";
    const SLOW: Duration = Duration::from_millis(5_010);
    const BLACK_HOLE: &str = "10.0.0.9:7";

    /// A resolver whose delay and records a test sets. Every address but [`BLACK_HOLE`] accepts
    /// connections.
    #[derive(Debug, Default)]
    struct FakeNet {
        response: Mutex<(Duration, Option<&'static str>)>,
        lookups: AtomicUsize,
        connected: Mutex<String>,
    }

    impl Net for FakeNet {
        fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
            Box::pin(async move {
                if address == BLACK_HOLE {
                    std::future::pending::<()>().await;
                }
                address.clone_into(&mut lock(&self.connected));
                Ok(Box::new(tokio::io::duplex(1).0) as Connection)
            })
        }

        fn resolve<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
            self.lookups.fetch_add(1, Ordering::Relaxed);
            let (delay, address) = *lock(&self.response);
            Box::pin(async move {
                sleep(delay).await;
                address
                    .map(|address| vec![address.to_owned()])
                    .ok_or_else(|| io::Error::other("no response"))
            })
        }

        fn listen<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
            unreachable!("these tests only dial")
        }
    }

    fn cache(delay: Duration, address: Option<&'static str>) -> (Arc<FakeNet>, DnsCache) {
        let net =
            Arc::new(FakeNet { response: Mutex::new((delay, address)), ..FakeNet::default() });
        (net.clone(), DnsCache::new(net))
    }

    /// The address that a dial reaches, and how long it takes.
    async fn dial(net: &FakeNet, cache: &DnsCache) -> (String, Duration) {
        let started = Instant::now();
        cache.dial(NAME).await.expect("connected");
        (lock(&net.connected).clone(), started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_outlives_the_dials_that_time_out() {
        let (net, cache) = cache(SLOW, Some("10.0.0.1:7"));
        for _ in 0..10 {
            assert!(timeout(Duration::from_millis(500), cache.dial(NAME)).await.is_err());
        }
        assert_eq!(dial(&net, &cache).await, ("10.0.0.1:7".to_owned(), Duration::from_millis(10)));
        assert_eq!(net.lookups.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_known_address_is_used_while_lookups_are_slow_or_fail() {
        let (net, cache) = cache(Duration::ZERO, Some("10.0.0.1:7"));
        dial(&net, &cache).await;
        for delay in [SLOW, Duration::ZERO, 2 * LOOKUP_LIMIT] {
            *lock(&net.response) = (delay, None);
            for _ in 0..3 {
                let (address, took) = dial(&net, &cache).await;
                assert_eq!(address, "10.0.0.1:7");
                assert!(took <= FRESH_WAIT, "{took:?}");
                sleep(LOOKUP_LIMIT).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_healthy_resolver_overrides_the_last_known_address() {
        let (net, cache) = cache(Duration::from_millis(20), Some("10.0.0.1:7"));
        dial(&net, &cache).await;
        lock(&net.response).1 = Some("10.0.0.2:7");
        assert_eq!(dial(&net, &cache).await.0, "10.0.0.2:7");
    }

    #[tokio::test(start_paused = true)]
    async fn a_dial_that_gets_no_response_follows_the_name_to_its_new_address() {
        let (net, cache) = cache(Duration::ZERO, Some(BLACK_HOLE));
        let moved = async {
            sleep(Duration::from_millis(700)).await;
            lock(&net.response).1 = Some("10.0.0.2:7");
        };
        let (dialled, ()) = tokio::join!(dial(&net, &cache), moved);
        assert_eq!(dialled, ("10.0.0.2:7".to_owned(), 2 * REDIAL_EVERY));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_lookup_of_an_unknown_name_is_awaited() {
        let (_, cache) = cache(SLOW, None);
        for expected in [SLOW, FRESH_WAIT] {
            let started = Instant::now();
            let error = cache.resolve(NAME).await.expect_err("it has no address");
            assert_eq!(
                (error.to_string(), started.elapsed()),
                ("no response".to_owned(), expected)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_names_is_bounded() {
        let (_, cache) = cache(Duration::ZERO, Some("10.0.0.1:7"));
        for number in 0..NAMES_MAX + 5 {
            cache.resolve(&format!("n{number}:7")).await.expect("known");
        }
        assert_eq!(lock(&cache.names.0).len(), NAMES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_only_for_the_first_lookup_and_keeps_its_addresses_when_one_fails() {
        let count = AtomicUsize::new(0);
        let resolve = cached_resolver(Arc::new(move |_| {
            let found = ["old", "new"].get(count.fetch_add(1, Ordering::Relaxed));
            let found = found
                .map(|&address| vec![address.to_owned()])
                .ok_or(io::ErrorKind::TimedOut.into());
            sleep(SLOW).map(|()| found).boxed()
        }));
        let addresses = async || resolve("name:1".into()).await.expect("an address");
        assert_eq!(addresses().await, ["old"]);
        for expected in ["old", "new", "new"] {
            let began = Instant::now();
            assert_eq!([addresses().await, addresses().await], [[expected], [expected]]);
            assert_eq!(began.elapsed(), FRESH_WAIT);
            sleep(SLOW).await;
        }
    }
}
