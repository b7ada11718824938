//! Chooses the server that gets all calls: the leader if the gateway can reach it, or else a
//! follower, which forwards them.
//!
//! To find the leader, the gateway asks every address directly, so its endpoints need not match the
//! addresses that the servers advertise. This search uses the credentials of the call that
//! triggered it, because the gateway may have none of its own.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raftlock::environment::{ConnectTarget, DIAL_LIMIT, HEAD_START, REDIAL_DELAY};
use raftlock::single_server::{SURVEY_LIMIT, SingleServerCheck};
use raftlock_proto::{CLUSTER_ID_KEY, LEADER_KEY};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::link::{
    Credentials, DialError, Dialer, Link, Miss, ask_for_cluster, ask_if_single, greet,
};

use crate::rejection::Rejection;
use crate::settings::StartError;

/// The pause before a search asks the same server again. Short compared with an election.
const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// How often a busy gateway checks that its server is still the leader, and how long it then looks
/// for the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces [`CHECK_INTERVAL`] after a search that did not find the leader, which can happen behind
/// a load balancer.
const CHECK_BACKOFF: Duration = Duration::from_secs(10);

pub struct Servers {
    pub(super) dialer: Dialer,
    endpoints: Vec<String>,
    single_server: SingleServerCheck,
    state: Mutex<ServersState>,
    /// Allows one search at a time. All waiting calls use its result.
    searching: Semaphore,
}

#[derive(Default)]
struct ServersState {
    current: Option<Arc<Link>>,
    /// The open connections: at most one for each address of each endpoint.
    links: Vec<Arc<Link>>,
    /// The ID of the first cluster that responded. The gateway uses no other, because another
    /// cluster would grant locks that are still held in this one.
    cluster: Option<AsciiMetadataValue>,
    /// When the leader of that cluster, or a follower that is connected to it, last responded.
    last_response: Option<Instant>,
    /// The last failure of each endpoint.
    problems: BTreeMap<String, String>,
    next_check: Option<Instant>,
    is_checking: bool,
}

type Found = Result<Arc<Link>, Rejection>;

impl Servers {
    pub fn new(endpoints: Vec<String>, dialer: Dialer) -> Servers {
        let resolve = dialer.environment.resolve.clone();
        let single_server = SingleServerCheck::new(endpoints.clone(), resolve, SURVEY_LIMIT);
        Servers {
            dialer,
            endpoints,
            single_server,
            state: Mutex::default(),
            searching: Semaphore::new(1),
        }
    }

    /// Checks that at least one server responds, and that no responding server accepts an
    /// invalid password.
    pub async fn check_acl_files(&self) -> Result<(), StartError> {
        let check = |name| async move {
            let targets = timeout(DIAL_LIMIT, self.resolve(name)).await.unwrap_or_default();
            let dials = join_all(targets.iter().map(|target| self.link_to(target))).await;
            if dials.iter().any(|dial| matches!(dial, Err(DialError::NoAclFile))) {
                return Err(StartError::NoAclFile(name.to_owned()));
            }
            Ok(dials.iter().any(Result::is_ok))
        };

        let checks = join_all(self.endpoints.iter().map(String::as_str).map(check)).await;
        let responded: Vec<bool> = checks.into_iter().collect::<Result<_, _>>()?;
        if responded.contains(&true) {
            Ok(())
        } else {
            Err(StartError::Unreachable(self.problems()))
        }
    }

    /// Returns the connection for the next call. Waits until a server can serve it.
    pub(super) async fn link(self: &Arc<Self>, credentials: &Credentials) -> Found {
        let (current, next_check) = {
            let state = self.state();
            (state.current.clone(), state.next_check)
        };
        let Some(link) = current else { return Box::pin(self.search(credentials)).await };
        if next_check.is_none_or(|due| due <= Instant::now()) {
            self.check_leader(credentials);
        }
        Ok(link)
    }

    pub(super) fn is_current(&self, link: &Arc<Link>) -> bool {
        self.state().current.as_ref().is_some_and(|current| Arc::ptr_eq(current, link))
    }

    /// Stops using a connection. Its running calls continue.
    pub(super) fn discard(&self, link: &Arc<Link>, problem: String) {
        let mut state = self.state();
        state.current.take_if(|current| Arc::ptr_eq(current, link));
        state.links.retain(|other| !Arc::ptr_eq(other, link));
        state.problems.insert(link.target.name.clone(), problem);
    }

    /// Fails unless a response is from the first cluster that responded.
    pub(super) fn check_cluster(&self, response: &MetadataMap) -> Result<(), String> {
        let id = response
            .get(CLUSTER_ID_KEY)
            .ok_or("the response has no cluster ID; is this a RaftLock server?")?;

        let mut state = self.state();
        let first = state.cluster.get_or_insert_with(|| id.clone());
        if first != id {
            return Err(format!(
                "belongs to cluster {id:?}, not {first:?}; restart the gateway to use a new cluster"
            ));
        }
        state.last_response = Some(Instant::now());
        Ok(())
    }

    pub(super) fn last_response(&self) -> Option<Instant> {
        self.state().last_response
    }

    pub(super) fn problems(&self) -> String {
        let problems: Vec<_> =
            self.state().problems.iter().map(|(name, why)| format!("{name}: {why}")).collect();
        if problems.is_empty() { "no server responded".to_owned() } else { problems.join("; ") }
    }

    /// Switches to the leader in the background, if that is another server.
    pub(super) fn check_leader(self: &Arc<Self>, credentials: &Credentials) {
        let current = {
            let mut state = self.state();
            if state.is_checking {
                return;
            }
            let Some(current) = state.current.clone() else { return };
            state.is_checking = true;
            current
        };

        let servers = self.clone();
        let credentials = credentials.clone();
        tokio::spawn(async move {
            let found = match timeout(HEAD_START, servers.is_leader(&current, &credentials)).await {
                Ok(Ok(true)) => Ok(Ok(current)),
                _ => {
                    timeout(CHECK_INTERVAL, servers.find_leader(&credentials, &mpsc::channel(1).0))
                        .await
                }
            };

            let mut state = servers.state();
            state.is_checking = false;
            let interval = if found.is_ok() { CHECK_INTERVAL } else { CHECK_BACKOFF };
            state.next_check = Some(Instant::now() + interval);
            if let Ok(Ok(leader)) = found {
                state.current = Some(leader);
            }
        });
    }

    async fn search(&self, credentials: &Credentials) -> Found {
        let _turn = self.searching.acquire().await;
        // Another search may have found a server while this one waited.
        if let Some(link) = self.state().current.clone() {
            return Ok(link);
        }

        // A follower forwards calls, so use one if the leader is not found soon after it.
        let (followers, mut follower) = mpsc::channel(1);
        let fallback = async {
            let link = follower.recv().await;
            sleep(HEAD_START).await;
            link
        };
        let link = tokio::select! {
            leader = self.find_leader(credentials, &followers) => leader?,
            Some(follower) = fallback => follower,
        };

        let mut state = self.state();
        state.current = Some(link.clone());
        state.next_check = Some(Instant::now() + CHECK_INTERVAL);
        state.problems.remove(&link.target.name);
        Ok(link)
    }

    /// Polls all servers until one is the leader or rejects the credentials. Meanwhile, sends the
    /// followers it finds to `followers`.
    async fn find_leader(
        &self,
        credentials: &Credentials,
        followers: &mpsc::Sender<Arc<Link>>,
    ) -> Found {
        let search = |name| self.find_leader_at(name, credentials, followers);
        let mut endpoints: FuturesUnordered<_> =
            self.endpoints.iter().map(String::as_str).map(search).collect();
        endpoints
            .next()
            .await
            .unwrap_or_else(|| Err(Rejection::NoLeader("the gateway has no endpoints".to_owned())))
    }

    /// Polls all addresses of one endpoint. Keeps resolving it, because a server may restart at a
    /// new address.
    async fn find_leader_at(
        &self,
        name: &str,
        credentials: &Credentials,
        followers: &mpsc::Sender<Arc<Link>>,
    ) -> Found {
        let mut lookup = self.resolve(name).boxed();
        let mut polls = FuturesUnordered::new();
        // Dropping an address's guard cancels its poll.
        let mut guards = BTreeMap::new();

        loop {
            let targets = tokio::select! {
                Some(ended) = polls.next() => match ended {
                    Some(found) => return found,
                    None => continue,
                },
                targets = &mut lookup => targets,
            };

            // A failed lookup cancels nothing.
            if !targets.is_empty() {
                guards.retain(|address, _| targets.iter().any(|target| target.address == *address));
            }
            for target in targets {
                if let Entry::Vacant(entry) = guards.entry(target.address.clone()) {
                    let token = CancellationToken::new();
                    entry.insert(token.clone().drop_guard());
                    let poll = self.await_leadership(target, credentials, followers);
                    polls.push(token.run_until_cancelled_owned(poll));
                }
            }

            let pause = if guards.is_empty() { HEAD_START } else { REDIAL_DELAY };
            lookup = sleep(pause).then(|()| self.resolve(name)).boxed();
        }
    }

    async fn await_leadership(
        &self,
        target: ConnectTarget,
        credentials: &Credentials,
        followers: &mpsc::Sender<Arc<Link>>,
    ) -> Found {
        let mut redial = Instant::now() + REDIAL_DELAY;
        loop {
            let Ok(link) = self.link_to(&target).await else {
                sleep(HEAD_START).await;
                continue;
            };

            match self.is_leader(&link, credentials).await {
                Ok(true) => return Ok(link),
                Ok(false) => drop(followers.try_send(link)),
                Err(Miss::Rejected(rejection)) => return Err(rejection),
                Err(Miss::Busy(why)) => self.note(&target.name, why),
                Err(Miss::NotExecuted(why)) if Instant::now() < redial => {
                    self.note(&target.name, why)
                }
                // Also reconnect periodically to a server that has no leader: a load balancer may
                // pick a better server next time.
                Err(Miss::NotExecuted(why) | Miss::Unknown(why)) => {
                    self.discard(&link, why);
                    redial = Instant::now() + REDIAL_DELAY;
                }
            }
            sleep(SEARCH_PAUSE).await;
        }
    }

    async fn is_leader(&self, link: &Link, credentials: &Credentials) -> Result<bool, Miss> {
        if self.state().cluster.is_none() {
            self.check_single_server(link, credentials).await?;
        }

        let response = self.dialer.attempt(link, credentials, (), greet).await?;
        self.check_cluster(response.metadata()).map_err(Miss::NotExecuted)?;
        Ok(!response.metadata().contains_key(LEADER_KEY))
    }

    /// Fails if the server is a cluster by itself, and another endpoint belongs to a different one.
    async fn check_single_server(
        &self,
        link: &Link,
        credentials: &Credentials,
    ) -> Result<(), Miss> {
        let response = self.dialer.attempt(link, credentials, (), ask_if_single).await?;
        let Some(cluster) = response.into_inner() else { return Ok(()) };

        let ask = |target| async move {
            let link = self.link_to(&target).await.ok()?;
            self.dialer.attempt(&link, credentials, (), ask_for_cluster).await.ok()?.into_inner()
        };
        let checked = self.single_server.check(&link.target.address, &cluster, ask).await;
        checked.map_err(Miss::NotExecuted)
    }

    async fn link_to(&self, target: &ConnectTarget) -> Result<Arc<Link>, DialError> {
        if let Some(link) = self.state().links.iter().find(|link| link.target == *target) {
            return Ok(link.clone());
        }

        let dialed = self.dialer.dial(target).await.map(Arc::new);
        let mut state = self.state();
        match &dialed {
            Ok(link) => {
                state.links.retain(|other| other.target != *target);
                state.links.push(link.clone());
            }
            Err(error) => drop(state.problems.insert(target.name.clone(), error.to_string())),
        }
        dialed
    }

    /// Looks up an endpoint, and closes the connections to addresses that it no longer has.
    async fn resolve(&self, name: &str) -> Vec<ConnectTarget> {
        let Some(resolve) = &self.dialer.environment.resolve else {
            return vec![ConnectTarget::named(name)];
        };
        let addresses = resolve(name.to_owned()).await.unwrap_or_else(|error| {
            self.note(name, error.to_string());
            Vec::new()
        });

        self.state()
            .links
            .retain(|link| link.target.name != name || addresses.contains(&link.target.address));
        addresses
            .into_iter()
            .map(|address| ConnectTarget { name: name.to_owned(), address })
            .collect()
    }

    fn note(&self, endpoint: &str, problem: String) {
        self.state().problems.insert(endpoint.to_owned(), problem);
    }

    fn state(&self) -> MutexGuard<'_, ServersState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
