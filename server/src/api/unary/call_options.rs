//! The options in a call's gRPC metadata: its deadline, and whether it may be forwarded.

use std::time::Duration;

use raftlock_proto::NO_FORWARD_KEY;
use tonic::metadata::MetadataMap;

use crate::api::grpc_timeout::deadline;
use crate::api::relay::ENVELOPE_METADATA;
use crate::api::unary::forward::BatchRelay;
use crate::leader::ABANDON_GRACE;

/// How a call is executed.
#[derive(Clone, Copy)]
pub struct CallOptions<'a> {
    /// The time left until the caller's deadline.
    pub limit: Option<Duration>,
    pub forwarding: Forwarding,
    /// Set for an operation of a `Batch`, so that a follower forwards the operations together.
    pub batch: Option<&'a BatchRelay>,
}

/// Whether a call may be forwarded to another server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Forwarding {
    Allowed,
    /// `grace` is how long a waiting request keeps its queue position after the call is canceled.
    Forbidden {
        grace: Duration,
    },
}

impl CallOptions<'static> {
    pub fn of(metadata: &MetadataMap) -> Self {
        let forwarding = match metadata.contains_key(NO_FORWARD_KEY) {
            false => Forwarding::Allowed,
            // Only calls that a follower has forwarded carry this key. Such a call is also canceled
            // if the follower crashes, so give the client time to retry through another server.
            true if metadata.contains_key(ENVELOPE_METADATA) => {
                Forwarding::Forbidden { grace: ABANDON_GRACE }
            }
            true => Forwarding::Forbidden { grace: Duration::ZERO },
        };
        CallOptions { limit: deadline(metadata.as_ref()), forwarding, batch: None }
    }
}
