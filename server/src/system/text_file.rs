//! Reads the text files that operators write: configuration, ACL, JWKS and auth token files.

use std::io;
use std::path::Path;

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark, as PowerShell writes it.
///
/// # Errors
/// The file cannot be read, is too large, or has another encoding.
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&raftlock::small_file::read(path)?)
}

pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, encoding, true) => {
            let problem = format!("the file is not valid {}", encoding.name());
            Err(io::Error::new(io::ErrorKind::InvalidData, problem))
        }
    }
}
