//! Limits how long the client requests of a port may occupy a thread before they yield to other tasks.
//!
//! With `--threads 1`, Raft shares its thread with every client request, and tokio runs ready tasks in FIFO order. With a
//! thousand expensive requests ready, each step of a heartbeat would wait for all of them, and the followers would elect a new
//! leader. So every poll of a request's future is timed. Once the polls have used up a time slice ([`SLICE`]), further polls wait
//! here instead of in tokio's run queue, and are resumed in groups after all other tasks have run.
//!
//! Waiting polls are sorted into FIFO queues called lanes, by the approximate size of their connection's recent requests and
//! responses. The lanes are served round-robin, so a holder's renewals do not wait behind other clients' large requests. Lanes go
//! by size because measured durations are noisy: a cheap poll looks expensive if the OS preempts the thread during it.
//!
//! Pacing never rejects a request or delays its cancellation. It has no effect in simulation tests, where polls take no time.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{Either, poll_fn};
use http::Request;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::Instant;
use tonic::body::Body;

use crate::api::middleware::{Inner, Step, StepFuture};
use crate::system::mutex::lock;

/// How long client requests may run before they yield to Raft. Raft's tasks must be scheduled about ten times per commit, and may
/// wait this long each time.
const SLICE: Duration = Duration::from_millis(2);

/// The maximum number of polls resumed per slice. Enough to fill a slice with ordinary requests. Running them together lets their
/// responses share network packets.
const GROUP_MAX: usize = 64;

/// The path prefix of the peer protocol, which is never paced.
pub const PEER_PATHS: &str = "/raftlock.peer.";

tokio::task_local! {
    /// The connection of the request that is being polled.
    static CURRENT: PacedConnection;
}

/// Paces the requests of one port on one thread.
#[derive(Clone, Default)]
pub struct Pacer(Arc<Mutex<PacerState>>);

/// A lane, and a position in that lane.
type LanePosition = (u32, u64);

#[derive(Default)]
struct PacerState {
    /// The number of the current slice.
    slice: u64,
    /// How long requests have run in this slice.
    spent: Duration,
    /// The waiting polls. There is at most one per request, so the limits on connections and streams bound this map.
    waiting: BTreeMap<LanePosition, Waker>,
    arrivals: u64,
    /// Whether [`Pacer::dispatch`] is running. Until it ends, only resumed polls run.
    is_dispatching: bool,
}

impl Pacer {
    /// Returns the middleware for one connection.
    pub fn connection(&self) -> PacedConnection {
        PacedConnection(Arc::new(ConnectionShare { pacer: self.clone(), frame_bytes: AtomicU64::new(0) }))
    }

    /// Resumes one group per slice, until no poll is waiting.
    async fn dispatch(self) {
        let mut lane = 0;
        loop {
            let group: Vec<Waker> = {
                let mut state = lock(&self.0);
                state.slice += 1;
                state.spent = Duration::ZERO;
                let next = state.waiting.range((lane + 1, 0)..).chain(&state.waiting).next();
                let Some((&(next, _), _)) = next else {
                    state.is_dispatching = false;
                    return;
                };
                lane = next;
                let group = state.waiting.extract_if((lane, 0)..(lane + 1, 0), |_, _| true);
                group.take(GROUP_MAX).map(|(_, waker)| waker).collect()
            };
            group.into_iter().for_each(Waker::wake);
            // Returns after the group has run, and after tokio has polled its sockets and timers.
            yield_now().await;
        }
    }
}

/// The middleware that paces the requests of one connection.
#[derive(Clone)]
pub struct PacedConnection(Arc<ConnectionShare>);

struct ConnectionShare {
    pacer: Pacer,
    /// A moving average of the size of the connection's data frames, in both directions. 0 before the first frame.
    frame_bytes: AtomicU64,
}

impl PacedConnection {
    /// Returns the connection's lane. The frame size quadruples from one lane to the next, and new connections start in lane 0.
    fn lane(&self) -> u32 {
        self.0.frame_bytes.load(Ordering::Relaxed).checked_ilog(4).map_or(0, |lane| lane + 1)
    }

    fn note_frame(&self, frame: &Frame<Bytes>) {
        let Some(bytes) = frame.data_ref().map(|data| data.len() as u64) else { return };
        let mean = self.0.frame_bytes.load(Ordering::Relaxed);
        self.0.frame_bytes.store(if mean == 0 { bytes } else { (3 * mean + bytes) / 4 }, Ordering::Relaxed);
    }

    fn charge(&self, took: Duration) {
        lock(&self.0.pacer.0).spent += took;
    }

    fn request(&self) -> PacedRequest {
        PacedRequest { connection: self.clone(), position: None, slice: None }
    }
}

impl Step for PacedConnection {
    fn take<S: Inner>(&self, inner: &mut S, request: Request<Body>) -> StepFuture<S::Future> {
        if request.uri().path().starts_with(PEER_PATHS) {
            return Either::Right(inner.call(request));
        }
        let connection = self.clone();
        let request =
            request.map(|body| Body::new(body.inspect_frame(move |frame| connection.note_frame(frame))));
        let (mut paced, response) = (self.request(), inner.call(request));
        let response = async move {
            let response = paced.run(pin!(response)).await?;
            Ok(response.map(|body| Body::new(PacedBody { body, paced })))
        };
        Either::Left(response.boxed())
    }
}

/// Spawns a task on behalf of the current request. The task is paced like the request itself.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    match CURRENT.try_with(PacedConnection::request) {
        Ok(mut paced) => tokio::spawn(async move { paced.run(pin!(task)).await }),
        Err(_) => tokio::spawn(task),
    }
}

/// Makes a loop yield periodically even if its input is always ready, because the pacer cannot interrupt a poll.
pub struct Breaks {
    last: Instant,
}

impl Breaks {
    pub fn new() -> Breaks {
        Breaks { last: Instant::now() }
    }

    /// Returns the loop's next input. If the input was not ready, the task has yielded by waiting, so the time until the next
    /// forced yield starts over. Needless yields are costly: they split commands that arrived together across two log entries.
    pub async fn next_input<T>(&mut self, input: impl Future<Output = T>) -> T {
        let (mut input, mut polls) = (pin!(input), 0u64);
        let input = poll_fn(|context| {
            polls += 1;
            input.as_mut().poll(context)
        })
        .await;
        if polls > 1 {
            self.last = Instant::now();
        }
        input
    }

    pub async fn take_if_due(&mut self) {
        if self.last.elapsed() >= SLICE {
            yield_now().await;
            self.last = Instant::now();
        }
    }
}

/// The state of one request or spawned task.
struct PacedRequest {
    connection: PacedConnection,
    /// The request's key in `waiting`, while one of its polls is delayed. The dispatcher resumes the poll by removing that entry.
    position: Option<LanePosition>,
    /// The slice in which the request last ran. Within that slice, it may be polled again without queueing, for example to send
    /// the body of its response.
    slice: Option<u64>,
}

impl PacedRequest {
    async fn run<F: Future>(&mut self, mut future: Pin<&mut F>) -> F::Output {
        poll_fn(|context| self.poll(context, |context| future.as_mut().poll(context))).await
    }

    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if !self.may_run(context.waker()) {
            return Poll::Pending;
        }
        let began = Instant::now();
        let polled = CURRENT.sync_scope(self.connection.clone(), || poll(context));
        self.connection.charge(began.elapsed());
        polled
    }

    /// Whether the request may be polled now. If not, `waker` is woken when it is the request's turn.
    fn may_run(&mut self, waker: &Waker) -> bool {
        let pacer = &self.connection.0.pacer;
        let mut state = lock(&pacer.0);
        let has_turn = match self.position {
            Some(position) => state.waiting.remove(&position).is_none(),
            None => !state.is_dispatching || self.slice == Some(state.slice),
        };
        if has_turn && state.spent < SLICE {
            (self.position, self.slice) = (None, Some(state.slice));
            return true;
        }
        state.arrivals += 1;
        let position = (self.connection.lane(), self.position.map_or(state.arrivals, |(_, arrival)| arrival));
        state.waiting.insert(position, waker.clone());
        self.position = Some(position);
        let was_dispatching = std::mem::replace(&mut state.is_dispatching, true);
        drop(state);
        if !was_dispatching {
            tokio::spawn(pacer.clone().dispatch());
        }
        false
    }
}

impl Drop for PacedRequest {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            lock(&self.connection.0.pacer.0).waiting.remove(&position);
        }
    }
}

/// A paced response body. Responses are encoded as the body is polled, so those polls use CPU time too.
struct PacedBody {
    body: Body,
    paced: PacedRequest,
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = <Body as HttpBody>::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let PacedBody { body, paced } = self.get_mut();
        let frame = ready!(paced.poll(context, |context| Pin::new(body).poll_frame(context)));
        frame.iter().flatten().for_each(|frame| paced.connection.note_frame(frame));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    type Events = Arc<Mutex<Vec<&'static str>>>;

    /// A request with one poll, which is charged `cost` and records `name`.
    fn request(
        connection: &PacedConnection,
        cost: Duration,
        name: &'static str,
        events: &Events,
    ) -> JoinHandle<()> {
        let (charged, events) = (connection.clone(), events.clone());
        let poll = async move {
            charged.charge(cost);
            lock(&events).push(name);
        };
        CURRENT.sync_scope(connection.clone(), || spawn(poll))
    }

    fn connection(pacer: &Pacer, frame_bytes: usize) -> PacedConnection {
        let connection = pacer.connection();
        connection.note_frame(&Frame::data(vec![0; frame_bytes].into()));
        connection
    }

    fn position(events: &Events, name: &str) -> usize {
        lock(events).iter().position(|event| *event == name).expect("it has run")
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_yields_only_if_it_has_not_waited_for_input() {
        let mut breaks = Breaks::new();
        breaks.next_input(tokio::time::sleep(SLICE)).await;
        assert!(breaks.take_if_due().now_or_never().is_some());
        tokio::time::advance(SLICE).await;
        breaks.next_input(async {}).await;
        assert!(breaks.take_if_due().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn other_tasks_and_cheap_connections_do_not_wait_for_a_flood() {
        let (pacer, events) = (Pacer::default(), Events::default());
        let (flooder, holder) = (connection(&pacer, 60_000), connection(&pacer, 100));
        let mut tasks: Vec<_> = (0..1_000).map(|_| request(&flooder, SLICE, "flood", &events)).collect();
        tasks.push(request(&holder, Duration::ZERO, "renewal", &events));
        let of_raft = events.clone();
        tasks.push(tokio::spawn(async move { lock(&of_raft).push("heartbeat") }));
        join_all(tasks).await;
        assert_eq!(lock(&events).len(), 1_002);
        assert_eq!(position(&events, "heartbeat"), 1);
        assert!(position(&events, "renewal") < 10, "{}", position(&events, "renewal"));
    }

    #[tokio::test(start_paused = true)]
    async fn cheap_requests_do_not_starve_an_expensive_one_and_canceled_ones_leave_the_queue() {
        let (pacer, events) = (Pacer::default(), Events::default());
        let (cheap, expensive) = (connection(&pacer, 100), connection(&pacer, 60_000));
        expensive.charge(SLICE);
        let mut tasks: Vec<_> =
            (0..1_000).map(|_| request(&cheap, Duration::from_micros(3), "cheap", &events)).collect();
        tasks.push(request(&expensive, SLICE, "expensive", &events));
        tasks.push(request(&expensive, SLICE, "cancelled", &events));
        let cancelled = tasks[1_001].abort_handle();
        tokio::spawn(async move { cancelled.abort() });
        join_all(tasks).await;
        assert!(position(&events, "expensive") <= 2 * GROUP_MAX, "{}", position(&events, "expensive"));
        assert!(!lock(&events).contains(&"cancelled"));
        assert!(lock(&pacer.0).waiting.is_empty());
    }
}
