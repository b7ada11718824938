//! Runs the `simultaneous` example, which embeds a server, in three processes. One process acquires
//! the lock, and the next waiter takes over when the holder exits or is killed.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use jiff::{Unit, ZonedDateTime};

use crate::run;
use raftlock_testing::PATIENCE;
use raftlock_testing::wires::FreePorts;

/// How the three servers form a cluster.
#[derive(Clone, Copy, PartialEq)]
enum Formation {
    /// The first server's only seed is itself. The others join it.
    Joining,
    /// All servers bootstrap the cluster together.
    Together,
}

/// A line that a process printed.
struct Line {
    /// The index of the process, from 0.
    who: usize,
    text: String,
}

/// The three processes.
struct Terminals {
    processes: Vec<Option<Child>>,
    names: Vec<String>,
    /// The time at which all processes request the lock.
    start: ZonedDateTime,
    lines: Receiver<Line>,
    /// All lines so far, for the message of a failed test.
    transcript: Vec<String>,
    _ports: FreePorts,
}

impl Terminals {
    /// Starts the three processes in this order, with these additional flags.
    fn start(how: Formation, order: [usize; 3], flags: &[&str]) -> Terminals {
        let ports = FreePorts::take(3);
        let names = ports.addresses.clone();
        let start = (ZonedDateTime::now() + Duration::from_secs(5)).round(Unit::Second).unwrap();
        let (sender, lines) = channel();
        let mut terminals = Terminals {
            processes: vec![None, None, None],
            names,
            start,
            lines,
            transcript: Vec::new(),
            _ports: ports,
        };
        for who in order {
            let mut command = Command::new(run::built("simultaneous"));
            let seeds = match how {
                Formation::Joining => terminals.names[0].clone(),
                Formation::Together => terminals.names.join(","),
            };
            command
                .args([&terminals.names[who], &seeds, &terminals.start.strftime("%T").to_string()])
                .args(flags)
                .stdout(Stdio::piped());
            if how == Formation::Together {
                command.arg("--bootstrap-expect=3");
            }
            let mut process = command.spawn().expect("the example is built");
            let output = BufReader::new(process.stdout.take().expect("it is piped"));
            terminals.processes[who] = Some(process);
            read(who, output, sender.clone());
        }
        terminals
    }

    /// Waits for an output line for which `pick` returns a value.
    #[allow(clippy::disallowed_methods, reason = "the test measures its own timeout")]
    fn wait_for<T>(&mut self, what: &str, mut pick: impl FnMut(&Line) -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            let left = PATIENCE.saturating_sub(begun.elapsed());
            let Ok(line) = self.lines.recv_timeout(left) else {
                panic!("timed out: {what}; output:\n{}", self.transcript.join("\n"))
            };
            self.transcript.push(line.text.clone());
            if let Some(picked) = pick(&line) {
                return picked;
            }
        }
    }

    /// Waits until a process reports that it holds the lock. Returns the process and its token.
    fn winner(&mut self) -> (usize, u64) {
        self.wait_for("a process acquires the lock", |line| {
            let token = line
                .text
                .split("acquired example-key with fencing token ")
                .nth(1)?
                .split(' ')
                .next()?;
            Some((line.who, token.parse().expect("a token is a number")))
        })
    }

    /// The line may have been printed during an earlier wait.
    fn wait_for_line(&mut self, who: usize, part: &str) {
        let expected = format!("{} {part}", self.names[who]);
        if !self.transcript.iter().any(|text| text.starts_with(&expected)) {
            self.wait_for(part, |line| line.text.starts_with(&expected).then_some(()));
        }
    }

    /// Waits until process `who` reports exactly these waiters.
    fn wait_for_waiters(&mut self, who: usize, waiters: &[&str]) {
        self.wait_for("the others wait", |line| {
            let named = line.text.split("waiting: ").nth(1)?;
            let mut named: Vec<&str> = named.split(", ").collect();
            let mut waiters = waiters.to_vec();
            named.sort();
            waiters.sort();
            (line.who == who && named == waiters).then_some(())
        });
    }

    fn signal(&self, who: usize, signal: i32) {
        let id = self.processes[who].as_ref().expect("it runs").id();
        // SAFETY: `kill` touches no memory. The child has not been reaped, so its PID cannot have
        // been reused.
        assert_eq!(unsafe { libc::kill(i32::try_from(id).expect("an id"), signal) }, 0);
    }

    /// Sends SIGINT (Ctrl+C), and waits for the process to exit.
    fn leaves(&mut self, who: usize) {
        self.signal(who, libc::SIGINT);
        let ended = self.processes[who].take().expect("it runs").wait().expect("it ends");
        assert!(ended.success(), "{ended}; output:\n{}", self.transcript.join("\n"));
    }
}

impl Drop for Terminals {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().flatten() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn read(who: usize, output: impl BufRead + Send + 'static, sender: Sender<Line>) {
    std::thread::spawn(move || {
        for text in output.lines().map_while(Result::ok) {
            if sender.send(Line { who, text }).is_err() {
                return;
            }
        }
    });
}

/// One process acquires the lock, renews it, and exits. The TTL is longer than the test, so the
/// next waiter can get the lock only if it was released.
fn hands_over_on_exit(how: Formation, order: [usize; 3]) {
    let mut three = Terminals::start(how, order, &["--ttl=600", "--renew-after=3", "--every=1"]);
    let (winner, token) = three.winner();
    let others: Vec<usize> = (0..3).filter(|who| *who != winner).collect();
    let names = three.names.clone();
    three.wait_for_waiters(winner, &[&names[others[0]], &names[others[1]]]);
    three.wait_for_line(winner, "renewed example-key");

    three.leaves(winner);
    let (next, higher) = three.winner();
    assert!(next != winner && higher > token);

    // The third process is still waiting, and acquires the lock last.
    let last = 3 - winner - next;
    three.wait_for_waiters(next, &[&names[last]]);
    three.leaves(next);
    let (third, highest) = three.winner();
    assert!(third == last && highest > higher);
    three.leaves(last);
}

/// One process acquires the lock and is killed. The next waiter gets the lock when the lease
/// expires, and not earlier.
fn expires_after_a_kill(how: Formation) {
    let ttl = Duration::from_secs(6);
    let mut three =
        Terminals::start(how, [0, 1, 2], &["--ttl=6", "--renew-after=3600", "--every=1"]);
    let (winner, token) = three.winner();
    let names = three.names.clone();
    let others: Vec<&str> =
        (0..3).filter(|who| *who != winner).map(|who| names[who].as_str()).collect();
    three.wait_for_waiters(winner, &others);
    three.signal(winner, libc::SIGKILL);
    let (next, higher) = three.winner();
    let waited = Duration::try_from(ZonedDateTime::now().duration_since(&three.start))
        .expect("they have started");
    assert!(next != winner && higher > token);
    assert!(waited > ttl, "{waited:?}: a lease never ends early");
}

#[test]
fn after_a_joint_bootstrap_the_lock_is_handed_over_on_exit() {
    hands_over_on_exit(Formation::Together, [0, 1, 2]);
}

#[test]
fn after_a_joint_bootstrap_a_killed_holders_lock_expires() {
    expires_after_a_kill(Formation::Together);
}

#[test]
fn after_joining_a_seed_the_lock_is_handed_over_on_exit() {
    hands_over_on_exit(Formation::Joining, [0, 1, 2]);
}

#[test]
fn a_joining_server_may_start_before_its_seed() {
    hands_over_on_exit(Formation::Joining, [1, 0, 2]);
}

#[test]
fn after_joining_a_seed_a_killed_holders_lock_expires() {
    expires_after_a_kill(Formation::Joining);
}

#[test]
fn a_start_time_in_the_past_means_tomorrow() {
    let ports = FreePorts::take(1);
    let address = ports.addresses[0].as_str();
    let earlier = (ZonedDateTime::now() - Duration::from_secs(300)).strftime("%T").to_string();
    let mut command = Command::new(run::built("simultaneous"));
    let mut process =
        command.args([address, address, &earlier]).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
    let waits = lines
        .filter_map(|line| line.split("starting in ").nth(1)?.split(' ').next()?.parse().ok())
        .next();
    process.kill().and_then(|()| process.wait()).unwrap();
    // Daylight saving time may begin or end meanwhile.
    assert!(waits.is_some_and(|seconds| (22 * 3600..25 * 3600).contains(&seconds)), "{waits:?}");
}

#[test]
fn a_wrong_address_is_a_usage_error() {
    let ended = run::example("simultaneous", &["nowhere", "127.0.0.1:7946", "12:00"]);
    assert_eq!(ended.code, Some(2), "{}", ended.output);
    assert!(ended.output.contains("bind"), "{}", ended.output);
}
