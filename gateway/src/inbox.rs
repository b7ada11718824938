//! A client's input: its requests, when each arrived, and whether the client has closed the connection.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use raftlock::environment::Connection;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::time::Instant;

use crate::arrival::ArrivalClock;
use crate::rejection::Rejection;
use crate::resp::{Framer, REQUEST_BYTES_MAX, Word};

/// The least room for one read. Most requests are much smaller.
const READ_BYTES: usize = 2 << 10;

/// The most arrival times that are kept for buffered input. Further input shares the last one, which only makes it seem older.
const ARRIVALS_MAX: usize = 256;

pub struct RedisRequest {
    pub words: Vec<Word>,
    /// The request's last byte arrived no earlier than this.
    pub arrived: Instant,
}

/// Buffers about one largest request. The rest of a pipeline waits in the socket.
pub struct Inbox {
    stream: ReadHalf<Connection>,
    input: BytesMut,
    framer: Framer,
    clock: ArrivalClock,
    /// How many bytes were read so far.
    read_bytes: u64,
    /// When the buffered input arrived, up to each value of `read_bytes`. The last entry covers the last byte.
    arrivals: VecDeque<(u64, Instant)>,
}

impl Inbox {
    pub fn new(stream: ReadHalf<Connection>, clock: ArrivalClock) -> Inbox {
        let (input, framer) = (BytesMut::new(), Framer::default());
        Inbox { stream, input, framer, clock, read_bytes: 0, arrivals: VecDeque::new() }
    }

    /// Returns the next request, or `None` at the end of the input. Cancel safe.
    pub async fn request(&mut self, bytes_max: usize) -> Result<Option<RedisRequest>, Rejection> {
        loop {
            if let Some(words) = self.framer.next(&mut self.input, bytes_max)? {
                let end = self.read_bytes - self.input.len() as u64;
                while self.arrivals.pop_front_if(|(until, _)| *until < end).is_some() {}
                let (_, arrived) = *self.arrivals.front().expect("the last entry covers the last byte");
                return Ok(Some(RedisRequest { words, arrived }));
            }
            self.arrivals.clear();
            if !self.fill().await {
                return Ok(None);
            }
        }
    }

    /// Keeps reading until `work` is done. Sets `has_hung_up` at the end of the input, before `work` continues.
    pub async fn read_during<T>(&mut self, has_hung_up: &AtomicBool, work: impl Future<Output = T>) -> T {
        let read_ahead = async {
            while !has_hung_up.load(Ordering::Relaxed) {
                if self.input.len() >= REQUEST_BYTES_MAX {
                    self.clock.pause();
                    break;
                }
                has_hung_up.store(!self.fill().await, Ordering::Relaxed);
            }
            pending().await
        };
        tokio::select! {
            biased;
            never = read_ahead => never,
            done = work => done,
        }
    }

    /// Discards the input up to its end.
    pub async fn drain(mut self) {
        while self.fill().await {
            self.input.clear();
        }
    }

    /// Returns false at the end of the input.
    async fn fill(&mut self) -> bool {
        self.clock.resume();
        self.input.reserve(READ_BYTES);
        let Ok(count @ 1..) = self.stream.read_buf(&mut self.input).await else { return false };
        self.read_bytes += count as u64;
        let (arrived, is_full) = (self.clock.earliest(), self.arrivals.len() >= ARRIVALS_MAX);
        match self.arrivals.back_mut() {
            Some((until, last)) if *last == arrived || is_full => *until = self.read_bytes,
            _ => self.arrivals.push_back((self.read_bytes, arrived)),
        }
        true
    }
}
