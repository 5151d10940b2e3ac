//! Splits and merges ranges while clients run, and lets the power fail at each of their steps.

use std::time::Duration;

use catalog::{Catalog as _, KeyspaceChange, SplitMergeRequest, SplitMode};
use keyspace::Request;
use keyspace::split::{DataSpan, Layout, RangeRow};
use multiraft::{NodeId, RangeId};

use super::Cluster;
use super::catalog::{Catalog, Keyspace};
use super::ranges::{CLIENTS, view_of};
use crate::check::{Finding, unreadable};
use crate::plan::ClientRequest;

/// The power fails after one in this many steps.
const FAILURE_ONE_IN: u64 = 12;
/// It fails after one in this many steps that only stage keys, because those are rare.
const STEP_FAILURE_ONE_IN: u64 = 3;
/// A node that misses a change receives no messages of its range for this many election timeouts.
const DEAF_TIMEOUTS: u64 = 6;
/// The numbers of some keys after all those of the plan. Only deletions of spans and the operator write them.
const COLD_KEYS: std::ops::Range<u64> = 900..904;

impl Cluster {
    /// Lets half of the new keyspaces begin with one range, and a third split by themselves.
    pub(super) fn draw_splitting(&mut self, change: &mut KeyspaceChange) {
        if !self.plan.profile.splits_and_merges {
            return;
        }
        if self.net.draw(2) == 0 {
            change.split_at.clear();
        }
        if self.net.draw(3) == 0 {
            change.settings.set_split(SplitMode::Always);
            change.settings.range_bytes = Some(500 << self.net.draw(4));
            change.automatic.clone_from(&change.split_at);
        }
    }

    /// Asks for a split or a merge. Sometimes compacts instead, because only ranges without a history merge.
    pub(super) fn split_or_merge(&mut self, id: NodeId, keyspace: Keyspace) -> Result<(), Finding> {
        let Some(catalog) = self.catalog(id) else { return Ok(()) };
        let record = catalog
            .records()
            .keyspace(catalog::KeyspaceId(keyspace.id))
            .map_err(unreadable)?
            .unwrap_or_default();
        let boundaries = catalog.records().boundaries(&record).map_err(unreadable)?;
        let (key, is_merge) = match boundaries.get(self.pick(boundaries.len() + 1)) {
            Some(_) if self.net.draw(3) == 0 => {
                return self.probe(keyspace, ClientRequest::Compact { back: 0 }).map(drop);
            }
            Some(key) => (key.clone(), true),
            None if boundaries.len() > 5 => return Ok(()),
            None => {
                // No client uses the keys between a boundary with a suffix and the next key.
                let key = super::clients::key(self.net.draw(self.plan.profile.keys));
                ([&key[..], &b"+"[..self.pick(2)]].concat().into(), false)
            }
        };
        self.change_catalog(
            id,
            Request::from(SplitMergeRequest {
                keyspace: keyspace.id,
                key,
                is_merge,
                ..Default::default()
            }),
        )
    }

    /// Takes the next action towards a merge of several steps. That needs a range with some keys and no events, which is rare otherwise.
    pub(super) fn merge_cold_keys(
        &mut self,
        id: NodeId,
        keyspace: Keyspace,
    ) -> Result<(), Finding> {
        let Some(catalog) = self.catalog(id) else { return Ok(()) };
        let records = catalog.records();
        let record = records.keyspace(catalog::KeyspaceId(keyspace.id)).map_err(unreadable)?;
        let Some(record) = record else { return Ok(()) };
        let key = super::clients::key(COLD_KEYS.start);
        let Some(last) = records.locate(&record, &key).map_err(unreadable)? else { return Ok(()) };
        let is_merge = last.start == key;
        if !record.splits_and_merges.queue.is_empty() {
            // A write between the steps must cancel the merge.
            if is_merge && self.net.draw(8) == 0 {
                self.put_cold_key(id, keyspace, COLD_KEYS.start)?;
            }
            return Ok(());
        }
        if is_merge {
            let Some(sequencer) = last.sequencer().and_then(|sequencer| self.view(id, sequencer))
            else {
                return Ok(());
            };
            let row = RangeRow::of(&sequencer, last.id()).map_err(unreadable)?;
            if row.keys < 2 {
                for key in COLD_KEYS {
                    self.put_cold_key(id, keyspace, key)?;
                }
                return Ok(());
            }
            if sequencer.compacted().0 <= row.revision {
                return self.probe(keyspace, ClientRequest::Compact { back: 0 }).map(drop);
            }
            if row.compacted <= row.revision {
                return Ok(());
            }
        }
        let request =
            SplitMergeRequest { keyspace: keyspace.id, key, is_merge, ..Default::default() };
        self.change_catalog(id, request.into())
    }

    fn put_cold_key(&mut self, id: NodeId, keyspace: Keyspace, key: u64) -> Result<(), Finding> {
        let lease = (self.net.draw(4) == 0).then(|| self.net.draw(3));
        let request = ClientRequest::Put { key, lease, prev: false, bytes: 8 };
        self.call(CLIENTS.0 + key % CLIENTS.1, (id, keyspace), request).map(drop)
    }

    /// A node has applied new records. The descriptors must cover each keyspace exactly once.
    pub(super) fn check_descriptors(&mut self, id: NodeId) -> Result<(), Finding> {
        self.observe_split_or_merge(id)?;
        let Some(catalog) = self.catalog(id) else {
            return Ok(());
        };
        let invalid = |error| {
            ("descriptors cover their keyspace exactly once", format!("n{:x}: {error}", id.0))
        };
        // Another rule checks that all nodes have the same records at the same position of the log.
        let applied = catalog.records().applied();
        if self.checked_catalogs.insert((applied.term, applied.index)) {
            catalog::check_records(catalog.records()).map_err(invalid)?;
        }
        for event in
            catalog.records().recent_events(self.last_event, usize::MAX).map_err(unreadable)?
        {
            self.last_event = event.id;
            for (_, name) in OUTCOMES.iter().filter(|(text, _)| event.text.contains(text)) {
                self.tally.count(name);
            }
            if catalog.default_record()?.is_split() {
                for (_, name) in OF_DEFAULT.iter().filter(|(text, _)| event.text.contains(text)) {
                    self.tally.count(name);
                }
            }
        }
        if let Some(change) =
            catalog.placed()?.into_iter().find_map(|one| one.keyspace.splits_and_merges.running)
        {
            self.maybe_miss(id, &change);
            self.maybe_target(
                4 * FAILURE_ONE_IN,
                id,
                "targeted: power failure during a split or a merge",
            );
        }
        Ok(())
    }

    /// Sometimes lets a node miss a change, so that a snapshot of one of the two ranges arrives first.
    fn maybe_miss(&mut self, id: NodeId, change: &keyspace::split::LayoutChange) {
        if self.healed || !self.deaf_until.is_empty() || self.net.draw(4 * FAILURE_ONE_IN) > 0 {
            return;
        }
        self.tally.count("targeted: a node misses a split or a merge");
        let pause = Duration::from_micros(DEAF_TIMEOUTS * self.plan.profile.election_us);
        self.deaf_until.insert((id, change.left()), self.now + pause);
        if self.net.draw(4) == 0 {
            let all =
                self.hosts.keys().map(|&node| ((node, change.right()), self.now + pause * 3 / 2));
            self.deaf_until.extend(all);
        }
    }

    /// Whether a frame is lost for that reason.
    pub(super) fn is_deaf(&mut self, id: NodeId, messages: &[multiraft::Envelope]) -> bool {
        self.deaf_until.retain(|_, until| self.now < *until && !self.healed);
        self.deaf_until
            .keys()
            .any(|&(node, range)| node == id && messages.iter().any(|one| one.range == range))
    }

    /// A node is about to write the entry of a split or a merge, or has just done so.
    pub(super) fn target_split_or_merge(&mut self, id: NodeId, what: &'static str) {
        self.maybe_target(FAILURE_ONE_IN, id, what);
    }

    /// A snapshot erases the keys that its range has given away. Their right-hand range must have committed an entry before.
    pub(super) fn check_snapshot(
        &self,
        id: NodeId,
        range: RangeId,
        state: &mvcc::View,
    ) -> Result<(), Finding> {
        let catalog =
            self.catalog(id).filter(|_| state.span_version() > 0 && !self.is_after_disaster);
        let placed = catalog.map(|catalog| catalog.placed()).transpose()?.unwrap_or_default();
        let change = placed
            .iter()
            .filter_map(|one| one.keyspace.splits_and_merges.running.as_ref())
            .find(|change| {
                (change.left, change.number, change.is_merge)
                    == (range.0, state.span_version(), false)
            });
        match change.filter(|change| {
            self.rules.get(&change.right()).is_none_or(|right_hand| right_hand.max_committed() < 2)
        }) {
            Some(change) => {
                Err(("a quorum keeps the keys of a split", format!("n{:x} sends {change:?}", id.0)))
            }
            None => Ok(()),
        }
    }

    /// Whether no split or merge is left, and all states have the spans of the catalog and no staged keys.
    pub(super) fn have_spans_converged(&self, catalog: &Catalog) -> Result<bool, Finding> {
        for placed in catalog.placed()? {
            if !placed.keyspace.splits_and_merges.queue.is_empty() {
                return Ok(false);
            }
            let Some(core) = self.core(NodeId(placed.range.placement.leader)) else { continue };
            let view = view_of(core, placed.range.id())?;
            let listed = placed
                .is_sequencer()
                .then(|| catalog.records().layout(&placed.keyspace))
                .transpose()
                .map_err(unreadable)?;
            let (layout, span) =
                (Layout::of(&view).map_err(unreadable)?, DataSpan::of(&view).map_err(unreadable)?);
            let agrees = layout.as_ref().map(Layout::ranges) == listed.as_ref().map(Layout::ranges)
                && span == placed.range.sequencer().map(|_| placed.range.span())
                && view.staged().is_none();
            if view.applied().index > 0 && !agrees {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A split or a merge gives a range a revision without a commit.
    pub(super) fn observe_split_or_merge(&mut self, id: NodeId) -> Result<(), Finding> {
        let ranges: Vec<RangeId> = self
            .core(id)
            .into_iter()
            .flat_map(super::ranges::placed_replicas)
            .map(|(range, _)| range)
            .collect();
        for range in ranges {
            self.observe_sequencer(id, range)?;
            let Some(view) = self.view(id, range) else { continue };
            if view.span_version() > 0 || view.staged().is_some() {
                self.rules.entry(range).or_default().applied_revision(view.revision().0);
            }
            self.observe_steps(id, range, &view);
        }
        Ok(())
    }

    /// A right-hand range inherits a revision without a commit. Its shard installs that state some time after the write of the split.
    pub(super) fn observe_right_hand_ranges(&mut self, id: NodeId, replaced: &[RangeId]) {
        for &range in replaced {
            let raft = self.hosts[&id].raft_of(range);
            if raft.is_some_and(|raft| raft.truncated() == raft::Restored::BOOTSTRAPPED_AT)
                && let Some(view) = self.view(id, range)
            {
                self.rules.entry(range).or_default().applied_revision(view.revision().0);
            }
        }
    }

    /// Counts the merges of several steps, and lets the power of any node fail between two steps.
    fn observe_steps(&mut self, id: NodeId, range: RangeId, view: &mvcc::View) {
        if let Some(staged) = view.staged() {
            let known = self.staged_keys.entry((range, staged.span_version)).or_default();
            if *known < staged.keys {
                *known = staged.keys;
                self.tally.count("split or merge: step of a merge staged");
                let nodes: Vec<_> = self.hosts.keys().copied().collect();
                let victim = if self.net.draw(2) == 0 { id } else { nodes[self.pick(nodes.len())] };
                let what = "targeted: power failure between the steps of a merge";
                self.maybe_target(STEP_FAILURE_ONE_IN, victim, what);
            }
        } else if self.staged_keys.remove(&(range, view.span_version())).is_some() {
            self.tally.count("split or merge: merge of several steps");
        }
    }
}

/// Words in the events of the catalog, and their names in the tally.
const OUTCOMES: [(&str, &str); 7] = [
    ("becomes the sequencer", "split or merge: first split"),
    ("splits at", "split or merge: split"),
    ("is merged", "split or merge: merge"),
    ("is not merged", "split or merge: merge refused"),
    ("(size)", "split or merge: by size"),
    ("(small and idle)", "split or merge: by idleness"),
    ("is undone", "split or merge: undone by a recovery"),
];

/// The same for the events that count while `default` is split.
const OF_DEFAULT: [(&str, &str); 5] = [
    ("keyspace default: range 2 becomes the sequencer", "split default: first split"),
    ("is added with the peer URLs", "split default: member added"),
    ("is leaving", "split default: member leaves"),
    ("is removed by a recovery", "split default: node lost"),
    ("keyspace default: range", "split default: ranges changed"),
];
