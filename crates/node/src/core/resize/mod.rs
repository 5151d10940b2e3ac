//! Splits and merges. [The catalog](catalog::Resizes) plans them, and [the root](etcd::split::LayoutChange) runs them.
//!
//! | part | work |
//! |---|---|
//! | `demand` | on the leader of a range: whether and where it should split |
//! | `requests` | sends the automatic splits and merges to the catalog |
//! | this module | reports to the catalog; on the leader of a root, begins the change |
//! | `apply` | applies the entry, and founds the replica of the heir |
//! | `heirs` | keeps the messages for a replica that is about to inherit its keys |

mod apply;
mod demand;
mod heirs;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{Catalog as _, Keyspace, LogEnd, Placed, RangeStep, ResizeReport};
use etcd::split::{DataSpan, Totals};
use etcd::{Error, Request};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;

pub(crate) use self::apply::heir_state;
pub(super) use self::demand::Demand;
use super::range::table::state_error;
use super::range::{Group, Turn};
use super::{Core, Fatal, Origin, Problem, ProblemKind};

/// A queue of splits and merges is a problem if none has ended for this many election timeouts.
const STUCK_AFTER_TIMEOUTS: u32 = 30;

/// What a node keeps for all splits and merges.
#[derive(Default)]
pub(super) struct Resizing {
    /// The ranges whose next entry changes their span.
    pub(super) applying: BTreeSet<RangeId>,
    /// The number of such entries that this process has applied.
    pub(super) applied: u64,
    pub(super) heirs: heirs::Heirs,
    /// For the first range of each keyspace with a queue: the last complete change, and since when the queue waits.
    queued: BTreeMap<RangeId, (u64, Duration)>,
}

/// What the catalog says about the span of a range.
#[derive(Clone, Copy, Default)]
pub(super) struct PlannedSpan {
    version: u64,
    /// The number of the change that the range may commit.
    permitted: Option<u64>,
}

impl PlannedSpan {
    pub(super) fn of(placed: &Placed) -> Self {
        let permitted = placed.keyspace.resizes.permitted().map(|change| change.number);
        Self { version: placed.range.span_version, permitted }
    }
}

impl<E: Engine> Group<E> {
    /// Whether the leader must not evaluate a request, because it disagrees with the catalog. A recovery may have cancelled the split
    /// that the request asks for, or may have left this state with keys that belong to another range.
    pub(super) fn waits_for_span(&self, request: &Request) -> bool {
        let PlannedSpan { version, permitted } = self.planned_span;
        let is_outdated = || version > 0 && self.machine.view().span_version() < version;
        let Request::Step(step) = request else { return is_outdated() };
        let heir = step.resize.as_ref().and_then(|resize| resize.heir.as_ref());
        step.span_version.is_some()
            && (is_outdated() || heir.is_some_and(|heir| Some(heir.version) != permitted))
    }
}

impl<E: Engine> Core<E> {
    /// The records of a range with a replica on this node have changed.
    pub(super) fn follow_resizes(&mut self, now: Duration, placed: &Placed) {
        let (range, resizes) = (placed.range.id(), &placed.keyspace.resizes);
        if placed.range.root().is_none() && !resizes.queue.is_empty() {
            let fresh = (resizes.last_done, now);
            let known = self.shared.resizing.queued.entry(range).or_insert(fresh);
            *known = if known.0 == fresh.0 { *known } else { fresh };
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
    pub(super) fn take_resize_step(
        &mut self,
        now: Duration,
        placed: &Placed,
    ) -> Result<bool, Fatal> {
        let (range, keyspace, own) =
            (placed.range.id(), &placed.keyspace, self.shared.config.node.0);
        let (resizes, leads) = (&keyspace.resizes, self.ranges.led.contains(&range));
        let mut report = ResizeReport {
            number: resizes.last_begun,
            recoveries: keyspace.recoveries,
            ..ResizeReport::default()
        };
        if resizes.unprepared.contains(&own) && resizes.concerns(range) {
            if resizes.reserved().is_some_and(|heir| self.shared.store.replica(heir).is_none()) {
                return Ok(true);
            }
            report.prepared = own;
        } else if leads && resizes.reserved() == Some(range) {
            let raft = self.raft_of(range);
            if raft.term_at(raft.committed()) != Some(raft.term()) {
                return Ok(false);
            }
        } else if leads
            && placed.range.root().is_none()
            && (resizes.running.is_some() || (keyspace.is_split() && keyspace.recoveries > 0))
        {
            self.wake(now, range)?;
            let catalog = self.machine().view();
            let Some(mut turn) = self.turn(range).filter(|turn| turn.group.may_propose()) else {
                return Ok(false);
            };
            match turn.follow_layout(now, &catalog, placed).map_err(state_error)? {
                Progress::Waits => return Ok(false),
                Progress::Rests => return Ok(true),
                Progress::Merged(is_done) => report.is_refused = !is_done,
            }
        } else {
            return Ok(true);
        }
        self.moves.report(range, 0, RangeStep::Resize(report));
        Ok(true)
    }

    /// Whether a snapshot with this state would erase keys that a quorum of their new range may not have yet.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn has_incomplete_split(&self, range: RangeId, state: &View) -> bool {
        // broken SendsSnapshotDuringSplit: return false;
        let is_incomplete = |Placed { keyspace: Keyspace { resizes, .. }, range }: Placed| {
            let is_parent = resizes.reserved().is_some() && resizes.concerns(range.id());
            is_parent && state.span_version() > range.span_version
        };
        state.span_version() > 0 && self.placed(range).ok().flatten().is_none_or(is_incomplete)
    }

    /// For a recovery: the report on a replica that a split has created, and that has no data. `None` while its left neighbour may
    /// still apply that split.
    pub(super) fn blank_heir(
        &mut self,
        now: Duration,
        placed: &Placed,
    ) -> Result<Option<LogEnd>, Fatal> {
        let (Placed { keyspace, range }, nodes) = (placed, &self.shared.nodes);
        let mut log = LogEnd { node: self.shared.config.node.0, ..LogEnd::default() };
        let remaining =
            range.placement.wanted().filter(|one| nodes.get(NodeId(one.node)).is_some());
        log.has_quorum = keyspace.resizes.reserved() == Some(range.id())
            && 2 * remaining.count() as u64 > range.heirs;
        let catalog = self.machine().view();
        let usable = |id: Option<RangeId>| {
            catalog.descriptor(id?).ok()?.filter(|one| !one.placement.is_lost(&nodes.all))
        };
        let Some(left) = usable(range.root())
            .and(usable(keyspace.range_before(range.id())))
            .filter(|_| !log.has_quorum)
        else {
            return Ok(Some(log));
        };
        if left.recovery.is_some() {
            return Ok(None);
        }
        self.wake(now, left.id())?;
        let state = self.sound_view(left.id()).filter(|_| self.serves(&left.placement));
        let Some(state) = state.filter(|state| state.span_version() < range.span_version) else {
            return Ok(Some(log));
        };
        let group = &self.groups[left.id()];
        let has_leader = group.leader.is_some_and(|leader| self.shared.nodes.get(leader).is_some());
        let span = DataSpan::of(&state).map_err(state_error)?.unwrap_or_default();
        log.is_covered = group.root.is_none() && span.keys().contains(&range.start);
        Ok((has_leader && state.applied().term == group.term.0).then_some(log))
    }

    /// The keyspaces that this node leads, and whose splits or merges have waited for long.
    pub(super) fn stuck_resizes(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let (catalog, shared) = (self.machine().view(), &mut self.shared);
        let patience = STUCK_AFTER_TIMEOUTS * shared.config.replica.election_timeout;
        shared.resizing.queued.retain(|&range, _| shared.store.replica(range).is_some());
        let mut found = Vec::new();
        for (&range, &(_, since)) in &self.shared.resizing.queued {
            if since + patience <= now
                && self.ranges.led.contains(&range)
                && let Some(Placed { keyspace, .. }) = self.placed(range)?
                && let Some(request) = keyspace.resizes.queue.first()
                && let Some(cause) = keyspace
                    .resize_waits_for(&catalog, &self.shared.nodes.all)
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
    Waits,
    Rests,
    /// The root has accepted or refused the running merge.
    Merged(bool),
}

impl<E: Engine> Turn<'_, E> {
    /// On the leader of a keyspace's first range: repairs what a recovery has left, and then begins the running change.
    fn follow_layout(
        &mut self,
        now: Duration,
        catalog: &View,
        placed: &Placed,
    ) -> Result<Progress, Error> {
        let (keyspace, resizes) = (&placed.keyspace, &placed.keyspace.resizes);
        let Some((root, layout)) = self.group.root.as_mut().zip(self.group.machine.layout()) else {
            return self.split_first(now, catalog, placed);
        };
        if root.coordinator.changes_layout() || !keyspace.is_split() {
            return Ok(Progress::Waits);
        }
        let totals = Totals::of(&self.group.machine.view())?;
        let decided = resizes.running.as_ref().filter(|change| change.number == totals.last_change);
        let accepted =
            decided.filter(|change| change.is_merge == layout.range(change.right).is_none());
        let work =
            if totals.recoveries < keyspace.recoveries || totals.last_change < resizes.last_done {
                let listed = catalog.layout(keyspace)?;
                let wanted = accepted.and_then(|change| listed.after(change)).unwrap_or(listed);
                // An undecided split continues, because its heir may have the keys. An undecided merge is refused.
                let last = resizes
                    .last_begun
                    .saturating_sub((resizes.reserved().is_some() && decided.is_none()).into());
                if (wanted.ranges(), last) != (layout.ranges(), totals.last_change) {
                    root.restore_layout(layout, wanted, last);
                    return Ok(Progress::Waits);
                }
                self.group.machine.after_recoveries(keyspace.recoveries)?
            } else if decided.is_some_and(|change| change.is_merge) {
                return Ok(Progress::Merged(accepted.is_some()));
            } else if let Some(change) =
                resizes.permitted().filter(|change| totals.last_change < change.number)
            {
                for id in [change.left, change.right].into_iter().filter(|_| change.is_merge) {
                    let range = catalog.descriptor(RangeId(id))?;
                    if range.is_some_and(|range| range.placement.is_lost(&self.shared.nodes.all)) {
                        // This refuses the merge.
                        root.restore_layout(layout, (**layout).clone(), change.number);
                        return Ok(Progress::Waits);
                    }
                }
                self.group.machine.change_layout(change)?
            } else {
                return Ok(Progress::Rests);
            };
        work.into_iter().for_each(|work| self.coordinate(now, work, Origin::None, None));
        Ok(Progress::Waits)
    }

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
                    && !one.placement.is_lost(&self.shared.nodes.all)
            };
            if catalog.counts()?.recovery != 0 || !catalog.ranges_of(keyspace)?.iter().all(is_sound)
            {
                return Ok(Progress::Waits);
            }
            (range.span_version, apply::NO_HEIR.0)
        } else if let Some(change) = keyspace.resizes.permitted() {
            (change.number, change.right)
        } else {
            return Ok(Progress::Rests);
        };
        if let Some(write_batch) = self.group.machine.first_split(number, heir) {
            self.propose_alone(now, write_batch);
        }
        Ok(Progress::Waits)
    }
}
