//! `--force-new-cluster`: one member continues alone, because the majority is permanently lost.
//!
//! The member applies its whole log, including entries that may not be committed. Some of them may have been
//! acknowledged to clients. For the others the outcome was unknown, so both outcomes are allowed. Then it applies one
//! additional change, which removes all other members from the Raft membership and from the member list. This change
//! has a term of its own, and the log restarts after it.
//!
//! 1. The state is written, including the removal. It is now ahead of the log.
//! 2. The log is reset to the same position. If the process crashes before, the next start does this.
//!
//! Then the member does the same for each range of each keyspace. A data range is processed after its sequencer, and drops the writes that
//! the sequencer has not decided. When the node runs, the sequencer brings all ranges to one revision, as after any recovery.
//!
//! Each use begins new timelines, even without other members, because the directory may be a copy.
//!
//! # Caveats
//!
//! If the other members are only partitioned, and not lost, they still have the old membership and may elect a leader.
//! Then there are two clusters with the same id. Their members refuse to connect to each other.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catalog::{Catalog as _, Placed, SYSTEM_RANGE};
use keyspace::Detached;
use keyspace::guards::Guards;
use keyspace::split::WriteId;
use keyspace::timelines::{Fork, TimelineCause};
use multiraft::{NodeId, RangeId};
use mvcc::engine::EngineError;
use mvcc::engine::partition::Partition;
use node_core::boot::{self, Recovered};
use node_core::{SKIPPED_TERMS, initial_members, membership_row, right_hand_state};
use raft::multi::GroupId;
use raft::{LogIndex, LogPosition, Membership, Payload, ReplicaId, Restored, Term};
use storage::Log;
use vfs::RealDisk;

use super::start::StartError;
use crate::Engine;

/// The amount of log that is read at once.
const READ_BYTES: usize = 4 << 20;

/// The number of keyspaces that share one write.
const KEYSPACES_AT_ONCE: usize = 256;

type Machine = keyspace::Machine<Partition<Engine>>;

/// A range that has applied the removal of the other replicas, but has not written it yet.
struct Unwritten {
    range: RangeId,
    position: LogPosition,
    memtable_flush: mvcc::Job<Partition<Engine>>,
}

/// Makes `own` the only member. `restored` describes the log, which must be consistent with the state.
///
/// # Errors
/// Returns [`StartError::Config`] if this member itself was removed, or the error of the log or the state.
pub(super) fn alone(
    log: &mut Log<RealDisk>,
    restored: Restored,
    machine: &mut Machine,
    own: ReplicaId,
    time_ms: u64,
) -> Result<Restored, StartError> {
    let mut position = replay(log, SYSTEM_RANGE.group(), &restored, machine, |_| None)?;
    // The catalog has a copy of the key for the tokens of `default`. Equal nonces keep both equal.
    let fork = Fork::new(TimelineCause::ByRecovery, time_ms, machine.config().seed);
    apply_fork(machine, &mut position, &Fork { bump: Some(0), ..fork })?;
    let detached = machine.detach(position.term.0, Detached::SameKeyspace).map_err(corrupt)?;
    machine.apply(Duration::ZERO, position.index.0, position.term.0, &detached).map_err(corrupt)?;
    position.index = position.index.next();
    let members = machine.view().members().map_err(corrupt)?;
    let others = members.iter().filter(|member| member.id != own.get());
    let removed: Vec<String> = others.map(|member| format!("{:x}", member.id)).collect();
    let write_batch = keyspace::transact_alone(&machine.view(), position.term.0, |txn| {
        catalog::continue_alone(txn, own.get())
    });
    let write_batch = write_batch.map_err(|error| {
        StartError::Config(format!(
            "--force-new-cluster: this member cannot continue alone: {error}"
        ))
    })?;
    write(log, vec![remove_others(SYSTEM_RANGE, position, machine, &write_batch, own)?])?;
    tracing::warn!(
        ?removed,
        "--force-new-cluster: this member now is the only one of its cluster. Remove the option"
    );
    Ok(boot::beginning_at(position, Membership::of_voters([own])))
}

/// Makes the replicas of this member the only ones of their keyspaces. `system` is the state machine with their list.
///
/// # Errors
/// Returns the error of the log or the state.
pub(super) fn keyspaces_alone(
    log: &mut Log<RealDisk>,
    system: &Machine,
    recovered: &mut BTreeMap<RangeId, Recovered>,
    limits: mvcc::Limits,
    time_ms: u64,
    bump: Option<u64>,
) -> Result<(), StartError> {
    let node = NodeId(system.config().member_id);
    if bump == Some(0) {
        tracing::warn!(
            "--force-new-cluster-bump-amount=0: keyspaces with one range use the revisions again that only other members had. Running \
             watches can miss writes, so restart all clients"
        );
    }
    for keyspaces in system.view().all_placed().map_err(corrupt)?.chunks(KEYSPACES_AT_ONCE) {
        let mut unwritten = Vec::new();
        let mut sequencers = BTreeMap::new();
        for placed @ Placed { keyspace, range } in keyspaces.iter().filter(|one| !one.is_loading())
        {
            let own = range.placement.wanted().find(|own| own.node == node.0);
            let initial_members = initial_members(&range.placement);
            let range = range.id();
            let own = own.and_then(|own| ReplicaId::new(own.id));
            let restored = match recovered.get(&range) {
                Some(Recovered::Replica(found)) => {
                    boot::with_initial_members((**found).clone(), initial_members)
                }
                None if own.is_some_and(|own| initial_members.contains(own)) => {
                    Restored::bootstrap(initial_members)
                }
                _ => Restored::uninitialized(),
            };
            let with_data = if restored.applied > LogIndex(0) { own } else { None };
            let Some(own) = with_data else {
                let consequence = if placed.range.sequencer().is_some() {
                    "a data range, whose keys remain unavailable; if the keyspace still has its sequencer, replace the range with \
                     `quorate backup restore NAME --lost-ranges`"
                } else {
                    "a keyspace, which remains unavailable; restore it from a snapshot, after deleting it unless it is default"
                };
                tracing::error!(
                    keyspace = keyspace.name,
                    range = range.0,
                    "--force-new-cluster: this member has no replica of {consequence}"
                );
                continue;
            };
            let mut machine = open(system, placed, &sequencers, limits)?;
            let right_hand = |id| inherit(system, recovered, id);
            let mut position = replay(log, range.group(), &restored, &mut machine, right_hand)?;
            if keyspace.is_split() || keyspace.splits_and_merges.running.is_some() {
                position.term.0 += u64::from(SKIPPED_TERMS.get());
            }
            if placed.range.sequencer().is_none() {
                let mut fork = keyspace.recovery_fork(time_ms, system.config().seed);
                // With guards, a bump of 0 would reissue the fencing tokens of lost lock holders (G4).
                let has_guards = !Guards::of(&machine.view()).map_err(corrupt)?.list().is_empty();
                if bump != Some(0) || !has_guards {
                    fork.bump = bump;
                }
                apply_fork(&mut machine, &mut position, &fork)?;
            }
            let write_batch =
                machine.detach(position.term.0, Detached::SameKeyspace).map_err(corrupt)?;
            unwritten.push(remove_others(range, position, &mut machine, &write_batch, own)?);
            sequencers.extend(machine.layout().map(|_| (range, machine.state().reader())));
            let restored = boot::beginning_at(position, Membership::of_voters([own]));
            recovered.insert(range, Recovered::Replica(Box::new(restored)));
        }
        write(log, unwritten)?;
    }
    Ok(())
}

/// Applies a fork at `position`, and advances `position` by one entry.
fn apply_fork(
    machine: &mut Machine,
    position: &mut LogPosition,
    fork: &Fork,
) -> Result<(), StartError> {
    machine
        .apply(Duration::ZERO, position.index.0, position.term.0, &fork.write_batch())
        .map_err(corrupt)?;
    position.index = position.index.next();
    Ok(())
}

/// Returns where a replayed split puts the keys of its right-hand range, or `None` if that range needs none on this node. The right-hand
/// range has a higher id, so it is processed later.
fn inherit(
    system: &Machine,
    recovered: &mut BTreeMap<RangeId, Recovered>,
    right_hand: RangeId,
) -> Option<mvcc::RightHand> {
    let range = system.view().descriptor(right_hand).ok()??;
    range.placement.wanted().next()?;
    let mut restored = Restored::bootstrap(Membership::default());
    match recovered.get(&right_hand) {
        Some(Recovered::Replica(uninitialized)) if uninitialized.applied == LogIndex(0) => {
            restored.hard_state.term = restored.hard_state.term.max(uninitialized.hard_state.term)
        }
        Some(_) => return None,
        None => {}
    }
    recovered.insert(right_hand, Recovered::Replica(Box::new(restored)));
    Some(right_hand_state(&range))
}

/// Opens the state of a range. `sequencers` are those whose last entries are not in the engine yet.
fn open(
    system: &Machine,
    placed: &Placed,
    sequencers: &BTreeMap<RangeId, mvcc::Reader>,
    limits: mvcc::Limits,
) -> Result<Machine, StartError> {
    let stored =
        |range| boot::open_range(system.state().engine().inner(), range, limits).map_err(corrupt);
    let mut machine = Machine::open(stored(placed.range.id())?, system.config().clone());
    if machine.applied().index == 0 {
        let LogPosition { index, term } = Restored::BOOTSTRAPPED_AT;
        let row = system
            .view()
            .bootstrap_row(placed)
            .map_err(corrupt)?
            .map(|(key, value)| (key, Some(value)));
        machine.apply_with(Duration::ZERO, index.0, term.0, &Bytes::new(), row).map_err(corrupt)?;
    }
    machine.read_role().map_err(corrupt)?;
    if let Some((writes, sequencer)) = machine.data_range_mut().zip(placed.range.sequencer()) {
        writes.set_sequencer(Some(match sequencers.get(&sequencer) {
            Some(reader) => reader.clone(),
            None => stored(sequencer)?.reader(),
        }));
    }
    Ok(machine)
}

/// Applies the last entry of the old cluster.
fn remove_others(
    range: RangeId,
    position: LogPosition,
    machine: &mut Machine,
    write_batch: &Bytes,
    own: ReplicaId,
) -> Result<Unwritten, StartError> {
    let row = Some(membership_row(&Membership::of_voters([own])));
    let LogPosition { index, term } = position;
    machine.apply_with(Duration::ZERO, index.0, term.0, write_batch, row).map_err(corrupt)?;
    let memtable_flush = machine.state_mut().freeze().expect("the state has a new entry");
    // If the write fails, the state must not contain parts of entries that another member could still overwrite.
    Ok(Unwritten { range, position, memtable_flush: memtable_flush.in_one_write() })
}

/// Writes the states, and then resets the logs.
fn write(log: &mut Log<RealDisk>, ranges: Vec<Unwritten>) -> Result<(), StartError> {
    if ranges.is_empty() {
        return Ok(());
    }
    let parts = |one: Unwritten| (one.memtable_flush, boot::begin_log(one.range, one.position));
    let (memtable_flushes, resets): (Vec<_>, Vec<_>) = ranges.into_iter().map(parts).unzip();
    mvcc::run_together(&memtable_flushes).map_err(|error| match error {
        EngineError::Full { .. } => StartError::DiskFull(error.to_string()),
        error => corrupt(error),
    })?;
    log.append(&resets).map_err(|error| StartError::Log(error.to_string()))?;
    log.sync().map(drop).map_err(|error| StartError::Log(error.to_string()))
}

fn corrupt(error: impl std::fmt::Display) -> StartError {
    StartError::Corrupt(error.to_string())
}

/// Applies the rest of the log, and returns the position for one more entry with a new term. Skips changes of the Raft
/// membership, because the new membership replaces them.
pub(super) fn replay(
    log: &Log<RealDisk>,
    group: GroupId,
    restored: &Restored,
    machine: &mut Machine,
    mut right_hand: impl FnMut(RangeId) -> Option<mvcc::RightHand>,
) -> Result<LogPosition, StartError> {
    let applied = machine.applied();
    let applied = LogPosition::new(applied.index, applied.term);
    if let Some(writes) = machine.data_range_mut() {
        // A later entry may have the resolution record with the decision about a write.
        read_entries(log, group, restored, applied, |at, write_batch| {
            Ok(writes.commit(WriteId { term: at.term.0, index: at.index.0 }, write_batch)?)
        })?;
        writes.abort_undecided().map_err(corrupt)?;
    }
    let last = read_entries(log, group, restored, applied, |at, write_batch| {
        let id = WriteId { term: at.term.0, index: at.index.0 };
        let Some(split_or_merge) = machine.split_or_merge_in(id, write_batch)? else {
            return Ok(machine
                .apply_with(Duration::ZERO, id.index, id.term, write_batch, None)
                .map(drop)?);
        };
        if let Some(memtable_flush) = machine.state_mut().freeze() {
            drop(machine.state_mut().finish(memtable_flush.in_one_write().run()?));
        }
        let right_hand = split_or_merge.right_hand_id().and_then(&mut right_hand);
        let write = machine
            .begin_split_or_merge(id, *split_or_merge, right_hand)
            .expect("the state is in the engine");
        Ok(machine.end_split_or_merge(Duration::ZERO, write()?).map(drop)?)
    })?;
    let term = Term(last.term.max(restored.hard_state.term).0 + 1);
    Ok(LogPosition { index: last.index.next(), term })
}

/// Visits the write batches of the entries after `last`, and returns the position of the last one.
fn read_entries(
    log: &Log<RealDisk>,
    group: GroupId,
    restored: &Restored,
    mut last: LogPosition,
    mut visit: impl FnMut(LogPosition, &Bytes) -> Result<(), Box<dyn std::error::Error>>,
) -> Result<LogPosition, StartError> {
    let reader = log.reader();
    while last.index < restored.last_index {
        let entries = reader
            .entries(group, last.index.next(), restored.last_index, READ_BYTES)
            .map_err(corrupt)?;
        for entry in entries {
            last = entry.position();
            let write_batch = match &entry.payload {
                Payload::Empty => Bytes::new(),
                Payload::Data(write_batch) => write_batch.clone(),
                Payload::Membership(change) => change.context.clone(),
            };
            visit(last, &write_batch).map_err(|error| corrupt(format!("entry {last}: {error}")))?;
        }
    }
    Ok(last)
}
