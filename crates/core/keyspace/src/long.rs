//! Processes long-running requests and large write batches on another thread.
//!
//! A request may read a million keys, and a write batch may name thousands. The thread that drives a state machine also
//! drives other ones, which must not wait:
//!
//! ```text
//!     evaluate ---> Long ---> begin_long ---> worker thread ---> end_long ---> Propose, Read, ..
//!     is_long  -------------> begin_apply --> worker thread ---> end_apply ---> Applied
//! ```
//!
//! The evaluation of a long-running request only sees the applied state. So it starts when no proposals are in flight,
//! and the leader evaluates nothing else until its write batch is applied. Only requests to this state machine wait.
//! Its keys are not added to the overlay, because no other request reads the overlay meanwhile.
//!
//! An evaluation ends with the leadership. If only its client no longer waits, it may still read the state twice. So a
//! deletion of any size completes, but a request that reads the same keys thousands of times does not.
//!
//! A large write batch is inserted into memory while readers continue, and then published in one step
//! ([`mvcc::Inserter`]). No other entry is applied meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{Inserted, LeaseId, Monitor};

use crate::admission::Refusal;
use crate::evaluate::{Evaluated, Evaluation, Outcome};
use crate::guards::LockHolders;
use crate::keyspace::{Checks, LeaseFacts};
use crate::kv::write_batch::{self, MalformedWriteBatch, WriteBatch};
use crate::machine::{Applied, Machine, add_journal, batch_of};
use crate::request::Command;
use crate::split::Scope;
use crate::times::Recorder;

/// An operation that needs more than [`Limits::rows_at_once`](crate::Limits::rows_at_once) or
/// [`Limits::bytes_at_once`](crate::Limits::bytes_at_once). It has not changed anything yet.
#[derive(Clone, Debug, PartialEq)]
pub enum Long {
    /// A request. It has passed no check: the operation admits it like any other evaluation.
    Request(Box<Command>),
    /// The revocation of an expired lease.
    End(LeaseId),
}

/// How much an evaluation has read, and how much it may.
struct Allowance {
    read_bytes: AtomicU64,
    bytes_max: AtomicU64,
}

impl Monitor for Allowance {
    fn visit(&self, bytes: usize) -> bool {
        self.read_bytes.fetch_add(bytes as u64, Relaxed) < self.bytes_max.load(Relaxed)
    }
}

/// The leader's handle for its latest evaluation. Dropping it ends the evaluation.
pub(crate) struct Running(Arc<Allowance>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.bytes_max.store(0, Relaxed);
    }
}

/// The result of the evaluation.
pub struct LongDone {
    long: Long,
    term: u64,
    result: Result<Outcome, Refusal>,
    /// The encoding of the write batch, if there is one.
    encoded: Bytes,
    /// The lock holders that the evaluation has found. Searching for them may be what has taken long, so the leader must keep them.
    lock_holders: LockHolders,
}

/// A write batch that was inserted into the memtable, with the term of its entry and what it has changed.
pub struct InsertionDone(Result<(Inserted, u64, Applied), MalformedWriteBatch>);

impl LongDone {
    /// Whether the operation is the revocation of an expired lease.
    #[must_use]
    pub fn ends_lease(&self) -> bool {
        matches!(self.long, Long::End(_))
    }
}

impl<E: Engine> Machine<E> {
    /// Starts a long-running operation. Call the returned function on any thread; its time depends on the number of rows.
    /// The caller must not evaluate anything else until [`Machine::end_long`] and, if that returns a proposal, until the
    /// proposal is applied. The quota is checked against the last [observed size](Machine::observe_size).
    ///
    /// # Panics
    /// If this member is not the leader, or if proposals are in flight.
    pub fn begin_long(
        &mut self,
        now: Duration,
        long: Long,
    ) -> impl FnOnce() -> LongDone + Send + use<E> {
        let scope = match &long {
            Long::Request(command) => self.scope(&command.request),
            Long::End(_) => Scope::Local,
        };
        let leading = self.leading.as_mut().expect("only a leader evaluates");
        assert_eq!(leading.overlay.len(), 0, "a long-running operation runs alone");
        let facts = match &long {
            Long::Request(command) => leading.keyspace.facts(now, now, &command.request),
            Long::End(_) => LeaseFacts::default(),
        };
        let allowance = Arc::new(Allowance { read_bytes: 0.into(), bytes_max: u64::MAX.into() });
        leading.long = Some(Running(Arc::clone(&allowance)));
        let view = self.state.view().monitored(allowance);
        let (config, size_bytes) = (self.config.clone(), self.size_bytes);
        let (term, revision) = (leading.term, leading.next_revision(&view));
        let stamp = leading.clock.read(&self.time_source, now);
        let lock_holders = leading.keyspace.checks.lock_holders.clone();
        move || {
            let mut checks = Checks::default();
            checks.lock_holders = lock_holders;
            let (view, config, overlay, budget) = (&view, &config, None, None);
            let evaluation = Evaluation {
                view,
                scope: &scope,
                overlay,
                budget,
                term,
                revision,
                config,
                size_bytes,
                stamp,
            };
            let result = match &long {
                Long::End(id) => evaluation.expiry(*id),
                Long::Request(command) => evaluation.request(command, &mut checks, &facts),
            };
            let write_batch = result.as_ref().ok().and_then(|outcome| outcome.write_batch.as_ref());
            let encoded = write_batch.map(WriteBatch::encode).unwrap_or_default();
            LongDone { long, term, result, encoded, lock_holders: checks.lock_holders }
        }
    }

    /// The client of the long-running operation no longer waits. The operation fails when it has read twice `state_bytes`,
    /// which is the size of the state's rows and memtables.
    pub fn abandon_long(&mut self, state_bytes: u64) {
        if let Some(Running(allowance)) =
            self.leading.as_ref().and_then(|leading| leading.long.as_ref())
        {
            allowance.bytes_max.store(state_bytes.saturating_mul(2), Relaxed);
        }
    }

    /// Makes the long-running operation fail at the next row that it reads. The caller must ignore its result.
    pub fn interrupt_long(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.long = None;
        }
    }

    /// Completes a long-running operation. Returns [`Evaluated::Long`] if this member is no longer the leader of the
    /// same term; then nothing has changed.
    ///
    /// # Panics
    /// If other proposals are in flight.
    pub fn end_long(&mut self, now: Duration, done: LongDone) -> Evaluated {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == done.term)
        else {
            return Evaluated::Long(done.long);
        };
        match (&done.long, &done.result) {
            (Long::End(id), Err(Refusal::NoFreeSpaceForDeletion(_))) => {
                leading.keyspace.check_at(*id, now + crate::kv::tombstones::RETRY_EXPIRY_AFTER);
            }
            (Long::End(id), Err(_)) => leading.keyspace.postpone(now, *id),
            _ => {}
        }
        leading.keyspace.checks.lock_holders = done.lock_holders;
        leading.conclude(now, &mut self.role, done.result, |overlay, write_batch| {
            overlay.push_alone(write_batch, done.encoded.clone());
            done.encoded
        })
    }

    /// Whether a write batch is so large that it must be applied on another thread.
    #[must_use]
    pub fn is_long(&self, write_batch: &Bytes) -> bool {
        write_batch::is_longer(write_batch, self.config.limits.rows_at_once)
    }

    /// Starts to apply a large write batch. See [`Machine::apply_with`] for the arguments. Call the returned function on
    /// any thread, and do not apply other entries until [`Machine::end_apply`].
    ///
    /// # Panics
    /// If another entry is being applied.
    pub fn begin_apply(
        &mut self,
        index: u64,
        term: u64,
        write_batch: Bytes,
        row: Option<(Bytes, Option<Bytes>)>,
    ) -> impl FnOnce() -> InsertionDone + Send + use<E> {
        let numbering = self.numbering(index, term);
        let (inserter, decoded) = (self.state.inserter(), self.take_decoded(term, &write_batch));
        move || {
            let batch = batch_of(
                (index, term),
                &write_batch,
                decoded,
                row,
                (inserter.view().revision(), numbering),
                || inserter.view().clone(),
            );
            InsertionDone(batch.and_then(|(mut batch, applied)| {
                let view = inserter.view();
                Recorder::default()
                    .record(&mut batch, applied.time_ms, view.revision(), || view.clone())?;
                add_journal(&mut batch, &applied, || view.clone())?;
                Ok((inserter.insert(batch), term, applied))
            }))
        }
    }

    /// Publishes an entry that was applied on another thread. Returns `None` if the state was replaced meanwhile.
    ///
    /// # Errors
    /// See [`Machine::apply`].
    ///
    /// # Panics
    /// See [`Machine::apply`].
    pub fn end_apply(
        &mut self,
        now: Duration,
        done: InsertionDone,
    ) -> Result<Option<Applied>, MalformedWriteBatch> {
        let (inserted, term, applied) = done.0?;
        if !self.state.inserted(inserted) {
            return Ok(None);
        }
        self.timeline = applied.timeline.or(self.timeline);
        if applied.is_proposal() {
            self.entry_applied(now, term, &applied);
        }
        Ok(Some(applied))
    }
}
