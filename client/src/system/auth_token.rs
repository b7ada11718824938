//! The auth token that a client sends to the servers, and the `authorization` header that
//! carries it.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::address::host_of;

/// The size limit for an auth token. It leaves room for the other headers, because servers reject a
/// request with more than 16 KiB of headers. A Microsoft Entra ID token that lists the maximum of
/// 200 groups is about 13 KiB.
pub const TOKEN_BYTES_MAX: usize = 15 * 1024;

/// An auth token, and whether the client's connections are encrypted. Not part of the stable API.
#[derive(Clone, Debug)]
pub struct AuthToken {
    source: TokenSource,
    has_tls: bool,
    read_failure: Arc<Mutex<Option<String>>>,
}

/// Where the auth token comes from.
#[derive(Clone)]
pub enum TokenSource {
    /// The auth token itself.
    Text(Arc<str>),
    /// A file that contains the auth token.
    File {
        /// The file's path.
        path: PathBuf,
        /// Reads the file. The CLI knows more encodings than the SDK.
        read: fn(&Path) -> io::Result<String>,
    },
}

impl AuthToken {
    /// Set `has_tls` if all of the client's connections use TLS.
    pub fn new(source: TokenSource, has_tls: bool) -> AuthToken {
        AuthToken { source, has_tls, read_failure: Arc::default() }
    }

    /// Why the file could not be read the last time that this auth token or a clone tried.
    pub fn reload_failure(&self) -> Option<String> {
        self.read_failure().clone()
    }

    fn read_failure(&self) -> MutexGuard<'_, Option<String>> {
        self.read_failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the `authorization` header value for a connection to `address`. Rereads the file on
    /// every call, so that the auth token can be rotated.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is empty, which a retry may fix. Fails with `InvalidData`
    /// if the auth token is too long, or if it would be sent to a remote host without TLS.
    pub async fn header(&self, address: &str) -> io::Result<String> {
        if !self.has_tls && !is_this_machine(address) {
            let text = "cannot send the auth token to a remote server without TLS";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let token = match &self.source {
            TokenSource::Text(token) => token.to_string(),
            TokenSource::File { path, read } => {
                let (path, read) = (path.clone(), *read);
                let read = crate::system::blocking::run(move || read(&path)).await?;
                // Omit the path, which may be an auth token that was set there by mistake.
                let read = match read {
                    Ok(token) if trim(&token).is_empty() => {
                        Err("the auth token file is empty".into())
                    }
                    Ok(token) => Ok(token),
                    Err(error) => Err(format!("cannot read auth token file: {error}")),
                };
                *self.read_failure() = read.as_ref().err().cloned();
                read.map_err(io::Error::other)?
            }
        };

        let token = trim(&token);
        if token.len() > TOKEN_BYTES_MAX {
            let text = format!(
                "the auth token is too long: {} bytes do not fit in a request header",
                token.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(format!("Bearer {token}"))
    }
}

fn trim(token: &str) -> &str {
    token.trim_start_matches('\u{feff}').trim()
}

/// Whether a connection to `host:port` stays on this machine.
pub fn is_this_machine(address: &str) -> bool {
    let host = host_of(address);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Omits the auth token.
impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSource")
    }
}
