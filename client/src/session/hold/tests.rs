//! Visits every state that a hold can reach with up to two pieces of work at a time. `World` tracks
//! what the application and the keeper have done, independently of the state machine's flags.

use std::collections::HashSet;

use super::HoldAction as Action;
use super::HoldEvent::{self, *};
use super::HoldState;
use crate::error::LostReason;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    hold: HoldState,
    has_delay: bool,
    is_election: bool,
    is_scoped: bool,
    is_guard_gone: bool,
    /// The pieces of work that are running, and those that have returned but are not dropped yet.
    running: u8,
    returned: u8,
    /// Whether work was canceled, and no work has begun since.
    was_canceled: bool,
    is_closed: bool,
    is_callback_canceled: bool,
    /// By a loss, the maximum hold time or an exit.
    is_lost: bool,
    is_signaled: bool,
    action: Option<Action>,
    reports: u8,
    /// Whether the keeper has forgotten the hold, and so no longer renews it.
    is_forgotten: bool,
}

impl World {
    fn work(self) -> u8 {
        self.running + self.returned
    }

    fn events(self) -> Vec<HoldEvent> {
        use LostReason::*;
        let (has_guard, is_kept) = (!self.is_guard_gone, !self.is_forgotten);
        let groups: [(bool, &[HoldEvent]); 8] = [
            // A guard is also dropped after its release.
            (true, &[GuardDropped, StopObserved, Lost(Expired), Lost(Revoked), Lost(MaxHold)]),
            (has_guard, &[Scoped, Release, Finish, LeftToExpire]),
            (has_guard && self.is_scoped, &[CallbackReturned, CallbackCanceled]),
            (has_guard && self.work() < 2, &[WorkBegan]),
            (self.running > 0, &[WorkReturned, WorkCanceled, WorkPanicked]),
            (self.returned > 0, &[WorkEnded]),
            (
                is_kept,
                &[
                    Close,
                    Overdue,
                    Exit,
                    Settled(Expired),
                    Settled(SessionEnded),
                    Settled(NotHolder),
                ],
            ),
            (self.action.is_some(), &[Settled(Released)]),
        ];
        groups.into_iter().filter(|group| group.0).flat_map(|group| group.1.to_vec()).collect()
    }

    fn after(mut self, event: HoldEvent) -> World {
        let before = self;
        let effects = self.hold.apply(event);
        match event {
            Scoped => self.is_scoped = true,
            WorkBegan if self.hold.stop().is_none() => {
                (self.running, self.was_canceled) = (self.running + 1, false)
            }
            WorkBegan | StopObserved => {}
            WorkReturned => (self.running, self.returned) = (self.running - 1, self.returned + 1),
            WorkEnded => self.returned -= 1,
            WorkCanceled => (self.running, self.was_canceled) = (self.running - 1, true),
            WorkPanicked => self.running -= 1,
            CallbackCanceled => self.is_callback_canceled = true,
            CallbackReturned | GuardDropped | Release | Finish => self.is_guard_gone = true,
            LeftToExpire => (self.is_guard_gone, self.is_lost) = (true, true),
            Close => self.is_closed = true,
            Lost(_) | Overdue => self.is_lost = true,
            Settled(_) | Exit => (self.is_lost, self.is_forgotten) = (true, true),
        }
        self.is_signaled |= effects.signal;
        self.reports += u8::from(effects.report.is_some());
        self.action = self.action.or(effects.action);

        let check =
            |holds: bool, rule: &str| assert!(holds, "{rule}\n{before:?}\n{event:?}\n{self:?}");
        if let Some(action) = effects.action {
            let is_explicit = matches!(event, Release | Finish);
            let is_delayed = matches!(action, Action::ReleaseAfterDelay | Action::LetExpire);
            let is_owed = self.has_delay && self.was_canceled && !self.is_election;
            let has_failed =
                !matches!(self.hold.end, Some(LostReason::Released | LostReason::ClientClosed));
            check(before.action.is_none(), "a hold has one action");
            check(event != Close, "a close leaves the release to the holder");
            check(
                self.work() == 0 || is_explicit || (self.is_lost && action == Action::LetExpire),
                "only a release or finish frees a lock under running work",
            );
            check(!is_owed || is_explicit || is_delayed, "canceled work gets its lock delay");
            check(!(has_failed && self.has_delay) || is_delayed, "a lost lock gets its lock delay");
            check(!is_delayed || is_owed || self.is_lost, "no other release is delayed");
            check(
                (action == Action::MarkDone) == (event == Finish && before.hold.end.is_none()),
                "only a holder marks a lock done",
            );
        }
        let must_stop =
            self.is_closed || self.is_callback_canceled || self.is_lost || self.action.is_some();
        check(self.is_signaled == must_stop, "work is signaled if and only if it must stop");
        check(self.is_signaled == self.hold.stop().is_some(), "signaled work finds the reason");
        check(
            !self.is_guard_gone || self.work() > 0 || self.action.is_some(),
            "an unused lock is given up",
        );
        check(
            self.reports <= 1 && self.reports >= u8::from(self.is_forgotten),
            "a hold reports one final event",
        );
        check(
            before.hold.end.is_none_or(|end| self.hold.end == Some(end)),
            "the first reason wins",
        );
        check(HoldState::unpack(self.hold.pack()) == self.hold, "packing loses nothing");
        self
    }
}

#[test]
fn every_reachable_state_keeps_the_contract() {
    let start = |(has_delay, is_election)| World {
        hold: HoldState::new(has_delay, is_election),
        has_delay,
        is_election,
        ..World::default()
    };
    let mut unvisited =
        [(false, false), (false, true), (true, false), (true, true)].map(start).to_vec();
    let mut seen = HashSet::new();
    while let Some(world) = unvisited.pop() {
        unvisited.extend(
            world
                .events()
                .into_iter()
                .map(|event| world.after(event))
                .filter(|next| seen.insert(*next)),
        );
    }
    println!("{} states", seen.len());
    assert_eq!(seen.iter().filter_map(|world| world.action).collect::<HashSet<_>>().len(), 4);
    assert_eq!(seen.iter().filter_map(|world| world.hold.end).collect::<HashSet<_>>().len(), 7);
}
