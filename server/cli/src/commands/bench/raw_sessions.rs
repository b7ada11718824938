//! Opens thousands of sessions (leases) on a few gRPC streams, to put load on the cluster. Bypasses
//! the SDK, which shares one session among all locks with the same TTL.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::{
    Acquire, OpenSession, RenewSessions, SessionEvent, SessionOp, SessionRequest, SessionResponse,
    acquire,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::Bench;
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::rpc::calls;

/// The number of sessions on each stream.
pub const STREAM_SESSIONS: usize = 1_000;

/// How many connections are opened concurrently: fewer than the backlog of a listening socket.
const CONCURRENT_DIALS_MAX: usize = 100;

/// The maximum number of operations per message, far below the server's limit.
const MESSAGE_OPS: usize = 500;

/// The maximum number of in-flight operations on one stream.
const IN_FLIGHT_MAX: usize = 4_000;

/// The maximum number of in-flight operations on all streams together: half the capacity of the
/// leader's proposal queue.
const TOTAL_IN_FLIGHT_MAX: usize = 32_768;

/// How long a response may take before the run fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// The session streams of one benchmark run.
pub struct RawSessions {
    pub streams: Vec<RawStream>,
}

/// One stream and its sessions.
pub struct RawStream {
    send: mpsc::Sender<SessionRequest>,
    receive: Streaming<SessionResponse>,
    pub sessions: Vec<u64>,
    /// The maximum number of in-flight operations on this stream.
    in_flight_max: usize,
    number: u64,
    /// The highest ticket used so far. A ticket is the sequence number of a request within
    /// its session.
    ticket: u64,
}

impl RawSessions {
    /// Opens `sessions` sessions, [`STREAM_SESSIONS`] on each stream. The streams are spread over
    /// the servers.
    pub async fn open(
        bench: &Bench,
        sessions: usize,
        ttl: Duration,
    ) -> Result<RawSessions, Failure> {
        let streams = sessions.div_ceil(STREAM_SESSIONS);
        let opening = (0..streams).map(|at| {
            let address = &bench.addresses[at % bench.addresses.len()];
            let sessions = STREAM_SESSIONS.min(sessions - at * STREAM_SESSIONS);
            RawStream::open(&bench.target, address, sessions, streams, ttl)
        });
        Ok(RawSessions { streams: try_join_all(opening).await? })
    }

    /// Opens `connections` connections to one server, each with its own stream and session.
    pub async fn connect(
        target: &Target,
        address: &str,
        connections: usize,
        ttl: Duration,
    ) -> Result<RawSessions, Failure> {
        let mut streams = Vec::with_capacity(connections);
        while streams.len() < connections {
            let part = CONCURRENT_DIALS_MAX.min(connections - streams.len());
            let opening = (0..part).map(|_| RawStream::open(target, address, 1, connections, ttl));
            streams.extend(try_join_all(opening).await?);
        }
        Ok(RawSessions { streams })
    }
}

impl RawStream {
    /// Opens a stream with `sessions` sessions. `streams` is the total number of streams that share
    /// [`TOTAL_IN_FLIGHT_MAX`].
    async fn open(
        target: &Target,
        address: &str,
        sessions: usize,
        streams: usize,
        ttl: Duration,
    ) -> Result<RawStream, Failure> {
        let (send, requests) = mpsc::channel(16);
        let mut client = RaftLockClient::new(calls::connect(target, address).await?);
        let receive = client.session(ReceiverStream::new(requests)).await.map_err(calls::failed)?;
        let mut stream = RawStream {
            send,
            receive: receive.into_inner(),
            sessions: Vec::new(),
            in_flight_max: (TOTAL_IN_FLIGHT_MAX / streams).clamp(1, IN_FLIGHT_MAX),
            number: 1,
            ticket: 0,
        };

        let opens = (0..sessions as u64).map(|key| {
            Op::Open(OpenSession {
                key: key + 1,
                secret: rand::random::<[u8; 16]>().to_vec().into(),
                owner: "bench".to_owned(),
                ttl_ms: ttl.as_millis() as u64,
                number: 1,
                attachment: 1,
                unless_repeated: None,
            })
        });

        let mut opened = Vec::new();
        let keep = |event| match event {
            Event::Opened(one) => {
                opened.push(one.session);
                true
            }
            _ => false,
        };
        stream.execute(opens.collect(), keep).await?;
        stream.sessions = opened;
        Ok(stream)
    }

    /// Sends the operations, and waits until each has its response. `is_response` returns whether
    /// an event is such a response.
    async fn execute(
        &mut self,
        ops: Vec<Op>,
        mut is_response: impl FnMut(Event) -> bool,
    ) -> Result<(), Failure> {
        let mut ops = ops.into_iter().peekable();
        let mut in_flight = 0;
        while ops.peek().is_some() || in_flight > 0 {
            while in_flight < self.in_flight_max && ops.peek().is_some() {
                let room = MESSAGE_OPS.min(self.in_flight_max - in_flight);
                let part: Vec<SessionOp> =
                    ops.by_ref().take(room).map(|op| SessionOp { op: Some(op) }).collect();
                in_flight += part.len();
                self.send_ops(part).await?;
            }

            for event in self.next_events().await? {
                if is_response(event) {
                    in_flight -= 1;
                }
            }
        }
        Ok(())
    }

    async fn send_ops(&mut self, ops: Vec<SessionOp>) -> Result<(), Failure> {
        let sent = self.send.send(SessionRequest { ops }).await;
        sent.map_err(|_| Failure::Other("a session stream closed unexpectedly".to_owned()))
    }

    /// Receives the events of the next message. The run fails on an error, a lost session, or
    /// `Moved`, which means that the server's route to the leader changed and pending operations
    /// may be lost.
    async fn next_events(&mut self) -> Result<Vec<Event>, Failure> {
        let received = tokio::time::timeout(PATIENCE, self.receive.message()).await;
        let received = received.map_err(|_| {
            Failure::Other("timed out waiting for a response on a session stream".to_owned())
        })?;
        let message = received.map_err(calls::failed)?;
        let message = message
            .ok_or_else(|| Failure::Other("a session stream closed unexpectedly".to_owned()))?;

        let events: Vec<Event> =
            message.events.into_iter().filter_map(|SessionEvent { event }| event).collect();
        let is_fatal =
            |event: &Event| matches!(event, Event::Error(_) | Event::Lost(_) | Event::Moved(_));
        match events.iter().find(|event| is_fatal(event)) {
            Some(wrong) => {
                Err(Failure::Other(format!("unexpected event on a session stream: {wrong:?}")))
            }
            None => Ok(events),
        }
    }

    /// Renews all sessions of the stream in one operation, and waits until all are renewed.
    pub async fn renew(&mut self) -> Result<(), Failure> {
        self.number += 1;
        let sessions = self.sessions.clone();
        let number = self.number;
        let mut missing: BTreeSet<u64> = sessions.iter().copied().collect();
        let renew = Op::Renew(RenewSessions { sessions, number, ..Default::default() });
        self.send_ops(vec![SessionOp { op: Some(renew) }]).await?;

        while !missing.is_empty() {
            for event in self.next_events().await? {
                if let Event::Renewed(renewed) = event
                    && renewed.number >= number
                {
                    for session in &renewed.sessions {
                        missing.remove(session);
                    }
                }
            }
        }
        Ok(())
    }

    /// Acquires the locks, assigning them round-robin to the stream's sessions. If `waits` is true,
    /// another client holds the locks, and it is enough that the requests are queued.
    pub async fn acquire(&mut self, names: Vec<String>, waits: bool) -> Result<(), Failure> {
        let mut ops = Vec::with_capacity(names.len());
        for (at, name) in names.into_iter().enumerate() {
            let turn = at % self.sessions.len();
            if turn == 0 {
                self.ticket += 1;
            }
            ops.push(Op::Acquire(Acquire {
                session: self.sessions[turn],
                ticket: self.ticket,
                names: vec![name],
                wait: waits.then_some(acquire::Wait::WaitForever(true)),
                // `acked` lets the server forget the outcomes of all lower tickets. At most
                // `IN_FLIGHT_MAX` operations are in flight, so the outcomes of tickets that far
                // back have arrived.
                acked: self.ticket.saturating_sub(IN_FLIGHT_MAX as u64).max(1),
                ..Acquire::default()
            }));
        }

        let mut rejected = None;
        let taken = self.execute(ops, |event| {
            let Event::Outcome(outcome) = event else { return false };
            match outcome.outcome {
                Some(Outcome::Granted(_)) => {}
                Some(Outcome::Queued(_)) if waits => {}
                other => rejected = rejected.take().or(other),
            }
            true
        });
        taken.await?;

        match rejected {
            Some(rejected) => Err(Failure::Other(format!("a lock was not granted: {rejected:?}"))),
            None => Ok(()),
        }
    }
}
