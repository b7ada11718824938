//! In-memory connections between the SDK and the simulated leader. They delay data by random times
//! in both directions, and a test can cut them or make them lose data.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::CancellationToken;
use raftlock::environment::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::world::lock;

/// The buffer size for each direction, in bytes.
const BUFFER_BYTES: usize = 64 * 1024;

/// Data is delayed in pieces of at most this many bytes.
const PIECE: usize = 4 * 1024;

/// A handle to all connections of one client. Clones share the same state.
#[derive(Clone)]
pub(super) struct Connections(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// Passes new connections to the server.
    accepted: mpsc::UnboundedSender<DuplexStream>,
}

struct State {
    rng: fastrand::Rng,
    /// The longest delay of a piece, in milliseconds.
    delay_ms: u64,
    /// Whether dials fail with "connection refused".
    down: bool,
    /// Whether data from the leader is discarded.
    drops_responses: bool,
    /// Canceling this token closes all open connections.
    cut: CancellationToken,
}

impl Connections {
    /// Creates connections to the server that reads from `accepted`.
    pub(super) fn new(
        seed: u64,
        delay_ms: u64,
        accepted: mpsc::UnboundedSender<DuplexStream>,
    ) -> Connections {
        let rng = fastrand::Rng::with_seed(seed);
        let state = State {
            rng,
            delay_ms,
            down: false,
            drops_responses: false,
            cut: CancellationToken::new(),
        };
        Connections(Arc::new(Shared { state: Mutex::new(state), accepted }))
    }

    /// Closes all connections.
    pub(super) fn cut(&self) {
        let mut state = lock(&self.0.state);
        std::mem::replace(&mut state.cut, CancellationToken::new()).cancel();
    }

    /// Sets whether dials fail with "connection refused".
    pub(super) fn set_down(&self, down: bool) {
        lock(&self.0.state).down = down;
    }

    /// Starts or stops discarding data from the leader. Stopping closes all connections, because a
    /// connection that has lost bytes cannot continue.
    pub(super) fn set_drops_responses(&self, drops_responses: bool) {
        let was_dropping =
            std::mem::replace(&mut lock(&self.0.state).drops_responses, drops_responses);
        if was_dropping && !drops_responses {
            self.cut();
        }
    }

    /// Ends all faults.
    pub(super) fn heal(&self) {
        self.set_down(false);
        self.set_drops_responses(false);
        lock(&self.0.state).delay_ms = 1;
    }

    /// Opens a connection. The SDK uses this as its `dial` function.
    pub(super) async fn dial(self) -> io::Result<Connection> {
        let cut = {
            let state = lock(&self.0.state);
            if state.down {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            state.cut.clone()
        };
        let (ours, near) = duplex(BUFFER_BYTES);
        let (far, theirs) = duplex(BUFFER_BYTES);
        self.0.accepted.send(theirs).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        let ((near_read, near_write), (far_read, far_write)) = (split(near), split(far));
        let there = self.clone().pump(near_read, far_write, false);
        let back = self.pump(far_read, near_write, true);
        tokio::spawn(async move {
            tokio::select! {
                () = cut.cancelled() => {}
                ((), ()) = async { tokio::join!(there, back) } => {}
            }
        });
        Ok(Box::new(ours))
    }

    async fn pump(
        self,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
        from_leader: bool,
    ) {
        let (queue, mut queued) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        let take_in = async {
            let (mut latest, mut piece) = (Instant::now(), vec![0; PIECE]);
            while let Ok(size @ 1..) = from.read(&mut piece).await {
                let Some(delay) = self.delay(from_leader) else { continue };
                latest = latest.max(Instant::now() + delay);
                if queue.send((latest, piece[..size].to_vec())).is_err() {
                    return;
                }
            }
            drop(queue);
        };
        let hand_out = async {
            while let Some((at, piece)) = queued.recv().await {
                sleep_until(at).await;
                if to.write_all(&piece).await.is_err() {
                    return;
                }
            }
            let _ = to.shutdown().await;
        };
        tokio::join!(take_in, hand_out);
    }

    /// Chooses the delay for one piece of data. Returns `None` if the piece is to be discarded.
    fn delay(&self, from_leader: bool) -> Option<Duration> {
        let mut state = lock(&self.0.state);
        if from_leader && state.drops_responses {
            return None;
        }
        let longest = state.delay_ms;
        Some(Duration::from_millis(state.rng.u64(0..=longest)))
    }
}
