//! The format of durations in flags, headers and the requests of Consul's clients.

use std::time::Duration;

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A text is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration {0:?}: use a value such as 5s, 250ms or 1m30s")]
pub struct InvalidDuration(String);

/// Parses a duration in Go's format: `5s`, `1m30s`, `250ms`, `1.5h`.
///
/// # Errors
/// If the text has another format, or the duration is too long.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDuration> {
    let exact = |nanos: u128| {
        let seconds = u64::try_from(nanos / NANOS_PER_SECOND).ok()?;
        Some(Duration::new(seconds, u32::try_from(nanos % NANOS_PER_SECOND).ok()?))
    };
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    nanos(unsigned).and_then(exact).ok_or_else(|| InvalidDuration(text.to_owned()))
}

fn nanos(text: &str) -> Option<u128> {
    let is_in_number = |letter: char| letter.is_ascii_digit() || letter == '.';
    if text == "0" {
        return Some(0);
    }
    let mut rest = text;
    let mut sum: u128 = 0;
    loop {
        let (number, tail) = rest.split_at(rest.find(|letter| !is_in_number(letter))?);
        let (unit, tail) = tail.split_at(tail.find(is_in_number).unwrap_or(tail.len()));
        let unit_nanos = match unit {
            "ns" => 1,
            // The sign for micro, and the Greek letter.
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => NANOS_PER_SECOND,
            "m" => 60 * NANOS_PER_SECOND,
            "h" => 3600 * NANOS_PER_SECOND,
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if fraction.contains('.') {
            return None;
        }
        // Further digits are below a nanosecond in any unit.
        let fraction = &fraction[..fraction.len().min(13)];
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
        sum = sum.checked_add(digits.checked_mul(unit_nanos)? / divisor)?;
        if tail.is_empty() {
            return Some(sum);
        }
        rest = tail;
    }
}

/// Parses a duration, which may begin with days: `2d12h`.
#[must_use]
pub fn parse_age(text: &str) -> Option<Duration> {
    let Some((days, rest)) = text.split_once('d') else { return parse_duration(text).ok() };
    let hours = days.parse::<u64>().ok()?.checked_mul(24)?;
    parse_duration(&format!("{hours}h{rest}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_durations_of_go_are_valid_and_they_are_exact() {
        for (text, nanos) in [
            ("0", 0),
            ("+1.s", 1_000_000_000),
            (".5us1ns", 501),
            ("2562047h47m16.854775807s", 9_223_372_036_854_775_807),
            ("0.33333333333333333333333333333333333333333333h", 1_199_999_999_999),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanos)), "{text}");
        }
        let long = "9".repeat(38) + "h";
        for text in ["", "5", "s", ".s", "-1s", "1M", "1d", "1min", "1 s", "1s ", "1.2.3s", &long] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
