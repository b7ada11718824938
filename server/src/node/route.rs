//! Keeps client requests routed to the current leader. Tells the [`Edge`], where requests enter
//! this server, whether to handle them locally, forward them, or report that there is no leader.

use std::sync::Arc;
use std::time::Duration;

use crate::api::edge::{Edge, NoRouteReason, Route};
use crate::api::relay::{ConnectError, RelayLink, Relays};
use crate::cluster::members::roster::Roster;
use crate::leader::LocalLeader;
use crate::raft::{Leadership, RaftHandle};

/// How long to wait before the leader is dialed again.
const REDIAL: Duration = Duration::from_millis(50);

/// Sets the edge's route to the current leader, until Raft stops. A leader that is silent for
/// `silence_max` counts as unreachable.
pub async fn run(
    edge: &Edge,
    local: &Arc<LocalLeader>,
    roster: &Roster,
    relays: Arc<Relays>,
    silence_max: Duration,
) {
    tokio::select! {
        () = follow(edge, local, roster, relays, silence_max) => {}
        () = edge.drain_when_leaderless() => {}
    }
}

async fn follow(
    edge: &Edge,
    local: &Arc<LocalLeader>,
    roster: &Roster,
    relays: Arc<Relays>,
    silence_max: Duration,
) {
    let raft = &local.raft;
    let mut leadership = raft.leadership();
    loop {
        let now = leadership.borrow_and_update().clone();
        let route_ended = async {
            match &now {
                Leadership { serving: Some(_), .. } => {
                    // Wait until the proposer accepts commands, or the first calls would be
                    // rejected with NOT_LEADER.
                    local.proposer.opened().await;
                    edge.set_route(Route::Here(local.clone()));
                    std::future::pending().await
                }
                Leadership { leader: Some(leader), .. } if leader.0 != raft.me() => {
                    let connected = RelayLink::connect(leader.clone(), relays.clone()).await;
                    raft.ranks()
                        .note_cannot_forward(matches!(connected, Err(ConnectError::Unreachable)));
                    if let Ok((relay, leading)) = connected {
                        edge.set_route(Route::There(relay.clone()));
                        tokio::select! {
                            biased;
                            () = relay.ended(leading) => {}
                            () = silent(leader.0, raft, roster, silence_max) => {
                                relay.abandon_calls()
                            }
                        }
                    }

                    edge.set_route(Route::Nowhere(NoRouteReason::NoLeader));
                    tokio::time::sleep(REDIAL).await;
                }
                _ => {
                    edge.set_route(Route::Nowhere(NoRouteReason::NoLeader));
                    std::future::pending().await
                }
            }
        };

        let has_moved =
            |next: &Leadership| (next.serving, &next.leader) != (now.serving, &now.leader);
        tokio::select! {
            biased;
            moved = leadership.wait_for(has_moved) => if moved.is_err() { return },
            () = route_ended => {}
        }

        // Clear the old route now, because connecting to the next leader can take seconds. With the
        // old route in place, this server would report ready although its requests are rejected.
        if destination(&leadership.borrow()) != destination(&now) {
            raft.ranks().note_cannot_forward(false);
            edge.set_route(Route::Nowhere(NoRouteReason::NoLeader));
        }
    }
}

/// The leader's ID, and whether this server is the leader and serves.
fn destination(leadership: &Leadership) -> (Option<u64>, bool) {
    (leadership.leader.as_ref().map(|(id, _)| *id), leadership.serving.is_some())
}

/// Waits until `leader` has neither sent a heartbeat nor responded to this server's pings for
/// `silence_max`. Pings alone are too infrequent to judge by. Missing heartbeats alone may only
/// mean that the leader cannot dial this server, in which case forwarding to the leader
/// still works.
async fn silent(leader: u64, raft: &RaftHandle, roster: &Roster, silence_max: Duration) {
    let mut ping_rounds = roster.views();
    // The sender lives as long as `roster`.
    while ping_rounds.changed().await.is_ok() {
        let silences =
            [raft.leader_silence(), roster.contact(leader).map(|contact| contact.silent_for)];
        if silences.iter().all(|silence| silence.is_some_and(|silence| silence >= silence_max)) {
            return;
        }
    }
}
