//! A client's input: its requests, when each arrived, and whether the client has closed
//! the connection.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use bytes::BytesMut;
use raftlock::environment::Connection;
use tokio::io::{AsyncReadExt, ReadHalf};

use crate::arrival::{Arrival, ArrivalClock};
use crate::order::Order;
use crate::rejection::Rejection;
use crate::resp::{Framer, REQUEST_BYTES_MAX, Word};

/// The minimum free buffer space for one read. Most requests are much smaller.
const READ_BYTES: usize = 2 << 10;

/// The maximum number of arrivals kept for buffered input, which is enough for a buffer full of
/// releases. Further input reuses the last arrival, which is still a lower bound.
const ARRIVALS_MAX: usize = 1_024;

pub struct RedisRequest {
    pub words: Vec<Word>,
    pub arrived: Arrival,
}

/// Buffers input up to about the maximum request size. The rest of a pipeline waits in the socket.
pub struct Inbox {
    stream: ReadHalf<Connection>,
    input: BytesMut,
    framer: Framer,
    clock: ArrivalClock,
    order: Arc<Order>,
    /// How many bytes were read so far.
    read_bytes: u64,
    /// One entry for each chunk of buffered input: the stream offset at which it ends, and its
    /// arrival. Every buffered byte belongs to a chunk.
    arrivals: VecDeque<(u64, Arrival)>,
    /// The buffered input is known to be less than one request.
    is_incomplete: bool,
    has_ended: bool,
}

impl Inbox {
    pub fn new(stream: ReadHalf<Connection>, clock: ArrivalClock, order: Arc<Order>) -> Inbox {
        Inbox {
            stream,
            input: BytesMut::new(),
            framer: Framer::default(),
            clock,
            order,
            read_bytes: 0,
            arrivals: VecDeque::new(),
            is_incomplete: false,
            has_ended: false,
        }
    }

    /// Returns the next request, if all of it has been read.
    pub fn request(&mut self, bytes_max: usize) -> Result<Option<RedisRequest>, Rejection> {
        let words = self.framer.next(&mut self.input, bytes_max)?;
        self.is_incomplete = words.is_none();
        let Some(words) = words else {
            self.arrivals.clear();
            return Ok(None);
        };

        let end = self.read_bytes - self.input.len() as u64;
        while self.arrivals.pop_front_if(|(until, _)| *until < end).is_some() {}
        let (_, arrived) = *self.arrivals.front().expect("the last entry covers the last byte");
        Ok(Some(RedisRequest { words, arrived }))
    }

    /// Whether the client has closed the connection. Requests may still be buffered.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Reads once. Never completes if the buffer is full, or after the end of the input.
    /// Cancel safe.
    pub async fn read(&mut self) {
        let is_full = self.input.len() >= REQUEST_BYTES_MAX && !self.is_incomplete;
        if self.has_ended || is_full {
            self.clock.pause();
            return pending().await;
        }
        self.has_ended = !self.fill().await;
        self.is_incomplete = false;
    }

    /// Keeps reading until `work` is done.
    pub async fn read_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                () = self.read() => {}
                done = &mut work => return done,
            }
        }
    }

    /// Discards the input up to its end.
    pub async fn drain(&mut self) {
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

        let arrived =
            Arrival { earliest: self.clock.earliest(), sequence: self.order.unused_number() };
        let is_full = self.arrivals.len() >= ARRIVALS_MAX;
        match self.arrivals.back_mut() {
            Some((until, last)) if *last == arrived || is_full => *until = self.read_bytes,
            _ => self.arrivals.push_back((self.read_bytes, arrived)),
        }
        true
    }
}
