//! Parses durations, sizes and other values of the command line and of config files.

use std::ffi::OsStr;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{BoolishValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Command};
use raftlock_proto::limits::{TTL_MAX, TTL_MIN};
pub use raftlock_server::bytes;
use serde::de::{self, Deserializer, Visitor};

/// The shortest period of `once --every`. A finished job is marked done so that it does not run
/// again, and that mark can last as little as a twelfth of the period. The servers require it to
/// last at least one second.
pub const EVERY_MIN: Duration = Duration::from_secs(12);

/// Parses a duration such as `300ms`, `30s` or `1h 30m`. A bare number (`30`, `1.5`) is in seconds.
///
/// `5M` is rejected: it would mean five months, which is rarely intended.
pub fn duration(text: &str) -> Result<Duration, String> {
    if has_unit_m(text) && duration_with_months(&text.to_lowercase()).is_ok() {
        let [minutes, months] = ["m", "month"].map(|unit| text.replace('M', unit));
        return Err(format!("M is ambiguous: write {minutes} for minutes, or {months} for months"));
    }
    duration_with_months(text)
}

/// Whether the text has the only unit whose case matters.
fn has_unit_m(text: &str) -> bool {
    text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M")
}

/// Like [`duration`], but accepts `M` for months. Only for a server setting in which that does no
/// harm, because the server must be able to restart.
pub fn duration_with_months(text: &str) -> Result<Duration, String> {
    let text = if has_unit_m(text) { text.to_owned() } else { text.to_lowercase() };
    let read = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text.trim()).ok(),
    };
    read.ok_or_else(|| {
        "expected a duration such as 300ms, 30s or 1h, or a number of seconds".to_owned()
    })
}

/// Parses an election timeout. No network or disk needs over a minute, so such a number without a
/// unit was meant in milliseconds, which etcd uses.
pub fn election_timeout(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if text.parse().is_ok_and(|seconds: f64| seconds > 60.0) {
        return Err(format!(
            "a number without a unit means seconds; for milliseconds, write {text}ms"
        ));
    }
    duration(text)
}

/// Parses a TTL. The server checks the range too, but would treat anything below a millisecond as a
/// request for its default TTL.
pub fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration(text)?;
    match (TTL_MIN..=TTL_MAX).contains(&ttl) {
        true => Ok(ttl),
        false => Err(format!("the TTL must be between 1s and 24h, got {text}")),
    }
}

/// Reads a duration from TOML.
pub fn time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    from.deserialize_any(AsText(duration)).map(Some)
}

/// Reads a [`duration_with_months`] from TOML.
pub fn time_with_months<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    from.deserialize_any(AsText(duration_with_months)).map(Some)
}

/// Reads an [`election_timeout`] from TOML.
pub fn election_time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    from.deserialize_any(AsText(election_timeout)).map(Some)
}

/// Reads a number of bytes from TOML.
pub fn size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    from.deserialize_any(AsText(bytes)).map(Some)
}

/// Reads a number from TOML.
pub fn number<'de, T: FromStr<Err: fmt::Display>, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    from.deserialize_any(AsText(T::from_str)).map(Some)
}

/// Reads a flag's value from TOML, where `30` and `"30"` mean the same.
struct AsText<T, Wrong>(fn(&str) -> Result<T, Wrong>);

impl<T, Wrong: fmt::Display> Visitor<'_> for AsText<T, Wrong> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a number")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.0)(text).map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }
}

/// Parses `true`, `yes`, `on`, `1` and their opposites, and ignores whitespace around them.
#[derive(Clone, Default)]
pub struct Boolean(BoolishValueParser);

impl TypedValueParser for Boolean {
    type Value = bool;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<bool, clap::Error> {
        let trimmed = value.to_str().map_or(value, |text| text.trim().as_ref());
        self.0.parse_ref(command, arg, trimmed)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

pub fn is_false(value: &OsStr) -> bool {
    matches!(Boolean::default().parse_ref(&Command::default(), None, value), Ok(false))
}

/// Parses a fencing token. The servers would take 0, which no grant has, to mean any grant.
pub fn fencing_token(text: &str) -> Result<u64, String> {
    let hint = "expected a fencing token, the number that `raftlock lock` prints; an auth token goes in RAFTLOCK_AUTH_TOKEN";
    match text.parse() {
        Ok(0) => Err("a fencing token must be greater than 0".to_owned()),
        Ok(token) => Ok(token),
        Err(_) => Err(hint.to_owned()),
    }
}

/// Parses `key=value`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

/// Parses `n/c`, which means `n` of a semaphore's `c` permits.
pub fn permits(text: &str) -> Result<(u32, u32), String> {
    let numbers = text.split_once('/').and_then(|(n, c)| Some((n.parse().ok()?, c.parse().ok()?)));
    match numbers {
        Some((permits, capacity)) if 0 < permits && permits <= capacity => Ok((permits, capacity)),
        _ => Err("expected N/CAPACITY with N from 1 to CAPACITY, such as 2/10".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_is_seconds() {
        assert_eq!(duration("30"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        assert_eq!(duration("1.5"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("300ms"), Ok(Duration::from_millis(300)));
        assert_eq!(duration("1h 30m"), Ok(Duration::from_secs(5400)));
        for wrong in ["", "-1", "soon", "30 parsecs", "inf", "NaN", "1e300"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }

    fn in_random_case(random: &mut fastrand::Rng, text: &str) -> String {
        text.chars().map(|c| if random.bool() { c.to_ascii_uppercase() } else { c }).collect()
    }

    #[test]
    fn a_duration_has_the_same_value_in_any_case_unless_its_unit_is_m() {
        let units = [("ms", 1), ("s", 1_000), ("m", 60_000), ("min", 60_000), ("h", 3_600_000)];
        for seed in 0..1_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (unit, unit_ms) = random.choice(units).expect("there are units");
            let count = random.u64(..100_000);
            let unit = in_random_case(&mut random, unit);
            let text = format!("{count}{unit}{}", ["", " ", "\r"][random.usize(..3)]);

            let expected = (unit != "M").then(|| Duration::from_millis(count * unit_ms));
            assert_eq!(duration(&text).ok(), expected, "{text:?}");
        }
    }

    #[test]
    fn a_size_has_the_same_value_in_any_case_and_may_have_a_fraction() {
        let units = [("k", 1 << 10), ("kib", 1 << 10), ("mi", 1 << 20), ("gib", 1 << 30)];
        for seed in 0..1_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (unit, unit_bytes) = random.choice(units).expect("there are units");
            let hundredths = random.u64(..1_000_000);
            let unit = in_random_case(&mut random, unit);
            let text = format!("{}.{:02}{unit}\r", hundredths / 100, hundredths % 100);

            assert_eq!(bytes(&text), Ok(hundredths * unit_bytes / 100), "{text:?}");
        }
    }

    #[test]
    fn a_ttl_out_of_range_is_reported_as_it_was_typed() {
        assert_eq!((ttl("1"), ttl("24h")), (Ok(TTL_MIN), Ok(TTL_MAX)));
        for wrong in ["0", "30ms", "500us", "25h"] {
            assert_eq!(ttl(wrong), Err(format!("the TTL must be between 1s and 24h, got {wrong}")));
        }
    }

    #[test]
    fn sizes_have_binary_units() {
        assert_eq!(bytes("0"), Ok(0));
        assert_eq!(bytes("64MiB"), Ok(64 << 20));
        assert_eq!(bytes("2Gi"), Ok(2 << 30));
        assert_eq!(bytes("2 GiB"), Ok(2 << 30));
        for wrong in [
            "",
            "MiB",
            "-1",
            "64MB",
            "64mb",
            "1.5",
            "1.2.3G",
            "1,5G",
            "99999999999999999999",
            "17179869184GiB",
        ] {
            assert!(bytes(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn key_value_pairs_and_permits_are_parsed() {
        assert_eq!(key_value("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(key_value("a").is_err() && key_value("=b").is_err());
        assert_eq!(permits("2/10"), Ok((2, 10)));
        assert!(permits("0/10").is_err() && permits("3/2").is_err() && permits("2").is_err());
    }
}
