//! Starts a local cluster for a benchmark, with fresh data in the current directory.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{SetLimit, StatusResponse};
use raftlock_testing::wires::FreePorts;
use tokio::process::{Child, Command};

use crate::args::target::Target;
use crate::commands::cluster::members;
use crate::commands::run::kill_with_parent;
use crate::os::scratch::{ScratchDir, free_ports};
use crate::output::failure::Failure;
use crate::rpc::calls;

/// How long the servers may take to start and elect a leader. This allows for a busy machine, and
/// for a restart that has to load ten million locks.
const READY_LIMIT: Duration = Duration::from_mins(2);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a server may take to shut down.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// A cluster on this machine. Dropping it kills its servers and deletes their data.
#[derive(Debug)]
pub struct SpawnedCluster {
    /// The connection settings for clients of this cluster.
    pub target: Target,
    servers: Vec<SpawnedServer>,
    // Declared after the servers, so that they are killed before their data is deleted.
    directory: ScratchDir,
    /// Keeps the ports reserved, so that a killed server can use them again.
    _ports: FreePorts,
}

#[derive(Debug)]
struct SpawnedServer {
    name: String,
    address: String,
    arguments: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
}

impl SpawnedCluster {
    /// Starts `count` servers with the flags in `settings` and the certificate directory of
    /// `target`. Waits until they are ready.
    pub async fn start(
        count: usize,
        settings: &[String],
        target: &Target,
    ) -> Result<SpawnedCluster, Failure> {
        let here = std::env::current_dir().map_err(|error| {
            Failure::Other(format!("cannot determine the current directory: {error}"))
        })?;
        let directory = ScratchDir::within(&here, "bench")?;
        let ports = free_ports(2 * count)?;
        let (clients, peers) = ports.addresses.split_at(count);

        let servers = (0..count).map(|at| {
            let name = format!("bench-{}", at + 1);
            let address = clients[at].clone();
            let data = directory.path().join(&name).display().to_string();
            let mut arguments = vec![
                "serve".to_owned(),
                format!("--node-name={name}"),
                format!("--data-dir={data}"),
                format!("--listen={address}"),
                format!("--peer-listen={}", peers[at]),
                "--http-listen=127.0.0.1:0".to_owned(),
                format!("--seeds={}", peers.join(",")),
                format!("--bootstrap-expect={count}"),
                "--cluster-name=bench".to_owned(),
                "--ballast=0".to_owned(),
            ];
            arguments.extend(
                target.tls.iter().map(|directory| format!("--tls={}", directory.display())),
            );
            arguments.extend(settings.iter().cloned());
            let log = directory.path().join(format!("{name}.log"));
            SpawnedServer { name, address, arguments, log, child: None }
        });
        let servers = servers.collect();

        let target = target.with(clients.to_vec());
        let mut local = SpawnedCluster { target, servers, directory, _ports: ports };
        for at in 0..count {
            local.begin(at)?;
        }
        local.ready().await?;

        // Remove the memory limit, so that the locks of the largest benchmarks fit.
        let limit = SetLimit { name: "table_bytes_max".to_owned(), value: u64::MAX };
        members::request_change(Change::Limit(limit), false, &local.target).await?;
        Ok(local)
    }

    /// Starts a server that is down.
    pub fn begin(&mut self, at: usize) -> Result<(), Failure> {
        let server = &mut self.servers[at];
        let failed = |error: std::io::Error| Failure::Other(format!("{}: {error}", server.name));
        let program = std::env::current_exe().map_err(failed)?;
        let log =
            std::fs::File::options().create(true).append(true).open(&server.log).map_err(failed)?;

        let mut command = Command::new(program);
        command.args(&server.arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);

        // The servers must not inherit the variables that configure the benchmark.
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            if name.starts_with("RAFTLOCK_")
                || ["NODE_ID", "CLUSTER_NODES"].contains(&name.as_str())
            {
                command.env_remove(name);
            }
        }

        // The servers must exit with this process, even if it is killed.
        let parent = std::process::id();
        // SAFETY: `kill_with_parent` makes system calls that are safe after a fork, and
        // allocates nothing.
        unsafe { command.pre_exec(move || kill_with_parent(parent)) };
        server.child = Some(command.kill_on_drop(true).spawn().map_err(failed)?);
        Ok(())
    }

    /// Waits until every running server is ready.
    pub async fn ready(&mut self) -> Result<(), Failure> {
        for at in 0..self.servers.len() {
            let waiting = async {
                loop {
                    let server = &mut self.servers[at];
                    let Some(child) = &mut server.child else { return Ok(()) };
                    if let Ok(Some(status)) = child.try_wait() {
                        let output = std::fs::read_to_string(&server.log).unwrap_or_default();
                        return Err(Failure::Other(format!(
                            "{} exited unexpectedly ({status}):\n{output}",
                            server.name
                        )));
                    }

                    let status = calls::status(&self.target, &server.address).await;
                    if status.is_ok_and(|status| status.ready) {
                        return Ok(());
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };

            let waited = tokio::time::timeout(READY_LIMIT, waiting).await;
            waited.unwrap_or_else(|_| {
                Err(Failure::NoLeader(
                    "timed out waiting for the servers to elect a leader".to_owned(),
                ))
            })?;
        }
        Ok(())
    }

    /// The directory that contains the servers' data and logs.
    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// The process IDs of the running servers.
    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().filter_map(|server| server.child.as_ref()?.id()).collect()
    }

    /// The process ID of one server, if it is running.
    pub fn pid(&self, at: usize) -> Option<u32> {
        self.servers[at].child.as_ref()?.id()
    }

    /// Waits until a server reports that it is the leader, and returns its index.
    pub async fn leader(&self) -> Result<usize, Failure> {
        let looking = async {
            loop {
                for (at, server) in self.servers.iter().enumerate() {
                    if server.child.is_none() {
                        continue;
                    }
                    let status = calls::status(&self.target, &server.address).await;
                    if status.is_ok_and(|status| leads(&status)) {
                        return at;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let found = tokio::time::timeout(READY_LIMIT, looking).await;
        found.map_err(|_| {
            Failure::NoLeader("timed out waiting for the servers to elect a leader".to_owned())
        })
    }

    /// Kills a server with SIGKILL.
    pub async fn kill(&mut self, at: usize) -> Result<(), Failure> {
        let server = &mut self.servers[at];
        let Some(mut child) = server.child.take() else { return Ok(()) };
        child.kill().await.map_err(|error| Failure::Other(format!("{}: {error}", server.name)))
    }

    /// Stops all servers with SIGTERM.
    pub async fn stop(mut self) -> Result<(), Failure> {
        for server in &mut self.servers {
            let Some(mut child) = server.child.take() else { continue };
            let ended =
                |error: &dyn std::fmt::Display| Failure::Other(format!("{}: {error}", server.name));

            let pid = child.id().and_then(|pid| rustix::process::Pid::from_raw(pid as i32));
            if let Some(pid) = pid {
                rustix::process::kill_process(pid, rustix::process::Signal::TERM)
                    .map_err(|error| ended(&error))?;
            }

            let status = tokio::time::timeout(STOP_LIMIT, child.wait()).await;
            let status = status.map_err(|late| ended(&late))?.map_err(|error| ended(&error))?;
            if !status.success() {
                return Err(ended(&status));
            }
        }
        Ok(())
    }
}

/// Whether the server reports that it is the leader.
pub fn leads(status: &StatusResponse) -> bool {
    status.node.as_ref().is_some_and(|server| server.is_leader())
}
