//! Decides whether the guards permit the writes of one request (G2, G3).
//!
//! The steps are the same in one range and in many:
//!
//! 1. [`Fence::of`] finds the guards that the request may touch, in any branch. It pairs their locks with its tokens. Each pair is a [`Claim`].
//! 2. Each range with keys of such a lock [examines](super::LockHolders::examine) the claims.
//! 3. [`Fence::check`] takes their [`ClaimResults`], and the operations that the compares have chosen.
//!
//! A request without a token has no claims, so its refusal needs no range of the lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{KeySpan, Revision, shown_key};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use proto::quorate::v1::Guard;

use super::floor::TokenFloor;
use super::{FENCING_TOKENS_MAX, Guards, is_below_lock, lock_keys};
use crate::error::Error;
use crate::kv::budget::spend_bytes;
use crate::kv::draft::Draft;
use crate::kv::txn;
use crate::request::{Command, Request};
use crate::split::{Item, visit};

/// What it costs to match one guard with one compare or operation. A transaction can multiply their numbers.
const MATCH_BYTES: usize = 256;

/// What a fence needs from the first range of its keyspace.
#[derive(Debug, PartialEq)]
pub(crate) struct FenceRules {
    guards: Guards,
    floor: Revision,
}

impl FenceRules {
    pub(crate) fn read(state: &Draft<'_>) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            guards: Guards::read(state)?,
            floor: TokenFloor::read(state)?.revision(),
        }))
    }

    fn guards_of(&self, keys: WrittenKeys<'_>) -> &[Guard] {
        &self.guards.list[self.guards.overlapping(keys.key, keys.range_end)]
    }
}

/// The statement of a client that a token is the current one of a lock.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Claim {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) lock: Bytes,
    #[prost(int64, tag = "2")]
    pub(super) token: i64,
}

impl Claim {
    /// The keys that decide on it.
    pub(crate) fn keys(&self) -> KeySpan {
        lock_keys(&self.lock)
    }
}

/// What some ranges say about the claims of a fence. A claim holds if one range has its key, and none has an older one.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ClaimResults {
    /// By position. A claim is missing if these ranges have neither.
    #[prost(btree_map = "uint32, bool", tag = "1")]
    holds: BTreeMap<u32, bool>,
}

impl ClaimResults {
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn add(&mut self, position: u32, holds: bool) {
        // broken TrustsOldestKeyOfOneRange: if !holds { return; }
        *self.holds.entry(position).or_insert(true) &= holds;
    }

    /// Adds the results of another range.
    pub(crate) fn add_all(&mut self, other: &Self) {
        for (&position, &holds) in &other.holds {
            self.add(position, holds);
        }
    }
}

/// The keys of a put or a deletion.
#[derive(Clone, Copy)]
struct WrittenKeys<'a> {
    key: &'a [u8],
    range_end: &'a [u8],
}

impl<'a> WrittenKeys<'a> {
    fn of_operation(operation: &'a Op) -> Option<Self> {
        match operation {
            Op::RequestPut(put) => Some(Self { key: &put.key, range_end: &[] }),
            Op::RequestDeleteRange(delete) => {
                Some(Self { key: &delete.key, range_end: &delete.range_end })
            }
            Op::RequestRange(_) | Op::RequestTxn(_) => None,
        }
    }

    fn of_request(request: &'a Request) -> Option<Self> {
        match request {
            Request::Put(put) => Some(Self { key: &put.key, range_end: &[] }),
            Request::DeleteRange(delete) => {
                Some(Self { key: &delete.key, range_end: &delete.range_end })
            }
            _ => None,
        }
    }
}

/// The token in a compare like that of etcd's `Mutex.IsOwner`. Whether the compare holds does not matter.
fn token_in(compare: &pb::Compare, lock: &[u8]) -> Option<i64> {
    let Some(TargetUnion::CreateRevision(token @ 1..)) = compare.target_union else { return None };
    let names_token = compare.target == CompareTarget::Create as i32
        && compare.result == CompareResult::Equal as i32
        && compare.range_end.is_empty()
        && is_below_lock(&compare.key, lock);
    names_token.then_some(token)
}

/// The guards that one request must pass, and the claims with which it tries.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Fence {
    rules: Arc<FenceRules>,
    claims: Vec<Claim>,
}

impl Fence {
    /// Returns `None` if no branch of the request writes a guarded key.
    pub(crate) fn of(rules: &Arc<FenceRules>, command: &Command) -> Result<Option<Self>, Error> {
        if rules.guards.list.is_empty() {
            return Ok(None);
        }
        let mut operations = Vec::new();
        let mut compares = Vec::new();
        if let Request::Txn(txn) = &command.request {
            visit(txn, &mut |item| match item {
                Item::Compare(compare) => compares.push(compare),
                Item::Operation(operation) => {
                    operations.extend(WrittenKeys::of_operation(operation))
                }
            });
        }
        let mut locks = BTreeSet::new();
        for keys in operations.into_iter().chain(WrittenKeys::of_request(&command.request)) {
            let guards = rules.guards_of(keys);
            spend_bytes(MATCH_BYTES * guards.len())?;
            locks.extend(guards.iter().map(|guard| &guard.lock));
        }
        if locks.is_empty() {
            return Ok(None);
        }

        let mut claims = Vec::new();
        for lock in locks {
            spend_bytes(MATCH_BYTES * compares.len())?;
            let compared: BTreeSet<_> =
                compares.iter().filter_map(|compare| token_in(compare, lock)).collect();
            if compared.len() > FENCING_TOKENS_MAX {
                return Err(Error::FencingTokensInvalid);
            }
            let sent =
                command.fencing_tokens.as_slice().iter().filter(|token| !compared.contains(token));
            claims.extend(sent.chain(&compared).map(|&token| Claim { lock: lock.clone(), token }));
        }
        assert!(claims.iter().all(|claim| claim.token > 0), "G1: a token is a revision");
        Ok(Some(Self { rules: Arc::clone(rules), claims }))
    }

    /// The claims with their positions.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (u32, &Claim)> {
        (0..).zip(&self.claims)
    }

    /// Refuses the request unless the guards permit all operations that are `running`.
    pub(crate) fn check<'a>(
        &self,
        results: &ClaimResults,
        running: impl IntoIterator<Item = &'a Op>,
    ) -> Result<(), Error> {
        self.check_keys(results, running.into_iter().filter_map(WrittenKeys::of_operation))
    }

    /// Like [`Fence::check`], in a range that has all keys of the request.
    pub(crate) fn check_in(
        &self,
        state: &Draft<'_>,
        results: &ClaimResults,
        request: &Request,
    ) -> Result<(), Error> {
        match request {
            Request::Txn(txn) => self.check(results, txn::running_operations(state, txn)?),
            _ => self.check_keys(results, WrittenKeys::of_request(request)),
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn check_keys<'a>(
        &self,
        results: &ClaimResults,
        written: impl IntoIterator<Item = WrittenKeys<'a>>,
    ) -> Result<(), Error> {
        let floor = self.rules.floor.0;
        // broken RevivesOldTokens: let floor = 0;
        let mut held = BTreeSet::new();
        for (position, claim) in self.claims() {
            if results.holds.get(&position) == Some(&true) && claim.token > floor {
                held.insert(&claim.lock);
            }
        }
        // The coordinator has no budget for this. So each guard is checked once, however many deletions overlap it.
        let guards = &self.rules.guards;
        let mut overlaps: Vec<_> =
            written.into_iter().map(|keys| guards.overlapping(keys.key, keys.range_end)).collect();
        overlaps.sort_unstable_by_key(|positions| positions.start);
        let mut checked_end = 0;
        for positions in overlaps {
            for guard in guards.list[..positions.end].iter().skip(positions.start.max(checked_end))
            {
                if !held.contains(&guard.lock) {
                    return Err(self.refusal(guard));
                }
            }
            checked_end = checked_end.max(positions.end);
        }
        Ok(())
    }

    /// The text leaves out the current token, so that no client takes it from there and tries again.
    fn refusal(&self, Guard { prefix, lock }: &Guard) -> Error {
        let tokens = self.claims.iter().filter(|claim| claim.lock == lock).map(|claim| claim.token);
        let reason = match tokens.max() {
            None => {
                "the write has no fencing token: acquire the lock, for example with `quorate lock`"
                    .to_owned()
            }
            Some(token) if token <= self.rules.floor.0 => {
                format!(
                    "the fencing token {token} precedes a restore or a recovery: acquire the lock again"
                )
            }
            Some(token) => format!(
                "the fencing token {token} is not that of its holder: acquire the lock again"
            ),
        };
        Error::Fenced(format!(
            "{} is guarded by the lock {}, and {reason}",
            shown_key(prefix),
            shown_key(lock)
        ))
    }
}
