//! Talks to the servers. `endpoints` chooses one, `retry` paces the attempts, `wire` builds and
//! batches the messages, and `transport` sends them, optionally over `tls`.

pub(crate) mod endpoints;
pub(crate) mod retry;
pub mod single_server;
pub mod tls;
pub(crate) mod transport;
pub(crate) mod wire;
