//! Evaluates a request or a [`Step`] on the leader of a data range (W3, W4, T1).
//!
//! The code is that of a keyspace with one range. But the draft reads leases, users and alarms from the root, and records
//! what it assumes about them. Each result that depends on the state becomes a write, even if it changes nothing, so that
//! the root checks the assumptions and gives it a place in the order.

use std::collections::BTreeSet;
use std::sync::Arc;

use mvcc::LeaseId;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::wire::{self, Response as Answer};

use super::messages::{AttemptId, LeaseWork, Part, Preamble, Step, StepResult, Summary, Verdict};
use super::resize::{Contents, Resize};
use super::shares::Demand;
use super::{DataSpan, Decisions, holders, transaction};
use crate::admission::{Admitted, Refusal};
use crate::error::Error;
use crate::evaluate::{Evaluation, Outcome, execute};
use crate::keyspace::{Checks, LeaseFacts, lease};
use crate::kv::basis::Basis;
use crate::kv::draft::Draft;
use crate::kv::{check, delete, range, txn};
use crate::request::{Command, Request, Response, header};

/// A part may name this many bytes of deleted keys, however many ranges its transaction has. Otherwise the smallest deletions would
/// have to run alone.
const NAMED_DELETION_BYTES_MIN: usize = 16 << 10;

/// What an evaluation in a data range needs in addition to the state of the range.
pub(crate) struct WriteContext {
    pub(super) span: Arc<DataSpan>,
    pub(super) basis: Basis,
    pub(super) epoch: u64,
    /// The size of the other ranges, which counts for the quota.
    pub(super) other_bytes: u64,
    /// The leader refuses parts of earlier attempts (T2).
    pub(super) next_attempt: AttemptId,
    /// The decisions that no proposal contains yet.
    pub(super) note: Decisions,
}

impl WriteContext {
    pub(crate) fn evaluate(
        &self,
        on: &Evaluation<'_>,
        command: &Command,
        checks: &mut Checks,
    ) -> Result<Outcome, Refusal> {
        if let Request::Step(step) = &command.request {
            // The coordinator gives up the attempt, so nothing needs to confirm the error.
            return self.step(on, command, step, checks).map_err(Refusal::Invalid);
        }
        let (mut draft, limits) = (self.draft(on), &on.config.limits);
        let mut usage = on.usage();
        usage.size_bytes = usage.size_bytes.saturating_add(self.other_bytes);
        let mut summary = Summary::default();
        let result = Admitted::new(command, &draft, checks, usage, limits).and_then(|request| {
            summary.checked_leases = transaction::guarded_leases(&draft, command, checks, limits)?;
            let held = holders::held(&draft, &summary.checked_leases)?;
            if !held.iter().all(|keys| self.span.covers(&keys.start, keys.end.as_deref())) {
                return Err(Refusal::Invalid(Error::NeedsCoordinator));
            }
            let (response, _) = execute(&mut draft, request, &LeaseFacts::default(), limits)?;
            request.check_growth(&draft).map(|()| response)
        });
        summary.exceeds_quota = matches!(result, Err(Refusal::OverQuota));
        let (draft, response) = match result {
            Ok(response) => (draft, Ok(response)),
            Err(Refusal::OverQuota) => (self.draft(on), Err(Error::NoSpace)),
            Err(Refusal::InState(error)) => (self.draft(on), Err(error)),
            Err(other) => return Err(other),
        };
        self.finish(on, draft, response, summary).map_err(Refusal::Invalid)
    }

    fn draft<'a>(&'a self, on: &Evaluation<'a>) -> Draft<'a> {
        let draft =
            Draft::new(on.view, on.overlay).with_budget(on.budget).based_on(Some(&self.basis));
        draft.writing_at(self.basis.provisional, &on.config.limits)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn finish(
        &self,
        on: &Evaluation<'_>,
        draft: Draft<'_>,
        response: Result<Response, Error>,
        summary: Summary,
    ) -> Result<Outcome, Error> {
        // broken AnswersFailedCompareAlone: if draft.is_clean() && response.is_err() { return Ok(Outcome::new(response, None)); }
        let mut write_batch = draft.finish(on.term)?;
        let attached = write_batch.rows.iter().filter(|(_, value)| value.is_some());
        let attaches: BTreeSet<_> =
            attached.filter_map(|(row, _)| Some(mvcc::attached::parse(row)?.0.0)).collect();
        let summary = Summary {
            epoch: self.epoch,
            changes_keys: write_batch.commit.is_some(),
            assumed: self.basis.assumed.take(),
            attaches: attaches.into_iter().collect(),
            ..summary
        };
        write_batch.preamble = Some(Box::new(Preamble {
            write: Some(summary),
            note: self.note.clone(),
            resize: None,
        }));
        Ok(Outcome::new(response, Some(write_batch)))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn step(
        &self,
        on: &Evaluation<'_>,
        command: &Command,
        step: &Step,
        checks: &mut Checks,
    ) -> Result<Outcome, Error> {
        let (mut draft, limits) = (self.draft(on), &on.config.limits);
        let answer = |result| Ok(Outcome::new(Ok(Response::Step(Box::new(result))), None));
        let records = draft.before();
        let findings =
            step.piece.examine(&draft, &|id| Ok(lease::find(&records, id)?.is_some()))?;
        let denial = denial(&draft, command, &step.leases, checks)?;
        // The root forgets the decisions of a merged range, so even a write without changes would lose its response.
        let is_idle = on.usage().proposals == 0;
        // broken MergesDespiteWrite: let is_idle = true;
        let contents = match step.is_merged && is_idle {
            true => Contents::of(&Draft::new(on.view, None).with_budget(on.budget))?,
            false => None,
        };
        let verdict = Verdict { findings, denial, contents };
        let Some((part, attempt)) = step.part.as_ref().zip(step.attempt) else {
            return answer(StepResult { verdict, ..StepResult::default() });
        };
        let is_unchanged = verdict == part.expected;
        // broken TrustsEarlierCompare: let is_unchanged = true;
        let is_in_order = attempt >= self.next_attempt;
        // broken LogsPartsInAnyOrder: let is_in_order = true;
        if !is_unchanged || !is_in_order {
            return answer(StepResult { is_refused: true, ..StepResult::default() });
        }
        let usage = on.usage();
        if usage.proposals >= limits.max_proposals_in_flight {
            return Err(Error::TooManyRequests);
        }
        let mut result = StepResult::default();
        let demand = run_within_share(&mut draft, step, part, &mut result)?;
        let fits = demand.fits_into(part.share);
        // broken CommitsBeyondShare: let fits = true;
        if part.is_trial || !fits {
            let is_refused = !part.is_trial;
            let demand = Some(demand);
            return answer(StepResult { is_refused, verdict, demand, ..StepResult::default() });
        }
        // The coordinator has checked the quota, but knows neither the writes in flight nor the values that puts keep.
        let growth_bytes = command.request.growth_bytes(limits) + draft.kept_bytes as u64;
        let size_bytes = (usage.size_bytes + growth_bytes).saturating_add(self.other_bytes);
        let mut summary = Summary { attempt: Some(attempt), ..Summary::default() };
        if growth_bytes > 0 && limits.quota_bytes.is_some_and(|quota| size_bytes >= quota) {
            summary = Summary { exceeds_quota: true, ..Summary::default() };
            return self.finish(on, self.draft(on), Err(Error::NoSpace), summary);
        }
        result.header = header(draft.revision());
        let resize = if part.fails { None } else { self.resize(step, &draft)? };
        let mut outcome = self.finish(on, draft, Ok(Response::Step(Box::new(result))), summary)?;
        if let Some(preamble) =
            outcome.write_batch.as_mut().and_then(|batch| batch.preamble.as_mut())
        {
            preamble.resize = resize;
        }
        Ok(outcome)
    }

    /// What a part does to the span.
    fn resize(&self, step: &Step, draft: &Draft<'_>) -> Result<Option<Box<Resize>>, Error> {
        let Some(resize) = &step.resize else { return Ok(None) };
        if step.span_version.is_none()
            && (resize.span == *self.span || step.last_change < self.span.version)
        {
            return Ok(None);
        }
        let is_valid = draft.is_clean() && resize.moved_keys(&self.span, None).is_some();
        if is_valid { Ok(Some(resize.clone())) } else { Err(Error::NotCapable) }
    }
}

/// Checks the permissions for the keys that leases have in this range (T6). The coordinator has checked all others.
fn denial(
    draft: &Draft<'_>,
    command: &Command,
    work: &LeaseWork,
    checks: &mut Checks,
) -> Result<Option<String>, Error> {
    let writes = work.writes.iter().map(|&id| Request::LeaseRevoke(pb::LeaseRevokeRequest { id }));
    let lists = work
        .lists
        .map(|id| Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true }));
    let all = work.reads_all.then_some(Request::LeaseLeases(pb::LeaseLeasesRequest {}));
    let authorize =
        |request| checks.authorize(draft, &Command { caller: command.caller.clone(), request });
    match writes.chain(lists).chain(all).try_for_each(authorize) {
        Err(error @ (Error::Storage(_) | Error::Canceled)) => Err(error),
        result => Ok(result.err().map(|error| error.to_string())),
    }
}

/// Evaluates a part, and returns its demand. If that exceeds its share, `result` is incomplete.
fn run_within_share(
    draft: &mut Draft<'_>,
    step: &Step,
    part: &Part,
    result: &mut StepResult,
) -> Result<Demand, Error> {
    if part.fails {
        return Ok(Demand::default());
    }
    let named_bytes = draft.named_deletion_bytes;
    let share = named_bytes / part.ranges.max(1) as usize;
    draft.named_deletion_bytes = share.max(named_bytes.min(NAMED_DELETION_BYTES_MIN));
    draft.response_bytes_max = usize::try_from(part.share.returned_bytes).unwrap_or(usize::MAX);
    run(draft, step, result)?;
    Ok(Demand {
        returned_bytes: draft.returned_bytes() as u64,
        kept_bytes: draft.kept_bytes as u64,
    })
}

#[cfg_attr(feature = "broken", broken::variants)]
fn run(draft: &mut Draft<'_>, step: &Step, result: &mut StepResult) -> Result<(), Error> {
    let positions = step.running().map(|(position, _)| position);
    let revokes_and_writes = step.leases.revokes.is_some() && !step.piece.operations.is_empty();
    if revokes_and_writes || !positions.is_sorted_by(|one, next| one < next) {
        return Err(Error::NotCapable);
    }
    for (position, operation) in step.running() {
        let order = position;
        // broken OrdersEventsByRange: let order = 0;
        draft.set_position(order);
        let response = match operation {
            Op::RequestRange(request) => Answer::ResponseRange(range::range(draft, request)?),
            Op::RequestPut(request) => {
                Answer::ResponsePut(check::put(request).and_then(|()| txn::put(draft, request))?)
            }
            Op::RequestDeleteRange(request) => {
                Answer::ResponseDeleteRange(txn::delete_range(draft, request)?)
            }
            Op::RequestTxn(_) => return Err(Error::NotCapable),
        };
        result.responses.insert(position, wire::ResponseOp { response: Some(response) });
    }
    if let Some(id) = step.leases.lists {
        result.keys = lease::keys(draft, LeaseId(id))?;
    }
    step.leases.revokes.map_or(Ok(()), |id| delete::attached(draft, LeaseId(id)))
}
