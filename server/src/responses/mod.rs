//! Response routing: delivers the lock table's outputs to the calls and streams that wait for them.
//!
//! ```text
//! streams          the leader's registry of waiting calls and streams
//! event_queue      the queue of outgoing events for one session stream
//! stream_event     an outgoing event, whose metadata is copied only when it is sent
//! resumed_session  the response to a client that resumes a session
//! in_flight        quota reservations for requests that are proposed but not yet applied
//! convert          conversions between protobuf messages and the lock table's types
//! schedule         validates and converts the schedule of a periodic job
//! ```

pub mod convert;
pub mod event_queue;
pub mod in_flight;
pub mod resumed_session;
pub mod schedule;
pub mod stream_event;
pub mod streams;
