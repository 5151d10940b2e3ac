//! Keeps old fencing tokens invalid when a keyspace goes back in time (G4).
//!
//! A restore or a recovery can bring back the key of a client that has lost its lock since. Two steps deal with that:
//!
//! 1. **Safety.** The entry that bumps the revision, or bootstraps a copy, also raises the *token floor* to its revision. Guards refuse all
//!    tokens up to the floor. This needs no evaluation and no data range, so it precedes every new write.
//! 2. **Liveness.** Such a key would block its lock for as long as its client renews the lease. So the leader *clears* each guarded lock: if
//!    it has an old key, one transaction deletes all its keys. The newer ones can only be waiters. The row lists the cleared locks.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{Revision, View};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;

use super::{GUARD_NAME_BYTES_MAX, GUARDS_MAX, Guards, lock_keys};
use crate::error::Error;
use crate::keyspace::RECHECK_AFTER;
use crate::kv::draft::Draft;
use crate::machine::{Expired, Machine};
use crate::restore::Row;
use crate::{Caller, Command, Evaluated, Request, kv, meta};

/// The leader begins to clear this many locks in one call, because each may use the budget of a request.
const LOCKS_AT_ONCE: usize = 8;

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct TokenFloor {
    /// 0 if the keyspace has never gone back.
    #[prost(int64, tag = "1")]
    revision: i64,
    /// Guarded locks that have no key up to this revision, sorted.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    cleared: Vec<Bytes>,
}

impl TokenFloor {
    pub(super) fn read(state: &Draft<'_>) -> Result<Self, Error> {
        let row = state.meta_get(meta::TOKEN_FLOOR)?.unwrap_or_default();
        Self::decode(row).map_err(|error| Error::Storage(format!("invalid token floor: {error}")))
    }

    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision)
    }

    /// Whether a state at the revision `newest` can have this row.
    pub(crate) fn is_valid_row(row: Bytes, newest: Revision) -> bool {
        row.len() <= GUARDS_MAX * (GUARD_NAME_BYTES_MAX + 16)
            && Self::decode(row)
                .is_ok_and(|floor| floor.revision <= newest.0 && floor.cleared.is_sorted())
    }
}

/// The revision up to which all fencing tokens are invalid, or 0. The view shows the first range of a keyspace.
///
/// # Errors
/// If the state cannot be read.
pub fn token_floor(view: &View) -> Result<Revision, Error> {
    Ok(TokenFloor::read(&Draft::new(view, None))?.revision())
}

/// The row that makes all tokens up to this revision invalid.
pub(crate) fn raised_row(revision: Revision) -> Row {
    let floor = TokenFloor { revision: revision.0, cleared: Vec::new() };
    (meta::TOKEN_FLOOR.into(), floor.encode_to_vec().into())
}

/// The guarded locks that may still have old keys.
pub(crate) fn uncleared_locks(state: &Draft<'_>) -> Result<BTreeSet<Bytes>, Error> {
    let floor = TokenFloor::read(state)?;
    if floor.revision == 0 {
        return Ok(BTreeSet::new());
    }
    let locks = Guards::read(state)?.list.into_iter().map(|guard| guard.lock);
    Ok(locks.filter(|lock| floor.cleared.binary_search(lock).is_err()).collect())
}

/// The transaction of [`Request::ClearLock`]. A repetition does no harm, because it finds no old key.
pub(crate) fn clearing(state: &Draft<'_>, lock: &[u8]) -> Result<pb::TxnRequest, Error> {
    let keys = lock_keys(lock);
    let range_end = keys.end.expect("the prefix ends with a slash");
    let all_are_new = pb::Compare {
        key: keys.start.clone(),
        range_end: range_end.clone(),
        target: CompareTarget::Create.into(),
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::CreateRevision(TokenFloor::read(state)?.revision)),
    };
    let delete = pb::DeleteRangeRequest { key: keys.start, range_end, prev_kv: false };
    Ok(pb::TxnRequest {
        compare: vec![all_are_new],
        success: Vec::new(),
        failure: vec![pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) }],
    })
}

/// Records that the [`clearing`] of a lock takes effect with this draft.
pub(crate) fn mark_cleared(draft: &mut Draft<'_>, lock: &Bytes) -> Result<(), Error> {
    let mut floor = TokenFloor::read(draft)?;
    // This drops the locks whose guards were removed, which bounds the row.
    let guarded = Guards::read(draft)?.list.into_iter().map(|guard| guard.lock);
    let cleared: BTreeSet<_> =
        guarded.filter(|one| one == lock || floor.cleared.binary_search(one).is_ok()).collect();
    floor.cleared = cleared.into_iter().collect();
    draft.set(meta::TOKEN_FLOOR.into(), Some(floor.encode_to_vec().into()));
    Ok(())
}

/// Evaluates [`Request::ClearLock`] in a keyspace with one range.
pub(crate) fn clear(draft: &mut Draft<'_>, lock: &Bytes) -> Result<(), Error> {
    let txn = clearing(draft, lock)?;
    kv::txn::txn(draft, &txn, &|_| Ok(false))?;
    mark_cleared(draft, lock)
}

/// When a leader clears which locks. It makes *rounds* over the uncleared locks, so a lock whose range is down delays no other lock.
#[derive(Default)]
pub(crate) struct ClearingRounds {
    next_round: Option<Duration>,
    /// The rest of the current round.
    left: BTreeSet<Bytes>,
}

impl ClearingRounds {
    /// The rounds of a new leader.
    pub(crate) fn new(state: &Draft<'_>) -> Result<Self, Error> {
        let mut rounds = Self::default();
        if !uncleared_locks(state)?.is_empty() {
            rounds.restart();
        }
        Ok(rounds)
    }

    /// Begins the rounds again, because the guards or the floor have changed.
    pub(crate) fn restart(&mut self) {
        self.next_round = Some(Duration::ZERO);
        self.left.clear();
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        if self.left.is_empty() { self.next_round } else { Some(Duration::ZERO) }
    }

    fn next_lock(&mut self, now: Duration, state: &Draft<'_>) -> Result<Option<Bytes>, Error> {
        if self.left.is_empty() && self.next_round.is_some_and(|at| at <= now) {
            self.left = uncleared_locks(state)?;
            // Raft can still reject a proposal in flight, so only the applied state ends the rounds.
            let is_done = self.left.is_empty()
                && uncleared_locks(&Draft::new(state.view(), None))?.is_empty();
            self.next_round = (!is_done).then_some(now + RECHECK_AFTER);
        }
        let will_check = self.left.is_empty() || self.next_round.is_some();
        assert!(will_check, "G4: the rounds continue until all locks are cleared");
        Ok(self.left.pop_first())
    }
}

impl<E: Engine> Machine<E> {
    /// The part of [`Machine::expire`] that clears locks.
    pub(crate) fn clear_locks(&mut self, now: Duration) -> Result<Expired, Error> {
        let mut expired = Expired::default();
        let view = self.state.view();
        // A long operation must not follow a write batch of the same call, so the first one ends it.
        while expired.cleared_locks.len() < LOCKS_AT_ONCE
            && expired.write_batches.is_empty()
            && expired.long.is_none()
            && let Some(leading) = &mut self.leading
            && let Some(lock) = leading
                .keyspace
                .clearing
                .next_lock(now, &Draft::new(&view, Some(&leading.overlay)))?
        {
            match self.evaluate(now, Command::new(Caller::Node, Request::ClearLock(lock.clone()))) {
                Evaluated::Propose { write_batch, .. } => expired.write_batches.push(write_batch),
                Evaluated::Coordinate(txn) => expired.coordinated.push(*txn),
                Evaluated::Long(long) => expired.long = Some(long),
                // For example, an alarm forbids writes. The next round tries again.
                Evaluated::Refused(_) | Evaluated::Read(_) => continue,
            }
            expired.cleared_locks.push(lock);
        }
        Ok(expired)
    }
}
