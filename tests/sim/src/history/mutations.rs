//! Mutation tests for the checks on client histories. Thousands of generated valid histories must
//! pass every check, and must fail once they are mutated to imitate a bug. A *hold* is the period
//! for which one grant of a lock lasts.

use super::*;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A generated run of a correct lock service: what its clients observed, and what its Raft
/// log shows.
#[derive(Clone, Default)]
struct Run {
    state: State,
    log: Timelines,
}

/// Generates a valid run with one or two locks and two to four clients.
fn valid_run(seed: u64) -> Run {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut made =
        Generator { clients: rng.u8(2..=4), rng, run: Run::default(), effects: Vec::new() };
    for lock in 0..made.rng.u8(1..=2) {
        made.one_lock(&format!("lock-{lock}"));
    }
    made.numbered()
}

/// A run under construction. Until `numbered` assigns the final fencing tokens, each token is the
/// time of its grant in microseconds.
struct Generator {
    rng: fastrand::Rng,
    clients: u8,
    run: Run,
    /// The start and end of each hold, as (time, lock name, fencing token, whether this is
    /// the start).
    effects: Vec<(Duration, String, u64, bool)>,
}

impl Generator {
    /// Generates the activity on one lock: grants, releases, lease expirations, reads, writes,
    /// rejections, client crashes and lost responses.
    fn one_lock(&mut self, lock: &str) {
        let mut now = ms(1_000);
        for _ in 0..self.rng.u64(6..16) {
            now = self.one_hold(lock, now);
        }
    }

    fn one_hold(&mut self, lock: &str, now: Duration) -> Duration {
        let client = format!("c{}", self.rng.u8(0..self.clients));
        let asked = now - ms(self.rng.u64(1..500));
        let effect = now + Duration::from_micros(self.rng.u64(1..4_000));
        let token = effect.as_micros() as u64;
        let granted = effect + ms(self.rng.u64(1..20));
        self.effects.push((effect, lock.to_owned(), token, true));
        self.read(lock, Some(token), granted + ms(3));
        let is_known = self.rng.u8(0..5) > 0;
        let over = match is_known {
            true => self.known(&client, lock, token, asked, granted),
            // The response to the client was lost, so the lease expires.
            false => granted + ms(self.rng.u64(100..300)),
        };
        let response = is_known.then_some((granted, AcquireOutcome::Granted(token)));
        self.run.state.acquires.push(Acquire {
            client,
            locks: vec![lock.to_owned()],
            asked,
            response,
        });
        self.effects.push((over, lock.to_owned(), token, false));
        self.read(lock, None, over + ms(1));
        over + ms(self.rng.u64(5..100))
    }

    /// Adds a hold whose client received the grant. Returns the time at which the hold ends in
    /// the log.
    fn known(
        &mut self,
        client: &str,
        lock: &str,
        token: u64,
        asked: Duration,
        granted: Duration,
    ) -> Duration {
        let (client, lock) = (client.to_owned(), lock.to_owned());
        let mut hold = Hold {
            client: client.clone(),
            lock: lock.clone(),
            token,
            asked,
            granted,
            ended: None,
            release_sent: false,
            released: None,
            surely_over: true,
            promised: granted + ms(self.rng.u64(100..300)),
            done_for: None,
        };
        let rejected = granted + ms(self.rng.u64(1..20));
        self.run.state.rejections.push(Rejection {
            client: "r".to_owned(),
            lock: lock.clone(),
            token: self.rng.bool().then_some(token),
            is_done: false,
            asked: rejected,
            responded: rejected + ms(2),
        });
        let state = &mut self.run.state;
        let late = state
            .holds
            .iter()
            .rfind(|other| other.lock == lock)
            .filter(|_| self.rng.bool())
            .cloned();
        state.writes.push(Write { resource: lock.clone(), client, token, accepted: true });
        if let Some(late) = late {
            // A delayed write from the previous holder.
            let Hold { client, token, .. } = late;
            state.writes.push(Write { resource: lock, client, token, accepted: false });
        }
        let stops = granted + ms(self.rng.u64(50..90));
        hold.ended = Some(stops);
        let over = if self.rng.bool() {
            (hold.release_sent, hold.released) = (true, self.rng.bool().then_some(stops + ms(10)));
            stops + ms(8)
        } else {
            // The client was killed, and its lease expires later.
            let hold_id = state.holds.len();
            if self.rng.bool() {
                let (asked, ttl) = (granted + ms(22), ms(self.rng.u64(300..600)));
                let responded = Some(asked + ms(4));
                state.extensions.push(Extension { hold: hold_id, ttl, asked, responded });
                hold.promised = hold.promised.max(asked + ttl.div_f64(CLOCK_RATE_MAX));
            }
            hold.promised + ms(self.rng.u64(1..50))
        };
        state.holds.push(hold);
        over
    }

    fn read(&mut self, lock: &str, token: Option<u64>, asked: Duration) {
        let responded = asked + ms(self.rng.u64(1..3));
        let (client, lock) = ("r".to_owned(), lock.to_owned());
        self.run.state.reads.push(Read { client, lock, token, asked, responded });
    }

    /// Renumbers the fencing tokens from 1 in grant order, and builds the log.
    fn numbered(mut self) -> Run {
        self.effects.sort();
        let granted =
            self.effects.iter().filter(|(.., is_grant)| *is_grant).map(|(_, _, token, _)| *token);
        let granted: Vec<u64> = granted.collect();
        let number = |token: &mut u64| {
            *token =
                granted.iter().position(|other| other == token).expect("it was granted") as u64 + 1;
        };
        for (at, lock, token, is_grant) in &mut self.effects {
            number(token);
            self.run.log.holds(*at, lock, is_grant.then_some(*token));
            if !*is_grant {
                self.run.log.ends(*at, *token);
            }
        }
        let State { holds, writes, reads, rejections, acquires, .. } = &mut self.run.state;
        holds.iter_mut().for_each(|hold| number(&mut hold.token));
        writes.iter_mut().for_each(|write| number(&mut write.token));
        reads.iter_mut().filter_map(|read| read.token.as_mut()).for_each(number);
        rejections.iter_mut().filter_map(|rejection| rejection.token.as_mut()).for_each(number);
        for acquire in acquires {
            if let Some((_, AcquireOutcome::Granted(token))) = &mut acquire.response {
                number(token);
            }
        }
        self.run
    }
}

fn history(run: &Run) -> History {
    History { state: Arc::new(Mutex::new(run.state.clone())), ..History::new() }
}

/// Runs the checks that do not use the log, and returns the first one that fails.
fn without_the_log(run: &Run) -> Option<&'static str> {
    history(run).check().err().map(|violation| violation.check)
}

/// Runs the checks that use the log, and returns the first one that fails.
fn against_the_log(run: &Run) -> Option<&'static str> {
    history(run).check_against(&run.log).err().map(|violation| violation.check)
}

/// The index of the next hold of the same lock as the hold at index `at`.
fn next_of(state: &State, at: usize) -> Option<usize> {
    (at + 1..state.holds.len()).find(|next| state.holds[*next].lock == state.holds[at].lock)
}

/// Imitates a bug by changing the records of the hold at the given index. Returns `None` if the
/// mutation does not apply to that hold.
type Mutation = fn(&mut State, usize) -> Option<()>;

const MUTATIONS: [(&str, Mutation); 13] = [
    ("a second holder", |state, at| {
        let mut second = state.holds[at].clone();
        (second.client, second.token) = ("x".to_owned(), second.token + 1_000);
        (second.granted, second.asked) = (second.granted + ms(1), second.granted);
        second.ended = None;
        state.holds.push(second);
        Some(())
    }),
    ("tokens swapped", |state, at| {
        let next = next_of(state, at)?;
        let other = state.holds[next].token;
        state.holds[next].token = std::mem::replace(&mut state.holds[at].token, other);
        Some(())
    }),
    ("a duplicate token", |state, at| {
        state.holds[at].token = state.holds[next_of(state, at)?].token;
        Some(())
    }),
    ("an overlong hold", |state, at| {
        state.holds[at].ended = Some(state.holds[next_of(state, at)?].granted + ms(5));
        Some(())
    }),
    ("a release that is dropped", |state, at| {
        // The cluster confirmed the release but did not apply it, so the next read sees the lock
        // as held.
        let (lock, token) = (state.holds[at].lock.clone(), state.holds[at].token);
        let released = state.holds[at].released?;
        let mut reads = state.reads.iter_mut();
        let read = reads
            .find(|read| read.lock == lock && read.token.is_none() && read.asked > released)?;
        read.token = Some(token);
        Some(())
    }),
    ("a lease that ends early", |state, at| {
        let next = state.holds[next_of(state, at)?].granted;
        let hold = &mut state.holds[at];
        (!hold.release_sent).then(|| hold.promised = next + ms(1))
    }),
    ("a stale read", |state, at| {
        let (lock, token) = (state.holds[at].lock.clone(), state.holds[at].token);
        let newer =
            |read: &&mut Read| read.lock == lock && read.token.is_some_and(|other| other > token);
        state.reads.iter_mut().rfind(newer)?.token = Some(token);
        Some(())
    }),
    ("a holder that is not seen", |state, at| {
        let token = Some(state.holds[at].token);
        state.reads.iter_mut().find(|read| read.token == token)?.token = None;
        Some(())
    }),
    ("a rejection that names a former holder", |state, at| {
        let (lock, token) = (state.holds[at].lock.clone(), state.holds[at].token);
        let newer =
            |one: &&mut Rejection| one.lock == lock && one.token.is_some_and(|other| other > token);
        state.rejections.iter_mut().rfind(newer)?.token = Some(token);
        Some(())
    }),
    ("a holder that never asked", |state, _| {
        let last = state.reads.iter_mut().max_by_key(|read| read.token)?;
        let is_known = state.holds.iter().any(|hold| Some(hold.token) == last.token);
        let (lock, asked) = (last.lock.clone(), last.asked);
        let of_it = |acquire: &Acquire| acquire.locks.contains(&lock) && acquire.response.is_none();
        // Move every pending acquire of this lock to after the read, so that none can explain the
        // holder that the read saw.
        let open = state.acquires.iter_mut().filter(|acquire| of_it(acquire));
        open.for_each(|acquire| acquire.asked = asked + ms(100));
        (!is_known).then_some(())
    }),
    ("an extension that is forgotten", |state, at| {
        let next = state.holds[next_of(state, at)?].granted;
        let extension = state.extensions.iter().find(|extension| extension.hold == at)?;
        state.holds[at].promised = extension.asked + (next - extension.asked) * 2;
        Some(())
    }),
    ("a stale write accepted", |state, _| {
        state.writes.iter_mut().find(|write| !write.accepted)?.accepted = true;
        Some(())
    }),
    ("a write with the wrong token", |state, at| {
        let hold = &state.holds[at];
        state.writes.iter_mut().find(|write| write.token == hold.token && write.accepted)?.client =
            "x".to_owned();
        Some(())
    }),
];

/// Applies a mutation to 300 generated runs. Returns the runs to which it applied, with
/// their seeds.
fn mutated(mutate: Mutation) -> impl Iterator<Item = (u64, Run)> {
    (0..300).filter_map(move |seed| {
        let mut run = valid_run(seed);
        let at =
            run.state.holds.len().checked_sub(1)?.min(seed as usize % run.state.holds.len().max(1));
        mutate(&mut run.state, at).map(|()| (seed, run))
    })
}

#[test]
fn valid_histories_pass() {
    for seed in 0..3_000 {
        let run = valid_run(seed);
        assert_eq!(
            (history(&run).check().map(drop), against_the_log(&run)),
            (Ok(()), None),
            "seed {seed}"
        );
    }
}

#[test]
fn every_mutation_is_detected_without_the_log() {
    for (what, mutate) in MUTATIONS {
        let mut made = 0;
        for (seed, run) in mutated(mutate) {
            made += 1;
            assert!(without_the_log(&run).is_some(), "{what}, seed {seed}");
        }
        assert!(made > 20, "{what}: only {made} of them");
    }
}

#[test]
fn the_linearizability_check_alone_detects_mutations_of_lock_state() {
    let others = [
        "a duplicate token",
        "an overlong hold",
        "a stale write accepted",
        "a write with the wrong token",
    ];
    for (what, mutate) in MUTATIONS.into_iter().filter(|(what, _)| !others.contains(what)) {
        for (seed, run) in mutated(mutate) {
            assert!(linearizability::every_lock(&run.state).is_err(), "{what}, seed {seed}");
        }
    }
}

#[test]
fn the_log_checks_alone_detect_false_responses() {
    let others = [
        "an overlong hold",
        "a holder that never asked",
        "a stale write accepted",
        "a write with the wrong token",
    ];
    for (what, mutate) in MUTATIONS.into_iter().filter(|(what, _)| !others.contains(what)) {
        for (seed, run) in mutated(mutate) {
            assert!(against_the_log(&run).is_some(), "{what}, seed {seed}");
        }
    }
}

/// The Raft log must show each grant or release between the client's request and its response.
#[test]
fn the_log_checks_detect_an_effect_outside_its_call() {
    for seed in 0..300 {
        let Run { state, log } = valid_run(seed);
        let Some(at) = (0..state.holds.len()).find(|at| state.holds[*at].released.is_some()) else {
            continue;
        };
        let later = |change: fn(&mut Hold)| {
            let mut state = state.clone();
            change(&mut state.holds[at]);
            against_the_log(&Run { state, log: log.clone() })
        };
        assert_eq!(
            later(|hold| hold.granted = hold.asked),
            Some("H4"),
            "seed {seed}: granted too early"
        );
        assert_eq!(
            later(|hold| hold.released = hold.ended),
            Some("H4"),
            "seed {seed}: released too early"
        );
        let late = later(|hold| (hold.ended, hold.released) = (hold.released, hold.released));
        assert!(late.is_some(), "seed {seed}: released before it was asked for");
    }
}
