//! Protobuf messages and gRPC stubs for RaftLock, a distributed lock service.
//!
//! [`v1`] is the client API, and [`peer`] is the internal API between servers. A test checks
//! that both are compatible with the previous release.
//!
//! The code is generated from `raftlock/v1/*.proto` and checked in, so building this crate does not
//! require `protoc`. With the `generate` feature, `tests/generated.rs` regenerates the code and
//! fails if the checked-in copy is stale.

mod codec;
pub mod limits;
mod members;
pub mod reason;

pub use codec::WireCodec;
pub use members::majority;

/// The client API: the `RaftLock` and `Admin` services.
#[allow(missing_docs, clippy::all, clippy::undocumented_unsafe_blocks)]
pub mod v1 {
    include!("gen/raftlock.v1.rs");
}

/// The internal API between servers: Raft replication and discovery.
#[allow(missing_docs, clippy::all, clippy::undocumented_unsafe_blocks)]
pub mod peer {
    include!("gen/raftlock.peer.v1.rs");
}

/// The `request_id` of all calls of the Redis gateway.
pub const REDIS_REQUEST_ID: &str = "redis";

/// The metadata key under which the Redis gateway stores a key's value. The key for a binary value
/// also starts with this text.
pub const REDIS_VALUE_KEY: &str = "redis-value";

/// The maximum number of holders, and of waiters, to fetch when displaying a lock.
const SHOWN_MAX: usize = 1_000;

impl v1::GetLockResponse {
    /// How many more holders and waiters must be fetched, up to a total of [`SHOWN_MAX`] of each.
    fn missing(&self) -> [usize; 2] {
        let holders = SHOWN_MAX.min(self.holder_count as usize).saturating_sub(self.holders.len());
        let waiters = SHOWN_MAX.min(self.queue_length as usize).saturating_sub(self.waiters.len());
        [holders, waiters]
    }

    /// Returns the request for the next page of holders and waiters, or `None` if this response has
    /// all of them or 1,000 of each.
    pub fn rest(&self) -> Option<v1::GetLockRequest> {
        (self.missing() != [0, 0]).then(|| v1::GetLockRequest {
            resource_id: self.resource_id.clone(),
            holders_after: self.holders.last().map_or(0, |last| last.fencing_token),
            waiters_after: self.waiters.last().map_or(0, |last| last.place),
            ..Default::default()
        })
    }

    /// Appends the holders and waiters from the response to [`rest`](Self::rest). Returns `false`
    /// if nothing was added, because the remaining holders and waiters have left in the meantime.
    pub fn add(&mut self, rest: v1::GetLockResponse) -> bool {
        let [holders, waiters] = self.missing();
        let before = self.holders.len() + self.waiters.len();
        self.holders.extend(rest.holders.into_iter().take(holders));
        self.waiters.extend(rest.waiters.into_iter().take(waiters));
        self.holders.len() + self.waiters.len() > before
    }
}

/// The encoded file descriptor set of [`v1`], for gRPC server reflection.
pub const DESCRIPTOR: &[u8] = include_bytes!("gen/descriptor.bin");

/// Response metadata key for the responding server's cluster ID. Set on responses of the
/// `RaftLock` service.
pub const CLUSTER_ID_KEY: &str = "raftlock-cluster-id";

/// Response metadata key for the leader's client address (`host:port`). A follower sets it when
/// accepting a session stream. If that address is one of its endpoints, a client can connect to the
/// leader directly and save a hop.
pub const LEADER_KEY: &str = "raftlock-leader";

/// Request metadata key that disables forwarding: a follower rejects the request instead of passing
/// it to the leader.
pub const NO_FORWARD_KEY: &str = "raftlock-no-forward";

/// Request metadata key, set by a client that has several addresses and no cluster ID yet. The only
/// member of a cluster rejects the request with [`reason::SINGLE_SERVER`].
pub const NO_SINGLE_SERVER_KEY: &str = "raftlock-no-single-server";

/// Request metadata key, set by a proxy that sends many clients' auth tokens over one connection,
/// so that one client's JWT cannot disrupt the others. The server then keeps the connection open
/// when this request's JWT expires. It also rejects a JWT that has expired or has an unknown
/// signing key with `UNAUTHENTICATED`, never with `UNAVAILABLE`, which would make the
/// proxy reconnect.
pub const SHARED_CONNECTION_KEY: &str = "raftlock-shared-connection";

/// Key in the `ErrorInfo` metadata of [`reason::NOT_SERVING`]: the server is too far behind the
/// leader to serve a watch.
pub const BEHIND_KEY: &str = "behind";

/// Key in the `ErrorInfo` metadata of [`reason::INVALID_ARGUMENT`]: the longest `wait_ms` that the
/// cluster allows. Set if a `Lock` exceeds it.
pub const WAIT_MS_MAX_KEY: &str = "wait_ms_max";

/// Maximum encoded size of a `SessionRequest`, in bytes. One log batch has room for 16 requests of
/// this size.
pub const SESSION_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// Maximum encoded size of a `SessionResponse`, in bytes.
pub const SESSION_RESPONSE_BYTES_MAX: usize = 256 * 1024;
