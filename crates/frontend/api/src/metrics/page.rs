//! Collects the numbers that only the page `/metrics` needs.

use catalog::{Catalog as _, Work};
use proto::etcdserverpb as pb;

use super::StateNumbers;
use crate::alarms::alarms;
use crate::keyspace::Keyspace;

/// Returns the text of the page `/metrics`. `keyspace` must be `default`.
pub fn metrics_page(keyspace: &Keyspace) -> String {
    let view = keyspace.node.view();
    let node = keyspace.node.status();
    let jobs = keyspace.node.catalog().view().running_jobs().unwrap_or_default();
    let alarms = alarms(keyspace).unwrap_or_default();
    let in_data_ranges = keyspace::split::Totals::of(&view).unwrap_or_default();
    let state = StateNumbers {
        checks: node.counts.hashes_computed,
        corrupt_members: jobs.iter().filter(|job| matches!(job.work, Some(Work::Repair(_)))).count()
            as u64,
        has_corrupt_alarm: node.counts.ranges_unclear > 0
            || alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt),
        revision: view.revision().0,
        compacted: view.compacted().0,
        keys: view.live_keys().saturating_add(in_data_ranges.keys),
        auth_revision: keyspace.permissions.borrow_mut().revision(&view).unwrap_or(0),
    };
    let raft_status = keyspace.raft_status();
    let status = keyspace.status();
    keyspace.metrics.render(raft_status, &status, state)
}
