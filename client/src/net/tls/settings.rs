//! Where a client gets its certificates: from a directory, from memory, or from the system.

use std::fmt;
use std::io;
use std::path::PathBuf;

use super::{TlsDirectory, TlsFiles, over, over_with};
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

    fn is_without_directory(&self) -> bool {
        self.ca.is_some() || self.identity.is_some() || self.system_roots
    }

    /// Loads the certificates, and adds TLS to `dial` if it is enabled.
    pub(crate) fn secure(self, dial: Dial) -> Result<Dial, Error> {
        self.try_secure(dial).map_err(|error| Error::InvalidArgument(format!("tls: {error}")))
    }

    fn try_secure(self, dial: Dial) -> io::Result<Dial> {
        if self.is_enabled() {
            // Otherwise the error would blame a certificate file.
            super::provider()?;
        }
        if !self.is_without_directory() {
            let Some(directory) = self.directory.or(self.from_environment) else { return Ok(dial) };
            return Ok(over(dial, TlsDirectory::open(&directory, TlsFiles::client_config)?));
        }

        if self.directory.is_some() {
            return Err(io::Error::other(
                "a certificate directory cannot be combined with PEM data or the system's roots; use only one",
            ));
        }
        let (ca, system_roots) = match (self.ca, self.system_roots) {
            (Some(ca), false) => (ca, Vec::new()),
            (None, true) => (Vec::new(), system_roots()?),
            _ => {
                return Err(io::Error::other(
                    "set either a CA certificate or the system's roots, but not both",
                ));
            }
        };

        let (chain, key) = self.identity.unzip();
        let config = TlsFiles { ca, system_roots, chain, key, revoked: None }.client_config();
        let config =
            config.map_err(|error| io::Error::other(format!("invalid PEM data for {error}")))?;
        Ok(over_with(dial, config))
    }
}

/// Loads the system's root certificates. Like other TLS clients, ignores unreadable files as long
/// as some roots are found.
fn system_roots() -> io::Result<Vec<super::CertificateDer<'static>>> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        let why = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        let advice = "install the ca-certificates package or set SSL_CERT_FILE";
        return Err(io::Error::other(format!(
            "the system has no root certificates{why}; {advice}"
        )));
    }
    Ok(found.certs)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientBuilder;
    use crate::system::environment::ClientEnvironment;

    #[test]
    fn conflicting_settings_are_rejected() {
        let builder = || ClientBuilder::new().endpoints("n1:1");
        for (builder, why) in [
            (builder().tls("certs").tls_system_roots(), "cannot be combined"),
            (builder().tls_ca_pem("ca").tls_system_roots(), "either a CA certificate"),
            (builder().tls_identity_pem("chain", "key"), "either a CA certificate"),
            (builder().tls_ca_pem("ca"), "invalid PEM data for ca.crt"),
        ] {
            let error = builder.check().unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn explicit_settings_override_the_environment() {
        let settings = TlsSettings {
            from_environment: Some("missing".into()),
            ca: Some(Vec::new()),
            ..Default::default()
        };
        let error =
            settings.secure(ClientEnvironment::production().dial).err().unwrap().to_string();
        assert!(error.contains("invalid PEM data"), "{error}");
    }

    #[test]
    fn the_key_is_never_printed() {
        let printed = format!("{:?}", ClientBuilder::new().tls_identity_pem([201], [202]));
        assert!(!printed.contains("202"), "{printed}");
    }
}
