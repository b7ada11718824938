//! Low-level utilities: clocks, threads, mutexes and process limits. Nothing here depends on the
//! lock table or the cluster.

pub mod advice;
pub mod backlog;
pub mod clock;
pub mod connection_threads;
pub mod histogram;
#[doc(hidden)]
pub mod host;
pub mod log_throttle;
pub mod mutex;
pub mod priority_mutex;
pub mod recent;
pub mod reloader;
pub mod size;
pub mod text_file;
pub mod threads;
pub mod wakeups;
