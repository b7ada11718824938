//! Decides from a server's status whether it is ready, and describes the result for
//! `raftlock health`.

use raftlock_proto::v1::StatusResponse;
use raftlock_server::lacks_voters;

use super::disks;
use super::status::ServerStatus;

pub fn is_healthy((_, response): &ServerStatus) -> bool {
    matches!(response, Ok(StatusResponse { ready: true, .. }))
}

pub fn in_words(server: &ServerStatus) -> String {
    let (address, response) = server;
    match response {
        Ok(StatusResponse { ready: true, leader_name, other_cluster, .. }) => {
            match &**other_cluster {
                "" => match disks::own_member(server).and_then(disks::problem) {
                    None => format!("{address} is healthy; the leader is {leader_name}"),
                    Some(problem) => {
                        format!("{address} is serving, but {problem}; the leader is {leader_name}")
                    }
                },
                other => {
                    format!(
                        "{address} is serving, but so is another cluster at {other} (split brain); see the server's log"
                    )
                }
            }
        }
        Ok(StatusResponse { other_cluster, no_new_locks: Some(why), .. })
            if !other_cluster.is_empty() && !why.is_empty() =>
        {
            format!("{address} is not ready: {why}")
        }
        Ok(StatusResponse { other_cluster, .. }) if !other_cluster.is_empty() => {
            format!(
                "{address} is not ready: another cluster is serving at {other_cluster}; see the server's log"
            )
        }
        Ok(StatusResponse { cluster_id, no_new_locks: Some(why), .. }) if cluster_id.is_empty() => {
            format!("{address} is not ready: {why}")
        }
        Ok(status) => {
            let role = status.node.as_ref().map_or("starting", |node| node.role.as_str());
            let why = lacks_voters(status).map(|why| format!("; {why}")).unwrap_or_default();
            match role {
                "leader" => {
                    format!("{address} is not ready: it is the leader but cannot commit{why}")
                }
                _ => format!("{address} is not ready: no leader is reachable (role: {role}){why}"),
            }
        }
        Err(why) => format!("{address} is unreachable: {why}"),
    }
}
