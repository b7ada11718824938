//! Finds out when the CA of this server's certificate expires. rustls ignores the validity of a
//! trusted CA, so the servers would keep working afterward. But OpenSSL and Go check it, and so
//! most clients and Prometheus would be locked out.

use raftlock::tls;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::client_certificates::expiry;

/// The expiry, in Unix time, of the CA in `cas` that has signed `chain`. During a rotation,
/// `ca.crt` has other CAs too, which do not count. If a CA was renewed with the same key, its last
/// certificate counts.
pub fn ca_expiry(
    cas: &[CertificateDer<'_>],
    chain: &[CertificateDer<'_>],
    verifier: &dyn ServerCertVerifier,
    name: &ServerName<'_>,
) -> Option<u64> {
    let (own, intermediates) = chain.split_first()?;
    let own = EndEntityCert::try_from(own).ok()?;
    let algorithms = tls::provider().signature_verification_algorithms.all;

    let has_signed = |ca: &CertificateDer<'_>| {
        webpki::anchor_from_trusted_cert(ca).is_ok_and(|anchor| {
            let usage = KeyUsage::server_auth();
            own.verify_for_usage(
                algorithms,
                &[anchor],
                intermediates,
                UnixTime::now(),
                usage,
                None,
                None,
            )
            .is_ok()
        })
    };

    // The verifier checks the validity period before it notices that this is not a server's
    // certificate.
    cas.iter()
        .filter(|ca| has_signed(ca))
        .filter_map(|ca| expiry(|at| verifier.verify_server_cert(ca, &[], name, &[], at)))
        .max()
}
