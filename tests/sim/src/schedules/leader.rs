//! The server side of the SDK tests. Serves an [`InstantLeader`] over in-memory gRPC connections,
//! advances its clock, and records the holders of each lock over time.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::instant_leader::{InstantLeader, InstantLeaderStream};
use raftlock_proto::v1::raft_lock_server::{RaftLock, RaftLockServer};
use raftlock_proto::{CLUSTER_ID_KEY, v1};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::Stream;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::history::Timelines;
use crate::world::lock;

/// The interval at which an idle leader advances cluster time (the clock for leases), as in the
/// real server.
const TICK: Duration = raftlock_server::clock::TICK;

/// A handle to the simulated leader. Clones share its state.
#[derive(Clone)]
pub(super) struct Leader(Arc<Mutex<State>>);

struct State {
    instant: InstantLeader,
    began: Instant,
    /// When cluster time last advanced.
    moved: Instant,
    locks: Vec<String>,
    log: Timelines,
    /// The fencing tokens of the current holders.
    held_tokens: Vec<u64>,
    broken: Option<String>,
}

impl Leader {
    /// Creates the leader and starts its clock.
    pub(super) fn new(locks: &[String]) -> Leader {
        let now = Instant::now();
        let state = State {
            instant: InstantLeader::default(),
            began: now,
            moved: now,
            locks: locks.to_vec(),
            log: Timelines::default(),
            held_tokens: Vec::new(),
            broken: None,
        };
        let leader = Leader(Arc::new(Mutex::new(state)));
        let ticking = leader.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TICK).await;
                ticking.with(|_| ());
            }
        });
        leader
    }

    /// Serves every connection that arrives.
    pub(super) fn serve(&self, accepted: mpsc::UnboundedReceiver<DuplexStream>) {
        let incoming = futures_util::StreamExt::map(
            UnboundedReceiverStream::new(accepted),
            Ok::<_, std::io::Error>,
        );
        let service = RaftLockServer::new(Service(self.clone()));
        tokio::spawn(
            tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming),
        );
    }

    /// Returns the holders of each lock over time. Fails if the table violated an invariant, or if
    /// a session, held lock or waiter remains.
    pub(super) fn verdict(&self) -> Result<Timelines, String> {
        let state = lock(&self.0);
        if let Some(broken) = &state.broken {
            return Err(broken.clone());
        }
        let left = state.instant.table().counts();
        if (left.sessions, left.held, left.waiters) != (left.done, left.done, 0) {
            return Err(format!("H9: {left:?} are left after all clients have closed"));
        }
        Ok(state.log.clone())
    }

    /// The fencing token of the lock's holder. If the lock is marked done (its job has finished),
    /// the token of the holder that marked it.
    pub(super) fn token(&self, name: &str) -> Option<u64> {
        let state = lock(&self.0);
        state.instant.table().get(name, 1).holders.first().map(|holder| holder.token.get())
    }

    /// Revokes a lock, as an operator might at any moment. Returns whether the lock was held.
    pub(super) fn revoke(&self, name: &str) -> bool {
        self.with(|instant| instant.revoke(name))
    }

    /// Advances cluster time by the time that has passed, then runs `act` on the leader.
    fn with<T>(&self, act: impl FnOnce(&mut InstantLeader) -> T) -> T {
        let mut state = lock(&self.0);
        let now = Instant::now();
        let passed = ((now - state.moved).as_millis() as u64).min(2 * TICK.as_millis() as u64);
        if passed > 0 {
            state.instant.pass(passed);
            state.moved = now;
        }
        let done = act(&mut state.instant);
        state.observe(now);
        done
    }
}

impl State {
    fn observe(&mut self, now: Instant) {
        let at = now - self.began;
        let mut held = Vec::new();
        for name in &self.locks {
            let view = self.instant.table().get(name, 1);
            let token = |is_done| {
                let holder = view.holders.first().filter(|holder| holder.is_done == is_done);
                holder.map(|holder| holder.token.get())
            };
            held.extend(token(false));
            self.log.holds(at, name, token(false));
            self.log.marked_done(at, name, token(true));
            self.log.waits(at, name, view.queue_length > 0);
        }
        for token in self.held_tokens.iter().filter(|token| !held.contains(token)) {
            self.log.ends(at, *token);
        }
        self.held_tokens = held;
        if let Err(broken) = self.instant.table().check() {
            self.broken.get_or_insert(broken);
        }
    }
}

struct Service(Leader);

type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl RaftLock for Service {
    type SessionStream = Responses<v1::SessionResponse>;

    async fn session(
        &self,
        request: Request<Streaming<v1::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let stream = self.0.with(InstantLeader::open);
        let (leader, mut incoming, mine) = (self.0.clone(), request.into_inner(), stream.clone());
        tokio::spawn(async move {
            while let Ok(Some(message)) = incoming.message().await {
                leader.with(|instant| instant.take(&mine, message));
            }
            leader.with(|instant| instant.close(&mine));
        });
        Ok(named(Box::pin(responses(stream)) as Self::SessionStream))
    }

    type WatchStream = Responses<v1::WatchResponse>;

    async fn watch(
        &self,
        _: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("schedules do not read"))
    }

    async fn revoke(
        &self,
        _: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        Err(Status::unimplemented("schedules revoke locks by themselves"))
    }

    async fn get_lock(
        &self,
        _: Request<v1::GetLockRequest>,
    ) -> Result<Response<v1::GetLockResponse>, Status> {
        Err(Status::unimplemented("schedules do not read"))
    }

    async fn list_locks(
        &self,
        _: Request<v1::ListLocksRequest>,
    ) -> Result<Response<v1::ListLocksResponse>, Status> {
        Err(Status::unimplemented("schedules do not read"))
    }

    async fn history(
        &self,
        _: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        Err(Status::unimplemented("schedules do not read"))
    }

    async fn lock(
        &self,
        _: Request<v1::LockRequest>,
    ) -> Result<Response<v1::LockResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn unlock(
        &self,
        _: Request<v1::UnlockRequest>,
    ) -> Result<Response<v1::UnlockResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn annotate(
        &self,
        _: Request<v1::AnnotateRequest>,
    ) -> Result<Response<v1::AnnotateResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    type BatchStream = Responses<v1::BatchResponse>;

    async fn batch(
        &self,
        _: Request<v1::BatchRequest>,
    ) -> Result<Response<Self::BatchStream>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn renew(
        &self,
        _: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }
}

fn responses(
    stream: InstantLeaderStream,
) -> impl Stream<Item = Result<v1::SessionResponse, Status>> + Send {
    futures_util::stream::unfold(stream, |stream| async move {
        let message = stream.next().await?;
        Some((Ok(message), stream))
    })
}

fn named<T>(body: T) -> Response<T> {
    let mut response = Response::new(body);
    response.metadata_mut().insert(CLUSTER_ID_KEY, "schedules".parse().expect("a header"));
    response
}
