//! The results that wait to be written.
//!
//! A batch compares the key of the checking node, so a node that was replaced writes nothing. Each record has an inner
//! transaction with its own comparison, so a record that a client keeps changing does not hold up the others. A result stays here
//! until the state shows it.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;

use super::job::Job;
use crate::records::{Record, Status, to_json};
use crate::{Error, Limits, State, ops};

/// No check starts while this many results wait.
const WAITING_MAX: usize = 512;

const BATCH_RECORDS_MAX: usize = 64;
const BATCH_BYTES_MAX: usize = 256 << 10;

/// The time between two batches, and after an error.
const PAUSE: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An outcome that has reached its threshold.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) job: Job,
    pub(super) status: Status,
    pub(super) output: String,
    /// Whether the network of this node may have caused the failure. Then the finding may change the output, but not the status.
    pub(super) is_doubtful: bool,
    /// See [`Check::is_suspended`](crate::records::Check::is_suspended).
    pub(super) is_suspended: bool,
    /// Whether the finding should be written. Otherwise it only corrects a result that already waits to be written.
    pub(super) is_due: bool,
}

impl Finding {
    fn needs_write(&self, state: &State) -> bool {
        self.job.stored(state).is_some_and(|stored| {
            if stored.status == self.status {
                stored.output != self.output || stored.is_suspended != self.is_suspended
            } else {
                !self.is_doubtful
            }
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Results {
    limits: Limits,
    /// By the key of the record, and the id of the check.
    waiting: BTreeMap<Bytes, BTreeMap<Arc<str>, Finding>>,
    count: usize,
    /// The next batch begins after this record, so that all get their turn.
    last_key: Bytes,
    /// The number of records in the next batch. It is 1 after an error, so that a record which is always refused fails alone.
    batch_records: usize,
    /// The next batch waits for this time, and until the state has this revision.
    batch_time: Duration,
    batch_revision: i64,
    error: Option<Error>,
}

impl Results {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, batch_records: BATCH_RECORDS_MAX, ..Self::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= WAITING_MAX
    }

    pub(super) fn error(&self) -> Option<&Error> {
        self.error.as_ref()
    }

    pub(super) fn add(&mut self, state: &State, mut finding: Finding) {
        let key = finding.job.key.clone();
        let earlier = self.waiting.get(&key.record).and_then(|findings| findings.get(&key.id));
        let is_new = match earlier.filter(|earlier| earlier.needs_write(state)) {
            Some(earlier) => earlier.status != finding.status,
            None => finding.is_due,
        };
        if !is_new {
            return;
        }
        let Some(stored) = finding.job.stored(state) else { return };
        finding.output = stored.kept_output(&finding.output, state.output_bytes_max()).to_owned();
        if self.waiting.entry(key.record).or_default().insert(key.id, finding).is_none() {
            self.count += 1;
        }
    }

    /// The next transaction, if one is due. The key of the checking node in `state` must be that of this node.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn batch(&mut self, now: Duration, state: &State) -> Option<pb::TxnRequest> {
        if now < self.batch_time || state.revision() < self.batch_revision {
            return None;
        }
        self.waiting.retain(|_, findings| {
            findings.retain(|_, finding| finding.needs_write(state));
            !findings.is_empty()
        });
        self.count = self.waiting.values().map(BTreeMap::len).sum();
        if self.count == 0 {
            self.error = None;
            return None;
        }

        let later = self.waiting.range((Excluded(self.last_key.clone()), Unbounded));
        let earlier = self.waiting.range((Unbounded, Included(self.last_key.clone())));
        let mut writes = Vec::new();
        let mut bytes = 0;
        for (key, findings) in later.chain(earlier).take(self.batch_records) {
            let mut record =
                Record::clone(state.directory().record(key).expect("it needs a write"));
            for check in &mut record.checks {
                if let Some(finding) = findings.get(check.id.as_str()) {
                    check.set_result(finding.status, &finding.output, self.limits.output_bytes_max);
                    check.is_suspended = finding.is_suspended;
                }
            }
            let value = to_json(&record);
            bytes += 2 * key.len() + value.len();
            if bytes > BATCH_BYTES_MAX && !writes.is_empty() {
                break;
            }
            let compare = vec![record.unchanged()];
            // broken ResultOverwritesRegistration: let compare = Vec::new();
            writes.push(ops::nested(ops::txn(
                compare,
                vec![ops::put(key.clone(), value, record.lease)],
            )));
            self.last_key = key.clone();
        }
        let compare = vec![state.seat().unchanged()];
        // broken ReplacedCheckerWrites: let compare = Vec::new();
        Some(ops::txn(compare, writes))
    }

    pub(super) fn written(&mut self, now: Duration, result: Result<i64, Error>) {
        if let Ok(revision) = result {
            self.batch_revision = revision;
            self.batch_records = BATCH_RECORDS_MAX.min(2 * self.batch_records);
            self.batch_time = now + PAUSE;
        } else {
            self.batch_records = 1;
            self.batch_time = now + RETRY_DELAY;
        }
        self.error = result.err();
    }
}
