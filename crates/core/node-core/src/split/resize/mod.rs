//! Splits and merges. [The catalog](catalog::Resizes) plans them, and [the root](keyspace::split::LayoutChange) runs them.
//!
//! | part | work |
//! |---|---|
//! | `policy` | on the leader of a range: whether and where it should split |
//! | `merges` | on the leader of a root: which ranges should merge |
//! | `requests` | sends the splits for size, and the automatic merges, to the catalog |
//! | `saturation`, `sample`, `load` | whether a shard is saturated; which boundaries divide the writes; the splits for load |
//! | this module | reports to the catalog; on the leader of a root, begins the change |
//! | `apply` | applies the entry, and founds the replica of the heir |
//! | `loans` | lets the old range write the partition of the heir, in any shard |
//! | `recovery` | finds out whether a node has the keys of a blank heir |
//! | `heirs` | keeps the messages for a replica that is about to inherit its keys |

mod apply;
mod heirs;
mod load;
mod loans;
mod merges;
mod policy;
mod recovery;
mod requests;
mod sample;
mod saturation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{Catalog as _, Keyspace, Placed, RangeStep, ResizeReport};
use keyspace::split::{RangeRow, Totals};
use keyspace::timelines::Fork;
use keyspace::{Error, Request};
use multiraft::RangeId;
use mvcc::View;
use mvcc::engine::Engine;
use placement::{Disk, Node};

pub use self::apply::heir_state;
pub(crate) use self::loans::HeirMessage;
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
/// The root reports the progress of a merge in multiples of this, because each report is a write of the catalog.
const REPORTED_PERCENT: u64 = 5;

/// What a node keeps for all splits and merges.
#[derive(Default)]
pub(crate) struct Resizing {
    /// The ranges whose next entry changes their span.
    pub(crate) applying: BTreeSet<RangeId>,
    /// The number of such entries that this process has applied.
    pub(crate) applied: u64,
    /// The requests to the leaders of this shard in the last interval of the load measurement.
    pub(crate) requests: u64,
    pub(crate) saturation: saturation::Saturation,
    /// The hot range with the most requests in that interval, and why it has asked for no split.
    hottest: Option<(RangeId, Option<load::Obstacle>)>,
    pub(crate) heirs: heirs::Heirs,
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
        let permitted = placed.keyspace.resizes.permitted().map(|change| change.number);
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
        let heir = subrequest.resize.as_ref().and_then(|resize| resize.heir.as_ref());
        // The transaction after a recovery names no version. It must run, because it repairs the span.
        subrequest.span_version.is_some()
            && (is_outdated() || heir.is_some_and(|heir| Some(heir.version) != permitted))
    }
}

impl<E: Engine> Shard<E> {
    /// The records of a range with a replica on this node have changed.
    pub(crate) fn follow_resizes(&mut self, now: Duration, placed: &Placed) {
        let range = placed.range.id();
        let resizes = &placed.keyspace.resizes;
        if placed.range.root().is_none() && !resizes.queue.is_empty() {
            let catalog::Resizes { last_done, copied_percent, .. } = *resizes;
            let fresh = QueueProgress { last_done, copied_percent, since: now };
            let known = self.shared.resizing.queued.entry(range).or_insert(fresh);
            if known.last_done != last_done || known.copied_percent != copied_percent {
                *known = fresh;
            }
        } else {
            self.shared.resizing.queued.remove(&range);
        }
        if resizes.concerns(range) {
            self.moves.unsettled.insert(range);
            // The range pauses for a checkpoint, which is then small.
            if resizes.unprepared.contains(&self.shared.config.node.0)
                && self.groups.contains(range)
            {
                self.write_soon(range);
            }
        }
    }

    /// Does what a split, a merge or a recovery needs from this replica. Returns whether it needs no further check before its records
    /// or its role change.
    pub(crate) fn take_resize_step(
        &mut self,
        now: Duration,
        placed: &Placed,
    ) -> Result<bool, Fatal> {
        let range = placed.range.id();
        let keyspace = &placed.keyspace;
        let own = self.shared.config.node.0;
        let resizes = &keyspace.resizes;
        let leads = self.ranges.led.contains(&range);
        let mut report = ResizeReport {
            number: resizes.last_begun,
            recoveries: keyspace.recoveries,
            ..ResizeReport::default()
        };
        if resizes.unprepared.contains(&own) && resizes.concerns(range) {
            // Before the change, each node confirms that it knows of it, and has the blank replica of the heir. Only the shard of
            // the heir can see that.
            if resizes.reserved().is_some_and(|heir| self.shared.store.replica(heir).is_none()) {
                return Ok(true);
            }
            report.prepared = own;
        } else if leads && resizes.reserved() == Some(range) {
            // The leader of the heir reports the end of a split. An entry of its term proves that a quorum has the keys (P4).
            let raft = self.raft_of(range);
            if raft.term_at(raft.committed()) != Some(raft.term()) {
                return Ok(false);
            }
        } else if leads
            && placed.range.root().is_none()
            && (resizes.running.is_some() || (keyspace.is_split() && keyspace.recoveries > 0))
        {
            // In between, the leader of the keyspace runs the change. It also reports the end of a merge.
            self.wake(now, range)?;
            let catalog = self.catalog();
            let Some(mut turn) = self.turn(range).filter(|turn| turn.group.may_propose()) else {
                return Ok(false);
            };
            match turn.follow_layout(now, &catalog, placed).map_err(state_error)? {
                Progress::Waits => return Ok(false),
                Progress::Rests => return Ok(true),
                Progress::Bumped { recoveries } => {
                    self.moves.report(range, 0, RangeStep::Bumped(recoveries));
                    return Ok(false);
                }
                Progress::MergeCopies { percent } => {
                    report.copied_percent = Some(percent);
                    self.moves.report(range, 0, RangeStep::Resize(report));
                    return Ok(false);
                }
                Progress::MergeDecided { is_accepted } => report.is_refused = !is_accepted,
            }
        } else {
            return Ok(true);
        }
        self.moves.report(range, 0, RangeStep::Resize(report));
        Ok(true)
    }

    /// Whether a snapshot with this state would erase keys that a quorum of their new range may not have yet.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn has_incomplete_split(&self, range: RangeId, state: &View) -> bool {
        // broken SendsSnapshotDuringSplit: return false;
        let is_incomplete = |Placed { keyspace: Keyspace { resizes, .. }, range }: Placed| {
            let is_parent = resizes.reserved().is_some() && resizes.concerns(range.id());
            is_parent && state.span_version() > range.span_version
        };
        state.span_version() > 0 && self.placed(range).ok().flatten().is_none_or(is_incomplete)
    }

    /// The keyspaces that this node leads, and whose splits or merges have waited for long.
    pub(crate) fn stuck_resizes(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let catalog = self.catalog();
        let shared = &mut self.shared;
        let patience = STUCK_AFTER_TIMEOUTS * shared.config.replica.election_timeout;
        shared.resizing.queued.retain(|&range, _| shared.store.replica(range).is_some());
        let mut found = Vec::new();
        for (&range, &QueueProgress { since, .. }) in &self.shared.resizing.queued {
            if since + patience <= now
                && self.ranges.led.contains(&range)
                && let Some(Placed { keyspace, .. }) = self.placed(range)?
                && keyspace.follow_job == 0
                && let Some(request) = keyspace.resizes.queue.first()
                && let Some(cause) = keyspace
                    .resize_waits_for(&catalog, &self.shared.node.nodes.all)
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

/// How far the leader of a keyspace has followed the catalog.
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
    MergeDecided {
        is_accepted: bool,
    },
}

impl<E: Engine> Turn<'_, E> {
    /// On the leader of a keyspace's first range: repairs what a recovery has left, and then begins the running change.
    fn follow_layout(
        &mut self,
        now: Duration,
        catalog: &View,
        placed: &Placed,
    ) -> Result<Progress, Error> {
        let keyspace = &placed.keyspace;
        let resizes = &keyspace.resizes;
        let fork = self.due_fork(now, keyspace);
        if let Some(fork) = fork {
            self.announce_recoveries(catalog, keyspace, fork)?;
        }
        let (Some(root), Some(layout)) =
            (self.group.range_role.root_mut(), self.group.machine.layout())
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
        if root.coordinator.changes_layout() || !keyspace.is_split() {
            return Ok(Progress::Waits);
        }
        // The root stores only the number of a decided change. Its layout shows the result.
        let decided = resizes.running.as_ref().filter(|change| change.number == totals.last_change);
        let accepted =
            decided.filter(|change| change.is_merge == layout.range(change.right()).is_none());

        // 1. After a recovery, the root takes the layout of the catalog. Then a transaction gives each range its span.
        if totals.recoveries < keyspace.recoveries || totals.last_change < resizes.last_done {
            let listed = catalog.layout(keyspace)?;
            let wanted = accepted.and_then(|change| listed.after(change)).unwrap_or(listed);
            // An undecided split continues, because its heir may have the keys. An undecided merge is refused.
            let continues = resizes.reserved().is_some() && decided.is_none();
            let last_change =
                if continues { resizes.last_begun.saturating_sub(1) } else { resizes.last_begun };
            if wanted.ranges() != layout.ranges() || last_change != totals.last_change {
                root.restore_layout(layout, wanted, last_change);
            } else if let Some(fork) = fork
                && let Some(txn) = self.group.machine.after_recoveries(keyspace.recoveries, fork)?
            {
                self.coordinate(now, txn, Origin::None, None);
            }
            return Ok(Progress::Waits);
        }

        // 2. The catalog waits for the result of a merge.
        if decided.is_some_and(|change| change.is_merge) {
            return Ok(Progress::MergeDecided { is_accepted: accepted.is_some() });
        }

        // 3. The next change begins, or the next step of a merge.
        let Some(change) = resizes.permitted().filter(|change| totals.last_change < change.number)
        else {
            return Ok(Progress::Rests);
        };
        let nodes = &self.shared.node.nodes.all;
        let mut is_refused = false;
        if change.is_merge {
            let left = catalog.descriptor(change.left())?.unwrap_or_default().placement;
            let right = catalog.descriptor(change.right())?.unwrap_or_default().placement;
            if left.is_lost(nodes) {
                // A lost range never answers. The old layout with the new number refuses the merge.
                root.restore_layout(layout, (**layout).clone(), change.number);
                return Ok(Progress::Waits);
            }
            // A full node has no room for more keys, and its ranges cannot move away during the merge.
            let is_full = |node: &Node| node.disk == Disk::Full && left.on(node.id).is_some();
            is_refused = right.is_lost(nodes) || nodes.iter().any(is_full);
            // The right range follows a compaction only after a delay. Until then it has events, and would refuse.
            let state = self.group.machine.view();
            let row = RangeRow::of(&state, change.right())?;
            let loses_all_events = row.revision < state.kept().0;
            if !is_refused && loses_all_events && row.needs_compaction(&state) {
                return Ok(Progress::Waits);
            }
        }
        let progress = root.coordinator.merge_progress().filter(|one| one.number == change.number);
        if let Some(mut txn) = self.group.machine.change_layout(change)? {
            if is_refused {
                txn.refuse_merge();
            }
            self.coordinate(now, txn, Origin::None, None);
        }
        let percent = progress.map_or(0, |one| one.percent - one.percent % REPORTED_PERCENT);
        if percent > resizes.copied_percent {
            return Ok(Progress::MergeCopies { percent });
        }
        Ok(Progress::Waits)
    }

    /// The fork that a recovery would need now, unless it must wait for the clock.
    fn due_fork(&self, now: Duration, keyspace: &Keyspace) -> Option<Fork> {
        let time_ms = self.shared.node.unix_time_ms(now);
        let fork = keyspace.recovery_fork(time_ms, self.shared.config.machine.seed);
        (!fork.is_early(self.group.machine.state().revision())).then_some(fork)
    }

    /// On the leader of a root: bumps the revision after a recovery, if a range cannot take part in the transaction that does this.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn announce_recoveries(
        &mut self,
        catalog: &View,
        keyspace: &Keyspace,
        fork: Fork,
    ) -> Result<(), Error> {
        // broken BumpWaitsForAllRanges: return Ok(());
        let Some(root) = self.group.range_role.root_mut() else { return Ok(()) };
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
            root.announce_recoveries(keyspace.recoveries, fork);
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
        let (number, heir) = if keyspace.is_split() {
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
        } else if let Some(change) = keyspace.resizes.permitted() {
            (change.number, Some(change.right()))
        } else {
            return Ok(Progress::Rests);
        };
        let recoveries = heir.map_or(0, |_| keyspace.bumped_recoveries);
        if let Some(write_batch) = self.group.machine.first_split(number, heir, recoveries) {
            self.propose_alone(now, write_batch);
        }
        Ok(Progress::Waits)
    }
}
