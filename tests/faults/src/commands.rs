//! A chaos workload that runs `raftlock lock`, `renew` and `unlock`. These commands make unary
//! calls, so the server manages the wait for the lock instead of the SDK.

use std::path::Path;
use std::process::Stdio;
use std::slice::from_ref;
use std::time::Duration;

use super::app::App;
use super::messages::{ClientReport, now};

/// The TTL is short, because the lock stays held until it expires if the client is killed.
const TTL: Duration = Duration::from_secs(5);

/// The safety margin for clock drift: the client stops relying on a lease this long before
/// it expires.
const RESERVE: Duration = Duration::from_millis(100);

/// The timeout for one command. It exceeds the command's own wait time and request timeout.
const LIMIT: Duration = Duration::from_secs(30);

impl App {
    /// Builds a `raftlock` command with these arguments, and with this client's endpoints, name and
    /// certificates.
    pub(super) fn cli_command(&self, arguments: &[&str]) -> tokio::process::Command {
        let super::app::Args { binary, tls, endpoints, name, .. } = self.args();
        let mut command = tokio::process::Command::new(binary);
        command.args(tls.iter().flat_map(|dir| [Path::new("--tls"), dir]));
        command.args(arguments).args(["--endpoints", endpoints, "--id", name]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Waits for a lock, holds it for a moment, and releases it.
    pub(super) async fn lock_by_command(&mut self) {
        let name = self.some_lock();
        let ask = self.asks(from_ref(&name));
        let ttl = format!("{}s", TTL.as_secs());
        let lock = ["lock", &name, "--wait", "3s", "--ttl", &ttl];
        let Some(response) = self.run_json(&lock).await else { return };
        let token = response["fencing_token"].as_u64().unwrap_or_default();
        if response["success"] != true {
            return self.report(match response["done"] == true {
                true => {
                    let token = Some(token).filter(|token| *token != 0);
                    ClientReport::FoundDone { call: ask.call, name, token, asked: ask.asked }
                }
                false => {
                    ClientReport::Rejected { call: ask.call, names: vec![name], asked: ask.asked }
                }
            });
        }
        // The client cannot tell when during the wait the lease began. So it renews, and counts the
        // lease from before the renewal.
        let (renewed, token_text) = (now(), token.to_string());
        let renewal = self.run_json(&["renew", &name, "--token", &token_text, "--ttl", &ttl]).await;
        let left = |at: u64| (TTL - RESERVE).saturating_sub(Duration::from_nanos(at - renewed));
        if renewal.is_some_and(|response| response["success"] == true) && !left(now()).is_zero() {
            let hold = self.granted(vec![name.clone()], token, ask);
            self.count("locks taken by commands");
            tokio::time::sleep(Duration::from_millis(self.rng.u64(0..200))).await;
            let at = now();
            if left(at).is_zero() {
                return self
                    .report(ClientReport::Lost { hold, why: "its lease is over".to_owned() });
            }
            self.report_at(at, ClientReport::Held { hold, left: left(at).as_nanos() as u64 });
            self.report(ClientReport::Releasing { hold });
            if self.run_json(&["unlock", &name, "--token", &token_text]).await.is_some() {
                self.report(ClientReport::Released { hold });
            }
        }
    }

    /// Runs a command and parses its JSON output. Returns `None` if the command got no response
    /// from a server.
    async fn run_json(&self, arguments: &[&str]) -> Option<serde_json::Value> {
        let mut command = self.cli_command(arguments);
        command.arg("--json").stdout(Stdio::piped()).stderr(Stdio::piped());
        let ended = tokio::time::timeout(LIMIT, command.output()).await;
        let error = match ended {
            Ok(Ok(output)) => match serde_json::from_slice(&output.stdout) {
                Ok(response) => return Some(response),
                Err(_) => format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)),
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {LIMIT:?}"),
        };
        let what = format!("raftlock {}: {error}", arguments.join(" "));
        self.report(ClientReport::Failed { what, kind: "a failed command".to_owned() });
        None
    }
}
