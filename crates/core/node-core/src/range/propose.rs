//! Evaluates requests on the leader, proposes their results, and answers them when their entries are applied.

use std::time::Duration;

use catalog::SYSTEM_RANGE;
use keyspace::split::Decision;
use keyspace::{Command, Error, Evaluated, Request, Response};
use mvcc::engine::Engine;
use raft::{LogIndex, Payload, Term};

use crate::range::Turn;
use crate::range::share::Held;
use crate::wire;
use crate::{Fatal, Origin};

/// A proposal whose entry is not applied yet.
pub(crate) struct InFlight {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) deadline: Duration,
    /// `None` if no client waits, or after the request has timed out.
    pub(crate) waiting: Option<(Origin, Held)>,
    /// In a data range: the deadline and the request, for the case that the write is aborted.
    again: Option<Box<(Duration, Command)>>,
}

impl<E: Engine> Turn<'_, E> {
    pub(super) fn evaluate(
        &mut self,
        now: Duration,
        origin: Origin,
        mut command: Command,
        deadline: Duration,
    ) {
        assert!(self.group.serving, "the state contains all committed entries of earlier leaders");
        assert!(self.group.transfers.is_empty(), "the log does not grow during a transfer");
        if let Err(error) = self.check_space(&command.request) {
            return self.answer(origin, Err(error));
        }
        if self.is_scan(&command.request) {
            return self.scan(now, origin, command);
        }
        assert!(self.group.busy.is_none(), "a long evaluation runs alone");
        if self.group.range == SYSTEM_RANGE && !crate::range::catalog_leader::is_ordinary(&command)
        {
            return self.change_catalog(now, origin, command, deadline);
        }
        if let Request::CloseTime(time_ms) = command.request {
            return self.close_time(now, origin, command, time_ms);
        }
        if let Request::ReportHash(report) = &mut command.request {
            let membership = self.raft().membership();
            report.replicas = membership
                .members()
                .iter()
                .map(|&id| (id.get(), membership.is_voter(id)))
                .collect();
        }
        let asked = deadline.saturating_sub(self.shared.config.settings.request_timeout);
        self.group.split_policy.count(&command.request);
        self.group.writes_ahead.count(self.group.machine.in_flight());
        let again = self.group.is_data_range().then(|| (deadline, command.clone()));
        let evaluated = self.group.machine.evaluate_received(now, asked, command);
        self.count_work();
        match evaluated {
            Evaluated::Refused(error) => self.answer(origin, Err(error)),
            Evaluated::Read(result) => self.answer_when_confirmed(origin, *result),
            Evaluated::Propose { write_batch, outcome } => {
                self.propose_request(now, Payload::Data(write_batch), (origin, outcome), again);
            }
            Evaluated::Coordinate(work) => self.coordinate(now, *work, origin, Some(deadline)),
            Evaluated::Long(long) => self.begin_long(now, origin, long, Some(deadline)),
        }
    }

    /// Refuses a request that adds data if disks are full. Otherwise prepares the check of the quota.
    pub(crate) fn check_space(&mut self, request: &Request) -> Result<(), Error> {
        if request.deletes() {
            self.limit_deletions();
        }
        match request.growth_bytes() {
            0 => Ok(()),
            _ if self.is_short_of_space() => Err(Error::NoSpace),
            _ => self.group.observe_size(request),
        }
    }

    /// Proposes the results of evaluations: all of them in this order, or none. `waiting` is the client of the first.
    ///
    /// INVARIANT: The log contains the results in the order of the evaluations, without gaps, because each evaluation
    /// depends on the earlier ones. So they are proposed before the range processes anything else. If consensus refuses
    /// them, the state machine takes them back.
    pub(crate) fn propose(
        &mut self,
        now: Duration,
        payloads: Vec<Payload>,
        waiting: Option<(Origin, Box<Result<Response, Error>>)>,
    ) {
        let is_unanswerable =
            waiting.as_ref().is_some_and(|(origin, answer)| is_too_long_for(*origin, answer));
        let entry_bytes = payloads.first().map_or(0, Payload::size_bytes);
        let mut waiting = waiting.map(|(origin, answer)| (origin, self.hold(answer, entry_bytes)));
        let count = payloads.len();
        assert!(self.group.serving, "only a leader that serves has evaluated requests");
        assert!(count <= self.group.machine.in_flight(), "the state machine knows every proposal");
        let proposed = if payloads.iter().any(|payload| self.is_too_long(payload)) {
            Err(Error::RequestTooLarge)
        } else if is_unanswerable {
            Err(Error::ResponseTooLong)
        } else {
            self.raft_mut().propose(now, payloads).map_err(refusal)
        };
        match proposed {
            Ok(proposed) => {
                assert_eq!(
                    proposed.term, self.group.term,
                    "an entry has the term of its evaluation"
                );
                self.forget_overwritten(proposed.first_index);
                let deadline = now + self.shared.config.settings.request_timeout;
                for offset in 0..count {
                    self.group.routes.in_flight.push_back(InFlight {
                        index: proposed.first_index.plus(offset as u64),
                        term: proposed.term,
                        deadline,
                        waiting: waiting.take(),
                        again: None,
                    });
                }
            }
            Err(refused) => {
                self.group.machine.retract(count);
                if let Some((origin, _)) = waiting {
                    self.answer(origin, Err(refused));
                }
            }
        }
    }

    /// Proposes the result of a client's request. A data range keeps the request with its deadline, to evaluate it `again`.
    pub(crate) fn propose_request(
        &mut self,
        now: Duration,
        payload: Payload,
        waiting: (Origin, Box<Result<Response, Error>>),
        again: Option<(Duration, Command)>,
    ) {
        let evaluated = self.group.machine.in_flight();
        self.propose(now, vec![payload], Some(waiting));
        let is_write = self.group.is_data_range() && self.group.machine.in_flight() == evaluated;
        if is_write && let Some(proposal) = self.group.routes.in_flight.back_mut() {
            proposal.again =
                again.filter(|(_, command)| command.request.concerns_keys()).map(Box::new);
        }
    }

    /// Whether a payload exceeds what the log accepts. Evaluation has much lower limits. This is a second check,
    /// because a longer entry would stop every member that has to write it.
    fn is_too_long(&self, payload: &Payload) -> bool {
        let bytes = payload.size_bytes();
        let bytes_max = self.shared.config.entry_bytes_max;
        if bytes > bytes_max {
            tracing::error!(
                keyspace = self.group.keyspace,
                bytes,
                bytes_max,
                "rejected an entry that exceeds the limit of the log"
            );
        }
        bytes > bytes_max
    }

    /// Revokes expired leases.
    pub(crate) fn expire_leases(&mut self, now: Duration) -> Result<(), Fatal> {
        self.group.routes.expiry_waits = self.group.may_propose() && self.holds_back_deletions();
        if !self.group.may_expire() || self.group.routes.expiry_waits {
            return Ok(());
        }
        self.limit_deletions();
        let expired =
            self.group.machine.expire(now).map_err(|error| Fatal::State(error.to_string()))?;
        for lock in &expired.cleared_locks {
            tracing::info!(
                keyspace = self.group.keyspace,
                lock = mvcc::shown_key(lock),
                "freeing a guarded lock from holders before a restore, a copy or a recovery"
            );
        }
        self.propose(now, expired.write_batches.into_iter().map(Payload::Data).collect(), None);
        for work in expired.coordinated {
            self.coordinate(now, work, Origin::None, None);
        }
        if let Some(long) = expired.long {
            self.begin_long(now, Origin::None, long, None);
        }
        Ok(())
    }

    /// Fails proposals of an earlier term whose entries have been replaced, because this member appends new entries
    /// from `first` on.
    fn forget_overwritten(&mut self, first: LogIndex) {
        while self.group.routes.in_flight.back().is_some_and(|proposal| proposal.index >= first) {
            let overwritten = self.group.routes.in_flight.pop_back().and_then(|p| p.waiting);
            if let Some((origin, _)) = overwritten {
                // Another replica may still have the entry, and commit it as a later leader (Raft, figure 8).
                self.answer(origin, Err(Error::TimeoutDueToLeaderFail));
            }
        }
    }

    /// Answers the request whose entry has been applied at `index`.
    pub(crate) fn proposal_applied(
        &mut self,
        index: LogIndex,
        term: Term,
        decision: Option<Decision>,
    ) {
        assert_eq!(index.0, self.group.machine.applied().index, "a client can read its own write");
        while let Some(first) = self.group.routes.in_flight.front() {
            if first.index > index {
                break;
            }
            let proposal = self.group.routes.in_flight.pop_front().expect("it is not empty");
            let Some((origin, outcome)) = proposal.waiting else { continue };
            let answer = if proposal.index == index && proposal.term == term {
                match (proposal.again, decision.zip(self.group.machine.data_range())) {
                    (None, _) => outcome.release(),
                    (_, Some((Decision::After(base), writes))) => {
                        outcome.release().and_then(|response| writes.resolve(response, base))
                    }
                    (Some(again), Some((Decision::Aborted, _))) => {
                        self.request_waits(origin, again.1, again.0);
                        if let Some(data) = self.group.range_role.data_mut() {
                            data.has_waiting = true;
                        }
                        continue;
                    }
                    // A snapshot does not say whether the write was aborted.
                    (Some(_), None) => Err(Error::Timeout),
                }
            } else if proposal.index == index {
                // Another leader has replaced the entry, so the request had no effect.
                Err(Error::LeaderChanged)
            } else {
                // A snapshot has replaced this part of the log, so the outcome is unknown.
                Err(Error::Timeout)
            };
            self.answer(origin, answer);
        }
    }
}

fn is_too_long_for(origin: Origin, answer: &Result<Response, Error>) -> bool {
    let bytes_max = origin.response_bytes_max();
    bytes_max < usize::MAX
        && answer.as_ref().is_ok_and(|response| wire::request::response_len(response) > bytes_max)
}

/// The error for a proposal that consensus has refused. Nothing was appended.
fn refusal(refused: raft::Refused) -> Error {
    #[warn(clippy::wildcard_enum_match_arm, reason = "a new variant needs a decision")]
    match refused {
        raft::Refused::NotLeader { .. } | raft::Refused::Transferring { .. } => {
            Error::LeaderChanged
        }
        raft::Refused::TooManyUncommitted | raft::Refused::TooManyReads => Error::TooManyRequests,
        raft::Refused::MembershipPending | raft::Refused::Membership(_) => Error::Unhealthy,
        raft::Refused::Stopped => Error::Stopped,
        _ => Error::Unhealthy,
    }
}
