//! Keeps a forked child from using the SDK values that it inherits from its parent.

use raftlock::process::ProcessId;

/// A value that belongs to the process that created it. A forked child inherits a copy but not the
/// SDK's thread, which may have held mutexes inside the value during the fork. The child can
/// neither use nor drop its copy safely, so the copy is leaked.
pub struct OfProcess<T> {
    value: Option<T>,
    process: ProcessId,
}

impl<T> OfProcess<T> {
    pub fn new(value: T) -> OfProcess<T> {
        OfProcess { value: Some(value), process: ProcessId::current() }
    }

    /// Returns the value, or `None` in a forked child.
    pub fn get(&self) -> Option<&T> {
        if self.process != ProcessId::current() {
            return None;
        }
        self.value.as_ref()
    }
}

impl<T> Drop for OfProcess<T> {
    fn drop(&mut self) {
        if self.process != ProcessId::current() {
            std::mem::forget(self.value.take());
        }
    }
}
