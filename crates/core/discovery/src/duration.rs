//! Durations as texts, such as `1m30s`. The module also works with `#[serde(with)]`.

use std::time::Duration;

use serde::{Deserialize as _, Deserializer, Serializer, de};

/// Longer durations are invalid, so that sums with them cannot overflow.
pub const MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Parses one of Go's durations, up to [`MAX`].
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    keyspace::parse_duration(text).ok().filter(|duration| *duration <= MAX)
}

/// Writes a duration as Go does.
#[must_use]
pub fn format(duration: Duration) -> String {
    let minutes = duration.as_secs() / 60;
    let rest = duration - Duration::from_secs(minutes * 60);
    let seconds = rest.as_secs_f64();
    match minutes {
        0 if rest.is_zero() => "0s".to_owned(),
        0 => format!("{rest:?}"),
        1..60 => format!("{minutes}m{}s", rounded(seconds)),
        _ => format!("{}h{}m{}s", minutes / 60, minutes % 60, rounded(seconds)),
    }
}

fn rounded(seconds: f64) -> String {
    format!("{seconds:.9}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The TTL of a lease that lasts at least this long.
pub(crate) fn lease_ttl_s(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
}

/// A limit in seconds.
#[must_use]
pub fn of_seconds(seconds: usize) -> Duration {
    Duration::from_secs(seconds as u64).min(MAX)
}

pub(crate) fn serialize<S: Serializer>(duration: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&format(*duration))
}

pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Duration, D::Error> {
    parse(&String::deserialize(from)?).ok_or_else(|| de::Error::custom("invalid duration"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_survive_a_round_trip() {
        let short = ["0s", "1ns", "1.001µs", "1.000001ms", "1.5s"];
        for text in short.into_iter().chain(["1m0s", "1m10.000000001s", "24h0m0s"]) {
            assert_eq!(parse(text).map(format).as_deref(), Some(text));
        }
        assert_eq!(parse("0.001s"), Some(Duration::from_millis(1)));
        assert_eq!(parse("15.0s"), Some(Duration::from_secs(15)));
    }

    #[test]
    fn extreme_texts_are_invalid() {
        for text in ["", "5", "-1s", "1M", "9999999999h", "18446744073709551615s1000ms"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
