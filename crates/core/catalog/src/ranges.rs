//! Range descriptors: which keys a range has, and where its replicas are.
//!
//! INVARIANT: A plan or a report has an effect only on the generation of the placement that it names. So a late or
//! retried one is harmless.
//!
//! INVARIANT: No replica begins to join a node whose removal has begun.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::split::DataSpan;
use keyspace::{Error, Transaction};
use multiraft::{RangeId, RangePriority};
use placement::{Duty, Node, Placement, Replica, ReplicaState, Role, Rules};
use prost::Message;

use crate::change::Editor;
use crate::read::{are_whole, count, store};
use crate::splits_and_merges::{self, SplitMergeReport};
use crate::{Catalog as _, Keyspace, KeyspaceId, Refusal, Sample, events, jobs, keys, keyspaces};

/// The range of the catalog. Its replicas have the ids of their nodes, and it has no descriptor.
pub const SYSTEM_RANGE: RangeId = RangeId::FIRST;

/// The range with which the keyspace `default` begins.
pub const FIRST_DEFAULT_RANGE: RangeId = RangeId(2);

/// The record of a range.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RangeDescriptor {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) keyspace: u64,
    /// The first key of its span.
    #[prost(bytes = "bytes", tag = "3")]
    pub start: Bytes,
    /// The first key after its span. Empty if the span has no end.
    #[prost(bytes = "bytes", tag = "4")]
    pub end: Bytes,
    /// Increases when requests for the old descriptor must not be executed. So far, only a recovery causes this. Moves do
    /// not: the placement has a generation of its own.
    #[prost(uint64, tag = "5")]
    pub generation: u64,
    /// Where its replicas are.
    #[prost(message, required, tag = "6")]
    pub placement: Placement,
    /// Present while a recovery examines the range.
    #[prost(message, optional, tag = "7")]
    pub recovery: Option<RangeRecovery>,
    #[prost(uint64, tag = "8")]
    pub(crate) sequencer: u64,
    /// The number of the last split or merge that has changed its span, or 0.
    #[prost(uint64, tag = "9")]
    pub span_version: u64,
    /// If a split has created the range: the number of its first replicas. They start uninitialized, and each gets its keys from the split
    /// range on its own node.
    #[prost(uint64, tag = "10")]
    pub right_hand_replicas: u64,
    /// Whether an automatic merge may remove the boundary at its start.
    #[prost(bool, tag = "11")]
    pub is_automatic: bool,
    /// In the first range of a keyspace: why its leader refuses writes.
    #[prost(enumeration = "Refusal", tag = "12")]
    pub refusal: i32,
    /// Whether it replaces a lost data range, and a job still writes its data.
    #[prost(bool, tag = "13")]
    pub is_refilling: bool,
    /// In the first range of a keyspace: whether its leader should end the alarm `NOSPACE`, because the quota was raised.
    #[prost(bool, tag = "14")]
    pub ends_space_alarm: bool,
    /// Whether a split by load has created the boundary at its start. An automatic merge then waits longer.
    #[prost(bool, tag = "15")]
    pub is_for_load: bool,
}

impl RangeDescriptor {
    /// Its keys.
    #[must_use]
    pub fn span(&self) -> DataSpan {
        DataSpan {
            id: self.id,
            start: self.start.clone(),
            end: self.end.clone(),
            version: self.span_version,
        }
    }

    /// The ids of the replicas that inherit their keys.
    #[must_use]
    pub fn right_hand_replica_ids(&self) -> std::ops::Range<u64> {
        placement::FIRST_REPLICA_ID..placement::FIRST_REPLICA_ID + self.right_hand_replicas
    }
    /// The id of the range.
    #[must_use]
    pub fn id(&self) -> RangeId {
        RangeId(self.id)
    }

    /// The keyspace to which it belongs.
    #[must_use]
    pub fn keyspace(&self) -> KeyspaceId {
        KeyspaceId(self.keyspace)
    }

    /// The sequencer of its keyspace, if this is a data range.
    #[must_use]
    pub fn sequencer(&self) -> Option<RangeId> {
        (self.sequencer != 0).then_some(RangeId(self.sequencer))
    }

    /// How requests name it.
    #[must_use]
    pub fn reference(&self) -> RangeRef {
        RangeRef { id: self.id(), generation: Some(self.generation) }
    }
}

/// How a request names its range. A replica that knows a later generation answers [`Error::RangeChanged`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeRef {
    /// The range.
    pub id: RangeId,
    /// See [`RangeDescriptor::generation`]. `None` matches any generation.
    pub generation: Option<u64>,
}

impl RangeRef {
    /// Names a range in whichever generation its replica knows.
    #[must_use]
    pub fn current(id: RangeId) -> Self {
        Self { id, generation: None }
    }

    /// Whether a replica that knows this generation must refuse the request.
    #[must_use]
    pub fn is_older_than(self, generation: u64) -> bool {
        self.generation.is_some_and(|own| own < generation)
    }
}

impl From<RangeId> for RangeRef {
    /// The first generation. The system range has no other.
    fn from(id: RangeId) -> Self {
        Self { id, generation: Some(0) }
    }
}

/// A range together with its keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// The keyspace.
    pub keyspace: Keyspace,
    /// The range.
    pub range: RangeDescriptor,
}

impl Placed {
    /// The rules of the range.
    #[must_use]
    pub fn rules(&self) -> &Rules {
        self.keyspace.rules_of(&self.range)
    }

    /// The priority of the range, which also selects its limits. That of a data range is always normal, so that splits do not
    /// multiply the limits of a whole node.
    #[must_use]
    pub fn priority(&self) -> RangePriority {
        if self.range.sequencer().is_some() {
            RangePriority::Normal
        } else {
            self.keyspace.priority()
        }
    }

    /// Whether the range is the sequencer of a split keyspace.
    #[must_use]
    pub fn is_sequencer(&self) -> bool {
        self.keyspace.is_split() && self.range.sequencer().is_none()
    }

    /// The replicas to which the rules apply: all except the learners of a sequencer.
    #[must_use]
    pub fn ruled(&self) -> Cow<'_, Placement> {
        let placement = &self.range.placement;
        if self.is_sequencer() { Cow::Owned(placement.voting()) } else { Cow::Borrowed(placement) }
    }

    /// Whether it has fewer replicas than are [possible](Self::replicas_possible).
    #[must_use]
    pub fn lacks_replicas(&self, nodes: &[Node]) -> bool {
        self.ruled().serving().count() < self.replicas_possible(nodes)
    }

    /// See [`placement::problems`].
    #[must_use]
    pub fn problems(&self, leader: u64, nodes: &[Node]) -> Vec<placement::Problem> {
        let (rules, all) = (self.rules(), &self.range.placement);
        match placement::problems(rules, &self.ruled(), leader, nodes) {
            // The range is not lost if the sequencer still has learners, which a recovery may have left as its only replicas.
            found if found == [placement::Problem::Lost] => {
                placement::problems(rules, all, leader, nodes)
            }
            found => found,
        }
    }

    /// The range as the planner sees it, without a load and a size.
    #[must_use]
    pub fn for_planner(&self) -> placement::Range {
        let role = match self.range.sequencer() {
            Some(sequencer) => Role::Data { sequencer: sequencer.0 },
            None if self.is_sequencer() => Role::Sequencer,
            None => Role::Whole,
        };
        let (rules, placement) = (self.rules().clone(), self.range.placement.clone());
        let splits_it = |request: &crate::SplitMergeRequest| {
            !request.is_merge && self.range.span().keys().contains(&request.key)
        };
        let awaits_split =
            role != Role::Sequencer && self.keyspace.splits_and_merges.queue.iter().any(splits_it);
        let id = self.range.id;
        placement::Range { id, rules, placement, role, awaits_split, load: 0, bytes: 0 }
    }

    /// The number of replicas that the rules want, as far as the reachable nodes permit.
    #[must_use]
    pub fn replicas_possible(&self, nodes: &[Node]) -> usize {
        let rules = self.rules();
        let usable = nodes.iter().filter(|node| rules.can_use(node)).count();
        if rules.replicated_on_all_members { usable } else { usable.min(rules.target()) }
    }

    /// Whether as many replicas as `replicas_possible` returns satisfy the constraints, and no replica is moving. A replica that
    /// violates the constraints is accepted only if the range would have too few replicas without it, because the planner then keeps it.
    #[must_use]
    pub fn is_replicated(&self, nodes: &[Node]) -> bool {
        let placement = self.ruled();
        let is_allowed =
            |id| nodes.iter().any(|node| node.id == id && self.rules().allow(&node.locality));
        let allowed = placement.serving().filter(|replica| is_allowed(replica.node)).count();
        !placement.is_moving()
            && allowed >= self.replicas_possible(nodes).max(1)
            && placement.serving().count() <= allowed.max(self.rules().target())
    }
}

/// The state of a [recovery](crate::Recovery) in one range.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RangeRecovery {
    /// What the remaining nodes have reported.
    #[prost(btree_map = "fixed64, message", tag = "1")]
    pub logs: BTreeMap<u64, LogEnd>,
    /// The node that must remove the lost replicas by force. It is 0 until all nodes have reported, and never changes then.
    #[prost(fixed64, tag = "2")]
    pub chosen: u64,
}

/// A node's report on its replica, for a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LogEnd {
    /// The node.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// The term of its last entry, or 0 if it has no data.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The index of that entry.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// Whether the voters on the remaining nodes are a quorum.
    #[prost(bool, tag = "4")]
    pub has_quorum: bool,
    /// Whether `has_quorum` may still change, because uncommitted entries would move votes to lost nodes once a leader commits them.
    #[prost(bool, tag = "5")]
    pub is_provisional: bool,
    /// Whether the replica has no data, but its left neighbour on the same node still has its keys, because it has not applied the split.
    #[prost(bool, tag = "6")]
    pub is_covered: bool,
}

/// Changes of several ranges. Those that are out of date have no effect, and cause no error.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RangeChanges {
    /// The changes, in any order.
    #[prost(message, repeated, tag = "1")]
    pub changes: Vec<RangeChange>,
}

/// A change of one range.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RangeChange {
    /// The range.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// The generation of the placement on which the change is based.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// What to do.
    #[prost(oneof = "RangeStep", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 13")]
    pub step: Option<RangeStep>,
}

/// The kinds of changes.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum RangeStep {
    /// The controller has planned this placement.
    #[prost(message, tag = "3")]
    Plan(Placement),
    /// The leader of the range reports that its members are the wanted replicas.
    #[prost(message, tag = "4")]
    Converged(Converged),
    /// A node reports that it has erased the replica with this id.
    #[prost(uint64, tag = "5")]
    Erased(u64),
    /// A corruption check has found that the replica with this id has wrong data.
    #[prost(uint64, tag = "6")]
    Corrupt(u64),
    /// A node reports on its replica, for a recovery.
    #[prost(message, tag = "7")]
    LogEnd(LogEnd),
    /// The leader of the range reports that the joining replica with this id makes no progress.
    #[prost(uint64, tag = "8")]
    Stalled(u64),
    /// A node reports on a split or a merge in the keyspace of the range. The generation does not matter.
    #[prost(message, tag = "9")]
    SplitOrMerge(SplitMergeReport),
    /// A node reports that it does not start the replica with this id, which has crashed it.
    #[prost(uint64, tag = "10")]
    Quarantined(u64),
    /// The leader of a keyspace reports its [`Refusal`]. The generation does not matter: a leader resends its report until the
    /// descriptor agrees.
    #[prost(enumeration = "Refusal", tag = "11")]
    Refuses(i32),
    /// The leader of a sequencer reports that it has bumped the revision after this number of recoveries. The generation does not matter.
    #[prost(uint64, tag = "13")]
    Bumped(u64),
}

/// The details of [`RangeStep::Converged`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Converged {
    /// The ids of the joining replicas that still lack data.
    #[prost(uint64, repeated, tag = "1")]
    pub behind: Vec<u64>,
}

pub(crate) fn put(txn: &mut Transaction<'_>, range: &RangeDescriptor) -> Result<(), Error> {
    store(txn, &keys::numbered(keys::RANGES, range.id), range)
}

pub(crate) fn delete(txn: &mut Transaction<'_>, range: RangeId) -> Result<(), Error> {
    txn.delete(&keys::numbered(keys::BOOTSTRAP_ROWS, range.0))?;
    txn.delete(&keys::numbered(keys::RANGES, range.0))
}

/// Deletes the ranges of a keyspace, which keeps its boundaries. The caller stores or deletes the keyspace.
pub(crate) fn delete_all(txn: &mut Transaction<'_>, keyspace: &mut Keyspace) -> Result<(), Error> {
    keyspace.split_at = txn.boundaries(keyspace)?;
    let later = (0..).zip(txn.ranges_of(keyspace)?.into_iter().skip(2));
    keyspace.automatic.extend(later.filter(|(_, range)| range.is_automatic).map(|(at, _)| at));
    keyspace.ranges().try_for_each(|id| delete(txn, id))?;
    keyspace.ranges.clear();
    Ok(())
}

/// Like [`replace_with`], with one placement for all ranges.
pub(crate) fn replace_all(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    placement: Placement,
) -> Result<RangeId, Error> {
    replace_with(txn, keyspace, |_, _| Ok(placement.clone()))
}

/// Gives a keyspace new ranges with consecutive ids instead of those that it has, and stores all records. `place` chooses
/// the nodes of each range, given its rules. Returns the first range.
pub(crate) fn replace_with(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    mut place: impl FnMut(&RangeDescriptor, &Rules) -> Result<Placement, Error>,
) -> Result<RangeId, Error> {
    delete_all(txn, keyspace)?;
    let sequencer = txn.counts()?.last_range + 1;
    let first =
        RangeDescriptor { id: sequencer, keyspace: keyspace.id, ..RangeDescriptor::default() };
    let mut ranges = vec![first.clone()];
    if keyspace.is_split() {
        let mut start = Bytes::new();
        for (id, end) in (sequencer + 1..).zip(keyspace.split_at.drain(..).chain([Bytes::new()])) {
            let start = std::mem::replace(&mut start, end.clone());
            ranges.push(RangeDescriptor { id, sequencer, start, end, ..first.clone() });
        }
    }
    let automatic = std::mem::take(&mut keyspace.automatic);
    for (at, range) in (0..).zip(ranges.iter_mut().skip(2)) {
        range.is_automatic = automatic.binary_search(&at).is_ok();
    }
    for range in &mut ranges {
        range.placement = place(range, keyspace.rules_of(range))?;
    }
    count(txn, |counts| counts.last_range += ranges.len() as u64)?;
    assert!(are_whole(&ranges), "the ranges cover their keyspace exactly once");
    keyspace.ranges = ranges.iter().flat_map(|range| range.id.to_be_bytes()).collect();
    ranges.iter().try_for_each(|range| put(txn, range))?;
    keyspaces::put(txn, keyspace).map(|()| RangeId(sequencer))
}

pub(crate) fn set_leader(
    txn: &mut Transaction<'_>,
    keyspace: &Keyspace,
    node: u64,
) -> Result<(), Error> {
    let mut range = txn.first_range(keyspace)?.ok_or(Error::KeyspaceNotReady)?;
    let placement = &mut range.placement;
    if !placement.serving().any(|replica| replica.node == node && !replica.is_learner) {
        return Err(Error::BadLeaderTransferee);
    }
    (placement.leader, placement.generation) = (node, placement.generation + 1);
    put(txn, &range)
}

/// Asks the nodes to start the quarantined replicas of a keyspace. Returns whether it has any.
pub(crate) fn retry(editor: &mut Editor<'_, '_>, keyspace: &Keyspace) -> Result<bool, Error> {
    let name = &keyspace.name;
    let mut ranges = Vec::new();
    for id in keyspace.ranges().chain(keyspace.splits_and_merges.reserved()) {
        ranges.extend(editor.txn.descriptor(id)?);
    }
    if !ranges.iter().any(|range| range.placement.has_quarantined()) {
        return Ok(false);
    }
    for mut range in ranges {
        range.placement.retry();
        // The new generation also invalidates any report of a quarantined replica that is still in flight.
        range.placement.generation += 1;
        put(editor.txn, &range)?;
    }
    events::record(
        editor,
        "keyspace",
        format!("the quarantined replicas of keyspace {name} start again"),
    )?;
    Ok(true)
}

/// Replaces the rules of a keyspace, which then is not replicated on all members. The caller stores the keyspace.
pub(crate) fn set_rules(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    rules: Rules,
) -> Result<(), Error> {
    for id in keyspace.ranges() {
        let Some(mut range) = txn.descriptor(id)? else { continue };
        if keyspace.rules.replicated_on_all_members {
            range.placement.stop_replicating_on_all_members();
        }
        // A plan for the old rules must have no effect.
        range.placement.generation += 1;
        put(txn, &range)?;
    }
    keyspace.rules = Rules { replicated_on_all_members: false, ..rules };
    Ok(())
}

pub(crate) fn change(editor: &mut Editor<'_, '_>, changes: RangeChanges) -> Result<(), Error> {
    let nodes = editor.nodes()?;
    let stays = |id| nodes.iter().any(|node| node.id == id && node.duty != Duty::Leaving);
    let may_plan = jobs::ranges_may_move(editor.txn)?;
    let mut moves = BTreeMap::<String, Sample>::new();
    let mut note = |editor: &Editor<'_, '_>, range: &RangeDescriptor, what: String| {
        let keyspace = editor.txn.keyspace(range.keyspace())?.unwrap_or_default();
        moves.entry(what).or_default().add_range(&keyspace, range);
        Ok::<_, Error>(())
    };
    for RangeChange { range, generation, step } in changes.changes {
        if report_without_generation(editor, RangeId(range), step.as_ref())? {
            continue;
        }
        let found = editor.txn.descriptor(RangeId(range))?;
        let Some(mut range) = found.filter(|found| found.placement.generation == generation) else {
            continue;
        };
        let placement = &mut range.placement;
        match step {
            Some(RangeStep::LogEnd(log)) => {
                if let Some(what) = examine(editor, &mut range, log, &nodes)? {
                    note(editor, &range, what)?;
                }
                continue;
            }
            Some(RangeStep::Quarantined(id)) if placement.mark_quarantined(id) => {}
            _ if range.recovery.is_some() || range.is_refilling || !may_plan => continue,
            Some(RangeStep::Plan(planned)) => {
                let keyspace = editor.txn.keyspace(KeyspaceId(range.keyspace))?.unwrap_or_default();
                if keyspace.splits_and_merges.concerns(RangeId(range.id))
                    || !planned.wanted().all(|one| stays(one.node) || is_kept(placement, one))
                {
                    continue;
                }
                let described = describe_move(editor.txn, placement, &planned)?;
                *placement = planned;
                if let Some(described) = described {
                    note(editor, &range, described)?;
                }
            }
            Some(RangeStep::Converged(converged)) => placement.converge(&converged.behind),
            Some(RangeStep::Erased(id)) => {
                placement
                    .replicas
                    .retain(|one| (one.id, one.state()) != (id, ReplicaState::Removed));
            }
            Some(RangeStep::Corrupt(id)) => {
                let Some(node) = placement.mark_corrupt(id) else { continue };
                jobs::begin_repair(editor, &range, id, node)?;
            }
            Some(RangeStep::Stalled(id)) if placement.mark_stalled(id) => {}
            Some(RangeStep::Stalled(_) | RangeStep::Quarantined(_)) | None => continue,
            Some(RangeStep::SplitOrMerge(_) | RangeStep::Refuses(_)) => continue,
            Some(RangeStep::Bumped(_)) => continue,
        }
        range.placement.generation = generation + 1;
        put(editor.txn, &range)?;
    }
    for (described, keyspaces) in moves {
        events::record(editor, "move", format!("{keyspaces}: {described}"))?;
    }
    crate::all_members::adapt(editor.txn)
}

/// Evaluates a step that does not depend on the placement. Returns false for any other step.
fn report_without_generation(
    editor: &mut Editor<'_, '_>,
    range: RangeId,
    step: Option<&RangeStep>,
) -> Result<bool, Error> {
    match step {
        Some(&RangeStep::SplitOrMerge(report)) => splits_and_merges::report(editor, range, report)?,
        Some(&RangeStep::Bumped(count)) => crate::bumps::confirm(editor.txn, range, count)?,
        Some(&RangeStep::Refuses(refusal)) => {
            let Some(range) = editor.txn.descriptor(range)? else { return Ok(true) };
            let ends_space_alarm = range.ends_space_alarm && refusal != i32::from(Refusal::None);
            if range.refusal != refusal || range.ends_space_alarm != ends_space_alarm {
                put(editor.txn, &RangeDescriptor { refusal, ends_space_alarm, ..range })?;
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Evaluates a report for a recovery, and stores the range. Returns an event if the recovery has chosen a replica.
fn examine(
    editor: &mut Editor<'_, '_>,
    range: &mut RangeDescriptor,
    log: LogEnd,
    nodes: &[Node],
) -> Result<Option<String>, Error> {
    let Some(RangeRecovery { mut logs, chosen: before }) = range.recovery.clone() else {
        return Ok(None);
    };
    count_log_end(range, log, nodes);
    put(editor.txn, range)?;
    if let Some(RangeRecovery { chosen, .. }) = range.recovery {
        let node = (chosen != before).then(|| jobs::name_of(nodes, chosen));
        return Ok(node.map(|node| {
            format!("the replica on {node} continues by force, so the last writes may be lost")
        }));
    }
    if before != 0 {
        count_recovery(editor.txn, range.keyspace())?;
    }
    if range.right_hand_replicas > 0 {
        logs.insert(log.node, log);
        let is_empty = logs.values().all(|log| log.term == 0 && !log.has_quorum);
        splits_and_merges::recovery::ends(
            editor,
            range.clone(),
            is_empty,
            logs.values().any(|log| log.is_covered),
        )?;
    }
    Ok(None)
}

/// Whether a planned replica exists already, and gains no vote.
fn is_kept(before: &Placement, planned: &Replica) -> bool {
    before.wanted().any(|old| old == planned || (old.id == planned.id && planned.is_learner))
}

pub(crate) fn count_recovery(txn: &mut Transaction<'_>, id: KeyspaceId) -> Result<(), Error> {
    let Some(mut keyspace) = txn.keyspace(id)? else { return Ok(()) };
    keyspace.recoveries = keyspace.recoveries.saturating_add(1);
    // A keyspace with one range forks in the entry that forces its recovery. So it owes no bump, even if it splits later.
    if !keyspace.is_split() && keyspace.splits_and_merges.running.is_none() {
        keyspace.bumped_recoveries = keyspace.recoveries;
    }
    keyspaces::put(txn, &keyspace)
}

/// For example `a replica moves from a to d (balance)`. `None` if the wanted voters remain the same.
fn describe_move(
    txn: &Transaction<'_>,
    before: &Placement,
    after: &Placement,
) -> Result<Option<String>, Error> {
    // The node may have been removed.
    let name = |id| {
        Ok(crate::NodeRecord { id, ..txn.node_record(id)?.unwrap_or_default() }.node().label())
    };
    let only_in = |one: &Placement, other: &Placement| {
        let (one, other) = (one.voting(), other.voting());
        let only = one.wanted().filter(|own| other.wanted().all(|other| other.node != own.node));
        Ok::<_, Error>(
            only.map(|own| name(own.node)).collect::<Result<Vec<_>, Error>>()?.join(", "),
        )
    };
    let what = match (&*only_in(before, after)?, &*only_in(after, before)?) {
        ("", "") => return Ok(None),
        ("", to) => format!("is added on {to}"),
        (from, "") => format!("is removed from {from}"),
        (from, to) => format!("moves from {from} to {to}"),
    };
    Ok(Some(format!("a replica {what} ({})", after.reason())))
}

/// Records a node's report for a recovery. When all remaining nodes have reported, the replica with the most recent log decides: if it has
/// a quorum or no data, the recovery of the range ends. Otherwise that replica is chosen to remove the lost ones by force.
#[cfg_attr(feature = "broken", broken::variants)]
fn count_log_end(range: &mut RangeDescriptor, log: LogEnd, nodes: &[Node]) {
    let Some(recovery) = &mut range.recovery else { return };
    recovery.logs.insert(log.node, log);
    let listed = range.placement.replicas.iter().filter(|one| one.state() != ReplicaState::Removed);
    let remaining = listed.filter(|one| nodes.iter().any(|node| node.id == one.node));
    let logs: Option<Vec<&LogEnd>> = remaining.map(|one| recovery.logs.get(&one.node)).collect();
    let newest = logs
        .into_iter()
        .flatten()
        .max_by_key(|log| (log.term, log.index, !log.has_quorum, !log.is_provisional));
    // broken RecoversFromAnyReplica: let newest = Some(&log).filter(|log| log.term > 0).or(newest);
    let Some(&best) = recovery.logs.get(&recovery.chosen).or(newest) else { return };
    if best.is_provisional {
        return;
    }
    if best.has_quorum || best.term == 0 {
        range.generation += u64::from(recovery.chosen != 0);
        range.placement.generation += 1;
        range.recovery = None;
        if best.term == 0 {
            range.placement.give_up(nodes);
        }
    } else if std::mem::replace(&mut recovery.chosen, best.node) == 0 && range.sequencer().is_some()
    {
        // Replace the other replicas of a data range. They may have applied a write whose decision the chosen replica can no longer learn,
        // or the reverse, so their data may differ.
        let is_other = |one: &&placement::Replica| {
            one.node != best.node && nodes.iter().any(|node| node.id == one.node)
        };
        for id in
            range.placement.replicas.iter().filter(is_other).map(|one| one.id).collect::<Vec<_>>()
        {
            range.placement.mark_corrupt(id);
        }
    }
}

impl crate::read::Record for RangeDescriptor {
    fn has_known_values(&self) -> bool {
        Refusal::is_valid(self.refusal) && self.placement.has_known_values()
    }
}
