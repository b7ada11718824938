//! Runs clusters of real `raftlock serve` processes, which tests can start, kill, freeze, resume
//! and shut down gracefully.

pub mod cli;
pub mod one_way_link;
pub mod run;
pub mod shifted_clock;
pub mod slow_fsync;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use raftlock::ServerChannel;
use raftlock::environment::{ClientEnvironment, ConnectTarget, Dial};
use raftlock::tls::{self, TlsDirectory, TlsFiles};
use raftlock_harness::cluster::{eventually, until};
use raftlock_harness::http::{ask, metric};
use raftlock_harness::released;
use raftlock_harness::wires::FreePorts;
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, MemberStatus, StatusRequest, StatusResponse};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::support::cli::{NEVER_STARVED, clean_command, finish, raftlock};

/// A cluster of server processes. Dropping it kills those that are still running.
pub struct Processes {
    pub servers: Vec<ServerProcess>,
    dir: tempfile::TempDir,
    /// Keeps the ports reserved while a server is down.
    ports: Vec<FreePorts>,
}

pub struct ServerProcess {
    pub name: String,
    pub listen: String,
    pub peer: String,
    pub data: PathBuf,
    pub args: Vec<String>,
    /// The binary to run. `None` means the binary under test.
    pub binary: Option<PathBuf>,
    /// The server's file descriptor limit. `None` inherits the test's limit.
    pub descriptors_max: Option<u32>,
    /// See [`Processes::start_starvable`].
    is_starvable: bool,
    /// Opens a connection to the server, with TLS if the server uses it.
    dial: Dial,
    child: Option<Child>,
    starts: usize,
}

/// The arguments that all test servers share.
pub const SERVE: [&str; 4] =
    ["serve", "--allow-volatile-data", "--ballast=0", "--http-listen=127.0.0.1:0"];

/// Long timeouts for tests that must have no election: on a busy machine, a heartbeat can be
/// delayed beyond the default timeout.
pub const CALM: &[&str] = &["--heartbeat=1s", "--election-min=20s", "--election-max=30s"];

/// For tests that transfer leadership or restart servers. A leader gives up a transfer if its
/// target has not caught up within `--election-max`, and on a busy machine a server that has just
/// restarted needs longer than the default.
pub const PATIENT: &[&str] = &["--heartbeat=300ms", "--election-min=3s", "--election-max=5s"];

impl Processes {
    /// Bootstraps a cluster of `count` servers with additional `flags`, and waits until all
    /// are ready.
    pub async fn start(count: usize, flags: &[&str]) -> Processes {
        let mut processes = Processes::of(count, flags);
        processes.spawn_all().await;
        processes
    }

    /// Like [`Processes::start`], with the binary of the previous release.
    pub async fn start_released(count: usize, flags: &[&str]) -> Processes {
        Processes::start_binary(count, flags, released::program()).await
    }

    /// Like [`Processes::start`], with another binary.
    pub async fn start_binary(count: usize, flags: &[&str], binary: PathBuf) -> Processes {
        let mut processes = Processes::of(count, flags);
        processes.servers.iter_mut().for_each(|server| server.binary = Some(binary.clone()));
        processes.spawn_all().await;
        processes
    }

    /// Like [`Processes::start_binary`], but the servers detect that they are starved of CPU time,
    /// as in production. Other test servers do not: on a busy machine, their leader would transfer
    /// leadership at any moment, and `health` would warn.
    pub async fn start_starvable(count: usize, binary: PathBuf) -> Processes {
        let mut processes = Processes::of(count, &[]);
        for server in &mut processes.servers {
            server.binary = Some(binary.clone());
            server.is_starvable = true;
        }
        processes.spawn_all().await;
        processes
    }

    /// Configures three servers, with the data of an archive that [`Processes::pack`] has created.
    pub fn unpack(archive: &Path, flags: &[&str]) -> Processes {
        let processes = Processes::of(3, flags);
        processes.tar("-xzf", archive, &[]);
        processes
    }

    /// Archives the data directories of all servers, which must be stopped.
    pub fn pack(&self, archive: &Path) {
        let names: Vec<&str> = self.servers.iter().map(|server| server.name.as_str()).collect();
        self.tar("-czf", archive, &names);
    }

    fn tar(&self, action: &str, archive: &Path, names: &[&str]) {
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(self.dir.path()).arg(action).arg(archive).args(names);
        finish(tar).exits(0);
    }

    /// Like [`Processes::start`], with TLS.
    pub async fn start_with_tls(count: usize, flags: &[&str]) -> Processes {
        let mut processes = Processes::of(count, flags);
        processes.certify("");
        for at in 0..count {
            processes.use_tls(at, &[]);
        }
        processes.spawn_all().await;
        processes
    }

    /// Configures a cluster without starting its servers.
    pub fn of(count: usize, flags: &[&str]) -> Processes {
        raftlock_harness::cpu::reserve();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ports = FreePorts::take(count * 2);
        let (peers, listens) = ports.addresses.split_at(count);
        let expect = count.to_string();
        let bootstrap = ["--seeds", &peers.join(","), "--bootstrap-expect", &expect];
        let flags = [&bootstrap, flags].concat();
        let servers = (0..count).map(|at| {
            let name = format!("n{}", at + 1);
            ServerProcess::new(name, &listens[at], &peers[at], dir.path(), &flags)
        });
        Processes { servers: servers.collect(), dir, ports: vec![ports] }
    }

    /// Configures one server without starting it. It has no flags for its seeds or name, so that a
    /// test can set them by any means.
    pub fn alone() -> Processes {
        let mut processes = Processes::of(1, &[]);
        let server = &mut processes.servers[0];
        server.args.truncate(
            server.args.iter().position(|arg| arg == "--node-name").expect("it has a name"),
        );
        processes
    }

    /// Starts all servers, and waits until they are ready.
    pub async fn spawn_all(&mut self) {
        for at in 0..self.servers.len() {
            self.spawn(at);
        }
        self.ready().await;
        // The first leader reports ready just before it commits the cluster's settings. Until then,
        // a server has no cluster data.
        for at in 0..self.servers.len() {
            let has_settings =
                async || self.status(at).await.filter(|status| !status.limits.is_empty());
            eventually("the server has applied the cluster's settings", has_settings).await;
        }
    }

    /// Creates certificates for all servers and one client. They and their CA go into the directory
    /// `self.tls(ca)`.
    pub fn certify(&self, ca: &str) {
        let names: Vec<&str> = self.servers.iter().map(|server| server.name.as_str()).collect();
        let mut cert = raftlock(["cert", "--node", &names.join(","), "--client", "client"]);
        cert.arg(self.tls(ca));
        let is_first = !self.tls(ca).join("ca.crt").exists();
        assert_eq!(finish(cert).exits(0).stderr.contains("a new CA"), is_first);
    }

    /// The certificate directory of a server or client, such as `n1` or `client`. An empty name
    /// gives the parent directory.
    pub fn tls(&self, name: &str) -> PathBuf {
        self.dir.path().join("tls").join(name)
    }

    /// Enables TLS and adds `flags`, effective from the server's next start.
    pub fn use_tls(&mut self, at: usize, flags: &[&str]) {
        let own = self.tls(&self.servers[at].name);
        let server = &mut self.servers[at];
        server.args.retain(|arg| !arg.starts_with("--tls"));
        server.args.push(format!("--tls={}", own.display()));
        server.args.extend(flags.iter().map(ToString::to_string));
        // Connect with the server's own certificate, because only server certificates may change
        // the cluster.
        let dir = TlsDirectory::open(&own, TlsFiles::client_config).expect("it was made");
        server.dial = tls::over(ClientEnvironment::production().dial, dir);
    }

    /// Connects to a server. Returns `None` if it is unreachable.
    pub async fn channel(&self, at: usize) -> Option<ServerChannel> {
        let server = &self.servers[at];
        let connection = (server.dial)(ConnectTarget::named(&server.listen)).await.ok()?;
        raftlock::channel(
            connection,
            &ConnectTarget::named(&server.listen),
            None,
            Duration::from_secs(10),
        )
        .await
        .ok()
    }

    /// Starts an additional server, which joins through the server `seed`. Returns its index.
    pub fn add(&mut self, seed: usize) -> usize {
        self.add_with(seed, &[])
    }

    /// Like [`Processes::add`], with additional `flags`.
    pub fn add_with(&mut self, seed: usize, flags: &[&str]) -> usize {
        let ports = FreePorts::take(2);
        let at = self.servers.len();
        let seed = self.servers[seed].peer.clone();
        let flags = [&["--seeds", &seed], flags].concat();
        let (peer, listen) = (&ports.addresses[0], &ports.addresses[1]);
        let server =
            ServerProcess::new(format!("n{}", at + 1), listen, peer, self.dir.path(), &flags);
        self.servers.push(server);
        self.ports.push(ports);
        self.spawn(at);
        at
    }

    /// Starts a server that is down.
    pub fn spawn(&mut self, at: usize) {
        self.spawn_with(at, |_| {});
    }

    /// Like [`Processes::spawn`], but `change` adds flags or environment variables for this start.
    pub fn spawn_with(&mut self, at: usize, change: impl FnOnce(&mut Command)) {
        let dir = self.dir.path().to_owned();
        let server = &mut self.servers[at];
        assert!(server.child.is_none(), "{} is up", server.name);
        server.starts += 1;
        let log = File::create(dir.join(format!("{}.{}.log", server.name, server.starts)))
            .expect("a log file");
        let mut command = match server.descriptors_max {
            None => clean_command(server.binary(), &server.args),
            Some(most) => {
                let mut shell = clean_command(
                    "sh".as_ref(),
                    ["-c", "ulimit -n \"$0\" && exec \"$@\"", &most.to_string()],
                );
                shell.arg(server.binary()).args(&server.args);
                shell
            }
        };
        // Set the thread count explicitly, because its default depends on the machine.
        command.env("RAFTLOCK_THREADS", std::env::var_os("SERVER_THREADS").unwrap_or("3".into()));
        if server.is_starvable {
            command.env_remove(NEVER_STARVED);
        }
        change(&mut command);
        let child = command
            .stdout(log.try_clone().expect("a log file"))
            .stderr(log)
            .spawn()
            .expect("raftlock starts");
        server.child = Some(child);
    }

    /// Kills a server with SIGKILL, and waits for it to exit.
    pub fn kill(&mut self, at: usize) {
        let mut child = self.servers[at].child.take().expect("it is up");
        child.kill().expect("ours");
        child.wait().expect("ours");
    }

    pub fn signal(&self, at: usize, signal: i32) {
        signal_process(self.pid(at), signal);
    }

    /// Sends SIGTERM, and returns the exit code.
    pub async fn terminate(&mut self, at: usize) -> Option<i32> {
        self.signal(at, libc::SIGTERM);
        let mut child = self.servers[at].child.take().expect("it is up");
        eventually("the server exits", async || child.try_wait().expect("ours")).await.code()
    }

    /// One step of a rolling upgrade or downgrade: restarts a server gracefully with another
    /// binary. `None` is the binary under test.
    pub async fn restart_with(&mut self, at: usize, binary: Option<PathBuf>) {
        assert_eq!(self.terminate(at).await, Some(0));
        self.servers[at].binary = binary;
        self.spawn(at);
        self.ready().await;
    }

    /// The exit code of a server, or `None` while it is running. `Some(None)` means that a signal
    /// terminated it.
    pub fn ended(&mut self, at: usize) -> Option<Option<i32>> {
        let child = self.servers[at].child.as_mut().expect("it was started");
        child.try_wait().expect("ours").map(|status| status.code())
    }

    pub fn pid(&self, at: usize) -> u32 {
        self.servers[at].child.as_ref().expect("it is up").id()
    }

    /// Waits until every running server is ready.
    pub async fn ready(&self) {
        for (at, _) in self.servers.iter().enumerate().filter(|(_, server)| server.child.is_some())
        {
            let ready = eventually("the server is ready", async || {
                self.status(at).await.filter(|status| status.ready)
            });
            ready.await;
        }
    }

    /// A server's status, or `None` if it does not respond within a second.
    pub async fn status(&self, at: usize) -> Option<StatusResponse> {
        let asked = async {
            let mut admin = AdminClient::new(self.channel(at).await?);
            Some(admin.status(StatusRequest {}).await.ok()?.into_inner())
        };
        tokio::time::timeout(Duration::from_secs(1), asked).await.ok()?
    }

    /// Waits until a server is ready and reports itself as the leader, and returns its index.
    pub async fn leader(&self) -> usize {
        eventually("there is a leader", async || {
            for at in 0..self.servers.len() {
                if self.servers[at].child.is_none() {
                    continue;
                }
                let Some(status) = self.status(at).await else { continue };
                if status.ready && status.node.is_some_and(|server| server.role == "leader") {
                    return Some(at);
                }
            }
            None
        })
        .await
    }

    /// Makes the leader transfer its leadership.
    pub async fn hand_over(&self, leader: usize) {
        let mut admin = AdminClient::new(self.channel(leader).await.expect("it serves"));
        let change = Some(Change::TransferLeader(String::new()));
        admin.change_members(ChangeMembersRequest { change, force: false }).await.expect("done");
    }

    pub fn endpoints(&self) -> String {
        let endpoints: Vec<&str> =
            self.servers.iter().map(|server| server.listen.as_str()).collect();
        endpoints.join(",")
    }

    /// Waits until the server `seen_by` reports exactly `voters` voters, including a live one
    /// called `name`.
    pub async fn until_voter(&self, seen_by: usize, name: &str, voters: usize) {
        eventually(&format!("{name} votes, one of {voters}"), async || {
            let members = self.status(seen_by).await?.members;
            let is_voter = |member: &&MemberStatus| member.role == "voter";
            let is_there =
                members.iter().filter(is_voter).any(|m| m.name == name && m.state == "alive");
            (is_there && members.iter().filter(is_voter).count() == voters).then_some(())
        })
        .await;
    }

    /// A server's HTTP address for probes and metrics, taken from its log.
    pub fn http(&self, at: usize) -> String {
        let log = self.log(at);
        let address = log.split_once("http=\"").and_then(|(_, rest)| rest.split_once('"'));
        address.unwrap_or_else(|| panic!("no address: {log}")).0.to_owned()
    }

    /// Sends a GET request to a server's HTTP port over TLS, without a client certificate.
    pub async fn get(&self, at: usize, path: &str) -> (u16, String) {
        let dir = self.ca_only();
        let config =
            TlsDirectory::open(dir.path(), TlsFiles::client_config).expect("a CA is enough");
        let mut config = (*config.current().await).clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let stream = Box::new(TcpStream::connect(self.http(at)).await.expect("it listens"));
        let name = ServerName::try_from("localhost").expect("a name");
        let stream = tls::connect(stream, Arc::new(config), name).await.expect("a handshake");
        ask(stream, "GET", path).await
    }

    /// How many sessions a server has expired as the leader. A waiting call counts as a session.
    /// Works only without TLS.
    pub async fn expired_sessions(&self, at: usize) -> u64 {
        metric(&self.http(at), "raftlock_session_ends_total{cause=\"expired\"}").await
    }

    /// A certificate directory that contains only `ca.crt`.
    pub fn ca_only(&self) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::copy(self.tls("client").join("ca.crt"), dir.path().join("ca.crt"))
            .expect("copied");
        dir
    }

    /// The log output of a server since its last start.
    pub fn log(&self, at: usize) -> String {
        self.log_of_start(at, self.servers[at].starts)
    }

    fn log_of_start(&self, at: usize, start: usize) -> String {
        let path = self.dir.path().join(format!("{}.{start}.log", self.servers[at].name));
        std::fs::read_to_string(path).unwrap_or_default()
    }

    /// Waits until some server has logged `text`. A separate thread writes the log, so a line can
    /// appear after the response.
    pub async fn until_logged(&self, text: &str) {
        let is_logged = || (0..self.servers.len()).any(|at| self.log(at).contains(text));
        eventually(&format!("a server logs {text:?}"), async || is_logged().then_some(())).await;
    }
}

impl ServerProcess {
    pub fn binary(&self) -> &Path {
        self.binary.as_deref().unwrap_or(Path::new(tested_binary()))
    }

    fn new(name: String, listen: &str, peer: &str, dir: &Path, flags: &[&str]) -> ServerProcess {
        let data = dir.join(&name);
        let own = [
            ("--listen", listen),
            ("--peer-listen", peer),
            ("--data-dir", data.to_str().expect("a path of ASCII letters")),
            ("--node-name", &name),
        ];
        let own = own.into_iter().flat_map(|(flag, value)| [flag, value]);
        let all = SERVE.into_iter().chain(own).chain(flags.iter().copied());
        let args = all.map(str::to_owned).collect();
        let (listen, peer) = (listen.to_owned(), peer.to_owned());
        let dial = ClientEnvironment::production().dial;
        ServerProcess {
            name,
            listen,
            peer,
            data,
            args,
            binary: None,
            descriptors_max: None,
            is_starvable: false,
            dial,
            child: None,
            starts: 0,
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for at in 0..self.servers.len() {
            if std::thread::panicking() {
                // The previous start's log shows what went wrong during a restart.
                let ServerProcess { name, starts, .. } = &self.servers[at];
                for start in starts.saturating_sub(1).max(1)..=*starts {
                    eprintln!("--- log of {name}, start {start}\n{}", self.log_of_start(at, start));
                }
            }
            if let Some(mut child) = self.servers[at].child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

/// Sends a signal to a process that the test started.
pub fn signal_process(pid: u32, signal: i32) {
    // SAFETY: kill takes two integers and touches no memory of ours; the pid is that of a child not
    // yet waited for.
    let sent = unsafe { libc::kill(pid as libc::pid_t, signal) };
    assert_eq!(sent, 0, "signal {signal} to process {pid}");
}

/// Waits until no thread of the process is runnable. It has then done everything that was due,
/// however busy the machine is.
pub fn until_idle(pid: i32) {
    // A thread's `status` file counts its context switches, so two equal readings show that no
    // thread ran in between.
    let threads = || -> String {
        let threads =
            std::fs::read_dir(format!("/proc/{pid}/task")).expect("it is not reaped").flatten();
        threads
            .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
            .collect()
    };
    until("the process is idle", || {
        let before = threads();
        !before.contains("State:\tR") && !before.contains("State:\tD") && threads() == before
    });
}

/// The CPU time that a process has used, in seconds.
pub fn cpu_seconds(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
    let fields: Vec<&str> =
        stat.rsplit(')').next().expect("a name in brackets").split_whitespace().collect();
    let ticks: u64 =
        fields[11..13].iter().map(|ticks| ticks.parse::<u64>().expect("a number")).sum();
    ticks as f64 / 100.0
}

/// The peak memory of the process, in bytes.
pub fn peak_memory(pid: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a VmHWM line");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") * 1024
}

/// The binary under test: the absolute path in `PACKAGED_PROGRAM`, or else the binary that
/// Cargo built.
pub fn tested_binary() -> &'static str {
    static PATH: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    PATH.get_or_init(|| {
        std::env::var("PACKAGED_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_raftlock").into())
    })
}

/// The binary in `RAFTLOCK_PROGRAM`, or else the one under test.
pub fn chosen_binary() -> PathBuf {
    std::env::var_os("RAFTLOCK_PROGRAM").map_or(tested_binary().into(), PathBuf::from)
}

/// Metadata at the size limit, with as many entries as two-letter keys allow.
pub fn largest_metadata() -> BTreeMap<String, String> {
    let letters = || ('a'..='z').chain('A'..='Z');
    letters()
        .flat_map(|a| letters().map(move |b| (format!("{a}{b}"), String::new())))
        .take(2_048)
        .collect()
}
