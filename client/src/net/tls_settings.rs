//! A client's TLS settings. They exist in a build without TLS too, where using one is an error.

use std::fmt;
use std::path::PathBuf;

use crate::error::Error;
use crate::system::environment::Dial;

/// The TLS settings of a client builder. The application sets all fields explicitly, except for
/// `from_environment`.
#[derive(Clone, Default)]
pub(crate) struct TlsSettings {
    /// The directory in `RAFTLOCK_TLS`, which is used only if nothing else is set.
    pub from_environment: Option<PathBuf>,
    pub directory: Option<PathBuf>,
    pub ca: Option<Vec<u8>>,
    /// The certificate chain and its key.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
    pub system_roots: bool,
}

impl TlsSettings {
    pub(crate) fn is_enabled(&self) -> bool {
        self.from_environment.is_some() || self.directory.is_some() || self.is_without_directory()
    }

    pub(super) fn is_without_directory(&self) -> bool {
        self.ca.is_some() || self.identity.is_some() || self.system_roots
    }

    /// Loads the certificates, and adds TLS to `dial` if it is enabled.
    pub(crate) fn secure(self, dial: Dial) -> Result<Dial, Error> {
        self.try_secure(dial).map_err(|error| Error::InvalidArgument(format!("tls: {error}")))
    }

    #[cfg(not(feature = "_tls"))]
    fn try_secure(self, dial: Dial) -> Result<Dial, &'static str> {
        if self.is_enabled() {
            return Err(
                "this build has no TLS; enable the `aws-lc-rs` or `ring` feature of the raftlock crate",
            );
        }
        Ok(dial)
    }
}

/// Leaves out the private key.
impl fmt::Debug for TlsSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSettings")
            .field("directory", &self.directory.as_ref().or(self.from_environment.as_ref()))
            .field("system_roots", &self.system_roots)
            .finish_non_exhaustive()
    }
}
