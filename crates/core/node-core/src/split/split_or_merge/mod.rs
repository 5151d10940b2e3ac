//! Splits and merges. [The catalog](catalog::SplitsAndMerges) plans them, and [the sequencer](keyspace::split::LayoutChange) runs them.
//!
//! | part | work |
//! |---|---|
//! | `policy` | on the leader of a range: whether and where it should split |
//! | `merges` | on the leader of a sequencer: which ranges should merge |
//! | `requests` | sends the splits for size, and the automatic merges, to the catalog |
//! | `saturation`, `sample`, `load` | whether a shard is saturated; which boundaries divide the writes; the splits for load |
//! | this module | reports to the catalog; on the leader of a sequencer, begins the change |
//! | `apply` | applies the entry, and bootstraps the replica of the right-hand range |
//! | `loans` | lets the old range write the partition of the right-hand range, in any shard |
//! | `recovery` | finds out whether a node has the keys of an uninitialized right-hand range |
//! | `right_hand_ranges` | keeps the messages for a replica that is about to inherit its keys |

mod apply;
mod load;
mod loans;
mod merges;
mod policy;
mod recovery;
mod requests;
mod right_hand_ranges;
mod sample;
mod saturation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{Catalog as _, Keyspace, MergeRefusal, Placed, RangeStep, SplitMergeReport};
use keyspace::split::{LayoutChange, RangeRow, Totals};
use keyspace::timelines::Fork;
use keyspace::{Error, Request};
use multiraft::RangeId;
use mvcc::View;
use mvcc::engine::Engine;
use placement::{Disk, Node};

pub use self::apply::right_hand_state;
pub(crate) use self::loans::RightHandMessage;
pub(crate) use self::merges::MergePolicy;
pub(crate) use self::policy::SplitPolicy;
pub(crate) use self::recovery::Examined;
pub use self::saturation::READING_INTERVAL;
pub(crate) use self::saturation::WritesAhead;
use crate::range::table::state_error;
use crate::range::{Group, Turn};
use crate::{Fatal, Origin, Problem, ProblemKind, Shard};

/// A queue of splits and merges is a problem if none has advanced for this many election timeouts.
const STUCK_AFTER_TIMEOUTS: u32 = 30;
/// The sequencer reports the progress of a merge in multiples of this, because each report is a write of the catalog.
const REPORTED_PERCENT: u64 = 5;

/// What a node keeps for all splits and merges.
#[derive(Default)]
pub(crate) struct SplitMergeState {
    /// The ranges whose next entry changes their span.
    pub(crate) applying: BTreeSet<RangeId>,
    /// The number of such entries that this process has applied.
    pub(crate) applied: u64,
    /// The requests to the leaders of this shard in the last interval of the load measurement.
    pub(crate) requests: u64,
    pub(crate) saturation: saturation::Saturation,
    /// The hot range with the most requests in that interval, and why it has asked for no split.
    hottest: Option<(RangeId, Option<load::Obstacle>)>,
    pub(crate) right_hand_ranges: right_hand_ranges::RightHandRanges,
    loans: loans::Loans,
    /// By the first range of each keyspace that has a queue.
    queued: BTreeMap<RangeId, QueueProgress>,
}

/// For how long a queue of splits and merges has stood still.
#[derive(Clone, Copy)]
struct QueueProgress {
    /// The number of the last complete change.
    last_done: u64,
    /// How far the running merge has come.
    copied_percent: u64,
    since: Duration,
}

/// What the catalog says about the span of a range.
#[derive(Clone, Copy, Default)]
pub(crate) struct PlannedSpan {
    version: u64,
    /// The number of the change that the range may commit.
    permitted: Option<u64>,
}

impl PlannedSpan {
    pub(crate) fn of(placed: &Placed) -> Self {
        let permitted = placed.keyspace.splits_and_merges.permitted().map(|change| change.number);
        Self { version: placed.range.span_version, permitted }
    }
}

impl<E: Engine> Group<E> {
    /// Whether the leader must not evaluate a request, because it disagrees with the catalog. A recovery may have cancelled the split
    /// that the request asks for, or may have left this state with keys that belong to another range.
    pub(crate) fn waits_for_span(&self, request: &Request) -> bool {
        let PlannedSpan { version, permitted } = self.planned_span;
        let is_outdated = || version > 0 && self.machine.view().span_version() < version;
        let Request::Subrequest(subrequest) = request else { return is_outdated() };
        let right_hand = subrequest
            .split_or_merge
            .as_ref()
            .and_then(|split_or_merge| split_or_merge.right_hand.as_ref());
        // The transaction after a recovery names no version. It must run, because it repairs the span.
        subrequest.span_version.is_some()
            && (is_outdated()
                || right_hand.is_some_and(|right_hand| Some(right_hand.version) != permitted))
    }
}

impl<E: Engine> Shard<E> {
    /// The records of a range with a replica on this node have changed.
    pub(crate) fn handle_splits_and_merges(&mut self, now: Duration, placed: &Placed) {
        let range = placed.range.id();
        let splits_and_merges = &placed.keyspace.splits_and_merges;
        if placed.range.sequencer().is_none() && !splits_and_merges.queue.is_empty() {
            let catalog::SplitsAndMerges { last_done, copied_percent, .. } = *splits_and_merges;
            let fresh = QueueProgress { last_done, copied_percent, since: now };
            let known = self.shared.split_merge.queued.entry(range).or_insert(fresh);
            if known.last_done != last_done || known.copied_percent != copied_percent {
                *known = fresh;
            }
        } else {
            self.shared.split_merge.queued.remove(&range);
        }
        if splits_and_merges.concerns(range) {
            self.moves.unconverged.insert(range);
            // The range pauses for a memtable flush, which is then small.
            if splits_and_merges.unprepared.contains(&self.shared.config.node.0)
                && self.groups.contains(range)
            {
                self.write_soon(range);
            }
        }
    }

    /// Does what a split, a merge or a recovery needs from this replica. Returns whether it needs no further check before its records
    /// or its role change.
    pub(crate) fn take_split_merge_step(
        &mut self,
        now: Duration,
        placed: &Placed,
    ) -> Result<bool, Fatal> {
        let range = placed.range.id();
        let keyspace = &placed.keyspace;
        let own = self.shared.config.node.0;
        let splits_and_merges = &keyspace.splits_and_merges;
        let leads = self.ranges.led.contains(&range);
        let mut report = SplitMergeReport {
            number: splits_and_merges.last_begun,
            recoveries: keyspace.recoveries,
            ..SplitMergeReport::default()
        };
        if splits_and_merges.unprepared.contains(&own) && splits_and_merges.concerns(range) {
            // Before the change, each node confirms that it knows of it, and has the uninitialized replica of the right-hand range. Only
            // the shard of that range can check this.
            if splits_and_merges
                .reserved()
                .is_some_and(|right_hand| self.shared.store.replica(right_hand).is_none())
            {
                return Ok(true);
            }
            report.prepared = own;
        } else if leads && splits_and_merges.reserved() == Some(range) {
            // The leader of the right-hand range reports the end of a split. An entry of its term proves that a quorum has the keys (P4).
            let raft = self.raft_of(range);
            if raft.term_at(raft.committed()) != Some(raft.term()) {
                return Ok(false);
            }
        } else if leads
            && placed.range.sequencer().is_none()
            && (splits_and_merges.running.is_some()
                || (keyspace.is_split() && keyspace.recoveries > 0))
        {
            // In between, the leader of the keyspace runs the change. It also reports the end of a merge.
            self.wake(now, range)?;
            let catalog = self.catalog();
            let Some(mut turn) = self.turn(range).filter(|turn| turn.group.may_propose()) else {
                return Ok(false);
            };
            match turn.handle_layout(now, &catalog, placed).map_err(state_error)? {
                Progress::Waits => return Ok(false),
                Progress::Rests => return Ok(true),
                Progress::Bumped { recoveries } => {
                    self.moves.report(range, 0, RangeStep::Bumped(recoveries));
                    return Ok(false);
                }
                Progress::MergeCopies { percent } => {
                    report.copied_percent = Some(percent);
                    self.moves.report(range, 0, RangeStep::SplitOrMerge(report));
                    return Ok(false);
                }
                Progress::MergeAccepted => {}
                Progress::MergeRefused { cause, written_at } => {
                    report.set_refusal(cause);
                    report.written_at = written_at;
                }
            }
        } else {
            return Ok(true);
        }
        self.moves.report(range, 0, RangeStep::SplitOrMerge(report));
        Ok(true)
    }

    /// Whether a snapshot with this state would erase keys that a quorum of their new range may not have yet.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn has_incomplete_split(&self, range: RangeId, state: &View) -> bool {
        // broken SendsSnapshotDuringSplit: return false;
        let is_incomplete =
            |Placed { keyspace: Keyspace { splits_and_merges, .. }, range }: Placed| {
                let is_parent = splits_and_merges.reserved().is_some()
                    && splits_and_merges.concerns(range.id());
                is_parent && state.span_version() > range.span_version
            };
        state.span_version() > 0 && self.placed(range).ok().flatten().is_none_or(is_incomplete)
    }

    /// The keyspaces that this node leads, and whose splits or merges have waited for long.
    pub(crate) fn stuck_splits_and_merges(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let catalog = self.catalog();
        let shared = &mut self.shared;
        let patience = STUCK_AFTER_TIMEOUTS * shared.config.replica.election_timeout;
        shared.split_merge.queued.retain(|&range, _| shared.store.replica(range).is_some());
        let mut found = Vec::new();
        for (&range, &QueueProgress { since, .. }) in &self.shared.split_merge.queued {
            if since + patience <= now
                && self.ranges.led.contains(&range)
                && let Some(Placed { keyspace, .. }) = self.placed(range)?
                && keyspace.follow_job == 0
                && let Some(request) = keyspace.splits_and_merges.queue.first()
                && let Some(cause) = keyspace
                    .split_or_merge_waits_for(&catalog, &self.shared.node.nodes.all)
                    .map_err(state_error)?
            {
                let text = format!("{request} in keyspace {} waits for {cause}", keyspace.name);
                let remedy =
                    "start or replace the nodes that are down; it then continues by itself";
                found.push(
                    Problem::new(
                        ProblemKind::StuckMove,
                        &format!("{}/boundaries", keyspace.name),
                        text,
                        remedy,
                    )
                    .of([&keyspace.name]),
                );
            }
        }
        Ok(found)
    }
}

/// How far the leader of a keyspace has come with the work that the catalog asks for.
enum Progress {
    /// It needs another check soon.
    Waits,
    /// It has nothing to do.
    Rests,
    /// It has bumped the revision after this number of recoveries, and the catalog does not show that yet.
    Bumped {
        recoveries: u64,
    },
    /// A merge continues, and has come further than the catalog shows.
    MergeCopies {
        percent: u64,
    },
    MergeAccepted,
    /// See [`SplitMergeReport::written_at`].
    MergeRefused {
        cause: MergeRefusal,
        written_at: i64,
    },
}

/// Why the next step of a merge cannot be taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MergeObstacle {
    LeftIsLost,
    RightIsLost,
    /// A full node cannot take more keys, and its ranges cannot move away during the merge.
    DiskIsFull,
    /// The right range applies a compaction only after a delay. Until then it has events, and would refuse the merge.
    RightAwaitsCompaction,
}

/// Checks the two ranges of a merge. A split has no obstacles. `state` is that of the sequencer.
fn merge_obstacle(
    catalog: &View,
    state: &View,
    nodes: &[Node],
    merge: &LayoutChange,
) -> Result<Option<MergeObstacle>, Error> {
    if !merge.is_merge {
        return Ok(None);
    }
    let left = catalog.descriptor(merge.left())?.unwrap_or_default().placement;
    let right = catalog.descriptor(merge.right())?.unwrap_or_default().placement;
    if left.is_lost(nodes) {
        return Ok(Some(MergeObstacle::LeftIsLost));
    }
    let row = RangeRow::of(state, merge.right())?;
    let is_full = |node: &Node| node.disk == Disk::Full && left.on(node.id).is_some();
    if right.is_lost(nodes) {
        return Ok(Some(MergeObstacle::RightIsLost));
    }
    if nodes.iter().any(is_full) {
        return Ok(Some(MergeObstacle::DiskIsFull));
    }
    let loses_all_events = row.revision < state.protected_from().0;
    let must_wait = loses_all_events && row.needs_compaction(state);
    Ok(must_wait.then_some(MergeObstacle::RightAwaitsCompaction))
}

/// Finds out why a merge was refused. The sequencer does not store the cause, so that it needs no protocol with the right range.
fn refused_merge(
    catalog: &View,
    state: &View,
    nodes: &[Node],
    merge: &LayoutChange,
) -> Result<Progress, Error> {
    let written_at = RangeRow::of(state, merge.right())?.revision;
    let cause = match merge_obstacle(catalog, state, nodes, merge)? {
        Some(MergeObstacle::LeftIsLost | MergeObstacle::RightIsLost) => MergeRefusal::LostRange,
        Some(MergeObstacle::DiskIsFull) => MergeRefusal::FullDisk,
        _ if written_at == 0 => MergeRefusal::Interrupted,
        _ if written_at >= state.compacted().0 => MergeRefusal::History,
        _ if written_at >= state.protected_from().0 => MergeRefusal::Backup,
        _ => MergeRefusal::Interrupted,
    };
    Ok(Progress::MergeRefused { cause, written_at })
}

impl<E: Engine> Turn<'_, E> {
    /// On the leader of a keyspace's first range: repairs what a recovery has left, and then begins the running change.
    fn handle_layout(
        &mut self,
        now: Duration,
        catalog: &View,
        placed: &Placed,
    ) -> Result<Progress, Error> {
        let keyspace = &placed.keyspace;
        let splits_and_merges = &keyspace.splits_and_merges;
        let fork = self.due_fork(now, keyspace);
        if let Some(fork) = fork {
            self.announce_recoveries(catalog, keyspace, fork)?;
        }
        let (Some(sequencer), Some(layout)) =
            (self.group.range_role.sequencer_mut(), self.group.machine.layout())
        else {
            return self.split_first(now, catalog, placed);
        };
        // The job of a recovery waits for this report. It must come first, because a change may wait for a refill, and that for the job.
        let totals = Totals::of(&self.group.machine.view())?;
        let recoveries = totals.bumped_recoveries().min(keyspace.recoveries);
        if recoveries > keyspace.bumped_recoveries {
            return Ok(Progress::Bumped { recoveries });
        }
        // A change is still running, or the catalog has not learned of the first split yet.
        if sequencer.coordinator.changes_layout() || !keyspace.is_split() {
            return Ok(Progress::Waits);
        }
        // The sequencer stores only the number of a decided change. Its layout shows the result.
        let decided =
            splits_and_merges.running.as_ref().filter(|change| change.number == totals.last_change);
        let accepted =
            decided.filter(|change| change.is_merge == layout.range(change.right()).is_none());

        // 1. After a recovery, the sequencer takes the layout of the catalog. Then a transaction gives each range its span.
        if totals.recoveries < keyspace.recoveries
            || totals.last_change < splits_and_merges.last_done
        {
            let listed = catalog.layout(keyspace)?;
            let wanted = accepted.and_then(|change| listed.after(change)).unwrap_or(listed);
            // An undecided split continues, because its right-hand range may have the keys. An undecided merge is refused.
            let continues = splits_and_merges.reserved().is_some() && decided.is_none();
            let last_change = if continues {
                splits_and_merges.last_begun.saturating_sub(1)
            } else {
                splits_and_merges.last_begun
            };
            if wanted.ranges() != layout.ranges() || last_change != totals.last_change {
                sequencer.restore_layout(layout, wanted, last_change);
            } else if let Some(fork) = fork
                && let Some(txn) = self.group.machine.after_recoveries(keyspace.recoveries, fork)?
            {
                self.coordinate(now, txn, Origin::None, None);
            }
            return Ok(Progress::Waits);
        }

        // 2. The catalog waits for the result of a merge.
        let nodes = &self.shared.node.nodes.all;
        if let Some(merge) = decided.filter(|change| change.is_merge) {
            return match accepted {
                Some(_) => Ok(Progress::MergeAccepted),
                None => refused_merge(catalog, &self.group.machine.view(), nodes, merge),
            };
        }

        // 3. The next change begins, or the next step of a merge.
        let Some(change) =
            splits_and_merges.permitted().filter(|change| totals.last_change < change.number)
        else {
            return Ok(Progress::Rests);
        };
        let obstacle = merge_obstacle(catalog, &self.group.machine.view(), nodes, change)?;
        if obstacle == Some(MergeObstacle::LeftIsLost) {
            // A lost range never answers. The old layout with the new number refuses the merge.
            sequencer.restore_layout(layout, (**layout).clone(), change.number);
            return Ok(Progress::Waits);
        }
        if obstacle == Some(MergeObstacle::RightAwaitsCompaction) {
            return Ok(Progress::Waits);
        }
        let progress =
            sequencer.coordinator.merge_progress().filter(|one| one.number == change.number);
        if let Some(mut txn) = self.group.machine.change_layout(change)? {
            if matches!(obstacle, Some(MergeObstacle::RightIsLost | MergeObstacle::DiskIsFull)) {
                txn.refuse_merge();
            }
            self.coordinate(now, txn, Origin::None, None);
        }
        let percent = progress.map_or(0, |one| one.percent - one.percent % REPORTED_PERCENT);
        let has_advanced = percent > splits_and_merges.copied_percent;
        Ok(if has_advanced { Progress::MergeCopies { percent } } else { Progress::Waits })
    }

    /// The fork that a recovery would need now, unless it must wait for the clock.
    fn due_fork(&self, now: Duration, keyspace: &Keyspace) -> Option<Fork> {
        let time_ms = self.shared.node.unix_time_ms(now);
        let fork = keyspace.recovery_fork(time_ms, self.shared.config.machine.seed);
        (!fork.is_early(self.group.machine.state().revision())).then_some(fork)
    }

    /// On the leader of a sequencer: bumps the revision after a recovery, if a range cannot take part in the transaction that does this.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn announce_recoveries(
        &mut self,
        catalog: &View,
        keyspace: &Keyspace,
        fork: Fork,
    ) -> Result<(), Error> {
        // broken BumpWaitsForAllRanges: return Ok(());
        let Some(sequencer) = self.group.range_role.sequencer_mut() else { return Ok(()) };
        let totals = Totals::of(&self.group.machine.view())?;
        if keyspace.recoveries <= totals.bumped_recoveries() {
            return Ok(());
        }
        let nodes = &self.shared.node.nodes.all;
        let is_down = |range: &catalog::RangeDescriptor| {
            // A copy serves no client yet, so it can wait for nodes that start. It would otherwise fork a second time while it serves.
            let has_quorum = match keyspace.copy_nonce {
                Some(_) => range
                    .placement
                    .has_quorum_where(nodes, |node| node.health < placement::Health::Dead),
                None => range.placement.has_quorum(nodes),
            };
            range.is_refilling || range.placement.is_lost(nodes) || !has_quorum
        };
        if catalog.ranges_of(keyspace)?.iter().any(is_down) {
            sequencer.announce_recoveries(keyspace.recoveries, fork);
        }
        Ok(())
    }

    /// On the leader of a keyspace's only range: proposes the first split, if the catalog permits it (P1).
    fn split_first(
        &mut self,
        now: Duration,
        catalog: &View,
        Placed { keyspace, range }: &Placed,
    ) -> Result<Progress, Error> {
        let (number, right_hand) = if keyspace.is_split() {
            // A recovery has lost the first split. This state drops its old keys only if the data ranges have theirs.
            let is_sound = |one: &catalog::RangeDescriptor| {
                one.recovery.is_none()
                    && !one.is_refilling
                    && !one.placement.is_lost(&self.shared.node.nodes.all)
            };
            if catalog.counts()?.recovery != 0 || !catalog.ranges_of(keyspace)?.iter().all(is_sound)
            {
                return Ok(Progress::Waits);
            }
            (range.span_version, None)
        } else if let Some(change) = keyspace.splits_and_merges.permitted() {
            (change.number, Some(change.right()))
        } else {
            return Ok(Progress::Rests);
        };
        let recoveries = right_hand.map_or(0, |_| keyspace.bumped_recoveries);
        if let Some(write_batch) = self.group.machine.first_split(number, right_hand, recoveries) {
            self.propose_alone(now, write_batch);
        }
        Ok(Progress::Waits)
    }
}
