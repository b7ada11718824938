//! Parses PEM files, including concatenated and indented ones. The rustls parser silently skips a
//! block that does not begin at the start of a line, which could drop a CA or a revocation.

use std::io;

use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};

use super::wrong;

/// U+FEFF in UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Parses all blocks of type `T`, skipping other types. Fails if there are none.
pub(super) fn blocks<T: PemObject>(file: &str, pem: &[u8]) -> io::Result<Vec<T>> {
    match T::pem_slice_iter(&aligned(pem)).collect::<Result<Vec<T>, Error>>() {
        Ok(blocks) if blocks.is_empty() => {
            Err(wrong(file, "no PEM block of the expected type found"))
        }
        Ok(blocks) => Ok(blocks),
        // The parser's message may quote the private key.
        Err(_) => {
            Err(wrong(file, "malformed PEM: the file is truncated or has lost its line breaks"))
        }
    }
}

/// Moves every block to the start of a line, unless it is commented out. `cat` puts a block after
/// the previous one's end marker or a byte order mark, and YAML indents it.
fn aligned(pem: &[u8]) -> Vec<u8> {
    let mut aligned = Vec::with_capacity(pem.len());
    for mut rest in pem.split(|byte| matches!(byte, b'\n' | b'\r')) {
        while !rest.is_empty() {
            let (line, after) = rest.split_at(after_end_marker(rest).unwrap_or(rest.len()));
            let line = line.trim_ascii();
            aligned.extend(line.trim_prefix(BYTE_ORDER_MARK).trim_ascii());
            aligned.push(b'\n');
            rest = after;
        }
    }
    aligned
}

/// The position after the first `-----END LABEL-----` in `line`.
fn after_end_marker(line: &[u8]) -> Option<usize> {
    let after = |text: &[u8], word: &[u8]| {
        Some(text.windows(word.len()).position(|window| window == word)? + word.len())
    };
    let label = after(line, b"-----END ")?;
    Some(label + after(&line[label..], b"-----")?)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::pki_types::CertificateDer;

    use super::*;

    /// One file as an editor or a tool may save it, with a block that contains `number`.
    fn file(random: &mut fastrand::Rng, number: u8, is_commented_out: bool) -> Vec<u8> {
        let mut pick = |options: &[&'static [u8]]| options[random.usize(..options.len())];
        let start = pick(&[b"", BYTE_ORDER_MARK]);
        let header = pick(&[b"", b"\n", b"# caf\xe9\n", b"subject=CN = ca\r\n"]);
        let indent = pick(&[b"", b"  ", b"\t"]);
        let newline = pick(&[b"\n", b"\r\n", b" \n"]);
        let end = pick(&[b"", b" ", b"\n", b"\r\n\r\n"]);

        let comment: &[u8] = if is_commented_out { b"# " } else { b"" };
        let base64 = format!("AAA{}", char::from(b'A' + number));
        let lines = ["-----BEGIN CERTIFICATE-----", &base64, "-----END CERTIFICATE-----"];
        let lines = lines.map(|line| [indent, comment, line.as_bytes()].concat());
        [start, header, &lines.join(newline), end].concat()
    }

    #[test]
    fn joined_files_yield_exactly_the_blocks_that_are_not_commented_out() {
        for seed in 0..2_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut joined = Vec::new();
            let mut expected = Vec::new();
            for number in 0..random.u8(1..6) {
                let is_commented_out = random.u8(..4) == 0;
                joined.extend(file(&mut random, number, is_commented_out));
                if !is_commented_out {
                    expected.push(CertificateDer::from(vec![0, 0, number]));
                }
            }

            let actual: Vec<CertificateDer> = blocks("ca.crt", &joined).unwrap_or_default();
            assert_eq!(actual, expected, "seed {seed}: {}", joined.escape_ascii());
        }
    }
}
