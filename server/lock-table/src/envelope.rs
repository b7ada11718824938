//! The envelope of every batch and snapshot chunk that this crate encodes: a format byte and
//! a checksum.
//!
//! The checksum (CRC32C) also covers the format byte. It detects corruption caused by a disk or a
//! bug, but not tampering.

/// Format byte of a batch, first version.
pub(crate) const BATCH_FORMAT: u8 = 0x11;
/// Format byte of a snapshot chunk, second version. The first version is unsupported: it had no
/// fingerprint (state hash), so a correctly restored table was indistinguishable from a
/// corrupt one.
pub(crate) const SNAPSHOT_FORMAT: u8 = 0x22;

/// Size of the format byte and the checksum.
pub(crate) const ENVELOPE_BYTES: usize = 5;

/// Why a batch or a snapshot could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum DecodeError {
    #[error("truncated data: only {len} bytes")]
    CutOff { len: usize },
    #[error("unknown format {found:#04x}: the data is corrupt or was written by a newer version")]
    UnknownFormat { found: u8 },
    #[error(
        "the data uses state machine version {found}, which this server does not support: upgrade this server"
    )]
    UnknownRules { found: u32 },
    #[error("checksum mismatch: the data is corrupt")]
    Checksum,
    #[error("malformed data")]
    Malformed(#[from] prost::DecodeError),
    #[error("invalid value for {field}")]
    Field { field: &'static str },
    #[error("snapshot chunks are missing or out of order: {0}")]
    ChunkOrder(&'static str),
    #[error("inconsistent snapshot: {0}")]
    Inconsistent(String),
}

pub(crate) fn invalid(field: &'static str) -> DecodeError {
    DecodeError::Field { field }
}

/// Wraps the bytes that `write` appends in an envelope. `len` is a capacity hint.
pub(crate) fn seal(format: u8, len: usize, write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ENVELOPE_BYTES + len);
    bytes.extend([format, 0, 0, 0, 0]);
    write(&mut bytes);

    let sum = checksum(format, &bytes[ENVELOPE_BYTES..]);
    bytes[1..ENVELOPE_BYTES].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Verifies the format byte and the checksum, and returns the content.
pub(crate) fn open(format: u8, bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let Some(([found, sum @ ..], body)) = bytes.split_first_chunk::<ENVELOPE_BYTES>() else {
        return Err(DecodeError::CutOff { len: bytes.len() });
    };
    if *found != format {
        return Err(DecodeError::UnknownFormat { found: *found });
    }
    if checksum(format, body) != u32::from_le_bytes(*sum) {
        return Err(DecodeError::Checksum);
    }
    Ok(body)
}

fn checksum(format: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[format]), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_covers_format_and_content() {
        assert_eq!(checksum(b'1', b"23456789"), 0xE306_9283);
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let sealed = seal(BATCH_FORMAT, 0, |out| out.extend(b"some text"));
        assert!(open(BATCH_FORMAT, &sealed).is_ok());
        for bit in 0..sealed.len() * 8 {
            let mut bad = sealed.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(open(BATCH_FORMAT, &bad).is_err(), "bit {bit}");
        }
    }
}
