//! Unary calls with failover: tries the endpoints in turn for a few seconds, until one responds.
//!
//! If there was no connection, or the server responded UNAVAILABLE with a RaftLock error reason,
//! the call was certainly not executed, and the next server is tried. After a timeout or a broken
//! connection, the call may have been executed. Its outcome is then *unknown*, and it is retried
//! only if it is idempotent.
//!
//! While an idempotent call waits for its response, the server is health-checked. If a check fails,
//! the call is retried on another server. The old attempt stays open, because the leader could take
//! its cancellation to mean that the caller has given up. It would then drop the caller from the
//! lock's queue, or release a lock that it has just granted.
//!
//! The Redis gateway cannot share this loop, because it needs the opposite policy. It has one
//! connection to the leader for all its clients, cancels stalled attempts, and retries until the
//! deadline.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

use futures_util::stream::{FuturesOrdered, StreamExt};
use raftlock::ServerChannel;
use raftlock::environment::{ClientEnvironment, PROBE_DELAY, REDIAL_DELAY, is_missed};
use raftlock::single_server::{SURVEY_LIMIT, SingleServerCheck};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{StatusRequest, StatusResponse};
use raftlock_proto::{NO_SINGLE_SERVER_KEY, reason};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

use crate::args::target::Target;
use crate::output::failure::{Failure, chain};
use crate::output::print::brief;
use crate::rpc::dial::{self, Dialed, Dials};

/// How long servers are tried, in addition to the first DNS lookup and to the time that the call
/// waits for a lock.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long one server may take to respond to a call that it handles without the leader, such as a
/// status request.
const RESPONSE_LIMIT: Duration = Duration::from_secs(2);

/// No attempt starts with less time left than this, because it could time out with an
/// unknown outcome.
const LAST_MOMENT: Duration = Duration::from_millis(500);

/// Pause between two rounds over all endpoints. After the leader's process dies, electing a new
/// leader takes about this long.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// How many attempts stay open after their health checks failed. Older ones are canceled, because
/// retries have superseded them.
const ABANDONED_MAX: usize = 4;

/// The maximum response size: enough for a lock with a thousand holders and all their metadata.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// One attempt of a call, on one server.
#[derive(Clone)]
pub struct Attempt {
    /// A client for the server's lock service.
    pub client: RaftLockClient<ServerChannel>,
    /// A client for the server's admin service.
    pub admin: AdminClient<ServerChannel>,
    /// Time since the first attempt.
    pub elapsed: Duration,
    /// Whether an earlier attempt may have been executed.
    pub is_retry: bool,
    /// How long the response may take.
    limit: Duration,
    /// Whether a server that is a cluster by itself must reject the request.
    excludes_single_server: bool,
}

impl Attempt {
    /// The request, with a deadline after which the servers drop it instead of executing it late.
    pub fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        request.set_timeout(self.limit);
        if self.excludes_single_server {
            request.metadata_mut().insert(NO_SINGLE_SERVER_KEY, MetadataValue::from_static("1"));
        }
        request
    }

    /// Makes the call. If `server` turns out to be a cluster by itself, repeats the call once the
    /// other endpoints have raised no objection.
    async fn make<A>(
        self,
        call: impl AsyncFn(Attempt) -> Result<Response<A>, Status>,
        server: String,
        single_server: &SingleServerCheck,
        environment: &ClientEnvironment,
    ) -> Result<A, AttemptError> {
        let started = Instant::now();
        let outcome = await_response(call(self.clone()), self.limit).await;
        let Err(AttemptError::Rejected(status)) = &outcome else { return outcome };
        let Some(cluster) = raftlock::single_server_cluster(status) else { return outcome };

        let ask = |target| raftlock::cluster_at(environment, target);
        single_server.check(&server, &cluster, ask).await.map_err(AttemptError::Foreign)?;

        let limit = self.limit.saturating_sub(started.elapsed());
        let elapsed = self.elapsed + started.elapsed();
        let again = Attempt { elapsed, limit, excludes_single_server: false, ..self };
        await_response(call(again), limit).await
    }
}

/// Why a call failed.
#[derive(Debug)]
pub enum NoResponse {
    /// The server rejected the request, because it is invalid or cannot be executed.
    Rejected(Status),
    /// No leader responded.
    NoLeader {
        /// Whether the call may have been executed.
        may_be_done: bool,
        /// How long servers were tried. `None` if more time would not have helped.
        limit: Option<Duration>,
        /// The last error of each endpoint, one per line.
        tried: String,
    },
}

impl NoResponse {
    /// Converts this error to the failure of a command. `unknown` tells the user what an unknown
    /// outcome means. Reads pass an empty string, because it does not matter whether they
    /// were executed.
    pub fn into_failure(self, unknown: &str) -> Failure {
        match self {
            NoResponse::Rejected(status) => rejected(&status),
            NoResponse::NoLeader { may_be_done: true, tried, .. } if !unknown.is_empty() => {
                Failure::NoLeader(format!(
                    "no response from the leader, so the outcome is unknown: {unknown}{tried}"
                ))
            }
            NoResponse::NoLeader { limit, tried, .. } => {
                let within =
                    limit.map(|limit| format!(" within {}", brief(limit))).unwrap_or_default();
                Failure::NoLeader(format!(
                    "could not reach a leader{within}; nothing was done{tried}"
                ))
            }
        }
    }
}

/// Fields of requests, and the flags that set them.
const FLAGS: [(&str, &str); 9] = [
    ("ttl_ms", "--ttl"),
    ("at_least_ms", "--ttl"),
    ("wait_ms", "--wait"),
    ("client_id", "--id"),
    ("resource_id", "NAME"),
    ("permits", "--permits"),
    ("fencing_token", "--token"),
    ("keep_ms", "--keep"),
    ("reason", "--reason"),
];

/// Replaces the field name at the start of a server's message by the flag that the user knows.
fn with_flag(message: &str) -> String {
    let field = FLAGS
        .iter()
        .find_map(|(field, flag)| Some((flag, message.strip_prefix(field)?.strip_prefix(':')?)));
    field.map_or(message.to_owned(), |(flag, problem)| format!("{flag}:{problem}"))
}

fn rejected(status: &Status) -> Failure {
    let text = with_flag(status.message());
    let reason = status.get_details_error_info().map(|info| info.reason);
    match (reason.as_deref(), status.code()) {
        (Some(reason::TOKEN_REQUIRED), _) => {
            Failure::Usage(format!("{text}; select one with --token"))
        }
        (Some(reason::QUEUE_FULL), _) => Failure::NotAcquired(text),
        (_, Code::InvalidArgument) => Failure::Usage(text),
        (_, Code::PermissionDenied | Code::Unauthenticated) => Failure::NotAllowed(text),
        _ => Failure::Other(text),
    }
}

/// Converts the error of a call on a connection that the caller opened itself, as in `bench`.
pub fn failed(status: Status) -> Failure {
    match classify(status) {
        AttemptError::Rejected(status) => rejected(&status),
        AttemptError::NotDone(why) | AttemptError::Unknown(why) | AttemptError::Foreign(why) => {
            Failure::NoLeader(why)
        }
    }
}

/// Makes an idempotent call, and retries it even after an unknown outcome. `wait` is how long the
/// call may wait for a lock.
pub async fn idempotent<A>(
    target: &Target,
    wait: Duration,
    call: impl AsyncFn(Attempt) -> Result<Response<A>, Status>,
) -> Result<A, NoResponse> {
    Rounds { wait, ..Rounds::of(target) }.run(call).await
}

/// Like [`idempotent`], for a slow operation: long attempts may take `lasts` in total, in addition
/// to [`PATIENCE`].
pub async fn lasting<A>(
    target: &Target,
    lasts: Duration,
    call: impl AsyncFn(Attempt) -> Result<Response<A>, Status>,
) -> Result<A, NoResponse> {
    Rounds { lasts, ..Rounds::of(target) }.run(call).await
}

/// Makes a call that is not idempotent. Retries only if the call was certainly not executed.
pub async fn once<A>(
    target: &Target,
    call: impl AsyncFn(Attempt) -> Result<Response<A>, Status>,
) -> Result<A, NoResponse> {
    Rounds { is_idempotent: false, ..Rounds::of(target) }.run(call).await
}

/// Requests the status of each server behind one DNS name, without retries. The result includes
/// servers that do not respond.
pub async fn statuses(
    target: &Target,
    name: &str,
) -> Vec<(String, Result<StatusResponse, Failure>)> {
    let mut responses = BTreeMap::new();
    let mut silent = Vec::new();
    for (endpoint, response) in concurrently(target, &[name.to_owned()], ask_status).await {
        match response {
            Ok(status) => {
                let id = status.node.as_ref().map(|node| node.id);
                responses.insert(id, (endpoint, Ok(status)));
            }
            Err(why) => silent.push((endpoint, Err(why))),
        }
    }

    let mut all: Vec<_> = responses.into_values().collect();
    silent.retain(|(endpoint, _)| {
        is_missed(endpoint, all.iter().map(|(reached, _)| reached.as_str()))
    });
    all.append(&mut silent);
    all
}

/// Makes a call once on every server, leader or not. One DNS name may resolve to several servers.
pub async fn each<A>(
    target: &Target,
    call: impl AsyncFn(ServerChannel) -> Result<Response<A>, Status>,
) -> Vec<(String, Result<A, Failure>)> {
    let limited = async |channel| match timeout(RESPONSE_LIMIT, call(channel)).await {
        Ok(response) => response.map(Response::into_inner).map_err(failed),
        Err(_) => Err(Failure::NoLeader(format!("no response within {}", brief(RESPONSE_LIMIT)))),
    };
    concurrently(target, &target.endpoints, limited).await
}

/// Calls every address of `names` as soon as it connects, so that a slow response does not delay
/// the other calls.
async fn concurrently<A>(
    target: &Target,
    names: &[String],
    call: impl AsyncFn(ServerChannel) -> Result<A, Failure>,
) -> Vec<(String, Result<A, Failure>)> {
    let mut dials = Dials::new(&target.environment, names, RESPONSE_LIMIT);
    let mut pending = FuturesOrdered::new();
    let mut responses = Vec::new();
    let ask = async |(endpoint, channel): Dialed| match channel {
        Ok(channel) => (endpoint, call(channel).await),
        Err(why) => (endpoint, Err(Failure::NoLeader(why.to_string()))),
    };

    loop {
        tokio::select! {
            biased;
            Some(response) = pending.next() => responses.push(response),
            Some(dialed) = dials.next() => pending.push_back(ask(dialed)),
            else => return responses,
        }
    }
}

/// Collects the successful responses. Fails if there are none, or if any server rejected the call.
pub fn successful_responses<A>(
    results: Vec<(String, Result<A, Failure>)>,
) -> Result<Vec<A>, Failure> {
    let mut responses = Vec::new();
    let mut silent = String::new();
    for (endpoint, response) in results {
        match response {
            Ok(response) => responses.push(response),
            Err(Failure::NoLeader(why)) => silent += &format!("\n  {endpoint}: {why}"),
            Err(rejection) => return Err(rejection),
        }
    }

    match responses.is_empty() {
        false => Ok(responses),
        true => Err(Failure::NoLeader(format!("no server responded{silent}"))),
    }
}

/// Requests the status of one server, once.
pub async fn status(target: &Target, address: &str) -> Result<StatusResponse, Failure> {
    let channel = dial::connect(&target.environment, address).await;
    ask_status(channel.map_err(|why| Failure::NoLeader(why.to_string()))?).await
}

/// Opens one connection to one server.
pub async fn connect(target: &Target, address: &str) -> Result<ServerChannel, Failure> {
    let channel = dial::connect(&target.environment, address).await;
    channel.map_err(|why| Failure::NoLeader(format!("{address}: {why}")))
}

async fn ask_status(channel: ServerChannel) -> Result<StatusResponse, Failure> {
    let mut client = AdminClient::new(channel);
    match timeout(RESPONSE_LIMIT, client.status(StatusRequest {})).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(match rejected(&status) {
            Failure::NotAllowed(why) => Failure::NotAllowed(why),
            _ => Failure::NoLeader(in_words(&status)),
        }),
        Err(_) => Err(Failure::NoLeader(format!("no response within {}", brief(RESPONSE_LIMIT)))),
    }
}

/// Why one attempt failed.
enum AttemptError {
    /// The server did not execute the call.
    NotDone(String),
    Unknown(String),
    Rejected(Status),
    /// The server is a cluster by itself, and another endpoint belongs to a different one.
    Foreign(String),
}

/// Tries all endpoints, round after round, until the time limit is reached.
struct Rounds<'a> {
    target: &'a Target,
    /// How long the call may wait for a lock. Added to [`PATIENCE`] to give the overall time limit.
    wait: Duration,
    /// The time that remains for long attempts. Added to the time limit of the next attempt.
    lasts: Duration,
    /// Whether the call can be retried after an unknown outcome.
    is_idempotent: bool,
    /// The last failure of each endpoint. Each round looks up DNS names again, so this may contain
    /// addresses that are no longer used.
    misses: BTreeMap<String, String>,
    any_unknown: bool,
    /// Whether an endpoint failed in this round with an error that may be transient.
    may_change: bool,
    next_round: Instant,
}

impl Rounds<'_> {
    fn of(target: &Target) -> Rounds<'_> {
        Rounds {
            target,
            wait: Duration::ZERO,
            lasts: Duration::ZERO,
            is_idempotent: true,
            misses: BTreeMap::new(),
            any_unknown: false,
            may_change: false,
            next_round: Instant::now() + REDIAL_DELAY,
        }
    }

    async fn run<A>(
        mut self,
        call: impl AsyncFn(Attempt) -> Result<Response<A>, Status>,
    ) -> Result<A, NoResponse> {
        let mut limit = PATIENCE + self.wait;
        let mut dials = Dials::new(&self.target.environment, &self.target.endpoints, limit);
        let environment = &self.target.environment;
        let single_server = SingleServerCheck::new(
            self.target.endpoints.clone(),
            environment.resolve.clone(),
            SURVEY_LIMIT,
        );
        let mut abandoned = VecDeque::new();
        let is_probed = self.is_idempotent && self.lasts.is_zero();

        while let Some((endpoint, channel)) = self.next_connection(&mut dials).await {
            let left = dials.left();
            let started = Instant::now();
            let outcome = match channel {
                Ok(_) if left < LAST_MOMENT => continue,
                Ok(channel) => {
                    let attempt = Attempt {
                        excludes_single_server: single_server.is_needed(dials.addresses()),
                        ..self.attempt(channel.clone(), left)
                    };
                    let server = endpoint.clone();
                    let mut response =
                        Box::pin(attempt.make(&call, server, &single_server, environment));
                    tokio::select! {
                        biased;
                        outcome = &mut response => outcome,
                        () = until_unhealthy(channel), if is_probed => {
                            abandoned.truncate(ABANDONED_MAX - 1);
                            abandoned.push_front(response);
                            Err(AttemptError::Unknown(
                                "no response, and the server failed a health check".into()
                            ))
                        }
                    }
                }
                // A retry cannot fix a TLS mismatch between this client and the server.
                Err(why) if why.kind() == io::ErrorKind::InvalidData => {
                    self.misses.insert(endpoint, why.to_string());
                    continue;
                }
                Err(why) => Err(AttemptError::NotDone(why.to_string())),
            };

            match outcome {
                Ok(response) => return Ok(response),
                Err(AttemptError::Rejected(status)) => return Err(NoResponse::Rejected(status)),
                Err(AttemptError::Foreign(why)) => {
                    self.misses.insert(endpoint, why);
                    continue;
                }
                Err(AttemptError::NotDone(why)) => drop(self.misses.insert(endpoint, why)),
                Err(AttemptError::Unknown(why)) => {
                    self.misses.insert(endpoint, why);
                    self.any_unknown = true;
                    if !self.is_idempotent {
                        return Err(self.given_up(Some(limit)));
                    }
                }
            }

            let extension = self.take_extension(started.elapsed());
            dials.extend(extension);
            limit += extension;
            self.may_change = true;
            self.next_round = self.next_round.min(Instant::now() + ROUND_PAUSE);
        }

        let is_late = self.may_change || dials.left() < LAST_MOMENT;
        Err(self.given_up(is_late.then_some(limit)))
    }

    /// The next dial result, from this round or a later round. `None` at the time limit, or if no
    /// further round can help.
    async fn next_connection(&mut self, dials: &mut Dials) -> Option<Dialed> {
        loop {
            let has_time =
                dials.left() >= LAST_MOMENT + self.next_round.duration_since(Instant::now());
            tokio::select! {
                biased;
                dialed = dials.next() => match dialed {
                    None if self.may_change && has_time => sleep_until(self.next_round).await,
                    dialed => return dialed,
                },
                () = sleep_until(self.next_round), if has_time => {}
            }

            dials.start_round();
            self.may_change = false;
            self.next_round = Instant::now() + REDIAL_DELAY;
        }
    }

    /// An attempt gets all the time that is `left`, which a commit on slow disks may need. Health
    /// checks detect a failed server.
    fn attempt(&self, channel: ServerChannel, left: Duration) -> Attempt {
        Attempt {
            admin: AdminClient::new(channel.clone()),
            client: RaftLockClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX),
            elapsed: (PATIENCE + self.wait).saturating_sub(left),
            is_retry: self.any_unknown,
            limit: left + self.lasts,
            excludes_single_server: false,
        }
    }

    /// How far a failed attempt of this `duration` extends the time limit. A leader can work on a
    /// slow operation for a long time, and then hand it over to its successor. Quick failures
    /// extend nothing, so a cluster without a leader is still reported promptly.
    fn take_extension(&mut self, duration: Duration) -> Duration {
        if duration <= RESPONSE_LIMIT {
            return Duration::ZERO;
        }
        let extension = duration.min(self.lasts);
        self.lasts -= extension;
        extension
    }

    fn given_up(self, limit: Option<Duration>) -> NoResponse {
        let tried =
            self.misses.iter().map(|(address, why)| format!("\n  {address}: {why}")).collect();
        NoResponse::NoLeader { may_be_done: self.any_unknown, limit, tried }
    }
}

/// Resolves when a health check fails or is overdue.
async fn until_unhealthy(channel: ServerChannel) {
    loop {
        sleep(PROBE_DELAY).await;
        // Wait longer than the SDK's health check does, so that an attempt on a distant but healthy
        // server is not abandoned.
        let limit = PROBE_DELAY + PROBE_DELAY / 2;
        if timeout(limit, raftlock::is_serving(channel.clone())).await != Ok(true) {
            return;
        }
    }
}

async fn await_response<A>(
    call: impl Future<Output = Result<Response<A>, Status>>,
    limit: Duration,
) -> Result<A, AttemptError> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(classify(status)),
        Err(_) => Err(AttemptError::Unknown(format!("no response within {}", brief(limit)))),
    }
}

fn classify(status: Status) -> AttemptError {
    let is_ours = status.get_details_error_info().is_some();
    match status.code() {
        Code::Unavailable if is_ours => AttemptError::NotDone(in_words(&status)),
        // The status is from some other gRPC server, or from a proxy that did not forward the call.
        Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated if !is_ours => {
            AttemptError::NotDone(format!(
                "request rejected ({}); is this a RaftLock server?",
                in_words(&status)
            ))
        }
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Unknown
        | Code::Internal => AttemptError::Unknown(in_words(&status)),
        _ => AttemptError::Rejected(status),
    }
}

/// Describes a status by its underlying cause, which is more informative: "connection refused"
/// rather than "transport error".
fn in_words(status: &Status) -> String {
    // This is how tonic reports a body that is not gRPC.
    if let Some((_, http_status)) =
        status.message().split_once(" while receiving response with status: ")
    {
        return format!(
            "HTTP status {http_status}; if this is a proxy, check that it has a healthy backend and forwards HTTP/2"
        );
    }
    match std::error::Error::source(status) {
        Some(source) => chain(source),
        None => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::FutureExt;
    use raftlock::environment::Connection;
    use tonic_types::ErrorDetails;

    use super::*;

    fn miss(code: Code, reason: Option<&str>) -> &'static str {
        let status = match reason {
            Some(reason) => {
                let details = ErrorDetails::with_error_info(reason, "raftlock", HashMap::new());
                Status::with_error_details(code, "why", details)
            }
            None => Status::new(code, "why"),
        };
        match classify(status) {
            AttemptError::NotDone(_) => "not done",
            AttemptError::Unknown(_) => "unknown",
            AttemptError::Rejected(_) | AttemptError::Foreign(_) => "rejected",
        }
    }

    #[test]
    fn statuses_are_classified_by_whether_the_call_may_have_been_executed() {
        assert_eq!(miss(Code::Unavailable, Some("NO_LEADER")), "not done");
        assert_eq!(miss(Code::Unavailable, None), "unknown");
        assert_eq!(miss(Code::DeadlineExceeded, Some("OUTCOME_UNKNOWN")), "unknown");
        assert_eq!(miss(Code::Unknown, None), "unknown");
        assert_eq!(miss(Code::InvalidArgument, Some("INVALID_ARGUMENT")), "rejected");
        assert_eq!(
            miss(Code::Unimplemented, None),
            "not done",
            "another endpoint may be a RaftLock server"
        );
    }

    /// A target with two endpoints whose DNS lookups take `lookup`. `a:1` is black-holed, and
    /// connecting to `b:1` takes `dial`.
    fn distant(lookup: Duration, dial: Duration) -> Target {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            target: Target,
        }
        let mut target =
            <Line as clap::Parser>::parse_from(["raftlock", "--endpoints=a:1,b:1"]).target;
        target.environment.resolve =
            Some(Arc::new(move |name| Box::pin(sleep(lookup).map(|()| Ok(vec![name])))));
        target.environment.dial = Arc::new(move |to| {
            Box::pin(async move {
                sleep(if to.name == "a:1" { Duration::from_secs(3_600) } else { dial }).await;
                let (ours, theirs) = tokio::io::duplex(1 << 16);
                tokio::spawn(async move {
                    let mut server = h2::server::handshake(theirs).await.expect("HTTP/2");
                    while server.accept().await.is_some() {}
                });
                Ok(Box::new(ours) as Connection)
            })
        });
        target
    }

    #[tokio::test(start_paused = true)]
    async fn slow_lookups_and_handshakes_do_not_use_up_the_time_of_a_call() {
        let target = distant(Duration::from_millis(5_100), Duration::from_millis(1_200));
        idempotent(&target, Duration::ZERO, async |_| Ok(Response::new(())))
            .await
            .expect("a response");
        let responses = each(&target, async |_| Ok(Response::new(()))).await;
        assert!(responses.iter().any(|(endpoint, response)| endpoint == "b:1" && response.is_ok()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_black_holed_endpoint_does_not_delay_retries_of_the_others() {
        let target = distant(Duration::ZERO, Duration::ZERO);
        for outage_ms in [300, 1_100, 1_400, 3_000] {
            let recovers = Instant::now() + Duration::from_millis(outage_ms);
            let details = ErrorDetails::with_error_info("NO_LEADER", "raftlock", HashMap::new());
            let call = async |_| match Instant::now() < recovers {
                true => {
                    Err(Status::with_error_details(Code::Unavailable, "no leader", details.clone()))
                }
                false => Ok(Response::new(())),
            };
            idempotent(&target, Duration::ZERO, call).await.expect("a response");
            assert!(
                recovers.elapsed() < Duration::from_millis(400),
                "{outage_ms}: {:?}",
                recovers.elapsed()
            );
        }
    }

    /// Behind a load balancer, every dial may reach a dead server. A lookup delays each dial by a
    /// different time.
    #[tokio::test(start_paused = true)]
    async fn an_address_that_does_not_respond_is_redialed_in_every_round() {
        let mut target = distant(Duration::ZERO, Duration::ZERO);
        target.endpoints.truncate(1);
        let (dial, dials) = (target.environment.dial.clone(), Arc::new(AtomicU64::new(0)));
        let (counted, looked_up) = (dials.clone(), dials.clone());
        target.environment.resolve = Some(Arc::new(move |name| {
            let lookup = Duration::from_millis(50 - 10 * looked_up.load(Ordering::Relaxed).min(5));
            Box::pin(sleep(lookup).map(|()| Ok(vec![name])))
        }));
        target.environment.dial = Arc::new(move |to| {
            counted.fetch_add(1, Ordering::Relaxed);
            dial(to)
        });
        idempotent(&target, Duration::ZERO, async |_| Ok(Response::new(())))
            .await
            .expect_err("no server");
        assert_eq!(dials.load(Ordering::Relaxed), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_does_not_delay_the_calls_to_other_servers() {
        let mut target = distant(Duration::ZERO, Duration::ZERO);
        target.endpoints = ["b:1", "c:1", "d:1"].map(String::from).into();
        let (started, delay) = (Instant::now(), Duration::from_secs(1));
        let responses =
            each(&target, async |_| sleep(delay).map(|()| Ok(Response::new(()))).await).await;
        assert!(started.elapsed() < 2 * delay, "{:?}", started.elapsed());
        assert!(responses.iter().all(|(_, response)| response.is_ok()));
        assert!(responses.iter().map(|(endpoint, _)| endpoint).eq(&target.endpoints));
    }

    /// Fails after `delay`, as a server does that cannot execute the call.
    async fn not_leader(delay: Duration) -> Result<Response<()>, Status> {
        sleep(delay).await;
        let details = ErrorDetails::with_error_info("NOT_LEADER", "raftlock", HashMap::new());
        Err(Status::with_error_details(Code::Unavailable, "not the leader", details))
    }

    /// In `members replace`, the leader waits for the new server to catch up, and then transfers
    /// its leadership.
    #[tokio::test(start_paused = true)]
    async fn a_slow_operation_is_retried_after_a_long_attempt() {
        let target = distant(Duration::ZERO, Duration::ZERO);
        for catch_up_secs in [1, 5, 55] {
            let attempts = AtomicU64::new(0);
            let call = async |_| match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => not_leader(Duration::from_secs(catch_up_secs)).await,
                1..5 => not_leader(Duration::ZERO).await,
                _ => Ok(Response::new(())),
            };
            lasting(&target, Duration::from_secs(60), call).await.expect("the new leader responds");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_attempts_extend_the_time_limit_of_a_slow_operation() {
        let target = distant(Duration::ZERO, Duration::ZERO);
        let lasts = Duration::from_secs(60);
        for (attempt_ms, limit) in
            [(200, PATIENCE), (25_000, PATIENCE + lasts), (3_600_000, PATIENCE + lasts)]
        {
            let started = Instant::now();
            let call = async |_| not_leader(Duration::from_millis(attempt_ms)).await;
            lasting(&target, lasts, call).await.expect_err("no leader");
            assert!(
                started.elapsed() <= limit + ROUND_PAUSE,
                "{attempt_ms}: {:?}",
                started.elapsed()
            );
        }
    }

    #[test]
    fn a_rejection_names_the_flag_instead_of_the_field() {
        assert_eq!(
            with_flag("ttl_ms: must be at least 1 second"),
            "--ttl: must be at least 1 second"
        );
        assert_eq!(with_flag("ttl_ms and more"), "ttl_ms and more");
        assert_eq!(with_flag("metadata: is 5 KiB"), "metadata: is 5 KiB");
    }

    #[test]
    fn the_rejection_reason_determines_the_exit_code() {
        let code = |code, reason| {
            let details = ErrorDetails::with_error_info(reason, "raftlock", HashMap::new());
            rejected(&Status::with_error_details(code, "why", details)).exit_code()
        };
        assert_eq!(code(Code::InvalidArgument, "INVALID_ARGUMENT"), 2);
        assert_eq!(code(Code::FailedPrecondition, "TOKEN_REQUIRED"), 2);
        assert_eq!(code(Code::ResourceExhausted, "QUEUE_FULL"), 75);
        assert_eq!(code(Code::ResourceExhausted, "LIMIT_REACHED"), 1);
    }
}
