//! The queue of outgoing events for one session stream.
//!
//! The task that applies log entries pushes events, and never blocks. The connection's task takes
//! as many events at a time as fit into one message. If a client stops reading, its stream is
//! closed once the queue is full, so it cannot delay the lock table.
//!
//! After a reconnect or a leader change, a client *resumes* its sessions. The response lists all of
//! a session's requests, and may exceed the queue's size limit. It is therefore queued as an
//! iterator over its parts, and each part is built only after the client has read the previous one.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use lock_table::SessionId;
use raftlock_proto::SESSION_RESPONSE_BYTES_MAX;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::{Moved, SessionResponse};
use tokio::sync::Notify;
use tonic::Status;

use crate::responses::convert::FRAME_BYTES;
use crate::responses::resumed_session::ResumedSession;
use crate::responses::stream_event::StreamEvent;
use crate::system::mutex::lock;
use crate::system::wakeups;

/// The maximum number of bytes queued for one client. The responses to a full message of requests
/// need only a fraction of this, so a client that is this far behind has stopped reading.
pub const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The maximum number of bytes queued for all clients together. Beyond that, any stream with more
/// than [`UNREAD_BYTES_FREE`] unread is closed at its next event.
const ALL_QUEUES_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The backlog that every stream is always allowed, and that a healthy client rarely exceeds. With
/// the maximum number of streams, this adds up to 1 GiB.
const UNREAD_BYTES_FREE: usize = 16 * 1024;

/// The total number of bytes in all of a server's event queues.
pub type UnreadBytes = Arc<AtomicUsize>;

/// The number of bytes in one queue. Changes are also applied to the server's total.
#[derive(Debug, Default)]
struct WaitingBytes {
    own: usize,
    all: UnreadBytes,
}

impl WaitingBytes {
    /// Whether the queue has room for `more` additional bytes.
    fn has_room(&self, more: usize) -> bool {
        let after = self.own + more;
        let all = self.all.load(Ordering::Relaxed) + more;
        after <= QUEUE_BYTES_MAX && (all <= ALL_QUEUES_BYTES_MAX || after <= UNREAD_BYTES_FREE)
    }

    fn add(&mut self, more: usize) {
        self.own += more;
        self.all.fetch_add(more, Ordering::Relaxed);
    }

    fn remove(&mut self, less: usize) {
        self.own -= less;
        self.all.fetch_sub(less, Ordering::Relaxed);
    }
}

impl Drop for WaitingBytes {
    fn drop(&mut self) {
        self.remove(self.own);
    }
}

/// The maximum number of events for which a message preallocates memory: about as many as a large
/// batch produces.
const EVENTS_RESERVED_MAX: usize = 4_096;

/// The reason why the server closes a client's stream.
#[derive(Clone, Debug)]
pub enum Ending {
    /// The client has closed its side of the stream. This is not an error.
    Done,
    /// The queue is full, because the client is not reading.
    SlowConsumer,
    /// The stream fails with this error.
    Failed(Status),
}

/// The outgoing events of one stream.
#[derive(Debug, Default)]
pub struct EventQueue {
    state: Mutex<EventQueueState>,
    /// Notified when an event is pushed or the stream ends.
    pushed: Notify,
    /// Notified when the queue becomes empty or the stream ends.
    emptied: Notify,
}

#[derive(Debug, Default)]
struct EventQueueState {
    waiting: VecDeque<QueuedEvent>,
    /// The size of the queued events, excluding resume responses.
    bytes: WaitingBytes,
    ending: Option<Ending>,
}

#[derive(Debug)]
enum QueuedEvent {
    Event { event: StreamEvent, len: usize },
    Resumed(ResumedSession),
}

fn sized(event: impl Into<StreamEvent>) -> (StreamEvent, usize) {
    let event = event.into();
    let len = event.encoded_len_max();
    (event, len)
}

impl EventQueue {
    /// Creates an empty queue that shares no size limit with other queues.
    pub fn new() -> Arc<EventQueue> {
        Arc::default()
    }

    /// Creates an empty queue. `all` counts the bytes in all of the server's queues.
    pub fn within(all: &UnreadBytes) -> Arc<EventQueue> {
        let bytes = WaitingBytes { own: 0, all: all.clone() };
        let state = Mutex::new(EventQueueState { bytes, ..EventQueueState::default() });
        Arc::new(EventQueue { state, ..EventQueue::default() })
    }

    /// Adds an event. Never blocks. If the queue is full, ends the stream.
    pub fn push(&self, event: impl Into<StreamEvent>) {
        let (event, len) = sized(event);
        let mut state = lock(&self.state);
        if state.ending.is_some() {
            return;
        }

        if !state.bytes.has_room(len) {
            state.waiting.clear();
            let bytes = state.bytes.own;
            state.bytes.remove(bytes);
            state.ending = Some(Ending::SlowConsumer);
        } else {
            state.bytes.add(len);
            state.waiting.push_back(QueuedEvent::Event { event, len });
        }

        drop(state);
        self.pushed.notify_one();
    }

    /// Adds the response to a resume.
    pub fn push_resumed(&self, resumed: ResumedSession) {
        let mut state = lock(&self.state);
        if state.ending.is_none() {
            state.waiting.push_back(QueuedEvent::Resumed(resumed));
        }
        drop(state);
        self.pushed.notify_one();
    }

    /// Reuses the session's queued resume response for a newer resume request, identified by `key`.
    /// Returns false if none is queued.
    ///
    /// The response restarts from its first part. It may be out of date, but all later events of
    /// the session are queued behind it, so the client still ends up with the current state.
    pub fn resumed_again(&self, session: SessionId, key: u64) -> bool {
        let mut state = lock(&self.state);
        let waiting = state.waiting.iter_mut().find_map(|waiting| match waiting {
            QueuedEvent::Resumed(resumed) if resumed.session() == session => Some(resumed),
            _ => None,
        });
        let Some(resumed) = waiting else { return false };
        resumed.begin_again(key);
        true
    }

    /// Drops the unsent parts of a resume response, because the session has ended or moved to
    /// another stream.
    pub fn forget_resumed(&self, session: SessionId) {
        lock(&self.state).forget_resumed(|other| other == session);
    }

    /// Sends `Moved`, which tells the client to resume its sessions because this server's route to
    /// the leader has changed. Drops the unsent responses to earlier resumes.
    pub fn moved(&self, leader: String) {
        lock(&self.state).forget_resumed(|_| true);
        self.push(Event::Moved(Moved { leader }));
    }

    /// Ends the stream once the queued events have been sent. Only the first call has any effect.
    pub fn end(&self, ending: Ending) {
        lock(&self.state).ending.get_or_insert(ending);
        self.pushed.notify_one();
        self.emptied.notify_one();
    }

    /// Waits for the next message or the stream's end. Cancel safe.
    pub async fn next(&self) -> Result<SessionResponse, Ending> {
        loop {
            let pushed = self.pushed.notified();
            if let Some(next) = self.try_next() {
                return next;
            }
            wakeups::batched(pin!(pushed)).await;
        }
    }

    /// Waits until all events have been taken, or the stream ends. Cancel safe.
    pub async fn emptied(&self) {
        loop {
            let emptied = self.emptied.notified();
            {
                let state = lock(&self.state);
                if state.waiting.is_empty() || state.ending.is_some() {
                    return;
                }
            }
            emptied.await;
        }
    }

    /// The next message or the stream's end, if there is one now.
    fn try_next(&self) -> Option<Result<SessionResponse, Ending>> {
        let mut state = lock(&self.state);
        let mut events = Vec::with_capacity(state.waiting.len().min(EVENTS_RESERVED_MAX));
        let mut bytes = 0;
        while let Some(len) = state.front_len() {
            if !events.is_empty() && bytes + len + FRAME_BYTES > SESSION_RESPONSE_BYTES_MAX {
                break;
            }
            bytes += len + FRAME_BYTES;
            state.bytes.remove(len);
            let Some(QueuedEvent::Event { event, .. }) = state.waiting.pop_front() else { break };
            events.push(event.into_wire());
        }

        if state.waiting.is_empty() {
            self.emptied.notify_one();
        }
        match events.is_empty() {
            false => Some(Ok(SessionResponse { events })),
            true => state.ending.clone().map(Err),
        }
    }
}

impl EventQueueState {
    /// Returns the size of the first event. If a resume response is at the front, builds its next
    /// part first.
    fn front_len(&mut self) -> Option<usize> {
        loop {
            let part = match self.waiting.front_mut()? {
                QueuedEvent::Event { len, .. } => return Some(*len),
                QueuedEvent::Resumed(resumed) => resumed.next(),
            };
            match part.map(sized) {
                Some((event, len)) => {
                    self.bytes.add(len);
                    self.waiting.push_front(QueuedEvent::Event { event, len });
                }
                None => drop(self.waiting.pop_front()),
            }
        }
    }

    fn forget_resumed(&mut self, which: impl Fn(SessionId) -> bool) {
        self.waiting.retain(
            |waiting| !matches!(waiting, QueuedEvent::Resumed(resumed) if which(resumed.session())),
        );
    }
}

#[cfg(test)]
mod tests {
    use lock_table::{RenewalNumber, SessionView, Ticket, Token};
    use prost::Message;
    use raftlock_proto::v1::{Draining, SessionError, SessionEvent};

    use super::*;

    fn large_event() -> Event {
        Event::Error(SessionError {
            key: 1,
            session: 1,
            error: Some(raftlock_proto::v1::OpError {
                message: "x".repeat(100_000),
                ..Default::default()
            }),
        })
    }

    #[test]
    fn events_are_split_into_messages_within_the_size_limit() {
        let queue = EventQueue::new();
        for _ in 0..5 {
            queue.push(large_event());
        }
        queue.push(Event::Draining(Draining {}));
        let mut seen = 0;
        while let Some(message) = queue.try_next() {
            let message = message.expect("the stream has not ended");
            assert!(message.encoded_len() <= SESSION_RESPONSE_BYTES_MAX);
            seen += message.events.len();
        }
        assert_eq!(seen, 6);
    }

    #[test]
    fn a_client_that_stops_reading_is_disconnected() {
        let queue = EventQueue::new();
        for _ in 0..100 {
            queue.push(large_event());
        }
        assert!(matches!(queue.try_next(), Some(Err(Ending::SlowConsumer))));
    }

    #[test]
    fn slow_clients_are_disconnected_early_when_the_total_size_limit_is_reached() {
        let unread = UnreadBytes::default();
        unread.store(ALL_QUEUES_BYTES_MAX, Ordering::Relaxed);
        let queue = EventQueue::within(&unread);
        queue.push(Event::Draining(Draining {}));
        assert!(matches!(queue.try_next(), Some(Ok(_))), "a client that reads is served");
        queue.push(large_event());
        assert!(matches!(queue.try_next(), Some(Err(Ending::SlowConsumer))));
        unread.store(0, Ordering::Relaxed);
        let queue = EventQueue::within(&unread);
        queue.push(large_event());
        assert_ne!(unread.load(Ordering::Relaxed), 0);
        drop(queue);
        assert_eq!(unread.load(Ordering::Relaxed), 0);
    }

    const PART: usize = 1_024;

    fn resumed(session: u64, locks: usize) -> ResumedSession {
        let held =
            (0..locks as u64).map(|at| (Ticket::new(at), Token::new(u64::MAX - at))).collect();
        let view = SessionView {
            revoked: Vec::new(),
            held,
            queued: Vec::new(),
            finished: Vec::new(),
            acked: Ticket::new(0),
            number: RenewalNumber::new(1),
        };
        ResumedSession::new(1, SessionId::new(session), view)
    }

    fn held(message: &SessionResponse) -> usize {
        let events = message.events.iter().filter_map(|event| event.event.as_ref());
        events.map(|event| if let Event::Resumed(part) = event { part.held.len() } else { 0 }).sum()
    }

    #[test]
    fn a_session_with_300_000_locks_resumes_within_the_size_limits() {
        const LOCKS: usize = 300_000;
        let queue = EventQueue::new();
        queue.push_resumed(resumed(1, LOCKS));
        queue.push(Event::Draining(Draining {}));
        let mut received = 0;
        let mut last = None;
        while let Some(next) = queue.try_next() {
            let message = next.expect("the client reads, so it is not disconnected");
            assert!(message.encoded_len() <= SESSION_RESPONSE_BYTES_MAX);
            assert!(
                lock(&queue.state).bytes.own <= SESSION_RESPONSE_BYTES_MAX,
                "parts are built lazily"
            );
            received += held(&message);
            last = message.events.into_iter().next_back();
        }
        assert_eq!(received, LOCKS);
        let last = last.and_then(|event| event.event);
        assert_eq!(last, Some(Event::Draining(Draining {})), "later events follow the response");
        assert_eq!(lock(&queue.state).bytes.own, 0);
    }

    #[tokio::test]
    async fn a_forwarding_follower_waits_until_the_client_has_read_all_events() {
        let (leader, follower) = (EventQueue::new(), EventQueue::new());
        leader.push_resumed(resumed(1, 100 * PART));
        leader.push(Event::Draining(Draining {}));
        leader.end(Ending::Done);
        let relay = async {
            while let Ok(message) = leader.next().await {
                message
                    .events
                    .into_iter()
                    .filter_map(|event| event.event)
                    .for_each(|e| follower.push(e));
                assert!(lock(&follower.state).bytes.own <= SESSION_RESPONSE_BYTES_MAX);
                follower.emptied().await;
            }
            follower.end(Ending::Done);
        };
        let client = async {
            let mut received = 0;
            while let Ok(message) = follower.next().await {
                received += held(&message);
                tokio::task::yield_now().await;
            }
            received
        };
        assert_eq!(tokio::join!(relay, client).1, 100 * PART);
        // `emptied` must also return if the client has disconnected without reading.
        let gone = EventQueue::new();
        gone.push(Event::Draining(Draining {}));
        gone.end(Ending::Done);
        gone.emptied().await;
    }

    #[test]
    fn a_queued_resume_response_is_reused_for_a_later_resume() {
        let queue = EventQueue::new();
        queue.push_resumed(resumed(1, 100 * PART));
        let next = || {
            let message = queue.try_next()?.expect("still open");
            let parts = message.events.into_iter().filter_map(|event| match event.event? {
                Event::Resumed(part) => Some((part.key, part.held[0].ticket)),
                _ => None,
            });
            Some(parts.collect::<Vec<_>>())
        };
        assert_eq!(next().expect("the first parts").first(), Some(&(1, 0)));
        assert!(!queue.resumed_again(SessionId::new(2), 2), "a different session");
        assert!(queue.resumed_again(SessionId::new(1), 2));
        let rest: Vec<_> = std::iter::from_fn(next).flatten().collect();
        // A part that was already built for the first resume may still come first.
        assert_eq!(rest.iter().find(|(key, _)| *key == 2), Some(&(2, 0)), "the response restarts");
        assert!(!queue.resumed_again(SessionId::new(1), 3), "the response was already sent");
    }

    #[test]
    fn an_obsolete_resume_response_is_not_sent() {
        let queue = EventQueue::new();
        queue.push_resumed(resumed(1, PART));
        queue.push_resumed(resumed(2, 10 * PART));
        queue.forget_resumed(SessionId::new(2));
        let message = queue.try_next().expect("the response for session 1").expect("still open");
        assert_eq!(held(&message), PART);
        assert!(queue.try_next().is_none());
        queue.push_resumed(resumed(1, 10 * PART));
        queue.moved(String::new());
        let message = queue.try_next().expect("a Moved event").expect("still open");
        assert!(
            matches!(message.events[..], [SessionEvent { event: Some(Event::Moved(_)) }]),
            "{message:?}"
        );
    }

    #[test]
    fn events_pushed_before_the_stream_ends_are_still_sent() {
        let queue = EventQueue::new();
        queue.push(Event::Draining(Draining {}));
        queue.end(Ending::Done);
        queue.push(large_event());
        assert_eq!(queue.try_next().expect("an event").expect("still open").events.len(), 1);
        assert!(matches!(queue.try_next(), Some(Err(Ending::Done))));
    }
}
