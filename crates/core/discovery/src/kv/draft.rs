//! Evaluates the operations of a transaction on the keys that were read for it.

use std::collections::{BTreeMap, BTreeSet};

use proto::etcdserverpb as pb;

use super::{Entry, Holder, MISSING, Operation, Refusal, Verb};
use crate::ops::{self, Span};
use crate::records::{Lock, Session, to_json};
use crate::{layout, sessions};

/// What a transaction has read.
#[derive(Default)]
pub(super) struct Inputs {
    pub(super) entries: BTreeMap<String, Entry>,
    pub(super) sessions: BTreeMap<String, Session>,
    /// The entries whose lock-delay is running.
    pub(super) delayed: BTreeSet<String>,
    /// The entries whose lock names a session.
    pub(super) locked: BTreeSet<String>,
}

/// The entries after some operations.
pub(super) struct Draft<'a> {
    inputs: &'a Inputs,
    /// `None` is a deletion. These come after the deletions of trees.
    changed: BTreeMap<String, Option<Entry>>,
    deleted_trees: BTreeSet<String>,
}

fn unmet<T>(reason: String) -> Result<T, Refusal> {
    Err(Refusal::Unmet(reason))
}

impl<'a> Draft<'a> {
    pub(super) fn new(inputs: &'a Inputs) -> Self {
        Self { inputs, changed: BTreeMap::new(), deleted_trees: BTreeSet::new() }
    }

    fn is_in_deleted_tree(&self, key: &str) -> bool {
        self.deleted_trees.iter().any(|tree| key.starts_with(tree))
    }

    fn get(&self, key: &str) -> Option<&Entry> {
        match self.changed.get(key) {
            Some(changed) => changed.as_ref(),
            None if self.is_in_deleted_tree(key) => None,
            None => self.inputs.entries.get(key),
        }
    }

    /// The entries with a prefix. `stored` are those before the transaction.
    pub(super) fn tree(&self, prefix: &str, mut stored: Vec<Entry>) -> Vec<Entry> {
        stored.retain(|one| {
            !self.changed.contains_key(&one.key) && !self.is_in_deleted_tree(&one.key)
        });
        stored.extend(
            self.changed.values().flatten().filter(|one| one.key.starts_with(prefix)).cloned(),
        );
        stored.sort_by(|a, b| a.key.cmp(&b.key));
        stored
    }

    /// Applies an operation, and returns the entry for its result. The texts of the refusals are those of Consul.
    pub(super) fn apply(&mut self, operation: &Operation) -> Result<Option<Entry>, Refusal> {
        let Operation { key, session, index, .. } = operation;
        let old = self.get(key).cloned();
        // An entry that this transaction has written has no index that a client could know.
        let current = old.as_ref().map_or(Some(0), |old| old.indexes.modify);
        let has_index = current.is_some_and(|current| current.cast_unsigned() == *index);
        match (operation.verb, old) {
            (Verb::Cas, _) if !has_index => {
                unmet(format!("failed to set key {key:?}, index is stale"))
            }
            (Verb::Set | Verb::Cas, old) => {
                Ok(self.set(operation, old.and_then(|old| old.holder), 0))
            }
            (Verb::Lock | Verb::Unlock, _) if session.is_empty() => {
                Err(Refusal::Wrong("missing session".to_owned()))
            }
            (Verb::Lock, old) => self.lock(operation, old.unwrap_or_default()),
            (Verb::Unlock, Some(old)) if old.session() == Some(session) => {
                Ok(self.set(operation, None, old.lock_index))
            }
            (Verb::Unlock, _) => unmet(format!(
                "failed to unlock key {key:?}, lock isn't held, or is held by another session"
            )),
            (Verb::DeleteCas, Some(_)) if !has_index => {
                unmet(format!("failed to delete key {key:?}, index is stale"))
            }
            (Verb::Delete | Verb::DeleteCas, _) => {
                self.changed.insert(key.clone(), None);
                Ok(None)
            }
            (Verb::DeleteTree, _) => {
                self.changed.retain(|changed, _| !changed.starts_with(key));
                self.deleted_trees.retain(|tree| !tree.starts_with(key));
                if !self.is_in_deleted_tree(key) {
                    self.deleted_trees.insert(key.clone());
                }
                Ok(None)
            }
            (Verb::Get, None) => unmet(format!("key {key:?} doesn't exist")),
            (Verb::GetOrEmpty, None) => {
                Ok(Some(Entry { key: key.clone(), indexes: MISSING, ..Entry::default() }))
            }
            (Verb::CheckIndex, None) => {
                unmet(format!("failed to check index, key {key:?} doesn't exist"))
            }
            (Verb::CheckIndex, _) if !has_index => unmet(format!(
                "failed index check for key {key:?}, current modify index {} != {index}",
                current.unwrap_or_default()
            )),
            (Verb::CheckSession, None) => {
                unmet(format!("failed to check session, key {key:?} doesn't exist"))
            }
            (Verb::CheckSession, Some(old)) if old.session().unwrap_or_default() != session => {
                let held = old.session().unwrap_or_default();
                unmet(format!(
                    "failed session check for key {key:?}, current session {held:?} != {session:?}"
                ))
            }
            (Verb::Get | Verb::GetOrEmpty | Verb::CheckIndex | Verb::CheckSession, old) => Ok(old),
            (Verb::CheckNotExists, Some(_)) => unmet(format!("key {key:?} exists")),
            (Verb::CheckNotExists | Verb::GetTree, _) => Ok(None),
        }
    }

    fn lock(&mut self, operation: &Operation, old: Entry) -> Result<Option<Entry>, Refusal> {
        let Operation { key, session: id, .. } = operation;
        if self.inputs.delayed.contains(key) {
            return unmet(format!("failed to lock key {key:?} due to lock delay"));
        }
        sessions::check_id(id).map_err(|error| Refusal::Wrong(error.message))?;
        let Some(&Session { behavior, lock_delay, .. }) = self.inputs.sessions.get(id) else {
            return Err(Refusal::Wrong(format!("invalid session {id:?}")));
        };
        let lock_index = match old.session() {
            None => old.lock_index.saturating_add(1),
            Some(holder) if holder == id => old.lock_index,
            Some(_) => return unmet(format!("failed to lock key {key:?}, lock is already held")),
        };
        Ok(self.set(operation, Some(Holder { id: id.clone(), behavior, lock_delay }), lock_index))
    }

    /// An equal entry is not written, so that its index stays.
    fn set(
        &mut self,
        operation: &Operation,
        holder: Option<Holder>,
        lock_index: u64,
    ) -> Option<Entry> {
        let Operation { key, value, flags, .. } = operation.clone();
        // A key that is deleted and written in one transaction is only written, and so keeps the index of its creation.
        let old = self.get(&key);
        let indexes =
            old.or(self.inputs.entries.get(&key)).map(|old| old.indexes).unwrap_or_default();
        let mut new = Entry { holder, flags, lock_index, key, value, indexes };
        if old != Some(&new) {
            new.indexes.modify = None;
            self.changed.insert(new.key.clone(), Some(new.clone()));
        }
        Some(new)
    }

    /// Whether [`Draft::writes`] touches this entry.
    pub(super) fn is_written(&self, key: &str) -> bool {
        self.changed.contains_key(key) || self.is_in_deleted_tree(key)
    }

    /// Whether a session gets an entry that it has not held before.
    pub(super) fn adds_lock(&self) -> bool {
        let mut written = self.changed.values().flatten();
        written.any(|new| new.holder.is_some() && new.session() != self.stored_session(&new.key))
    }

    fn stored_session(&self, key: &str) -> Option<&str> {
        self.inputs.entries.get(key)?.session()
    }

    /// The operations that store the draft.
    pub(super) fn writes(&self) -> Vec<pb::RequestOp> {
        let mut writes = Vec::new();
        // A transaction of etcd may not delete a key that it writes. So the deletion of a tree leaves those out.
        for tree in &self.deleted_trees {
            let mut rest = Span::prefix(layout::entry(tree));
            for kept in self.changed.values().flatten().filter(|kept| kept.key.starts_with(tree)) {
                let end = layout::entry(&kept.key);
                let key = std::mem::replace(&mut rest.key, ops::successor(&end));
                if key < end {
                    writes.push(ops::delete(Span { key, end }));
                }
            }
            writes.push(ops::delete(rest));
        }
        for (key, new) in &self.changed {
            let Some(new) = new else {
                writes.push(ops::delete(Span::key(layout::entry(key))));
                continue;
            };
            writes.push(ops::put(layout::entry(key), new.encode(), None));
            if new.session() != self.stored_session(key) {
                writes.push(match new.session() {
                    Some(id) => {
                        ops::put(layout::lock(key), to_json(&Lock::Session(id.into())), None)
                    }
                    None => ops::delete(Span::key(layout::lock(key))),
                });
            }
        }
        writes
    }
}
