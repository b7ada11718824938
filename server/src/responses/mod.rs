//! Response routing: delivers the lock table's outputs to the calls and streams that wait for them.
//!
//! ```text
//! streams          who waits for what on the leader
//! event_queue      the events that wait to be sent to one client stream
//! resumed_session  the answer to a client that resumes a session
//! in_flight        what requests may add to the table that it does not count yet
//! convert          messages of the wire <-> types of the lock table
//! ```

pub mod convert;
pub mod event_queue;
pub mod in_flight;
pub mod resumed_session;
pub mod schedule;
pub mod stream_event;
pub mod streams;
