//! A gateway in the test's runtime, and a minimal Redis client.

use raftlock_redis::{Gateway, Settings};
use raftlock_testing::Cluster;
use raftlock_testing::wait::{eventually, soon};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
pub const RENEW: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0";

pub fn settings(cluster: &Cluster) -> Settings {
    let mut settings =
        Settings::new(cluster.configs.iter().map(|config| config.listen.clone()).collect());
    settings.listen = "127.0.0.1:0".to_owned();
    settings
}

/// Starts a gateway, and returns its loopback address.
pub async fn start(settings: Settings) -> String {
    raftlock_harness::cpu::reserve();
    let gateway = Gateway::bind(settings).await.expect("the gateway starts");
    let address = gateway.address().replace("0.0.0.0", "127.0.0.1");
    tokio::spawn(gateway.serve(std::future::pending()));
    address
}

/// One server, a gateway with the default settings, and a client.
pub async fn simple() -> (Cluster, String, Redis) {
    let cluster = Cluster::start(1).await;
    let address = start(settings(&cluster)).await;
    let redis = Redis::connect(&address).await;
    (cluster, address, redis)
}

pub fn request<W: AsRef<[u8]>>(words: &[W]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        request.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    request
}

/// The commands of a dialog, each with its expected reply.
fn exchanges(dialog: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = dialog.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.map(|line| line.split_once(" => ").expect("a command and its reply"))
}

fn assert_reply(command: &str, expected: &str, reply: &str) {
    let is_error = expected.starts_with('-') && expected.parse::<i64>().is_err();
    let matches = reply == expected || is_error && reply.starts_with(expected);
    assert!(matches, "{command} => {expected}, but got {reply}");
}

/// A Redis client that returns replies as text: `OK`, `-NOAUTH …`, `1`, `nil`, `"value"`,
/// `[1, nil]`, or `closed` at the end of the connection.
pub struct Redis(pub BufReader<TcpStream>);

impl Redis {
    pub async fn connect(address: &str) -> Redis {
        Redis(BufReader::new(TcpStream::connect(address).await.expect("the gateway listens")))
    }

    pub async fn write(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("the gateway reads");
    }

    pub async fn call<W: AsRef<[u8]>>(&mut self, words: &[W]) -> String {
        self.write(&request(words)).await;
        self.reply().await
    }

    /// Splits `line` at spaces, sends it as a command, and returns the reply.
    pub async fn ask(&mut self, line: &str) -> String {
        self.call(&line.split(' ').collect::<Vec<_>>()).await
    }

    /// Runs a script with `EVAL`. `rest` is the number of keys, the keys and the arguments,
    /// separated by spaces.
    pub async fn eval(&mut self, script: &str, rest: &str) -> String {
        self.call(&["EVAL", script].into_iter().chain(rest.split(' ')).collect::<Vec<_>>()).await
    }

    /// Like [`eval`](Self::eval), but retries if the script exceeds the gateway's execution budget.
    /// The budget includes wall time, so even a short script can exceed it on a busy machine. Such
    /// a run changes nothing.
    pub async fn eval_in_budget(&mut self, script: &str, rest: &str) -> String {
        let over_budget = ["-REFUSED the script exceeded", "-REFUSED too many long scripts"];
        eventually("the script stays within its budget", async || {
            Some(self.eval(script, rest).await)
                .filter(|reply| !over_budget.iter().any(|start| reply.starts_with(start)))
        })
        .await
    }

    pub async fn number(&mut self, line: &str) -> i64 {
        let reply = self.ask(line).await;
        reply.parse().unwrap_or_else(|_| panic!("{line}: {reply}"))
    }

    /// Checks lines of the form `COMMAND => REPLY`. An error needs to match only at its start.
    pub async fn check(&mut self, dialog: &str) {
        for (command, expected) in exchanges(dialog) {
            assert_reply(command, expected, &self.ask(command).await);
        }
    }

    /// Like [`check`](Self::check), but sends all commands in one write, so that even a stalled
    /// machine cannot delay one of them.
    pub async fn check_pipelined(&mut self, dialog: &str) {
        let encode = |(command, _): (&str, &str)| request(&command.split(' ').collect::<Vec<_>>());
        self.write(&exchanges(dialog).flat_map(encode).collect::<Vec<_>>()).await;

        for (command, expected) in exchanges(dialog) {
            assert_reply(command, expected, &self.reply().await);
        }
    }

    /// Sends a command that the gateway must reject with `NOLEADER`, and returns that error.
    pub async fn expect_no_leader(&mut self, words: &[&str]) -> String {
        self.write(&request(words)).await;
        let reply = self.any_reply().await;
        assert_starts(&reply, "-NOLEADER");
        reply
    }

    /// Fails on `NOLEADER`, which no test expects unless it calls
    /// [`expect_no_leader`](Self::expect_no_leader).
    pub async fn reply(&mut self) -> String {
        let reply = self.any_reply().await;
        assert!(!reply.starts_with("-NOLEADER"), "{reply}");
        reply
    }

    pub async fn any_reply(&mut self) -> String {
        let mut line = String::new();
        if !soon("a reply", self.0.read_line(&mut line)).await.is_ok_and(|count| count > 0) {
            return "closed".to_owned();
        }
        match line.trim_end().split_at(1) {
            ("_", _) | ("$", "-1") => "nil".to_owned(),
            ("+" | ":", text) => text.to_owned(),
            ("$", length) => {
                let mut bytes = vec![0; length.parse::<usize>().expect("a length") + 2];
                self.0.read_exact(&mut bytes).await.expect("a whole string");
                format!("\"{}\"", bytes[..bytes.len() - 2].escape_ascii())
            }
            (kind @ ("*" | "%"), count) => {
                let mut items = Vec::new();
                for _ in
                    0..count.parse::<usize>().expect("a count") * if kind == "%" { 2 } else { 1 }
                {
                    items.push(Box::pin(self.any_reply()).await);
                }
                format!("[{}]", items.join(", "))
            }
            _ => line.trim_end().to_owned(),
        }
    }
}

#[track_caller]
pub fn assert_starts(reply: &str, start: &str) {
    assert!(reply.starts_with(start), "expected {start}, got {reply}");
}
