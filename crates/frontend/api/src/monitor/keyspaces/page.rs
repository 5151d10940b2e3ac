//! Writes the totals of keyspaces in the format OpenMetrics. Names of keyspaces need no escaping.

use std::fmt::{Result, Write as _};
use std::sync::Arc;

use super::counters::{BOUNDS_US, TYPES, Totals};
use crate::monitor::cause::Cause;

const CALLS: &str = "quorate_keyspace_client_calls";
const ERRORS: &str = "quorate_keyspace_call_errors";
const DURATION: &str = "quorate_keyspace_call_duration_seconds";
const RATE_LIMITED: &str = "quorate_keyspace_rate_limited_calls";

/// Appends the metric families, without the marker that ends a page.
pub(super) fn write(text: &mut String, rows: &[(Arc<str>, Totals)]) -> Result {
    begin(text, CALLS, "counter", "The calls of this node's clients that have ended")?;
    for (name, totals) in rows {
        writeln!(text, "{CALLS}_total{{keyspace=\"{name}\"}} {}", totals.calls)?;
    }
    begin(text, ERRORS, "counter", "The calls of this node's clients that have failed, by cause")?;
    for (name, totals) in rows {
        for (cause, count) in Cause::NAMES.iter().zip(totals.errors) {
            writeln!(text, "{ERRORS}_total{{keyspace=\"{name}\",cause=\"{cause}\"}} {count}")?;
        }
    }
    let help = "The requests that the rate limit has delayed or refused on this node";
    begin(text, RATE_LIMITED, "counter", help)?;
    for (name, totals) in rows {
        writeln!(text, "{RATE_LIMITED}_total{{keyspace=\"{name}\"}} {}", totals.rate_limited)?;
    }
    let help = "The duration of the calls of this node's clients, without streams and locks";
    begin(text, DURATION, "histogram", help)?;
    for (name, totals) in rows {
        for (at, kind) in TYPES.iter().enumerate() {
            let labels = format!("keyspace=\"{name}\",type=\"{kind}\"");
            write_histogram(text, &labels, &totals.buckets[at], totals.took_us[at])?;
        }
    }
    Ok(())
}

fn begin(text: &mut String, name: &str, kind: &str, help: &str) -> Result {
    writeln!(text, "# HELP {name} {help}.\n# TYPE {name} {kind}")
}

fn write_histogram(text: &mut String, labels: &str, buckets: &[u64], took_us: u64) -> Result {
    let mut below = 0;
    for (bound_us, count) in BOUNDS_US.into_iter().zip(buckets) {
        below += count;
        let bound = f64::from(bound_us) / 1e6;
        writeln!(text, "{DURATION}_bucket{{{labels},le=\"{bound:?}\"}} {below}")?;
    }
    let all: u64 = buckets.iter().sum();
    writeln!(text, "{DURATION}_bucket{{{labels},le=\"+Inf\"}} {all}")?;
    writeln!(text, "{DURATION}_sum{{{labels}}} {:?}", took_us as f64 / 1e6)?;
    writeln!(text, "{DURATION}_count{{{labels}}} {all}")
}
