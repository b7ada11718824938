//! Limits how long the client requests of a port may occupy a thread before they yield to
//! other tasks.
//!
//! With `--threads 1`, Raft shares its thread with every client request, and tokio runs ready tasks
//! in FIFO order. With a thousand expensive requests ready, each step of a heartbeat would wait for
//! all of them, and the followers would elect a new leader. So every poll of a request's future is
//! timed. Once the polls have used up a time slice ([`SLICE`]), further polls wait here instead of
//! in tokio's run queue, and are resumed in groups after all other tasks have run.
//!
//! Waiting polls are sorted into queues called lanes, by what their request is (`lane.rs`). The
//! lanes are served round-robin, so renewals never wait behind acquires or reads. Within a lane,
//! the oldest call goes first, so a call waits for its turn only once.
//!
//! Pacing never rejects a request or delays its cancellation. It has no effect in simulation tests,
//! where polls take no time.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{Either, poll_fn};
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::Instant;
use tonic::body::Body;
use tower::ServiceExt;

use crate::api::middleware::lane::PacerLane;
use crate::api::middleware::{Inner, Step, StepFuture};
use crate::system::backlog::RequestBacklog;
use crate::system::mutex::lock;

/// How long client requests may run before they yield to Raft. Raft's tasks must be scheduled about
/// ten times per commit, and may wait this long each time.
const SLICE: Duration = Duration::from_millis(2);

/// The maximum number of polls resumed per slice. Enough to fill a slice with ordinary requests.
/// Running them together lets their responses share network packets.
const GROUP_MAX: usize = 64;

/// The path prefix of the peer protocol, which is never paced.
pub const PEER_PATHS: &str = "/raftlock.peer.";

tokio::task_local! {
    /// The request that is being polled.
    static CURRENT: Arc<PacedCall>;
}

/// The middleware that paces the requests of one port on one thread.
#[derive(Clone, Default)]
pub struct Pacer(Arc<Mutex<PacerState>>);

/// A position in a lane: a time, and a serial number that breaks ties.
type LanePosition = (Instant, u64);

#[derive(Default)]
struct PacerState {
    /// The number of the current slice.
    slice: u64,
    /// How long requests have run in this slice.
    spent: Duration,
    /// The lanes in which polls wait. [`Pacer::dispatch`] runs while there are any, and until it
    /// ends, only resumed polls run.
    lanes: BTreeMap<PacerLane, LaneQueue>,
    serial: u64,
}

#[derive(Default)]
struct LaneQueue {
    /// There is at most one poll per task, so the limits on connections and streams bound this map.
    waiting: BTreeMap<LanePosition, Waker>,
    backlog: Arc<RequestBacklog>,
}

impl Pacer {
    /// Resumes one group per slice, until no poll is waiting.
    async fn dispatch(self) {
        let mut previous = None;
        loop {
            let group: Vec<Waker> = {
                let mut state = lock(&self.0);
                state.slice += 1;
                state.spent = Duration::ZERO;
                state.lanes.retain(|_, queue| !queue.waiting.is_empty());

                let next = state.lanes.keys().find(|lane| Some(**lane) > previous);
                previous = next.or(state.lanes.keys().next()).copied();
                let Some(queue) = previous.and_then(|lane| state.lanes.get_mut(&lane)) else {
                    return;
                };
                std::iter::from_fn(|| queue.waiting.pop_first())
                    .take(GROUP_MAX)
                    .map(|(_, waker)| waker)
                    .collect()
            };

            group.into_iter().for_each(Waker::wake);
            // Returns after the group has run, and after tokio has polled its sockets and timers.
            yield_now().await;
        }
    }

    fn call(&self, lane: PacerLane) -> Arc<PacedCall> {
        let arrived = (!lane.is("Session") && !lane.is("Watch")).then(Instant::now);
        let is_new = AtomicBool::new(true);
        let frame_bytes = AtomicUsize::new(0);
        Arc::new(PacedCall { pacer: self.clone(), lane, arrived, is_new, frame_bytes })
    }
}

impl Step for Pacer {
    fn take<S: Inner>(&self, inner: &mut S, mut request: Request<Body>) -> StepFuture<S::Future> {
        if request.uri().path().starts_with(PEER_PATHS) {
            return Either::Right(inner.call(request));
        }

        let lane = PacerLane::of_path(request.uri().path());
        if lane.is("Batch") {
            let pacer = self.clone();
            let inner = inner.clone();
            let (head, body) = request.into_parts();
            let response = async move {
                let (lane, body) = lane.of_batch(body).await;
                pacer.call(lane).respond(inner.oneshot(Request::from_parts(head, body))).await
            };
            return Either::Left(response.boxed());
        }

        let call = self.call(lane);
        if lane.is("Session") {
            let call = call.clone();
            request = request
                .map(|body| Body::new(body.inspect_frame(move |frame| call.note_frame(frame))));
        }
        Either::Left(call.respond(inner.call(request)).boxed())
    }
}

/// A call or a stream.
struct PacedCall {
    pacer: Pacer,
    lane: PacerLane,
    /// `None` for a stream, which goes to the end of its lane for each poll.
    arrived: Option<Instant>,
    /// For a session stream: whether at most one request frame has arrived.
    is_new: AtomicBool,
    /// For a session stream: a moving average of the size of its request frames.
    frame_bytes: AtomicUsize,
}

impl PacedCall {
    fn lane(&self) -> PacerLane {
        match self.frame_bytes.load(Ordering::Relaxed) {
            0 => self.lane,
            bytes => {
                self.lane.with_size(bytes).with_new_stream(self.is_new.load(Ordering::Relaxed))
            }
        }
    }

    fn note_frame(&self, frame: &Frame<Bytes>) {
        let Some(bytes) = frame.data_ref().map(Bytes::len) else { return };
        let mean = self.frame_bytes.load(Ordering::Relaxed);
        self.is_new.store(mean == 0, Ordering::Relaxed);
        let new_mean = if mean == 0 { bytes } else { (3 * mean + bytes) / 4 };
        self.frame_bytes.store(new_mean, Ordering::Relaxed);
    }

    fn task(self: &Arc<Self>) -> PacedTask {
        PacedTask { call: self.clone(), position: None, slice: None }
    }

    async fn respond(
        self: Arc<Self>,
        response: impl Future<Output = Result<Response<Body>, !>>,
    ) -> Result<Response<Body>, !> {
        let mut paced = self.task();
        let response = paced.run(pin!(response)).await?;
        Ok(response.map(|body| Body::new(PacedBody { body, paced })))
    }
}

/// Spawns a task on behalf of the current request. The task is paced like the request itself.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    match CURRENT.try_with(PacedCall::task) {
        Ok(mut paced) => tokio::spawn(async move { paced.run(pin!(task)).await }),
        Err(_) => tokio::spawn(task),
    }
}

/// How long ago the current call arrived.
pub fn age() -> Duration {
    CURRENT
        .try_with(|call| call.arrived)
        .ok()
        .flatten()
        .map_or(Duration::ZERO, |arrived| arrived.elapsed())
}

/// Makes a loop yield periodically even if its input is always ready, because the pacer cannot
/// interrupt a poll.
pub struct Breaks {
    last: Instant,
}

impl Breaks {
    pub fn new() -> Breaks {
        Breaks { last: Instant::now() }
    }

    /// Returns the loop's next input. If the input was not ready, the task has yielded by waiting,
    /// so the time until the next forced yield starts over. Needless yields are costly: they split
    /// commands that arrived together across two log entries.
    pub async fn next_input<T>(&mut self, input: impl Future<Output = T>) -> T {
        let mut input = pin!(input);
        let mut polls = 0u64;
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

/// The future or response body of a request, or a task that the request has spawned.
struct PacedTask {
    call: Arc<PacedCall>,
    /// Where a delayed poll waits. The dispatcher resumes the poll by removing that entry.
    position: Option<(PacerLane, LanePosition)>,
    /// The slice in which the task last ran. Within that slice, it may be polled again without
    /// queueing, for example to send the body of its response.
    slice: Option<u64>,
}

impl PacedTask {
    async fn run<F: Future>(&mut self, mut future: Pin<&mut F>) -> F::Output {
        poll_fn(|context| self.poll(context, |context| future.as_mut().poll(context))).await
    }

    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let backlog = std::task::ready!(self.poll_turn(context.waker()));
        let began = Instant::now();
        let polled = CURRENT
            .sync_scope(self.call.clone(), || RequestBacklog::scope(backlog, || poll(context)));
        lock(&self.call.pacer.0).spent += began.elapsed();
        polled
    }

    /// Ready if the task may be polled now, with the backlog of its lane, if any.
    fn poll_turn(&mut self, waker: &Waker) -> Poll<Option<Arc<RequestBacklog>>> {
        let pacer = &self.call.pacer;
        let lane = self.call.lane();
        let mut state = lock(&pacer.0);

        let was_dispatching = !state.lanes.is_empty();
        let has_turn = match self.position {
            Some(position) => !state.remove(position),
            None => !was_dispatching || self.slice == Some(state.slice),
        };
        if has_turn && state.spent < SLICE {
            self.position = None;
            self.slice = Some(state.slice);
            return Poll::Ready(state.lanes.get(&lane).map(|queue| queue.backlog.clone()));
        }

        state.serial += 1;
        let new = || (self.call.arrived.unwrap_or_else(Instant::now), state.serial);
        let position = self.position.map_or_else(new, |(_, position)| position);
        state.lanes.entry(lane).or_default().waiting.insert(position, waker.clone());
        self.position = Some((lane, position));
        drop(state);

        if !was_dispatching {
            tokio::spawn(pacer.clone().dispatch());
        }
        Poll::Pending
    }
}

impl Drop for PacedTask {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            lock(&self.call.pacer.0).remove(position);
        }
    }
}

impl PacerState {
    /// Returns whether the poll was still waiting.
    fn remove(&mut self, (lane, position): (PacerLane, LanePosition)) -> bool {
        self.lanes.get_mut(&lane).and_then(|queue| queue.waiting.remove(&position)).is_some()
    }
}

/// A paced response body. Responses are encoded as the body is polled, so those polls use CPU
/// time too.
struct PacedBody {
    body: Body,
    paced: PacedTask,
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = <Body as HttpBody>::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let PacedBody { body, paced } = self.get_mut();
        paced.poll(context, |context| Pin::new(body).poll_frame(context))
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

    fn call(pacer: &Pacer, method: &str) -> Arc<PacedCall> {
        pacer.call(PacerLane::of_path(&format!("/raftlock.v1.RaftLock/{method}")))
    }

    /// A task of `call` with one poll, which is charged `cost` and records `name`.
    fn request(
        call: Arc<PacedCall>,
        cost: Duration,
        name: &'static str,
        events: &Events,
    ) -> JoinHandle<()> {
        let (pacer, events) = (call.pacer.clone(), events.clone());
        let poll = async move {
            lock(&pacer.0).spent += cost;
            lock(&events).push(name);
        };
        CURRENT.sync_scope(call, || spawn(poll))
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
    async fn other_tasks_other_methods_and_older_calls_do_not_wait_for_a_flood() {
        let (pacer, events) = (Pacer::default(), Events::default());
        let older = call(&pacer, "Lock");
        tokio::time::advance(SLICE).await;
        let mut tasks: Vec<_> =
            (0..1_000).map(|_| request(call(&pacer, "Lock"), SLICE, "flood", &events)).collect();
        tasks.push(request(call(&pacer, "Renew"), Duration::ZERO, "renewal", &events));
        tasks.push(request(older, Duration::ZERO, "older", &events));
        let of_raft = events.clone();
        tasks.push(tokio::spawn(async move { lock(&of_raft).push("heartbeat") }));
        join_all(tasks).await;
        assert_eq!(lock(&events).len(), 1_003);
        assert_eq!(position(&events, "heartbeat"), 1);
        assert!(
            ["renewal", "older"].iter().all(|name| position(&events, name) < 10),
            "{:?}",
            lock(&events)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_holders_stream_does_not_wait_for_a_flood_of_new_streams() {
        let (pacer, events) = (Pacer::default(), Events::default());
        let stream = |small_messages| {
            let stream = call(&pacer, "Session");
            (0..small_messages)
                .for_each(|_| stream.note_frame(&Frame::data(Bytes::from_static(&[0; 40]))));
            stream
        };
        let mut tasks: Vec<_> =
            (0..1_000).map(|_| request(stream(1), SLICE, "flood", &events)).collect();
        tasks.push(request(stream(2), Duration::ZERO, "renewal", &events));
        tasks.push(request(stream(0), Duration::ZERO, "resume", &events));
        join_all(tasks).await;
        for name in ["renewal", "resume"] {
            assert!(position(&events, name) < 10, "{name}: {}", position(&events, name));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_do_not_starve_an_acquire_and_canceled_requests_leave_the_queue() {
        let (pacer, events) = (Pacer::default(), Events::default());
        lock(&pacer.0).spent = SLICE;
        let renewal =
            |_| request(call(&pacer, "Renew"), Duration::from_micros(3), "renewal", &events);
        let mut tasks: Vec<_> = (0..1_000).map(renewal).collect();
        tasks.push(request(call(&pacer, "Lock"), SLICE, "acquire", &events));
        tasks.push(request(call(&pacer, "Lock"), SLICE, "canceled", &events));
        let canceled = tasks[1_001].abort_handle();
        tokio::spawn(async move { canceled.abort() });
        join_all(tasks).await;
        assert!(position(&events, "acquire") <= 2 * GROUP_MAX, "{}", position(&events, "acquire"));
        assert!(!lock(&events).contains(&"canceled"));
        assert!(lock(&pacer.0).lanes.values().all(|queue| queue.waiting.is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_drains_once_after_the_last_request_of_its_lane() {
        let (pacer, events) = (Pacer::default(), Events::default());
        lock(&pacer.0).spent = SLICE;
        let acquire = |_| {
            let (events, drained) = (events.clone(), events.clone());
            let poll = async move {
                assert!(RequestBacklog::on_drain(|| Box::new(
                    move || lock(&drained).push("drained")
                )));
                lock(&events).push("acquire");
            };
            CURRENT.sync_scope(call(&pacer, "Lock"), || spawn(poll))
        };
        let mut tasks: Vec<_> = (0..200).map(acquire).collect();
        tasks.extend((0..100).map(|_| request(call(&pacer, "ListLocks"), SLICE, "read", &events)));
        join_all(tasks).await;
        lock(&events).dedup();
        let events = lock(&events);
        let after: Vec<_> = events.iter().skip_while(|event| **event != "drained").collect();
        assert_eq!(after, [&"drained", &"read"]);
    }
}
