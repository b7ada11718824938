//! The infrastructure around a cluster: latency, DNS servers and a load balancer. Each runs in the harness's namespace, and is
//! removed when it is dropped.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::hosts::{BALANCER, CLIENT_PORT, DELAY_TABLE, DNS_SERVERS, Host, batch, run};
use super::nodes::{founders, signal_process};

/// What a scenario has set up.
#[derive(Default)]
pub(crate) struct Site {
    pub(crate) latency: Option<Latency>,
    pub(crate) dns: Option<Dns>,
    pub(crate) balancer: Option<Balancer>,
}

/// Delays every packet between a host and the proxies. Unlike the delays of the proxies, it also slows down TCP handshakes.
pub(crate) struct Latency {
    _delay_line: Daemon,
}

impl Latency {
    const DEVICE: &str = "delay";

    pub(crate) fn start(round_trip_ms: u32) -> anyhow::Result<Latency> {
        let mut python = Command::new("python3");
        let script = include_str!("../netlab/delay.py");
        python.args(["-c", script, Self::DEVICE, &(round_trip_ms / 2).to_string()]).stdout(Stdio::piped());
        let mut delay_line = Daemon::start(&mut python)?;
        let mut output = BufReader::new(delay_line.0.stdout.take().expect("it is piped"));
        ensure!(
            output.read_line(&mut String::new())? > 0,
            "the delay line did not start: it needs /dev/net/tun"
        );
        // The route disappears with the device, and the device with the process.
        batch(&[], &format!("route add default dev {} table {DELAY_TABLE}\n", Self::DEVICE))?;
        Ok(Latency { _delay_line: delay_line })
    }

    /// How many packets were delayed.
    pub(crate) fn packets(&self) -> anyhow::Result<u64> {
        let devices = std::fs::read_to_string("/proc/net/dev")?;
        let prefix = format!("{}:", Self::DEVICE);
        let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix(&prefix));
        let received = counters.and_then(|counters| counters.split_whitespace().nth(1));
        Ok(received.context("the delay line has exited")?.parse()?)
    }
}

/// Two DNS servers that know all nodes, and a resolv.conf with both. It has no options, so a dead server costs 5 s per lookup.
pub(crate) struct Dns {
    servers: Vec<Daemon>,
    log: PathBuf,
}

impl Dns {
    const RESOLV_CONF: &str = "/etc/resolv.conf";

    pub(crate) fn start(folder: &Path) -> anyhow::Result<Dns> {
        let log = folder.join("dns.log");
        let mut servers = Vec::new();
        for address in DNS_SERVERS {
            let mut dnsmasq = Command::new("dnsmasq");
            dnsmasq.args([
                "--no-daemon",
                "--conf-file=/dev/null",
                "--no-resolv",
                "--no-hosts",
                "--local=/#/",
            ]);
            dnsmasq.args(["--log-queries", "--bind-interfaces", &format!("--listen-address={address}")]);
            dnsmasq.args(
                Host::nodes().map(|host| format!("--host-record={},{}", host.dns_name(), host.shared())),
            );
            servers
                .push(Daemon::start(dnsmasq.stderr(File::options().create(true).append(true).open(&log)?))?);
        }
        let resolv_conf = folder.join("resolv.conf");
        std::fs::write(&resolv_conf, DNS_SERVERS.map(|address| format!("nameserver {address}\n")).concat())?;
        // The harness has its own mount namespace.
        run(Command::new("mount").arg("--bind").arg(&resolv_conf).arg(Self::RESOLV_CONF))?;
        Ok(Dns { servers, log })
    }

    /// Freezes the first `count` servers, and lets the others respond. A closed port would cost the resolver no time.
    pub(crate) fn silence(&self, count: usize) -> anyhow::Result<()> {
        self.servers.iter().enumerate().try_for_each(|(at, server)| {
            signal_process(server.0.id(), if at < count { Signal::STOP } else { Signal::CONT })
        })
    }

    pub(crate) fn queries(&self) -> anyhow::Result<u64> {
        count_in(&self.log, "query[")
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").args(["--lazy", Self::RESOLV_CONF]));
    }
}

/// HAProxy without health checks, in front of the founders. Clients cannot reach the nodes in any other way.
pub(crate) struct Balancer {
    _haproxy: Daemon,
    log: PathBuf,
}

impl Balancer {
    pub(crate) fn start(folder: &Path) -> anyhow::Result<Balancer> {
        let (config, log) = (folder.join("haproxy.conf"), folder.join("haproxy.log"));
        let mut text = format!(
            "global\n nbthread 1\n maxconn 1000\n log stderr format iso local0\n\
             listen raftlock\n bind {BALANCER}:{CLIENT_PORT}\n mode tcp\n log global\n balance roundrobin\n\
             timeout connect 2s\n timeout client 1h\n timeout server 1h\n"
        );
        for host in founders() {
            text += &format!(" server {} {}:{CLIENT_PORT}\n", host.name(), host.inside());
        }
        std::fs::write(&config, text)?;
        let haproxy = Daemon::start(
            Command::new("haproxy").args(["-db", "-f"]).arg(config).stderr(File::create(&log)?),
        )?;
        Self::firewall("add")?;
        Ok(Balancer { _haproxy: haproxy, log })
    }

    pub(crate) fn connections(&self) -> anyhow::Result<u64> {
        count_in(&self.log, "Connect from")
    }

    /// Adds or deletes the rules that drop packets from clients to nodes, whose addresses clients learn from responses.
    fn firewall(verb: &str) -> anyhow::Result<()> {
        let rule = |client: Host, node: Host| {
            format!("rule {verb} pref 100 from {} to {} blackhole\n", client.inside(), node.shared())
        };
        let rules = Host::clients().flat_map(|client| Host::nodes().map(move |node| rule(client, node)));
        batch(&[], &rules.collect::<String>())
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = Self::firewall("del");
    }
}

/// A process that is killed when this is dropped.
struct Daemon(Child);

impl Daemon {
    fn start(command: &mut Command) -> anyhow::Result<Daemon> {
        let started = command.stdin(Stdio::null()).spawn();
        let program = command.get_program().display();
        Ok(Daemon(started.with_context(|| format!("{program}: tests/faults/install installs it"))?))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn count_in(log: &Path, text: &str) -> anyhow::Result<u64> {
    Ok(std::fs::read_to_string(log)?.matches(text).count() as u64)
}
