//! Clocks, threads, files, sockets and the process. The public modules are shared with the server,
//! the CLI and the gateway.

pub(crate) mod address;
pub mod auth_token;
pub(crate) mod blocking;
pub(crate) mod caller;
pub(crate) mod coop;
pub mod environment;
pub(crate) mod exit;
pub mod listen;
pub(crate) mod log;
pub mod process;
pub mod small_file;
pub mod steady;
