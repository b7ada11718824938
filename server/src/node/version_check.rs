//! Refuses a rolling upgrade from a release that lacks the oldest state machine version that this
//! server serves.

use std::sync::Arc;

use raftlock_proto::peer::HelloReply;

use super::NodeError;
use super::copy_check::has_boot_record;
use crate::config::Config;
use crate::net::Net;
use crate::peers::versions;
use crate::raft::storage::membership::stored_members;
use crate::store::Store;

/// Fails if a member or seed responds that it lacks the state machine version `required`. Call it
/// before the boot is counted, so that the server's previous binary finds its data unchanged.
pub async fn check_peer_versions(
    config: &Config,
    store: &Store,
    net: &Arc<dyn Net>,
    required: u32,
) -> Result<(), NodeError> {
    // Only new directories and old data lack this record. Any other server must be able to restart,
    // even if an old member has come back after the upgrade.
    if has_boot_record(store) {
        return Ok(());
    }

    // If the log is unreadable, Raft reports that later.
    let members = stored_members(store).await.unwrap_or_default();
    let listed = members.values().map(|member| member.peer_address.clone());
    let addresses = listed.chain(config.seed_addresses());

    // A new server or a sole member may yet join, or yield to, any cluster with its name.
    let is_peer = |hello: &HelloReply| match members.len() {
        0 | 1 => hello.cluster_name == config.cluster_name,
        _ => hello.me.as_ref().is_some_and(|server| members.contains_key(&server.id)),
    };
    Ok(versions::check(net, addresses, required, is_peer).await?)
}
