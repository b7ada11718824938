//! Why the leader did not propose a command, and how a session stream and a unary call report it.

use raftlock_proto::reason;
use raftlock_proto::v1::OpError;
use tonic::{Code, Status};

use super::{LocalLeader, status};
use crate::proposer::CommandRejected;

const DISK_LOW: &str = "the leader is low on disk space and rejects new locks and sessions; nothing was executed. Renewals \
     and releases still work";

/// Why a command was not proposed. Nothing was executed.
pub(super) enum Rejected {
    /// A rate limit, a quota or a limit of the cluster was reached.
    Limited(OpError),
    /// This has no retry delay, because an operator has to free space.
    DiskLow,
    /// The proposal queue is full.
    Busy,
    NotLeader,
}

impl From<CommandRejected> for Rejected {
    fn from(rejected: CommandRejected) -> Rejected {
        match rejected {
            CommandRejected::NotLeader => Rejected::NotLeader,
            CommandRejected::Full => Rejected::Busy,
        }
    }
}

impl From<Rejected> for OpError {
    fn from(rejected: Rejected) -> OpError {
        let (reason, message, retry_after_ms) = match rejected {
            Rejected::Limited(error) => return error,
            Rejected::DiskLow => (reason::DISK_LOW, DISK_LOW, 0),
            Rejected::Busy => (
                reason::QUEUE_BUSY,
                "the leader's proposal queue is full; nothing was executed",
                100,
            ),
            Rejected::NotLeader => {
                (reason::NOT_LEADER, "the leader changed; nothing was executed", 50)
            }
        };
        OpError { reason: reason.to_owned(), message: message.to_owned(), retry_after_ms }
    }
}

impl LocalLeader {
    /// The response to a unary call. After a leader change, it names the new leader.
    pub(super) fn status_of(&self, rejected: impl Into<Rejected>) -> Status {
        match rejected.into() {
            Rejected::Limited(error) => status::limited(error),
            Rejected::DiskLow => {
                status::with_reason(Code::ResourceExhausted, reason::DISK_LOW, DISK_LOW, None)
            }
            Rejected::Busy => status::busy(),
            Rejected::NotLeader => {
                status::not_leader(self.raft.leadership().borrow().leader.as_ref())
            }
        }
    }
}
