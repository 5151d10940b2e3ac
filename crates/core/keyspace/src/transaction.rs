//! Transactions that a function defines, for programs that keep their own records in a keyspace.
//!
//! The function reads the newest keys, including the proposals in flight, and all its changes receive one revision. So
//! clients can read and watch the records like any other keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::Values;
use mvcc::engine::Engine;
use mvcc::{KeySpan, Revision, View};

use crate::error::Error;
use crate::keyspace::auth::{self, Administrators};
use crate::kv::draft::Draft;
use crate::limits::Limits;
use crate::machine::Machine;
use crate::request::Command;

/// The keys of a keyspace during one transaction. All methods fail if the state cannot be read.
pub struct Transaction<'a> {
    draft: Draft<'a>,
    /// The last value of each written key. A revision changes a key at most once, so the draft receives them at the end.
    written: BTreeMap<Bytes, Option<Bytes>>,
}

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl<'a> Transaction<'a> {
    fn new(draft: Draft<'a>) -> Self {
        Self { draft, written: BTreeMap::new() }
    }

    /// Fails if the write batch becomes too large.
    fn finish(self) -> Result<Draft<'a>, Error> {
        let Self { mut draft, written } = self;
        for (key, value) in written {
            match (draft.latest(&key, Values::Read)?, value) {
                (Some(previous), Some(value)) if previous.value() == value => {}
                (previous, Some(value)) => draft.put(&key, previous.as_ref(), &value, None)?,
                (Some(previous), None) => draft.delete(key, previous.lease),
                (None, None) => {}
            }
        }
        Ok(draft)
    }

    /// The revision before the transaction.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.draft.base()
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.written.get(key) {
            Some(value) => Ok(value.clone()),
            None => Ok(self.draft.latest(key, Values::Read)?.map(|record| record.value())),
        }
    }

    /// The first `limit` keys of a span with their values, in order.
    pub fn scan(&self, span: &KeySpan, limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let written =
            self.written.range(span.start.clone()..).take_while(|(key, _)| span.contains(key));
        let mut found = BTreeMap::new();
        for record in self
            .draft
            .scan(span, self.draft.revision(), Values::Read)?
            .take(limit.saturating_add(written.clone().count()))
        {
            let record = record?;
            found.insert(record.key(), Some(record.value()));
        }
        found.extend(written.map(|(key, value)| (key.clone(), value.clone())));
        Ok(found.into_iter().filter_map(|(key, value)| Some((key, value?))).take(limit).collect())
    }

    /// Writes a key. It keeps its version if it had this value before the transaction.
    pub fn put(&mut self, key: &Bytes, value: &[u8]) -> Result<(), Error> {
        self.written.insert(key.clone(), Some(Bytes::copy_from_slice(value)));
        Ok(())
    }

    /// Deletes a key, if it exists.
    pub fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        self.written.insert(Bytes::copy_from_slice(key), None);
        Ok(())
    }

    /// Replaces all users of this keyspace by the administrators of another one.
    pub fn set_users(&mut self, administrators: &Administrators) -> Result<(), Error> {
        auth::replace_users(&mut self.draft, administrators)
    }
}

impl<E: Engine> Machine<E> {
    /// Runs a transaction on the leader, if the caller of `command` has the permission for its request. Returns the
    /// result of `change`, and the write batch if it has changed anything. The rules for [`Machine::evaluate`] apply.
    ///
    /// # Errors
    /// That of `change`, of the permission, or [`Error::NotLeader`]. The transaction has no effect then.
    pub fn transact<T>(
        &mut self,
        command: &Command,
        change: impl FnOnce(&mut Transaction<'_>) -> Result<T, Error>,
    ) -> Result<(T, Option<Bytes>), Error> {
        let (view, limits) = (self.state.view(), &self.config.limits);
        let leading = self.leading.as_mut().ok_or(Error::NotLeader)?;
        leading.keyspace.checks.authorize(&Draft::new(&view, Some(&leading.overlay)), command)?;
        if leading.overlay.len() >= limits.max_proposals_in_flight {
            return Err(Error::TooManyRequests);
        }
        // A client can divide a write that exceeds a small limit, but a change of the members cannot be divided.
        let write_batch_bytes_max = limits.write_batch_bytes_max.max(8 << 10);
        let limits = Limits { write_batch_bytes_max, ..*limits };
        let mut transaction = Transaction::new(leading.draft(&view, &limits));
        let result = change(&mut transaction)?;
        let draft = transaction.finish()?;
        let write_batch = (!draft.is_clean()).then(|| draft.finish(leading.term)).transpose()?;
        Ok((result, write_batch.map(|write_batch| leading.propose(write_batch))))
    }
}

/// Runs a transaction without a leader and without a limit for its size. Returns the write batch for an entry of `term`
/// that directly follows `view`.
///
/// # Errors
/// That of `change`.
pub fn transact_alone(
    view: &View,
    term: u64,
    change: impl FnOnce(&mut Transaction<'_>) -> Result<(), Error>,
) -> Result<Bytes, Error> {
    let limits = Limits { write_batch_bytes_max: usize::MAX, ..Limits::default() };
    let draft = Draft::new(view, None).writing_at(view.revision().next(), &limits);
    let mut transaction = Transaction::new(draft);
    change(&mut transaction)?;
    Ok(transaction.finish()?.finish(term)?.encode())
}
