//! One open session stream, and the reason, if any, why the client is leaving it.

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::keeper::probe::Probe;
use crate::net::cluster::ClusterUse;
use crate::net::dialer::STEADY;
use crate::net::transport::Conn;
use crate::net::wire::Attachment;
use crate::system::environment::ConnectTarget;

/// The minimum age at which a stream is replaced because of a GOAWAY, if it replaced another for
/// that reason. Otherwise a proxy that resets every health check would cost a commit each second.
const REPEATED_REPLACEMENT_AGE: Duration = Duration::from_secs(8);

pub(in crate::keeper) struct OpenStream {
    pub(super) id: Attachment,
    pub(super) conn: Conn,
    pub(super) target: ConnectTarget,
    pub(super) endpoint: Arc<str>,
    pub(super) outbound: mpsc::Sender<v1::SessionRequest>,
    pub(super) since: Instant,
    pub(super) probe: Probe,
    pub(super) leaving: Option<Leaving>,
    /// Whether the server has opened or resumed a session on this stream.
    pub(super) has_served: bool,
    /// Whether the previous stream was left because of [`Leaving::NoNewStreams`].
    pub(super) is_replacement: bool,
    pub(super) _receiver: AbortOnDropHandle<()>,
    pub(super) _cluster_use: ClusterUse,
}

/// Why the client is looking for another stream. It keeps using this one until that is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Leaving {
    /// This server is a follower, and the client is new or busy. The leader is tried once.
    ForLeader(ConnectTarget),
    /// The connection accepts no health checks, usually because a proxy has sent GOAWAY. Any
    /// endpoint helps, including this one.
    NoNewStreams,
    /// The server has asked its clients to move. Only another endpoint helps.
    Draining,
    /// A health check has failed or is overdue. Any endpoint helps, because this one may be a load
    /// balancer. A successful check ends the suspicion, but not the draining.
    Suspect { is_draining: bool },
}

impl OpenStream {
    pub(in crate::keeper) fn id(&self) -> Attachment {
        self.id
    }

    /// The server's address, as reported with every grant.
    pub(in crate::keeper) fn endpoint(&self) -> &Arc<str> {
        &self.endpoint
    }

    /// Whether a health check is needed only if a caller is waiting.
    pub(in crate::keeper) fn is_at_rest(&self) -> bool {
        self.probe.is_at_rest() && !self.is_suspect()
    }

    pub(in crate::keeper) fn probe_wakes_at(&self) -> Option<Instant> {
        self.probe.wakes_at(self.is_suspect())
    }

    /// Whether the health check needs attention while a request is awaiting a response.
    pub(in crate::keeper) fn is_probe_due_for_request(&self, now: Instant) -> bool {
        self.probe.awaits_response() && self.probe_wakes_at().is_some_and(|at| at <= now)
    }

    pub(super) fn is_steady(&self, now: Instant) -> bool {
        self.has_served && now >= self.since + STEADY
    }

    /// Whether the stream is old enough to be replaced although it works.
    pub(super) fn is_replaceable(&self, now: Instant) -> bool {
        now >= self.since + if self.is_replacement { REPEATED_REPLACEMENT_AGE } else { STEADY }
    }

    pub(super) fn is_suspect(&self) -> bool {
        matches!(self.leaving, Some(Leaving::Suspect { .. }))
    }

    pub(super) fn is_draining(&self) -> bool {
        matches!(self.leaving, Some(Leaving::Draining | Leaving::Suspect { is_draining: true }))
    }

    /// Takes the leader's endpoint, if the client has yet to try it.
    pub(super) fn take_leader(&mut self) -> Option<ConnectTarget> {
        match self.leaving.take_if(|leaving| matches!(leaving, Leaving::ForLeader(_))) {
            Some(Leaving::ForLeader(leader)) => Some(leader),
            _ => None,
        }
    }

    /// The reason to report when the client has left. A GOAWAY and the move to the leader are
    /// routine.
    pub(super) fn failover_reason(&self) -> Option<&'static str> {
        match self.leaving.as_ref()? {
            Leaving::Draining | Leaving::Suspect { is_draining: true } => {
                Some("the server is draining")
            }
            Leaving::Suspect { is_draining: false } => Some("health check failed"),
            Leaving::ForLeader(_) | Leaving::NoNewStreams => None,
        }
    }
}
