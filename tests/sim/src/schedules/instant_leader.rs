//! A stand-in for the leader: the real lock table and session streams, without a Raft log, a clock
//! or threads. It is fast enough to test the SDK with thousands of seeds.

use std::sync::Arc;

use lock_table::{
    Batch, Command, Limits, LockTable, Name, Output, Renewal, RenewalNumber, SessionId, Settings,
    Token, Ttl,
};
use raftlock_proto::v1::{OpError, SessionRequest, SessionResponse};

use raftlock_server::session_streams::{
    Conditions, EventQueue, Leader, Origin, StreamId, Streams, respond_to_resume, take_op,
};

/// A leader that commits immediately. It applies each client operation to the lock table as a
/// separate batch.
#[derive(Debug)]
pub struct InstantLeader {
    table: LockTable,
    streams: Streams,
    stamp: u64,
}

/// One client's stream.
#[derive(Clone, Debug)]
pub struct InstantLeaderStream {
    id: StreamId,
    queue: Arc<EventQueue>,
}

impl InstantLeaderStream {
    /// Waits for the next message to the client. Returns `None` when the stream closes.
    /// Cancel safe.
    pub async fn next(&self) -> Option<SessionResponse> {
        self.queue.next().await.ok()
    }
}

impl Default for InstantLeader {
    fn default() -> InstantLeader {
        let mut leader =
            InstantLeader { table: LockTable::new(), streams: Streams::default(), stamp: 0 };
        let settings = Settings { limits: Limits::standard(), voters: 1 };
        leader.commit(Command::Configure { settings, token_start: Token::new(0) }, Origin::Node);
        leader
    }
}

impl InstantLeader {
    pub fn table(&self) -> &LockTable {
        &self.table
    }

    /// Opens a client stream.
    pub fn open(&mut self) -> InstantLeaderStream {
        let queue = EventQueue::new();
        InstantLeaderStream { id: self.streams.open(queue.clone()), queue }
    }

    /// Closes a client stream. Its sessions stay open.
    pub fn close(&mut self, stream: &InstantLeaderStream) {
        self.streams.close(stream.id);
    }

    /// Advances cluster time, in which leases are measured, by `dt_ms`. That must be at most
    /// `raftlock_server::clock::DT_MAX`, the most that a real leader adds in one batch.
    pub fn pass(&mut self, dt_ms: u64) {
        self.apply(Batch::new(dt_ms), Vec::new());
    }

    /// Executes the operations of a client's message in order.
    pub fn take(&mut self, stream: &InstantLeaderStream, message: SessionRequest) {
        for op in message.ops.into_iter().filter_map(|op| op.op) {
            if let Some((resume, secret)) = take_op(self, stream.id, op) {
                respond_to_resume(&self.table, &self.streams, stream.id, &resume, &secret);
            }
        }
    }

    /// Revokes a lock. If the lock is instead marked done (its job has finished), clears that mark.
    /// Returns whether the lock was held.
    pub fn revoke(&mut self, name: &str) -> bool {
        let Some(holder) = self.table.get(name, 1).holders.pop() else { return false };
        let (name, by) = (Name::new(name).expect("a held lock has a valid name"), holder.owner);
        let command =
            Command::Revoke { name, token: holder.token, at_once: false, by, reason: None };
        self.commit(command, Origin::Node);
        !holder.is_done
    }

    fn commit(&mut self, command: Command, origin: Origin) {
        self.apply(Batch { commands: vec![command], ..Batch::new(0) }, vec![origin]);
    }

    fn apply(&mut self, batch: Batch, origins: Vec<Origin>) {
        self.stamp += 1;
        self.streams.expect(self.stamp, origins);
        let mut outputs: Vec<Output> = Vec::new();
        self.table.begin(batch).expect("a supported state machine version");
        while !self.table.step(usize::MAX, &mut outputs) {}
        self.streams.deliver(self.stamp, outputs);
    }
}

impl Leader for InstantLeader {
    fn streams(&self) -> &Streams {
        &self.streams
    }

    fn submit(&mut self, command: Command, _: Conditions, origin: Origin) -> Result<(), OpError> {
        self.commit(command, origin);
        Ok(())
    }

    fn renew(&mut self, sessions: Vec<SessionId>, number: RenewalNumber, ttl: Option<Ttl>) {
        let renewals =
            sessions.into_iter().map(|session| Renewal { session, number, ttl }).collect();
        self.apply(Batch { renewals, ..Batch::new(0) }, Vec::new());
    }
}
