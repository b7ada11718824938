//! The fencing token, and how it gets into a header, a text and a database.

use std::error::Error;
use std::fmt;
use std::str::FromStr;

/// A number that rises with every grant of the cluster. Give it to the resource that the lock protects, and let the
/// resource refuse a lower one than the highest it has seen.
///
/// ```
/// # use raftlock_fence::FencingToken;
/// let highest = FencingToken::try_from(42_i64)?; // from the database
/// let sent: FencingToken = "41".parse()?; // from a header
/// assert!(sent < highest); // refuse it: its lock has had another holder since
/// # Ok::<(), raftlock_fence::InvalidToken>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FencingToken(u64);

impl FencingToken {
    /// The name of an HTTP header, or of a key in gRPC metadata, that carries the token to the resource. Its value is the
    /// token as text: `to_string` writes it, `parse` reads it.
    pub const HEADER: &str = "raftlock-token";

    /// The number itself.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<u64> for FencingToken {
    fn from(number: u64) -> FencingToken {
        FencingToken(number)
    }
}

/// Reads a token back from a database. Refuses 0 and what is below it.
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

/// For SQL databases. The tokens of a cluster are below 2^63. A higher number becomes the highest `i64`.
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

/// Reads a token that a client sent. Refuses 0, which means "no token" on the wire, and what does not fit into a database.
impl FromStr for FencingToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<FencingToken, InvalidToken> {
        text.parse::<i64>().map_err(|_| InvalidToken)?.try_into()
    }
}

/// A text or a number that is no fencing token.
///
/// ```
/// # use raftlock_fence::{FencingToken, InvalidToken};
/// assert_eq!("0".parse::<FencingToken>(), Err(InvalidToken));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidToken;

impl fmt::Display for InvalidToken {
    // Without the text: it may be long, and comes from outside.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a fencing token is a whole number from 1 to {}", i64::MAX)
    }
}

impl Error for InvalidToken {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_travels_as_text() {
        for number in [1, 1_884_962_954_412_033, i64::MAX.cast_unsigned()] {
            let token = FencingToken::from(number);
            assert_eq!(token.to_string().parse(), Ok(token));
        }
    }

    #[test]
    fn what_is_no_token_is_refused_with_the_bounds() {
        for text in ["", "0", "-1", "5.0", " 5", "0x5", "9223372036854775808", "18446744073709551616"] {
            assert_eq!(text.parse::<FencingToken>(), Err(InvalidToken), "{text:?}");
        }
        let error = "a fencing token is a whole number from 1 to 9223372036854775807";
        assert_eq!(InvalidToken.to_string(), error);
    }

    #[test]
    fn a_number_that_no_database_column_holds_becomes_the_highest() {
        assert_eq!(i64::from(FencingToken::from(7)), 7);
        assert_eq!(FencingToken::try_from(7_i64), Ok(FencingToken::from(7)));
        assert_eq!(FencingToken::try_from(0_i64), Err(InvalidToken));
        assert_eq!(i64::from(FencingToken::from(u64::MAX)), i64::MAX);
    }
}
