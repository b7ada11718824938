//! The fencing token type, and its conversions for headers, strings and database columns.

use std::error::Error;
use std::fmt;
use std::str::FromStr;

/// A number that increases with every grant in the cluster. Send it to the protected resource,
/// which should reject any token lower than the highest it has seen.
///
/// ```
/// # use raftlock_fence::FencingToken;
/// let highest = FencingToken::try_from(42_i64)?; // from the database
/// let sent: FencingToken = "41".parse()?; // from a header
/// assert!(sent < highest); // reject the write: the lock has since had another holder
/// # Ok::<(), raftlock_fence::InvalidToken>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FencingToken(u64);

impl FencingToken {
    /// The HTTP header or gRPC metadata key that carries a fencing token to the resource. The value
    /// is the token in decimal: write it with `to_string`, and read it with `parse`.
    pub const HEADER: &str = "raftlock-token";

    /// Returns the token as an integer.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<u64> for FencingToken {
    fn from(number: u64) -> FencingToken {
        FencingToken(number)
    }
}

/// Converts a token read from a database. Rejects zero and negative numbers.
impl TryFrom<i64> for FencingToken {
    type Error = InvalidToken;

    fn try_from(number: i64) -> Result<FencingToken, InvalidToken> {
        if number > 0 { Ok(FencingToken(number.cast_unsigned())) } else { Err(InvalidToken) }
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> u64 {
        token.0
    }
}

/// Converts a token for storage in a SQL database. A cluster only issues tokens below 2^63; larger
/// values saturate to `i64::MAX`.
impl From<FencingToken> for i64 {
    fn from(token: FencingToken) -> i64 {
        i64::try_from(token.0).unwrap_or(i64::MAX)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a token sent by a client. Rejects 0, which means "no token" on the wire, and values that
/// do not fit in an `i64`.
impl FromStr for FencingToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<FencingToken, InvalidToken> {
        text.parse::<i64>().map_err(|_| InvalidToken)?.try_into()
    }
}

/// The error for a string or number that is not a valid fencing token.
///
/// ```
/// # use raftlock_fence::{FencingToken, InvalidToken};
/// assert_eq!("0".parse::<FencingToken>(), Err(InvalidToken));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidToken;

impl fmt::Display for InvalidToken {
    // The message omits the rejected input, which is untrusted and may be long.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a fencing token must be an integer from 1 to {}", i64::MAX)
    }
}

impl Error for InvalidToken {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_through_a_string() {
        for number in [1, 1_884_962_954_412_033, i64::MAX.cast_unsigned()] {
            let token = FencingToken::from(number);
            assert_eq!(token.to_string().parse(), Ok(token));
        }
    }

    #[test]
    fn invalid_input_is_rejected_with_the_valid_range() {
        for text in
            ["", "0", "-1", "5.0", " 5", "0x5", "9223372036854775808", "18446744073709551616"]
        {
            assert_eq!(text.parse::<FencingToken>(), Err(InvalidToken), "{text:?}");
        }
        let error = "a fencing token must be an integer from 1 to 9223372036854775807";
        assert_eq!(InvalidToken.to_string(), error);
    }

    #[test]
    fn i64_conversions_reject_zero_and_saturate() {
        assert_eq!(i64::from(FencingToken::from(7)), 7);
        assert_eq!(FencingToken::try_from(7_i64), Ok(FencingToken::from(7)));
        assert_eq!(FencingToken::try_from(0_i64), Err(InvalidToken));
        assert_eq!(i64::from(FencingToken::from(u64::MAX)), i64::MAX);
    }
}
