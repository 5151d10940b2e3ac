//! What each keyspace has had at each moment.
//!
//! The keys come from the commits that the judge checks. Leases, users, roles and commit times come from the committed entries of the
//! first range, which this module decodes itself. So it depends on neither the protected history, the journal nor the table of times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backup::Moment;
use bytes::Bytes;
use keyspace::protected_revision::ProtectedRevision;
use multiraft::RangeId;
use mvcc::{Commit, KeySpan, View};
use prost::Message;
use raft::LogPosition;

use super::samples::Sample;
use crate::check::{Finding, Rules, unreadable};
use crate::cluster::Cluster;
use crate::plan::Fault;
use crate::profile::Support;

/// The meta rows of users, roles and leases.
const ROW_PREFIXES: [&[u8]; 2] = [b"auth/", b"lease/"];

/// Each value is an encoded `KeyValue`, with its version, its revisions and its lease.
pub(super) type Keys = BTreeMap<Bytes, Bytes>;
type Rows = BTreeMap<Bytes, Bytes>;

/// What a restore must bring back.
#[derive(Clone)]
pub(super) struct Contents {
    pub(super) revision: i64,
    pub(super) keys: Keys,
    pub(super) rows: Rows,
}

impl Contents {
    pub(super) fn of(view: &View) -> Result<Self, Finding> {
        let mut keys = Keys::new();
        for record in view.scan(&KeySpan::all(), view.revision()).map_err(unreadable)? {
            let record = record.map_err(unreadable)?;
            keys.insert(record.key(), record.encoded);
        }
        let mut rows = Rows::new();
        for prefix in ROW_PREFIXES {
            for row in view.meta_scan(prefix).map_err(unreadable)? {
                rows.extend([row.map_err(unreadable)?]);
            }
        }
        Ok(Self { revision: view.revision().0, keys, rows })
    }

    /// Describes the first difference.
    pub(super) fn difference(&self, wanted: &Self) -> Option<String> {
        if self.revision != wanted.revision {
            return Some(format!("revision {} instead of {}", self.revision, wanted.revision));
        }
        difference(&self.keys, &wanted.keys).or_else(|| difference(&self.rows, &wanted.rows))
    }
}

fn difference(found: &Rows, wanted: &Rows) -> Option<String> {
    let key = found.keys().chain(wanted.keys()).find(|&key| found.get(key) != wanted.get(key))?;
    Some(format!("{key:?} is {:?} instead of {:?}", found.get(key), wanted.get(key)))
}

fn set(rows: &mut Rows, key: Bytes, value: Option<Bytes>) {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
}

/// Some fields of a write batch.
#[derive(Message)]
struct LoggedBatch {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(int64, optional, tag = "2")]
    revision: Option<i64>,
    #[prost(message, repeated, tag = "4")]
    rows: Vec<LoggedRow>,
    #[prost(uint64, tag = "10")]
    time_ms: u64,
}

#[derive(Message)]
struct LoggedRow {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
}

/// The first range of a keyspace after an entry that has changed its revision or its rows.
#[derive(Clone, Default)]
struct Stage {
    revision: i64,
    rows: Rows,
    time_ms: u64,
    /// The latest time on any clock when the entry was proposed. With equal clocks, this is its commit time.
    latest_ms: u64,
}

/// The history of one keyspace.
#[derive(Default)]
pub(super) struct Oracle {
    /// The keys with which it was restored.
    first_keys: Keys,
    commits: BTreeMap<i64, (Arc<Commit>, Duration)>,
    /// The last revision whose changes are all known, unless that is the last one.
    end: Option<i64>,
    /// The last entry that the stages include.
    index: u64,
    stages: Vec<Stage>,
    /// Whether the stages may lack an entry. The oracle can then only judge keys.
    lacks_stages: bool,
    /// The latest time on any clock when a log has first reached this term and index.
    proposed_ms: BTreeMap<(u64, u64), u64>,
    /// The number of entries with which the keyspace has stopped waiting for its backup.
    pub(super) gaps: usize,
}

impl Oracle {
    /// Begins with the first state of a range.
    pub(super) fn new(view: &View, first_keys: Keys) -> Result<Self, Finding> {
        let Contents { revision, rows, .. } = Contents::of(view)?;
        let stages = vec![Stage { revision, rows, ..Stage::default() }];
        Ok(Self { first_keys, index: view.applied().index, stages, ..Self::default() })
    }

    pub(super) fn observe_log(&mut self, last: LogPosition, latest_ms: u64) {
        self.proposed_ms.entry((last.term.0, last.index.0)).or_insert(latest_ms);
    }

    fn read_log(&mut self, rules: &Rules) -> Result<(), Finding> {
        self.lacks_stages |= rules.has_unseen_entry_after(self.index);
        for (LogPosition { index, term }, payload) in rules.committed_after(self.index) {
            self.index = index.0;
            let batch = LoggedBatch::decode(payload.clone()).map_err(unreadable)?;
            if batch.term != term.0 {
                continue;
            }
            let last = self.stages.last().expect("there is a first stage");
            let mut rows = last.rows.clone();
            for LoggedRow { key, value } in batch.rows {
                if ROW_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
                    set(&mut rows, key, value);
                } else if key == "protected/revision" {
                    let row =
                        ProtectedRevision::decode(value.unwrap_or_default()).map_err(unreadable)?;
                    self.gaps += usize::from(row.has_gap);
                }
            }
            if batch.revision.is_some() || rows != last.rows {
                let proposed = self.proposed_ms.range((term.0, index.0)..).next();
                self.stages.push(Stage {
                    revision: batch.revision.unwrap_or(last.revision),
                    rows,
                    time_ms: batch.time_ms,
                    latest_ms: proposed.map_or(u64::MAX, |(_, &ms)| ms.max(batch.time_ms)),
                });
            }
        }
        Ok(())
    }

    fn keys_at(&self, revision: i64) -> Keys {
        let mut keys = self.first_keys.clone();
        for change in self.commits.range(..=revision).flat_map(|(_, (commit, _))| &commit.changes) {
            let value = change.record.as_ref().map(|record| record.encoded.clone());
            set(&mut keys, change.key.clone(), value);
        }
        keys
    }

    /// Without `has_leases`, a deposed leader may have confirmed a time.
    fn judge(&self, sample: &Sample, has_leases: bool) -> Result<(), Finding> {
        let wrong = |what| ("a restore returns the state of its moment", what);
        let Contents { revision, ref keys, ref rows } = sample.contents;
        if let Some(difference) = difference(keys, &self.keys_at(revision)) {
            return Err(wrong(difference));
        }
        if self.lacks_stages {
            return Ok(());
        }
        // One entry of a sequencer can assign several revisions. It changes rows only with the last one.
        let mut end = self.stages.partition_point(|stage| stage.revision <= revision);
        let mut start = self.stages.partition_point(|stage| stage.revision < revision);
        match sample.moment {
            Moment::Revision(wanted) if wanted != revision => start = end,
            Moment::Revision(_) if !sample.is_at_end => start = end.saturating_sub(1),
            Moment::Time(time_ms) => {
                end = end.min(self.stages.partition_point(|stage| stage.time_ms <= time_ms));
            }
            _ => {}
        }
        let Some(at) = (start..end).rfind(|&at| self.stages[at].rows == *rows) else {
            let wanted = Vec::from_iter((start..end).map(|at| &self.stages[at].rows));
            return Err(wrong(format!("revision {revision} has {rows:?}, not one of {wanted:?}")));
        };
        if let (Moment::Time(time_ms), Some(next)) = (sample.moment, self.stages.get(at + 1))
            && has_leases
            && next.latest_ms <= time_ms
        {
            let what = format!("it lacks a change at {}, revision {}", next.time_ms, next.revision);
            return Err(("a backup is complete up to the time that it claims", what));
        }
        Ok(())
    }
}

impl Cluster {
    /// Lets the oracles learn all that has happened. They learn nothing after a disaster, because a recovery rewrites logs.
    pub(in crate::cluster) fn update_oracles(&mut self) -> Result<(), Finding> {
        for range in self.backups.listed.keys().copied().collect::<Vec<_>>() {
            let commits = self.commits_of(range);
            let end = self.last_applied_everywhere(range);
            if let Some((oracle, rules)) =
                self.backups.oracles.get_mut(&range).zip(self.rules.get(&range))
            {
                oracle.read_log(rules)?;
                oracle.commits = commits;
                oracle.end = self.is_after_disaster.then(|| end.unwrap_or(rules.revision()));
            }
        }
        Ok(())
    }

    /// Whether a leader knows when another one may have replaced it.
    fn has_valid_leases(&self) -> bool {
        let jumps =
            self.plan_has(|fault| matches!(fault, Fault::ClockJump { monotonic_us: 1.., .. }));
        match self.plan.profile.support {
            Support::Timers => false,
            Support::Fortified => !jumps && !self.plan.profile.clocks_stop_in_pauses,
            Support::Leased => true,
        }
    }

    pub(super) fn judge_samples(&mut self) -> Result<(), Finding> {
        let has_leases = self.has_valid_leases();
        for sample in std::mem::take(&mut self.backups.samples) {
            let Sample { chain, moment, .. } = sample;
            let range = RangeId(chain.range);
            let Some(oracle) = self.backups.oracles.get(&range) else { continue };
            if oracle.end.is_some_and(|end| end < sample.contents.revision) {
                continue;
            }
            oracle
                .judge(&sample, has_leases)
                .map_err(|(rule, what)| (rule, format!("{moment:?} of {chain}: {what}")))?;
            self.tally.count(match moment {
                Moment::Time(_) => "backup: time restored",
                Moment::Revision(_) | Moment::Newest => "backup: revision restored",
            });
            self.tally.add("backup: restored with rows", (!sample.contents.rows.is_empty()).into());
            self.tally.add(
                "backup: restored from many ranges",
                self.sequencers.contains_key(&range).into(),
            );
            self.tally.add("backup: restored after a disaster", self.is_after_disaster.into());
        }
        Ok(())
    }
}
