//! Evaluates requests on the leader. The result is a response, or a write batch with the response for the time when it
//! is applied.
//!
//! An [`Evaluation`] takes the same steps on the leader's thread and in a long-running operation: `admission`, then the
//! execution. On the leader's thread it has a budget. If that is exhausted, the leader discards all its results, and the
//! long-running operation begins with the first step again.

use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{LeaseId, Revision, View};
use proto::etcdserverpb::AlarmType;

use crate::admission::{self, Admitted, Refusal, Usage};
use crate::error::Error;
use crate::keyspace::auth::{self, Permissions};
use crate::keyspace::{self, Checks, Executed, LeaseEvent, LeaseFacts, alarm, lease};
use crate::kv;
use crate::kv::budget::Budget;
use crate::kv::draft::Draft;
use crate::kv::overlay::Overlay;
use crate::kv::write_batch::WriteBatch;
use crate::limits::Limits;
use crate::long::Long;
use crate::machine::{Config, Leading, Machine};
use crate::request::{Command, Part, Request, Response};
use crate::split::{self, DistributedTxn, Scope};
use crate::times;

/// The result of an evaluation.
#[derive(Clone, Debug, PartialEq)]
pub enum Evaluated {
    /// The request was rejected before the state was read: it is invalid or too large, too many proposals are in
    /// flight, or this member is not the leader. Send the error immediately.
    Refused(Error),
    /// Send the response when all earlier proposals are applied, and when a leadership check that began after the
    /// evaluation has succeeded.
    Read(Box<Result<Response, Error>>),
    /// Propose the write batch now, and send the response when it is applied. The outcome may be an error: a write
    /// above the quota activates an alarm and fails.
    Propose {
        /// The payload of the log entry.
        write_batch: Bytes,
        /// The response.
        outcome: Box<Result<Response, Error>>,
    },
    /// The request needs more than [`Limits::rows_at_once`] or [`Limits::bytes_at_once`]. Nothing has changed;
    /// continue with [`Machine::begin_long`].
    Long(Long),
    /// This sequencer needs data ranges for the request. Nothing has changed; continue with its [`Coordinator`](split::Coordinator).
    Coordinate(Box<DistributedTxn>),
}

impl<E: Engine> Machine<E> {
    /// Evaluates a request on the leader, as if all proposals in flight were applied. A returned proposal is in flight
    /// from then on.
    pub fn evaluate(&mut self, now: Duration, command: impl Into<Command>) -> Evaluated {
        self.evaluate_received(now, now, command.into())
    }

    /// Like [`Machine::evaluate`], for a request that has waited since `received`. A keep-alive is in time if it was
    /// received before the lease expired.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn evaluate_received(
        &mut self,
        now: Duration,
        received: Duration,
        command: Command,
    ) -> Evaluated {
        self.assert_has_waited(&command.request);
        let view = self.state.view();
        let scope = self.scope(&command.request);
        // The cache of a data range has the users and alarms of its sequencer. Its own state has none, and would permit everything.
        let bypasses_cache = self.data_range().is_some() && matches!(scope, Scope::Local);
        // broken CachesUsersOfDataRange: let bypasses_cache = false;
        let Some(leading) = self.leading.as_mut() else {
            return Evaluated::Refused(Error::NotLeader);
        };
        let (request, limits) = (&command.request, &self.config.limits);
        let budget = Budget::new(limits);
        let listed = if matches!(request, Request::LeaseLeases(_)) {
            leading.keyspace.lease_count()
        } else {
            0
        };
        if budget.spend_rows(listed).is_err() {
            return Evaluated::Long(Long::Request(Box::new(command)));
        }
        if let Request::SetCommitWait(setting) = request {
            leading.clock.handle_setting(*setting);
        }
        let leases = leading.keyspace.facts(now, received, request);
        let evaluation = Evaluation {
            view: &view,
            scope: &scope,
            overlay: Some(&leading.overlay),
            budget: Some(&budget),
            term: leading.term,
            revision: leading.next_revision(&view),
            config: &self.config,
            size_bytes: self.size_bytes,
            stamp: leading.clock.read(&self.time_source, now),
        };
        let checks =
            if bypasses_cache { &mut Checks::default() } else { &mut leading.keyspace.checks };
        let result = evaluation.request(&command, checks, &leases);
        checks.shrink();
        self.work_bytes += budget.used_bytes();
        let is_exhausted = budget.is_exhausted();
        drop(budget);
        if is_exhausted {
            return Evaluated::Long(Long::Request(Box::new(command)));
        }
        leading.conclude(now, &mut self.role, result, Overlay::push)
    }
}

impl Permissions {
    /// Checks a request for the leader against `view`, so that a follower need not forward one that is refused anyway. If
    /// that would take long, it leaves the decision to the leader.
    ///
    /// # Errors
    /// The error that a leader with this state would return, if it is about the syntax, the size or a permission.
    pub fn screen(&mut self, view: &View, command: &Command, limits: &Limits) -> Result<(), Error> {
        let budget = Budget::new(limits);
        let permitted = self.authorize(view, command, limits);
        let Some(refusal) = permitted.err().filter(|_| !budget.is_exhausted()) else {
            return Ok(());
        };
        drop(budget);
        admission::check_form(&command.request, limits)?;
        let alarms = keyspace::alarm::active(&Draft::new(view, None))?;
        if alarms.corrupt || alarms.no_space { Ok(()) } else { Err(refusal) }
    }
}

/// What an evaluation reads. It changes nothing, so any thread can run it.
pub(crate) struct Evaluation<'a> {
    pub(crate) view: &'a View,
    pub(crate) scope: &'a Scope,
    /// `None` in a long-running operation, like the budget.
    pub(crate) overlay: Option<&'a Overlay>,
    pub(crate) budget: Option<&'a Budget>,
    pub(crate) term: u64,
    /// The revision for a write.
    pub(crate) revision: Revision,
    pub(crate) config: &'a Config,
    /// The size of the applied state.
    pub(crate) size_bytes: u64,
    /// The commit time for a write, or why there is none.
    pub(crate) stamp: Result<times::Stamp, Error>,
}

/// The result of an evaluation, before the leader acts on it.
pub(crate) struct Outcome {
    response: Result<Response, Error>,
    event: Option<LeaseEvent>,
    /// `None` if the request only reads.
    pub(crate) write_batch: Option<WriteBatch>,
}

impl Outcome {
    pub(crate) fn new(response: Result<Response, Error>, write_batch: Option<WriteBatch>) -> Self {
        Self { response, event: None, write_batch }
    }
}

impl<'a> Evaluation<'a> {
    pub(crate) fn usage(&self) -> Usage {
        Usage {
            size_bytes: self.size_bytes + self.overlay.map_or(0, Overlay::growth_bytes) as u64,
            proposals: self.overlay.map_or(0, Overlay::len),
        }
    }

    /// Admits and executes a request. The error is never [`Refusal::OverQuota`].
    pub(crate) fn request(
        &self,
        command: &Command,
        checks: &mut Checks,
        leases: &LeaseFacts,
    ) -> Result<Outcome, Refusal> {
        self.check_deletions(self.request_in_scope(command, checks, leases)?)
    }

    fn check_deletions(&self, outcome: Outcome) -> Result<Outcome, Refusal> {
        if let Some(bytes_max) = self.config.limits.deleted_key_bytes_max
            && let Some(WriteBatch { commit: Some(commit), .. }) = &outcome.write_batch
        {
            kv::tombstones::check(commit, bytes_max)?;
        }
        Ok(outcome)
    }

    fn request_in_scope(
        &self,
        command: &Command,
        checks: &mut Checks,
        leases: &LeaseFacts,
    ) -> Result<Outcome, Refusal> {
        let mut usage = self.usage();
        match self.scope {
            Scope::Local => {}
            Scope::Sequencer(_) => {
                usage.size_bytes =
                    usage.size_bytes.saturating_add(split::Totals::of(self.view)?.size_bytes)
            }
            Scope::Data(Ok(context)) => return context.evaluate(self, command, checks),
            Scope::Data(Err(error)) => return Err(Refusal::Invalid(error.clone())),
        }
        let mut draft = self.draft();
        let limits = &self.config.limits;
        let result = Admitted::new(command, &draft, checks, usage, limits).and_then(|request| {
            // A late keep-alive revokes its lease.
            if leases.is_expired {
                checks.check_alarms(&draft, false)?;
            }
            if let Scope::Sequencer(layout) = self.scope
                && let Some(work) =
                    DistributedTxn::of_request(&draft, layout, command, checks, leases, limits)?
            {
                return Err(Refusal::Elsewhere(Box::new(work)));
            }
            if let Some(fence) = checks.fence(&draft, command)? {
                let results = checks.lock_holders.examine(&draft, fence.claims())?;
                fence.check_in(&draft, &results, &command.request)?;
            }
            let (response, event) = execute(&mut draft, request, leases, limits)?;
            request.check_growth(&draft)?;
            Ok(self.finish(draft, Ok(response), event)?)
        });
        match result {
            // No client could disarm the alarm of a copy, because its calls go to the source.
            Err(Refusal::OverQuota) if matches!(command.request, Request::Replay(_)) => {
                Err(Error::NoSpace.into())
            }
            Err(Refusal::OverQuota) => Ok(self.exceed_quota()?),
            result => result,
        }
    }

    /// Revokes an expired lease.
    pub(crate) fn expiry(&self, id: LeaseId) -> Result<Outcome, Refusal> {
        let mut draft = self.draft();
        // The alarm may have come while a long revocation was waiting.
        if self.overlay.is_none() && alarm::active(&draft)?.corrupt {
            return Err(Error::Corrupt.into());
        }
        let event = keyspace::expire(&mut draft, id)?;
        self.check_deletions(self.finish(draft, Ok(Response::Stored), Some(event))?)
    }

    fn draft(&self) -> Draft<'a> {
        let draft = Draft::new(self.view, self.overlay).with_budget(self.budget);
        draft.writing_at(self.revision, &self.config.limits)
    }

    fn finish(
        &self,
        mut draft: Draft<'_>,
        response: Result<Response, Error>,
        event: Option<LeaseEvent>,
    ) -> Result<Outcome, Error> {
        if let Scope::Sequencer(_) = self.scope {
            split::end_epochs(&mut draft)?;
        }
        let mut write_batch = (!draft.is_clean()).then(|| draft.finish(self.term)).transpose()?;
        if let Some(write_batch) = &mut write_batch {
            times::stamp(write_batch, &self.stamp)?;
        }
        Ok(Outcome { response, event, write_batch })
    }

    /// Rejects a write that would exceed the quota, and activates the alarm unless it is active already.
    fn exceed_quota(&self) -> Result<Outcome, Error> {
        let mut draft = self.draft();
        alarm::activate(&mut draft, self.config.member_id, AlarmType::Nospace as i32)?;
        self.finish(draft, Err(Error::NoSpace), None)
    }
}

impl Leading {
    /// Acts on the result of an evaluation. `push` adds a write batch to the overlay, and returns its encoding.
    pub(crate) fn conclude(
        &mut self,
        now: Duration,
        role: &mut split::Role,
        result: Result<Outcome, Refusal>,
        push: impl FnOnce(&mut Overlay, WriteBatch) -> Bytes,
    ) -> Evaluated {
        let Outcome { response, event, write_batch } = match result {
            Ok(outcome) => outcome,
            Err(Refusal::Invalid(error)) => return Evaluated::Refused(error),
            Err(Refusal::InState(error)) => return Evaluated::Read(Box::new(Err(error))),
            Err(Refusal::NoFreeSpaceForDeletion(error)) => {
                self.tombstones.refused_at = Some(now);
                return Evaluated::Read(Box::new(Err(error)));
            }
            Err(Refusal::Elsewhere(work)) => return Evaluated::Coordinate(work),
            Err(Refusal::OverQuota) => unreachable!("the evaluation activates the alarm"),
        };
        let outcome = Box::new(response);
        let Some(write_batch) = write_batch else {
            self.keyspace.answered(now, event);
            return Evaluated::Read(outcome);
        };
        assert_eq!(write_batch.term, self.term, "this leader has evaluated the request");
        self.keyspace.proposed(&write_batch, event);
        if let Some(commit) = &write_batch.commit {
            self.tombstones.add(commit);
        }
        if let (split::Role::Data(data), Some(preamble)) = (role, &write_batch.preamble) {
            data.proposed(preamble);
        }
        Evaluated::Propose { write_batch: push(&mut self.overlay, write_batch), outcome }
    }
}

/// Passes a request to its part of the state machine, on any thread.
pub(crate) fn execute(
    draft: &mut Draft<'_>,
    request: Admitted<'_>,
    facts: &LeaseFacts,
    limits: &Limits,
) -> Executed {
    let request = request.request();
    draft.with_response_limit(limits.response_bytes_max, |draft| match request.part() {
        Part::Kv => {
            let before = draft.lazily_before();
            let lease_exists = |id| Ok(lease::find(&before(), id)?.is_some());
            Ok((kv::evaluate(draft, request, &lease_exists)?, None))
        }
        Part::Keyspace => keyspace::evaluate(draft, request, facts, limits),
        Part::Auth => Ok((auth::evaluate(draft, request, limits)?, None)),
        Part::Cluster => Err(Error::ConcernsCluster),
    })
}
