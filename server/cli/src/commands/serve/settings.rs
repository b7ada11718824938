//! The settings of `raftlock serve`, and how they become a server's configuration.
//!
//! The sources, from lowest to highest precedence: defaults, the `--config` file, `NODE_ID` and
//! `CLUSTER_NODES` (`compose_env.rs`), `RAFTLOCK_*` variables, flags. The server library validates
//! the merged result, and its errors name the flag.

use std::any::TypeId;
use std::path::PathBuf;
use std::time::Duration;

use clap::Arg;
use raftlock_server::config::{Config, ConfigError, HttpListen};
use serde::{Deserialize, Deserializer};

use super::compose_env::{self, ComposeEnv};
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::logging::LogFormat;

/// Settings from one source. `None` defers to a source of lower precedence.
#[derive(Debug, Default, clap::Args, Deserialize)]
#[command(mut_args = with_optional_boolean)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct ServeSettings {
    /// Name of this server in logs and in `raftlock members`. Default: the host name.
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Data directory. Must be on a local disk, and must not be shared with another server.
    /// Default: ./raftlock-data if it exists. Otherwise, a server with the default --listen and no
    /// --seeds uses ~/.local/state/raftlock, and any other server needs this flag.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address to listen on for client traffic. Default: 127.0.0.1:50051.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Address at which clients reach this server. Default: the --listen address, with 0.0.0.0
    /// replaced by the host name.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Address to listen on for traffic from other servers. Default: 127.0.0.1:50052.
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<String>,
    /// Address at which other servers reach this server. Default: the --peer-listen address, with
    /// 0.0.0.0 replaced by the host name.
    #[arg(long, value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
    /// Address to listen on for health checks (/livez, /readyz) and Prometheus metrics (/metrics).
    /// Default: 127.0.0.1:50053, if that port is free.
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,
    /// Enable TLS on all ports, using this certificate directory: ca.crt, tls.crt and tls.key, as
    /// created by `raftlock cert`, and optionally crl.pem. Clients need a certificate too (mTLS),
    /// except for health checks and metrics. Changed files are reloaded within seconds, without
    /// a restart.
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Also accept plaintext connections, to migrate a running cluster to TLS. Requires --tls.
    #[arg(long)]
    tls_optional: Option<bool>,
    /// ACL file that defines each principal's permissions. Changes are reloaded within seconds,
    /// without a restart. Without an ACL file, every client can use every lock; with TLS, only
    /// server certificates can administer the cluster.
    #[arg(long, value_name = "FILE")]
    auth: Option<PathBuf>,
    /// Accept JWTs, such as Kubernetes service account tokens, from this issuer (the exact `iss`
    /// claim), and verify them with the keys in this JWKS file. Changes are reloaded within
    /// seconds, without a restart. Requires --auth. Can be repeated.
    #[arg(long, value_name = "ISSUER=FILE", value_delimiter = ',')]
    #[serde(deserialize_with = "text_or_list")]
    jwks: Option<Vec<String>>,
    /// Allow listening on non-loopback addresses without TLS. Anyone who can connect to the peer
    /// port can take control of the cluster.
    #[arg(long)]
    insecure: Option<bool>,
    /// Name of the cluster. Servers with a different cluster name are rejected. Default: raftlock.
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// Peer addresses of the servers to join, or to bootstrap a new cluster with, each as HOST or
    /// HOST:PORT. The port defaults to 50052. The list may include this server, and a DNS name may
    /// resolve to several servers. Can be repeated.
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    #[serde(deserialize_with = "text_or_list")]
    seeds: Option<Vec<String>>,
    /// Bootstrap a new cluster once this many new servers have discovered each other
    /// through --seeds. Must be more than half the number of seeds, and at most 64. Default: 1 if
    /// the seeds name no other server, after a second of listening for a former cluster; otherwise
    /// the server waits to join an existing cluster.
    #[arg(long, value_name = "N")]
    #[serde(deserialize_with = "values::number")]
    bootstrap_expect: Option<usize>,
    /// Target number of voters in a new cluster: an odd number up to 9. Three voters tolerate one
    /// failure, and five tolerate two. Further servers are learners. Default: 5, or
    /// --bootstrap-expect if that is larger.
    #[arg(long, value_name = "N")]
    #[serde(deserialize_with = "values::number")]
    voters: Option<u32>,
    /// Lead only when no other server can, and transfer leadership as soon as one can. Use this for
    /// a tiebreaker in a distant region.
    #[arg(long)]
    last_resort_leader: Option<bool>,
    /// TTL for lock requests that do not specify one, from 1s to 24h. Default: 30s.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    #[serde(deserialize_with = "values::time")]
    default_ttl: Option<Duration>,
    /// Grant only fencing tokens above this number, in a new or an existing cluster. Set it on
    /// every server.
    #[arg(long, value_name = "TOKEN")]
    #[serde(deserialize_with = "values::number")]
    token_floor: Option<u64>,
    /// For disaster recovery: wait this long before bootstrapping a new cluster, or before taking
    /// over after a split brain, so that leases granted by the old cluster expire first. Set it to
    /// the longest TTL plus lock delay in use, at most 24h. With 0s, the server never takes over.
    /// Ignored on ordinary restarts. Default: 0s.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    #[serde(deserialize_with = "values::time")]
    grant_after: Option<Duration>,
    /// Number of threads for Raft and client connections. One thread runs Raft, and the others
    /// serve clients; with 1, a single thread does both. Default: one less than the number of cores
    /// or the container's CPU limit, from 1 to 16.
    #[arg(long, value_name = "N")]
    #[serde(deserialize_with = "values::number")]
    threads: Option<usize>,
    /// Take a snapshot each time the Raft log grows by this many bytes. Each entry counts as at
    /// least 1KiB. Larger values slow down restarts; smaller values cause more disk writes.
    /// Default: 64MiB.
    #[arg(long, value_name = "BYTES", value_parser = values::bytes)]
    #[serde(deserialize_with = "values::size")]
    snapshot_log_bytes: Option<u64>,
    /// Raft heartbeat interval, at least 5ms. May be shorter than the round-trip time between
    /// servers. Default: 60ms.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    #[serde(deserialize_with = "values::time")]
    heartbeat: Option<Duration>,
    /// Minimum election timeout. Must be at least five heartbeat intervals. Default: 300ms.
    #[arg(long, value_name = "TIME", value_parser = values::election_timeout)]
    #[serde(deserialize_with = "values::election_time")]
    election_min: Option<Duration>,
    /// Maximum election timeout. Must be greater than --election-min, and than half the fsync time.
    /// It must also exceed two round trips between servers plus one heartbeat interval;
    /// `raftlock health` suggests a value if it does not. Default: 600ms.
    #[arg(long, value_name = "TIME", value_parser = values::election_timeout)]
    #[serde(deserialize_with = "values::election_time")]
    election_max: Option<Duration>,
    /// Size of the ballast file, which the server deletes when the disk is nearly full to make room
    /// for a graceful shutdown. 0 disables the file. Default: 64MiB.
    #[arg(long, value_name = "BYTES", value_parser = values::bytes)]
    #[serde(deserialize_with = "values::size")]
    ballast: Option<u64>,
    /// Record past lock holders for `raftlock history`, in a file of about this size (at least
    /// 1MiB) in the data directory. Default: 0, which keeps only the last 1,000 lost or revoked
    /// locks, in memory until the server restarts.
    #[arg(long, value_name = "BYTES", value_parser = values::bytes)]
    #[serde(deserialize_with = "values::size")]
    history: Option<u64>,
    /// Automatically remove a member that has been dead for this long, at least 10s. A voter is
    /// removed only if a learner can replace it, or if three voters remain. Choose a value longer
    /// than any maintenance window. Default: never.
    #[arg(long, value_name = "TIME", value_parser = values::duration_with_months)]
    #[serde(deserialize_with = "values::time_with_months")]
    remove_dead_after: Option<Duration>,
    /// Allow a data directory that does not survive a reboot or a new container, such as one on
    /// tmpfs. For tests and demos only.
    #[arg(long)]
    allow_volatile_data: Option<bool>,
    /// Enable gRPC server reflection, for tools such as grpcurl.
    #[arg(long)]
    reflection: Option<bool>,
    /// After a disk failure, close the client and peer ports but keep running until SIGTERM, and
    /// report the failure on /readyz. Use this on Kubernetes, which restarts every container that
    /// exits: restarting after a disk failure can lose data.
    #[arg(long)]
    pub stay_when_failed: Option<bool>,
    /// Log format. Set the log level with the RAFTLOCK_LOG environment variable, such as
    /// RAFTLOCK_LOG=debug, or at run time with `raftlock log-level`. Default: text.
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
}

/// Makes `--insecure` mean `--insecure=true`. `--insecure=false` overrides the configuration file.
fn with_optional_boolean(arg: Arg) -> Arg {
    if arg.get_value_parser().type_id() != TypeId::of::<bool>() || !arg.get_action().takes_values()
    {
        return arg;
    }
    arg.value_name("YES")
        .num_args(0..=1)
        .default_missing_value("true")
        .require_equals(true)
        .value_parser(values::Boolean::default())
}

/// Deserializes a TOML array, or a comma-separated string as in a flag.
fn text_or_list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of strings, or one comma-separated string")]
    enum TextOrList {
        Text(String),
        List(Vec<String>),
    }

    Ok(Some(match TextOrList::deserialize(from)? {
        TextOrList::Text(list) => list.split(',').map(str::to_owned).collect(),
        TextOrList::List(list) => list,
    }))
}

impl ServeSettings {
    /// Overwrites the settings in `config` that are given here.
    fn lay_over(self, config: &mut Config) -> Result<(), ConfigError> {
        fn set<T>(field: &mut T, value: Option<T>) {
            if let Some(value) = value {
                *field = value;
            }
        }
        let trimmed = |address: String| address.trim().to_owned();
        let items =
            |list: Vec<String>| list.into_iter().map(trimmed).filter(|item| !item.is_empty());
        let jwks = self.jwks.map(|list| items(list).map(|keys| keys.parse()).collect());
        let jwks = jwks.transpose().map_err(|problem| ConfigError { field: "jwks", problem })?;
        // In `Config`, 0 selects the default, which is not what this user has asked for.
        if self.voters == Some(0) {
            return Err(ConfigError { field: "voters", problem: "must be odd, got 0".to_owned() });
        }

        set(&mut config.node_name, self.node_name);
        set(&mut config.data_dir, self.data_dir);
        set(&mut config.listen, self.listen.map(trimmed));
        set(&mut config.advertise, self.advertise.map(trimmed).map(Some));
        set(&mut config.peer_listen, self.peer_listen.map(trimmed));
        set(&mut config.peer_advertise, self.peer_advertise.map(trimmed).map(Some));
        set(&mut config.http_listen, self.http_listen.map(trimmed).map(HttpListen::At));
        set(&mut config.tls, self.tls.map(Some));
        set(&mut config.tls_optional, self.tls_optional);
        set(&mut config.auth, self.auth.map(Some));
        set(&mut config.jwks, jwks);
        set(&mut config.insecure, self.insecure);
        set(&mut config.cluster_name, self.cluster_name);
        set(&mut config.seeds, self.seeds.map(|list| items(list).collect()));
        set(&mut config.bootstrap_expect, self.bootstrap_expect.map(Some));
        set(&mut config.voters, self.voters);
        set(&mut config.last_resort_leader, self.last_resort_leader);
        set(&mut config.default_ttl, self.default_ttl);
        set(&mut config.token_floor, self.token_floor);
        set(&mut config.grant_after, self.grant_after);
        set(&mut config.threads, self.threads);
        set(&mut config.snapshot_log_bytes, self.snapshot_log_bytes);
        set(&mut config.heartbeat, self.heartbeat);
        set(&mut config.election_min, self.election_min);
        set(&mut config.election_max, self.election_max);
        set(&mut config.ballast_bytes, self.ballast);
        set(
            &mut config.history_bytes,
            self.history.map(|bytes| Some(bytes).filter(|bytes| *bytes > 0)),
        );
        set(&mut config.remove_dead_after, self.remove_dead_after.map(Some));
        set(&mut config.allow_volatile_data, self.allow_volatile_data);
        set(&mut config.reflection, self.reflection);
        Ok(())
    }
}

/// Leaves one core for the log writer and the kernel. With 16 threads, the single Raft thread is
/// already the bottleneck.
fn default_threads(cores: usize) -> usize {
    cores.saturating_sub(1).clamp(1, 16)
}

/// Far more than any configuration needs. Parsing takes about 30 times as much memory, even if the
/// first line is invalid.
pub const FILE_BYTES_MAX: usize = FILE_MIB_MAX << 20;
const FILE_MIB_MAX: usize = 1;

/// Parses a configuration file. The error quotes no long text, because a wrong file may be huge or
/// contain a secret.
pub fn parse(text: &str) -> Result<ServeSettings, String> {
    const WORD_BYTES_MAX: usize = 40;
    const WORDS_MAX: usize = 100;

    if text.len() > FILE_BYTES_MAX {
        return Err(format!(
            "the configuration file must be at most {FILE_MIB_MAX} MiB, got {} bytes",
            text.len()
        ));
    }

    toml::from_str(text).map_err(|error| {
        let words = error
            .message()
            .split(' ')
            .map(|word| if word.len() > WORD_BYTES_MAX { "…" } else { word });
        let message = words.take(WORDS_MAX).collect::<Vec<_>>().join(" ");

        let Some(before) = error.span().and_then(|span| text.get(..span.start)) else {
            return message;
        };
        let key = before
            .rsplit('\n')
            .next()
            .and_then(|line| line.split_once('='))
            .map(|(key, _)| key.trim());
        let key = key
            .filter(|key| key.len() <= WORD_BYTES_MAX)
            .map(|key| format!("{key}: "))
            .unwrap_or_default();
        format!("line {}: {key}{message}", before.matches('\n').count() + 1)
    })
}

/// Validates a configuration file on its own, without flags or environment variables.
pub fn check(text: &str) -> Result<Config, String> {
    let settings = parse(text)?;
    let mut config = Config::new("server", "raftlock-data");
    settings
        .lay_over(&mut config)
        .and_then(|()| config.validate())
        .map_err(|error| error.to_string())?;
    Ok(config)
}

pub fn layered(
    file: ServeSettings,
    compose: &ComposeEnv,
    flags: ServeSettings,
    host: &str,
) -> Result<Config, Failure> {
    let mut config = Config::new(host, "raftlock-data");
    config.http_listen = HttpListen::DefaultIfFree;
    // The standard library honors CPU affinity and the CPU quota of a control group.
    config.threads = default_threads(std::thread::available_parallelism().map_or(1, usize::from));
    file.lay_over(&mut config).map_err(invalid)?;

    let name = if flags.node_name.is_none() { compose.node_name()? } else { None };
    let hosts = if flags.seeds.is_none() { compose.hosts()? } else { None };
    let hosts = hosts.unwrap_or_default();
    from_compose(name, &hosts).lay_over(&mut config).map_err(invalid)?;
    flags.lay_over(&mut config).map_err(invalid)?;

    // Advertise this server's host from CLUSTER_NODES, if it is listed there. A container's own
    // host name may be a random ID, which other hosts cannot resolve and which changes when the
    // container is recreated.
    let host = hosts.iter().find(|known| **known == config.node_name).map_or(host, String::as_str);
    config.host = Some(host.to_owned());
    Ok(config)
}

pub fn invalid(error: ConfigError) -> Failure {
    Failure::Usage(format!("--{error}"))
}

fn from_compose(node_name: Option<String>, hosts: &[String]) -> ServeSettings {
    let seeds = hosts.iter().map(|host| compose_env::peer_address(host)).collect();
    let given = !hosts.is_empty();
    ServeSettings {
        node_name,
        seeds: given.then_some(seeds),
        bootstrap_expect: given.then_some(hosts.len()),
        ..ServeSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn file(text: &str) -> ServeSettings {
        toml::from_str(text).expect("the file is well-formed")
    }

    #[test]
    fn flags_win_over_the_file_and_the_file_over_defaults() {
        let given = file(
            "node-name = 'from-file'\nheartbeat = '20ms'\nvoters = 5\nseeds = ['a', 'b:1']\ndefault-ttl = 12",
        );
        let flags =
            ServeSettings { node_name: Some("from-flag".into()), ..ServeSettings::default() };
        let config = layered(given, &ComposeEnv::default(), flags, "host").expect("valid");
        assert_eq!(config.node_name, "from-flag");
        assert_eq!(config.heartbeat, Duration::from_millis(20));
        assert_eq!((config.voters, config.seeds), (5, vec!["a".to_owned(), "b:1".to_owned()]));
        assert_eq!(config.default_ttl, Duration::from_secs(12));
        assert_eq!(config.listen, "127.0.0.1:50051");
    }

    #[test]
    fn zero_voters_are_rejected() {
        let flags = ServeSettings::default();
        assert!(layered(file("voters = 0"), &ComposeEnv::default(), flags, "host").is_err());
    }

    #[test]
    fn the_default_number_of_threads_follows_the_cores() {
        assert_eq!([1, 2, 4, 16, 128].map(default_threads), [1, 1, 3, 15, 16]);
        assert_eq!(
            check("threads = 0").expect_err("too few"),
            "threads: must be between 1 and 256, got 0"
        );
    }

    #[derive(clap::Parser)]
    #[command(args_override_self = true)]
    struct Line {
        #[command(flatten)]
        settings: ServeSettings,
    }

    #[test]
    fn seeds_flags_accumulate_and_replace_the_seeds_in_the_file() {
        let seeds = |flags: &[&str]| {
            let line = Line::parse_from(std::iter::once(&"raftlock").chain(flags));
            let given = file("seeds = 'x, y,'");
            layered(given, &ComposeEnv::default(), line.settings, "host").expect("valid").seeds
        };
        assert_eq!(seeds(&[]), ["x", "y"]);
        assert_eq!(seeds(&["--seeds", "a, b", "--seeds=c"]), ["a", "b", "c"]);
        assert!(seeds(&["--seeds", ""]).is_empty());
    }

    fn compose(node_id: &str, cluster_nodes: &str) -> ComposeEnv {
        ComposeEnv { node_id: Some(node_id.into()), cluster_nodes: Some(cluster_nodes.into()) }
    }

    #[test]
    fn compose_variables_set_the_server_name_and_seeds() {
        let compose = compose("2", "node1:50051,node2:50051,node3:50051");
        let given = file(
            "node-name = 'file'\nseeds = ['file']\nlisten = '0.0.0.0:50051'\npeer-listen = '0.0.0.0:50052'\ninsecure = true",
        );
        let config = layered(given, &compose, ServeSettings::default(), "4f1b").expect("valid");
        assert_eq!(config.node_name, "node2");
        assert_eq!(config.seeds, ["node1:50052", "node2:50052", "node3:50052"]);
        assert_eq!(config.bootstrap_expect, Some(3));
        assert_eq!(config.host.as_deref(), Some("node2"));
        assert_eq!(config.validate(), Ok(()));
    }

    #[test]
    fn flags_override_compose_variables_even_if_those_are_invalid() {
        let flags = || ServeSettings {
            node_name: Some("ours".into()),
            seeds: Some(vec!["a".into()]),
            listen: Some("0.0.0.0:50051".into()),
            ..ServeSettings::default()
        };
        let config =
            layered(file(""), &compose("x", "x"), flags(), "4f1b").expect("neither is read");
        assert_eq!((config.node_name.as_str(), config.bootstrap_expect), ("ours", None));
        assert_eq!((config.seeds, config.host.as_deref()), (vec!["a".into()], Some("4f1b")));
        let expect = ServeSettings { bootstrap_expect: Some(2), ..ServeSettings::default() };
        let config =
            layered(file(""), &compose("1", "a:1,b:1,c:1"), expect, "host").expect("valid");
        assert_eq!(config.bootstrap_expect, Some(2));
        assert!(layered(file(""), &compose("x", "a:1"), ServeSettings::default(), "host").is_err());
        assert!(layered(file(""), &compose("1", "a"), ServeSettings::default(), "host").is_err());
    }

    #[test]
    fn an_error_names_the_line_and_key_and_quotes_no_long_text() {
        let error = |text: &str| parse(text).expect_err("the file is invalid");
        assert!(error("\ndata_dir = 'x'").starts_with("line 2: unknown field `data_dir`"));
        assert!(error("voters = 'three'").starts_with("line 1: voters: invalid digit"));
        let secret = "eyJhbGciOiJSUzI1NiJ9".repeat(3);
        for text in [
            format!("{secret}.{secret}"),
            format!("voters = '{secret}'"),
            format!("{secret} = 1"),
            "a,".repeat(1 << 16),
        ] {
            assert!(
                error(&text).len() < 1_000 && !error(&text).contains("eyJ"),
                "{}",
                error(&text)
            );
        }
    }

    #[test]
    fn issuers_in_flags_replace_those_in_the_file() {
        let config = |flags: &[&str]| {
            let given = file("jwks = ['a=1.json', 'b=2.json']\nlast-resort-leader = true");
            let line = Line::parse_from(std::iter::once(&"raftlock").chain(flags));
            layered(given, &ComposeEnv::default(), line.settings, "host")
        };
        let issuers = |flags| {
            let jwks = config(flags).expect("valid").jwks;
            jwks.into_iter().map(|keys| keys.issuer).collect::<Vec<_>>()
        };
        assert_eq!(issuers(&[]), ["a", "b"]);
        assert_eq!(issuers(&["--jwks", "c=3.json", "--jwks=d=4.json"]), ["c", "d"]);
        let error = config(&["--jwks", "3.json"]).expect_err("no issuer");
        assert!(error.to_string().starts_with("--jwks: "), "{error}");
        assert!(config(&[]).expect("valid").last_resort_leader);
        assert!(!config(&["--last-resort-leader=no"]).expect("valid").last_resort_leader);
    }
}
