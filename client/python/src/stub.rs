//! Lets `raftlock/testing.py` control the SDK's stub client.

use pyo3::prelude::*;

/// A handle to the stub. Python creates a new handle for every call, so a handle is never used
/// across a fork.
#[pyclass(frozen, module = "raftlock._raftlock")]
pub struct Stub(raftlock::stub::Stub);

impl Stub {
    pub fn new(stub: raftlock::stub::Stub) -> Stub {
        Stub(stub)
    }
}

#[pymethods]
impl Stub {
    fn deny(&self, name: &str) {
        self.0.deny(name);
    }

    fn grant(&self, name: &str) {
        self.0.grant(name);
    }

    fn lose(&self, name: &str) {
        self.0.lose(name);
    }

    fn is_held(&self, name: &str) -> bool {
        self.0.is_held(name)
    }
}
