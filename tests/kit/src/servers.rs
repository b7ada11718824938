//! A test cluster whose servers run as child processes.

use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raftlock::Client;
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::{StatusRequest, StatusResponse};

use crate::ports::FreePorts;
use crate::wait;

/// The timeout for a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A cluster of `raftlock` child processes that can be killed, paused and restarted. Dropping this
/// kills the servers and deletes their data, so keep it in a local variable rather than a `static`.
///
/// ```no_run
/// # async fn example() -> Result<(), raftlock::Error> {
/// let mut servers = raftlock_testing::Servers::start(3).await;
/// let client = servers.connect().await;
/// let guard = client.lock("payment:42").await?;
/// let leader = servers.leader().await;
/// servers.kill(leader);
/// assert!(guard.is_held());
/// # Ok(())
/// # }
/// ```
///
/// The `raftlock` binary must be in `PATH`, or `RAFTLOCK_PROGRAM` must be set to its path.
#[derive(Debug)]
pub struct Servers {
    children: Vec<Option<Child>>,
    ports: FreePorts,
    dir: tempfile::TempDir,
}

impl Servers {
    /// Bootstraps a cluster of `count` servers and waits until all of them are ready.
    ///
    /// # Panics
    /// If the binary is not found, a server exits, or no leader is elected within
    /// [`PATIENCE`](crate::PATIENCE).
    pub async fn start(count: usize) -> Servers {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let children = (0..count).map(|_| None).collect();
        let mut servers = Servers { children, ports: FreePorts::take(2 * count), dir };

        for at in 0..count {
            servers.restart(at);
        }

        for at in 0..count {
            wait::eventually("the server is ready", async || {
                servers.check(at);
                servers.status(at).await.filter(|status| status.ready)
            })
            .await;
        }
        servers
    }

    /// Restarts a server that is down.
    ///
    /// # Panics
    /// If the server is already running, or the binary is not found.
    pub fn restart(&mut self, at: usize) {
        assert!(self.children[at].is_none(), "the server is already running");

        let (listens, peers) = self.ports.addresses.split_at(self.children.len());
        let binary = std::env::var_os("RAFTLOCK_PROGRAM").unwrap_or_else(|| "raftlock".into());
        let mut command = Command::new(&binary);
        // `RAFTLOCK_*` environment variables are meant for the test's clients, and must not
        // configure the servers.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("RAFTLOCK_") {
                command.env_remove(name);
            }
        }

        command
            .args(["serve", "--allow-volatile-data", "--ballast=0", "--http-listen=127.0.0.1:0"])
            .arg(format!("--node-name=n{}", at + 1))
            .arg("--data-dir")
            .arg(self.dir.path().join(format!("n{}", at + 1)))
            .args([
                "--listen",
                &listens[at],
                "--peer-listen",
                &peers[at],
                "--seeds",
                &peers.join(","),
            ])
            .args(["--bootstrap-expect", &peers.len().to_string()]);

        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log(at))
            .expect("failed to open the log file");
        let started = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        self.children[at] = Some(started.unwrap_or_else(|error| {
            panic!(
                "cannot run {}: {error}; install raftlock or set RAFTLOCK_PROGRAM",
                binary.display()
            )
        }));
    }

    /// Simulates a crash by killing a server with SIGKILL.
    ///
    /// # Panics
    /// If the server is not running.
    pub fn kill(&mut self, at: usize) {
        let mut child = self.children[at].take().expect("the server is not running");
        child.kill().and_then(|()| child.wait()).expect("failed to kill the server");
    }

    /// Pauses a server with SIGSTOP, simulating a suspended virtual machine.
    ///
    /// # Panics
    /// If the server is not running.
    #[cfg(unix)]
    pub fn freeze(&self, at: usize) {
        self.signal(at, rustix::process::Signal::STOP);
    }

    /// Resumes a paused server.
    ///
    /// # Panics
    /// If the server is not running.
    #[cfg(unix)]
    pub fn thaw(&self, at: usize) {
        self.signal(at, rustix::process::Signal::CONT);
    }

    #[cfg(unix)]
    fn signal(&self, at: usize, signal: rustix::process::Signal) {
        let child = self.children[at].as_ref().expect("the server is not running");
        rustix::process::kill_process(rustix::process::Pid::from_child(child), signal)
            .expect("failed to signal the server");
    }

    /// Waits until a server reports that it is the leader, and returns its index.
    ///
    /// # Panics
    /// If this takes longer than [`PATIENCE`](crate::PATIENCE).
    pub async fn leader(&self) -> usize {
        wait::eventually("a leader is elected", async || {
            for at in 0..self.children.len() {
                let status = self.status(at).await;
                let is_leader = status.is_some_and(|status| {
                    status.ready && status.node.is_some_and(|node| node.role == "leader")
                });
                if is_leader {
                    return Some(at);
                }
            }
            None
        })
        .await
    }

    /// Returns a client configured with all servers as endpoints.
    ///
    /// # Panics
    /// If no server responds.
    pub async fn connect(&self) -> Client {
        Client::connect(self.endpoints()).await.expect("failed to connect to the cluster")
    }

    /// Returns all client addresses, in the format that [`Client::connect`] and
    /// `RAFTLOCK_ENDPOINTS` accept.
    pub fn endpoints(&self) -> String {
        self.ports.addresses[..self.children.len()].join(",")
    }

    /// Returns a server's status, or `None` if it does not respond.
    async fn status(&self, at: usize) -> Option<StatusResponse> {
        let target = ConnectTarget::named(&self.ports.addresses[at]);
        let asked = async {
            let connection = (ClientEnvironment::production().dial)(target.clone()).await.ok()?;
            let channel =
                raftlock::channel(connection, &target, None, STATUS_TIMEOUT).await.ok()?;
            Some(AdminClient::new(channel).status(StatusRequest {}).await.ok()?.into_inner())
        };
        tokio::time::timeout(STATUS_TIMEOUT, asked).await.ok()?
    }

    /// Panics if the server has exited unexpectedly.
    fn check(&mut self, at: usize) {
        let ended = self.children[at]
            .as_mut()
            .and_then(|child| child.try_wait().expect("failed to poll the server"));
        if let Some(status) = ended {
            panic!(
                "the server exited unexpectedly ({status}): {}",
                std::fs::read_to_string(self.log(at)).unwrap_or_default()
            );
        }
    }

    fn log(&self, at: usize) -> std::path::PathBuf {
        self.dir.path().join(format!("n{}.log", at + 1))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
