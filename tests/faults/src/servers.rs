//! Starts, kills and queries the server processes of a chaos run. Each runs the `raftlock` binary
//! on its own *host*, which is a network namespace. Traffic between hosts passes through proxies
//! that inject faults (`links.rs`).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use raftlock::ServerChannel;
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock::tls::{self, TlsDirectory, TlsFiles};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, StatusRequest, StatusResponse};
use rustix::process::{Pid, Signal, kill_process};

use super::hosts::{CLIENT_PORT, Host, PEER_PORT, run};

/// The number of servers that bootstrap the cluster.
pub(crate) const INITIAL_MEMBERS: usize = 3;

/// The default minimum election timeout.
pub(crate) const ELECTION: Duration = Duration::from_millis(300);

/// The timeout for any operation while there are no faults. It is generous, because many processes
/// share the machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The timeout for connecting to a server, and for a status request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The exit code of a server whose disk failed, or whose data directory belongs to a former member.
pub(crate) const DISK_FAILED: i32 = 74;

/// The exit code of a server whose disk was full. Such a server only needs a restart.
pub(crate) const DISK_FULL: i32 = 1;

/// The contents of the ACL file.
const ACL: &str = "[app]\nlock = [\"*\"]\nforce = [\"*\"]\n";

/// All servers of one cluster, including those that have not started yet.
pub(crate) struct Servers {
    binary: PathBuf,
    dir: PathBuf,
    tls: Option<Tls>,
    servers: Vec<Server>,
}

/// The certificates and the ACL file of a cluster with TLS.
pub(crate) struct Tls {
    /// The certificate directory of all servers.
    server: PathBuf,
    /// The certificate directory of all clients. Their principal may acquire and revoke any lock.
    pub(crate) client: PathBuf,
    /// The path of the ACL file.
    auth: PathBuf,
}

impl Tls {
    /// Generates the files in `dir`.
    pub(crate) fn new(binary: &Path, dir: &Path) -> anyhow::Result<Tls> {
        let dir = dir.join("tls");
        let addresses = Host::servers().flat_map(|host| [host.inside(), host.shared()]);
        let addresses: Vec<String> = addresses.map(|address| address.to_string()).collect();
        let mut cert = Command::new(binary);
        cert.arg("cert").arg(&dir).args([
            "--node",
            "node",
            "--also",
            &addresses.join(","),
            "--client",
            "app",
        ]);
        run(&mut cert)?;
        let tls =
            Tls { server: dir.join("node"), client: dir.join("app"), auth: dir.join("auth.toml") };
        std::fs::write(&tls.auth, ACL)?;
        Ok(tls)
    }
}

struct Server {
    host: Host,
    data: PathBuf,
    /// Environment variables in addition to the harness's own.
    environment: Vec<(String, String)>,
    /// The size of the server's ballast file, which reserves disk space.
    ballast: &'static str,
    child: Option<Child>,
    starts: usize,
}

impl Servers {
    /// Creates the servers without starting them.
    pub(crate) fn new(binary: &Path, dir: &Path, tls: Option<Tls>) -> Servers {
        let server = |host: Host| {
            let data = dir.join("data").join(host.name());
            Server { host, data, environment: Vec::new(), ballast: "0", child: None, starts: 0 }
        };
        Servers {
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            tls,
            servers: Host::servers().map(server).collect(),
        }
    }

    /// Limits how many new locks and sessions each server allows per second. Has no effect without
    /// an ACL file.
    pub(crate) fn limit_rate(&self, rate: u32) -> anyhow::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Ok(std::fs::write(&tls.auth, format!("{ACL}rate = {rate}\n"))?)
    }

    /// Sets environment variables for all later starts of a server.
    pub(crate) fn set_environment(&mut self, host: Host, environment: &[(&str, String)]) {
        let owned = environment.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
        self.servers[host.at()].environment = owned.collect();
    }

    /// Sets the size of the ballast file for all later starts of a server.
    pub(crate) fn set_ballast(&mut self, host: Host, ballast: &'static str) {
        self.servers[host.at()].ballast = ballast;
    }

    /// The data directory of a server.
    pub(crate) fn data(&self, host: Host) -> &Path {
        &self.servers[host.at()].data
    }

    /// Starts a server that is down.
    pub(crate) fn start(&mut self, host: Host) -> anyhow::Result<()> {
        let initial_members: Vec<String> =
            initial_members().map(|host| format!("{}:{PEER_PORT}", host.shared())).collect();
        let advertised = host.shared();
        let server = &mut self.servers[host.at()];
        ensure!(server.child.is_none(), "{} is up", host.name());
        std::fs::create_dir_all(&server.data)?;
        server.starts += 1;
        let log = File::create(log_file(&self.dir, host, server.starts))?;
        let mut command = host.command(self.binary.to_str().context("the path is not UTF-8")?);
        command
            .args(["serve", "--node-name", &host.name(), "--allow-volatile-data", "--threads=3"])
            .arg("--data-dir")
            .arg(&server.data);
        match &self.tls {
            Some(tls) => command.arg("--tls").arg(&tls.server).arg("--auth").arg(&tls.auth),
            None => command.arg("--insecure"),
        };
        command.args(["--listen", &format!("{}:{CLIENT_PORT}", host.inside())]);
        command.args(["--advertise", &format!("{advertised}:{CLIENT_PORT}")]);
        command.args(["--peer-listen", &format!("{}:{PEER_PORT}", host.inside())]);
        command.args(["--peer-advertise", &format!("{advertised}:{PEER_PORT}")]);
        command.args(["--seeds", &initial_members.join(","), "--ballast", server.ballast]);
        if host.at() < INITIAL_MEMBERS {
            command.args(["--bootstrap-expect", &INITIAL_MEMBERS.to_string()]);
        }
        command.envs(server.environment.iter().map(|(name, value)| (name, value)));
        let child =
            command.stdout(log.try_clone()?).stderr(log).spawn().context("ip, of iproute2")?;
        server.child = Some(child);
        Ok(())
    }

    /// Starts the initial members, and waits until they are ready.
    pub(crate) async fn bootstrap(&mut self) -> anyhow::Result<()> {
        initial_members().try_for_each(|host| self.start(host))?;
        self.ready().await
    }

    /// The hosts whose servers are up.
    pub(crate) fn up(&self) -> Vec<Host> {
        self.servers
            .iter()
            .filter(|server| server.child.is_some())
            .map(|server| server.host)
            .collect()
    }

    pub(crate) fn pid(&self, host: Host) -> anyhow::Result<u32> {
        let child = self.servers[host.at()].child.as_ref();
        Ok(child.with_context(|| format!("{} is down", host.name()))?.id())
    }

    /// Sends a signal to a server that is up.
    pub(crate) fn signal(&self, host: Host, signal: Signal) -> anyhow::Result<()> {
        signal_process(self.pid(host)?, signal)
    }

    /// Kills a server with `kill -9`, and waits for it to exit.
    pub(crate) fn kill(&mut self, host: Host) -> anyhow::Result<()> {
        self.signal(host, Signal::KILL)?;
        let mut child = self.servers[host.at()].child.take().expect("it had a process id");
        child.wait()?;
        Ok(())
    }

    /// Waits until a server has exited, by itself or after a signal. Returns its exit code.
    pub(crate) async fn wait_for_exit(
        &mut self,
        host: Host,
        limit: Duration,
    ) -> anyhow::Result<Option<i32>> {
        let child = self.servers[host.at()].child.as_mut().context("it is down")?;
        let ended = within(limit, async || child.try_wait().transpose()).await;
        let status =
            ended.with_context(|| format!("{} is still up after {limit:?}", host.name()))??;
        self.servers[host.at()].child = None;
        Ok(status.code())
    }

    /// Whether a server has exited by itself, and its exit code. The server counts as down from
    /// then on.
    pub(crate) fn has_ended(&mut self, host: Host) -> anyhow::Result<Option<Option<i32>>> {
        let server = &mut self.servers[host.at()];
        let Some(child) = &mut server.child else { return Ok(None) };
        let status = child.try_wait()?;
        if status.is_some() {
            server.child = None;
        }
        Ok(status.map(|status| status.code()))
    }

    /// Deletes the data of a server that is down.
    pub(crate) fn wipe(&self, host: Host) -> anyhow::Result<()> {
        let server = &self.servers[host.at()];
        ensure!(server.child.is_none(), "{} is up", host.name());
        for entry in std::fs::read_dir(&server.data)? {
            let path = entry?.path();
            if path.is_dir() { std::fs::remove_dir_all(path)? } else { std::fs::remove_file(path)? }
        }
        Ok(())
    }

    /// Connects directly, bypassing the proxies, and authenticates with the servers' certificate.
    async fn connect(&self, host: Host) -> anyhow::Result<ServerChannel> {
        connect(
            &format!("{}:{CLIENT_PORT}", host.inside()),
            self.tls.as_ref().map(|tls| tls.server.as_path()),
        )
        .await
    }

    /// Returns a server's status, or `None` if it does not respond. The request bypasses
    /// the proxies.
    pub(crate) async fn status(&self, host: Host) -> Option<StatusResponse> {
        let asked = async {
            let mut admin = AdminClient::new(self.connect(host).await.ok()?);
            Some(admin.status(StatusRequest {}).await.ok()?.into_inner())
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, asked).await.ok()?
    }

    /// The fencing token of an exclusive lock's holder, if there is one.
    pub(crate) async fn holder(&self, name: &str) -> anyhow::Result<Option<u64>> {
        let host = *self.up().first().context("no server is up")?;
        let mut server = RaftLockClient::new(self.connect(host).await?);
        let response = server
            .get_lock(GetLockRequest { resource_id: name.to_owned(), ..Default::default() })
            .await?
            .into_inner();
        // A lock that is marked done still lists its last holder, although it is no longer held.
        let holder = response.holders.first().filter(|holder| !holder.done);
        Ok(holder.map(|holder| holder.fencing_token))
    }

    /// Waits until every running server is ready.
    pub(crate) async fn ready(&self) -> anyhow::Result<()> {
        for host in self.up() {
            let ready =
                within(PATIENCE, async || self.status(host).await.filter(|status| status.ready))
                    .await;
            ready.with_context(|| format!("{} does not serve after {PATIENCE:?}", host.name()))?;
        }
        Ok(())
    }

    /// The server that reports itself as a ready leader.
    pub(crate) async fn leader(&self) -> anyhow::Result<Host> {
        let found = within(PATIENCE, async || {
            for host in self.up() {
                let Some(status) = self.status(host).await else { continue };
                if status.ready && status.node.is_some_and(|server| server.role == "leader") {
                    return Some(host);
                }
            }
            None
        });
        found.await.with_context(|| format!("no leader after {PATIENCE:?}"))
    }

    /// A server that is not the leader.
    pub(crate) async fn follower(&self) -> anyhow::Result<Host> {
        let leader = self.leader().await?;
        self.up().into_iter().find(|host| *host != leader).context("a follower")
    }

    /// Whether no session, lock or waiter exists, and all servers have applied the same entries.
    pub(crate) async fn is_quiet(&self) -> bool {
        let mut views = Vec::new();
        for host in self.up() {
            let Some(seen) = self.status(host).await else { return false };
            views.push((
                seen.applied_index,
                seen.last_token,
                seen.sessions,
                seen.locks,
                seen.waiters,
            ));
        }
        views.iter().all(|view| *view == (views[0].0, views[0].1, 0, 0, 0))
    }

    /// Runs a `raftlock` command against the cluster, and returns its output.
    pub(crate) async fn run_cli(&self, arguments: &[impl AsRef<str>]) -> anyhow::Result<String> {
        let endpoints: Vec<String> =
            self.up().iter().map(|host| format!("{}:{CLIENT_PORT}", host.inside())).collect();
        let mut command = tokio::process::Command::new(&self.binary);
        let arguments: Vec<&str> = arguments.iter().map(AsRef::as_ref).collect();
        command.args(self.tls.iter().flat_map(|tls| [Path::new("--tls"), &tls.server]));
        command.args(&arguments).args(["--endpoints", &endpoints.join(",")]).kill_on_drop(true);
        let output =
            tokio::time::timeout(PATIENCE, command.stdin(Stdio::null()).output()).await??;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!(
                "{arguments:?} ended with {}: {said}{}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(said)
    }

    /// Waits until exactly these servers are voters. Compares member IDs, because a server whose
    /// disk was replaced keeps its name but gets a new ID.
    pub(crate) async fn wait_for_voters(&self, hosts: &[Host]) -> anyhow::Result<()> {
        let all_vote = within(PATIENCE, async || {
            let leader = self.leader().await.ok()?;
            let members = self.status(leader).await?.members;
            let voters: Vec<_> = members.iter().filter(|member| member.role == "voter").collect();
            for host in hosts {
                let id = self.status(*host).await.filter(|seen| seen.ready)?.node?.id;
                voters
                    .iter()
                    .find(|member| member.id == id && (member.leader || member.state == "alive"))?;
            }
            (voters.len() == hosts.len()).then_some(())
        });
        if all_vote.await.is_none() {
            bail!("not the voters {hosts:?} after {PATIENCE:?}: {}", self.describe().await);
        }
        Ok(())
    }

    /// The status of every server, for error messages.
    pub(crate) async fn describe(&self) -> String {
        let mut summary = String::new();
        for server in &self.servers {
            let host = server.host;
            let said = match (&server.child, self.status(host).await) {
                (None, _) => continue,
                (Some(_), None) => "does not respond".to_owned(),
                (Some(_), Some(seen)) => format!(
                    "{} ready {} term {} applied {}/{}, {} sessions, {} locks, {} waiters, members {:?}",
                    seen.node.map(|server| server.role).unwrap_or_default(),
                    seen.ready,
                    seen.term,
                    seen.applied_index,
                    seen.last_log_index,
                    seen.sessions,
                    seen.locks,
                    seen.waiters,
                    seen.members
                        .iter()
                        .map(|m| (&*m.name, &*m.role, &*m.state))
                        .collect::<Vec<_>>()
                ),
            };
            summary += &format!("{}: {said}; ", host.name());
        }
        summary
    }

    /// The log output of a server since its last start.
    pub(crate) fn log(&self, host: Host) -> String {
        std::fs::read_to_string(log_file(&self.dir, host, self.servers[host.at()].starts))
            .unwrap_or_default()
    }

    /// Checks that no server has panicked since its first start.
    pub(crate) fn check_logs(&self) -> anyhow::Result<()> {
        for server in &self.servers {
            for start in 1..=server.starts {
                let file = log_file(&self.dir, server.host, start);
                let log =
                    std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
                if let Some(line) = log.lines().find(|line| line.contains("panicked")) {
                    bail!("{} panicked: {line}", server.host.name());
                }
            }
        }
        Ok(())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for host in self.up() {
            let _ = self.kill(host);
        }
    }
}

/// The hosts of the servers that bootstrap the cluster.
pub(crate) fn initial_members() -> impl Iterator<Item = Host> {
    Host::servers().take(INITIAL_MEMBERS)
}

fn log_file(dir: &Path, host: Host, start: usize) -> PathBuf {
    dir.join(format!("{}.{start}.log", host.name()))
}

/// Sends a signal to a child process that has not been reaped yet.
pub(crate) fn signal_process(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = Pid::from_raw(pid as i32).context("a process id")?;
    kill_process(pid, signal).with_context(|| format!("signal {signal:?} to process {pid:?}"))
}

/// Calls `poll` until it returns a value. Returns `None` once `limit` has elapsed.
pub(crate) async fn within<T>(
    limit: Duration,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> Option<T> {
    let until = tokio::time::Instant::now() + limit;
    loop {
        if let Some(seen) = poll().await {
            return Some(seen);
        }
        if tokio::time::Instant::now() >= until {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Connects to one server, with the certificates in `tls` if there are any.
pub(super) async fn connect(
    address: &str,
    tls: Option<&std::path::Path>,
) -> anyhow::Result<ServerChannel> {
    let mut dial = ClientEnvironment::production().dial;
    if let Some(directory) = tls {
        dial = tls::over(dial, TlsDirectory::open(directory, TlsFiles::client_config)?);
    }
    let target = ConnectTarget::named(address);
    let connection = tokio::time::timeout(RESPONSE_TIMEOUT, dial(target.clone())).await??;
    Ok(raftlock::channel(connection, &target, None, PATIENCE).await?)
}
