//! Tracks the liveness and addresses of all members, by pinging each of them a few times
//! per second.
//!
//! Followers ping too, because each side of a partition sees different members, and a server whose
//! leader died must know who else is alive. The responses also tell a server that it was removed
//! from the cluster.
//!
//! Pings and their responses contain the sender's address, so a server that restarts at another
//! address is found quickly. A new address is accepted only once the server responds to a ping
//! there, so a wrong address never replaces a working one. While a member is unresponsive, this
//! server asks the seeds and other members for that member's address. The members therefore find
//! each other even if all their addresses change at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raftlock_proto::{peer, reason};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::contacts::{Contacted, Contacts, PING_EVERY, PingFailure};
use super::events::{MemberEvent, events};
use super::{Liveness, MemberView, introduced};
use crate::config::MEMBERS_MAX;
use crate::peers::links::{ClusterLinks, Lane, Peer, RESPONSE_LIMIT_MIN};
use crate::raft::handle::MemberPosition;
use crate::raft::{Member, RaftHandle};
use crate::system::clock::{Clock, ticker};
use crate::system::mutex::lock;

/// The number of ping rounds between two searches for an unresponsive member's address. This
/// amounts to one search per second.
const SEARCH_EVERY_ROUNDS: usize = 4;

/// How long a search waits for a seed or member. A slower DNS lookup or dial continues, and the
/// next search uses its result.
const SEARCH_LIMIT: Duration = Duration::from_secs(1);

/// All members, and which of them are alive. Empty until [`Roster::run`].
#[derive(Clone, Debug, Default)]
pub struct Roster(Arc<RosterShared>);

#[derive(Debug, Default)]
struct RosterShared {
    contacts: Mutex<Contacts>,
    views: watch::Sender<Vec<MemberView>>,
    /// Unconfirmed addresses to ping in the next round, by server id.
    hints: Mutex<BTreeMap<u64, Member>>,
}

impl Roster {
    /// All members as of the last ping round, including this server, sorted by id.
    pub fn views(&self) -> watch::Receiver<Vec<MemberView>> {
        self.0.views.subscribe()
    }

    /// The observed state of another member.
    pub(crate) fn contact(&self, id: u64) -> Option<Contacted> {
        lock(&self.0.contacts).of(id)
    }

    /// Pings each of these servers once in the next round, at the given address. The address is
    /// accepted if the server responds there.
    pub(crate) fn ask_at(&self, servers: impl IntoIterator<Item = (u64, Member)>) {
        let mut hints = lock(&self.0.hints);
        for (id, server) in servers {
            let is_newer = hints.get(&id).is_none_or(|known| known.boot < server.boot);
            if is_newer && (hints.len() < MEMBERS_MAX || hints.contains_key(&id)) {
                hints.insert(id, server);
            }
        }
    }

    /// Pings every member every [`PING_EVERY`]. Returns only when the leader reports that this
    /// server was removed. A server that is still joining is missing from the membership too, so
    /// the report counts only if `was_member` was true when the ping was sent.
    ///
    /// A server that was removed while it was down may not know the current leader. So a peer whose
    /// membership does not list this server names the leader in its response, and this server then
    /// pings that leader too.
    pub async fn run(
        &self,
        raft: &RaftHandle,
        links: &ClusterLinks,
        seeds: &[String],
        clock: &Arc<dyn Clock>,
        was_member: impl Fn() -> bool,
    ) {
        let me = links.identity().me;
        let mut tick = ticker(PING_EVERY);
        let mut asked = BTreeSet::<(u64, String)>::new();
        let mut responses = FuturesUnordered::new();
        let mut searches = FuturesUnordered::new();
        let mut rounds = 0;
        let mut search_at = 0;

        loop {
            tokio::select! {
                biased;
                Some((was_member, (at, response))) = responses.next() => {
                    asked.remove(&at);
                    let (reply, round_trip) = match response {
                        Ok(response) => response,
                        Err(failure) => {
                            self.note_failure(&at, failure);
                            continue;
                        }
                    };

                    let disk = peer::PingReply::disk(&reply);
                    let peer::PingReply { envelope, last_log_index, removed, leader, me, .. } =
                        reply;
                    if removed && was_member {
                        return;
                    }

                    match introduced(envelope.as_ref(), me.as_ref()) {
                        Some((id, member)) if member.peer_address == at.1 => {
                            raft.note_address(id, member)
                        }
                        elsewhere => self.ask_at(elsewhere),
                    }
                    self.ask_at(leader.and_then(named));
                    lock(&self.0.contacts).responded(at.0, last_log_index, disk, round_trip);
                }
                Some(found) = searches.next() => self.ask_at(found),
                _ = tick.tick() => {
                    let was_member = was_member();
                    let mut others = self.publish(raft, clock, me);
                    // A server that has joined but has received no log entry knows no members. It
                    // must find them through the seeds: if it has changed its address or been
                    // removed since, the leader will never contact it.
                    let is_lost = was_member && others.is_empty();
                    others.retain(|view| view.id != me);

                    rounds += 1;
                    if searches.is_empty()
                        && rounds >= search_at
                        && let Some(names) = servers_to_ask(seeds, &others, is_lost, rounds)
                    {
                        search_at = rounds + SEARCH_EVERY_ROUNDS;
                        searches.push(ask_around(links, names));
                    }

                    let others = others.into_iter().map(|view| (view.id, view.peer_address));
                    let hints = std::mem::take(&mut *lock(&self.0.hints));
                    let hints = hints.into_iter().map(|(id, server)| (id, server.peer_address));
                    for at in others.chain(hints) {
                        if at.0 != me && asked.insert(at.clone()) {
                            let ping = ping(links.clone(), raft.member(), at);
                            responses.push(ping.map(move |response| (was_member, response)));
                        }
                    }
                }
            }
        }
    }

    /// Records a failed ping, unless it went to an unconfirmed address.
    fn note_failure(&self, (id, address): &(u64, String), failure: PingFailure) {
        let is_listed = |view: &MemberView| view.id == *id && view.peer_address == *address;
        if self.0.views.borrow().iter().any(is_listed) {
            lock(&self.0.contacts).ping_failed(*id, failure);
        }
    }

    /// Publishes and returns the current state of all members, and logs changes in liveness.
    fn publish(&self, raft: &RaftHandle, clock: &Arc<dyn Clock>, me: u64) -> Vec<MemberView> {
        let positions = raft.positions();
        let leader = raft.leadership().borrow().leader.as_ref().map(|(id, _)| *id);
        let views: Vec<MemberView> = {
            let mut contacts = lock(&self.0.contacts);
            let others = positions.members.iter().map(|at| at.id).filter(|id| *id != me);
            contacts.look(clock.monotonic(), others);
            let newest = positions.members.iter().filter_map(|at| contacts.of(at.id)?.last_log);
            let newest = newest.chain([positions.last_log]).max().unwrap_or(0);

            let view = |at: MemberPosition| {
                let contact = contacts.of(at.id);
                let known_log = contact.and_then(|contact| contact.last_log);
                let last_log =
                    if at.id == me { Some(positions.last_log) } else { at.matched.max(known_log) };
                let last_contact = match contact {
                    Some(contact) if known_log.is_some() => Some(contact.silent_for),
                    _ => None,
                };
                MemberView {
                    id: at.id,
                    name: at.node.name,
                    peer_address: at.node.peer_address,
                    client_address: at.node.client_address,
                    voter: at.voter,
                    leader: leader == Some(at.id),
                    liveness: contact.map_or(Liveness::Alive, |contact| contact.liveness),
                    last_contact,
                    matched: at.matched,
                    lag: last_log.map(|last| newest.saturating_sub(last)),
                }
            };
            positions.members.into_iter().map(view).collect()
        };

        let before = self.0.views.send_replace(views.clone());
        for event in events(&before, &views) {
            match event {
                MemberEvent::Alive(MemberView { name, id, .. }) => {
                    tracing::info!(member = name, id, "member is alive again");
                }
                MemberEvent::Suspect(MemberView { name, id, .. }) => {
                    tracing::info!(member = name, id, "member is suspect: not responding to pings");
                }
                MemberEvent::Dead(MemberView { name, id, last_contact, .. }) => {
                    let silent = last_contact.unwrap_or_default();
                    tracing::warn!(member = name, id, ?silent, "member is dead");
                }
                _ => {}
            }
        }
        views
    }
}

/// The servers to ask for the addresses of unresponsive members: the seeds, and one live member in
/// rotation. Asking all live members would cost too much in a large cluster. Returns `None` if all
/// members respond. `is_lost` means that this server knows no members at all, and forces a search.
fn servers_to_ask(
    seeds: &[String],
    others: &[MemberView],
    is_lost: bool,
    turn: usize,
) -> Option<Vec<String>> {
    let responds =
        |view: &&MemberView| view.last_contact.is_some() && view.liveness == Liveness::Alive;
    let there: Vec<&MemberView> = others.iter().filter(responds).collect();
    let other = there.get(turn % there.len().max(1)).map(|view| view.peer_address.clone());
    (is_lost || there.len() < others.len()).then(|| seeds.iter().cloned().chain(other).collect())
}

fn named(member: peer::Member) -> Option<(u64, Member)> {
    Some((member.id, member.node?))
}

/// The members of our cluster that the servers at `names` know, including themselves.
async fn ask_around(links: &ClusterLinks, names: Vec<String>) -> Vec<(u64, Member)> {
    let lookups = names.iter().map(|name| timeout(SEARCH_LIMIT, links.links.resolve(name)));
    let addresses: Vec<String> = join_all(lookups).await.into_iter().flatten().flatten().collect();

    let hellos = addresses.iter().map(|address| {
        let request = peer::HelloRequest::default();
        links.links.call(Lane::Control, address, SEARCH_LIMIT, |mut peer| async move {
            peer.client.hello(request).await
        })
    });

    let hellos = join_all(hellos).await.into_iter().flatten();
    let ours = hellos.filter(|hello| hello.cluster_id == links.identity().cluster.0[..]);
    ours.flat_map(|hello| hello.me.into_iter().chain(hello.members)).filter_map(named).collect()
}

/// Pings server `id` at `address`, and tells it the addresses of this server, `me`. Also returns
/// the round-trip time, without the dial.
async fn ping(
    links: ClusterLinks,
    me: Member,
    (id, address): (u64, String),
) -> ((u64, String), Result<(peer::PingReply, Duration), PingFailure>) {
    let request = peer::PingRequest { envelope: links.identity().envelope(id), me: Some(me) };
    let timed_ping = |mut peer: Peer| async move {
        let sent = Instant::now();
        Ok(peer.client.ping(request).await?.map(|reply| (reply, sent.elapsed())))
    };

    let call = links.links.call(Lane::Control, &address, RESPONSE_LIMIT_MIN, timed_ping);
    let response = match call.await {
        Ok((reply, round_trip)) => match links.check(&address, id, reply.envelope.as_ref()).await {
            Ok(()) => Ok((reply, round_trip)),
            Err(_) => Err(PingFailure::Other),
        },
        Err(error) if error.has_reason(reason::WRONG_NODE) => Err(PingFailure::WrongServer),
        Err(error) => {
            links.stop_if_storage_is_stale(id, &error).await;
            Err(PingFailure::Other)
        }
    };
    ((id, address), response)
}
