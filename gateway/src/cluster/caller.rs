//! Retries a call, unchanged, until it has a response or its deadline has passed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftlock::environment::PROBE_DELAY;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Request, Response, Status};

use super::link::{Credentials, Link, LockClient, Miss, greet, greet_as_stranger};
use super::servers::Servers;
use crate::rejection::Rejection;

/// The timeout of one Redis command. It is long enough for several elections.
pub const PATIENCE: Duration = Duration::from_secs(5);

/// The pause before a retry, and between two checks on a call whose server is silent.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// When an overloaded leader rejects an acquire, the gateway retries it after each of these pauses,
/// less some jitter. If the last retry is rejected too, the client gets an error. In total, the
/// pauses are longer than a slow commit. They also delay the error, which slows down clients that
/// retry immediately.
const BUSY_PAUSES_MS: [u64; 4] = [100, 200, 400, 800];

/// Makes the calls of one Redis command.
#[derive(Clone)]
pub struct Caller {
    pub servers: Arc<Servers>,
    pub credentials: Credentials,
    pub deadline: Instant,
}

pub struct Called<A> {
    pub response: Result<A, Rejection>,
    /// An attempt got no response. The cluster may have executed it, or may still do so.
    pub has_lost_attempt: bool,
}

/// Determines when a call is given up before its deadline.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// An acquire is useless once its client has disconnected, and is shed first under overload.
    Acquire {
        has_hung_up: &'a AtomicBool,
    },
    Other,
}

impl Purpose<'_> {
    fn is_abandoned(self) -> bool {
        matches!(self, Purpose::Acquire { has_hung_up } if has_hung_up.load(Ordering::Relaxed))
    }

    /// The pause after the leader was busy, or `None` to give up.
    fn busy_pause(self, earlier_pauses: usize) -> Option<Duration> {
        let Purpose::Acquire { .. } = self else { return Some(RETRY_PAUSE) };
        let longest = *BUSY_PAUSES_MS.get(earlier_pauses)?;
        Some(Duration::from_millis(fastrand::u64(longest / 2..=longest)))
    }
}

impl Caller {
    /// Checks the credentials with the cluster.
    pub async fn authenticate(&self) -> Result<(), Rejection> {
        self.call((), greet).await.response?;
        if !self.servers.dialer.is_public {
            return Ok(());
        }
        // Success proves nothing if the server accepts any password. `Dialer::dial` ruled that out
        // when it connected, but a proxy can keep the connection open while the servers behind it
        // restart without an ACL file. So check again that invalid credentials are rejected.
        match self.call((), greet_as_stranger).await.response {
            Err(Rejection::NoAuth(_)) => Ok(()),
            Err(other) => Err(other),
            Ok(()) => Err(Rejection::NoLeader(
                "the servers accept any password, because they have no ACL file".to_owned(),
            )),
        }
    }

    pub(super) fn call<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        message: Q,
        send: impl Fn(LockClient, Request<Q>) -> F + Copy,
    ) -> impl Future<Output = Called<A>> {
        self.call_for(Purpose::Other, message, send)
    }

    pub(super) async fn call_for<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        purpose: Purpose<'_>,
        message: Q,
        send: impl Fn(LockClient, Request<Q>) -> F + Copy,
    ) -> Called<A> {
        let servers = &self.servers;
        let mut has_lost_attempt = false;
        let mut is_running = false;
        // How many attempts in a row have found the leader busy.
        let mut busy_count = 0;

        let attempts = async {
            // If the deadline has already passed, let the timeout fire without sending the call.
            if self.deadline <= Instant::now() {
                std::future::pending::<()>().await;
            }

            loop {
                let link = servers.link(&self.credentials).await?;
                if purpose.is_abandoned() {
                    return Err(Rejection::hung_up());
                }

                is_running = true;
                let attempt = tokio::select! {
                    biased;
                    attempt = servers.dialer
                        .attempt(&link, &self.credentials, message.clone(), send) => attempt,
                    () = self.replaced(&link) => Err(Miss::Unknown("no response".to_owned())),
                };
                is_running = false;

                let problem = match attempt {
                    Ok(response) => match servers.check_cluster(response.metadata()) {
                        Ok(()) => return Ok(response.into_inner()),
                        Err(problem) => problem,
                    },
                    Err(Miss::Rejected(rejection)) => return Err(rejection),
                    // Keep the connection: it works, and other clients' renewals need it.
                    Err(Miss::Busy(_)) => {
                        let pause = purpose.busy_pause(busy_count).ok_or(Rejection::Overloaded)?;
                        busy_count += 1;
                        sleep(pause).await;
                        continue;
                    }
                    Err(Miss::NotExecuted(problem)) => problem,
                    Err(Miss::Unknown(problem)) => {
                        has_lost_attempt = true;
                        problem
                    }
                };

                busy_count = 0;
                servers.discard(&link, problem);
                sleep(RETRY_PAUSE).await;
            }
        };

        let response = timeout_at(self.deadline, attempts).await.unwrap_or_else(|_| {
            if busy_count > 0 && !is_running {
                return Err(Rejection::Overloaded);
            }
            let problems = servers.problems();
            Err(Rejection::NoLeader(format!(
                "no response from a leader within {PATIENCE:?}, so the outcome is unknown; retry, and check `raftlock status` ({problems})"
            )))
        });
        Called { response, has_lost_attempt: has_lost_attempt || is_running }
    }

    /// Completes when a call has waited unusually long, and the gateway has switched to
    /// another connection.
    async fn replaced(&self, link: &Arc<Link>) {
        sleep(PROBE_DELAY).await;
        while self.servers.is_current(link) {
            self.servers.check_leader(&self.credentials);
            sleep(RETRY_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use raftlock::environment::{ClientEnvironment, Connection};
    use raftlock_proto::{CLUSTER_ID_KEY, LEADER_KEY};
    use tokio::io::DuplexStream;
    use tonic::Code;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;
    use crate::cluster::link::Dialer;

    /// Two servers with an ACL file. The follower takes over as soon as the first leader freezes.
    #[derive(Default)]
    struct FakeCluster {
        freezes_on_invalid_password: AtomicBool,
        has_frozen: AtomicBool,
    }

    impl FakeCluster {
        fn servers(self: Arc<Self>) -> Arc<Servers> {
            let environment = ClientEnvironment {
                resolve: None,
                dial: Arc::new(move |target| {
                    let (ours, theirs) = tokio::io::duplex(1 << 16);
                    tokio::spawn(self.clone().serve(theirs, target.name == "leader:1"));
                    Box::pin(async { Ok(Box::new(ours) as Connection) })
                }),
                ..ClientEnvironment::production()
            };
            let dialer = Dialer { environment, has_tls: true, is_public: true };
            Arc::new(Servers::new(vec!["leader:1".to_owned(), "follower:1".to_owned()], dialer))
        }

        async fn serve(self: Arc<Self>, socket: DuplexStream, is_first_leader: bool) {
            let Ok(mut connection) = h2::server::handshake(socket).await else { return };
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let is_valid = request.headers()["authorization"] == "Bearer right";
                if is_first_leader
                    && !is_valid
                    && self.freezes_on_invalid_password.load(Ordering::Relaxed)
                {
                    self.has_frozen.store(true, Ordering::Relaxed);
                    std::future::pending::<()>().await;
                }

                let code = if is_valid { Code::Ok } else { Code::Unauthenticated };
                let details = ErrorDetails::with_error_info("ANY", "raftlock", []);
                let mut response = Status::with_error_details(code, "", details).into_http();
                response.headers_mut().insert(CLUSTER_ID_KEY, 1.into());
                if !is_first_leader && !self.has_frozen.load(Ordering::Relaxed) {
                    response.headers_mut().insert(LEADER_KEY, "leader:1".parse().expect("ASCII"));
                }
                let _ = respond.send_response(response, true);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn authentication_fails_over_promptly_if_the_leader_freezes_during_the_acl_check() {
        let cluster = Arc::new(FakeCluster::default());
        let caller = Caller {
            servers: cluster.clone().servers(),
            credentials: Credentials::password(b"right").expect("a valid password"),
            deadline: Instant::now() + PATIENCE,
        };
        caller.authenticate().await.expect("the first leader accepts the password");

        cluster.freezes_on_invalid_password.store(true, Ordering::Relaxed);
        let began = Instant::now();
        caller.authenticate().await.expect("the next leader accepts the password");
        assert!(cluster.has_frozen.load(Ordering::Relaxed));
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }
}
