//! The changes of the [next version](next), which only tests have. Their values have a prefix.

use cluster_version::{ClusterVersion, next};

use crate::ActiveVersion;
use crate::format::Change;

const PREFIX: &[u8] = b"!";

fn is_next(change: &Change) -> bool {
    ClusterVersion::new(change.version) >= next::VERSION
}

/// The changes of a base have no time, so they get `end_ms`, the time of its last change.
pub(crate) fn encode(change: &Change, active: ActiveVersion, end_ms: u64) -> Change {
    let mut change = change.clone();
    let time_ms = if change.time_ms == 0 { end_ms } else { change.time_ms };
    if active.version >= next::VERSION && time_ms >= active.since_ms {
        change.version = next::VERSION.field();
    }
    if is_next(&change) {
        change.value = change.value.map(|value| [PREFIX, &value].concat().into());
    }
    change
}

pub(crate) fn decode(mut change: Change) -> Change {
    if is_next(&change) {
        change.value = change.value.map(|value| value.slice(PREFIX.len().min(value.len())..));
    }
    change
}
