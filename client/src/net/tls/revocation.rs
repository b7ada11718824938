//! Orders certificate revocation lists (CRLs). webpki consults only an issuer's first list, so a
//! newer one that was appended to `crl.pem` would revoke nothing.

use std::cmp::Reverse;

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{DateTime, Decode, SliceReader, Tag, Tagged};
use tokio_rustls::rustls::pki_types::CertificateRevocationListDer;

/// If two lists were issued in the same second, the longer one comes first.
pub(super) fn sort_newest_first(lists: &mut [CertificateRevocationListDer<'_>]) {
    lists.sort_by_key(|list| Reverse((issued_at(list).ok(), list.len())));
}

/// The list's `thisUpdate`, which is the first time in its signed part (RFC 5280, 5.1).
fn issued_at(list: &[u8]) -> der::Result<DateTime> {
    let signed = AnyRef::decode(&mut SliceReader::new(AnyRef::from_der(list)?.value())?)?;
    let mut fields = SliceReader::new(signed.value())?;
    loop {
        let field = AnyRef::decode(&mut fields)?;
        match field.tag() {
            Tag::UtcTime => return field.decode_as::<UtcTime>().map(DateTime::from),
            Tag::GeneralizedTime => {
                return field.decode_as::<GeneralizedTime>().map(DateTime::from);
            }
            _ => {}
        }
    }
}
