//! Property tests of permissions and quotas (`auth/policy.rs`). Random unary calls and session
//! operations pass through the real checks into a real lock table. Commands are applied after a
//! random delay, and the ACL file changes during the test.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lock_table::{
    Batch, CallId, Command, JobSchedule, Limits, LockTable, Outcome, Output, RULES_NEWEST,
    SessionId, Settings, Token, Ttl,
};
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::{self, OpError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::ledger::Ledgers;
use crate::auth::{Acl, Guarded, Requester, new_token};
use crate::net::RemoteEnd;
use crate::responses::convert;
use crate::responses::streams::Origin;

const LOCKS: u64 = 4;
const MEMORY: u64 = 8_000;
const TTL_MS: u64 = 600_000;

/// The extra memory for a done mark, the record that a release can leave to say that the lock's
/// work is finished. A release is never rejected, so each mark may exceed the `memory` quota by
/// this much.
const DONE_MARK_BYTES: u64 = 250;

/// A single leader with two clients: the principal `a`, which has quotas, and an anonymous `rival`,
/// which has none.
struct PolicyWorld {
    table: LockTable,
    ledgers: Ledgers,
    acl: Arc<Acl>,
    a: Requester,
    token_hash: String,
    may_lock: bool,
    in_flight: VecDeque<(Command, Origin)>,
    session: u64,
    wall_ms: u64,
}

fn acl_text(token_hash: &str, permission: &str, limits: &str) -> String {
    format!(
        "[anonymous]\nlock = [\"*\"]\n[a]\ntokens = [\"{token_hash}\"]\n{permission}\n{limits}\n"
    )
}

fn quotas() -> String {
    format!("locks = {LOCKS}\nmemory = {MEMORY}\nrate = 20")
}

impl PolicyWorld {
    fn new(limits: &str) -> PolicyWorld {
        let (token, token_hash) = new_token();
        let acl = Acl::of(&acl_text(&token_hash, "lock = [\"*\"]", limits));
        let header = format!("Bearer {token}");
        let a = Requester::identify(&acl, RemoteEnd::default(), Some(header.as_bytes()))
            .expect("it is in the file");
        let (table, ledgers, in_flight) = Default::default();
        let mut world = PolicyWorld {
            table,
            ledgers,
            acl,
            a,
            token_hash,
            may_lock: true,
            in_flight,
            session: 1,
            wall_ms: 1,
        };
        let settings = Settings { limits: Limits::standard(), voters: 1 };
        world.propose(Command::Configure { settings, token_start: Token::new(0) });
        world.apply(1);
        world.op(open()).expect("the first session");
        world.apply(1);
        world
    }

    fn propose(&mut self, command: Command) {
        self.in_flight.push_back((command, Origin::Node));
    }

    fn apply(&mut self, count: usize) -> Vec<Outcome> {
        let (commands, origins): (Vec<_>, Vec<_>) =
            self.in_flight.drain(..count.min(self.in_flight.len())).unzip();
        let batch = Batch { rules: RULES_NEWEST, wall_ms: self.wall_ms, commands, ..Batch::new(0) };
        self.table.begin(batch).expect("a supported state machine version");
        let mut outputs = Vec::new();
        while !self.table.step(usize::MAX, &mut outputs) {}
        drop(origins);
        let outcome = |output| match output {
            Output::Outcome { outcome, .. } => Some(outcome),
            Output::Event(_) => None,
        };
        outputs.into_iter().filter_map(outcome).collect()
    }

    /// Runs the leader's checks, and queues the command if they pass.
    fn submit(&mut self, mut command: Command, deferred: Option<OpError>) -> Result<(), String> {
        let file = self.acl.current();
        if let Some(error) = deferred
            .filter(|_| !self.ledgers.is_repeat(self.table.mid_batch(), Some(&file), &command))
        {
            return Err(error.message);
        }
        let origin = self
            .ledgers
            .admit(self.table.mid_batch(), &file, &mut command, Origin::Node)
            .map_err(|over| over.problem)?;
        self.in_flight.push_back((command, origin));
        Ok(())
    }

    /// Runs the checks of the server that the client is connected to. `Ok(Some(error))` defers the
    /// decision to the leader, which returns the error unless the request is a retry.
    fn admit(&self, request: &mut impl Guarded) -> Result<Option<OpError>, String> {
        let access = self.a.access().expect("it can authenticate");
        let table = access.needs_table(request).then_some(&self.table);
        access.admit(request, table).map_err(|denial| denial.to_string())?;
        Ok(request.unless_repeated().and_then(Option::take))
    }

    fn lock(&mut self, mut request: v1::LockRequest) -> Result<(), String> {
        let deferred = self.admit(&mut request)?;
        self.submit(
            convert::lock_command(request, Ttl::new(TTL_MS), CallId::NONE).expect("valid"),
            deferred,
        )
    }

    fn call(&mut self, mut request: impl Guarded) -> Result<(), String> {
        let deferred = self.admit(&mut request)?;
        self.submit(request.command().expect("valid"), deferred)
    }

    fn op(&mut self, mut op: Op) -> Result<(), String> {
        let deferred = self.admit(&mut op)?;
        let command = match op {
            Op::Cancel(cancel) => convert::cancel_command(&cancel),
            Op::Release(release) => convert::release_command(&release).expect("valid"),
            Op::Annotate(annotate) => convert::annotate_command(annotate).expect("valid"),
            other => other.command().expect("valid"),
        };
        self.submit(command, deferred)
    }

    /// The fencing token with which `owner` holds the lock, unless the lock is marked done.
    fn token(&self, name: &str, owner: &str) -> Option<u64> {
        let holder = self.table.get(name, 1).holders.pop()?;
        (holder.owner.as_str() == owner && !holder.is_done).then_some(holder.token.get())
    }

    fn check_quotas(&self, seed: u64) {
        let has = self.table.team("a");
        let tickets =
            self.table.resume(SessionId::new(self.session)).map_or(0, |view| view.finished.len())
                as u64;
        assert!(has.locks <= LOCKS, "seed {seed}: {has:?}");
        let slack = self.table.counts().done * DONE_MARK_BYTES;
        assert!(
            has.bytes + tickets * 64 <= MEMORY + slack,
            "seed {seed}: {has:?} and {tickets} tickets"
        );
    }
}

fn open() -> Op {
    let (secret, owner) = (vec![7; 16].into(), "stream".to_owned());
    Op::Open(v1::OpenSession { secret, owner, ttl_ms: TTL_MS, ..Default::default() })
}

fn lock_request(name: &str, client_id: &str) -> v1::LockRequest {
    v1::LockRequest { resource_id: name.into(), client_id: client_id.into(), ..Default::default() }
}

fn unlock_request(name: &str, client_id: &str, request_id: String) -> v1::UnlockRequest {
    v1::UnlockRequest {
        resource_id: name.into(),
        client_id: client_id.into(),
        request_id,
        ..Default::default()
    }
}

fn metadata(random: &mut StdRng) -> BTreeMap<String, String> {
    let bytes = [0, 0, 500, 3_000][random.random_range(0..4)];
    (bytes > 0).then(|| ("k".to_owned(), "x".repeat(bytes))).into_iter().collect()
}

/// Performs 400 random actions. Returns how many calls were rejected, and how many were admitted
/// without the `lock` permission because the caller already had the lock or session.
async fn run(seed: u64) -> (usize, usize) {
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), PolicyWorld::new(&quotas()));
    let (mut acquires, mut acked, mut counts) = (Vec::<v1::Acquire>::new(), 0, (0, 0));
    let (session, mut updates) = (world.session, 0);
    for _ in 0..400 {
        let name = format!("k{}", random.random_range(0..8));
        let unary = world.token(&name, "a/unary");
        let held = world.table.resume(SessionId::new(session)).expect("it never expires").held;
        let held = held
            .get(random.random_range(0..held.len().max(1)))
            .map(|(it, token)| (it.get(), token.get()));
        let keep_ms = if random.random_ratio(1, 8) { TTL_MS } else { 0 };
        // `is_granted` says whether the call concerns a lock or session that the principal
        // already has.
        let (response, is_granted) = match (random.random_range(0..16), held) {
            (0..=2, _) => {
                let (wait_ms, metadata) =
                    (random.random_range(0..2) * 60_000, metadata(&mut random));
                (
                    world.lock(v1::LockRequest {
                        wait_ms,
                        metadata,
                        ..lock_request(&name, "unary")
                    }),
                    unary.is_some(),
                )
            }
            (3, _) => {
                let renew = v1::RenewRequest {
                    resource_id: name,
                    client_id: "unary".into(),
                    ..Default::default()
                };
                (world.call(renew), unary.is_some())
            }
            (4, _) if random.random_bool(0.5) => {
                updates += 1;
                let _ = world.call(v1::AnnotateRequest {
                    resource_id: name,
                    client_id: "unary".into(),
                    fencing_token: unary.unwrap_or(1),
                    metadata: metadata(&mut random),
                    sequence: updates,
                });
                continue;
            }
            (4, _) => {
                let unlock = unlock_request(&name, "unary", String::new());
                (
                    world.call(v1::UnlockRequest { keep_ms: keep_ms as i64, ..unlock }),
                    unary.is_some(),
                )
            }
            (5 | 6, _) => {
                let ticket = acquires.len() as u64 + 1;
                let wait = random.random_bool(0.3).then_some(v1::acquire::Wait::WaitForever(true));
                let (names, metadata) = (vec![name], metadata(&mut random));
                let acquire = v1::Acquire {
                    session,
                    ticket,
                    names,
                    wait,
                    metadata,
                    acked,
                    ..Default::default()
                };
                acquires.push(acquire.clone());
                (world.op(Op::Acquire(acquire)), false)
            }
            (7, Some((ticket, _))) => {
                (world.op(Op::Acquire(acquires[ticket as usize - 1].clone())), true)
            }
            (8, Some((ticket, token))) => (
                world.op(Op::Release(v1::Release { session, ticket, token, acked, keep_ms })),
                true,
            ),
            (9, Some((ticket, token))) => {
                let metadata = metadata(&mut random);
                let _ = world.op(Op::Annotate(v1::Annotate {
                    session,
                    ticket,
                    token,
                    metadata,
                    acked,
                }));
                continue;
            }
            (10, _) => {
                for _ in 0..random.random_range(0..10) {
                    acquires.push(v1::Acquire::default());
                    let _ = world.op(Op::Cancel(v1::Cancel {
                        session,
                        ticket: acquires.len() as u64,
                        acked,
                    }));
                }
                (world.op(open()), true)
            }
            (11, _) => {
                let token = world
                    .table
                    .get(&name, 1)
                    .holders
                    .pop()
                    .filter(|it| it.is_done)
                    .map(|it| it.token);
                let (by, lock) = (
                    lock_table::Owner::new("ann").expect("valid"),
                    convert::name(&name).expect("valid"),
                );
                world.propose(match (token, world.token(&name, "rival")) {
                    (Some(token), _) => {
                        Command::Revoke { name: lock, token, at_once: true, by, reason: None }
                    }
                    (_, Some(_)) => {
                        unlock_request(&name, "rival", String::new()).command().expect("valid")
                    }
                    _ => convert::lock_command(
                        lock_request(&name, "rival"),
                        Ttl::new(TTL_MS),
                        CallId::NONE,
                    )
                    .expect("valid"),
                });
                continue;
            }
            (12, _) if random.random_ratio(1, 3) => {
                world.may_lock = random.random_ratio(2, 3);
                let permission = if world.may_lock { "lock = [\"*\"]" } else { "" };
                world.acl.replace(&acl_text(&world.token_hash, permission, &quotas()));
                if world.in_flight.is_empty() {
                    acked = acquires.len() as u64;
                }
                continue;
            }
            (13..=15, _) => {
                tokio::time::advance(Duration::from_millis(random.random_range(0..100))).await;
                for _ in 0..random.random_range(0..8) {
                    world.apply(1);
                    world.check_quotas(seed);
                }
                continue;
            }
            _ => continue,
        };
        assert!(
            response.is_ok() || !is_granted,
            "seed {seed}: a holder was rejected: {response:?}"
        );
        assert!(
            !response.as_ref().is_err_and(|error| error.contains("rival")),
            "seed {seed}: {response:?}"
        );
        if !world.may_lock && !is_granted && response.is_ok() {
            let is_unlock =
                matches!(world.in_flight.back(), Some((Command::UnaryUnlock { .. }, _)));
            assert!(is_unlock, "seed {seed}: without permission, a caller may only cancel a wait");
        }
        counts = (
            counts.0 + usize::from(response.is_err()),
            counts.1 + usize::from(!world.may_lock && is_granted),
        );
    }
    counts
}

#[tokio::test(start_paused = true)]
async fn holders_are_never_rejected_and_quotas_are_never_exceeded() {
    let (mut rejected, mut as_holder) = (0, 0);
    for seed in 0..200 {
        let counts = run(seed).await;
        (rejected, as_holder) = (rejected + counts.0, as_holder + counts.1);
    }
    assert!(rejected > 1_000 && as_holder > 1_000, "too few cases: {rejected} and {as_holder}");
}

#[tokio::test(start_paused = true)]
async fn a_retry_is_not_rejected_while_the_first_attempt_is_in_flight() {
    for limits in ["locks = 1", "rate = 2"] {
        let mut world = PolicyWorld::new(limits);
        (0..3).for_each(|_| world.lock(lock_request("k", "w")).expect("the same request"));
        world.lock(lock_request("other", "w")).expect_err("a new request");
    }
}

#[tokio::test(start_paused = true)]
async fn unlocks_of_unknown_request_ids_need_a_permission_and_are_limited() {
    for (limits, max) in [("memory = 1000", 11), ("locks = 1", 10_000)] {
        let mut world = PolicyWorld::new(limits);
        let mut unlock = |id: usize| world.call(unlock_request("k", "w", id.to_string())).is_ok();
        assert_eq!((0..20_000).take_while(|id| unlock(*id)).count(), max);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(unlock(20_000), "the table has forgotten them");
        world.acl.replace(&acl_text(&world.token_hash, "read = [\"*\"]", ""));
        world.call(unlock_request("k", "w", "new".to_owned())).expect_err("it may only read");
    }
}

#[tokio::test(start_paused = true)]
async fn periodic_jobs_replace_their_own_done_marks_at_the_quota() {
    let mut world = PolicyWorld::new("locks = 2");
    let run = |name: &str, host: &str| {
        let mut command =
            convert::lock_command(lock_request(name, host), Ttl::new(TTL_MS), CallId::NONE)
                .expect("valid");
        if let Command::UnaryLock { schedule, .. } = &mut command {
            *schedule = Some(Box::new(JobSchedule {
                period_ms: 60_000,
                min_gap_ms: 50_000,
                elapsed_ms: 0,
            }));
        }
        command
    };
    for _ in 0..3 {
        world.wall_ms += 60_000;
        for name in ["x", "y"] {
            world.submit(run(name, "a/w"), None).expect("the run replaces its done mark");
        }
        world.submit(run("z", "a/w"), None).expect_err("a third job");
        assert!(world.apply(2).iter().all(|outcome| matches!(outcome, Outcome::Granted { .. })));
        for name in ["x", "y"] {
            let unlock = unlock_request(name, "w", String::new());
            world
                .call(v1::UnlockRequest { keep_ms: TTL_MS as i64, ..unlock })
                .expect("the owner may release");
        }
        world.apply(2);
    }
}

#[tokio::test]
async fn no_response_names_a_holder_to_a_principal_without_read() {
    let mut world = PolicyWorld::new("");
    let take = convert::lock_command(lock_request("k", "rival"), Ttl::new(TTL_MS), CallId::NONE)
        .expect("valid");
    world.propose(take);
    world.apply(1);
    let acquire = |ticket, wait| {
        Op::Acquire(v1::Acquire {
            session: 1,
            ticket,
            names: vec!["k".into()],
            wait,
            ..Default::default()
        })
    };
    world.op(acquire(1, None)).expect("permitted");
    world.op(acquire(2, Some(v1::acquire::Wait::WaitForever(true)))).expect("permitted");
    world
        .op(Op::Release(v1::Release { session: 1, ticket: 2, token: 99, ..Default::default() }))
        .expect("the owner may release");
    let outcomes = world.apply(3);
    let Outcome::Refused { contention, .. } = &outcomes[0] else { panic!("{outcomes:?}") };
    let rivals_named = |world: &PolicyWorld| {
        let event = |outcome: &Outcome| v1::SessionEvent {
            event: Some(
                convert::ticket_outcome(SessionId::new(1), 1, outcome.clone())
                    .into_wire()
                    .event
                    .expect("an event"),
            ),
        };
        let mut events = v1::SessionResponse { events: outcomes.iter().map(event).collect() };
        let mut lock = convert::not_acquired("Lock not acquired in time", Some(contention));
        let message = format!("Lock not held by you: {}", convert::in_words(contention));
        let mut renew = v1::RenewResponse { message: message.clone(), ..Default::default() };
        let mut unlock = v1::UnlockResponse { success: false, message };
        world.a.redact_events(&mut events);
        world.a.redact("k", &mut lock);
        world.a.redact("k", &mut renew);
        world.a.redact("k", &mut unlock);
        format!("{events:?} {lock:?} {renew:?} {unlock:?}").matches("rival").count()
    };
    assert_eq!(rivals_named(&world), 6);
    world.acl.replace(&acl_text(&world.token_hash, "lock = [\"other\"]", ""));
    assert_eq!(rivals_named(&world), 0);
}
