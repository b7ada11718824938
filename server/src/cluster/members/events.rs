//! Membership events, computed as the difference between two views. A *view* is the list of members
//! and their states at one time.
//!
//! Each listener keeps the last view that it saw, and compares it with the current one. So nothing
//! is queued for a slow listener, but it misses a member that joined and left in between.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use super::{Liveness, MemberView};

/// A change in the cluster's membership, liveness or leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberEvent {
    /// A server joined the cluster.
    Joined(MemberView),
    /// A member was removed. Contains its last known state.
    Left(MemberView),
    /// A learner became a voter.
    Promoted(MemberView),
    /// A voter became a learner.
    Demoted(MemberView),
    /// A member is responding again.
    Alive(MemberView),
    /// A member's response is overdue.
    Suspect(MemberView),
    /// A member has been unresponsive for so long that it is considered dead.
    Dead(MemberView),
    /// The leader changed. `None` means that no leader is known.
    LeaderChanged(Option<MemberView>),
}

/// The differences between two views: removed members first, then the others by id, then
/// the leader.
pub fn events(before: &[MemberView], after: &[MemberView]) -> Vec<MemberEvent> {
    let (old, new) = (by_id(before), by_id(after));
    let mut events = Vec::new();

    for (_, member) in old.iter().filter(|(id, _)| !new.contains_key(id)) {
        events.push(MemberEvent::Left((*member).clone()));
    }

    for (id, &member) in &new {
        let known = old.get(id);
        match known {
            None => events.push(MemberEvent::Joined(member.clone())),
            Some(known) if member.voter && !known.voter => {
                events.push(MemberEvent::Promoted(member.clone()))
            }
            Some(known) if !member.voter && known.voter => {
                events.push(MemberEvent::Demoted(member.clone()))
            }
            Some(_) => {}
        }

        // A new member is treated as previously alive, so one that is already dead also gets a
        // `Dead` event.
        let was = known.map_or(Liveness::Alive, |known| known.liveness);
        if was != member.liveness {
            events.push(match member.liveness {
                Liveness::Alive => MemberEvent::Alive(member.clone()),
                Liveness::Suspect => MemberEvent::Suspect(member.clone()),
                Liveness::Dead => MemberEvent::Dead(member.clone()),
            });
        }
    }

    let leader = |views: &[MemberView]| views.iter().find(|member| member.leader).cloned();
    let (was, is) = (leader(before), leader(after));
    if was.as_ref().map(|member| member.id) != is.as_ref().map(|member| member.id) {
        events.push(MemberEvent::LeaderChanged(is));
    }
    events
}

fn by_id(views: &[MemberView]) -> BTreeMap<u64, &MemberView> {
    views.iter().map(|member| (member.id, member)).collect()
}

/// A stream of membership changes. It starts with one `Joined` for each current member, and closes
/// when the server stops.
pub struct MemberEvents(BoxStream<'static, MemberEvent>);

impl MemberEvents {
    pub(crate) fn new(views: watch::Receiver<Vec<MemberView>>) -> MemberEvents {
        let mut seen = Vec::new();
        let changes = WatchStream::new(views).flat_map(move |now| {
            let changes = events(&seen, &now);
            seen = now;
            stream::iter(changes)
        });
        // Fuse the stream, because `next` may be called again after it has ended.
        MemberEvents(changes.fuse().boxed())
    }

    /// Returns the next change, or `None` once the server has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<MemberEvent> {
        self.0.next().await
    }
}

impl Stream for MemberEvents {
    type Item = MemberEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<MemberEvent>> {
        self.0.as_mut().poll_next(cx)
    }
}

impl fmt::Debug for MemberEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberEvents").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between<const B: usize, const A: usize>(
        before: [MemberView; B],
        after: [MemberView; A],
    ) -> Vec<MemberEvent> {
        events(&before, &after)
    }

    fn member(id: u64) -> MemberView {
        MemberView {
            id,
            name: format!("n{id}"),
            peer_address: format!("n{id}:50052"),
            client_address: String::new(),
            voter: true,
            leader: false,
            liveness: Liveness::Alive,
            last_contact: None,
            matched: None,
            lag: None,
        }
    }

    fn with(id: u64, change: impl FnOnce(&mut MemberView)) -> MemberView {
        let mut member = member(id);
        change(&mut member);
        member
    }

    #[test]
    fn joins_and_removals_are_reported_once() {
        assert_eq!(
            between([], [member(1), member(2)]),
            [MemberEvent::Joined(member(1)), MemberEvent::Joined(member(2))]
        );
        let replaced = between([member(1), member(2)], [member(2), member(3)]);
        assert_eq!(replaced, [MemberEvent::Left(member(1)), MemberEvent::Joined(member(3))]);
        assert_eq!(between([member(1)], [member(1)]), []);
    }

    #[test]
    fn a_learner_is_promoted_and_a_voter_demoted() {
        let learner = with(1, |member| member.voter = false);
        assert_eq!(between([learner.clone()], [member(1)]), [MemberEvent::Promoted(member(1))]);
        assert_eq!(between([member(1)], [learner.clone()]), [MemberEvent::Demoted(learner)]);
    }

    #[test]
    fn a_silent_member_is_suspect_then_dead_then_alive_again() {
        let silent = |liveness| with(1, |member| member.liveness = liveness);
        let (suspect, dead) = (silent(Liveness::Suspect), silent(Liveness::Dead));
        assert_eq!(
            between([member(1)], [suspect.clone()]),
            [MemberEvent::Suspect(suspect.clone())]
        );
        assert_eq!(between([suspect], [dead.clone()]), [MemberEvent::Dead(dead.clone())]);
        assert_eq!(between([dead.clone()], [member(1)]), [MemberEvent::Alive(member(1))]);
        // The member is already dead when it is first seen.
        assert_eq!(
            between([], [dead.clone()]),
            [MemberEvent::Joined(dead.clone()), MemberEvent::Dead(dead)]
        );
    }

    #[test]
    fn a_change_of_leader_is_one_event() {
        let leads = |id| with(id, |member| member.leader = true);
        let moved = between([leads(1), member(2)], [member(1), leads(2)]);
        assert_eq!(moved, [MemberEvent::LeaderChanged(Some(leads(2)))]);
        assert_eq!(between([leads(1)], [member(1)]), [MemberEvent::LeaderChanged(None)]);
    }

    #[test]
    fn a_change_of_log_position_is_not_an_event() {
        let moved = with(1, |member| (member.matched, member.lag) = (Some(7), Some(0)));
        assert_eq!(between([member(1)], [moved]), []);
    }

    #[tokio::test]
    async fn the_stream_starts_with_the_current_members_and_closes_when_the_server_stops() {
        let (views, watched) = watch::channel(vec![member(1)]);
        let mut stream = MemberEvents::new(watched);
        assert_eq!(stream.next().await, Some(MemberEvent::Joined(member(1))));
        views.send_replace(vec![with(1, |member| member.matched = Some(1)), member(2)]);
        assert_eq!(stream.next().await, Some(MemberEvent::Joined(member(2))));
        drop(views);
        assert_eq!(stream.next().await, None);
    }
}
