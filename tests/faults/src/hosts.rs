//! The hosts of a chaos run. Each server and client runs in a network namespace that is connected
//! only to the namespace of the test harness.
//!
//! Host number `h` has the address `10.77.h.2`, and the harness's end of its link has `10.77.h.1`.
//! Each server also has a *shared* address, `10.77.0.h`, which the other hosts connect to. A proxy
//! of the harness listens there and forwards to the server. So all traffic between hosts goes
//! through the proxies, which recognize the sender by its address.
//!
//! The harness itself runs in its own namespaces for network, mounts and processes. The rest of the
//! machine is not affected, and the kernel removes everything if the harness is killed.

use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

pub(crate) const CLIENT_PORT: u16 = 50051;
pub(crate) const PEER_PORT: u16 = 50052;

/// The maximum numbers of servers and clients in a run.
pub(crate) const SERVERS: usize = 5;
pub(crate) const CLIENTS: usize = 6;

/// Hosts with this number or a higher one are clients.
const FIRST_CLIENT: u8 = 100;

/// The host of one server or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(u8);

impl Host {
    /// The server host with this zero-based index.
    pub fn server(at: usize) -> Host {
        Host(at as u8 + 1)
    }

    /// The client host with this zero-based index.
    pub fn client(at: usize) -> Host {
        Host(FIRST_CLIENT + at as u8)
    }

    /// All server hosts.
    pub(crate) fn servers() -> impl Iterator<Item = Host> {
        (0..SERVERS).map(Host::server)
    }

    /// All client hosts.
    pub(crate) fn clients() -> impl Iterator<Item = Host> {
        (0..CLIENTS).map(Host::client)
    }

    pub(crate) fn is_server(self) -> bool {
        self.0 < FIRST_CLIENT
    }

    /// The host's index among the servers, or among the clients.
    pub(crate) fn at(self) -> usize {
        usize::from(if self.is_server() { self.0 - 1 } else { self.0 - FIRST_CLIENT })
    }

    /// The name of the host and of its namespace, such as `n1` or `c1`.
    pub(crate) fn name(self) -> String {
        format!("{}{}", if self.is_server() { 'n' } else { 'c' }, self.at() + 1)
    }

    /// The host's address inside its own namespace.
    pub(crate) fn inside(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.0, 2)
    }

    /// The proxy address at which other hosts reach this host.
    pub(crate) fn shared(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, self.0)
    }

    /// The host that has this address.
    pub(crate) fn at_address(address: Ipv4Addr) -> Option<Host> {
        match address.octets() {
            [10, 77, host, 2] if host > 0 => Some(Host(host)),
            _ => None,
        }
    }

    /// Builds a command that runs on this host, with an empty stdin.
    pub(crate) fn command(self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(), program]).stdin(Stdio::null());
        command
    }
}

/// This environment variable marks a harness that already runs in its own namespaces.
const INSIDE: &str = "RAFTLOCK_CHAOS_INSIDE";

/// Re-executes the harness in its own namespaces, unless it already runs there. Then creates
/// the hosts.
///
/// # Errors
/// Fails without root privileges, or if `unshare`, `mount` or `ip` fails.
pub(crate) fn enter() -> anyhow::Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return make_hosts();
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "chaos needs root to create network namespaces and mounts"
    );
    let mut again = Command::new("unshare");
    again.args([
        "--net",
        "--mount",
        "--propagation",
        "private",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
    ]);
    again
        .arg(std::env::current_exe().context("the path of this binary")?)
        .args(std::env::args_os().skip(1));
    // `exec` keeps the process ID, so killing this process terminates the whole run.
    Err(again.env(INSIDE, "1").exec()).context("unshare, of util-linux")
}

fn make_hosts() -> anyhow::Result<()> {
    std::fs::create_dir_all("/run/netns").context("/run/netns")?;
    run(Command::new("mount").args(["-t", "tmpfs", "none", "/run/netns"]))?;
    let mut hub = String::from("link set lo up\n");
    for address in Host::servers().map(Host::shared) {
        hub += &format!("addr add {address}/32 dev lo\n");
    }
    for host in Host::servers().chain(Host::clients()) {
        let (name, number, inside) = (host.name(), host.0, host.inside());
        run(Command::new("ip").args(["netns", "add", &name]))?;
        hub += &format!("link add h{number} type veth peer name eth netns {name}\n");
        hub += &format!("addr add 10.77.{number}.1/24 dev h{number}\nlink set h{number} up\n");
        batch(&[], &hub)?;
        hub.clear();
        let own = format!(
            "link set lo up\naddr add {inside}/24 dev eth\nlink set eth up\nroute add default via 10.77.{number}.1\n"
        );
        batch(&["-n", &name], &own)?;
    }
    Ok(())
}

/// Runs `ip` with one command per line.
fn batch(options: &[&str], lines: &str) -> anyhow::Result<()> {
    let mut ip = Command::new("ip");
    let mut ip = ip
        .args(options)
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .context("ip, of iproute2")?;
    ip.stdin.take().expect("it is piped").write_all(lines.as_bytes())?;
    ensure!(ip.wait()?.success(), "ip rejected:\n{lines}");
    Ok(())
}

/// Runs a command, and fails unless it succeeds.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    if !output.status.success() {
        bail!(
            "{command:?} ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}
