//! What the metadata of a call asks for: its deadline, and whether it may be forwarded.

use std::time::Duration;

use http::HeaderMap;
use raftlock_proto::NO_FORWARD_KEY;
use tonic::metadata::MetadataMap;

use super::batch_relay::BatchRelay;
use super::relay::ENVELOPE_METADATA;
use crate::leader::AWAY_MAX;

/// How a call is executed.
#[derive(Clone, Copy)]
pub struct CallOptions<'a> {
    /// The rest of the caller's deadline.
    pub limit: Option<Duration>,
    pub forwarding: Forwarding,
    /// Set for an operation of a `Batch`, so that a follower forwards the operations together.
    pub batch: Option<&'a BatchRelay>,
}

/// Whether a call may go to another server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Forwarding {
    Allowed,
    /// `away` is how long a waiting request keeps its place if the call is cancelled.
    Forbidden {
        away: Duration,
    },
}

impl CallOptions<'static> {
    pub fn of(metadata: &MetadataMap) -> Self {
        let forwarding = match metadata.contains_key(NO_FORWARD_KEY) {
            false => Forwarding::Allowed,
            // From a follower: the client may return through another server.
            true if metadata.contains_key(ENVELOPE_METADATA) => Forwarding::Forbidden { away: AWAY_MAX },
            true => Forwarding::Forbidden { away: Duration::ZERO },
        };
        CallOptions { limit: deadline(metadata.as_ref()), forwarding, batch: None }
    }
}

/// As the gRPC protocol over HTTP/2 defines it.
const GRPC_TIMEOUT_DIGITS_MAX: usize = 8;

/// The rest of the caller's gRPC deadline: digits and a unit, as the gRPC protocol over HTTP/2 defines
/// `grpc-timeout`. An invalid value means no deadline. Longer values would make tonic panic when a follower passes the call on.
pub fn deadline(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let count: u64 = Some(digits).filter(|digits| digits.len() <= GRPC_TIMEOUT_DIGITS_MAX)?.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count.saturating_mul(3600))),
        "M" => Some(Duration::from_secs(count.saturating_mul(60))),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_callers_deadline_is_read_in_every_unit() {
        let of = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().expect("ASCII"));
            deadline(metadata.as_ref())
        };
        assert_eq!(of("2S"), Some(Duration::from_secs(2)));
        assert_eq!(of("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(of("3M"), Some(Duration::from_secs(180)));
        assert_eq!(of("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(of("100000000H"), None, "it has nine digits");
        assert_eq!(of("soon"), None);
        assert_eq!(of("S"), None);
    }
}
