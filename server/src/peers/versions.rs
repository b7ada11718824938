//! Finds running peers that are too old for this server.
//!
//! A leader upgrades old data to the oldest state machine version that it serves, without waiting
//! for the members (`proposer/before_serving.rs`). A peer that lacks that version would stop
//! permanently, so this server stops instead, while a downgrade is still possible.
//!
//! Only a peer's own response counts. The membership may list a dead server with an old version
//! indefinitely, and removing that server needs a serving leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::peer::HelloReply;
use tokio::time::timeout;

use super::links::hello_once;
use crate::net::Net;

/// How long a lookup, and then a call, may take. The latter covers the four round trips of a call
/// over TLS at an RTT of 200 ms.
const STEP_LIMIT: Duration = Duration::from_secs(1);

/// A running peer that lacks a state machine version that this server requires.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "server {name} at {address} is too old: it supports state machine versions up to {supported}, but \
     this server requires {required}. Either do a rolling upgrade to 0.1.9 first, or stop all servers and \
     upgrade them together. If the other servers are already upgraded, stop or upgrade {name}"
)]
pub struct PeerTooOld {
    name: String,
    address: String,
    supported: u32,
    required: u32,
}

/// Fails if a server at one of `addresses` responds that it lacks the state machine version
/// `required`. Ignores the responses that `is_peer` rejects.
pub async fn check(
    net: &Arc<dyn Net>,
    addresses: impl IntoIterator<Item = String>,
    required: u32,
    is_peer: impl Fn(&HelloReply) -> bool,
) -> Result<(), PeerTooOld> {
    let calls = addresses.into_iter().map(|address| hello_all(net, address));

    for (address, hello) in join_all(calls).await.into_iter().flatten() {
        if !is_peer(&hello) {
            continue;
        }
        let Some(server) = hello.me.and_then(|me| me.node) else { continue };
        if server.rules < required {
            return Err(PeerTooOld {
                name: server.name,
                address,
                supported: server.rules,
                required,
            });
        }
    }
    Ok(())
}

/// Sends `Hello` to every address that `name` resolves to, and returns the responses.
async fn hello_all(net: &Arc<dyn Net>, name: String) -> Vec<(String, HelloReply)> {
    let Ok(Ok(addresses)) = timeout(STEP_LIMIT, net.resolve(&name)).await else {
        return Vec::new();
    };

    let calls = addresses.into_iter().map(|address| async move {
        let hello = timeout(STEP_LIMIT, hello_once(net.clone(), &address)).await.ok()??;
        Some((address, hello))
    });
    join_all(calls).await.into_iter().flatten().collect()
}
