//! Tells a client that has several addresses that this server is a cluster by itself, before the
//! client relies on it. Those addresses may be unrelated servers, which would each grant every lock.

use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use futures_util::future::{Either, ready};
use http::Request;
use raftlock_proto::{CLUSTER_ID_KEY, NO_SINGLE_SERVER_KEY};
use tonic::body::Body;

use crate::api::edge::Edge;
use crate::api::middleware::{Inner, Step, StepFuture};
use crate::leader::status;
use crate::raft::RaftHandle;

/// The path prefix of the lock service. Admin calls must keep working, to diagnose such a setup.
const LOCK_SERVICE: &str = "/raftlock.v1.RaftLock/";

#[derive(Clone)]
pub struct SingleServer {
    pub edge: Arc<Edge>,
    pub raft: Arc<OnceLock<RaftHandle>>,
}

impl Step for SingleServer {
    fn take<S: Inner>(&self, inner: &mut S, request: Request<Body>) -> StepFuture<S::Future> {
        // A server that has just started reports no members yet.
        let may_be_alone = |raft: &RaftHandle| raft.positions().members.len() <= 1;

        if request.headers().contains_key(NO_SINGLE_SERVER_KEY)
            && request.uri().path().starts_with(LOCK_SERVICE)
            && let Some(cluster) = self.edge.cluster()
            && self.raft.get().is_some_and(may_be_alone)
        {
            let mut status = status::single_server();
            status.metadata_mut().insert(CLUSTER_ID_KEY, cluster.clone());
            return Either::Left(ready(Ok(status.into_http())).boxed());
        }
        Either::Right(inner.call(request))
    }
}
