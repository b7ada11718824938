//! Reads configuration and credential files with a size limit, so that a wrong path such as
//! `/dev/zero` is an error. Not part of the stable API.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size limit, which is enough for an ACL file with 100,000 principals at 600 bytes each.
const SIZE_MAX_MIB: u64 = 64;

/// Like [`std::fs::read`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?.take((SIZE_MAX_MIB << 20) + 1);
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    match file.limit() {
        0 => Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file is larger than {SIZE_MAX_MIB} MiB"),
        )),
        _ => Ok(bytes),
    }
}

/// Like [`std::fs::read_to_string`].
pub fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the file is not valid UTF-8"))
}
