//! The Windows replacement for `signals.rs`, which handles only Ctrl-C.

use tokio::signal::windows;

use crate::output::failure::Failure;

/// A stream of Ctrl-C presses.
pub struct CtrlC(windows::CtrlC);

pub use self::{CtrlC as Signals, CtrlC as Stops};

impl CtrlC {
    /// Installs the handler, so that Ctrl-C no longer terminates this process.
    pub fn listen() -> Result<CtrlC, Failure> {
        windows::ctrl_c()
            .map(CtrlC)
            .map_err(|error| Failure::Other(format!("cannot install a Ctrl-C handler: {error}")))
    }

    /// Waits for the next Ctrl-C. Cancel safe.
    pub async fn next(&mut self) {
        self.0.recv().await;
    }
}

/// Always false, because Windows has no PID 1 with special signal handling.
pub fn is_pid_1() -> bool {
    false
}

/// Does nothing, because Ctrl-C terminates a process by default.
pub fn end_on_signals() {}
