//! A server's ports: JSON, Connect, probes and metrics, and clients that misbehave.

mod connect;
pub mod floods;
mod hostile;
pub mod http;
mod json;
mod threads;
