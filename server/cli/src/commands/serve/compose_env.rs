//! The two environment variables with which a Docker Compose file configures a server: `NODE_ID=1`,
//! and `CLUSTER_NODES=node1:50051,node2:50051,node3:50051`, which is the same on all servers.
//!
//! They override `--config`, and are overridden by flags and RAFTLOCK_ variables. An overridden
//! variable is not parsed, so an invalid value in it is not an error.

use raftlock_server::config::PEER_PORT;

use crate::output::failure::Failure;

/// The values of both variables. An empty value counts as unset, because Compose files often pass
/// unset variables as empty.
#[derive(Debug, Default)]
pub struct ComposeEnv {
    pub node_id: Option<String>,
    pub cluster_nodes: Option<String>,
}

impl ComposeEnv {
    /// Reads the variables from this process's environment.
    pub fn read() -> Result<ComposeEnv, Failure> {
        let get = |name: &str| match std::env::var(name) {
            Ok(value) => Ok(Some(value).filter(|value| !value.is_empty())),
            Err(std::env::VarError::NotPresent) => Ok(None),
            Err(error) => Err(Failure::Usage(format!("{name}: {error}"))),
        };
        Ok(ComposeEnv { node_id: get("NODE_ID")?, cluster_nodes: get("CLUSTER_NODES")? })
    }

    /// The server name for `NODE_ID`: `1` becomes `node1`.
    pub fn node_name(&self) -> Result<Option<String>, Failure> {
        let Some(given) = &self.node_id else { return Ok(None) };
        match given.parse::<u64>() {
            Ok(number) => Ok(Some(format!("node{number}"))),
            Err(_) => Err(Failure::Usage(format!(
                "NODE_ID={given:?}: expected a number, such as 1 for node1; for other names, set RAFTLOCK_NODE_NAME"
            ))),
        }
    }

    /// The hosts in `CLUSTER_NODES`, in order. Duplicates are an error. The ports in the variable
    /// are client ports, and are ignored.
    pub fn hosts(&self) -> Result<Option<Vec<String>>, Failure> {
        let Some(given) = &self.cluster_nodes else { return Ok(None) };
        let wrong = |why: String| Failure::Usage(format!("CLUSTER_NODES={given:?}: {why}"));

        let mut hosts: Vec<String> = Vec::new();
        for entry in given.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let host = host_of(entry).ok_or_else(|| {
                wrong(format!("expected HOST:PORT, such as node1:50051, got {entry:?}"))
            })?;
            if hosts.iter().any(|known| known == host) {
                return Err(wrong(format!(
                    "{host} is listed twice, but every server uses peer port {PEER_PORT}; to use other ports, set RAFTLOCK_SEEDS"
                )));
            }
            hosts.push(host.to_owned());
        }

        if hosts.is_empty() {
            return Err(wrong("no servers are listed; expected HOST:PORT,HOST:PORT".into()));
        }
        Ok(Some(hosts))
    }
}

/// The peer address of the server on `host`.
pub fn peer_address(host: &str) -> String {
    format!("{host}:{PEER_PORT}")
}

fn host_of(entry: &str) -> Option<&str> {
    let address: http::uri::Authority = entry.parse().ok()?;
    let host = &entry[..entry.rfind(':')?];
    (address.port_u16()? > 0 && !host.is_empty() && address.host() == host).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(given: &str) -> Result<Vec<String>, String> {
        let given = ComposeEnv { cluster_nodes: Some(given.into()), ..ComposeEnv::default() };
        given.hosts().map(Option::unwrap_or_default).map_err(|error| error.to_string())
    }

    #[test]
    fn node_id_sets_the_server_name() {
        let name = |given: &str| {
            ComposeEnv { node_id: Some(given.into()), ..ComposeEnv::default() }.node_name()
        };
        assert_eq!(name("1").ok().flatten().as_deref(), Some("node1"));
        assert_eq!(ComposeEnv::default().node_name().ok().flatten(), None);
        for wrong in ["node1", "-1", "1.5", " 1", "99999999999999999999"] {
            let error = name(wrong).expect_err(wrong);
            assert_eq!(error.exit_code(), 2);
            assert!(
                error.to_string().contains("NODE_ID") && error.to_string().contains(wrong),
                "{error}"
            );
        }
    }

    #[test]
    fn hosts_are_extracted_from_cluster_nodes() {
        assert_eq!(
            hosts("node1:50051, node2:50051,").as_deref(),
            Ok(&["node1".into(), "node2".into()][..])
        );
        assert_eq!(hosts("[fd00::1]:50051").as_deref(), Ok(&["[fd00::1]".into()][..]));
        assert_eq!(ComposeEnv::default().hosts().ok().flatten(), None);
    }

    #[test]
    fn the_error_names_the_invalid_entry_and_the_variable() {
        for wrong in [
            "node2",
            "node2:",
            ":50051",
            "node2:0",
            "node2:70000",
            "http://node2:50051",
            "a@node2:1",
            "no de:1",
        ] {
            let error = hosts(&format!("node1:50051,{wrong}")).expect_err(wrong);
            assert!(
                error.contains("CLUSTER_NODES") && error.contains(&format!("{wrong:?}")),
                "{error}"
            );
        }
        assert!(hosts(" , ").expect_err("no servers").contains("no servers are listed"));
    }

    #[test]
    fn two_servers_on_one_host_are_rejected() {
        let error = hosts("localhost:50051,localhost:50061").expect_err("one host");
        assert!(error.contains("CLUSTER_NODES") && error.contains("RAFTLOCK_SEEDS"), "{error}");
    }
}
