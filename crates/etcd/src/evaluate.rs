//! Evaluates requests on the leader. The result is a response, or a write batch with the response for the time when it
//! is applied.
//!
//! The order of the checks is that of etcd, because a request with several faults must get the same error: quota,
//! syntax, size, alarms, permissions, then the state. But only a caller with permission can exceed the quota.

use std::time::Duration;

use bytes::Bytes;
use mvcc::View;
use mvcc::engine::Engine;
use prost::Message;
use proto::etcdserverpb::AlarmType;

use crate::cluster::member::{self, ClusterFacts, MemberChange, Membership};
use crate::error::Error;
use crate::keyspace::auth::{self, Permissions};
use crate::keyspace::{self, Executed, LeaseFacts, alarm, lease};
use crate::kv::draft::{Draft, RowBudget};
use crate::limits::Limits;
use crate::long::Long;
use crate::machine::{Config, Leading, Machine};
use crate::read::Route;
use crate::request::{Command, Part, Request, Response};
use crate::{cluster, kv};

/// The bytes that etcd's log adds to a request: the header with the ID of the request, and the tags. This is the
/// maximum; etcd needs up to one byte less, depending on the ID.
const ENTRY_OVERHEAD_BYTES: usize = 20;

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
    /// Like `Propose`, for a log entry that also changes the configuration of Raft.
    Membership {
        /// The change.
        change: MemberChange,
        /// The payload of the log entry, in addition to the change.
        write_batch: Bytes,
        /// The response.
        outcome: Box<Result<Response, Error>>,
    },
    /// The request needs more rows than [`Limits::rows_at_once`]. Nothing has changed;
    /// continue with [`Machine::begin_long`].
    Long(Long),
}

impl<E: Engine> Machine<E> {
    /// Evaluates a request on the leader, as if all proposals in flight were applied. A returned proposal is in flight
    /// from then on.
    pub fn evaluate(&mut self, now: Duration, command: impl Into<Command>) -> Evaluated {
        self.evaluate_received(now, now, command.into())
    }

    /// Whether the applied state and the last [facts](Machine::observe_cluster) allow `command` to remove this
    /// leader. It proposes nothing.
    ///
    /// # Errors
    /// The error with which the removal would fail, for example because no quorum would remain.
    pub fn check_own_removal(&self, command: &Command) -> Result<(), Error> {
        let view = self.state.view();
        Permissions::default().authorize(&view, command, &self.config.limits)?;
        let rows = member::rows(&Draft::new(&view, None))?;
        let (leader, limits) = (self.config.member_id, &self.config.limits);
        Membership { leader, limits, facts: &self.facts, rows }.check_remove(leader)
    }

    /// Like [`Machine::evaluate`], for a request that has waited since `received`. A keep-alive is in time if it was
    /// received before the lease expired.
    pub fn evaluate_received(
        &mut self,
        now: Duration,
        received: Duration,
        command: Command,
    ) -> Evaluated {
        let view = self.state.view();
        let Some(leading) = self.leading.as_mut() else {
            return Evaluated::Refused(Error::NotLeader);
        };
        let mut evaluator = Evaluator {
            now,
            received,
            view: &view,
            leading,
            config: &self.config,
            facts: &self.facts,
            size_bytes: self.size_bytes,
            row_budget: RowBudget::new(self.config.limits.rows_at_once),
        };
        match evaluator.evaluate(&command) {
            Ok(evaluated) => evaluated,
            Err(error)
                if evaluator.row_budget.is_exhausted()
                    || may_be_short(&command.request, &error) =>
            {
                Evaluated::Long(Long::Request(Box::new(command)))
            }
            Err(error) => Evaluated::Read(Box::new(Err(error))),
        }
    }
}

/// Whether the write batch of a request is too large only because it names all deleted keys. A long-running operation
/// can shorten it.
fn may_be_short(request: &Request, error: &Error) -> bool {
    let deletes =
        matches!(request, Request::DeleteRange(_) | Request::Txn(_) | Request::LeaseRevoke(_));
    deletes && *error == Error::RequestTooLarge
}

impl Permissions {
    /// Checks a request for the leader against `view`, so that a follower need not forward one that is refused anyway.
    ///
    /// # Errors
    /// The error that a leader with this state would return, if it is about the syntax, the size or a permission.
    pub fn screen(&mut self, view: &View, command: &Command, limits: &Limits) -> Result<(), Error> {
        let Err(refusal) = self.authorize(view, command, limits) else { return Ok(()) };
        kv::check_syntax(&command.request, limits)?;
        if Admission::of(&command.request).is_too_large(limits) {
            return Err(Error::RequestTooLarge);
        }
        let alarms = keyspace::alarm::active(&Draft::new(view, None))?;
        if alarms.corrupt || alarms.no_space { Ok(()) } else { Err(refusal) }
    }
}

/// Whether etcd reports this refusal before limits and alarms, because it checks it before it proposes the request.
fn precedes_alarms(request: &Request, refusal: &Error) -> bool {
    matches!(
        (request, refusal),
        (_, Error::InvalidAuthToken)
            | (Request::Compact(_), _)
            | (Request::LeaseGrant(_) | Request::LeaseRevoke(_), Error::UserEmpty)
    )
}

/// The data that an evaluation needs.
struct Evaluator<'a> {
    now: Duration,
    received: Duration,
    view: &'a View,
    leading: &'a mut Leading,
    config: &'a Config,
    facts: &'a ClusterFacts,
    size_bytes: u64,
    row_budget: RowBudget,
}

impl Evaluator<'_> {
    /// An error depends on the state, so it must be sent like the response to a read.
    fn evaluate(&mut self, command: &Command) -> Result<Evaluated, Error> {
        let (request, limits) = (&command.request, &self.config.limits);
        let growth_bytes = request.growth_bytes(limits);
        let is_above = |quota| self.size_bytes + growth_bytes >= quota;
        if growth_bytes > 0 && limits.quota_bytes.is_some_and(is_above) {
            self.authorize(command)?;
            return self.exceed_quota();
        }
        let admission = Admission::of(request);
        if let Err(error) = kv::check_syntax(request, limits) {
            return Ok(Evaluated::Refused(error));
        }
        let permitted = match self.authorize(command) {
            Err(refusal) if precedes_alarms(request, &refusal) => return Err(refusal),
            later => later,
        };
        if let Err(error) = self.check_limits(admission) {
            return Ok(Evaluated::Refused(error));
        }
        if let Admission::Write { .. } = admission {
            let state = Draft::new(self.view, Some(&self.leading.overlay));
            self.leading.keyspace.check_alarms(&state, growth_bytes > 0)?;
        }
        permitted?;
        if matches!(admission, Admission::Administration) && request.part() == Part::Cluster {
            return self.change_member(request);
        }
        let facts = self.leading.keyspace.facts(self.now, self.received, request);
        let mut draft = self.leading.draft(self.view, limits).with_row_budget(&self.row_budget);
        let (response, event) = execute(&mut draft, request, &facts, limits)?;
        let outcome = Box::new(Ok(response));
        if draft.is_clean() {
            self.leading.keyspace.answered(self.now, event);
            return Ok(Evaluated::Read(outcome));
        }
        let write_batch = draft.finish(self.leading.term)?;
        Ok(Evaluated::Propose { write_batch: self.leading.propose(write_batch, event), outcome })
    }

    fn authorize(&mut self, command: &Command) -> Result<(), Error> {
        let state = Draft::new(self.view, Some(&self.leading.overlay));
        self.leading.keyspace.authorize(&state.with_row_budget(&self.row_budget), command)
    }

    /// Checks the number of proposals in flight and the size of the request.
    fn check_limits(&self, admission: Admission) -> Result<(), Error> {
        let limits = &self.config.limits;
        match admission {
            Admission::Always => Ok(()),
            _ if self.leading.overlay.len() >= limits.max_proposals_in_flight => {
                Err(Error::TooManyRequests)
            }
            _ if admission.is_too_large(limits) => Err(Error::RequestTooLarge),
            _ => Ok(()),
        }
    }

    /// Rejects a write that would exceed the quota. Returns a proposal that activates the alarm, unless it is active
    /// already.
    fn exceed_quota(&mut self) -> Result<Evaluated, Error> {
        let mut draft = self.leading.draft(self.view, &self.config.limits);
        alarm::activate(&mut draft, self.config.member_id, AlarmType::Nospace as i32)?;
        if draft.is_clean() {
            return Err(Error::NoSpace);
        }
        let write_batch = draft.finish(self.leading.term)?;
        let write_batch = self.leading.propose(write_batch, None);
        Ok(Evaluated::Propose { write_batch, outcome: Box::new(Err(Error::NoSpace)) })
    }

    fn change_member(&mut self, request: &Request) -> Result<Evaluated, Error> {
        let (leader, limits) = (self.config.member_id, &self.config.limits);
        let mut draft = self.leading.draft(self.view, limits);
        let membership =
            Membership { leader, limits, facts: self.facts, rows: member::rows(&draft)? };
        let (response, change) = cluster::change(&mut draft, request, &membership)?;
        let write_batch = draft.finish(self.leading.term)?;
        let write_batch = self.leading.propose(write_batch, None);
        let outcome = Box::new(Ok(response));
        Ok(match change {
            Some(change) => Evaluated::Membership { change, write_batch, outcome },
            None => Evaluated::Propose { write_batch, outcome },
        })
    }
}

/// The checks that a request must pass before its evaluation.
#[derive(Clone, Copy)]
enum Admission {
    /// A write of this encoded size. Limits and alarms apply.
    Write { bytes: usize },
    /// A change of members, users, roles or alarms. An operator needs it to end an alarm, so alarms do not apply.
    Administration,
    /// A read or a keep-alive.
    Always,
}

impl Admission {
    fn is_too_large(self, limits: &Limits) -> bool {
        matches!(self, Self::Write { bytes } if bytes + ENTRY_OVERHEAD_BYTES > limits.max_request_bytes)
    }

    fn of(request: &Request) -> Self {
        let bytes = match request {
            _ if request.route() != Route::Leader => return Self::Always,
            Request::Put(request) => request.encoded_len(),
            Request::DeleteRange(request) => request.encoded_len(),
            Request::Txn(request) => request.encoded_len(),
            Request::Compact(request) => request.encoded_len(),
            Request::LeaseGrant(request) => request.encoded_len(),
            Request::LeaseRevoke(request) => request.encoded_len(),
            Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_) => {
                return Self::Always;
            }
            _ => return Self::Administration,
        };
        Self::Write { bytes }
    }
}

/// Passes a valid request to its part of the state machine, on any thread. The request must not change a member.
pub(crate) fn execute(
    draft: &mut Draft<'_>,
    request: &Request,
    facts: &LeaseFacts,
    limits: &Limits,
) -> Executed {
    match request.part() {
        Part::Kv => {
            let records = draft.before();
            let lease_exists = |id| Ok(lease::find(&records, id)?.is_some());
            let evaluate = |draft: &mut Draft<'_>| kv::evaluate(draft, request, &lease_exists);
            Ok((draft.with_response_limit(limits.response_bytes_max, evaluate)?, None))
        }
        Part::Keyspace => keyspace::evaluate(draft, request, facts, limits),
        Part::Auth => Ok((auth::evaluate(draft, request, limits)?, None)),
        Part::Cluster => {
            assert!(matches!(request, Request::MemberList(_)), "the request changes no member");
            Ok((cluster::list(draft)?, None))
        }
    }
}
