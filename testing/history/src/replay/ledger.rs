//! Stores which operation has caused which commit.

use std::collections::BTreeMap;

use super::{Case, Rule, Violation};
use crate::record::{
    Call, Change, Key, LeaseId, Outcome, Put, Revision, Span, Txn, TxnStep, Value,
};

/// The cause of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    /// An operation, as an index in the history.
    Operation(usize),
    /// The expiration of a lease.
    LeaseEnd(LeaseId),
}

/// A commit that only deletes keys, with its possible causes.
#[derive(Debug)]
pub(super) struct Deletion {
    pub(super) position: usize,
    /// Operations with unknown outcomes that would have had exactly these effects.
    pub(super) candidates: Vec<usize>,
    /// The lease to which exactly these keys were attached.
    pub(super) lease: Option<LeaseId>,
}

/// The causes of all commits, and indexes to find them.
pub(super) struct Ledger<'a> {
    /// The cause of each commit.
    pub(super) owners: Vec<Option<Owner>>,
    /// The revision at which each operation took effect.
    pub(super) took_effect: Vec<Option<Revision>>,
    /// For each commit, the successful write with this revision in its header.
    pub(super) claims: Vec<Option<usize>>,
    /// The operation that puts each value.
    pub(super) by_value: BTreeMap<&'a Value, usize>,
    /// The first revision that contains each value.
    pub(super) value_at: BTreeMap<&'a Value, Revision>,
    /// Successful revocations, by the revision in their header.
    pub(super) revokes: BTreeMap<Revision, Vec<usize>>,
    /// Operations with unknown outcomes that cannot be identified by a value.
    pub(super) without_value: WithoutValue<'a>,
    pub(super) deletions: Vec<Deletion>,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(case: &mut Case<'a>) -> Self {
        let commits = case.commits().len();
        let mut ledger = Self {
            owners: vec![None; commits],
            took_effect: vec![None; case.history.operations.len()],
            claims: vec![None; commits],
            by_value: BTreeMap::new(),
            value_at: BTreeMap::new(),
            revokes: BTreeMap::new(),
            without_value: WithoutValue::default(),
            deletions: Vec::new(),
        };
        ledger.values(case);
        for index in 0..case.history.operations.len() {
            ledger.enter(case, index);
        }
        ledger
    }

    fn values(&mut self, case: &mut Case<'a>) {
        for (index, operation) in case.history.operations.iter().enumerate() {
            for put in operation.call.puts() {
                if put.ignore_value {
                    continue;
                }
                let first = *self.by_value.entry(&put.value).or_insert(index);
                if first != index {
                    let detail = format!("the value of {}", put.key.escape_ascii());
                    case.add_violation(Violation::new(Rule::ValueReused, detail), &[first, index]);
                }
            }
        }
        for commit in case.commits() {
            for event in &commit.events {
                if let Change::Put { value, .. } = &event.change {
                    self.value_at.entry(value).or_insert(commit.revision);
                }
            }
        }
    }

    fn enter(&mut self, case: &mut Case<'a>, index: usize) {
        let operation = case.operation(index);
        match (&operation.outcome, &operation.call) {
            (Outcome::Ok { revision, .. }, Call::LeaseRevoke(_)) => {
                self.revokes.entry(*revision).or_default().push(index);
            }
            (Outcome::Ok { revision, answer }, _) if answer.reports_change() => {
                self.claim(case, index, *revision);
            }
            (Outcome::Unknown, call) => self.without_value.enter(index, call),
            _ => {}
        }
    }

    fn claim(&mut self, case: &mut Case<'a>, index: usize, revision: Revision) {
        self.took_effect[index] = Some(revision);
        let Some(position) = case.position(revision) else {
            let detail = format!(
                "its header has {revision}, which is not in the history; the last one is {}",
                case.last()
            );
            case.add_violation(Violation::new(Rule::WriteLost, detail).at(revision), &[index]);
            return;
        };
        match self.claims[position] {
            None => self.claims[position] = Some(index),
            Some(other) => {
                let violation = Violation::new(Rule::RevisionShared, revision.to_string());
                case.add_violation(violation.at(revision), &[other, index]);
            }
        }
    }
}

/// Operations with unknown outcomes that can change keys without a new value: deletions, and puts that keep the
/// value. They are indexed by key and lease, so that the checker need not try all of them for each commit.
#[derive(Default)]
pub(super) struct WithoutValue<'a> {
    by_key: BTreeMap<&'a Key, Vec<usize>>,
    by_lease: BTreeMap<LeaseId, Vec<usize>>,
    /// Operations on a span of keys.
    wide: Vec<usize>,
}

impl<'a> WithoutValue<'a> {
    fn enter(&mut self, index: usize, call: &'a Call) {
        match call {
            Call::Put(put) => self.put(index, put),
            Call::Delete(delete) => self.span(index, &delete.span),
            Call::Txn(txn) => self.txn(index, txn),
            Call::LeaseRevoke(revoke) => {
                self.by_lease.entry(revoke.id).or_default().push(index);
            }
            _ => {}
        }
    }

    fn put(&mut self, index: usize, put: &'a Put) {
        if put.ignore_value {
            self.key(index, &put.key);
        }
    }

    fn span(&mut self, index: usize, span: &'a Span) {
        match span.single() {
            Some(key) => self.key(index, key),
            None if self.wide.last() != Some(&index) => self.wide.push(index),
            None => {}
        }
    }

    fn key(&mut self, index: usize, key: &'a Key) {
        let of_key = self.by_key.entry(key).or_default();
        if of_key.last() != Some(&index) {
            of_key.push(index);
        }
    }

    fn txn(&mut self, index: usize, txn: &'a Txn) {
        for step in txn.steps() {
            match step {
                TxnStep::Put(put) => self.put(index, put),
                TxnStep::Get(_) => {}
                TxnStep::Delete(delete) => self.span(index, &delete.span),
                TxnStep::Txn(inner) => self.txn(index, inner),
            }
        }
    }

    /// All operations that may have changed this key, which was attached to `lease`. An operation may occur twice.
    pub(super) fn about(
        &self,
        key: &Key,
        lease: Option<LeaseId>,
    ) -> impl Iterator<Item = usize> + use<'_, 'a> {
        let of_key = self.by_key.get(key).into_iter().flatten();
        let of_lease = lease.and_then(|lease| self.by_lease.get(&lease)).into_iter().flatten();
        of_key.chain(of_lease).chain(&self.wide).copied()
    }
}
