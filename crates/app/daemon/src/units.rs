//! Sizes and times with units, as all options accept them.

use std::time::Duration;

/// The units of sizes with their bytes, the largest first.
pub const SIZE_UNITS: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
];

/// Parses a number of bytes with an optional unit, such as `4096`, `500MB` or `1.5GiB`. The `B` and the case do not matter.
///
/// # Errors
/// A sentence with examples, also if the size does not fit into 64 bits.
pub fn parse_size(text: &str) -> Result<u64, String> {
    size(text).ok_or_else(|| "expected a size such as 4096, 500MB or 1.5GiB".to_owned())
}

fn size(text: &str) -> Option<u64> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let unit = unit.trim();
    let unit = unit.strip_suffix(['b', 'B']).unwrap_or(unit);
    let is_named = |(name, _): &&(&str, u64)| name.trim_end_matches('B').eq_ignore_ascii_case(unit);
    let factor = if unit.is_empty() { 1 } else { SIZE_UNITS.iter().find(is_named)?.1 };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if factor == 1 && !fraction.is_empty() {
        return None;
    }
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(factor.into())? / divisor).try_into().ok()
}

/// Parses a size, where etcd also accepts a negative number.
pub(crate) fn parse_signed_size(text: &str) -> Result<i64, String> {
    match text.parse() {
        Ok(bytes) => Ok(bytes),
        Err(_) => parse_size(text)?.try_into().map_err(|_| "this size is too large".to_owned()),
    }
}

/// Parses one of Go's durations, such as `1m30s`. It may begin with whole days, as in `7d`.
///
/// # Errors
/// A sentence with examples.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match keyspace::parse_age(text) {
        Some(duration) => Ok(duration),
        None => keyspace::parse_duration(text).map_err(|error| error.to_string()),
    }
}

/// Parses a duration, where etcd expects a number of seconds. Returns the seconds.
///
/// # Errors
/// If the text is neither, or has a fraction of a second.
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    count_of(text, Duration::from_secs(1), "seconds")
}

/// Like [`parse_seconds`], for milliseconds.
pub(crate) fn parse_milliseconds(text: &str) -> Result<u64, String> {
    count_of(text, Duration::from_millis(1), "milliseconds")
}

fn count_of(text: &str, unit: Duration, name: &str) -> Result<u64, String> {
    if let Ok(count) = text.parse() {
        return Ok(count);
    }
    let nanos = parse_duration(text)?.as_nanos();
    match u64::try_from(nanos / unit.as_nanos()) {
        Ok(count) if nanos.is_multiple_of(unit.as_nanos()) => Ok(count),
        _ => Err(format!("expected whole {name}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("7B", 7),
            ("500MB", 500_000_000),
            ("2GiB", 2 << 30),
            ("3 Ki", 3072),
            ("1.5GiB", 3 << 29),
            ("0.1kb", 100),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", ".", "GiB", "-1", "1.5", "1.2.3MB", "2XB", "2BB", "99999999999TB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
        assert_eq!(parse_signed_size("-1"), Ok(-1));
        assert_eq!(parse_signed_size("8GiB"), Ok(8 << 30));
    }

    #[test]
    fn a_number_without_a_unit_has_the_unit_of_etcd() {
        assert_eq!(parse_seconds("10"), Ok(10));
        assert_eq!(parse_seconds("1d1m"), Ok(86_460));
        assert_eq!(parse_milliseconds("100"), Ok(100));
        assert_eq!(parse_milliseconds("0.3s"), Ok(300));
        assert!(parse_seconds("1500ms").is_err());
        assert!(parse_duration("10").is_err());
    }
}
