//! The proposals in flight: what the leader has proposed but not applied yet.
//!
//! The leader evaluates a request as if all earlier proposals were applied already. The request takes the revision
//! after the last proposal, and its reads see the versions of the proposals first. This is correct because Raft applies
//! the proposals of a leader in their order. If it loses some, it loses the last ones, and the leader has lost its
//! leadership. The whole overlay is dropped then.
//!
//! When a proposal is applied, it is removed from the overlay and added to the state in one step, so a request never
//! misses it or sees it twice. If Raft rejects the last proposals, they are removed from the end.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use mvcc::{KeySpan, Record, Revision};

use super::write_batch::WriteBatch;

/// A proposal in flight.
#[derive(Debug)]
struct Pending {
    write_batch: WriteBatch,
    /// The payload of its log entry.
    encoded: Bytes,
    bytes: usize,
    /// Whether its keys are in the maps of the overlay.
    is_indexed: bool,
    /// The newest revision and the newest compacted revision of all proposals up to this one.
    revision: Option<Revision>,
    compacted: Option<Revision>,
    protected_from: Option<Revision>,
}

#[derive(Debug)]
struct Version {
    revision: Revision,
    record: Option<Record>,
}

/// The proposals in flight.
#[derive(Debug, Default)]
pub(crate) struct Overlay {
    pending: VecDeque<Pending>,
    /// The size of their payloads.
    bytes: usize,
    /// The part of that size in splits and in steps of merges.
    split_merge_bytes: usize,
    /// For each key, its versions in flight, oldest first. No list is empty.
    keys: BTreeMap<Bytes, VecDeque<Version>>,
    /// For each meta key, its values in flight, oldest first. No list is empty.
    meta: BTreeMap<Bytes, VecDeque<Option<Bytes>>>,
    /// The version in which new proposals are encoded.
    pub(crate) cluster_version: cluster_version::ClusterVersion,
}

impl Overlay {
    pub(crate) fn new(cluster_version: cluster_version::ClusterVersion) -> Self {
        Self { cluster_version, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// The size of the proposals in the log.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The size of the proposals that counts for the quota. A step of a merge only copies keys that another range counts.
    pub(crate) fn growth_bytes(&self) -> usize {
        self.bytes - self.split_merge_bytes
    }

    /// The newest revision that was proposed since the overlay was last empty.
    pub(crate) fn revision(&self) -> Option<Revision> {
        self.pending.back()?.revision
    }

    /// Like [`Overlay::revision`], for the compacted revision.
    pub(crate) fn compacted(&self) -> Option<Revision> {
        self.pending.back()?.compacted
    }

    /// Like [`Overlay::revision`], for the oldest revision of the protected history.
    pub(crate) fn protected_from(&self) -> Option<Revision> {
        self.pending.back()?.protected_from
    }

    /// The version of `key` at `at` in the proposals; the outer `None` means that no proposal changes it.
    pub(crate) fn get(&self, key: &[u8], at: Revision) -> Option<Option<&Record>> {
        visible(self.keys.get(key)?, at)
    }

    /// The keys of `span` that proposals change, with their versions at `at`, in key order.
    pub(crate) fn scan<'a>(
        &'a self,
        span: &KeySpan,
        at: Revision,
    ) -> impl Iterator<Item = (&'a Bytes, Option<&'a Record>)> + use<'a> {
        debug_assert!(!span.is_empty());
        let end = span.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.keys
            .range::<[u8], _>((Bound::Included(&span.start[..]), end))
            .filter_map(move |(key, versions)| Some((key, visible(versions, at)?)))
    }

    /// The value of a meta key in the proposals; the outer `None` means that no proposal changes it.
    pub(crate) fn meta_get(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        Some(self.meta.get(key)?.back()?.as_ref())
    }

    /// The meta keys of `span` that proposals change, in key order.
    pub(crate) fn meta_scan<'a>(
        &'a self,
        span: &KeySpan,
    ) -> impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)> + use<'a> {
        let end = span.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.meta
            .range::<[u8], _>((Bound::Included(&span.start[..]), end))
            .filter_map(|(key, values)| Some((key, values.back()?.as_ref())))
    }

    /// Adds a proposal, and returns the payload of its log entry.
    pub(crate) fn push(&mut self, write_batch: WriteBatch) -> Bytes {
        if let Some(commit) = &write_batch.commit {
            for change in &commit.changes {
                let version = Version { revision: commit.revision, record: change.record.clone() };
                self.keys
                    .entry(change.key.clone())
                    .or_insert_with(|| VecDeque::with_capacity(1))
                    .push_back(version);
            }
        }
        for (key, value) in &write_batch.rows {
            self.meta.entry(key.clone()).or_default().push_back(value.clone());
        }
        let encoded = write_batch.encode();
        #[cfg(feature = "next-version")]
        let encoded = crate::next::write_batch(self.cluster_version, encoded);
        self.add(write_batch, encoded.clone(), true);
        encoded
    }

    /// Adds a proposal in constant time. Reads do not see its keys, so the leader must evaluate no other request until
    /// the proposal is applied.
    pub(crate) fn push_alone(&mut self, write_batch: WriteBatch, encoded: Bytes) {
        assert!(self.pending.is_empty(), "a long-running operation runs alone");
        self.add(write_batch, encoded, false);
    }

    fn add(&mut self, write_batch: WriteBatch, encoded: Bytes, is_indexed: bool) {
        let saw_all = self.pending.back().is_none_or(|last| last.is_indexed);
        assert!(saw_all, "the evaluation has seen all earlier proposals");
        let own = write_batch.revision();
        assert!(own.is_none() || self.revision() < own, "revisions increase");
        let (revision, compacted) =
            (own.or(self.revision()), write_batch.compact.or(self.compacted()));
        let protected_from = write_batch.protected_from().max(self.protected_from());
        let bytes = encoded.len();
        self.bytes += bytes;
        if write_batch.is_split_or_merge() {
            self.split_merge_bytes += bytes;
        }
        self.pending.push_back(Pending {
            write_batch,
            encoded,
            bytes,
            is_indexed,
            revision,
            compacted,
            protected_from,
        });
    }

    fn uncount(&mut self, write_batch: &WriteBatch, bytes: usize) {
        self.bytes -= bytes;
        if write_batch.is_split_or_merge() {
            self.split_merge_bytes -= bytes;
        }
    }

    /// The write batch of the oldest proposal, if this is its payload. So the leader does not decode its own entries.
    /// The caller must apply the result.
    pub(crate) fn take_decoded(&mut self, payload: &Bytes) -> Option<WriteBatch> {
        let is_same = |own: &[u8]| std::ptr::eq(own, &payload[..]) || own == payload;
        let pending = self.pending.front_mut().filter(|pending| is_same(&pending.encoded))?;
        pending.encoded = Bytes::new();
        let own = &mut pending.write_batch;
        // A proposal that runs alone may have many rows, and the overlay does not need them.
        let rows =
            if pending.is_indexed { own.rows.clone() } else { std::mem::take(&mut own.rows) };
        Some(WriteBatch {
            rows,
            commit: own.commit.clone(),
            preamble: own.preamble.clone(),
            ..*own
        })
    }

    /// The proposals, the oldest first.
    pub(crate) fn write_batches(&self) -> impl Iterator<Item = &WriteBatch> {
        self.pending.iter().map(|pending| &pending.write_batch)
    }

    /// An applied commit had this provisional revision. Later versions of the keys that it has created get the real one.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn renumber(&mut self, provisional: Revision, commit: &mvcc::Commit) {
        // broken KeepsProvisionalRevisionInOverlay: return;
        for change in commit
            .changes
            .iter()
            .filter(|change| change.record.as_ref().is_some_and(|new| new.version == 1))
        {
            let later = self
                .keys
                .get_mut(&change.key)
                .into_iter()
                .flatten()
                .filter_map(|version| version.record.as_mut());
            for record in later.filter(|record| record.create_revision == provisional) {
                *record = crate::split::provisional::renumbered(
                    record,
                    commit.revision,
                    record.mod_revision,
                )
                .expect("real revisions are below provisional ones");
            }
        }
    }

    /// Removes the oldest proposal, because it was applied with this revision.
    pub(crate) fn applied(&mut self, revision: Option<Revision>) {
        let Pending { write_batch, is_indexed, bytes, .. } =
            self.pending.pop_front().expect("this leader proposed the entry");
        self.uncount(&write_batch, bytes);
        assert_eq!(
            write_batch.revision(),
            revision,
            "entries are applied in the order of proposals"
        );
        if is_indexed {
            remove(&mut self.keys, changed_keys(&write_batch), VecDeque::pop_front);
            remove(&mut self.meta, changed_rows(&write_batch), VecDeque::pop_front);
        }
    }

    /// Removes the newest proposal, because Raft has rejected it.
    pub(crate) fn retract(&mut self) {
        let Pending { write_batch, is_indexed, bytes, .. } =
            self.pending.pop_back().expect("there are enough proposals in flight");
        self.uncount(&write_batch, bytes);
        if is_indexed {
            remove(&mut self.keys, changed_keys(&write_batch), VecDeque::pop_back);
            remove(&mut self.meta, changed_rows(&write_batch), VecDeque::pop_back);
        }
    }
}

fn changed_keys(write_batch: &WriteBatch) -> impl Iterator<Item = &Bytes> {
    write_batch.changes().iter().map(|change| &change.key)
}

fn changed_rows(write_batch: &WriteBatch) -> impl Iterator<Item = &Bytes> {
    write_batch.rows.iter().map(|(key, _)| key)
}

fn visible(versions: &VecDeque<Version>, at: Revision) -> Option<Option<&Record>> {
    let version = versions.iter().rev().find(|version| version.revision <= at)?;
    Some(version.record.as_ref())
}

fn remove<'a, V>(
    map: &mut BTreeMap<Bytes, VecDeque<V>>,
    keys: impl Iterator<Item = &'a Bytes>,
    pop: fn(&mut VecDeque<V>) -> Option<V>,
) {
    for key in keys {
        let Entry::Occupied(mut list) = map.entry(key.clone()) else {
            unreachable!("the keys of a proposal are in the overlay")
        };
        assert!(pop(list.get_mut()).is_some(), "a list in the overlay is never empty");
        if list.get().is_empty() {
            list.remove();
        }
    }
}
