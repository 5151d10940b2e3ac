//! Evaluates requests on the leader. The result is a response, or a write batch with the response for the time when it
//! is applied.
//!
//! The order of the checks is that of etcd, because a request with several faults must get the same error: quota,
//! syntax, size, alarms, then the state.

use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{LeaseId, Revision, View};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::AlarmType;
use proto::etcdserverpb::alarm_request::AlarmAction;

use crate::draft::{Draft, RowBudget};
use crate::error::Error;
use crate::lease::{self, Revocation};
use crate::long::Long;
use crate::machine::{Leading, Machine};
use crate::member::{self, MemberChange, Membership};
use crate::meta;
use crate::overlay::LeaseEvent;
use crate::quota;
use crate::read;
use crate::request::{Publish, Request, Response, header, header_without_revision};
use crate::{alarm, check, txn};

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
    /// The request needs more rows than [`Limits::rows_at_once`](crate::Limits::rows_at_once). Nothing has changed;
    /// continue with [`Machine::begin_long`].
    Long(Long),
}

/// The result of a handler. An error depends on the state, so it is sent like the response to a read.
type Evaluation = Result<Evaluated, Error>;

impl<E: Engine> Machine<E> {
    /// Evaluates a request on the leader, as if all proposals in flight were applied. A returned proposal is in flight
    /// from then on.
    pub fn evaluate(&mut self, now: Duration, request: Request) -> Evaluated {
        self.evaluate_received(now, now, request)
    }

    /// Whether the applied state and the last [facts](Machine::observe_cluster) allow the removal of this leader. It
    /// proposes nothing.
    ///
    /// # Errors
    /// The error with which the removal would fail, for example because no quorum would remain.
    pub fn check_own_removal(&self) -> Result<(), Error> {
        let rows = member::rows(&Draft::new(&self.state.view(), None))?;
        let (leader, limits) = (self.config.member_id, &self.config.limits);
        Membership { leader, limits, facts: &self.facts, rows }.check_remove(leader)
    }

    /// Like [`Machine::evaluate`], for a request that has waited since `received`. A keep-alive is in time if it was
    /// received before the lease expired.
    pub fn evaluate_received(
        &mut self,
        now: Duration,
        received: Duration,
        request: Request,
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
        match evaluator.evaluate(&request) {
            Ok(evaluated) => evaluated,
            Err(error) if evaluator.row_budget.is_exhausted() || may_be_short(&request, &error) => {
                Evaluated::Long(Long::Request(Box::new(request)))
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

/// The data that an evaluation needs.
struct Evaluator<'a> {
    now: Duration,
    received: Duration,
    view: &'a View,
    leading: &'a mut Leading,
    config: &'a crate::machine::Config,
    facts: &'a member::ClusterFacts,
    size_bytes: u64,
    row_budget: RowBudget,
}

/// How a write changes the size of the state. Alarms reject some writes only.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    /// It adds data.
    Grows,
    /// It does not add data.
    Shrinks,
}

impl Evaluator<'_> {
    fn evaluate(&mut self, request: &Request) -> Evaluation {
        match request {
            Request::Put(request) => self.put(request),
            Request::DeleteRange(request) => self.delete_range(request),
            Request::Txn(request) if !txn::is_read_only(request) => self.txn(request),
            Request::Compact(request) => self.compact(*request),
            Request::LeaseGrant(request) => self.lease_grant(*request),
            Request::LeaseRevoke(request) => self.lease_revoke(*request),
            Request::LeaseKeepAlive(request) => self.lease_keep_alive(*request),
            Request::LeaseTimeToLive(request) => self.lease_time_to_live(*request),
            Request::LeaseLeases(_) => self.lease_leases(),
            Request::MemberAdd(request) => self.member_add(request),
            Request::MemberRemove(request) => self.member_remove(*request),
            Request::MemberUpdate(request) => self.member_update(request),
            Request::MemberPromote(request) => self.member_promote(*request),
            Request::Alarm(request) if request.action() != AlarmAction::Get => {
                self.set_alarm(*request)
            }
            Request::Publish(request) => self.publish(request.clone()),
            reads => match read::check(reads, &self.config.limits) {
                Err(error) => Ok(Evaluated::Refused(error)),
                Ok(()) => Ok(answer(read::answer(&mut self.budgeted_draft(), reads)?)),
            },
        }
    }

    fn draft(&self) -> Draft<'_> {
        let draft = Draft::new(self.view, Some(&self.leading.overlay));
        draft.with_bytes_max(self.config.limits.write_batch_bytes_max)
    }

    /// A draft for requests that may visit many rows. If the request exceeds the budget, it is evaluated on another
    /// thread ([`Long`]).
    fn budgeted_draft(&self) -> Draft<'_> {
        self.draft().with_row_budget(&self.row_budget)
    }

    /// Checks the size of the request and the number of proposals in flight.
    fn check_limits(&self, encoded_bytes: usize) -> Result<(), Evaluated> {
        let limits = &self.config.limits;
        if self.leading.overlay.len() >= limits.max_proposals_in_flight {
            return Err(Evaluated::Refused(Error::TooManyRequests));
        }
        if encoded_bytes + ENTRY_OVERHEAD_BYTES > limits.max_request_bytes {
            return Err(Evaluated::Refused(Error::RequestTooLarge));
        }
        Ok(())
    }

    /// Rejects a write if an active alarm forbids it.
    fn check_alarms(&mut self, write: Write) -> Result<(), Error> {
        let alarms = match self.leading.alarms {
            Some(alarms) => alarms,
            None => alarm::active(&self.draft())?,
        };
        self.leading.alarms = Some(alarms);
        if alarms.corrupt {
            return Err(Error::Corrupt);
        }
        if alarms.no_space && write == Write::Grows {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    /// Rejects a write that would exceed the quota. Returns a proposal that activates the alarm, unless it is active
    /// already.
    fn check_quota(&mut self, cost_bytes: u64) -> Result<Option<Evaluated>, Error> {
        let full = self.config.limits.quota_bytes;
        if cost_bytes == 0 || full.is_none_or(|full| self.size_bytes + cost_bytes < full) {
            return Ok(None);
        }
        let mut draft = self.draft();
        alarm::activate(&mut draft, self.config.member_id, AlarmType::Nospace as i32)?;
        if draft.is_clean() {
            return Err(Error::NoSpace);
        }
        let written = draft.finish()?;
        let write_batch = self.leading.propose(written, None, None);
        Ok(Some(Evaluated::Propose { write_batch, outcome: Box::new(Err(Error::NoSpace)) }))
    }

    fn put(&mut self, request: &pb::PutRequest) -> Evaluation {
        if let Some(over_quota) = self.check_quota(quota::put(request))? {
            return Ok(over_quota);
        }
        if let Err(error) = check::put(request) {
            return Ok(Evaluated::Refused(error));
        }
        if let Err(refused) = self.check_limits(request.encoded_len()) {
            return Ok(refused);
        }
        self.check_alarms(Write::Grows)?;
        let mut draft = self.draft();
        txn::check_put(&draft, request)?;
        let response = Response::Put(txn::put(&mut draft, request)?);
        let written = draft.finish()?;
        Ok(self.proposal(written, response, None))
    }

    fn delete_range(&mut self, request: &pb::DeleteRangeRequest) -> Evaluation {
        if let Err(error) = check::delete_range(request) {
            return Ok(Evaluated::Refused(error));
        }
        if let Err(refused) = self.check_limits(request.encoded_len()) {
            return Ok(refused);
        }
        self.check_alarms(Write::Shrinks)?;
        let mut draft = self.budgeted_draft();
        let response = Response::DeleteRange(txn::delete_range(&mut draft, request)?);
        if draft.is_clean() {
            return Ok(answer(response));
        }
        let written = draft.finish()?;
        Ok(self.proposal(written, response, None))
    }

    fn txn(&mut self, request: &pb::TxnRequest) -> Evaluation {
        let cost_bytes = quota::txn(request);
        if let Some(over_quota) = self.check_quota(cost_bytes)? {
            return Ok(over_quota);
        }
        if let Err(error) = check::txn(request, self.config.limits.max_txn_ops) {
            return Ok(Evaluated::Refused(error));
        }
        if let Err(refused) = self.check_limits(request.encoded_len()) {
            return Ok(refused);
        }
        self.check_alarms(if cost_bytes > 0 { Write::Grows } else { Write::Shrinks })?;
        let mut draft = self.budgeted_draft();
        let response = Response::Txn(txn::txn(&mut draft, request)?);
        if draft.is_clean() {
            return Ok(answer(response));
        }
        let written = draft.finish()?;
        Ok(self.proposal(written, response, None))
    }

    fn compact(&mut self, request: pb::CompactionRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(request.encoded_len()) {
            return Ok(refused);
        }
        self.check_alarms(Write::Shrinks)?;
        let mut draft = self.draft();
        if request.revision <= draft.compact_mark()? {
            return Err(Error::Compacted);
        }
        if request.revision > draft.base().0 {
            return Err(Error::FutureRev);
        }
        draft.set(
            Bytes::from_static(meta::COMPACTED),
            Some(Bytes::copy_from_slice(&request.revision.to_be_bytes())),
        );
        let response = pb::CompactionResponse { header: header(draft.base()) };
        let written = draft.finish()?;
        let compact = (request.revision > 0).then_some(Revision(request.revision));
        let write_batch = self.leading.propose(written, compact, None);
        Ok(Evaluated::Propose { write_batch, outcome: Box::new(Ok(Response::Compact(response))) })
    }

    fn lease_grant(&mut self, request: pb::LeaseGrantRequest) -> Evaluation {
        if let Some(over_quota) = self.check_quota(quota::LEASE_BYTES)? {
            return Ok(over_quota);
        }
        if let Err(refused) = self.check_limits(request.encoded_len()) {
            return Ok(refused);
        }
        self.check_alarms(Write::Grows)?;
        let id = match txn::lease_id(request.id) {
            Some(id) => id,
            None => self.choose_lease()?,
        };
        let mut draft = self.draft();
        let ttl_s = lease::grant(&mut draft, &request, id, &self.config.limits)?;
        let response = pb::LeaseGrantResponse {
            header: header(draft.base()),
            id: id.0,
            ttl: ttl_s,
            error: String::new(),
        };
        let written = draft.finish()?;
        let event = LeaseEvent::Granted { id, ttl_s };
        Ok(self.proposal(written, Response::LeaseGrant(response), Some(event)))
    }

    fn choose_lease(&mut self) -> Result<LeaseId, Error> {
        loop {
            self.leading.chosen += 1;
            let id = lease::choose_id(self.config.seed, self.leading.term, self.leading.chosen);
            if lease::row(&self.draft(), id)?.is_none() {
                return Ok(id);
            }
        }
    }

    /// Revokes a lease completely, because the response confirms that all its keys are deleted.
    fn lease_revoke(&mut self, request: pb::LeaseRevokeRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(request.encoded_len()) {
            return Ok(refused);
        }
        self.check_alarms(Write::Shrinks)?;
        let id = txn::lease_id(request.id).ok_or(Error::LeaseNotFound)?;
        let mut draft = self.budgeted_draft();
        lease::revoke(&mut draft, id)?;
        let written = draft.finish()?;
        let write_batch = self.leading.propose_revocation(id, Revocation::Complete, written);
        let response = pb::LeaseRevokeResponse { header: header(self.budgeted_draft().base()) };
        Ok(Evaluated::Propose {
            write_batch,
            outcome: Box::new(Ok(Response::LeaseRevoke(response))),
        })
    }

    fn lease_keep_alive(&mut self, request: pb::LeaseKeepAliveRequest) -> Evaluation {
        let draft = self.budgeted_draft();
        let mut response =
            pb::LeaseKeepAliveResponse { header: header(draft.base()), id: request.id, ttl: 0 };
        let id = LeaseId(request.id);
        let Some(row) = lease::find(&draft, id)? else {
            return Ok(answer(Response::LeaseKeepAlive(response)));
        };
        match self.leading.deadlines.get(id) {
            Some(deadline) if deadline <= self.received => {
                let mut draft = self.budgeted_draft();
                let revocation = lease::revoke_within_limit(&mut draft, id)?;
                let written = draft.finish()?;
                let write_batch = self.leading.propose_revocation(id, revocation, written);
                let outcome = Box::new(Ok(Response::LeaseKeepAlive(response)));
                return Ok(Evaluated::Propose { write_batch, outcome });
            }
            Some(_) => self.leading.deadlines.set(id, self.now + lease::ttl(row.ttl_s)),
            // The grant is not applied yet, so there is no deadline.
            None => {}
        }
        response.ttl = row.ttl_s;
        Ok(answer(Response::LeaseKeepAlive(response)))
    }

    fn lease_time_to_live(&mut self, request: pb::LeaseTimeToLiveRequest) -> Evaluation {
        let left = self.leading.deadlines.left(LeaseId(request.id), self.now);
        Ok(answer(lease::time_to_live(&self.budgeted_draft(), request, left)?))
    }

    fn lease_leases(&mut self) -> Evaluation {
        let draft = self.budgeted_draft();
        Ok(answer(lease::list(&draft, self.leading.deadlines.in_order())?))
    }

    fn membership(&self) -> Result<Membership<'_>, Error> {
        Ok(Membership {
            leader: self.config.member_id,
            limits: &self.config.limits,
            facts: self.facts,
            rows: member::rows(&self.draft())?,
        })
    }

    fn member_add(&mut self, request: &pb::MemberAddRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(0) {
            return Ok(refused);
        }
        let mut draft = self.draft();
        let id = self.membership()?.add(&mut draft, request)?;
        let members = member::list(&draft)?;
        let member = members.iter().find(|member| member.id == id).cloned();
        let written = draft.finish()?;
        let is_learner = request.is_learner;
        let change =
            if is_learner { MemberChange::AddLearner(id) } else { MemberChange::AddVoter(id) };
        let header = header_without_revision();
        let response = Response::MemberAdd(pb::MemberAddResponse { header, member, members });
        Ok(self.propose_membership_change(change, written, response))
    }

    fn member_remove(&mut self, request: pb::MemberRemoveRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(0) {
            return Ok(refused);
        }
        let mut draft = self.draft();
        self.membership()?.remove(&mut draft, request.id)?;
        let members = member::list(&draft)?;
        let written = draft.finish()?;
        let header = header_without_revision();
        let response = Response::MemberRemove(pb::MemberRemoveResponse { header, members });
        Ok(self.propose_membership_change(MemberChange::Remove(request.id), written, response))
    }

    fn member_promote(&mut self, request: pb::MemberPromoteRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(0) {
            return Ok(refused);
        }
        let mut draft = self.draft();
        self.membership()?.promote(&mut draft, request.id)?;
        let members = member::list(&draft)?;
        let written = draft.finish()?;
        let header = header_without_revision();
        let response = Response::MemberPromote(pb::MemberPromoteResponse { header, members });
        Ok(self.propose_membership_change(MemberChange::AddVoter(request.id), written, response))
    }

    fn member_update(&mut self, request: &pb::MemberUpdateRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(0) {
            return Ok(refused);
        }
        let mut draft = self.draft();
        self.membership()?.update(&mut draft, request)?;
        let members = member::list(&draft)?;
        let written = draft.finish()?;
        let header = header_without_revision();
        let response = Response::MemberUpdate(pb::MemberUpdateResponse { header, members });
        Ok(self.proposal(written, response, None))
    }

    /// Stores the name and the client URLs of a member.
    fn publish(&mut self, request: Publish) -> Evaluation {
        if let Err(refused) = self.check_limits(0) {
            return Ok(refused);
        }
        let mut draft = self.draft();
        let mut rows = member::rows(&draft)?;
        let row = rows.get_mut(&request.member_id).filter(|row| !row.removed);
        let row = row.ok_or(Error::MemberNotFound)?;
        row.name = request.name;
        row.client_urls = request.client_urls;
        member::set(&mut draft, request.member_id, row);
        let written = draft.finish()?;
        Ok(self.proposal(written, Response::Published, None))
    }

    fn set_alarm(&mut self, request: pb::AlarmRequest) -> Evaluation {
        if let Err(refused) = self.check_limits(0) {
            return Ok(refused);
        }
        let mut draft = self.draft();
        let alarms = match request.action() {
            AlarmAction::Activate => alarm::activate(&mut draft, request.member_id, request.alarm)?,
            _ => alarm::deactivate(&mut draft, request.member_id, request.alarm)?,
        };
        let header = header(draft.base());
        let alarms = alarms.into_iter().collect();
        let response = Response::Alarm(pb::AlarmResponse { header, alarms });
        if draft.is_clean() {
            return Ok(answer(response));
        }
        let written = draft.finish()?;
        Ok(self.proposal(written, response, None))
    }

    fn proposal(
        &mut self,
        written: crate::draft::Written,
        response: Response,
        lease: Option<LeaseEvent>,
    ) -> Evaluated {
        let write_batch = self.leading.propose(written, None, lease);
        Evaluated::Propose { write_batch, outcome: Box::new(Ok(response)) }
    }

    fn propose_membership_change(
        &mut self,
        change: MemberChange,
        written: crate::draft::Written,
        response: Response,
    ) -> Evaluated {
        let write_batch = self.leading.propose(written, None, None);
        Evaluated::Membership { change, write_batch, outcome: Box::new(Ok(response)) }
    }
}

fn answer(response: Response) -> Evaluated {
    Evaluated::Read(Box::new(Ok(response)))
}
