//! Talks to the servers. `endpoints` chooses one, `dialer` connects to it, `retry` paces the
//! attempts, `wire` builds and batches the messages, and `transport` sends them, optionally over
//! `tls`.

pub(crate) mod cluster;
pub(crate) mod dialer;
pub(crate) mod endpoints;
mod greeting;
pub(crate) mod lookups;
pub(crate) mod retry;
pub mod single_server;
#[cfg(feature = "_tls")]
pub mod tls;
pub(crate) mod tls_settings;
pub(crate) mod transport;
pub(crate) mod wire;
