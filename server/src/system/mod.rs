//! What the machine gives to a node: clocks, threads, the limits of the process. Nothing here knows of locks or clusters.

pub mod clock;
pub mod connection_threads;
pub mod histogram;
#[doc(hidden)]
pub mod host;
pub mod log_throttle;
pub mod mutex;
pub mod priority_mutex;
pub mod recent;
pub mod size;
pub mod threads;
pub mod wakeups;
