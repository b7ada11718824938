//! Parses the `grpc-timeout` header.

use std::time::Duration;

use http::HeaderMap;

/// The limit that the gRPC over HTTP/2 specification sets.
const GRPC_TIMEOUT_DIGITS_MAX: usize = 8;

/// Returns the time left until the caller's deadline. The header consists of digits and a unit. An
/// invalid value means no deadline. That includes a value with too many digits, which would make
/// tonic panic when a follower forwards the call.
pub fn deadline(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    if digits.len() > GRPC_TIMEOUT_DIGITS_MAX {
        return None;
    }

    let count: u64 = digits.parse().ok()?;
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
    fn timeouts_are_parsed_with_their_unit_and_invalid_ones_are_ignored() {
        let of = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().expect("ASCII"));
            deadline(&headers)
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
