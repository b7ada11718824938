//! Simulates a year of `raftlock once` cron jobs on three hosts. A successful run leaves a *done
//! mark* on the lock, which makes the other hosts skip that run. The simulation uses the real lock
//! table, and the real code that decides how long a mark is kept.
//!
//! The lock table's clock stops during an outage, while the wall clock keeps running. A host
//! retries until the cluster is back, as with a long `--wait`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use lock_table::{
    Batch, CallId, Command, Contention, Event, LeaseVersion, Limits, LockMode, LockTable, Metadata,
    Name, Outcome, Output, Owner, Secret, SessionId, Settings, Ticket, Token, Ttl, Wait,
};
use raftlock::{Schedule, Skip};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::retention::Keep;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const YEAR: u64 = 365 * DAY;

/// 2026-01-01 00:00 UTC.
const NEW_YEAR: u64 = 1_767_225_600 * SECOND;

/// One start of `raftlock once --every` on one host.
#[derive(Clone, Copy)]
struct JobStart {
    /// The sequence number of the scheduled run. Every host attempts every run.
    run: u64,
    at: u64,
    keep: Keep<'static>,
    work: u64,
    fails: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum YearStep {
    Finish(SessionId),
    Arrive(usize),
    /// Replaces a lost cluster with a new one, and restores the done mark as the script from
    /// `list --stopped --commands` does.
    Restore,
}

struct Year {
    table: LockTable,
    starts: Vec<JobStart>,
    outages: Vec<Range<u64>>,
    steps: BTreeSet<(u64, YearStep)>,
    now: u64,
    sessions: BTreeMap<SessionId, (JobStart, Token)>,
    /// The starts whose command succeeded, in order.
    ran: Vec<JobStart>,
    reported: usize,
    /// The skips after which `once` exits with 1.
    failed: usize,
}

impl Year {
    /// Simulates the year. Each of the `disasters` is an outage after which the cluster is restored
    /// from scratch.
    fn run(starts: Vec<JobStart>, outages: Vec<Range<u64>>, disasters: &[Range<u64>]) -> Year {
        let arrivals =
            starts.iter().enumerate().map(|(index, start)| (start.at, YearStep::Arrive(index)));
        let steps = arrivals
            .chain(disasters.iter().map(|lost| (lost.end - 1, YearStep::Restore)))
            .collect();
        let mut outages = [outages.as_slice(), disasters].concat();
        outages.sort_by_key(|outage| outage.start);
        let (table, sessions) = (LockTable::new(), BTreeMap::new());
        let mut year = Year {
            table,
            starts,
            outages,
            steps,
            now: 0,
            sessions,
            ran: Vec::new(),
            reported: 0,
            failed: 0,
        };
        year.bootstrap();
        while let Some((at, step)) = year.steps.pop_first() {
            match year.outage_at(at).filter(|_| step != YearStep::Restore) {
                Some(end) => drop(year.steps.insert((end, step))),
                None => year.take(at, step),
            }
        }
        year
    }

    fn outage_at(&self, at: u64) -> Option<u64> {
        let started = self.outages.partition_point(|outage| outage.start <= at);
        self.outages[..started].last().map(|outage| outage.end).filter(|end| at < *end)
    }

    fn take(&mut self, at: u64, step: YearStep) {
        let first = self.outages.partition_point(|outage| outage.end <= self.now);
        let stalls = self.outages[first..].iter().take_while(|outage| outage.start < at);
        let stalled: u64 =
            stalls.map(|outage| outage.end.min(at) - outage.start.max(self.now)).sum();
        let dt_ms = at - self.now - stalled;
        self.now = at;
        // Hosts renew continuously, so their leases never expire.
        let renewal = |session: &SessionId| lock_table::Renewal {
            session: *session,
            number: Default::default(),
            ttl: None,
        };
        self.apply(Batch {
            renewals: self.sessions.keys().map(renewal).collect(),
            ..Batch::new(dt_ms)
        });
        match step {
            YearStep::Arrive(index) => self.arrive(index),
            YearStep::Finish(session) => self.finish(session),
            YearStep::Restore => self.restore(),
        }
    }

    fn arrive(&mut self, index: usize) {
        let start = self.starts[index];
        let secret = Secret::new((index as u128).to_le_bytes());
        let open = Command::Open {
            secret,
            owner: owner(),
            ttl: Ttl::new(30 * SECOND),
            number: Default::default(),
        };
        let [Output::Outcome { outcome: Outcome::Opened { session, .. }, .. }] =
            self.execute(open)[..]
        else {
            panic!("a session opens")
        };
        self.sessions.insert(session, (start, Token::default()));
        self.execute(Command::Acquire {
            session,
            ticket: Ticket::new(1),
            names: [job()].into(),
            mode: LockMode::Exclusive,
            wait: Wait::Forever,
            metadata: Metadata::default(),
            acked: Ticket::default(),
            schedule: on_the_wire(start.keep, self.now - start.at),
        });
    }

    fn finish(&mut self, session: SessionId) {
        let (start, token) = self.sessions.remove(&session).expect("it holds the lock");
        if !start.fails {
            self.ran.push(start);
            let keep = Some(retention(start.keep, self.now - start.at));
            self.execute(Command::Release {
                session,
                ticket: Ticket::new(1),
                token,
                acked: Ticket::default(),
                keep,
            });
        }
        self.execute(Command::Close { session });
    }

    fn restore(&mut self) {
        assert!(self.sessions.is_empty(), "the scenario loses the cluster between two runs");
        let mark = self.table.get("job", 1).holders.pop().and_then(|mark| mark.run);
        self.bootstrap();
        let Some(run) = mark else { return };
        let keep = every(run.period_ms, Some(run.min_gap_ms));
        let elapsed = NEW_YEAR + self.now - run.started_ms;
        self.execute(Command::UnaryLock {
            owner: owner(),
            name: job(),
            request_id: None,
            ttl: Ttl::new(30 * SECOND),
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::default(),
            schedule: on_the_wire(keep, elapsed),
        });
        let keep = Some(retention(keep, elapsed));
        self.execute(Command::UnaryUnlock {
            owner: owner(),
            name: job(),
            request_id: None,
            token: None,
            keep,
        });
    }

    fn bootstrap(&mut self) {
        self.table = LockTable::new();
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        self.execute(Command::Configure { settings, token_start: Token::default() });
    }

    fn execute(&mut self, command: Command) -> Vec<Output> {
        self.apply(Batch { commands: vec![command], ..Batch::new(0) })
    }

    fn apply(&mut self, batch: Batch) -> Vec<Output> {
        self.table
            .begin(Batch { wall_ms: NEW_YEAR + self.now, ..batch })
            .expect("a supported state machine version");
        let mut outputs = Vec::new();
        while !self.table.step(usize::MAX, &mut outputs) {}
        for output in &outputs {
            match output {
                Output::Outcome {
                    outcome: Outcome::Granted { session, token, version: LeaseVersion::NONE, .. },
                    ..
                }
                | Output::Event(Event::Granted { session, token, .. }) => {
                    self.granted(*session, *token)
                }
                Output::Outcome {
                    outcome: Outcome::Refused { session, contention, .. }, ..
                }
                | Output::Event(Event::WaitEnded {
                    session, contention: Some(contention), ..
                }) => {
                    self.skipped(*session, contention);
                }
                Output::Outcome { outcome: Outcome::Rejected(why), .. } => panic!("{why}"),
                _ => {}
            }
        }
        outputs
    }

    fn granted(&mut self, session: SessionId, token: Token) {
        let (start, held) = self.sessions.get_mut(&session).expect("the session is open");
        *held = token;
        self.steps.insert((self.now + start.work, YearStep::Finish(session)));
    }

    fn skipped(&mut self, session: SessionId, contention: &Contention) {
        let (start, _) = self.sessions.remove(&session).expect("the session is open");
        let skip = start.keep.skip(Duration::from_millis(contention.last_run_ms));
        let is_reported = skip != Skip::Expected;
        self.reported += usize::from(is_reported);
        self.failed += usize::from(skip == Skip::WithinDefaultGap);
        let age = start.at.saturating_sub(self.ran.last().expect("a run set the mark").at);
        assert_eq!(
            is_reported,
            age > period(start.keep) / 2,
            "run {}, {age} ms after the last",
            start.run
        );
        self.execute(Command::Close { session });
    }

    fn runs(&self) -> Vec<u64> {
        self.ran.iter().map(|start| start.run).collect()
    }
}

fn job() -> Name {
    Name::new("job").expect("a valid name")
}

fn owner() -> Owner {
    Owner::new("host").expect("a valid owner")
}

fn every(period: u64, min_gap: Option<u64>) -> Keep<'static> {
    let schedule = Schedule::every(Duration::from_millis(period));
    Keep::every(min_gap.map_or(schedule, |gap| schedule.min_gap(Duration::from_millis(gap))))
}

fn period(keep: Keep) -> u64 {
    on_the_wire(keep, 0).expect("all jobs here are periodic").period_ms
}

fn on_the_wire(keep: Keep, elapsed_ms: u64) -> Option<Box<lock_table::JobSchedule>> {
    let Keep::Every { schedule, .. } = keep else { return None };
    let (period_ms, min_gap_ms) =
        (schedule.period().as_millis() as u64, schedule.gap().as_millis() as u64);
    Some(Box::new(lock_table::JobSchedule { period_ms, min_gap_ms, elapsed_ms }))
}

fn retention(keep: Keep, elapsed_ms: u64) -> Ttl {
    Ttl::new(keep.left(Duration::from_millis(elapsed_ms)).as_millis() as u64)
}

/// Starts a run on three hosts at each of the `times`, up to `delay` late. On one host, one command
/// in ten fails.
fn on_three_hosts(
    times: &[u64],
    keep: Keep<'static>,
    delay: u64,
    random: &mut StdRng,
) -> Vec<JobStart> {
    let mut starts = Vec::new();
    for (run, time) in (0..).zip(times) {
        let work = random.random_range(1..=period(keep) / 10);
        for host in 0..3 {
            let (at, fails) =
                (time + random.random_range(0..delay), host == 0 && random.random_bool(0.1));
            starts.push(JobStart { run, at, keep, work, fails });
        }
    }
    starts
}

/// When cron starts a job in Berlin. A daily job follows daylight saving time.
fn cron_times(period: u64) -> Vec<u64> {
    let is_summer = |at: u64| period == DAY && (87..297).contains(&(at / DAY));
    (1..=YEAR / period)
        .map(|run| run * period)
        .map(|at| if is_summer(at) { at - HOUR } else { at })
        .collect()
}

/// One outage in every tenth period, lasting up to two thirds of a period. It can begin before a
/// job starts, or while it runs.
fn outages(times: &[u64], period: u64, random: &mut StdRng) -> Vec<Range<u64>> {
    let outage = |time: &u64| {
        let start = time + random.random_range(0..period);
        start..start + random.random_range(1..period * 2 / 3)
    };
    times.iter().step_by(10).map(outage).collect()
}

/// Five total losses of the cluster, each lasting most of the time between two runs.
fn disasters(times: &[u64], period: u64) -> Vec<Range<u64>> {
    let lost = |fifth: usize| times[times.len() / 50 * 10 * fifth + 5];
    (0..5).map(lost).map(|time| time + period * 3 / 10..time + period * 9 / 10).collect()
}

#[test]
fn every_run_of_a_year_happens_once_despite_outages_disasters_and_daylight_saving() {
    for (period, seeds) in [(DAY, 20), (HOUR, 2), (5 * MINUTE, 1)] {
        for seed in 0..seeds {
            let (mut random, times) = (StdRng::seed_from_u64(seed), cron_times(period));
            let starts = on_three_hosts(&times, every(period, None), period / 100, &mut random);
            let outages = outages(&times, period, &mut random);
            let year = Year::run(starts, outages, &disasters(&times, period));
            let first_wrong = (0..).zip(year.runs()).find(|(expected, run)| expected != run);
            assert_eq!(
                (first_wrong, year.ran.len()),
                (None, times.len()),
                "every {period} ms, seed {seed}"
            );
            assert_eq!(year.reported, 0);
        }
    }
}

#[test]
fn a_shortened_period_takes_effect_with_its_first_run() {
    let mut random = StdRng::seed_from_u64(0);
    let (mut starts, mut now, mut count) = (Vec::new(), 0, 0);
    while now < YEAR {
        for period in [DAY, HOUR, 5 * MINUTE] {
            let times = [1, 2, 3].map(|run| now + run * period);
            let more = on_three_hosts(&times, every(period, None), 2 * SECOND, &mut random);
            starts.extend(more.into_iter().map(|start| JobStart {
                run: count + start.run,
                work: SECOND,
                ..start
            }));
            (now, count) = (times[2], count + 3);
        }
    }
    assert_eq!(Year::run(starts, Vec::new(), &[]).runs(), Vec::from_iter(0..count));
}

#[test]
fn a_randomly_delayed_timer_runs_daily_with_min_gap_and_otherwise_reports_skips() {
    let times = Vec::from_iter((1..=365).map(|day| day * DAY));
    for seed in 0..20 {
        let year = |min_gap, hosts: usize| {
            let mut random = StdRng::seed_from_u64(seed);
            let starts = on_three_hosts(&times, every(DAY, min_gap), 12 * HOUR, &mut random);
            let enabled = starts.chunks(3).flat_map(|all| &all[3 - hosts..]);
            Year::run(enabled.copied().collect(), Vec::new(), &[])
        };
        for hosts in [1, 3] {
            assert_eq!(year(Some(12 * HOUR), hosts).runs(), Vec::from_iter(0..365), "seed {seed}");
        }
        let without = year(None, 1);
        assert!(without.reported > 0);
        assert_eq!(without.ran.len() + without.failed, 365, "seed {seed}");
    }
}

#[test]
fn a_job_that_takes_longer_than_its_period_builds_no_queue() {
    let keep = every(HOUR, None);
    let start = |run| JobStart { run, at: run * HOUR, keep, work: 150 * MINUTE, fails: false };
    let year = Year::run((0..1_000).flat_map(|run| [start(run); 3]).collect(), Vec::new(), &[]);
    assert!(year.ran.len() >= 1_000 * 60 / 150, "it runs back to back");
    assert!(year.reported > 0);
    assert_eq!(year.failed, 0, "a coalesced run only warns");
    assert!(
        year.now < 1_000 * HOUR + 2 * 150 * MINUTE,
        "the last start waited for at most two runs"
    );
}
