//! A `raftlock redis` process on an address that it keeps across restarts.

use std::path::PathBuf;
use std::process::Stdio;

use raftlock_harness::wires::FreePorts;
use tempfile::NamedTempFile;

use crate::support::chosen_binary;
use crate::support::cli::{Running, clean_command};

pub struct GatewayProcess {
    pub binary: PathBuf,
    endpoints: String,
    port: FreePorts,
    /// The gateway's stderr, across all restarts.
    log: NamedTempFile,
    process: Option<Running>,
}

impl GatewayProcess {
    /// Creates the gateway without starting it.
    pub fn new(endpoints: &str) -> GatewayProcess {
        let log = NamedTempFile::new().expect("a log file");
        GatewayProcess {
            binary: chosen_binary(),
            endpoints: endpoints.to_owned(),
            port: FreePorts::take(1),
            log,
            process: None,
        }
    }

    pub fn address(&self) -> &str {
        &self.port.addresses[0]
    }

    /// Starts the process. It accepts connections once
    /// [`wait_until_listening`](Self::wait_until_listening) has returned.
    pub fn spawn(&mut self) {
        let mut command = clean_command(
            &self.binary,
            ["redis", "--listen", self.address(), "--endpoints", &self.endpoints],
        );
        command.stdout(Stdio::piped()).stderr(self.log.as_file().try_clone().expect("a log file"));
        self.process = Some(Running::printing(command));
    }

    pub fn wait_until_listening(&self) {
        self.process().line(|line| line.starts_with("listening on ").then_some(()));
    }

    pub fn process(&self) -> &Running {
        self.process.as_ref().expect("the gateway is running")
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log.path()).expect("the log is text")
    }
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- log of the gateway on {}\n{}", self.address(), self.log());
        }
    }
}
