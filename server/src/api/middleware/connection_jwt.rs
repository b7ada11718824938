//! Tracks the JWT that a connection has used last, so that the connection can be closed when that
//! token expires.
//!
//! Closing the connection makes the Rust SDK and the CLI pick up a new token, because they read
//! their token file only when they connect. A client that has already sent a newer token keeps its
//! connection, and only its calls and streams with the old token fail. A proxy that sends many
//! clients' tokens over one connection sets [`SHARED_CONNECTION_KEY`], and is never disconnected.

use std::future::pending;
use std::sync::Arc;

use http::Request;
use http::header::AUTHORIZATION;
use raftlock_proto::SHARED_CONNECTION_KEY;
use tokio::sync::watch;
use tonic::body::Body;

use crate::auth::{AccessDenied, Requester, VerifiedJwt};

/// The state of a connection's latest JWT. Shared between the connection and any of its requests
/// that may carry a JWT.
#[derive(Clone, Default)]
pub(crate) struct ConnectionJwt(watch::Sender<LastJwt>);

#[derive(Clone, Default)]
enum LastJwt {
    #[default]
    None,
    Accepted(Arc<VerifiedJwt>),
    Expired,
}

impl ConnectionJwt {
    /// Adds this tracker to the extensions of a request that may carry a JWT. A JWT always contains
    /// dots, and a static auth token never does. Skipping requests without a dot saves
    /// an allocation.
    pub fn attach(&self, request: &mut Request<Body>) {
        let has_jwt = request
            .headers()
            .get(AUTHORIZATION)
            .is_some_and(|header| header.as_bytes().contains(&b'.'));
        if has_jwt && !request.headers().contains_key(SHARED_CONNECTION_KEY) {
            request.extensions_mut().insert(self.clone());
        }
    }

    /// Records on the request's connection whether the request's JWT, if any, was accepted or
    /// has expired.
    pub fn note(request: &Request<Body>, requester: &Result<Requester, AccessDenied>) {
        let new = match requester.as_ref().map(Requester::jwt) {
            Ok(Some(jwt)) => LastJwt::Accepted(jwt.clone()),
            Err(AccessDenied::Expiring(_) | AccessDenied::Expired(_)) => LastJwt::Expired,
            Ok(None) | Err(_) => return,
        };

        let Some(ConnectionJwt(last)) = request.extensions().get() else { return };
        last.send_if_modified(|last| {
            let is_same = matches!(
                (&*last, &new),
                (LastJwt::Accepted(old), LastJwt::Accepted(new)) if Arc::ptr_eq(old, new)
            );
            *last = new;
            !is_same
        });
    }

    /// Waits until the latest JWT expires or its signing key is removed. Cancel safe.
    pub async fn expired(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let last = changes.borrow_and_update().clone();
            let expired = async {
                match last {
                    LastJwt::None => pending().await,
                    LastJwt::Accepted(jwt) => drop(jwt.expired().await),
                    LastJwt::Expired => {}
                }
            };
            tokio::select! {
                biased;
                // Cannot fail, because `self` owns the sender.
                _ = changes.changed() => {}
                () = expired => return,
            }
        }
    }
}
