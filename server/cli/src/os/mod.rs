//! Operating system facilities: signals, temporary directories and the async runtime.

pub mod runtime;
pub mod scratch;
#[cfg_attr(windows, path = "ctrl_c.rs")]
pub mod signals;
