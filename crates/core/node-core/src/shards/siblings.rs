//! What the first shard knows about the others: their last reports, what they have yet to learn, and whether they are stalled.
//!
//! Followers on other nodes rely on the heartbeats of the first shard. If another shard hung, they would support its leaders for ever. So a
//! shard that answers no node state update for an election timeout is *stalled*, and the node stops asking for support. The first shard
//! counts its own heartbeats instead of the time, so a pause of the whole process does not make a shard count as stalled.

use std::collections::BTreeMap;
use std::time::Duration;

use control::{Marks, Usage};
use multiraft::RangeId;

use super::{Common, Counts, Handover, NodeStateUpdate, Progress, Report};
use crate::{ShardCount, ShardId};

/// The maximum number of node state updates in the queue of a shard. Later changes share the next one.
const UNANSWERED_MAX: usize = 64;

/// If one of these changes, all shards get a node state update at once.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Versions {
    pub(super) marks: Marks,
    pub(super) support: u64,
    pub(super) catalog_applied: u64,
    pub(super) catalog_durable: u64,
}

#[derive(Default)]
struct Sibling {
    report: Report,
    handover: Handover,
    /// What its last node state update has said about the other shards.
    told_usage: Usage,
    told_deleted: u64,
    is_due: bool,
    unanswered: usize,
    /// The heartbeats since its last answer.
    missed_beats: u32,
    stalled_since: Option<Duration>,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Siblings {
    all: BTreeMap<ShardId, Sibling>,
    /// The ranges of the other shards. The catalog forgets the keyspace of a range when it deletes the range.
    owners: BTreeMap<RangeId, ShardId>,
    versions: Versions,
}

impl Siblings {
    pub(crate) fn new(shards: ShardCount) -> Self {
        let new = |id| (id, Sibling { is_due: true, ..Sibling::default() });
        Self { all: shards.all().skip(1).map(new).collect(), ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Gives a range to another shard. Returns what this shard will learn with its next node state update.
    pub(crate) fn assign(&mut self, range: RangeId, owner: ShardId) -> &mut Handover {
        let before = self.owners.insert(range, owner);
        assert!(before.is_none_or(|before| before == owner), "a range never changes its shard");
        self.handover(owner)
    }

    /// A range was deleted. Returns the handover of its shard, if that is not the first.
    pub(super) fn unassign(&mut self, range: RangeId) -> Option<&mut Handover> {
        let owner = self.owners.remove(&range)?;
        Some(self.handover(owner))
    }

    pub(super) fn assigned(&self) -> impl Iterator<Item = RangeId> {
        self.owners.keys().copied()
    }

    fn handover(&mut self, shard: ShardId) -> &mut Handover {
        &mut self.all.get_mut(&shard).expect("the shard exists").handover
    }

    pub(super) fn handovers(&mut self) -> impl Iterator<Item = &mut Handover> {
        self.all.values_mut().map(|sibling| &mut sibling.handover)
    }

    /// Takes a report that answers this number of node state updates.
    pub(super) fn reported(&mut self, from: ShardId, report: Report, updates: usize) {
        let sibling = self.all.get_mut(&from).expect("the shard exists");
        sibling.report = report;
        sibling.unanswered -= updates;
        if updates > 0 {
            sibling.missed_beats = 0;
            sibling.stalled_since = None;
        }
    }

    /// A heartbeat interval has passed. Returns the shards that have missed `beats_max` of them, and since when they are stalled.
    pub(super) fn beat(&mut self, now: Duration, beats_max: u32) -> BTreeMap<usize, Duration> {
        let mut stalled = BTreeMap::new();
        for (id, sibling) in &mut self.all {
            sibling.is_due = true;
            sibling.missed_beats =
                sibling.missed_beats.saturating_add((sibling.unanswered > 0).into());
            if sibling.missed_beats >= beats_max {
                stalled.insert(id.0, *sibling.stalled_since.get_or_insert(now));
            }
        }
        stalled
    }

    fn reports_without(&self, shard: ShardId) -> impl Iterator<Item = &Report> {
        self.all.iter().filter(move |&(&id, _)| id != shard).map(|(_, sibling)| &sibling.report)
    }

    /// The sum of the siblings other than `shard`.
    pub(super) fn usage_without(&self, shard: ShardId) -> Usage {
        let mut sum = Usage::default();
        for (_, sibling) in self.all.iter().filter(|&(&id, _)| id != shard) {
            let mut usage = sibling.report.usage;
            // No flush can free the memtables of a stalled shard. They would pause all writes, and make each round due at once.
            if sibling.stalled_since.is_some() {
                usage.memtable_bytes = 0;
                usage.changed_ranges = 0;
            }
            sum.add(&usage);
        }
        sum
    }

    /// The number of deletions of keyspaces that all siblings other than `shard` have handled. The first shard has handled `own`.
    pub(super) fn deleted_without(&self, shard: ShardId, own: u64) -> u64 {
        self.reports_without(shard)
            .map(|report| report.progress.deleted_keyspaces)
            .fold(own, u64::min)
    }

    pub(super) fn add_counts(&self, mut sum: Counts) -> Counts {
        for sibling in self.all.values() {
            sum.add(&sibling.report.counts);
        }
        sum
    }

    pub(super) fn progress(&self) -> impl Iterator<Item = &Progress> {
        self.all.values().map(|sibling| &sibling.report.progress)
    }

    /// Whether all have completed this round of memtable flushes. A stalled shard must not stop those of the others.
    pub(crate) fn have_written(&self, round: u64) -> bool {
        self.all
            .values()
            .all(|one| one.report.progress.rounds_done >= round || one.stalled_since.is_some())
    }

    /// The shards that should get a node state update now. `first` is the report of the first shard.
    pub(super) fn due(
        &mut self,
        versions: Versions,
        first: &Report,
        tolerance_bytes: usize,
    ) -> Vec<ShardId> {
        if std::mem::replace(&mut self.versions, versions) != versions {
            for sibling in self.all.values_mut() {
                sibling.is_due = true;
            }
        }
        let mut due = Vec::new();
        for (&id, sibling) in &self.all {
            let (usage, deleted) = self.others_of(id, first);
            let needs_update = usage.needs_update(&sibling.told_usage, tolerance_bytes)
                || deleted != sibling.told_deleted;
            if (sibling.is_due || needs_update) && sibling.unanswered < UNANSWERED_MAX {
                due.push(id);
            }
        }
        due
    }

    /// The usage and the deletions of all other shards, including the first.
    fn others_of(&self, shard: ShardId, first: &Report) -> (Usage, u64) {
        let mut usage = self.usage_without(shard);
        usage.add(&first.usage);
        (usage, self.deleted_without(shard, first.progress.deleted_keyspaces))
    }

    pub(super) fn node_state_update(
        &mut self,
        to: ShardId,
        first: &Report,
        common: Common,
    ) -> NodeStateUpdate {
        let (others, deleted_by_others) = self.others_of(to, first);
        NodeStateUpdate {
            common,
            handover: self.sent(to, others, deleted_by_others),
            others,
            deleted_by_others,
        }
    }

    fn sent(&mut self, to: ShardId, usage: Usage, deleted: u64) -> Handover {
        let sibling = self.all.get_mut(&to).expect("the shard exists");
        sibling.told_usage = usage;
        sibling.told_deleted = deleted;
        sibling.is_due = false;
        sibling.unanswered += 1;
        std::mem::take(&mut sibling.handover)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: ShardId = ShardId(1);

    /// Returns the ranges in the node state update of the second shard, if it gets one.
    fn send(siblings: &mut Siblings) -> Option<usize> {
        let to = siblings.due(Versions::default(), &Report::default(), 0).pop()?;
        Some(siblings.sent(to, Usage::default(), 0).changes.ranges.len())
    }

    #[test]
    fn a_silent_shard_is_stalled_and_misses_nothing_although_its_queue_is_bounded() {
        let mut siblings = Siblings::new(ShardCount::new(2).unwrap());
        let usage = Usage { memtable_bytes: 7, ..Usage::default() };
        siblings.reported(SECOND, Report { usage, ..Report::default() }, 0);
        for beat in 0..UNANSWERED_MAX + 5 {
            let range = RangeId(beat as u64);
            siblings.assign(range, SECOND).changes.ranges.insert(range);
            assert_eq!(siblings.beat(Duration::ZERO, 10).len(), usize::from(beat >= 10));
            assert_eq!(siblings.have_written(1), beat >= 10);
            assert_eq!(siblings.usage_without(ShardId::FIRST).memtable_bytes == 0, beat >= 10);
            assert_eq!(send(&mut siblings), (beat < UNANSWERED_MAX).then_some(1));
        }
        siblings.reported(SECOND, Report::default(), UNANSWERED_MAX);
        assert_eq!(send(&mut siblings), Some(5));
        assert_eq!(send(&mut siblings), None);
        assert!(siblings.beat(Duration::ZERO, 10).is_empty());
    }

    #[test]
    fn a_deletion_counts_when_the_slowest_other_shard_has_followed_it() {
        let mut siblings = Siblings::new(ShardCount::new(3).unwrap());
        let progress = Progress { deleted_keyspaces: 1, ..Progress::default() };
        siblings.reported(SECOND, Report { progress, ..Report::default() }, 0);
        assert_eq!([0, 1, 2].map(|shard| siblings.deleted_without(ShardId(shard), 1)), [0, 0, 1]);
    }
}
