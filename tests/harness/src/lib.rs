//! Helpers that the Rust test suites share.
//!
//! - [`cluster`]: starts servers in the test's process, on real ports, and kills, restarts and
//!   partitions them. It wraps the published test kit, `raftlock_testing`.
//! - [`batch`]: sends unary operations through `Batch`.
//! - [`cpu`]: limits how many tests run servers concurrently.
//! - [`http`]: plain HTTP, for the port with probes and metrics.
//! - [`http_proxy`]: a proxy that a test can reload, after which its open connections accept no
//!   new requests.
//! - [`issuer`]: signs JWTs and publishes their keys.
//! - [`proxy`]: a link between a client and a server that a test can cut.
//! - [`raw`]: unary calls and session streams without the SDK.
//! - [`raw_codec`]: a gRPC codec that sends bytes without encoding them.
//! - [`released`]: the previous release's interfaces and binary, and every release's data.
//! - [`manual`]: reads the documentation, for the tests that keep it in sync with the code.

pub mod batch;
pub mod cluster;
pub mod cpu;
pub mod delayed_net;
pub mod http;
pub mod http_proxy;
pub mod issuer;
pub mod manual;
pub mod proxy;
pub mod raw;
pub mod raw_codec;
pub mod released;

pub use raftlock_testing::wires;

/// The size of an expensive sweep: `full` if `FULL_SWEEPS` is set, as in `.ci/run`, and
/// otherwise `quick`.
pub fn sweep_size<T>(quick: T, full: T) -> T {
    if std::env::var_os("FULL_SWEEPS").is_some() { full } else { quick }
}
