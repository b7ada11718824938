//! Triggers a job for days or years against the real lock table. Each run takes no time.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use lock_table::{
    Batch, CallId, Command, Contention, JobSchedule, Limits, LockMode, LockTable, Metadata, Name,
    Outcome, Output, Owner, Settings, Token, Ttl,
};
use raftlock_proto::limits::KEEP_MIN;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::tests::{run_at, time};
use super::*;

const NIGHTLY: &str = "0 2 * * *";
const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// What a trigger has done.
#[derive(Debug, PartialEq, Eq)]
enum Trigger {
    Ran(String),
    Skipped(CronSkip),
}

const SILENT: Trigger = Trigger::Skipped(CronSkip::Expected);
const FOREIGN: Trigger = Trigger::Skipped(CronSkip::Foreign);

fn ran(time: &str) -> Trigger {
    Trigger::Ran(format!("{time}:00+00:00"))
}

struct Cluster {
    table: LockTable,
    now: Timestamp,
}

impl Cluster {
    fn start(now: &str) -> Cluster {
        let mut cluster = Cluster { table: LockTable::new(), now: time(now) };
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        cluster.execute(Command::Configure { settings, token_start: Token::default() });
        cluster
    }

    fn advance_to(&mut self, time: Timestamp) {
        let elapsed = time.duration_since(self.now).as_millis();
        self.now = time;
        self.apply(Batch::new(elapsed.try_into().expect("time moves forward")));
    }

    fn trigger_at(&mut self, time_text: &str, schedule: &str) -> Trigger {
        self.advance_to(time(time_text));
        self.trigger(schedule, SignedDuration::ZERO)
    }

    /// Does what `once --cron` does on a host whose clock is `ahead` of the leader's.
    fn trigger(&mut self, schedule: &str, ahead: SignedDuration) -> Trigger {
        let run = run_at(schedule, self.now + ahead).expect("it is valid");
        self.advance_to(self.now + run.remaining(self.now + ahead));

        let host_time = self.now + ahead;
        let metadata = Metadata::new(run.metadata().into());
        match self.run_job(run.schedule(), run.age(host_time), metadata, run.retention()) {
            Ok(()) => Trigger::Ran(run.scheduled_time()),
            Err(mark) => Trigger::Skipped(run.classify(&done(&mark), host_time)),
        }
    }

    /// Does what `once --every` does, and returns whether the job ran.
    fn every_at(&mut self, time_text: &str, period: Duration) -> bool {
        self.advance_to(time(time_text));
        let schedule = Schedule::every(period);
        let retention = schedule.keep(Duration::ZERO);
        self.run_job(schedule, Duration::ZERO, Metadata::default(), retention).is_ok()
    }

    /// Acquires the lock and marks it done, or returns the mark that is in the way.
    fn run_job(
        &mut self,
        schedule: Schedule,
        age: Duration,
        metadata: Metadata,
        retention: Duration,
    ) -> Result<(), Contention> {
        // What the SDK and the servers check.
        assert!((KEEP_MIN..=KEEP_MAX).contains(&schedule.period()), "{schedule:?}");
        assert!((KEEP_MIN..schedule.period()).contains(&schedule.gap()), "{schedule:?}");
        assert!((KEEP_MIN..=KEEP_MAX).contains(&retention), "{retention:?}");

        let owner = Owner::new("host").expect("a valid owner");
        let name = Name::new("job").expect("a valid name");
        let schedule = JobSchedule {
            period_ms: millis(schedule.period()),
            min_gap_ms: millis(schedule.gap()),
            elapsed_ms: millis(age),
        };
        let acquired = self.execute(Command::UnaryLock {
            owner: owner.clone(),
            name: name.clone(),
            request_id: None,
            ttl: Ttl::new(30_000),
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata,
            call: CallId::default(),
            schedule: Some(Box::new(schedule)),
        });
        if let Outcome::UnaryRefused { contention } = acquired {
            return Err(contention);
        }
        assert_eq!(self.table.take_early_runs(), [], "the audit log would warn");

        let keep = Some(Ttl::new(millis(retention)));
        let unlock = Command::UnaryUnlock { owner, name, request_id: None, token: None, keep };
        std::assert_matches!(self.execute(unlock), Outcome::Unlocked { .. });
        Ok(())
    }

    fn execute(&mut self, command: Command) -> Outcome {
        let outputs = self.apply(Batch { commands: vec![command], ..Batch::new(0) });
        let outcome = outputs.into_iter().find_map(|output| match output {
            Output::Outcome { outcome, .. } => Some(outcome),
            Output::Event(_) => None,
        });
        outcome.expect("each command has an outcome")
    }

    fn apply(&mut self, batch: Batch) -> Vec<Output> {
        let wall_ms = self.now.as_millisecond().cast_unsigned();
        self.table.begin(Batch { wall_ms, ..batch }).expect("a supported state machine version");
        let mut outputs = Vec::new();
        while !self.table.step(usize::MAX, &mut outputs) {}
        outputs
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

fn done(mark: &Contention) -> Done {
    let remaining = Duration::from_millis(mark.remaining_ms);
    let raftlock::Error::Done(mut done) = raftlock::Error::done("job", "host", remaining) else {
        unreachable!("that function creates this variant")
    };
    done.metadata = mark.metadata.iter().map(|(key, value)| (key.into(), value.into())).collect();
    done.last_run = Some(Duration::from_millis(mark.last_run_ms));
    *done
}

/// Triggers a nightly job at these times since 02:00 on 1 January, and returns how often it ran.
fn count_nightly_runs(triggers: impl IntoIterator<Item = (Duration, SignedDuration)>) -> usize {
    let mut cluster = Cluster::start("2027-01-01T00:00");
    let mut runs = 0;
    for (since_start, ahead) in triggers {
        cluster.advance_to(cluster.now.max(time("2027-01-01T02:00") + since_start - ahead));
        match cluster.trigger(NIGHTLY, ahead) {
            Trigger::Ran(_) => runs += 1,
            skipped => assert_eq!(skipped, SILENT),
        }
    }
    runs
}

#[test]
fn a_nightly_job_runs_once_a_day_however_it_is_triggered() {
    let count = |times: Vec<Duration>| {
        count_nightly_runs(times.into_iter().map(|time| (time, SignedDuration::ZERO)))
    };
    let days = || (0..30).map(|day| DAY * day);
    let mut random = StdRng::seed_from_u64(1);

    let late = days().enumerate().map(|(day, start)| start + HOUR * [0, 23][day % 2]);
    assert_eq!(count(late.collect()), 30);
    assert_eq!(count((0..30 * 24).map(|hour| HOUR * hour).collect()), 30);
    assert_eq!(count(days().map(|day| day + HOUR * random.random_range(0..12)).collect()), 30);
    let with_reboots = days().flat_map(|day| [day, day + MINUTE * random.random_range(0..1_400)]);
    assert_eq!(count(with_reboots.collect()), 30);

    let clocks = [10, 0, -10].map(SignedDuration::from_mins);
    assert_eq!(count_nightly_runs(days().flat_map(|day| clocks.map(|ahead| (day, ahead)))), 30);
}

#[test]
fn every_time_of_an_irregular_schedule_runs() {
    for schedule in
        ["0 2 * * 1-5", "0,5 2 * * *", "@monthly", "0 2 31 * *", "@yearly", "0 2 29 2 *"]
    {
        let mut cluster = Cluster::start("2027-01-01T00:00");
        for _ in 0..12 {
            let next = run_at(schedule, cluster.now).expect("it is valid").next_time();
            assert_eq!(cluster.trigger_at(&next, schedule), Trigger::Ran(next), "{schedule}");
            assert_eq!(cluster.trigger(schedule, SignedDuration::ZERO), SILENT, "{schedule}");
        }
    }
}

#[test]
fn the_first_call_runs_at_once_and_a_manual_run_cancels_nothing() {
    let mut cluster = Cluster::start("2027-01-01T00:00");
    assert_eq!(cluster.trigger_at("2027-01-01T15:00", NIGHTLY), ran("2027-01-01T02:00"));
    assert_eq!(cluster.trigger_at("2027-01-02T02:00", NIGHTLY), ran("2027-01-02T02:00"));
    assert_eq!(cluster.trigger_at("2027-01-02T15:00", NIGHTLY), SILENT);
    assert_eq!(cluster.trigger_at("2027-01-03T01:54", NIGHTLY), SILENT);
    assert_eq!(cluster.trigger_at("2027-01-03T01:56", NIGHTLY), ran("2027-01-03T02:00"));
}

#[test]
fn a_host_in_another_zone_fails_and_the_job_runs_once_a_day() {
    let mut cluster = Cluster::start("2027-01-01T00:00");
    for day in ["2027-01-01", "2027-01-02"] {
        let london = cluster.trigger_at(&format!("{day}T02:00"), "CRON_TZ=Europe/London 0 2 * * *");
        assert_eq!(london, ran(&format!("{day}T02:00")));
        let new_york =
            cluster.trigger_at(&format!("{day}T07:00"), "CRON_TZ=America/New_York 0 2 * * *");
        assert_eq!(new_york, FOREIGN);
    }
}

#[test]
fn a_new_schedule_fails_once_if_its_next_time_is_near() {
    let mut cluster = Cluster::start("2027-01-01T00:00");
    cluster.trigger_at("2027-01-01T02:00", NIGHTLY);
    assert_eq!(cluster.trigger_at("2027-01-01T04:00", "0 4 * * *"), FOREIGN);
    assert_eq!(cluster.trigger_at("2027-01-02T04:00", "0 4 * * *"), ran("2027-01-02T04:00"));

    let mut cluster = Cluster::start("2027-01-01T00:00");
    cluster.trigger_at("2027-01-01T02:00", NIGHTLY);
    assert_eq!(cluster.trigger_at("2027-01-02T04:00", "0 4 * * *"), ran("2027-01-02T04:00"));
}

#[test]
fn hosts_may_spell_the_names_in_another_case() {
    let mut cluster = Cluster::start("2027-01-01T00:00");
    cluster.trigger_at("2027-01-01T02:00", "0 2 * * mon-fri");
    assert_eq!(cluster.trigger_at("2027-01-01T02:00", "0 2 * * MON-FRI"), SILENT);
}

#[test]
fn a_fleet_can_switch_from_every_one_host_at_a_time() {
    let mut cluster = Cluster::start("2027-01-01T00:00");
    assert!(cluster.every_at("2027-01-01T01:59:58", DAY));
    assert_eq!(cluster.trigger_at("2027-01-01T02:00", NIGHTLY), SILENT);

    assert_eq!(cluster.trigger_at("2027-01-02T02:00", NIGHTLY), ran("2027-01-02T02:00"));
    assert!(!cluster.every_at("2027-01-02T02:00:01", DAY));

    assert!(cluster.every_at("2027-01-03T02:00:01", DAY));
    assert_eq!(cluster.trigger_at("2027-01-03T09:00", NIGHTLY), SILENT);
}

#[test]
fn the_mark_of_another_periodic_job_is_an_error() {
    for (started, period) in [("2027-01-01T02:00", 15 * MINUTE), ("2027-01-01T01:00", DAY)] {
        let mut cluster = Cluster::start("2027-01-01T00:00");
        assert!(cluster.every_at(started, period));
        assert_eq!(cluster.trigger_at("2027-01-01T02:00", NIGHTLY), FOREIGN);
    }
}

fn random_schedule(random: &mut StdRng) -> String {
    let fields: [&[&str]; 6] = [
        &["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago"],
        &["0", "30", "0,5", "*", "*/7", "15-20", "59"],
        &["*", "0", "2", "2,14", "1-3", "*/5", "23"],
        &["*", "*", "*", "1", "28-31", "L", "*/10"],
        &["*", "*", "*", "3,10", "4,9", "1-6"],
        &["*", "*", "*", "1-5", "0", "sat,sun"],
    ];
    let words = fields.map(|choices| *choices.choose(random).expect("it has choices"));
    format!("CRON_TZ={}", words.join(" "))
}

/// Shortly before the clocks change in one of the zones.
const STARTS: [&str; 6] = [
    "2027-03-14T05:00",
    "2027-03-27T23:00",
    "2027-04-03T13:00",
    "2027-09-05T02:00",
    "2027-10-30T23:00",
    "2027-11-07T04:00",
];

#[test]
fn each_triggered_time_of_a_random_schedule_runs_once() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let text = random_schedule(&mut random);
        let schedule = CronSchedule::parse(&text).expect("it is valid");
        let mut cluster = Cluster::start(STARTS.choose(&mut random).expect("there are some"));
        let start = cluster.now.to_zoned_datetime(schedule.zone.clone().expect("it has one"));

        let mut triggered = BTreeSet::new();
        let mut runs = Vec::new();
        let mut next = schedule.after(&start).expect("a date matches");
        for _ in 0..40 {
            let scheduled = next;
            next = schedule.after(&scheduled).expect("a date matches");

            // Up to three triggers, in the part of the interval that is not early for the next.
            let window = between(&scheduled, &next).mul_f64(0.74);
            let mut delays: Vec<Duration> = (0..random.random_range(0..=3))
                .map(|_| Duration::from_millis(random.random_range(0..millis(window))))
                .collect();
            delays.sort();

            for delay in delays {
                triggered.insert(scheduled.timestamp());
                cluster.advance_to(scheduled.timestamp() + delay);
                let ahead = SignedDuration::from_millis(random.random_range(0..500));
                match cluster.trigger(&text, ahead) {
                    Trigger::Ran(scheduled) => runs.push(time(&scheduled)),
                    skipped => assert_eq!(skipped, SILENT, "seed {seed}: {text}"),
                }
            }
        }
        assert_eq!(runs, Vec::from_iter(triggered), "seed {seed}: {text}");
    }
}
