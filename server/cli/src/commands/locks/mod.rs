//! Commands that acquire, release, inspect and revoke locks with unary calls.

mod caller;
pub mod get;
pub mod history;
pub mod list;
pub mod list_stopped;
pub mod lock;
mod not_held;
pub mod renew;
mod restore_script;
pub mod revoke;
pub mod unlock;
pub mod wait_graph;
pub mod watch;
pub mod why;
