//! Evaluates a request or a [`Subrequest`] on the leader of a data range (W3, W4, T1).
//!
//! The code is the same as for a single-range keyspace. But the draft reads leases, users and alarms from the sequencer, and records what
//! it assumes about them. Each result that depends on the state becomes a write, even if it changes nothing, so that the sequencer checks
//! the assumptions and orders the result among the other writes.

use std::collections::BTreeSet;
use std::sync::Arc;

use mvcc::{KeySpan, LeaseId, View};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::wire::{self, Response as OpResponse};

use super::messages::{
    AttemptId, Denial, Intent, LeaseWork, Preamble, PrepareResult, Subrequest, Subresponse, Summary,
};
use super::shares::IntentSize;
use super::split_or_merge::SplitOrMerge;
use super::{DataSpan, Decisions, leased_ranges, transaction};
use crate::admission::{Admitted, Refusal};
use crate::error::Error;
use crate::evaluate::{Evaluation, Outcome, execute};
use crate::guards::{Claim, ClaimResults};
use crate::keyspace::{Checks, LeaseFacts, lease};
use crate::kv::basis::Basis;
use crate::kv::draft::Draft;
use crate::kv::{check, delete, range, txn};
use crate::request::{Command, Request, Response, header};

/// An intent may name this many bytes of deleted keys, however many ranges its transaction has. Otherwise the smallest deletions would
/// have to run alone.
const NAMED_DELETION_BYTES_MIN: usize = 16 << 10;

/// What an evaluation in a data range needs in addition to the state of the range.
pub(crate) struct WriteContext {
    pub(super) span: Arc<DataSpan>,
    pub(super) basis: Basis,
    pub(super) epoch: u64,
    /// The size of the other ranges, which counts for the quota.
    pub(super) other_bytes: u64,
    /// The leader refuses intents of earlier attempts (T2).
    pub(super) next_attempt: AttemptId,
    /// The decisions that no proposal contains yet.
    pub(super) resolution: Decisions,
    /// Whether the keyspace has had a recovery whose bump the local sequencer lacks.
    pub(super) awaits_bump: bool,
}

impl WriteContext {
    /// Evaluates a request whose keys are all in this range, or a subrequest of the coordinator.
    pub(crate) fn evaluate(
        &self,
        on: &Evaluation<'_>,
        command: &Command,
        checks: &mut Checks,
    ) -> Result<Outcome, Refusal> {
        if let Request::Subrequest(subrequest) = &command.request {
            // The coordinator gives up the attempt, so nothing needs to confirm the error.
            return self
                .evaluate_subrequest(on, command, subrequest, checks)
                .map_err(Refusal::Invalid);
        }
        let mut draft = self.draft(on);
        let mut summary = Summary::default();
        let response = match self.execute(on, command, checks, &mut draft, &mut summary) {
            Ok(response) => Ok(response),
            // These two errors depend on writes in flight or on the local sequencer, and both may turn out to be wrong. So the sequencer must
            // confirm them like any other result (W4).
            Err(Refusal::InState(error)) => Err(error),
            Err(Refusal::OverQuota) => {
                summary.exceeds_quota = true;
                Err(Error::NoSpace)
            }
            Err(other) => return Err(other),
        };
        if response.is_err() {
            // This drops the changes so far. The basis keeps the assumptions that have led to the error.
            draft = self.draft(on);
        }
        self.finish(on, draft, response, summary, None).map_err(Refusal::Invalid)
    }

    /// Admits a request, and writes its changes into `draft`.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn execute(
        &self,
        on: &Evaluation<'_>,
        command: &Command,
        checks: &mut Checks,
        draft: &mut Draft<'_>,
        summary: &mut Summary,
    ) -> Result<Response, Refusal> {
        let limits = &on.config.limits;
        let mut usage = on.usage();
        usage.size_bytes = usage.size_bytes.saturating_add(self.other_bytes);
        let request = Admitted::new(command, draft, checks, usage, limits)?;

        // The admission has checked the permission only for those keys of a lease that are in this range (T6).
        summary.checked_leases = transaction::checked_leases(draft, command, checks, limits)?;
        let leased_spans = leased_ranges::spans_of(draft, &summary.checked_leases)?;
        if !leased_spans.iter().all(|keys| self.has_all(keys)) {
            return Err(Refusal::Invalid(Error::NeedsCoordinator));
        }

        if let Some(fence) = checks.fence(draft, command)? {
            let has_locks = fence.claims().all(|(_, claim)| self.has_all(&claim.keys()));
            // broken ChecksTokenInOwnRange: let has_locks = true;
            if !has_locks {
                return Err(Refusal::Invalid(Error::NeedsCoordinator));
            }
            let results = self.examine_claims(draft, fence.claims(), checks)?;
            fence.check_in(draft, &results, &command.request)?;
        }

        let (response, _) = execute(draft, request, &LeaseFacts::default(), limits)?;
        request.check_growth(draft)?;
        Ok(response)
    }

    fn has_all(&self, keys: &KeySpan) -> bool {
        self.span.covers(&keys.start, keys.end.as_deref())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn examine_claims<'a>(
        &self,
        draft: &Draft<'_>,
        claims: impl Iterator<Item = (u32, &'a Claim)>,
        checks: &mut Checks,
    ) -> Result<ClaimResults, Error> {
        // A recovery may have restored a former holder of the lock in this range. The bump will make all present tokens invalid anyway
        // (G4).
        let awaits_bump = self.awaits_bump;
        // broken TrustsTokensBeforeBump: let awaits_bump = false;
        if awaits_bump {
            return Ok(ClaimResults::default());
        }
        checks.lock_holders.examine(draft, claims)
    }

    fn draft<'a>(&'a self, on: &Evaluation<'a>) -> Draft<'a> {
        let draft =
            Draft::new(on.view, on.overlay).with_budget(on.budget).based_on(Some(&self.basis));
        draft.writing_at(self.basis.provisional, &on.config.limits)
    }

    /// Turns a draft into a log entry, whose preamble has all that the sequencer needs for its decision (W3).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn finish(
        &self,
        on: &Evaluation<'_>,
        draft: Draft<'_>,
        response: Result<Response, Error>,
        summary: Summary,
        split_or_merge: Option<Box<SplitOrMerge>>,
    ) -> Result<Outcome, Error> {
        assert!(response.is_ok() || draft.is_clean(), "W4: an error is a write without changes");
        // broken AnswersFailedCompareAlone: if response.is_err() { return Ok(Outcome::new(response, None)); }
        let mut write_batch = draft.finish(on.term)?;
        let mut attaches = BTreeSet::new();
        for (row, value) in &write_batch.rows {
            if value.is_some()
                && let Some((LeaseId(lease), _)) = mvcc::attached::parse(row)
            {
                attaches.insert(lease);
            }
        }
        let summary = Summary {
            epoch: self.epoch,
            changes_keys: write_batch.commit.is_some(),
            assumed: self.basis.assumed.take(),
            attaches: attaches.into_iter().collect(),
            ..summary
        };
        let preamble =
            Preamble { write: Some(summary), resolution: self.resolution.clone(), split_or_merge };
        write_batch.preamble = Some(Box::new(preamble));
        Ok(Outcome::new(response, Some(write_batch)))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn evaluate_subrequest(
        &self,
        on: &Evaluation<'_>,
        command: &Command,
        subrequest: &Subrequest,
        checks: &mut Checks,
    ) -> Result<Outcome, Error> {
        let limits = &on.config.limits;
        let mut draft = self.draft(on);
        let without_write =
            |result| Ok(Outcome::new(Ok(Response::Subrequest(Box::new(result))), None));

        // 1. Each subrequest needs the prepare result. One without an intent asks for nothing else, except for the page of a merge.
        let prepare_result = prepare_result(on, self, &draft, command, subrequest, checks)?;
        let merge = subrequest.merge.as_deref().zip(prepare_result.merge.as_deref());
        let (Some(intent), Some(attempt)) = (&subrequest.intent, subrequest.attempt) else {
            let page = match merge {
                Some((step, own)) => step.read_page(own, on)?.map(Box::new),
                None => None,
            };
            return without_write(Subresponse { prepare_result, page, ..Subresponse::default() });
        };

        // 2. The coordinator has chosen the branches from an earlier prepare result, which must still hold (T1). All ranges must log their intents
        //    in the same order, or the sequencer would wait for ever (T2).
        let is_unchanged = prepare_result == intent.expected;
        // broken TrustsEarlierCompare: let is_unchanged = true;
        let is_in_order = attempt >= self.next_attempt;
        // broken LogsIntentsInAnyOrder: let is_in_order = true;
        if !is_unchanged || !is_in_order || merge.is_some_and(|(step, own)| !step.follows(own)) {
            return without_write(Subresponse { is_refused: true, ..Subresponse::default() });
        }
        let usage = on.usage();
        if usage.proposals >= limits.max_proposals_in_flight {
            return Err(Error::TooManyRequests);
        }

        // 3. Run the operations. In a trial, or if they exceed the share, discard the changes and return only their size (T7).
        let mut result = Subresponse::default();
        let size = run_within_share(&mut draft, subrequest, intent, &mut result)?;
        let fits = size.fits_into(intent.share);
        // broken CommitsBeyondShare: let fits = true;
        if intent.is_trial || !fits {
            let is_refused = !intent.is_trial;
            return without_write(Subresponse {
                is_refused,
                prepare_result,
                size: Some(size),
                ..Subresponse::default()
            });
        }

        // 4. The coordinator has checked the quota, but knows neither the writes in flight nor the values that puts keep. The write that
        //    raises the alarm is no intent, so the attempt fails.
        let growth_bytes = command.request.growth_bytes() + draft.kept_bytes as u64;
        let size_bytes = (usage.size_bytes + growth_bytes).saturating_add(self.other_bytes);
        if growth_bytes > 0 && limits.quota_bytes.is_some_and(|quota| size_bytes >= quota) {
            let summary = Summary { exceeds_quota: true, ..Summary::default() };
            return self.finish(on, self.draft(on), Err(Error::NoSpace), summary, None);
        }

        // 5. The intent becomes a write, even if it only reads. So no other write of this range can come between its prepare result and its
        //    revision.
        assert!(
            !intent.fails || draft.is_clean(),
            "T1: all intents of a failed transaction are empty"
        );
        result.header = header(draft.revision());
        let split_or_merge = self.split_or_merge(subrequest, intent, on.view)?.map(Box::new);
        let is_possible = |split_or_merge: &SplitOrMerge| {
            draft.is_clean() && split_or_merge.moved_keys(&self.span, on.view, None).is_some()
        };
        if !split_or_merge.as_deref().is_none_or(is_possible) {
            return Err(Error::NotCapable);
        }
        let summary = Summary { attempt: Some(attempt), ..Summary::default() };
        self.finish(on, draft, Ok(Response::Subrequest(Box::new(result))), summary, split_or_merge)
    }

    /// What an intent does to the span and to the staged keys.
    fn split_or_merge(
        &self,
        subrequest: &Subrequest,
        intent: &Intent,
        view: &View,
    ) -> Result<Option<SplitOrMerge>, Error> {
        if let Some(step) = &subrequest.merge {
            return step.split_or_merge(&self.span, view);
        }
        let Some(split_or_merge) = subrequest.split_or_merge.as_deref() else { return Ok(None) };
        if intent.fails {
            return Ok(None);
        }
        // After a recovery, a range keeps a span that is correct already, or that a running split has given to it. It drops the keys that a
        // merge has staged.
        if subrequest.span_version.is_none()
            && (split_or_merge.span == *self.span || subrequest.last_change < self.span.version)
        {
            return Ok(SplitOrMerge::dropping_staged(&self.span, view));
        }
        Ok(Some(split_or_merge.clone()))
    }
}

/// Everything in this range that determines what a transaction does (T1).
fn prepare_result(
    on: &Evaluation<'_>,
    context: &WriteContext,
    draft: &Draft<'_>,
    command: &Command,
    subrequest: &Subrequest,
    checks: &mut Checks,
) -> Result<PrepareResult, Error> {
    let records = draft.before();
    let lease_exists = |id| Ok(lease::find(&records, id)?.is_some());
    let checked = subrequest.sub_txn.examine(draft, &lease_exists)?;
    let denial = denial(draft, command, &subrequest.leases, checks)?;
    let merge =
        subrequest.merge.as_ref().map(|step| step.prepare_result(&context.span, on)).transpose()?;
    let claims = subrequest.claims.iter().map(|(&position, claim)| (position, claim));
    Ok(PrepareResult::new(checked, denial, merge, context.examine_claims(draft, claims, checks)?))
}

/// Checks the permissions for the keys that leases have in this range (T6). The coordinator has checked all others.
fn denial(
    draft: &Draft<'_>,
    command: &Command,
    work: &LeaseWork,
    checks: &mut Checks,
) -> Result<Option<Denial>, Error> {
    // These requests are only authorized, and never executed. They need exactly the permissions that must be checked.
    let mut requests = Vec::new();
    for &id in &work.writes {
        requests.push(Request::LeaseRevoke(pb::LeaseRevokeRequest { id }));
    }
    if let Some(id) = work.lists {
        requests.push(Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true }));
    }
    if work.reads_all {
        requests.push(Request::LeaseLeases(pb::LeaseLeasesRequest {}));
    }
    for request in requests {
        let command = Command::new(command.caller.clone(), request);
        if let Err(error) = checks.authorize(draft, &command) {
            return match Denial::of(&error) {
                Some(denial) => Ok(Some(denial)),
                // The check has not finished, for example because the state cannot be read.
                None => Err(error),
            };
        }
    }
    Ok(None)
}

/// Evaluates an intent, and returns its size. If that exceeds its share, `result` is incomplete.
fn run_within_share(
    draft: &mut Draft<'_>,
    subrequest: &Subrequest,
    intent: &Intent,
    result: &mut Subresponse,
) -> Result<IntentSize, Error> {
    if intent.fails {
        return Ok(IntentSize::default());
    }
    let named_bytes = draft.named_deletion_bytes;
    let share = named_bytes / intent.ranges.max(1) as usize;
    draft.named_deletion_bytes = share.max(named_bytes.min(NAMED_DELETION_BYTES_MIN));
    draft.response_bytes_max = usize::try_from(intent.share.returned_bytes).unwrap_or(usize::MAX);
    run(draft, subrequest, result)?;
    Ok(IntentSize {
        returned_bytes: draft.returned_bytes() as u64,
        kept_bytes: draft.kept_bytes as u64,
    })
}

#[cfg_attr(feature = "broken", broken::variants)]
fn run(
    draft: &mut Draft<'_>,
    subrequest: &Subrequest,
    result: &mut Subresponse,
) -> Result<(), Error> {
    // No correct coordinator sends such an intent, and a draft would not accept its changes.
    let positions = subrequest.running().map(|(position, _)| position);
    let revokes_and_writes =
        subrequest.leases.revokes.is_some() && !subrequest.sub_txn.operations.is_empty();
    if revokes_and_writes || !positions.is_sorted_by(|one, next| one < next) {
        return Err(Error::NotCapable);
    }
    for (position, operation) in subrequest.running() {
        // Watches order the events of all ranges by this position (T6).
        let order = position;
        // broken OrdersEventsByRange: let order = 0;
        draft.set_position(order);
        let response = match operation {
            Op::RequestRange(request) => OpResponse::ResponseRange(range::range(draft, request)?),
            Op::RequestPut(request) => {
                check::put(request)?;
                OpResponse::ResponsePut(txn::put(draft, request)?)
            }
            Op::RequestDeleteRange(request) => {
                OpResponse::ResponseDeleteRange(txn::delete_range(draft, request)?)
            }
            Op::RequestTxn(_) => return Err(Error::NotCapable),
        };
        result.responses.insert(position, wire::ResponseOp { response: Some(response) });
    }
    if let Some(id) = subrequest.leases.lists {
        result.keys = lease::keys(draft, LeaseId(id))?;
    }
    if let Some(id) = subrequest.leases.revokes {
        delete::attached(draft, LeaseId(id))?;
    }
    Ok(())
}
