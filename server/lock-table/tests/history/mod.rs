//! Generates random command histories for the property tests, with few clients, few locks, short
//! leases and many retries.

use crate::model::Model;
use lock_table::*;
use proptest::prelude::*;

/// One operation of a history. `pick` selects a session or request, usually one that exists.
/// `token_back` and `version_back` count back from the newest fencing token and lease version.
#[derive(Clone, Debug)]
enum Op {
    Open {
        who: u8,
        ttl: u64,
        number: u64,
    },
    Close {
        pick: u64,
    },
    Acquire {
        pick: u64,
        ticket: u64,
        names: Vec<u8>,
        mode: LockMode,
        wait: Wait,
        has_metadata: bool,
        acked: u64,
    },
    /// Retries an earlier acquire with the same arguments.
    Retry {
        pick: u64,
        acked: u64,
    },
    Cancel {
        pick: u64,
        ticket: u64,
        acked: u64,
    },
    Release {
        pick: u64,
        ticket: u64,
        token_back: Option<u64>,
        acked: u64,
        keep: Option<u64>,
    },
    Annotate {
        pick: u64,
        ticket: u64,
    },
    UnaryAnnotate {
        pick: u64,
        number: u64,
    },
    Revoke {
        name: u8,
        token_back: u64,
        at_once: bool,
    },
    Lock {
        who: u8,
        name: u8,
        id: Option<u8>,
        ttl: u64,
        wait_ms: u64,
        mode: LockMode,
        call: u64,
    },
    Abandon {
        who: u8,
        name: u8,
        id: Option<u8>,
        call: u64,
    },
    Unlock {
        who: u8,
        name: u8,
        id: Option<u8>,
        token_back: Option<u64>,
        keep: Option<u64>,
    },
    Extend {
        who: u8,
        name: u8,
        token_back: Option<u64>,
        ttl: Option<u64>,
    },
    /// Renews an existing unary lock, using the fields added in state machine version 3.
    ExtendVersioned {
        pick: u64,
        ttl: u64,
        is_at_least: bool,
        version_back: u64,
    },
    RaiseTokenFloor {
        above_last: i64,
    },
    Narrow {
        sessions_max: u64,
        locks_max: u64,
    },
}

/// A batch whose session IDs, tickets and tokens are not chosen yet.
#[derive(Clone, Debug)]
pub struct Round {
    dt_ms: u64,
    /// How far the leader upgrades the state machine version, capped at the newest.
    version_increase: u32,
    renewals_complete: bool,
    renewals: Vec<(u64, u64, Option<u64>)>,
    ops: Vec<Op>,
}

fn mode() -> impl Strategy<Value = LockMode> {
    prop_oneof![
        4 => Just(LockMode::Exclusive),
        3 => Just(LockMode::Shared),
        3 => (0u32..3, 2u32..4).prop_map(|(permits, capacity)| LockMode::Permits { permits, capacity }),
    ]
}

fn wait() -> impl Strategy<Value = Wait> {
    prop_oneof![
        1 => Just(Wait::None),
        2 => (0u64..4).prop_map(|steps| Wait::Ms(steps * 1500)),
        3 => Just(Wait::Forever),
    ]
}

fn ttl() -> impl Strategy<Value = u64> {
    prop_oneof![12 => (2u64..24).prop_map(|half| half * 500), 1 => Just(999)]
}

fn op() -> impl Strategy<Value = Op> {
    let names = || prop::sample::subsequence(vec![0u8, 1, 2], 1..=3).prop_shuffle();
    let (pick, who, name) = (0u64..6, 0u8..5, 0u8..3);
    // A ticket numbers a request within its session, and reusing one makes a retry. The small range
    // makes that common.
    let (ticket, acked) = (0u64..9, prop_oneof![3 => Just(0u64), 1 => 0u64..6]);
    let id = prop::option::of(0u8..2);
    let token_back = || prop::option::of(0u64..5);
    let open =
        (who.clone(), ttl(), 0u64..4).prop_map(|(who, ttl, number)| Op::Open { who, ttl, number });
    let close = pick.clone().prop_map(|pick| Op::Close { pick });
    let acquire =
        (pick.clone(), ticket.clone(), names(), mode(), wait(), any::<bool>(), acked.clone())
            .prop_map(|(pick, ticket, names, mode, wait, has_metadata, acked)| Op::Acquire {
                pick,
                ticket,
                names,
                mode,
                wait,
                has_metadata,
                acked,
            });
    let retry = (0u64..40, acked.clone()).prop_map(|(pick, acked)| Op::Retry { pick, acked });
    let cancel = (pick.clone(), ticket.clone(), acked.clone())
        .prop_map(|(pick, ticket, acked)| Op::Cancel { pick, ticket, acked });
    // `keep` marks a released lock as done for this many milliseconds. Some values are below the
    // minimum, and are rejected.
    let keep = || prop::option::weighted(0.2, 900u64..6_000);
    let release =
        (pick.clone(), ticket.clone(), prop::option::weighted(0.2, 0u64..4), acked, keep())
            .prop_map(|(pick, ticket, token_back, acked, keep)| Op::Release {
                pick,
                ticket,
                token_back,
                acked,
                keep,
            });
    let annotate = (pick, ticket).prop_map(|(pick, ticket)| Op::Annotate { pick, ticket });
    let revoke = (name.clone(), 0u64..6, prop::bool::weighted(0.3))
        .prop_map(|(name, token_back, at_once)| Op::Revoke { name, token_back, at_once });
    let wait_ms = prop_oneof![Just(0u64), 1u64..4000];
    let lock = (who.clone(), name.clone(), id.clone(), ttl(), wait_ms, mode(), 0u64..3).prop_map(
        |(who, name, id, ttl, wait_ms, mode, call)| Op::Lock {
            who,
            name,
            id,
            ttl,
            wait_ms,
            mode,
            call,
        },
    );
    let abandon = (who.clone(), name.clone(), id.clone(), 0u64..3)
        .prop_map(|(who, name, id, call)| Op::Abandon { who, name, id, call });
    let unlock = (who.clone(), name.clone(), id, token_back(), keep()).prop_map(
        |(who, name, id, token_back, keep)| Op::Unlock { who, name, id, token_back, keep },
    );
    let extend = (who, name, token_back(), prop::option::of(ttl()))
        .prop_map(|(who, name, token_back, ttl)| Op::Extend { who, name, token_back, ttl });
    let versioned = (0u64..6, ttl(), prop::bool::weighted(0.3), 0u64..2).prop_map(
        |(pick, ttl, is_at_least, version_back)| Op::ExtendVersioned {
            pick,
            ttl,
            is_at_least,
            version_back,
        },
    );
    let update = (0u64..6, 1u64..4).prop_map(|(pick, number)| Op::UnaryAnnotate { pick, number });
    let floor = (-2i64..3).prop_map(|above_last| Op::RaiseTokenFloor { above_last });
    let narrow = (5u64..12, 2u64..5)
        .prop_map(|(sessions_max, locks_max)| Op::Narrow { sessions_max, locks_max });
    prop_oneof![
        4 => open,
        1 => close,
        14 => acquire,
        6 => retry,
        2 => cancel,
        9 => release,
        1 => annotate,
        3 => revoke,
        5 => lock,
        1 => abandon,
        2 => unlock,
        1 => extend,
        3 => versioned,
        2 => update,
        1 => floor,
        1 => narrow,
    ]
}

pub fn round() -> impl Strategy<Value = Round> {
    (
        prop_oneof![6 => Just(0u64), 6 => 0u64..400, 1 => 0u64..6000],
        prop_oneof![17 => Just(0), 3 => 1..RULES_NEWEST],
        prop::bool::weighted(0.9),
        prop::collection::vec((0u64..6, 0u64..9, prop::option::weighted(0.2, ttl())), 0..4),
        prop::collection::vec(op(), 0..5),
    )
        .prop_map(|(dt_ms, version_increase, renewals_complete, renewals, ops)| Round {
            dt_ms,
            version_increase,
            renewals_complete,
            renewals,
            ops,
        })
}

pub fn history(rounds: std::ops::Range<usize>) -> impl Strategy<Value = Vec<Round>> {
    prop::collection::vec(round(), rounds)
}

fn limits() -> Limits {
    Limits {
        waiters_per_lock_max: 3,
        locks_per_session_max: 5,
        sessions_max: 10,
        locks_max: 4,
        ticket_window: 7,
        ..Limits::standard()
    }
}

/// The first batch of every history, which configures the cluster and opens three sessions.
pub fn initial_batch() -> Batch {
    let settings = Settings { limits: limits(), voters: 3 };
    let configure = Command::Configure { settings, token_start: Token::new(1000) };
    let open = |who: u8| Command::Open {
        secret: Secret::new([who; 16]),
        owner: owner(who),
        ttl: Ttl::new(8_000),
        number: RenewalNumber::new(1),
    };
    Batch {
        rules: RULES_OLDEST,
        commands: vec![configure, open(0), open(1), open(2)],
        ..Batch::new(0)
    }
}

pub fn name(number: u8) -> Name {
    Name::new(["k", "l", "m"][usize::from(number)]).expect("a valid name")
}

fn owner(number: u8) -> Owner {
    Owner::new(["ann", "bob", "cid", "dan", "eve"][usize::from(number)]).expect("a valid owner")
}

fn request_id(number: Option<u8>) -> Option<RequestId> {
    number.map(|number| RequestId::new(["1", "2"][usize::from(number)]).expect("a valid id"))
}

/// Builds a round's batch, resolving its sessions, tickets and fencing tokens against the model's
/// current state.
pub fn batch(round: &Round, model: &Model) -> Batch {
    let session = |pick: u64| model.some_session(pick);
    let token =
        |back: Option<u64>| back.map(|back| Token::new(model.token_last().saturating_sub(back)));
    let command = |op: &Op| match op.clone() {
        Op::Open { who, ttl, number } => Command::Open {
            secret: Secret::new([who; 16]),
            owner: owner(who),
            ttl: Ttl::new(ttl),
            number: RenewalNumber::new(number),
        },
        Op::Close { pick } => Command::Close { session: session(pick) },
        Op::Acquire { pick, ticket, names, mode, wait, has_metadata, acked } => Command::Acquire {
            session: session(pick),
            ticket: Ticket::new(ticket),
            names: names.into_iter().map(name).collect(),
            mode,
            wait,
            metadata: Metadata::new(
                has_metadata.then(|| ("by".to_owned(), "hand".to_owned())).into_iter().collect(),
            ),
            acked: Ticket::new(acked),
            schedule: None,
        },
        Op::Retry { pick, acked } => model.retry(pick, Ticket::new(acked)),
        Op::Cancel { pick, ticket, acked } => {
            let session = session(pick);
            let ticket = model.some_ticket(session, ticket);
            Command::Cancel { session, ticket, acked: Ticket::new(acked) }
        }
        Op::Release { pick, ticket, token_back, acked, keep } => {
            let session = session(pick);
            let ticket = model.some_ticket(session, ticket);
            let current = model.token_of(session, ticket).unwrap_or_default();
            let token = token(token_back).unwrap_or(current);
            Command::Release {
                session,
                ticket,
                token,
                acked: Ticket::new(acked),
                keep: keep.map(Ttl::new),
            }
        }
        Op::Annotate { pick, ticket } => {
            let session = session(pick);
            let ticket = model.some_ticket(session, ticket);
            let token = model.token_of(session, ticket).unwrap_or_default();
            let metadata = Metadata::new([("step".to_owned(), ticket.to_string())].into());
            Command::Annotate { session, ticket, token, metadata, acked: Ticket::default() }
        }
        Op::UnaryAnnotate { pick, number } => {
            let (owner, name, _) =
                model.some_unary(pick).unwrap_or((owner(0), name(0), LeaseVersion::NONE));
            let metadata = Metadata::new([("step".to_owned(), number.to_string())].into());
            Command::UnaryAnnotate {
                token: model.unary_token(&owner, &name),
                owner,
                name,
                metadata,
                number,
            }
        }
        Op::Revoke { name: of, token_back, at_once } => Command::Revoke {
            name: name(of),
            token: token(Some(token_back)).expect("given"),
            at_once,
            by: owner(4),
            reason: at_once.then(|| RevokeReason::new("stuck").expect("a valid reason")),
        },
        Op::Lock { who, name: of, id, ttl, wait_ms, mode, call } => Command::UnaryLock {
            owner: owner(who),
            name: name(of),
            request_id: request_id(id),
            ttl: Ttl::new(ttl),
            wait_ms,
            mode,
            metadata: Metadata::default(),
            call: CallId::new(call),
            schedule: None,
        },
        Op::Abandon { who, name: of, id, call } => Command::UnaryAbandon {
            owner: owner(who),
            name: name(of),
            request_id: request_id(id),
            call: CallId::new(call),
        },
        Op::Unlock { who, name: of, id, token_back, keep } => Command::UnaryUnlock {
            owner: owner(who),
            name: name(of),
            request_id: request_id(id),
            token: token(token_back),
            keep: keep.map(Ttl::new),
        },
        Op::Extend { who, name: of, token_back, ttl } => Command::UnaryRenew {
            owner: owner(who),
            name: name(of),
            token: token(token_back),
            ttl: ttl.map(Ttl::new),
            at_least: None,
            version: LeaseVersion::NONE,
        },
        Op::ExtendVersioned { pick, ttl, is_at_least, version_back } => {
            let (owner, name, version) =
                model.some_unary(pick).unwrap_or((owner(0), name(0), LeaseVersion::NONE));
            Command::UnaryRenew {
                owner,
                name,
                token: None,
                ttl: (!is_at_least).then_some(Ttl::new(ttl)),
                at_least: is_at_least.then_some(Ttl::new(ttl)),
                // Under state machine versions 1 and 2, the model's lease version is always 0
                // (`NONE`). Send at least 1, to check that those state machine versions ignore
                // the field.
                version: LeaseVersion::new(version.get().saturating_sub(version_back).max(1)),
            }
        }
        Op::RaiseTokenFloor { above_last } => Command::RaiseTokenFloor {
            floor: Token::new(model.token_last().saturating_add_signed(above_last)),
        },
        Op::Narrow { sessions_max, locks_max } => Command::SetSettings {
            settings: Settings {
                limits: Limits { sessions_max, locks_max, ..limits() },
                voters: 3,
            },
        },
    };
    Batch {
        rules: (model.rules.max(RULES_OLDEST) + round.version_increase).min(RULES_NEWEST),
        renewals_complete: round.renewals_complete,
        renewals: round
            .renewals
            .iter()
            .map(|(pick, number, ttl)| Renewal {
                session: session(*pick),
                number: RenewalNumber::new(*number),
                ttl: ttl.map(Ttl::new),
            })
            .collect(),
        commands: round.ops.iter().map(command).collect(),
        ..Batch::new(round.dt_ms)
    }
}
