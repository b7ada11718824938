//! Server configuration and its defaults.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use lock_table::Limits;
use raftlock::auth_token::is_this_machine;
use raftlock_proto::limits::{TTL_MAX, TTL_MIN};

/// The default client port.
pub const CLIENT_PORT: u16 = 50051;

/// The default peer port.
pub const PEER_PORT: u16 = 50052;

/// The default port for health probes and metrics.
pub const HTTP_PORT: u16 = 50053;

/// Where a server listens for health probes and metrics requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpListen {
    /// Do not open an HTTP port.
    Off,
    /// Listen on [`HTTP_PORT`] on localhost if that port is free, so that several servers can share
    /// a host.
    DefaultIfFree,
    /// Listen on this address. The server fails to start if the address is in use.
    At(String),
}

/// A server's configuration. Start with [`Config::new`] and override the fields you need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The server's name, shown in logs and in `raftlock members`. A replacement server may reuse
    /// its predecessor's name.
    pub node_name: String,
    /// The directory for the Raft log, vote and snapshots. It must be on a local disk and used by
    /// this server only. It contains the server's identity: never copy it or restore it from
    /// a backup.
    pub data_dir: PathBuf,
    /// Whether to open a client port. An embedded server does not need one to serve its
    /// own process.
    pub public_port: bool,
    /// The address to listen on for clients.
    pub listen: String,
    /// The address that clients use to reach this server, if different from `listen`.
    pub advertise: Option<String>,
    /// The address to listen on for other servers. Without TLS, anyone who can connect to it can
    /// control the whole cluster.
    pub peer_listen: String,
    /// The address that other servers use to reach this server, if different from `peer_listen`.
    pub peer_advertise: Option<String>,
    /// The host that replaces a wildcard, such as 0.0.0.0, in the addresses that this server
    /// advertises. With `None`, it is `node_name`.
    pub host: Option<String>,
    /// The HTTP port for `/livez`, `/readyz` and `/metrics`. It does not expose lock names.
    pub http_listen: HttpListen,
    /// The certificate directory, used for all ports: `ca.crt`, `tls.crt`, `tls.key` and optionally
    /// `crl.pem`, as created by `raftlock cert`. Clients need a certificate signed by a CA in
    /// `ca.crt`. The certificates of other servers must also contain the name
    /// `peer.CLUSTER.raftlock`. You can replace the files without a restart.
    pub tls: Option<PathBuf>,
    /// Also accept plaintext connections, and fall back to plaintext for servers that do not use
    /// TLS. Use this to migrate a running cluster to TLS one server at a time.
    pub tls_optional: bool,
    /// The ACL file, described in `docs/operations/authorization.md`. You can replace it without a
    /// restart. Without an ACL file, every client can use every lock.
    pub auth: Option<PathBuf>,
    /// The issuers whose JWTs the server verifies. Requires an ACL file, which maps each JWT to
    /// a principal.
    pub jwks: Vec<IssuerKeys>,
    /// Allow listening without TLS on addresses that other hosts can reach. Use this only on a
    /// trusted network.
    pub insecure: bool,
    /// The cluster name. Servers with different cluster names never communicate, so give each
    /// cluster a unique name.
    pub cluster_name: String,
    /// Peer addresses of the servers to bootstrap or join a cluster with. The list may include this
    /// server. A host name with several addresses stands for all of those servers, and is resolved
    /// again on each attempt.
    pub seeds: Vec<String>,
    /// The number of new servers that bootstrap the cluster together. If unset, a server whose
    /// seeds include other servers waits to join an existing cluster, and any other server
    /// bootstraps a single-server cluster. If one seed resolves to several servers, count all of
    /// them: DNS may not list them all yet.
    pub bootstrap_expect: Option<usize>,
    /// The target number of voters in a cluster that this server bootstraps. Must be odd: 3 voters
    /// tolerate one failure, 5 tolerate two. The default, 0, selects [`Config::default_voters`].
    pub voters: u32,
    /// Lead only when no other server can. Use this for a tiebreaker in a distant region.
    pub last_resort_leader: bool,
    /// The initial limits of a cluster that this server bootstraps. Limits are replicated, so an
    /// existing cluster keeps its own; change them with `raftlock limits`.
    pub limits: Limits,
    /// The TTL for unary lock requests that do not specify one.
    pub default_ttl: Duration,
    /// New grants get fencing tokens above this number. Set it above every fencing token that a
    /// previous cluster issued for the same resources. An existing cluster applies it when this
    /// server is the leader.
    pub token_floor: u64,
    /// How long to wait before bootstrapping a cluster, or before taking over from the other
    /// cluster after a split brain, so that the previous cluster's leases expire first. Zero
    /// disables takeover. Ignored on ordinary restarts.
    pub grant_after: Duration,
    /// The number of threads for Raft and client connections, from 1 to 256. The runtime that
    /// starts the server counts as the first one, and runs Raft. The others serve client
    /// connections. With 1, that runtime also serves the clients.
    pub threads: usize,
    /// Take a snapshot after this many bytes of log. Each entry counts as at least 1 KiB. Larger
    /// values slow down restarts; smaller values cause more disk writes.
    pub snapshot_log_bytes: u64,
    /// The heartbeat interval. It may be shorter than the round-trip time between servers.
    pub heartbeat: Duration,
    /// The minimum election timeout, at least five heartbeats. If the leader's host or network
    /// fails, failover takes 1.5 to 2 times the maximum election timeout. If only the leader's
    /// process exits, the followers elect a new leader immediately.
    pub election_min: Duration,
    /// The maximum election timeout. It must exceed half the fsync time, and also two round trips
    /// between servers plus one heartbeat interval.
    pub election_max: Duration,
    /// The size of the ballast file, which reserves space that can be freed when the disk is full.
    /// 0 disables it.
    pub ballast_bytes: u64,
    /// Automatically remove a member that has been dead for this long. A dead voter is replaced by
    /// a learner that has caught up. Choose a value well above the duration of any restart. With
    /// `None`, only operators remove members.
    pub remove_dead_after: Option<Duration>,
    /// Allow a data directory on a file system that loses its data on reboot. For tests and demos.
    pub allow_volatile_data: bool,
    /// Record the full lock history in a file of about this many bytes in `data_dir`. With `None`,
    /// the server keeps only the last 1,000 lost or revoked locks, in memory.
    pub history_bytes: Option<u64>,
    /// Enable gRPC reflection on the client port, for tools such as grpcurl.
    pub reflection: bool,
}

/// The public keys of one JWT issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuerKeys {
    /// The exact value of the `iss` claim.
    pub issuer: String,
    /// The issuer's JWKS file. You can replace it without a restart.
    pub file: PathBuf,
}

/// Parses `ISSUER=FILE`. OpenID Connect forbids a query in an issuer URL, so the first `=` is
/// the separator.
impl FromStr for IssuerKeys {
    type Err = String;

    fn from_str(text: &str) -> Result<IssuerKeys, String> {
        match text.split_once('=').map(|(issuer, file)| (issuer.trim(), file.trim())) {
            Some((issuer, file)) if !issuer.is_empty() && !file.is_empty() => {
                Ok(IssuerKeys { issuer: issuer.to_owned(), file: file.into() })
            }
            _ => Err(format!(
                "expected ISSUER=FILE, such as https://issuer.example.com=/etc/raftlock/jwks.json, got {text:?}"
            )),
        }
    }
}

/// The maximum number of members in a cluster. Every member pings every other member.
pub const MEMBERS_MAX: usize = 64;

/// The maximum number of voters. Every commit waits for a majority of them.
pub const VOTERS_MAX: u32 = 9;

/// The default number of voters in a new cluster. A cluster with fewer servers has fewer voters.
pub const VOTERS_DEFAULT: u32 = 5;

/// The upper bound of `threads`. Raft's single thread is the bottleneck long before this, so a
/// larger number is probably a typo.
const THREADS_MAX: usize = 256;

/// The default minimum election timeout.
const ELECTION_MIN: Duration = Duration::from_millis(300);

/// The lower bound of `remove_dead_after`, so that a member is not removed while it
/// merely restarts.
const REMOVE_DEAD_AFTER_MIN: Duration = Duration::from_secs(10);

/// The minimum size of the history file. The file is split into 16 partitions, and each needs room
/// for a useful number of rows.
const HISTORY_BYTES_MIN: u64 = 1 << 20;

/// An invalid configuration value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConfigError {
    /// The invalid setting, named like its command-line flag.
    pub field: &'static str,
    /// Why the value is invalid.
    pub problem: String,
}

impl Config {
    /// Returns the configuration of a single local server that stores its data in `data_dir`.
    pub fn new(node_name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Config {
        Config {
            node_name: node_name.into(),
            data_dir: data_dir.into(),
            public_port: true,
            listen: format!("127.0.0.1:{CLIENT_PORT}"),
            advertise: None,
            peer_listen: format!("127.0.0.1:{PEER_PORT}"),
            peer_advertise: None,
            host: None,
            http_listen: HttpListen::Off,
            tls: None,
            tls_optional: false,
            auth: None,
            jwks: Vec::new(),
            insecure: false,
            cluster_name: "raftlock".to_owned(),
            seeds: Vec::new(),
            bootstrap_expect: None,
            voters: 0,
            last_resort_leader: false,
            limits: Limits::standard(),
            default_ttl: Duration::from_secs(30),
            token_floor: 0,
            grant_after: Duration::ZERO,
            threads: 1,
            snapshot_log_bytes: 64 << 20,
            heartbeat: Duration::from_millis(60),
            election_min: ELECTION_MIN,
            election_max: Duration::from_millis(600),
            ballast_bytes: 64 << 20,
            remove_dead_after: None,
            allow_volatile_data: false,
            history_bytes: None,
            reflection: false,
        }
    }

    /// The number of voters for a user who has not chosen one: [`VOTERS_DEFAULT`], or as many as
    /// possible of a larger `bootstrap_expect`.
    pub fn default_voters(&self) -> u32 {
        let expected = self.bootstrap_expect.unwrap_or_default().min(VOTERS_MAX as usize) as u32;
        let servers = expected.max(VOTERS_DEFAULT);
        if servers % 2 == 1 { servers } else { servers - 1 }
    }

    /// The number of voters in a cluster that this server bootstraps.
    pub(crate) fn target_voters(&self) -> u32 {
        if self.voters == 0 { self.default_voters() } else { self.voters }
    }

    /// Validates the configuration. The error names the invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let wrong = |field, problem: String| Err(ConfigError { field, problem });

        let name = &self.node_name;
        if name.is_empty() || name.len() > 255 || name.chars().any(char::is_control) {
            return wrong("node-name", "must be 1 to 255 bytes, with no control characters".into());
        }
        if self.cluster_name.is_empty() || self.cluster_name.len() > 255 {
            return wrong("cluster-name", "must be 1 to 255 bytes".into());
        }

        let http = match &self.http_listen {
            HttpListen::At(address) => Some(("http-listen", address, true)),
            HttpListen::Off | HttpListen::DefaultIfFree => None,
        };
        let ports =
            [("listen", &self.listen, self.public_port), ("peer-listen", &self.peer_listen, true)];
        for (field, address, is_open) in ports.into_iter().chain(http) {
            if port_of(address).is_none() {
                return wrong(field, format!("expected HOST:PORT, got {address:?}"));
            }
            if is_open && !is_this_machine(address) && self.tls.is_none() && !self.insecure {
                let needs = "set `tls`, or set `insecure` if the network is trusted";
                return wrong(field, format!("{address} is reachable from other hosts: {needs}"));
            }
        }
        if self.tls_optional && self.tls.is_none() {
            return wrong("tls-optional", "requires `tls`".into());
        }

        let advertised = [("advertise", &self.advertise), ("peer-advertise", &self.peer_advertise)];
        let lacks_port = |address: &str| port_of(address).is_none_or(|port| port == 0);
        for (field, address) in advertised {
            if address.as_deref().is_some_and(lacks_port) {
                return wrong(
                    field,
                    "must be the HOST:PORT that other hosts connect to, with a nonzero port".into(),
                );
            }
        }

        if let Some(seed) = self.seeds.iter().find(|seed| port_of(&with_peer_port(seed)).is_none())
        {
            return wrong("seeds", format!("expected HOST or HOST:PORT, got {seed:?}"));
        }
        if let Some(expect) = self.bootstrap_expect {
            let seeds = self.seed_addresses().len();
            if expect == 0 || expect > MEMBERS_MAX {
                return wrong(
                    "bootstrap-expect",
                    format!("must be between 1 and {MEMBERS_MAX}, got {expect}"),
                );
            }
            if expect * 2 <= seeds {
                return wrong(
                    "bootstrap-expect",
                    format!("must be more than half of the {seeds} seeds, got {expect}"),
                );
            }
        }

        if self.target_voters().is_multiple_of(2) || self.voters > VOTERS_MAX {
            return wrong(
                "voters",
                format!("must be odd and at most {VOTERS_MAX}, got {}", self.voters),
            );
        }
        if self.remove_dead_after.is_some_and(|after| after < REMOVE_DEAD_AFTER_MIN) {
            return wrong(
                "remove-dead-after",
                "must be at least 10s, so that a restart does not remove a server".into(),
            );
        }

        if !(TTL_MIN..=TTL_MAX).contains(&self.default_ttl) {
            return wrong(
                "default-ttl",
                format!("must be between 1s and 24h, got {:?}", self.default_ttl),
            );
        }
        if self.token_floor >= 1 << 62 {
            return wrong(
                "token-floor",
                format!("must be less than 2^62, got {}", self.token_floor),
            );
        }
        if self.grant_after > TTL_MAX {
            return wrong(
                "grant-after",
                format!(
                    "must be at most 24h (the longest possible lease), got {:?}",
                    self.grant_after
                ),
            );
        }

        if self.snapshot_log_bytes == 0 {
            return wrong("snapshot-log-bytes", "must be greater than 0".into());
        }
        if self.history_bytes.is_some_and(|bytes| bytes < HISTORY_BYTES_MIN) {
            return wrong("history", "must be at least 1MiB, or 0 to disable the history".into());
        }

        if self.heartbeat < Duration::from_millis(5) {
            return wrong("heartbeat", format!("must be at least 5ms, got {:?}", self.heartbeat));
        }
        if self.election_min < self.heartbeat * 5 {
            // Either setting could be at fault. Blame `election-min` only if the user changed it.
            let field =
                if self.election_min == ELECTION_MIN { "heartbeat" } else { "election-min" };
            let heartbeat = self.heartbeat;
            let election_min = self.election_min;
            let times = format!("heartbeat {heartbeat:?} and election-min {election_min:?}");
            return wrong(
                field,
                format!("election-min must be at least five heartbeats, got {times}"),
            );
        }
        if self.election_max <= self.election_min {
            return wrong(
                "election-max",
                format!(
                    "must be greater than election-min ({:?}), got {:?}",
                    self.election_min, self.election_max
                ),
            );
        }

        if !(1..=THREADS_MAX).contains(&self.threads) {
            let problem = format!("must be between 1 and {THREADS_MAX}, got {}", self.threads);
            return wrong("threads", problem);
        }

        if !self.jwks.is_empty() && self.auth.is_none() {
            let problem = "requires `auth`, because the ACL file maps each JWT to a principal";
            return wrong("jwks", problem.into());
        }
        let mut issuers = BTreeSet::new();
        if let Some(keys) = self.jwks.iter().find(|keys| !issuers.insert(&keys.issuer)) {
            let issuer = &keys.issuer;
            let problem =
                format!("issuer {issuer:?} is listed twice: put all of its keys in one file");
            return wrong("jwks", problem);
        }

        Ok(())
    }

    /// The address to advertise for a port that is bound to `listening`.
    pub(crate) fn without_wildcard(&self, listening: &str) -> String {
        match listening.rsplit_once(':') {
            Some(("0.0.0.0" | "[::]", port)) => {
                format!("{}:{port}", self.host.as_ref().unwrap_or(&self.node_name))
            }
            _ => listening.to_owned(),
        }
    }

    /// The seed addresses, with default ports added and duplicates removed.
    pub(crate) fn seed_addresses(&self) -> BTreeSet<String> {
        self.seeds.iter().map(|seed| with_peer_port(seed)).collect()
    }
}

/// Returns the name that every server certificate in a cluster must contain.
pub fn peer_certificate_name(cluster_name: &str) -> String {
    format!("peer.{cluster_name}.raftlock")
}

/// Returns the name that `raftlock cert` puts in a client certificate.
pub fn client_certificate_name(cluster_name: &str, client: &str) -> String {
    format!("raftlock://{cluster_name}/{client}")
}

/// The port of `HOST:PORT`.
pub(crate) fn port_of(address: &str) -> Option<u16> {
    let (host, port) = address.rsplit_once(':')?;
    // A host may contain colons only if it is an IPv6 address in brackets.
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() || (host.contains(':') && !is_bracketed) { None } else { port.parse().ok() }
}

/// Appends the default peer port to `seed`, unless it already has a port.
fn with_peer_port(seed: &str) -> String {
    // A colon alone does not imply a port, because IPv6 addresses contain colons.
    let has_port = seed.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port { seed.to_owned() } else { format!("{seed}:{PEER_PORT}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_needs_a_name_and_a_file() {
        let keys: IssuerKeys = " https://a.example.com = keys/a=b.json".parse().expect("valid");
        assert_eq!(
            keys,
            IssuerKeys { issuer: "https://a.example.com".into(), file: "keys/a=b.json".into() }
        );
        for invalid in ["jwks.json", "=jwks.json", "https://a.example.com="] {
            assert!(invalid.parse::<IssuerKeys>().expect_err(invalid).contains("ISSUER=FILE"));
        }
    }

    #[test]
    fn issuers_need_an_acl_file_and_are_listed_once() {
        let mut config = Config::new("n1", "data");
        config.jwks.push("a=1.json".parse().expect("valid"));
        assert!(config.validate().expect_err("no ACL file").problem.contains("`auth`"));
        config.auth = Some("auth.toml".into());
        assert_eq!(config.validate(), Ok(()));
        config.jwks.push("a=2.json".parse().expect("valid"));
        assert!(config.validate().expect_err("a duplicate").problem.contains("twice"));
    }

    #[test]
    fn a_wildcard_is_advertised_as_the_host_or_else_as_the_servers_name() {
        let mut config = Config::new("n1", "data");
        assert_eq!(config.without_wildcard("0.0.0.0:7000"), "n1:7000");
        config.host = Some("h1".into());
        assert_eq!(config.without_wildcard("[::]:7000"), "h1:7000");
        assert_eq!(config.without_wildcard("10.0.0.1:7000"), "10.0.0.1:7000");
    }

    #[test]
    fn the_client_side_limits_match_the_defaults_of_a_new_cluster() {
        use raftlock_proto::limits;
        let ours = Limits::standard();
        assert_eq!(ours.name_bytes_max, limits::NAME_BYTES_MAX as u64);
        assert_eq!(ours.owner_bytes_max, limits::OWNER_BYTES_MAX as u64);
        assert_eq!(ours.metadata_bytes_max, limits::METADATA_BYTES_MAX as u64);
        assert_eq!(ours.names_per_request_max, limits::NAMES_MAX as u64);
        assert_eq!(u128::from(ours.ttl_ms_min), limits::TTL_MIN.as_millis());
        assert_eq!(u128::from(ours.ttl_ms_max), limits::TTL_MAX.as_millis());
    }

    #[test]
    fn a_non_loopback_address_requires_tls_or_insecure() {
        let listen = |address: &str, insecure| {
            field_of(|c| (c.listen, c.insecure) = (address.to_owned(), insecure))
        };
        for address in ["127.0.0.2:1", "[::1]:1", "localhost:1", "LOCALHOST:1"] {
            assert_eq!(listen(address, false), None, "{address}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1", "n1:1"] {
            assert_eq!(
                (listen(address, false), listen(address, true)),
                (Some("listen"), None),
                "{address}"
            );
        }
        assert_eq!(field_of(|c| c.peer_listen = "n1:1".into()), Some("peer-listen"));
        assert_eq!(
            field_of(|c| c.http_listen = HttpListen::At("n1:1".into())),
            Some("http-listen")
        );
        assert_eq!(field_of(|c| (c.listen, c.tls) = ("n1:1".into(), Some("certs".into()))), None);
    }

    fn field_of(change: impl FnOnce(&mut Config)) -> Option<&'static str> {
        let mut config = Config::new("n1", "data");
        change(&mut config);
        config.validate().err().map(|error| error.field)
    }

    #[test]
    fn all_expected_servers_vote_unless_the_number_of_voters_is_set() {
        let expecting =
            |servers| Config { bootstrap_expect: Some(servers), ..Config::new("n1", "data") };
        let voters = [1, 3, 5, 6, 7, 8, 9, 64].map(|servers| expecting(servers).target_voters());
        assert_eq!(voters, [5, 5, 5, 5, 7, 7, 9, 9]);
        assert_eq!(Config { voters: 3, ..expecting(7) }.target_voters(), 3);
    }

    #[test]
    fn the_defaults_are_valid() {
        assert_eq!(field_of(|_| {}), None);
    }

    #[test]
    fn each_validation_error_names_its_field() {
        assert_eq!(field_of(|c| c.node_name.clear()), Some("node-name"));
        assert_eq!(field_of(|c| c.listen = "nowhere".into()), Some("listen"));
        assert_eq!(field_of(|c| c.advertise = Some("host:0".into())), Some("advertise"));
        assert_eq!(field_of(|c| c.election_min = c.heartbeat * 4), Some("election-min"));
        assert_eq!(field_of(|c| c.heartbeat = Duration::from_secs(60)), Some("heartbeat"));
        assert_eq!(field_of(|c| c.election_max = c.election_min), Some("election-max"));
        assert_eq!(field_of(|c| c.voters = 2), Some("voters"));
        assert_eq!(
            field_of(|c| c.remove_dead_after = Some(Duration::from_secs(9))),
            Some("remove-dead-after")
        );
        assert_eq!(field_of(|c| c.default_ttl = Duration::ZERO), Some("default-ttl"));
        assert_eq!(field_of(|c| c.token_floor = 1 << 62), Some("token-floor"));
    }

    #[test]
    fn bootstrap_expect_must_be_a_majority_of_the_seeds_to_prevent_split_brain() {
        let with = |seeds: usize, expect| {
            field_of(|c| {
                c.seeds = (0..seeds).map(|n| format!("n{n}:50052")).collect();
                c.bootstrap_expect = Some(expect);
            })
        };
        assert_eq!(with(4, 2), Some("bootstrap-expect"));
        assert_eq!(with(3, 2), None);
        assert_eq!(with(0, 0), Some("bootstrap-expect"));
    }

    #[test]
    fn bootstrap_expect_is_checked_against_the_number_of_distinct_seeds() {
        let with = |seeds: &[&str], expect| {
            field_of(|c| {
                c.seeds = seeds.iter().map(|seed| (*seed).to_owned()).collect();
                c.bootstrap_expect = Some(expect);
            })
        };
        let five = ["n1", "n2", "n3", "n4", "n5"];
        // Five servers with overlapping seed lists: each list is validated on its own.
        assert_eq!(with(&five, 3), None);
        assert_eq!(with(&five[..3], 3), None);
        assert_eq!(with(&five[2..], 2), None);
        assert_eq!(with(&five, 2), Some("bootstrap-expect"));
        assert_eq!(with(&["n1", "n2", "n3", "n4", "n5", "n6"], 3), Some("bootstrap-expect"));
        assert_eq!(with(&["n1", "n1:50052", "n2", "n3"], 2), None, "duplicate seeds count once");
    }

    #[test]
    fn a_seed_without_a_port_gets_the_peer_port() {
        assert_eq!(with_peer_port("node1"), "node1:50052");
        assert_eq!(with_peer_port("node1:7946"), "node1:7946");
        assert_eq!(with_peer_port("[::1]"), "[::1]:50052");
    }
}
