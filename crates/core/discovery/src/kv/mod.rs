//! The key-value store with its locks and transactions.
//!
//! An operation of Consul sees the effects of the earlier ones in its transaction, and a write depends on the old entry. etcd's
//! transactions cannot express that. So this module uses optimistic concurrency control: it reads the keys, evaluates the operations
//! (`draft`), and writes the result if the keys are unchanged. The most frequent writes need only one round: see [`write()`].

mod draft;
mod entry;
mod fit;

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::CompareResult;
use proto::mvccpb::KeyValue;

use self::draft::{Draft, Inputs};
pub use self::entry::{Entry, Holder};
use crate::host::ATTEMPTS_MAX;
use crate::layout::{self, Stored};
use crate::ops::{self, Span};
use crate::records::{Indexes, Lock, Session, from_json, to_json};
use crate::{Consistency, Error, ErrorKind, Host};

/// The indexes that `get-or-empty` returns for a missing entry.
const MISSING: Indexes = Indexes { create: Some(0), modify: Some(0) };

/// What an operation does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verb {
    /// Writes the value and the flags. Locks are advisory, so the holder stays.
    Set,
    /// Like `Set`, if the entry has the index, or with 0 if it is missing.
    Cas,
    /// Like `Set`, and acquires the entry for the session.
    Lock,
    /// Like `Set`, and releases the entry, if the session holds it.
    Unlock,
    /// Deletes the entry.
    Delete,
    /// Deletes the entry if it has the index.
    DeleteCas,
    /// Deletes all entries whose keys begin with the key.
    DeleteTree,
    /// Reads an entry that must exist.
    #[default]
    Get,
    /// Reads an entry, which has no value if it is missing.
    GetOrEmpty,
    /// Reads all entries whose keys begin with the key.
    GetTree,
    /// Requires that the entry has the index.
    CheckIndex,
    /// Requires that the session holds the entry.
    CheckSession,
    /// Requires that the entry is missing.
    CheckNotExists,
}

impl Verb {
    /// Whether it may change an entry.
    #[must_use]
    pub fn is_write(self) -> bool {
        use Verb::{Cas, Delete, DeleteCas, DeleteTree, Lock, Set, Unlock};
        matches!(self, Set | Cas | Lock | Unlock | Delete | DeleteCas | DeleteTree)
    }

    /// Whether its result is one entry with its value.
    fn returns_value(self) -> bool {
        matches!(self, Verb::Get | Verb::GetOrEmpty)
    }
}

/// One step of a transaction. Its verb tells which fields it uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operation {
    /// What it does.
    pub verb: Verb,
    /// The key or prefix.
    pub key: String,
    /// The new value.
    pub value: Bytes,
    /// The new flags.
    pub flags: u64,
    /// The expected `ModifyIndex`.
    pub index: u64,
    /// The id of a session.
    pub session: String,
}

impl Operation {
    fn span(&self) -> Span {
        match self.verb {
            Verb::GetTree | Verb::DeleteTree => Span::prefix(layout::entry(&self.key)),
            _ => Span::key(layout::entry(&self.key)),
        }
    }
}

/// Why an operation prevents its transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Its condition does not hold.
    Unmet(String),
    /// It is invalid, for example because its session has ended.
    Wrong(String),
}

/// The entries that the operations of a transaction return, or the positions and reasons of those that have prevented it.
pub type Outcome = Result<Vec<Entry>, Vec<(usize, Refusal)>>;

/// Returns `None` if a transaction returns only a few values. Otherwise returns the span of one of its reads.
#[must_use]
pub fn large_read(operations: &[Operation]) -> Option<Span> {
    const FEW: usize = 4;
    let trees = operations.iter().filter(|operation| operation.verb == Verb::GetTree);
    let values = operations.iter().filter(|operation| operation.verb.returns_value());
    trees.chain(values.skip(FEW)).next().map(Operation::span)
}

/// Executes one write. Returns whether its condition has held.
///
/// # Errors
/// If its session is invalid, or the host fails.
pub async fn write(host: &impl Host, operation: Operation) -> Result<bool, Error> {
    if operation.verb == Verb::Set && set_unless_locked(host, &operation).await? {
        return Ok(true);
    }
    match transact(host, &[operation], Consistency::Linearizable).await? {
        Ok(_) => Ok(true),
        Err(mut refusals) => match refusals.pop() {
            Some((_, Refusal::Wrong(reason))) => Err(ErrorKind::Rejected.because(reason)),
            _ => Ok(false),
        },
    }
}

/// Writes an entry without reading it first, unless it has this value already. Returns false if a session may hold it.
#[cfg_attr(feature = "broken", broken::variants)]
async fn set_unless_locked(host: &impl Host, operation: &Operation) -> Result<bool, Error> {
    let key = layout::entry(&operation.key);
    let value =
        Entry { value: operation.value.clone(), flags: operation.flags, ..Entry::default() }
            .encode();
    let unless = |condition, operation| pb::TxnRequest {
        compare: vec![condition],
        success: Vec::new(),
        failure: vec![operation],
    };
    let is_equal = ops::value_is(key.clone(), CompareResult::Equal, value.clone());
    let is_locked = ops::value_is(key.clone(), CompareResult::Greater, entry::LOCKED_FROM.into());
    // broken SetDropsHolder: let is_locked = is_equal.clone();
    let put = ops::nested(unless(is_equal, ops::put(key, value, None)));
    Ok(!host.txn(unless(is_locked, put)).await?.succeeded)
}

/// Executes operations atomically. `consistency` applies if none of them is a write.
///
/// # Errors
/// If the host fails, or the keyspace may not have more locks.
pub async fn transact(
    host: &impl Host,
    operations: &[Operation],
    consistency: Consistency,
) -> Result<Outcome, Error> {
    if operations.iter().all(|operation| !operation.verb.is_write()) {
        return read_only(host, operations, consistency).await;
    }
    for _ in 0..ATTEMPTS_MAX {
        if let Some(outcome) = attempt(host, operations).await? {
            return Ok(outcome);
        }
        host.after_conflict().await;
    }
    Err(Error::contended())
}

async fn read_only(
    host: &impl Host,
    operations: &[Operation],
    consistency: Consistency,
) -> Result<Outcome, Error> {
    let reads = operations.iter().map(|operation| read(host, operations, operation, consistency));
    let response = host.txn(ops::txn(Vec::new(), reads.collect())).await?;
    let revision = ops::revision(&response);
    let mut inputs = Inputs::default();
    let mut trees = Vec::new();
    for (operation, stored) in operations.iter().zip(ops::found(response)) {
        if operation.verb == Verb::GetTree {
            check_tree_len(host, operations, stored.len())?;
            trees.push(stored);
        } else if let Some(entry) = stored.first().and_then(Entry::decode) {
            inputs.entries.insert(entry.key.clone(), entry);
        }
    }
    Ok(evaluate(&mut Draft::new(&inputs), operations, trees, revision))
}

/// The entries that each `get-tree` may return. They share one limit, because the thread of the caller decodes them.
fn tree_len_max(host: &impl Host, operations: &[Operation]) -> usize {
    let trees = operations.iter().filter(|operation| operation.verb == Verb::GetTree).count();
    host.limits().listed_keys_max / trees.max(1)
}

fn check_tree_len(host: &impl Host, operations: &[Operation], len: usize) -> Result<(), Error> {
    let max = tree_len_max(host, operations);
    if len > max {
        return Err(Error::over_limit("the number of keys in a tree", "listed_keys_max", max));
    }
    Ok(())
}

fn read(
    host: &impl Host,
    all: &[Operation],
    one: &Operation,
    consistency: Consistency,
) -> pb::RequestOp {
    let limit = i64::try_from(tree_len_max(host, all) + 1).unwrap_or(i64::MAX);
    ops::get(pb::RangeRequest { limit, ..consistency.range(one.span()) })
}

/// Returns `None` after a conflict.
async fn attempt(host: &impl Host, operations: &[Operation]) -> Result<Option<Outcome>, Error> {
    // 1. Decide on the outcome. Trees have no influence on it, because reading or deleting one cannot fail.
    let (inputs, compare) = read_inputs(host, operations).await?;
    let mut draft = Draft::new(&inputs);
    let outcome = evaluate(&mut draft, operations, Vec::new(), 0);

    // 2. A caller without the permission to write must learn that, also if nothing would change.
    let writes = operations.iter().filter(|operation| operation.verb.is_write());
    let unwritten =
        writes.filter(|operation| outcome.is_err() || !draft.is_written(&operation.key));
    let permission = ops::permission_for(unwritten.map(|one| ops::delete(one.span())).collect());
    if outcome.is_err() {
        host.txn(permission).await?;
        ensure_reconciliation(host, operations, &inputs, compare).await?;
        return Ok(Some(outcome));
    }
    if draft.adds_lock() {
        host.catch_up(0).await?;
        host.state().check_space()?;
    }

    // 3. No comparison notices a deletion in a tree. So the transaction that writes also reads the trees, before its writes.
    let trees = operations.iter().filter(|operation| operation.verb == Verb::GetTree);
    let mut success: Vec<_> = trees.map(|operation| ops::get(operation.span().range())).collect();
    check_answer(host, operations, outcome.as_deref().unwrap_or_default()).await?;
    success.extend(fit::grouped(draft.writes(), compare.len(), success.len()));
    if !permission.failure.is_empty() {
        success.push(ops::nested(permission.clone()));
        if !fit::fits(compare.len(), &success) {
            success.pop();
            host.txn(permission).await?;
        }
    }
    let response = host.txn(ops::txn(compare, success)).await?;
    if !response.succeeded {
        return Ok(None);
    }
    let revision = ops::revision(&response);
    let trees = ops::found(response).collect();
    Ok(Some(evaluate(&mut Draft::new(&inputs), operations, trees, revision)))
}

/// A session has failed to acquire an entry. This makes sure that the reconciliation releases it if its holder has ended.
async fn ensure_reconciliation(
    host: &impl Host,
    operations: &[Operation],
    inputs: &Inputs,
    compare: Vec<pb::Compare>,
) -> Result<(), Error> {
    let wanted = operations.iter().filter(|operation| operation.verb == Verb::Lock);
    let holders: BTreeMap<_, _> = wanted
        .filter_map(|one| Some((&one.key, inputs.entries.get(&one.key)?.session()?)))
        .collect();
    if holders.is_empty() {
        return Ok(());
    }
    // After a restart, no node may have the state of this keyspace.
    host.catch_up(0).await?;
    // The reconciliation only finds an entry by its lock, which is missing after a restore of the entry alone.
    let lost = holders.into_iter().filter(|(key, _)| !inputs.locked.contains(*key));
    let puts: Vec<_> = lost
        .map(|(key, id)| ops::put(layout::lock(key), to_json(&Lock::Session(id.into())), None))
        .collect();
    if !puts.is_empty() {
        host.txn(ops::txn(compare, puts)).await?;
    }
    Ok(())
}

/// The most that an entry adds to an answer. JSON escapes a byte of the key with up to six.
fn answer_bytes(key: &[u8], value: &[u8]) -> usize {
    256 + 6 * key.len() + value.len().div_ceil(3) * 4
}

/// Refuses a write whose answer would be too large, before it has an effect.
async fn check_answer(
    host: &impl Host,
    operations: &[Operation],
    results: &[Entry],
) -> Result<(), Error> {
    let max = host.limits().answer_bytes_max;
    let take = |left: usize, bytes| {
        left.checked_sub(bytes)
            .ok_or_else(|| Error::over_limit("the size of the answer", "answer_bytes_max", max))
    };
    let mut left =
        take(max, results.iter().map(|one| answer_bytes(one.key.as_bytes(), &one.value)).sum())?;
    for operation in operations.iter().filter(|operation| operation.verb == Verb::GetTree) {
        let read = read(host, operations, operation, Consistency::Linearizable);
        let response = host.txn(ops::txn(Vec::new(), vec![read])).await?;
        let stored = ops::found(response).next().unwrap_or_default();
        check_tree_len(host, operations, stored.len())?;
        left = take(left, stored.iter().map(|one| answer_bytes(&one.key, &one.value)).sum())?;
    }
    Ok(())
}

/// Reads the keys on which the outcome depends. Also returns the comparisons that hold while they are unchanged.
#[cfg_attr(feature = "broken", broken::variants)]
async fn read_inputs(
    host: &impl Host,
    operations: &[Operation],
) -> Result<(Inputs, Vec<pb::Compare>), Error> {
    let mut revisions = BTreeMap::new();
    for Operation { verb, key, session, .. } in operations {
        if !matches!(verb, Verb::Delete | Verb::DeleteTree | Verb::GetTree) {
            revisions.insert(layout::entry(key), None);
        }
        if *verb == Verb::Lock {
            revisions.extend([(layout::lock(key), None), (layout::session(session), None)]);
        }
    }
    let mut inputs = Inputs::default();
    if revisions.is_empty() {
        return Ok((inputs, Vec::new()));
    }
    let reads = revisions.keys().map(|key| ops::get(Span::key(key.clone()).range()));
    let response = host.txn(ops::txn(Vec::new(), reads.collect())).await?;
    for stored in ops::found(response).flatten() {
        revisions.insert(stored.key.clone(), Some(stored.mod_revision));
        match Stored::of(&stored.key) {
            Some(Stored::Session(id)) => {
                if let Ok(session) = Session::decode(id, &stored, host.limits()) {
                    inputs.sessions.insert(id.to_owned(), session);
                }
            }
            Some(Stored::Lock(key)) if matches!(from_json(&stored.value), Ok(Lock::Session(_))) => {
                inputs.locked.insert(key.to_owned());
            }
            Some(Stored::Lock(key)) if is_delayed(host, key, &stored).await? => {
                inputs.delayed.insert(key.to_owned());
            }
            _ => inputs.entries.extend(Entry::decode(&stored).map(|one| (one.key.clone(), one))),
        }
    }
    // broken LocksForEndedSession: revisions.retain(|key, _| !key.starts_with(layout::SESSIONS.as_bytes()));
    let compare = revisions.into_iter().map(|(key, revision)| ops::unchanged(key, revision));
    Ok((inputs, compare.collect()))
}

/// Whether a lock is a lock-delay that is still running. The reconciliation removes it only a moment after its end.
#[cfg_attr(feature = "broken", broken::variants)]
async fn is_delayed(host: &impl Host, key: &str, lock: &KeyValue) -> Result<bool, Error> {
    let Ok(Lock::Delay(delay)) = from_json(&lock.value) else { return Ok(false) };
    let revision = lock.mod_revision;
    // broken MissesNewLockDelay: let revision = 0;
    host.catch_up(revision).await?;
    // If the state has a later lock, the comparison with this one fails.
    let state = host.state();
    let seen = state.lock(key).filter(|seen| seen.revision == lock.mod_revision);
    Ok(seen.is_some_and(|seen| host.now() < seen.since + delay))
}

/// Applies all operations. `trees` has the stored keys for each `get-tree`, and written entries get the index `revision`.
fn evaluate(
    draft: &mut Draft<'_>,
    operations: &[Operation],
    trees: Vec<Vec<KeyValue>>,
    revision: i64,
) -> Outcome {
    let mut trees = trees.into_iter();
    let mut results = Vec::new();
    let mut refusals = Vec::new();
    for (position, operation) in operations.iter().enumerate() {
        match draft.apply(operation) {
            Err(refusal) => refusals.push((position, refusal)),
            Ok(_) if operation.verb == Verb::GetTree => {
                let stored = trees.next().unwrap_or_default();
                results.extend(
                    draft.tree(&operation.key, stored.iter().filter_map(Entry::decode).collect()),
                );
            }
            Ok(Some(entry)) if operation.verb.returns_value() => results.push(entry),
            Ok(Some(entry)) => results.push(Entry { value: Bytes::new(), ..entry }),
            Ok(None) => {}
        }
    }
    for entry in results.iter_mut().filter(|entry| entry.indexes != MISSING) {
        entry.indexes.resolve(revision);
    }
    if refusals.is_empty() { Ok(results) } else { Err(refusals) }
}
