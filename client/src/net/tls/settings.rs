//! Loads a client's certificates: from a directory, from memory, or from the system.

use std::io;

use super::{TlsDirectory, TlsFiles, over, over_with};
use crate::net::tls_settings::TlsSettings;
use crate::system::environment::Dial;

impl TlsSettings {
    pub(in crate::net) fn try_secure(self, dial: Dial) -> io::Result<Dial> {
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
