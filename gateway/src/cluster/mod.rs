//! The gateway as a client of the cluster. Each file uses only those below it:
//!
//! - `health`: whether any leader has responded recently.
//! - `releaser`: resends releases that got no response.
//! - `locks`: read, acquire, renew and release, as unary calls.
//! - `caller`: retries a call until a deadline.
//! - `servers`: finds the leader, and keeps the connections.
//! - `link`: one connection, which all Redis clients share. Each call carries its own credentials.
//! - `batch`: combines concurrent calls on a connection.

mod batch;
mod caller;
mod health;
mod link;
mod locks;
mod releaser;
mod servers;

pub use caller::{Caller, PATIENCE};
pub use health::Health;
pub use link::{Credentials, Dialer};
pub use locks::{Acquired, Lease, Updated};
pub use releaser::Releaser;
pub use servers::Servers;
