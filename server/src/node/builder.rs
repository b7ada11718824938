//! The builder for a server that is embedded in an application.
//!
//! The builder fills in a [`Config`], whose checks and defaults apply. Errors name the builder
//! method instead of the config field.

use std::path::PathBuf;
use std::time::Duration;

use crate::config::{Config, ConfigError, HttpListen, IssuerKeys};
use crate::node::{Environment, Node, NodeError};
use crate::system::host::host_name;

/// Configures a server embedded in your application. Create one with [`Node::builder`], then call
/// [`start`](NodeBuilder::start).
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// use raftlock_server::Node;
///
/// let node = Node::builder()
///     .bind("10.0.0.2:7946")
///     .tls("/etc/billing/raftlock")
///     .seeds(["10.0.0.1:7946"])
///     .data_dir("/var/lib/billing/raftlock")
///     .start()
///     .await?;
/// let client = node.client();
/// let guard = client.lock("payment:42").await?;
/// tokio::select! {
///     () = charge(guard.token()) => guard.release().await?,
///     why = guard.lost() => return Err(why.into()),
/// }
/// node.shutdown().await; // otherwise pending releases may be lost on exit
/// # Ok(())
/// # }
/// # async fn charge(_: raftlock::FencingToken) {}
/// ```
///
/// # Choosing seeds
///
/// Give the first server only itself as a seed, and it bootstraps a single-server cluster. Give
/// every other server one or more members as seeds. It joins their cluster, waiting for the cluster
/// if necessary, so you can start the servers in any order. A server that is already a member finds
/// its cluster again regardless of its seeds.
///
/// After the first server has started once, add other members to its seeds. Otherwise it cannot
/// rejoin after losing its disk, and bootstraps a second cluster if no member reaches it in time.
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until you call `start`"]
pub struct NodeBuilder {
    config: Config,
    name: Option<String>,
    environment: Environment,
}

impl Node {
    /// Returns a builder for a server embedded in your application.
    pub fn builder() -> NodeBuilder {
        let mut config = Config::new("", "");
        config.public_port = false;
        config.peer_listen.clear();
        NodeBuilder { config, name: None, environment: Environment::default() }
    }
}

impl NodeBuilder {
    /// Sets the `host:port` to listen on for other servers. Required. Port 0 picks a free port. An
    /// address that other hosts can reach requires [`tls`](NodeBuilder::tls) or
    /// [`insecure`](NodeBuilder::insecure).
    pub fn bind(mut self, address: impl Into<String>) -> NodeBuilder {
        self.config.peer_listen = address.into();
        self
    }

    /// Sets the address that other servers use to reach this server. Default: the `bind` address,
    /// with the host name instead of 0.0.0.0.
    pub fn bind_advertise(mut self, address: impl Into<String>) -> NodeBuilder {
        self.config.peer_advertise = Some(address.into());
        self
    }

    /// Sets the peer addresses of existing members, or this server's own address if it is the
    /// first. See [`NodeBuilder`].
    pub fn seeds<S: Into<String>>(mut self, seeds: impl IntoIterator<Item = S>) -> NodeBuilder {
        self.config.seeds = seeds.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the directory for the Raft log and votes. Required. It must be on a local disk and used
    /// by this server only. It contains the server's identity: never copy it or restore it from
    /// a backup.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> NodeBuilder {
        self.config.data_dir = dir.into();
        self
    }

    /// Sets the server's name, which is also the owner of its client's locks. Default: the host
    /// name and port.
    pub fn name(mut self, name: impl Into<String>) -> NodeBuilder {
        self.name = Some(name.into());
        self
    }

    /// Sets the cluster name. Servers with different cluster names never communicate.
    /// Default: `raftlock`.
    pub fn cluster_name(mut self, name: impl Into<String>) -> NodeBuilder {
        self.config.cluster_name = name.into();
        self
    }

    /// Opens a port for clients in other processes. Default: none.
    pub fn listen(mut self, address: impl Into<String>) -> NodeBuilder {
        self.config.listen = address.into();
        self.config.public_port = true;
        self
    }

    /// Sets the address that clients in other processes use to reach this server. Default: the
    /// `listen` address.
    pub fn listen_advertise(mut self, address: impl Into<String>) -> NodeBuilder {
        self.config.advertise = Some(address.into());
        self
    }

    /// Enables TLS for connections with other servers and with clients in other processes. The
    /// directory must contain `ca.crt`, `tls.crt`, `tls.key` and optionally `crl.pem`, as created
    /// by `raftlock cert`. You can replace the files without a restart.
    ///
    /// A server certificate grants full access to the cluster, so the embedding application has
    /// full access too.
    pub fn tls(mut self, dir: impl Into<PathBuf>) -> NodeBuilder {
        self.config.tls = Some(dir.into());
        self
    }

    /// Also accepts plaintext connections, and falls back to plaintext for servers that do not use
    /// TLS. Use this to migrate a running cluster to TLS one server at a time.
    pub fn tls_optional(mut self) -> NodeBuilder {
        self.config.tls_optional = true;
        self
    }

    /// Sets the ACL file for clients in other processes, if this server
    /// [listens](NodeBuilder::listen) for them. The embedding application always has full access,
    /// including through its own clients that use this server's certificate.
    pub fn auth(mut self, file: impl Into<PathBuf>) -> NodeBuilder {
        self.config.auth = Some(file.into());
        self
    }

    /// Accepts JWTs from this issuer, verified with the keys in its JWKS file. Call it once per
    /// issuer. Requires an [ACL file](NodeBuilder::auth), which maps each JWT to a principal.
    pub fn jwks(mut self, issuer: impl Into<String>, file: impl Into<PathBuf>) -> NodeBuilder {
        self.config.jwks.push(IssuerKeys { issuer: issuer.into(), file: file.into() });
        self
    }

    /// Makes this server lead only when no other server can. Use this for a tiebreaker in a
    /// distant region.
    pub fn last_resort_leader(mut self) -> NodeBuilder {
        self.config.last_resort_leader = true;
        self
    }

    /// Allows listening without TLS on addresses that other hosts can reach. Anyone who can connect
    /// to the [`bind`](NodeBuilder::bind) address then controls the cluster, so use this only on a
    /// trusted network.
    pub fn insecure(mut self) -> NodeBuilder {
        self.config.insecure = true;
        self
    }

    /// Opens a port for health probes and metrics: `/livez`, `/readyz` and `/metrics`.
    /// Default: none.
    pub fn http_listen(mut self, address: impl Into<String>) -> NodeBuilder {
        self.config.http_listen = HttpListen::At(address.into());
        self
    }

    /// Bootstraps the cluster together with the seeds once this many new servers are running. By
    /// default, the first server bootstraps the cluster alone.
    pub fn bootstrap_expect(mut self, servers: usize) -> NodeBuilder {
        self.config.bootstrap_expect = Some(servers);
        self
    }

    /// Sets the target number of voters in a cluster that this server bootstraps. Must be odd: 3
    /// voters tolerate one failure, 5 tolerate two. The default, 0, selects 5, or a larger
    /// `bootstrap_expect`.
    pub fn voters(mut self, voters: u32) -> NodeBuilder {
        self.config.voters = voters;
        self
    }

    /// Sets the TTL for locks that do not specify one, from 1 s to 24 h. Default: 30 s.
    pub fn default_ttl(mut self, ttl: Duration) -> NodeBuilder {
        self.config.default_ttl = ttl;
        self
    }

    /// Makes new grants use fencing tokens above this number, in a new or an existing cluster.
    pub fn token_floor(mut self, token: u64) -> NodeBuilder {
        self.config.token_floor = token;
        self
    }

    /// Sets how long to wait before bootstrapping a cluster, or before taking over after a split
    /// brain, so that the previous cluster's leases expire first. At most 24 h. Ignored on ordinary
    /// restarts. Default: no wait.
    pub fn grant_after(mut self, time: Duration) -> NodeBuilder {
        self.config.grant_after = time;
        self
    }

    /// Records the lock history in a file of about this size in the data directory.
    /// Default: disabled.
    pub fn history_bytes(mut self, bytes: u64) -> NodeBuilder {
        self.config.history_bytes = Some(bytes);
        self
    }

    /// Sets the heartbeat interval. Default: 60 ms.
    pub fn heartbeat(mut self, every: Duration) -> NodeBuilder {
        self.config.heartbeat = every;
        self
    }

    /// Sets the range of the randomized election timeout. `min` must be at least five heartbeats.
    /// Default: 300 ms to 600 ms.
    pub fn election_timeout(mut self, min: Duration, max: Duration) -> NodeBuilder {
        self.config.election_min = min;
        self.config.election_max = max;
        self
    }

    /// Takes a snapshot after this many bytes of log. Default: 64 MiB.
    pub fn snapshot_log_bytes(mut self, bytes: u64) -> NodeBuilder {
        self.config.snapshot_log_bytes = bytes;
        self
    }

    /// Sets the size of the ballast file, which reserves space that can be freed when the disk is
    /// full. 0 disables it. Default: 64 MiB.
    pub fn ballast_bytes(mut self, bytes: u64) -> NodeBuilder {
        self.config.ballast_bytes = bytes;
        self
    }

    /// Allows a data directory on a file system that loses its data on reboot, such as tmpfs. For
    /// tests and demos.
    pub fn allow_volatile_data(mut self, allow: bool) -> NodeBuilder {
        self.config.allow_volatile_data = allow;
        self
    }

    /// Replaces the operating system's network, clock and files, for simulations.
    #[doc(hidden)]
    pub fn environment(mut self, environment: Environment) -> NodeBuilder {
        self.environment = environment;
        self
    }

    /// Starts the server on its own threads. Use [`Node::ready`] to wait until the server has found
    /// its cluster and a leader; the client waits for that automatically.
    ///
    /// # Errors
    /// Returns [`NodeError::Config`] with the name of the builder method if a value is invalid, or
    /// another error if the disk or a port is unusable.
    ///
    /// # Cancel safety
    /// Dropping the future stops whatever has been started.
    pub async fn start(self) -> Result<Node, NodeError> {
        let config = self.config()?;
        let started = Node::start_on_its_own_runtime(config, self.environment).await;
        started.map_err(|error| match error {
            NodeError::Listen { field, address, source } => {
                NodeError::Listen { field: method(field), address, source }
            }
            other => other,
        })
    }

    fn config(&self) -> Result<Config, ConfigError> {
        let mut config = self.config.clone();
        let missing = |field| Err(ConfigError { field, problem: "is required".to_owned() });
        if config.peer_listen.is_empty() {
            return missing("bind");
        }
        if config.data_dir.as_os_str().is_empty() {
            return missing("data_dir");
        }

        // Several servers may run on one host: the port tells them apart.
        let port = config.peer_listen.rsplit_once(':').map_or("", |(_, port)| port);
        config.node_name = self.name.clone().unwrap_or_else(|| format!("{}-{port}", host_name()));
        config.host = Some(host_name());

        config.validate().map_err(|error| ConfigError { field: method(error.field), ..error })?;
        Ok(config)
    }
}

/// The name of the builder method that sets a config field.
fn method(field: &'static str) -> &'static str {
    match field {
        "node-name" => "name",
        "cluster-name" => "cluster_name",
        "peer-listen" => "bind",
        "peer-advertise" => "bind_advertise",
        "advertise" => "listen_advertise",
        "bootstrap-expect" => "bootstrap_expect",
        "default-ttl" => "default_ttl",
        "http-listen" => "http_listen",
        "tls-optional" => "tls_optional",
        "token-floor" => "token_floor",
        "grant-after" => "grant_after",
        "history" => "history_bytes",
        "snapshot-log-bytes" => "snapshot_log_bytes",
        "election-min" | "election-max" => "election_timeout",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> NodeBuilder {
        Node::builder().bind("127.0.0.1:7946").data_dir("data")
    }

    fn field(builder: NodeBuilder) -> &'static str {
        builder.config().expect_err("invalid").field
    }

    #[test]
    fn omitted_settings_have_defaults() {
        let config = good().config().expect("valid");
        assert_eq!(config.node_name, format!("{}-7946", host_name()));
        assert_eq!((config.peer_listen.as_str(), config.peer_advertise), ("127.0.0.1:7946", None));
        assert!(!config.public_port, "there is no port for clients unless one is asked for");
        let config = good().listen("127.0.0.1:0").config().expect("valid");
        assert!(config.public_port);
    }

    #[test]
    fn two_servers_on_one_host_get_different_default_names() {
        let name = |bind| good().bind(bind).config().expect("valid").node_name;
        assert_ne!(name("127.0.0.1:7946"), name("127.0.0.1:7947"));
    }

    #[test]
    fn an_error_names_the_method() {
        assert_eq!(field(Node::builder().data_dir("data")), "bind");
        assert_eq!(field(Node::builder().bind("127.0.0.1:7946")), "data_dir");
        assert_eq!(field(good().bind("nowhere")), "bind");
        assert_eq!(field(good().bind_advertise("host:0")), "bind_advertise");
        assert_eq!(field(good().bind("0.0.0.0:0")), "bind");
        assert_eq!(field(good().listen("nowhere")), "listen");
        assert_eq!(field(good().listen("0.0.0.0:0")), "listen");
        assert_eq!(field(good().listen("127.0.0.1:1").listen_advertise("x")), "listen_advertise");
        assert_eq!(field(good().bind("10.0.0.1:1")), "bind");
        assert_eq!(field(good().seeds(["x:y"])), "seeds");
        assert_eq!(field(good().name("a\nb")), "name");
        assert_eq!(field(good().cluster_name("")), "cluster_name");
        assert_eq!(field(good().bootstrap_expect(0)), "bootstrap_expect");
        assert_eq!(field(good().voters(2)), "voters");
        assert_eq!(field(good().default_ttl(Duration::ZERO)), "default_ttl");
        assert_eq!(field(good().token_floor(u64::MAX)), "token_floor");
        assert_eq!(field(good().grant_after(Duration::MAX)), "grant_after");
        assert_eq!(field(good().history_bytes(1)), "history_bytes");
        assert_eq!(field(good().snapshot_log_bytes(0)), "snapshot_log_bytes");
        assert_eq!(field(good().heartbeat(Duration::ZERO)), "heartbeat");
        let second = Duration::from_secs(1);
        assert_eq!(field(good().election_timeout(second, second)), "election_timeout");
    }

    #[test]
    fn a_wildcard_address_is_advertised_with_the_host_name() {
        let config =
            good().insecure().bind("0.0.0.0:7946").listen("0.0.0.0:50051").config().expect("valid");
        assert_eq!(config.without_wildcard(&config.peer_listen), format!("{}:7946", host_name()));
    }
}
