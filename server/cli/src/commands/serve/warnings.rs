//! Warnings about settings that are valid, but probably not what the operator meant.

use raftlock_server::config::Config;

/// With this many servers, operators expect a cluster to tolerate two failures.
const SERVERS_FOR_TWO_FAILURES: usize = 5;

/// For a server without data whose `--voters` is unset. In etcd and Consul, all servers would vote.
pub fn default_voters(config: &Config) -> Option<String> {
    let servers = config.bootstrap_expect.filter(|servers| *servers >= SERVERS_FOR_TWO_FAILURES)?;
    Some(format!(
        "only {} of the {servers} servers of a new cluster vote, so it tolerates only one failure. To \
         tolerate two, set --voters 5 on every server, or run `raftlock members voters 5` after the bootstrap",
        config.voters
    ))
}
