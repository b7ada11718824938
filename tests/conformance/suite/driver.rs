//! Controls a driver: a small process that wraps the client under test. It reads commands from
//! stdin and prints results on stdout, each prefixed with a command ID. `README.md` in this
//! directory specifies the protocol.

use std::collections::{HashMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use raftlock::Client;
use raftlock_harness::cluster::{eventually, soon};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::support::Processes;

/// A running driver. Dropping it kills the process.
pub struct Driver {
    child: Child,
    /// Output lines and their arrival times. The channel is unbounded so that the reader never
    /// blocks, which would distort the times. Each command produces only a few lines.
    lines: mpsc::UnboundedReceiver<(String, Instant)>,
    unread: HashMap<String, VecDeque<(String, Instant)>>,
}

impl Driver {
    pub async fn start(endpoints: &str) -> Driver {
        Driver::with(endpoints, &[]).await
    }

    /// Starts the driver with environment variables from `README.md`, such as `DRIVER_TTL`.
    pub async fn configured(endpoints: &str, variables: &[(&str, &str)]) -> Driver {
        let variables: Vec<_> =
            variables.iter().map(|(name, value)| (*name, value.as_ref())).collect();
        Driver::with(endpoints, &variables).await
    }

    pub async fn with(endpoints: &str, variables: &[(&str, &std::path::Path)]) -> Driver {
        let driver =
            std::env::var("DRIVER").expect("DRIVER names a program: see tests/conformance/run");
        Driver::run(&driver, endpoints, variables).await
    }

    /// `driver` is a command line.
    pub async fn run(
        driver: &str,
        endpoints: &str,
        variables: &[(&str, &std::path::Path)],
    ) -> Driver {
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("exec {driver}")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        command.env("RAFTLOCK_ENDPOINTS", endpoints).envs(variables.iter().copied());
        let mut child = command.spawn().expect("it starts");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let (said, lines) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            stdout
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| said.send((line, Instant::now())))
        });
        let mut driver = Driver { child, lines, unread: HashMap::new() };
        let (version, _) = driver.says("-", "ready").await;
        if let Ok(expected) = std::env::var("RUNTIME_VERSION") {
            assert_eq!(
                version, expected,
                "the driver runs on another version than RUNTIME_VERSION"
            );
        }
        driver
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn tell(&mut self, id: &str, command: &str) {
        let stdin = self.child.stdin.as_mut().expect("open");
        stdin.write_all(format!("{id} {command}\n").as_bytes()).expect("it reads");
    }

    /// Asserts that the next line for `id` begins with `words`. Returns the rest of the line, and
    /// its arrival time.
    pub async fn says(&mut self, id: &str, words: &str) -> (String, Instant) {
        loop {
            if let Some((line, at)) = self.unread.get_mut(id).and_then(VecDeque::pop_front) {
                let rest = line
                    .strip_prefix(words)
                    .unwrap_or_else(|| panic!("{id}: {line:?}, not {words:?}"));
                return (rest.trim().to_owned(), at);
            }
            let next = soon(&format!("{id} says {words:?}"), self.lines.recv()).await;
            let (line, at) = next.expect("the driver runs");
            let (of, line) = line.split_once(' ').expect("an id, and more");
            self.unread.entry(of.to_owned()).or_default().push_back((line.to_owned(), at));
        }
    }

    /// The lines for `id` that arrived before the last line that was read.
    pub fn unread(&self, id: &str) -> Vec<&str> {
        self.unread.get(id).into_iter().flatten().map(|(line, _)| line.as_str()).collect()
    }

    /// Sends a command, asserts that the response begins with `words`, and returns the rest of
    /// the response.
    pub async fn ask(&mut self, id: &str, command: &str, words: &str) -> String {
        self.tell(id, command);
        self.says(id, words).await.0
    }

    /// Skips lines for `id` until one begins with these words. Returns the rest of that line.
    pub async fn eventually_says(&mut self, id: &str, words: &str) -> String {
        let said = async {
            loop {
                if let Some(rest) = self.says(id, "").await.0.strip_prefix(words) {
                    return rest.trim().to_owned();
                }
            }
        };
        soon(&format!("{id} says {words:?}"), said).await
    }

    /// Sends a command whose response must be `words` followed by a number, and returns the number.
    pub async fn number(&mut self, id: &str, command: &str, words: &str) -> u64 {
        self.ask(id, command, words).await.parse().expect("a number")
    }

    /// Reads the next line for `id`, which must be `word` followed by a fencing token, and returns
    /// the token.
    pub async fn token(&mut self, id: &str, word: &str) -> u64 {
        self.says(id, word).await.0.parse().expect("a token")
    }

    /// Acquires `count` locks, using each lock name as the command ID. Returns the names and
    /// fencing tokens.
    pub async fn hold(&mut self, count: usize, options: &str) -> Vec<(String, u64)> {
        let names: Vec<String> = (0..count).map(|number| format!("lock-{number}")).collect();
        let mut held = Vec::new();
        for names in names.chunks(50) {
            names.iter().for_each(|name| self.tell(name, &format!("lock {name} {options}")));
            for name in names {
                held.push((name.clone(), self.token(name, "held").await));
            }
        }
        held
    }

    /// Asserts that the client has reported no loss, and still considers each lock valid.
    pub async fn still_holds(&mut self, held: &[(String, u64)]) {
        for (name, _) in held {
            self.ask(name, "check", "valid").await;
        }
    }

    /// Lets concurrent tasks share the driver, until the test's runtime shuts down.
    pub fn share(mut self) -> SharedDriver {
        let (commands, mut received) =
            mpsc::unbounded_channel::<(String, String, oneshot::Sender<String>)>();
        tokio::spawn(async move {
            let mut waiting = HashMap::new();
            loop {
                tokio::select! {
                    Some((id, command, response)) = received.recv() => {
                        self.tell(&id, &command);
                        waiting.insert(id, response);
                    }
                    line = self.lines.recv() => {
                        let (line, _) = line.expect("the driver runs");
                        let (id, line) = line.split_once(' ').expect("an id, and more");
                        let response = waiting.remove(id).unwrap_or_else(|| panic!("{id} says {line:?}"));
                        let _ = response.send(line.to_owned());
                    }
                }
            }
        });
        SharedDriver(commands)
    }

    /// Closes stdin, and asserts that the driver closes its client and exits successfully.
    pub async fn end(mut self) {
        drop(self.child.stdin.take());
        self.exits().await;
    }

    /// Asserts that the driver exits successfully.
    pub async fn exits(mut self) {
        let status =
            eventually("the driver ends", async || self.child.try_wait().expect("ours")).await;
        assert!(status.success(), "{status}");
    }
}

#[derive(Clone)]
pub struct SharedDriver(mpsc::UnboundedSender<(String, String, oneshot::Sender<String>)>);

impl SharedDriver {
    /// Sends a command that prints one line, and returns that line.
    pub async fn ask(&self, id: &str, command: &str) -> String {
        let (response, line) = oneshot::channel();
        self.0.send((id.to_owned(), command.to_owned(), response)).expect("the driver runs");
        soon(&format!("{id} responds to {command:?}"), line).await.expect("the driver runs")
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Starts a cluster, a driver, and a Rust SDK client.
pub async fn start(servers: usize) -> (Processes, Driver, Client) {
    let cluster = Processes::start(servers, &[]).await;
    let (driver, sdk) = (Driver::start(&cluster.endpoints()).await, sdk(&cluster).await);
    (cluster, driver, sdk)
}

pub async fn sdk(cluster: &Processes) -> Client {
    Client::connect(cluster.endpoints()).await.expect("it serves")
}

/// Waits until the cluster has exactly `count` waiters.
pub async fn waiters(cluster: &Processes, count: usize) {
    let leader = cluster.leader().await;
    let are_there = async || (cluster.status(leader).await?.waiters == count as u64).then_some(());
    eventually(&format!("{count} wait"), are_there).await;
}
