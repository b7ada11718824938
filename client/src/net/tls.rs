//! Loads the TLS configuration from the PEM files in a certificate directory. The file names match
//! those of a Kubernetes TLS secret:
//!
//! | file | contains |
//! |---|---|
//! | `ca.crt` | the CAs whose certificates we accept |
//! | `tls.crt`, `tls.key` | our certificate, followed by those of its intermediate CAs, and its key |
//! | `crl.pem` | certificate revocation lists (optional) |
//!
//! Only TLS 1.3 is supported. Session resumption is disabled, because a resumed session would skip
//! certificate verification after `ca.crt` changes. Not part of the stable API.

mod pem;
mod revocation;
mod settings;

use std::fmt::{self, Display};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::TryStreamExt;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
pub use tokio_rustls::rustls::ClientConfig as TlsConfig;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, RootCertStore};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::system::address::host_of;
use crate::system::environment::{ConnectTarget, Connection, Dial};

/// The ALPN name of HTTP/2 (RFC 9113, 3.2).
pub const HTTP2: &[u8] = b"h2";

/// A new connection reloads the files if this long has passed since the last reload. Short, so that
/// rotated certificates apply promptly.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// How long a connection waits for a reload. A hung file system must not block clients and servers
/// that already have a configuration.
const READ_LIMIT: Duration = Duration::from_secs(1);

const MISSING: &str = "file not found";

/// A certificate chain and its private key.
pub type TlsIdentity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// The contents of a certificate directory. Does not implement `Debug`, because it contains the
/// private key.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsFiles {
    ca: Vec<u8>,
    /// The operating system's root certificates. If not empty, they are used instead of `ca`.
    system_roots: Vec<CertificateDer<'static>>,
    chain: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    revoked: Option<Vec<u8>>,
}

impl TlsFiles {
    /// Reads the files in `directory`. Only `ca.crt` must exist.
    pub fn read(directory: &Path) -> io::Result<TlsFiles> {
        let read = |name: &str| match crate::system::small_file::read(&directory.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(wrong(name, error)),
            Ok(pem) => Ok(Some(pem)),
        };

        Ok(TlsFiles {
            ca: read("ca.crt")?.ok_or_else(|| wrong("ca.crt", MISSING))?,
            system_roots: Vec::new(),
            chain: read("tls.crt")?,
            key: read("tls.key")?,
            revoked: read("crl.pem")?,
        })
    }

    /// Fails if an optional file has disappeared since the last load, because the files may be in
    /// the middle of being replaced.
    fn check_complete(&self, before: &TlsFiles) -> io::Result<()> {
        let files = [
            ("tls.crt", &self.chain, &before.chain),
            ("tls.key", &self.key, &before.key),
            ("crl.pem", &self.revoked, &before.revoked),
        ];
        match files.into_iter().find(|(_, now, before)| now.is_none() && before.is_some()) {
            Some((name @ "crl.pem", ..)) => {
                Err(wrong(name, "file was removed; restart to run without it"))
            }
            Some((name, ..)) => Err(wrong(
                name,
                "file was removed; restore it. Only a client can restart without it",
            )),
            None => Ok(()),
        }
    }

    /// The certificates in `ca.crt`.
    pub fn authorities(&self) -> io::Result<Vec<CertificateDer<'static>>> {
        pem::blocks("ca.crt", &self.ca)
    }

    fn roots(&self) -> io::Result<Arc<RootCertStore>> {
        let mut roots = RootCertStore::empty();
        if !self.system_roots.is_empty() {
            roots.add_parsable_certificates(self.system_roots.iter().cloned());
            return Ok(Arc::new(roots));
        }

        for ca in self.authorities()? {
            roots.add(ca).map_err(|error| wrong("ca.crt", error))?;
        }
        Ok(Arc::new(roots))
    }

    /// Parses the CRLs. A `crl.pem` without any CRL is an error, because it would silently
    /// revoke nothing.
    fn revocation_lists(&self) -> io::Result<Vec<CertificateRevocationListDer<'static>>> {
        let Some(revoked) = &self.revoked else { return Ok(Vec::new()) };
        let mut lists = pem::blocks("crl.pem", revoked)?;
        revocation::sort_newest_first(&mut lists);
        Ok(lists)
    }

    /// Returns a verifier for server certificates.
    pub fn server_verifier(&self) -> io::Result<Arc<WebPkiServerVerifier>> {
        let verifier = WebPkiServerVerifier::builder_with_provider(self.roots()?, provider());
        // A CRL covers only one CA, so accept certificates from CAs that have no CRL.
        let verifier =
            verifier.with_crls(self.revocation_lists()?).allow_unknown_revocation_status();
        verifier.build().map_err(|error| wrong("ca.crt or crl.pem", error))
    }

    /// Returns a verifier for client certificates. Unless `needed` is set, it also accepts clients
    /// without a certificate.
    pub fn client_verifier(&self, needed: bool) -> io::Result<Arc<dyn ClientCertVerifier>> {
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots()?, provider());
        let verifier = if needed { verifier } else { verifier.allow_unauthenticated() };
        let verifier =
            verifier.with_crls(self.revocation_lists()?).allow_unknown_revocation_status();
        verifier.build().map_err(|error| wrong("ca.crt or crl.pem", error))
    }

    /// Our certificate chain and private key, if the directory contains them.
    pub fn identity(&self) -> io::Result<Option<TlsIdentity>> {
        match (&self.chain, &self.key) {
            (None, None) => Ok(None),
            (Some(_), None) => Err(wrong("tls.key", MISSING)),
            (None, Some(_)) => Err(wrong("tls.crt", MISSING)),
            (Some(chain), Some(key)) => {
                // Both encrypted key formats (PKCS #8 and legacy PEM) have this word in their first
                // or second line.
                let has_password = key.windows(9).any(|word| word == b"ENCRYPTED");
                let mut keys = pem::blocks("tls.key", key).map_err(|error| match has_password {
                    true => wrong(
                        "tls.key",
                        "key is encrypted; decrypt it with `openssl pkey -in tls.key`",
                    ),
                    false => error,
                })?;
                Ok(Some((pem::blocks("tls.crt", chain)?, keys.swap_remove(0))))
            }
        }
    }

    /// Builds the configuration for connections to servers.
    pub fn client_config(&self) -> io::Result<Arc<TlsConfig>> {
        let config = TlsConfig::builder_with_provider(provider());
        let config = config.with_protocol_versions(&[&TLS13]).map_err(io::Error::other)?;
        let config = config.with_webpki_verifier(self.server_verifier()?);

        let mut config = match self.identity()? {
            None => config.with_no_client_auth(),
            Some((chain, key)) => {
                let checked = self.client_verifier(true)?.verify_client_cert(
                    &chain[0],
                    &chain[1..],
                    UnixTime::now(),
                );
                match checked {
                    // An unknown issuer is allowed, because the servers may trust a client CA that
                    // is not in our `ca.crt`.
                    Ok(_) | Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
                    Err(error) => return Err(wrong_certificate(&error)),
                }
                config.with_client_auth_cert(chain, key).map_err(wrong_key)?
            }
        };

        config.alpn_protocols = vec![HTTP2.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

/// Whether a client certificate is signed by one of the CAs in `ca`. Both arguments are
/// PEM-encoded.
pub fn is_signed_by(certificate: &str, ca: &str) -> io::Result<bool> {
    let files =
        TlsFiles { ca: ca.into(), system_roots: Vec::new(), chain: None, key: None, revoked: None };
    let chain: Vec<CertificateDer<'static>> = pem::blocks("tls.crt", certificate.as_bytes())?;
    Ok(files
        .client_verifier(true)?
        .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
        .is_ok())
}

/// The crypto provider that the crate's features select. Every configuration sets it explicitly,
/// because rustls panics if it has to choose between two.
pub fn provider() -> Arc<CryptoProvider> {
    if cfg!(all(feature = "aws-lc-rs", feature = "ring"))
        && let Some(installed) = CryptoProvider::get_default()
    {
        return installed.clone();
    }

    #[cfg(feature = "aws-lc-rs")]
    return Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
    #[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
    #[allow(deprecated, reason = "the application has chosen ring")]
    return Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
    #[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
    compile_error!("enable the `aws-lc-rs` or `ring` feature instead of `_tls`");
}

fn wrong(file: &str, why: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{file}: {why}"))
}

/// Describes why remote hosts would reject our own certificate.
pub fn wrong_certificate(error: &Error) -> io::Error {
    match error {
        Error::InvalidCertificate(why) => wrong("tls.crt", format!("certificate {}", fault(why))),
        other => wrong("tls.crt", other),
    }
}

/// Describes why the private key cannot be used with the certificate.
pub fn wrong_key(error: Error) -> io::Error {
    match error {
        Error::InconsistentKeys(_) => wrong("tls.key", "key does not match tls.crt"),
        other => wrong("tls.key", other),
    }
}

/// Builds a configuration from the files.
type MakeConfig<C> = dyn Fn(&TlsFiles) -> io::Result<Arc<C>> + Send + Sync;

/// A certificate directory whose files may be replaced while in use. `C` is the configuration that
/// is built from the files.
pub struct TlsDirectory<C> {
    path: PathBuf,
    make: Box<MakeConfig<C>>,
    loaded: Mutex<Loaded<C>>,
}

struct Loaded<C> {
    files: TlsFiles,
    config: Arc<C>,
    /// When the next reload is due, or `None` while a reload is in progress.
    next_read: Option<Instant>,
    /// Why the files currently on disk were rejected, if they were.
    rejection: Option<String>,
}

/// Omits the files, which contain a private key.
impl<C> fmt::Debug for TlsDirectory<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsDirectory").field("path", &self.path).finish_non_exhaustive()
    }
}

/// A reload failed, so the previous files stay in use.
#[derive(Debug)]
pub struct FilesRejected {
    error: io::Error,
    /// Whether [`TlsDirectory::open`] would accept the files. Unlike a reload, it accepts the
    /// removal of an optional file.
    pub would_open: bool,
}

impl<C: Send + Sync + 'static> TlsDirectory<C> {
    /// Loads the files. An error identifies the invalid file.
    pub fn open(
        path: &Path,
        make: impl Fn(&TlsFiles) -> io::Result<Arc<C>> + Send + Sync + 'static,
    ) -> io::Result<Arc<TlsDirectory<C>>> {
        let loaded = TlsFiles::read(path).and_then(|files| {
            Ok(Loaded {
                config: make(&files)?,
                files,
                next_read: Some(Instant::now()),
                rejection: None,
            })
        });
        let loaded = loaded.map_err(|error| wrong(&path.display().to_string(), error))?;
        Ok(Arc::new(TlsDirectory {
            path: path.to_owned(),
            make: Box::new(make),
            loaded: Mutex::new(loaded),
        }))
    }

    /// Returns the configuration for a new connection, first reloading the files if `READ_INTERVAL`
    /// has elapsed. Inconsistent files are ignored, because they may be partially written.
    pub async fn current(self: &Arc<Self>) -> Arc<C> {
        let is_due = self.loaded().next_read.take_if(|at| *at <= Instant::now()).is_some();
        if is_due {
            let directory = self.clone();
            let reload = crate::system::blocking::run(move || {
                directory.reload(TlsFiles::read(&directory.path))
            });
            if let Ok(Err(_)) = timeout(READ_LIMIT, reload).await {
                // No thread could be started for the reload, so let the next connection retry.
                self.loaded().next_read = Some(Instant::now());
            }
        }

        self.in_use()
    }

    /// Why the last reload has failed, if it has.
    pub fn reload_failure(&self) -> Option<String> {
        let error = self.loaded().rejection.clone()?;
        Some(format!("cannot reload the certificates in {}: {error}", self.path.display()))
    }

    /// The configuration from the last valid files.
    pub fn in_use(&self) -> Arc<C> {
        self.loaded().config.clone()
    }

    /// Applies the result of reading the files, and logs each distinct error once. Calls must not
    /// overlap, so use either this method or [`current`](Self::current).
    pub fn reload(&self, files: io::Result<TlsFiles>) -> Result<(), FilesRejected> {
        let parsed = self.parse_if_changed(files);
        let folder = self.path.display();

        let mut loaded = self.loaded();
        loaded.next_read = Some(Instant::now() + READ_INTERVAL);
        // Unlock before logging. The subscriber may block, and every new connection needs
        // the mutex.
        match parsed {
            Ok(new) => {
                loaded.rejection = None;
                if let Some((files, config)) = new {
                    loaded.files = files;
                    loaded.config = config;
                    drop(loaded);
                    tracing::info!(%folder, "reloaded TLS certificates");
                }
                Ok(())
            }
            Err(rejected) => {
                let error = rejected.error.to_string();
                if loaded.rejection.replace(error.clone()).as_ref() != Some(&error) {
                    drop(loaded);
                    // Do not reword this message: operators search their logs for it.
                    tracing::warn!(
                        %folder, error,
                        "the TLS files are wrong; those from before stay in use"
                    );
                }
                Err(rejected)
            }
        }
    }

    /// The mutex is not held while parsing, because large CRLs are slow.
    fn parse_if_changed(
        &self,
        files: io::Result<TlsFiles>,
    ) -> Result<Option<(TlsFiles, Arc<C>)>, FilesRejected> {
        let invalid = |error| FilesRejected { error, would_open: false };
        let files = files.map_err(invalid)?;
        if files == self.loaded().files {
            return Ok(None);
        }

        let config = (self.make)(&files);
        let complete = files.check_complete(&self.loaded().files);
        complete.map_err(|error| FilesRejected { error, would_open: config.is_ok() })?;
        Ok(Some((files, config.map_err(invalid)?)))
    }

    fn loaded(&self) -> MutexGuard<'_, Loaded<C>> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wraps the connections from `dial` in TLS. The server's certificate must be valid for the
/// endpoint's host. While the directory cannot be reloaded, TLS errors say so.
pub fn over(dial: Dial, directory: Arc<TlsDirectory<TlsConfig>>) -> Dial {
    Arc::new(move |target| {
        let dial = dial.clone();
        let directory = directory.clone();
        Box::pin(async move {
            let config = directory.current().await;
            let connected = dial_with(&dial, target, config).await;
            match directory.reload_failure() {
                Some(failure) => with_cause(connected, failure),
                None => connected,
            }
        })
    })
}

/// Adds `cause` to a TLS error of the handshake or of a later read, which is where the rejection of
/// our certificate appears.
fn with_cause(connected: io::Result<Connection>, cause: String) -> io::Result<Connection> {
    let explain = move |error| match in_words(error) {
        error if error.kind() == io::ErrorKind::InvalidData => {
            io::Error::new(error.kind(), format!("{error}; {cause}"))
        }
        error => error,
    };

    let (reads, writes) = tokio::io::split(connected.map_err(&explain)?);
    let reads = StreamReader::new(ReaderStream::new(reads).map_err(explain));
    Ok(Box::new(tokio::io::join(reads, writes)))
}

/// Like [`over`], with a configuration that never changes.
fn over_with(dial: Dial, config: Arc<TlsConfig>) -> Dial {
    Arc::new(move |target| {
        let dial = dial.clone();
        let config = config.clone();
        Box::pin(async move { dial_with(&dial, target, config).await })
    })
}

async fn dial_with(
    dial: &Dial,
    target: ConnectTarget,
    config: Arc<TlsConfig>,
) -> io::Result<Connection> {
    let name = server_name(&target.name)?;
    connect(dial(target).await?, config, name).await
}

/// Extracts the host from `host:port`, in the form that certificates use.
fn server_name(endpoint: &str) -> io::Result<ServerName<'static>> {
    let name = ServerName::try_from(host_of(endpoint).to_owned());
    name.map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "host name is not a valid TLS server name")
    })
}

/// Performs the client side of the handshake. If the server rejects our certificate, the error
/// appears only on the first read.
pub async fn connect(
    connection: Connection,
    config: Arc<TlsConfig>,
    name: ServerName<'static>,
) -> io::Result<Connection> {
    match TlsConnector::from(config).connect(name, connection).await {
        Ok(connection) => Ok(Box::new(connection)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(io::Error::new(
            error.kind(),
            "connection closed during the TLS handshake; this may be a load balancer with no healthy server",
        )),
        Err(error) => Err(in_words(error)),
    }
}

/// Converts a TLS error into an `InvalidData` error that explains what the remote host did. Returns
/// other errors unchanged.
pub fn in_words(error: io::Error) -> io::Error {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match tls.map(describe) {
        Some(words) => io::Error::new(io::ErrorKind::InvalidData, words),
        None => error,
    }
}

fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(why) => format!("remote certificate {}", fault(why)),
        Error::InvalidMessage(_) => "remote host is not using TLS".to_owned(),
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "client certificate required: add tls.crt and tls.key to the certificate directory"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::ProtocolVersion) => {
            "remote host does not support TLS 1.3; if it is a proxy, enable TLS 1.3 on it"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "remote host does not support HTTP/2; if it is a proxy, enable HTTP/2 or use a TCP proxy"
                .to_owned()
        }
        Error::AlertReceived(alert) => match rejection(*alert) {
            Some(why) => format!("remote host rejected our certificate: {why}"),
            None => format!("remote host aborted the TLS handshake: {alert:?}"),
        },
        other => other.to_string(),
    }
}

/// Why the remote host rejected our certificate, or `None` if the alert is about something else.
fn rejection(alert: AlertDescription) -> Option<&'static str> {
    match alert {
        AlertDescription::UnknownCA => Some("unknown CA"),
        AlertDescription::CertificateExpired => {
            Some("expired or not yet valid according to the remote clock")
        }
        AlertDescription::CertificateRevoked => Some("revoked"),
        AlertDescription::UnsupportedCertificate => Some("not valid for client authentication"),
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            Some("bad certificate")
        }
        AlertDescription::DecryptError => Some("signed by a different CA with the same name"),
        _ => None,
    }
}

/// Describes a certificate error, as a phrase that follows the word "certificate".
fn fault(error: &CertificateError) -> String {
    let between = |from: UnixTime, to: UnixTime| span(to.as_secs().saturating_sub(from.as_secs()));
    match error {
        CertificateError::ExpiredContext { time, not_after } => {
            format!("expired {} ago", between(*not_after, *time))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("is not valid for another {}", between(*time, *not_before))
        }
        CertificateError::Revoked => "was revoked".to_owned(),
        CertificateError::UnknownIssuer => "is signed by a CA that is not in ca.crt".to_owned(),
        CertificateError::NotValidForNameContext { expected, presented } => {
            // Each presented name is the `Debug` output of an enum, such as `DnsName("n1")`.
            let name = |text: &str| {
                text.split(['(', ')', '"'])
                    .filter(|part| !part.is_empty())
                    .nth(1)
                    .map(str::to_owned)
            };
            let presented: Vec<String> = presented.iter().filter_map(|text| name(text)).collect();
            format!("is not valid for {}, only for {}", expected.to_str(), presented.join(", "))
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("is not valid for {required}")
        }
        CertificateError::Other(why) => format!("is invalid: {why}"),
        other => format!("is invalid: {other}"),
    }
}

/// Formats a duration in the largest unit that gives a value of at least 2.
fn span(seconds: u64) -> String {
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, unit) = unit.unwrap_or((1, "seconds"));
    format!("{} {unit}", seconds / length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tls_server_name_is_the_host_of_the_endpoint() {
        let name = |endpoint| server_name(endpoint).map(|name| name.to_str().into_owned()).ok();
        assert_eq!(name("n1:50051").as_deref(), Some("n1"));
        assert_eq!(name("10.0.0.1:1").as_deref(), Some("10.0.0.1"));
        assert_eq!(name("[::1]:1").as_deref(), Some("::1"));
        assert_eq!(name("a b:1"), None);
    }

    #[test]
    fn durations_are_formatted_in_a_single_unit() {
        let actual = [0, 119, 120, 7_199, 7_200, 172_799, 172_800, 31_536_000].map(span);
        let expected = [
            "0 seconds",
            "119 seconds",
            "2 minutes",
            "119 minutes",
            "2 hours",
            "47 hours",
            "2 days",
            "365 days",
        ];
        assert_eq!(actual, expected);
    }

    #[test]
    fn tls_alerts_from_a_proxy_suggest_the_setting_to_enable() {
        let message = |alert| describe(&Error::AlertReceived(alert));
        assert!(message(AlertDescription::ProtocolVersion).contains("proxy, enable TLS 1.3"));
        assert!(message(AlertDescription::NoApplicationProtocol).contains("proxy, enable HTTP/2"));
    }
}
