//! A simulated operator who requests leadership transfers and disconnects after a random time. A
//! disconnect must not leave a server stuck in mid-transfer. The operator also revokes locks
//! immediately (`raftlock revoke --now`), while their holders may still rely on them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{
    ChangeMembersRequest, GetLockRequest, RevokeRequest, change_members_request::Change,
};
use tonic::transport::Channel;

use super::clients::Shared;
use super::plan::Mode;
use super::reader::channel;

/// The operator's host name.
pub(crate) const OPERATOR: &str = "operator";

/// The pause between transfer requests, in milliseconds. Each request may cause an election.
const EVERY_MS: std::ops::Range<u64> = 2_000..8_000;

/// How long the operator waits for a response, in milliseconds. A simulated transfer takes tens of
/// milliseconds.
const PATIENCE_MS: std::ops::Range<u64> = 0..100;

/// The pause between revocations, in milliseconds.
const REVOKES_EVERY_MS: std::ops::Range<u64> = 500..4_000;

/// Sends requests to random servers for as long as faults are being injected.
pub(crate) async fn operate(shared: Shared) -> turmoil::Result {
    // A leadership transfer would interfere with the scripted test in `deposed.rs`.
    if shared.plan.mode == Mode::Deposed {
        return Ok(());
    }
    tokio::spawn(revoke(shared.clone()));
    let mut rng = fastrand::Rng::with_seed(shared.plan.seed ^ 0x09E8);
    let servers =
        shared.plan.hosts().iter().map(|host| AdminClient::new(channel(&shared, OPERATOR, host)));
    let mut servers: Vec<_> = servers.collect();
    let at_random = |rng: &mut fastrand::Rng, range| Duration::from_millis(rng.u64(range));
    loop {
        tokio::time::sleep(at_random(&mut rng, EVERY_MS)).await;
        if shared.history.now() >= shared.plan.chaos {
            break;
        }
        // A transfer is a fault, so it must not count against the time limit for the bootstrap.
        // Each new leader restarts a snapshot transfer, which takes about eight fsyncs.
        if shared.plan.mode == Mode::Liveness && !shared.is_bootstrapped.load(Ordering::Relaxed) {
            continue;
        }
        let at = rng.usize(0..servers.len());
        let request = ChangeMembersRequest {
            change: Some(Change::TransferLeader(String::new())),
            force: false,
        };
        let asked = servers[at].change_members(request);
        let responded = tokio::time::timeout(at_random(&mut rng, PATIENCE_MS), asked).await;
        shared.count(if responded.is_ok() {
            "transfer requests completed"
        } else {
            "transfer requests canceled"
        });
    }
    std::future::pending().await
}

async fn revoke(shared: Shared) {
    let mut rng = fastrand::Rng::with_seed(shared.plan.seed ^ 0x0EE0);
    let servers = shared
        .plan
        .hosts()
        .iter()
        .map(|host| RaftLockClient::new(channel(&shared, OPERATOR, host)));
    let mut servers: Vec<_> = servers.collect();
    while shared.history.now() < shared.plan.chaos {
        tokio::time::sleep(Duration::from_millis(rng.u64(REVOKES_EVERY_MS))).await;
        let (at, lock) =
            (rng.usize(0..servers.len()), format!("lock-{}", rng.usize(0..shared.plan.locks)));
        // Ignore errors: the server may be down, and the next iteration picks a server and a
        // lock again.
        let _ = revoke_immediately(&mut servers[at], lock, &shared).await;
    }
}

async fn revoke_immediately(
    server: &mut RaftLockClient<Channel>,
    resource_id: String,
    shared: &Shared,
) -> Result<(), tonic::Status> {
    let request = GetLockRequest { resource_id: resource_id.clone(), ..Default::default() };
    let holders = server.get_lock(request).await?.into_inner().holders;
    let Some(holder) = holders.first().filter(|holder| !holder.done) else { return Ok(()) };
    shared.history.revoking(holder.fencing_token, true);
    let request = RevokeRequest {
        resource_id,
        fencing_token: holder.fencing_token,
        at_once: true,
        client_id: OPERATOR.to_owned(),
        reason: "its host is gone".to_owned(),
    };
    if server.revoke(request).await?.into_inner().success {
        shared.count("holds revoked immediately");
    }
    Ok(())
}
