//! Prepares a member's durable data before it starts: writes the initial state of a new cluster, and makes the log
//! consistent with the state.
//!
//! This code works with any disk and any engine, so simulated members restart with the same code as real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use catalog::{Catalog as _, InitialMember, Relocation, SYSTEM_RANGE};
use multiraft::RangeId;
use multiraft::liveness::Record;
use mvcc::OpenError;
use mvcc::engine::partition::Partition;
use mvcc::engine::{Engine, EngineError};
use prost::Message as _;
use raft::multi::GroupId;
use raft::{
    Entry, HardState, LogIndex, LogPosition, Membership, Payload, ReplicaId, RestoreError,
    Restored, Term,
};
use storage::log::{GroupWrite, RecoveredGroup};
use storage::{DataDirError, Log, SideFiles};
use vfs::Disk;

use crate::membership_row;
pub use crate::stored_membership;

/// A reason why a member cannot start.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The log and the state contradict each other, or contain invalid data.
    #[error("{0}")]
    Corrupt(String),
    /// The log cannot be written.
    #[error("{0}")]
    Log(String),
    /// The disk has no space for the state.
    #[error("{0}")]
    DiskFull(String),
}

impl From<crate::MembershipError> for BootError {
    fn from(error: crate::MembershipError) -> Self {
        Self::Corrupt(error.to_string())
    }
}

fn corrupt(error: impl std::fmt::Display) -> BootError {
    BootError::Corrupt(error.to_string())
}

fn log_error(error: impl std::fmt::Display) -> BootError {
    BootError::Log(error.to_string())
}

/// The side file with the encoded [`Relocation`].
pub const RELOCATION_FILE: &str = "relocation";

/// Reads what an operator has told a node while it was stopped.
///
/// # Errors
/// Those of the side file.
pub fn read_relocation<D: Disk>(files: &SideFiles<D>) -> Result<Relocation, DataDirError> {
    let content = files.read(RELOCATION_FILE)?.unwrap_or_default();
    Relocation::decode(&content[..]).map_err(|_| DataDirError::Corrupted {
        path: files.path(RELOCATION_FILE),
        what: "it has no relocation",
    })
}

/// Stores a relocation durably.
///
/// # Errors
/// Those of the side file.
pub fn write_relocation<D: Disk>(
    files: &SideFiles<D>,
    relocation: &Relocation,
) -> Result<(), DataDirError> {
    files.write(RELOCATION_FILE, &relocation.encode_to_vec())
}

/// The group of the log that contains the store's liveness record. No range uses this number.
const LIVENESS: GroupId = GroupId(0);

/// The term of these entries. Consensus never reads them.
const LIVENESS_TERM: u64 = 1;

/// The position of the store's liveness record in the log. The record is an entry of its own group, and each new entry
/// replaces the previous one. So it is synced together with the entries of the ranges.
#[derive(Clone, Debug, Default)]
pub struct LivenessLog {
    last: LogIndex,
}

impl LivenessLog {
    /// Reads the last record, if there is one.
    ///
    /// # Errors
    /// Returns [`BootError::Corrupt`] if the record cannot be read. Also if it is missing although replicas support a
    /// leader, because a store must not forget what it has promised.
    pub fn open<D: Disk>(
        log: &Log<D>,
        groups: &mut BTreeMap<GroupId, RecoveredGroup>,
    ) -> Result<(LivenessLog, Option<Record>), BootError> {
        let found = groups.remove(&LIVENESS).unwrap_or_default();
        let last = found.last_index;
        if last == found.truncated.index {
            if groups.values().any(|group| group.hard_state.leader_support.is_some()) {
                return Err(corrupt(
                    "the liveness record is missing, but replicas support a leader",
                ));
            }
            return Ok((LivenessLog { last }, None));
        }
        let entries = log.reader().entries(LIVENESS, last, last, usize::MAX).map_err(corrupt)?;
        let [Entry { payload: Payload::Data(bytes), .. }] = &entries[..] else {
            return Err(corrupt("the liveness record is not at its position in the log"));
        };
        Ok((LivenessLog { last }, Some(Record::decode(bytes).map_err(corrupt)?)))
    }

    /// Returns the write that replaces the record.
    pub fn write(&mut self, record: Bytes) -> GroupWrite {
        let before = LogPosition::new(self.last.0, LIVENESS_TERM);
        self.last = self.last.next();
        let index = self.last;
        let term = Term(LIVENESS_TERM);
        GroupWrite {
            entries: vec![Entry { index, term, payload: Payload::Data(record) }],
            truncate_to: Some(before).filter(|before| before.index.0 > 0),
            ..GroupWrite::new(LIVENESS)
        }
    }
}

/// Writes the catalog of a new cluster into an engine that has none. It is durable when this function returns.
/// `administrators` are those of a restored keyspace `default`.
///
/// # Errors
/// Returns [`BootError::Corrupt`] if the engine fails or a member has the id 0, and [`BootError::DiskFull`].
pub fn write_bootstrap_state<E: Engine>(
    engine: &Arc<E>,
    members: &[InitialMember],
    administrators: Option<keyspace::Administrators>,
) -> Result<(), BootError> {
    write_bootstrap_records(engine, members, |txn| {
        catalog::bootstrap_cluster(txn, members, administrators)
    })
}

/// Like `write_bootstrap_state`, with the records that `bootstrap` writes.
pub(crate) fn write_bootstrap_records<E: Engine>(
    engine: &Arc<E>,
    members: &[InitialMember],
    bootstrap: impl FnOnce(&mut keyspace::Transaction<'_>) -> Result<(), keyspace::Error>,
) -> Result<(), BootError> {
    let voters: Option<Vec<_>> = members.iter().map(|member| ReplicaId::new(member.id)).collect();
    let row = membership_row(&Membership::of_voters(
        voters.ok_or_else(|| corrupt("a member with id 0"))?,
    ));
    let state = open_range(engine, SYSTEM_RANGE, mvcc::Limits::default()).map_err(corrupt)?;
    let LogPosition { index, term } = Restored::BOOTSTRAPPED_AT;
    let write_batch =
        keyspace::transact_alone(&state.view(), term.0, bootstrap).map_err(corrupt)?;
    let mut machine = keyspace::Machine::open(
        state,
        keyspace::Config { member_id: 0, limits: keyspace::Limits::default(), seed: 0 },
    );
    machine
        .apply_with(std::time::Duration::ZERO, index.0, term.0, &write_batch, Some(row))
        .map_err(corrupt)?;
    let state = machine.state_mut();
    if let Some(job) = state.freeze() {
        let done = job.run().map_err(|error| match error {
            EngineError::Full { .. } => BootError::DiskFull(error.to_string()),
            error => corrupt(error),
        })?;
        drop(state.finish(done));
    }
    Ok(())
}

/// The position at which the log of a deleted keyspace begins. No other log ever reaches it.
pub(crate) const TOMBSTONE: LogPosition = LogPosition::new(1 << 61, 1 << 61);

/// What a member finds on its disks for the range of a keyspace.
#[derive(Clone, Debug)]
pub enum Recovered {
    /// A replica. Its membership is empty if it has no state, because only the list of keyspaces names the initial members.
    Replica(Box<Restored>),
    /// The remains of a deleted keyspace, or of a replica that has moved.
    Deleted,
}

/// Makes the logs of all keyspaces consistent with their states. `groups` are the groups of the log, without the liveness
/// record and the system range. `system` is the state of that range, and `node` this member.
///
/// # Errors
/// Returns the same errors as [`reconcile`].
pub fn recover_keyspaces<D: Disk, E: Engine>(
    log: &mut Log<D>,
    mut groups: BTreeMap<GroupId, RecoveredGroup>,
    engine: &Arc<E>,
    (system, node): (&mvcc::View, multiraft::NodeId),
    limits: mvcc::Limits,
) -> Result<BTreeMap<RangeId, Recovered>, BootError> {
    let partitions = partitions_held(engine)?;
    let held: BTreeSet<RangeId> = partitions.into_iter().map(range_of).collect();
    let mut ranges: BTreeSet<RangeId> = groups.keys().map(|&group| group.into()).collect();
    ranges.extend(held.iter().filter(|&&range| range != SYSTEM_RANGE));
    let mut recovered = BTreeMap::new();
    for range in ranges {
        let found = groups.remove(&range.group());
        let is_tombstone = found.as_ref().is_some_and(|found| found.truncated == TOMBSTONE);
        if is_tombstone || has_left(system, node, range).map_err(corrupt)? {
            recovered.insert(range, Recovered::Deleted);
            continue;
        }
        let state = held.contains(&range).then(|| last_applied(engine, range, limits));
        let (applied, membership) = match (state.transpose()?.flatten(), &found) {
            (Some(state), _) => state,
            (None, None) => continue,
            (None, Some(uninitialized)) if uninitialized.truncated.index == LogIndex(0) => {
                Default::default()
            }
            (None, Some(_)) => (Restored::BOOTSTRAPPED_AT, Membership::default()),
        };
        let restored = fit(log, range.group(), found.unwrap_or_default(), applied, membership)?;
        recovered.insert(range, Recovered::Replica(Box::new(restored)));
    }
    Ok(recovered)
}

/// Whether the keyspace was deleted, or its replica on this node has moved. Its data may be partly erased then.
fn has_left(
    system: &mvcc::View,
    node: multiraft::NodeId,
    range: RangeId,
) -> Result<bool, keyspace::Error> {
    let Some(descriptor) = system.descriptor(range)? else { return system.was_deleted(range) };
    Ok(descriptor
        .placement
        .on(node.0)
        .is_none_or(|own| own.state() == placement::ReplicaState::Removed))
}

/// The last applied position of a range, and its membership there. `None` if nothing was applied, for example because a
/// crash interrupted the first import.
fn last_applied<E: Engine>(
    engine: &Arc<E>,
    range: RangeId,
    limits: mvcc::Limits,
) -> Result<Option<(LogPosition, Membership)>, BootError> {
    let state = open_range(engine, range, limits).map_err(corrupt)?;
    let applied = LogPosition::new(state.applied().index, state.applied().term);
    if applied.index == LogIndex(0) {
        return Ok(None);
    }
    let membership = stored_membership(&state.view())?;
    Ok(Some((applied, membership)))
}

/// Completes the replica of an initial member that has no state yet.
pub fn with_initial_members(mut restored: Restored, initial_members: Membership) -> Restored {
    if restored.membership.voters.is_empty() && restored.applied > LogIndex(0) {
        restored.membership = initial_members;
    }
    restored
}

/// A replica with an empty log that begins after `position`. Its state must contain everything up to there.
pub fn beginning_at(position: LogPosition, membership: Membership) -> Restored {
    let LogPosition { index, term } = position;
    Restored {
        hard_state: HardState { term, commit: index, ..HardState::default() },
        membership,
        truncated: position,
        last_index: index,
        applied: index,
        ..Restored::uninitialized()
    }
}

/// The write that creates such a log.
pub fn begin_log(range: RangeId, position: LogPosition) -> GroupWrite {
    let hard_state = Some(beginning_at(position, Membership::default()).hard_state);
    GroupWrite { reset: Some(position), hard_state, ..GroupWrite::new(range.group()) }
}

/// The two partitions of a range. The first is its span of the keyspace. The second, the *staging partition*, receives
/// a snapshot, which then moves to the first. The one that has applied more is the current state, so a crash at any time
/// leaves a valid state.
pub fn partitions_of(range: RangeId) -> [u64; 2] {
    [2 * range.0, 2 * range.0 + 1]
}

/// The range that a partition belongs to.
pub(crate) fn range_of(partition: u64) -> RangeId {
    RangeId(partition / 2)
}

/// The partitions of all ranges that contain data.
pub(crate) fn partitions_held<E: Engine>(engine: &Arc<E>) -> Result<BTreeSet<u64>, BootError> {
    Ok(Partition::numbers(&**engine).map_err(corrupt)?.into_iter().collect())
}

/// Opens the state of a range. It is empty if nothing was written to it.
///
/// # Errors
/// Those of the engine.
pub fn open_range<E: Engine>(
    engine: &Arc<E>,
    range: RangeId,
    limits: mvcc::Limits,
) -> Result<mvcc::State<Partition<E>>, OpenError> {
    let mut furthest: Option<mvcc::State<Partition<E>>> = None;
    for number in partitions_of(range) {
        let partition = Arc::new(Partition::new(Arc::clone(engine), number));
        match mvcc::State::open_with(partition, limits) {
            Ok(state) => {
                if furthest.as_ref().is_none_or(|other| other.applied() < state.applied()) {
                    furthest = Some(state);
                }
            }
            Err(OpenError::ImportUnfinished) => {}
            Err(error) => return Err(error),
        }
    }
    // At most one of the partitions can contain an unfinished import.
    furthest.ok_or(OpenError::ImportUnfinished)
}

/// Makes the log consistent with the state. The state may be ahead of the log, because memtable flushes do not wait for a
/// log that is full, and because a snapshot replaces the state before it resets the log. Then the log restarts after
/// the applied index. This is safe because everything in the state is committed.
///
/// # Errors
/// Returns [`BootError::Corrupt`] if entries between the state and the log are missing, and [`BootError::Log`] if the
/// log cannot be written.
pub fn reconcile<D: Disk, E: Engine>(
    log: &mut Log<D>,
    group: GroupId,
    found: RecoveredGroup,
    state: &mvcc::State<E>,
) -> Result<Restored, BootError> {
    let applied = LogPosition::new(state.applied().index, state.applied().term);
    let membership = stored_membership(&state.view())?;
    fit(log, group, found, applied, membership)
}

/// Makes the log consistent with a state at the position `applied`.
fn fit<D: Disk>(
    log: &mut Log<D>,
    group: GroupId,
    found: RecoveredGroup,
    applied: LogPosition,
    membership: Membership,
) -> Result<Restored, BootError> {
    let mut hard_state = found.hard_state;
    // The log stores entries and hard state together. If an entry is from a later term than the hard state, the latest
    // hard state is lost, and the vote with it. If the state is from that term too, the lines below would hide this.
    let log_term = found.terms.last().map_or(found.truncated.term, |&(_, term)| term);
    if log_term > hard_state.term {
        let error = RestoreError::VoteLost { log: log_term, stored: hard_state.term };
        return Err(corrupt(format!("group {}: {error}", group.0)));
    }
    if hard_state.term < applied.term {
        hard_state = HardState {
            term: applied.term,
            vote: None,
            commit: applied.index,
            leader_support: None,
        };
    }
    hard_state.commit = hard_state.commit.max(applied.index);
    let term_of = |index| {
        let run = found.terms.iter().rev().find(|&&(first, _)| first <= index);
        run.map(|&(_, term)| term)
    };
    let holds = found.last_index >= applied.index
        && (found.truncated == applied || term_of(applied.index) == Some(applied.term));
    let mut restored = Restored {
        // The header of the log contains the id of the member, and was already checked.
        written_by: None,
        hard_state,
        membership,
        truncated: found.truncated,
        terms: found.terms,
        last_index: found.last_index,
        applied: applied.index,
        entries: Vec::new(),
    };
    if !holds {
        if found.truncated.index > applied.index {
            return Err(BootError::Corrupt(format!(
                "the log begins after {}, the state ends at {applied}: files are missing",
                found.truncated
            )));
        }
        restored.truncated = applied;
        restored.terms = Vec::new();
        restored.last_index = applied.index;
        let write = GroupWrite {
            reset: Some(applied),
            hard_state: Some(hard_state),
            ..GroupWrite::new(group)
        };
        log.append(&[write]).map_err(log_error)?;
        log.sync().map_err(log_error)?;
    }
    restored.hard_state.commit = restored.hard_state.commit.min(restored.last_index);
    Ok(restored)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raft::multi::{Epoch, LeaderSupport};
    use storage::log::Options;
    use vfs::SimDisk;

    use super::*;

    fn open(disk: &SimDisk) -> (Log<SimDisk>, BTreeMap<GroupId, RecoveredGroup>) {
        let (log, recovered) =
            Log::open(disk.clone(), Path::new("/log"), Options::default()).unwrap();
        (log, recovered.groups)
    }

    /// A store that has lost its liveness record must not start if replicas support a leader.
    #[test]
    fn a_missing_liveness_record_is_an_error_if_replicas_support_a_leader() {
        let disk = SimDisk::new(1);
        let (mut log, mut groups) = open(&disk);
        let (mut liveness, none) = LivenessLog::open(&log, &mut groups).unwrap();
        assert_eq!(none, None, "a new store has promised nothing");
        let leader = ReplicaId::new(2).unwrap();
        let leader_support = Some(LeaderSupport { leader, epoch: Epoch(3) });
        let hard_state = Some(HardState { term: Term(4), leader_support, ..HardState::default() });
        log.append(&[GroupWrite { hard_state, ..GroupWrite::new(GroupId(7)) }]).unwrap();
        log.sync().unwrap();
        drop(log);
        let (mut log, mut groups) = open(&disk);
        let refused = LivenessLog::open(&log, &mut groups).map(|_| ()).unwrap_err();
        assert!(refused.to_string().contains("liveness record is missing"), "{refused}");
        let record = Record::default();
        log.append(&[liveness.write(record.encode().into())]).unwrap();
        log.sync().unwrap();
        drop(log);
        let (log, mut groups) = open(&disk);
        assert_eq!(LivenessLog::open(&log, &mut groups).unwrap().1, Some(record));
    }

    /// The state on disk is in the same term as the log. That alone must not replace the lost vote.
    #[test]
    fn a_log_without_its_latest_hard_state_is_refused() {
        let disk = SimDisk::new(1);
        let (mut log, _) = open(&disk);
        let (group, applied) = (GroupId(7), LogPosition::new(2, 5));
        let entry = Entry { index: applied.index, term: applied.term, payload: Payload::Empty };
        let write = |hard_state| GroupWrite {
            reset: Some(Restored::BOOTSTRAPPED_AT),
            hard_state: Some(hard_state),
            entries: vec![entry.clone()],
            ..GroupWrite::new(group)
        };
        let membership = Membership::of_voters([ReplicaId::new(1).unwrap()]);
        for (term, is_complete) in [(1, false), (5, true)] {
            log.append(&[write(HardState { term: Term(term), ..HardState::default() })]).unwrap();
            log.sync().unwrap();
            drop(log);
            let (reopened, mut groups) = open(&disk);
            log = reopened;
            let found = groups.remove(&group).unwrap();
            let restored = fit(&mut log, group, found, applied, membership.clone());
            assert_eq!(restored.is_ok(), is_complete, "{restored:?}");
        }
    }

    /// A member that crashes while it receives the first snapshot of a range starts with an empty range.
    #[test]
    fn a_crash_in_the_first_import_of_a_range_leaves_it_as_bootstrapped() {
        let disk = SimDisk::new(1);
        let (mut log, _) = open(&disk);
        let engine = Arc::new(mvcc::engine::mem::MemEngine::new());
        let (range, limits) = (RangeId(2), mvcc::Limits::default());
        log.append(&[begin_log(range, Restored::BOOTSTRAPPED_AT)]).unwrap();
        log.close().unwrap();
        let target = Partition::new(Arc::clone(&engine), partitions_of(range)[1]);
        let begun =
            mvcc::Load::begin(Arc::new(target), limits, mvcc::Revision::FIRST, mvcc::Revision(0));
        drop(begun.unwrap());
        let (mut log, groups) = open(&disk);
        let system = open_range(&engine, RangeId::FIRST, limits).unwrap().view();
        let found =
            recover_keyspaces(&mut log, groups, &engine, (&system, multiraft::NodeId(1)), limits)
                .unwrap();
        let bootstrapped = Recovered::Replica(Box::new(Restored::bootstrap(Membership::default())));
        assert_eq!(format!("{:?}", found[&range]), format!("{bootstrapped:?}"));
    }
}
