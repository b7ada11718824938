//! Decides whether a client may use a server that is a cluster by itself.
//!
//! Servers that were started without seeds each grant every lock. So before a client with several
//! addresses adopts a cluster ID, it lets such a server reject its request. It then asks its other
//! addresses for their cluster ID. A cluster of several servers never causes this extra work.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout};

use crate::system::environment::{ConnectTarget, Resolve};

/// How long the other addresses have to respond. Longer would delay the first lock of a client that
/// lists an unreachable server.
pub const SURVEY_LIMIT: Duration = Duration::from_millis(500);

/// Not part of the stable API.
pub struct SingleServerCheck {
    endpoints: Vec<String>,
    resolve: Option<Resolve>,
    limit: Duration,
    first_survey: OnceLock<Instant>,
    /// The cluster ID of each server that was rejected, and why. Otherwise that server would be
    /// accepted whenever the others are down.
    rejected: Mutex<BTreeMap<String, (String, String)>>,
}

impl SingleServerCheck {
    /// `endpoints` are the client's, as configured.
    pub fn new(endpoints: Vec<String>, resolve: Option<Resolve>, limit: Duration) -> Self {
        SingleServerCheck {
            endpoints,
            resolve,
            limit,
            first_survey: OnceLock::new(),
            rejected: Mutex::default(),
        }
    }

    /// Whether the client must check, given how many addresses it has resolved so far.
    pub fn is_needed(&self, addresses: usize) -> bool {
        self.endpoints.len() > 1 || addresses > 1
    }

    /// When the first survey ends at the latest, if one has started.
    pub(crate) fn first_survey_ends(&self) -> Option<Instant> {
        Some(*self.first_survey.get()? + self.limit)
    }

    /// Fails with the reason if `server`, which is alone in `cluster`, must be skipped. `ask`
    /// returns the cluster ID of an address.
    pub async fn check<F: Future<Output = Option<String>>>(
        &self,
        server: &str,
        cluster: &str,
        ask: impl Fn(ConnectTarget) -> F,
    ) -> Result<(), String> {
        if let Some((rejected, why)) = self.rejected().get(server)
            && rejected == cluster
        {
            return Err(why.clone());
        }

        self.first_survey.get_or_init(Instant::now);
        let survey = timeout(self.limit, self.find_other_cluster(cluster, ask));
        let Ok(Some((address, other))) = survey.await else { return Ok(()) };
        let why = format!(
            "is alone in cluster {cluster}, but {address} belongs to cluster {other}; start the servers as one cluster with --seeds, or list only one of them"
        );
        self.rejected().insert(server.to_owned(), (cluster.to_owned(), why.clone()));
        Err(why)
    }

    /// Returns an address that does not belong to `cluster`, and its cluster ID.
    async fn find_other_cluster<F: Future<Output = Option<String>>>(
        &self,
        cluster: &str,
        ask: impl Fn(ConnectTarget) -> F,
    ) -> Option<(String, String)> {
        let mut lookups: FuturesUnordered<_> =
            self.endpoints.iter().map(|name| self.targets(name)).collect();
        let mut responses = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some((address, reported)) = responses.next() => match reported {
                    Some(other) if other != cluster => return Some((address, other)),
                    _ => {}
                },
                Some(targets) = lookups.next() => {
                    for target in targets {
                        let address = target.address.clone();
                        responses.push(ask(target).map(|reported| (address, reported)));
                    }
                }
                else => return None,
            }
        }
    }

    async fn targets(&self, name: &str) -> Vec<ConnectTarget> {
        let Some(resolve) = &self.resolve else { return vec![ConnectTarget::named(name)] };
        let addresses = resolve(name.to_owned()).await.unwrap_or_default();
        let target = |address| ConnectTarget { name: name.to_owned(), address };
        addresses.into_iter().map(target).collect()
    }

    fn rejected(&self) -> MutexGuard<'_, BTreeMap<String, (String, String)>> {
        self.rejected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
