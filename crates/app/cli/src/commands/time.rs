//! Times in options and in output. The API has them as milliseconds since 1970.

use chrono::{DateTime, Local, NaiveDate, NaiveTime, TimeDelta, TimeZone};

/// Parses a time in the past, for clap: a date, a time of today, or a duration before now. The default zone is the local one.
///
/// # Errors
/// A sentence with examples, or with the reason why the time is impossible.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    parse_at(text, &Local::now())
}

/// Formats a time in the local zone, such as `2026-12-31T14:02:00.250+01:00`. [`parse_time`] accepts the result.
pub(crate) fn format_time(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis) {
        Some(time) => time.with_timezone(&Local).format("%Y-%m-%dT%H:%M:%S%.3f%:z").to_string(),
        None => format!("{time_ms} ms after 1970"),
    }
}

fn parse_at<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<u64, String> {
    let time_ms = match keyspace::parse_age(text) {
        Some(age) => now.timestamp_millis() - i64::try_from(age.as_millis()).unwrap_or(i64::MAX),
        None => parse_date(text, now)?,
    };
    // A time that a node has reported may be slightly ahead of this clock. More is probably a wrong zone or day.
    let is_future = time_ms > (now.clone() + TimeDelta::minutes(1)).timestamp_millis();
    let time_ms = u64::try_from(time_ms).map_err(|_| "this time is before 1970")?;
    if is_future {
        return Err(format!(
            "{} is in the future: check the day and the zone",
            format_time(time_ms)
        ));
    }
    Ok(time_ms)
}

fn parse_date<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<i64, String> {
    let (day, clock) = match NaiveDate::parse_and_remainder(text, "%Y-%m-%d") {
        Ok((day, "")) => (day, "00:00"),
        Ok((day, rest)) => (day, rest.trim_start_matches(['T', ' '])),
        Err(_) => (now.date_naive(), text),
    };
    for format in ["%H:%M:%S%.f", "%H:%M"] {
        if let Ok(time) =
            DateTime::parse_from_str(&format!("{day} {clock}"), &format!("%F {format} %#z"))
        {
            return Ok(time.timestamp_millis());
        }
        if let Ok(clock) = NaiveTime::parse_from_str(clock, format) {
            let time = now.timezone().from_local_datetime(&day.and_time(clock)).single();
            let unclear =
                "daylight saving repeats or skips this time: add its offset, such as +01:00";
            return Ok(time.ok_or(unclear)?.timestamp_millis());
        }
    }
    Err("use a time such as 14:02, '2026-12-31 14:02:30' or 2026-12-31T13:02:30Z, or a duration before now such as 10m or 2d".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<u64, String> {
        parse_at(text, &DateTime::parse_from_rfc3339("2026-12-31T14:10:00+01:00").unwrap())
    }

    #[test]
    fn dates_and_durations_are_parsed() {
        for (text, utc) in [
            ("10m", "31T13:00:00"),
            ("2d", "29T13:10:00"),
            ("1d1h30s", "30T12:09:30"),
            ("14:02", "31T13:02:00"),
            ("13:02Z", "31T13:02:00"),
            ("2026-12-30", "29T23:00:00"),
            ("2026-12-30 14:02:30", "30T13:02:30"),
            ("2026-12-30T14:02:30.2509Z", "30T14:02:30.250"),
            ("2026-12-30 14:02 -05:00", "30T19:02:00"),
        ] {
            let expected = DateTime::parse_from_rfc3339(&format!("2026-12-{utc}Z")).unwrap();
            let time_ms = expected.timestamp_millis().cast_unsigned();
            assert_eq!(parse(text), Ok(time_ms), "{text}");
            assert_eq!(parse(&format_time(time_ms)), Ok(time_ms), "{text}");
        }
    }

    #[test]
    fn impossible_times_are_explained() {
        for (text, reason) in [
            ("", "such as"),
            ("42", "such as"),
            ("2026-02-30", "such as"),
            ("15:00", "future"),
            ("1969-01-01", "1970"),
            ("9999999999999d", "1970"),
        ] {
            assert!(parse(text).unwrap_err().contains(reason), "{text}");
        }
    }
}
