//! Inspects client certificates: captures the names in rejected certificates for the log, and
//! tracks when accepted ones expire.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::time::Instant;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};

use crate::system::mutex::lock;

/// The maximum number of tracked certificates. Each takes a few hundred bytes.
const SEEN_MAX: usize = 10_000;

/// How long a certificate counts as in use after a client last presented it.
const IN_USE: Duration = Duration::from_hours(24);

/// The year 9999 in Unix time: no certificate is valid for longer.
const FAR_FUTURE: Duration = Duration::from_secs(253_402_300_800);

tokio::task_local! {
    /// The names in the certificate that was presented during this task's handshake.
    static PRESENTED: OnceLock<Vec<String>>;
}

/// Runs a handshake, and also returns the names in the remote certificate, if one was presented.
/// rustls itself does not expose a certificate that it rejects.
pub async fn with_presented_names<T>(
    handshake: impl Future<Output = T>,
) -> (T, Option<Vec<String>>) {
    let done = async {
        let done = handshake.await;
        (done, PRESENTED.with(|presented| presented.get().cloned()))
    };
    PRESENTED.scope(OnceLock::new(), done).await
}

/// The DNS names and URIs in a certificate.
pub fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(certificate) = webpki::EndEntityCert::try_from(certificate) else { return Vec::new() };
    certificate.valid_dns_names().chain(certificate.valid_uri_names()).map(str::to_owned).collect()
}

/// Returns when a certificate chain expires, in Unix time. `verify` validates the chain as of a
/// given time.
pub fn expiry<T>(verify: impl Fn(UnixTime) -> Result<T, Error>) -> Option<u64> {
    // rustls reveals an expiry time only in the error for an expired certificate. So verify far in
    // the future, and then again at each reported time, because an intermediate certificate may
    // expire even earlier.
    let mut expiry = None;
    let mut at = FAR_FUTURE;
    while let Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) =
        verify(UnixTime::since_unix_epoch(at))
        && expiry.is_none_or(|expiry| not_after.as_secs() < expiry)
    {
        expiry = Some(not_after.as_secs());
        at = Duration::from_secs(not_after.as_secs());
    }
    expiry
}

/// Records the names in each certificate, and then delegates to the wrapped verifier.
#[derive(Debug)]
pub struct NameRecorder {
    pub verifier: Arc<dyn ClientCertVerifier>,
    pub seen: Arc<SeenCertificates>,
}

impl ClientCertVerifier for NameRecorder {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let _ = PRESENTED.try_with(|presented| presented.set(names(certificate)));
        let verified = self.verifier.verify_client_cert(certificate, intermediates, now);
        if verified.is_err() {
            // A client that keeps presenting its expired certificate still needs the alert.
            self.seen.refresh(certificate);
        }
        verified
    }

    fn offer_client_auth(&self) -> bool {
        self.verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// The expiry times of the certificates that clients have presented, for the metrics. During a
/// rotation, an old and a new certificate have the same names. Only the one that expires first is
/// tracked, until clients stop using it.
#[derive(Debug, Default)]
pub struct SeenCertificates(Mutex<HashMap<Vec<String>, SeenCertificate>>);

#[derive(Debug)]
struct SeenCertificate {
    checksum: u32,
    expiry: u64,
    at: Instant,
}

impl SeenCertificate {
    fn is_in_use(&self) -> bool {
        self.at.elapsed() < IN_USE
    }
}

impl SeenCertificates {
    /// Records that a client presented this certificate. `expiry` is called only if the certificate
    /// is not already tracked.
    pub fn note(&self, certificate: &CertificateDer<'_>, expiry: impl FnOnce() -> Option<u64>) {
        if self.refresh(certificate) {
            return;
        }
        let Some(expiry) = expiry() else { return };

        let names = names(certificate);
        let mut all = lock(&self.0);
        if all.len() >= SEEN_MAX {
            all.retain(|_, seen| seen.is_in_use());
        }
        let is_later = all.get(&names).is_some_and(|seen| seen.expiry < expiry && seen.is_in_use());
        if !is_later && (all.len() < SEEN_MAX || all.contains_key(&names)) {
            let checksum = crc32c::crc32c(certificate);
            all.insert(names, SeenCertificate { checksum, expiry, at: Instant::now() });
        }
    }

    /// Records that a tracked certificate is still in use. Returns false if it is not tracked.
    fn refresh(&self, certificate: &CertificateDer<'_>) -> bool {
        let names = names(certificate);
        let checksum = crc32c::crc32c(certificate);
        match lock(&self.0).get_mut(&names) {
            Some(seen) if seen.checksum == checksum => {
                seen.at = Instant::now();
                true
            }
            _ => false,
        }
    }

    /// The names in each certificate, and its expiry in Unix time. An unused certificate is listed
    /// until it expires, because a monthly job or a long connection may still depend on it.
    pub fn ends(&self) -> Vec<(Vec<String>, u64)> {
        let now = UnixTime::now().as_secs();
        let all = lock(&self.0);
        let relevant = all.iter().filter(|(_, seen)| seen.expiry >= now || seen.is_in_use());
        relevant.map(|(names, seen)| (names.clone(), seen.expiry)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_old_certificate_is_tracked_for_as_long_as_a_client_presents_it() {
        // Neither certificate contains any names, so they share one entry.
        let [old, new] = [b"old", b"new"].map(|text| CertificateDer::from(text.to_vec()));
        let seen = SeenCertificates::default();
        let ends = || seen.ends().into_iter().map(|(_, expiry)| expiry).collect::<Vec<_>>();
        seen.note(&old, || Some(100));
        seen.note(&new, || Some(900));
        assert_eq!(ends(), [100]);
        tokio::time::advance(IN_USE / 2).await;
        seen.note(&old, || panic!("it is known"));
        tokio::time::advance(IN_USE / 2).await;
        seen.note(&new, || Some(900));
        assert_eq!(ends(), [100]);
        tokio::time::advance(IN_USE / 2).await;
        seen.note(&new, || Some(900));
        assert_eq!(ends(), [900]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_certificate_is_reported_only_until_it_expires() {
        let certificate = CertificateDer::from(b"any".to_vec());
        let now = UnixTime::now().as_secs();
        for (expiry, is_reported) in [(now + 3_600, true), (now - 3_600, false)] {
            let seen = SeenCertificates::default();
            seen.note(&certificate, || Some(expiry));
            assert_eq!(seen.ends().len(), 1);

            tokio::time::advance(IN_USE).await;
            assert_eq!(seen.ends().len(), usize::from(is_reported));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_certificate_is_reported_while_a_client_keeps_presenting_it() {
        let certificate = CertificateDer::from(b"any".to_vec());
        let seen = SeenCertificates::default();
        seen.note(&certificate, || Some(100));

        tokio::time::advance(IN_USE / 2).await;
        assert!(seen.refresh(&certificate));
        tokio::time::advance(IN_USE / 2).await;
        assert_eq!(seen.ends().len(), 1);
    }
}
