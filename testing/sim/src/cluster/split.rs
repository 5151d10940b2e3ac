//! Creates keyspaces with several ranges, and combines their commits into one history for the judge.
//!
//! The simulator observes the commits of each data range separately. It joins those with the same revision itself, so two
//! writes that have got the same revision appear as one commit that no request explains.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catalog::{KeyspaceAction, KeyspaceChange, PrefixRules, SplitMergeRequest, SplitMode};
use history::record::History;
use keyspace::split::RangeRow;
use multiraft::{NodeId, RangeId};
use mvcc::{Commit, Revision};

use super::Cluster;
use super::clients::key;
use crate::check::{Finding, Rules, unreadable};
use crate::judge::record;

/// What the simulator has observed of a sequencer.
#[derive(Default)]
pub(super) struct Sequencer {
    /// All data ranges that it has ever had, by their first keys, which never change.
    ranges: std::collections::BTreeSet<(Bytes, RangeId)>,
    /// For some revisions of the sequencer, the last revision of each data range.
    expected: BTreeMap<i64, Vec<(RangeId, i64)>>,
}

/// A plan begins after this time at the latest.
const CREATION_WITHIN: Duration = Duration::from_secs(10);

impl Cluster {
    /// The number of the split keyspace that most clients use, if the plan has one.
    pub(super) fn split_keyspace_number(&self) -> Option<u64> {
        let profile = &self.plan.profile;
        (profile.boundaries > 0).then_some(u64::from(!profile.splits_default))
    }

    /// Delays most plans until that keyspace is ready. Otherwise early faults would often leave their clients only one range. Half
    /// of the plans do not wait for `default`, so that its first split meets faults and changes of the members.
    pub(super) fn wait_for_split_keyspace(&mut self) -> Result<(), Finding> {
        let Some(number) = self.split_keyspace_number() else { return Ok(()) };
        let splits_default = self.plan.profile.splits_default;
        if self.net.draw(if splits_default { 2 } else { 8 }) == 0 {
            return Ok(());
        }
        while self.now < CREATION_WITHIN {
            self.run_until(self.now + self.plan.profile.election() / 4)?;
            let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { continue };
            let exists = catalog.by_name(&self.keyspace_name(number))?.is_some();
            if exists && (!splits_default || catalog.default_record()?.is_split()) {
                break;
            }
        }
        Ok(())
    }

    /// Sometimes asks for the first split of `default`: by a setting, by a rule or by commands. Returns whether it has.
    pub(super) fn split_default(&mut self, id: NodeId) -> Result<bool, Finding> {
        let record = self.catalog(id).expect("the member is running").default_record()?;
        if record.is_split() || !record.splits_and_merges.queue.is_empty() || self.net.draw(2) == 0
        {
            return Ok(false);
        }
        let mut update = KeyspaceChange::new(KeyspaceAction::Update, &record.name);
        let boundaries = self.draw_boundaries();
        match self.net.draw(4) {
            0 if self.plan.profile.splits_and_merges => {
                update.settings.set_split(SplitMode::Always);
                update.settings.range_bytes = Some(500 << self.net.draw(4));
                self.change_catalog(id, update.into())?;
            }
            1 => {
                let rules = Some(self.draw_rules());
                update.prefix_rules.push(PrefixRules { prefix: boundaries[0].clone(), rules });
                self.change_catalog(id, update.into())?;
            }
            _ => {
                for key in boundaries {
                    let split =
                        SplitMergeRequest { keyspace: record.id().0, key, ..Default::default() };
                    self.change_catalog(id, split.into())?;
                }
            }
        }
        Ok(true)
    }

    /// The boundaries of a new keyspace. Most are among the first keys, which all clients use.
    pub(super) fn draw_boundaries(&mut self) -> Vec<Bytes> {
        let (count, keys) = (self.plan.profile.boundaries, self.plan.profile.keys);
        let draw = |number| {
            key(1 + self.net.draw(if number % 2 == 0 { keys.min(5) } else { keys }.max(2) - 1))
        };
        (0..count).map(draw).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    /// A node has applied a commit of this range, which may be a sequencer.
    pub(super) fn observe_sequencer(&mut self, id: NodeId, range: RangeId) -> Result<(), Finding> {
        let Some(machine) = self.core(id).and_then(|core| core.machine_of(range)) else {
            return Ok(());
        };
        let (Some(layout), view) = (machine.layout().cloned(), machine.view()) else {
            return Ok(());
        };
        let sequencer = self.sequencers.entry(range).or_default();
        sequencer.ranges.extend(layout.ranges().iter().map(|span| (span.start.clone(), span.id())));
        if let std::collections::btree_map::Entry::Vacant(place) =
            sequencer.expected.entry(view.revision().0)
        {
            let rows = layout
                .ranges()
                .iter()
                .map(|span| RangeRow::of(&view, span.id()).map(|row| (span.id(), row.revision)));
            place.insert(rows.collect::<Result<_, _>>().map_err(unreadable)?);
        }
        Ok(())
    }

    /// The first range of a keyspace, and the data ranges that it is known to have.
    pub(super) fn ranges_of(&self, first: RangeId) -> impl Iterator<Item = RangeId> {
        std::iter::once(first).chain(
            self.sequencers
                .get(&first)
                .into_iter()
                .flat_map(|sequencer| sequencer.ranges.iter().map(|(_, range)| *range)),
        )
    }

    /// The commits of all ranges of a keyspace, each with the time at which the first node has applied its revision.
    pub(super) fn commits_of(&self, first: RangeId) -> BTreeMap<i64, (Arc<Commit>, Duration)> {
        let mut all = self.rules.get(&first).map(|rules| rules.commits.clone()).unwrap_or_default();
        for rules in self.ranges_of(first).skip(1).filter_map(|range| self.rules.get(&range)) {
            for (&revision, (part, at)) in &rules.commits {
                let decided_at =
                    all.range(revision..).next().map_or(*at, |(_, (_, later))| *at.min(later));
                let empty = || (Arc::new(Commit::new(Revision(revision), Vec::new())), decided_at);
                let changes =
                    &mut Arc::make_mut(&mut all.entry(revision).or_insert_with(empty).0).changes;
                changes.extend_from_slice(&part.changes);
                changes.sort_by_key(|change| change.position);
            }
        }
        all
    }

    /// A keyspace may be deleted before any replica has applied a decided write. Then the simulator never sees its changes.
    /// Returns the last revision up to which it has seen all, and the time at which the next one appeared.
    pub(super) fn end_of_known(&self, first: RangeId) -> Option<(i64, Duration)> {
        let mut catalogs = self.hosts.keys().filter_map(|&id| self.catalog(id));
        if !catalogs.any(|catalog| catalog.was_deleted(first)) {
            return None;
        }
        let last = self.last_applied_everywhere(first)?;
        Some((last, self.commits_of(first).range(last + 1..).map(|(_, (_, at))| *at).min()?))
    }

    /// For a sequencer: the last revision up to which some replica of each data range has applied all changes.
    pub(super) fn last_applied_everywhere(&self, sequencer: RangeId) -> Option<i64> {
        let is_applied = |&(range, revision): &(RangeId, i64)| {
            self.rules.get(&range).map_or(1, Rules::revision) >= revision
        };
        let expected = &self.sequencers.get(&sequencer)?.expected;
        let last = expected.iter().rfind(|(_, revisions)| revisions.iter().all(is_applied));
        Some(last.map_or(Revision::FIRST.0, |(&revision, _)| revision))
    }

    /// Counts the revisions that have changed several ranges.
    pub(super) fn count_shared_revisions(&mut self, first: RangeId) {
        let mut ranges = BTreeMap::<i64, u64>::new();
        for rules in self.ranges_of(first).skip(1).filter_map(|range| self.rules.get(&range)) {
            for (&revision, _) in
                rules.commits.iter().filter(|(_, (commit, _))| !commit.changes.is_empty())
            {
                *ranges.entry(revision).or_default() += 1;
            }
        }
        for count in ranges.into_values() {
            self.tally.count(if count > 1 {
                "split: revision in several ranges"
            } else {
                "split: revision in one range"
            });
        }
    }
}

/// Makes a history what it was just before the time `end`.
pub(super) fn cut(history: &mut History, end: Duration) {
    let end = record::time(end);
    history.operations.retain(|op| op.invoked < end);
    for op in history.operations.iter_mut().filter(|op| op.returned.is_some_and(|at| at >= end)) {
        (op.returned, op.outcome) = (None, record::outcome(None));
    }
    for watch in &mut history.watches {
        watch.connections.retain(|connection| connection.opened < end);
        watch
            .connections
            .iter_mut()
            .for_each(|connection| connection.told.retain(|told| told.at < end));
    }
}
