//! The model: all log entries. Each read searches all of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::types::{Change, Commit, KeySpan, LeaseId, Record, Revision};
use crate::{AppliedMark, Batch, KeyVersion, SpanDeletions, attached};

/// The applied entries. A prefix of them is the model of an earlier state.
#[derive(Clone, Default)]
pub(super) struct Oracle {
    /// The entries as if they named all keys, and as the state receives them.
    pub(super) log: Vec<Batch>,
    pub(super) short: Vec<Batch>,
}

impl Oracle {
    pub(super) fn prefix(&self, len: usize) -> Self {
        Self { log: self.log[..len].to_vec(), short: Vec::new() }
    }

    fn commits(&self) -> impl DoubleEndedIterator<Item = &Arc<Commit>> {
        self.log.iter().filter_map(|batch| batch.commit.as_ref())
    }

    pub(super) fn applied(&self) -> AppliedMark {
        self.log.last().map_or(AppliedMark::default(), |batch| AppliedMark {
            index: batch.index,
            term: batch.term,
        })
    }

    pub(super) fn revision(&self) -> Revision {
        self.commits().last().map_or(Revision(1), |commit| commit.revision)
    }

    pub(super) fn compacted(&self) -> Revision {
        self.log.iter().filter_map(|batch| batch.compact).max().unwrap_or(Revision(0))
    }

    /// The model in which each compaction stops where it keeps the history.
    pub(super) fn with_protected_history(&self) -> Self {
        let mut protected = self.prefix(self.log.len());
        for batch in &mut protected.log {
            batch.compact = batch.compact.min(batch.keep_from.or(batch.compact));
        }
        protected
    }

    /// All live keys at a revision.
    pub(super) fn live(&self, at: Revision) -> BTreeMap<Bytes, Record> {
        let mut live = BTreeMap::new();
        for commit in self.commits().filter(|commit| commit.revision <= at) {
            for change in &commit.changes {
                match &change.record {
                    Some(record) => live.insert(change.key.clone(), record.clone()),
                    None => live.remove(&change.key),
                };
            }
        }
        live
    }

    pub(super) fn in_span(&self, span: &KeySpan, at: Revision) -> Vec<Record> {
        let live = self.live(at);
        live.into_iter().filter(|(key, _)| span.contains(key)).map(|(_, record)| record).collect()
    }

    pub(super) fn events(&self, from: Revision, to: Revision) -> Vec<Commit> {
        let commits = self.commits().filter(|c| from <= c.revision && c.revision <= to);
        commits.map(|commit| Commit::clone(commit)).collect()
    }

    /// See [`View::history`](crate::View::history).
    pub(super) fn history(
        &self,
        span: &KeySpan,
        compacted: Revision,
        at: Revision,
    ) -> Vec<KeyVersion> {
        let mut all = BTreeMap::new();
        let kept = self
            .live(compacted)
            .into_iter()
            .map(|(key, record)| (key, record.mod_revision, Some(record)));
        let later = self.events(compacted.next(), at).into_iter().flat_map(
            |Commit { revision, changes, .. }| {
                changes.into_iter().map(move |change| (change.key, revision, change.record))
            },
        );
        for (key, revision, record) in kept.chain(later).filter(|(key, ..)| span.contains(key)) {
            all.insert(crate::version_place(&key, revision), KeyVersion { key, revision, record });
        }
        all.into_values().collect()
    }

    pub(super) fn meta(&self) -> BTreeMap<Bytes, Bytes> {
        let mut meta = BTreeMap::new();
        for (key, value) in self.log.iter().flat_map(|batch| &batch.meta) {
            match value {
                Some(value) => meta.insert(key.clone(), value.clone()),
                None => meta.remove(key),
            };
        }
        meta
    }

    /// Builds a commit at `revision` with the semantics of etcd.
    pub(super) fn commit(
        &self,
        revision: Revision,
        puts: &[(Bytes, Bytes)],
        deletes: &[Bytes],
    ) -> Commit {
        let live = self.live(self.revision());
        let mut changes = Vec::new();
        for (key, value) in puts {
            let old = live.get(key);
            // Sometimes the transaction has deleted the key before.
            let is_recreated = old.is_some() && value.len() % 5 == 0;
            changes.extend(is_recreated.then(|| Change {
                key: key.clone(),
                record: None,
                position: 0,
            }));
            let old = old.filter(|_| !is_recreated);
            let create = old.map_or(revision, |old| old.create_revision);
            let version = old.map_or(1, |old| old.version + 1);
            let lease = [None, Some(LeaseId(7)), Some(LeaseId(-1))][value.len() % 3];
            let record = Record::new(key, create, revision, version, value, lease);
            changes.push(Change { key: key.clone(), record: Some(record), position: 0 });
        }
        for key in deletes {
            if live.contains_key(key) && puts.iter().all(|(put, _)| put != key) {
                changes.push(Change { key: key.clone(), record: None, position: 0 });
            }
        }
        Commit::new(revision, changes)
    }

    /// Returns `commit` with all changes that its span deletions cause, and counts them in `deletions`.
    pub(super) fn unfold(&self, commit: &Commit, deletions: &mut SpanDeletions) -> Commit {
        let mut live = self.live(self.revision());
        live.retain(|key, record| {
            deletions.lease.is_none_or(|lease| record.lease == Some(lease))
                && commit.changes.iter().all(|change| change.key != key)
        });
        let mut changes = Vec::new();
        for place in 0..=commit.changes.len() {
            for one in deletions.spans.iter().filter(|one| one.place == place) {
                let deleted: Vec<_> =
                    live.keys().filter(|key| one.span.contains(key)).cloned().collect();
                for key in deleted {
                    live.remove(&key);
                    changes.push(Change { key, record: None, position: one.position });
                }
            }
            changes.extend(commit.changes.get(place).cloned());
        }
        deletions.keys = (changes.len() - commit.changes.len()) as u64;
        Commit::new(commit.revision, changes)
    }

    /// The changes of the index of leases that belong to `commit`.
    pub(super) fn attached(&self, commit: &Commit) -> Vec<(Bytes, Option<Bytes>)> {
        let (live, mut rows) = (self.live(self.revision()), BTreeMap::new());
        for Change { key, record, .. } in &commit.changes {
            let row = |record: Option<&Record>| Some(attached::row(record?.lease?, key));
            rows.extend(row(live.get(key)).map(|row| (row, None)));
            rows.extend(row(record.as_ref()).map(|row| (row, Some(Bytes::new()))));
        }
        rows.into_iter().collect()
    }
}
