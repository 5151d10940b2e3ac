//! Which ranges a request concerns, and what it does in them and in the sequencer.
//!
//! | request | ranges |
//! |---|---|
//! | Put, DeleteRange, Txn | those of its keys, in all branches |
//! | such a write of guarded keys, with a fencing token | also those with the keys of the lock |
//! | the revocation or expiry of a lease; the list of its keys | the *ranges with leased keys*: all that have attached a key to the lease |
//! | a put with a lease, or a keep-alive, by a user without the role `root` | also the ranges with leased keys, which check the permissions |
//! | the list of all leases, by such a user | all |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use mvcc::{KeySpan, LeaseId, Revision, View};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::wire::Response as OpResponse;

use super::RangeId;
use super::merging::MergeStep;
use super::messages::{LeaseWork, Subrequest, Subresponse};
use super::plan::{Item, check_copies, visit};
use super::{Branches, Layout, Plan, Totals, leased_ranges, rows};
use super::{DataSpan, LayoutChange, SplitOrMerge};
use crate::error::Error;
use crate::guards::{self, Claim, ClaimResults, Fence, FenceRules};
use crate::keyspace::{Checks, LeaseFacts, lease};
use crate::kv::budget::{Budget, spend_bytes};
use crate::kv::draft::Draft;
use crate::request::{Command, Request, Response, header};
use crate::{Caller, Limits};

/// A request may name this many leases for each operation that [`Limits::max_txn_ops`] permits. The sequencer checks each of them.
const LEASES_PER_OPERATION: usize = 8;
/// No request may name more leases than this. One entry of the sequencer has space for the rows of that many leases.
pub(super) const LEASES_MAX: usize = 2048;

/// The memory that the coordinator and the router need for each range of a transaction, and for each compare or operation in a range.
const SUBREQUEST_BYTES: usize = 512;
const ITEM_BYTES: usize = 512;

impl Layout {
    /// The data range that executes a request alone. All other requests go to the sequencer.
    #[must_use]
    pub fn only_range(&self, request: &Request) -> Option<RangeId> {
        // All places from the first to the last one that the request names.
        let mut all: Option<Range<usize>> = None;
        request.visit_keys(|key, range_end| {
            let places = self.places(key, range_end);
            let all = all.get_or_insert(places.clone());
            all.start = all.start.min(places.start);
            all.end = all.end.max(places.end);
        });
        match &self.ranges()[all?] {
            [only] => Some(only.id()),
            _ => None,
        }
    }

    /// The number of data ranges that take part in a request for the leader, according to the table in the description of this module.
    /// `is_restricted` says whether the permissions of the caller depend on the keys.
    ///
    /// # Errors
    /// If the sequencer cannot be read.
    pub fn visits(
        &self,
        sequencer: &View,
        command: &Command,
        is_restricted: bool,
    ) -> Result<usize, Error> {
        let request = &command.request;
        let leases = match request {
            Request::LeaseLeases(_) if is_restricted => return Ok(self.ranges().len()),
            Request::LeaseTimeToLive(get) if get.keys => BTreeSet::from([get.id]),
            Request::LeaseRevoke(_) => named_leases(request),
            _ if is_restricted => named_leases(request),
            _ => BTreeSet::new(),
        };
        let leased_spans =
            leased_ranges::spans_of(&Draft::new(sequencer, None), leases.iter().take(LEASES_MAX))?;
        let mut places: Vec<_> = leased_spans.iter().map(|span| self.places_of(span)).collect();
        request.visit_keys(|key, range_end| places.push(self.places(key, range_end)));
        places.extend(self.places_of_locks(sequencer, command)?);
        // The intervals may overlap, and each range counts once.
        places.sort_by_key(|places| places.start);
        let mut count = 0;
        let mut counted_end = 0;
        for Range { start, end } in places {
            count += end.saturating_sub(start.max(counted_end));
            counted_end = counted_end.max(end);
        }
        Ok(count)
    }

    /// The places of the ranges that examine the fencing tokens of a request. All ranges count if it would take long to find them.
    fn places_of_locks(
        &self,
        sequencer: &View,
        command: &Command,
    ) -> Result<Vec<Range<usize>>, Error> {
        if command.fencing_tokens.as_slice().is_empty()
            && !matches!(command.request, Request::Txn(_))
        {
            return Ok(Vec::new());
        }
        let rules = FenceRules::read(&Draft::new(sequencer, None))?;
        let _budget = Budget::new(&Limits::default());
        let Ok(fence) = Fence::of(&rules, command) else {
            return Ok(vec![self.places_of(&KeySpan::all())]);
        };
        Ok(fence
            .iter()
            .flat_map(Fence::claims)
            .map(|(_, claim)| self.places_of(&claim.keys()))
            .collect())
    }
}

impl DataSpan {
    /// Whether a request was meant for another span of this range.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn refuses(&self, request: &Request) -> bool {
        // broken IgnoresNewSpan: return false;
        if let Request::Subrequest(subrequest) = request {
            return subrequest.span_version.is_some_and(|planned| planned < self.version);
        }
        let mut has_all = true;
        request.visit_keys(|key, end| {
            has_all &= self.covers(key, Some(end).filter(|end| *end != [0]))
        });
        !has_all
    }
}

/// The leases that a request attaches keys to, renews or revokes.
fn named_leases(request: &Request) -> BTreeSet<i64> {
    let mut leases = BTreeSet::new();
    let mut add = |id| {
        if id != 0 {
            leases.insert(id);
        }
    };
    match request {
        Request::Put(put) => add(put.lease),
        Request::LeaseRevoke(revoke) => add(revoke.id),
        Request::LeaseKeepAlive(renewal) => add(renewal.id),
        Request::Txn(txn) => visit(txn, &mut |item| {
            if let Item::Operation(Op::RequestPut(put)) = item {
                add(put.lease);
            }
        }),
        _ => {}
    }
    leases
}

/// The leases that a request names, if its caller needs write permission for all their keys.
pub(super) fn checked_leases(
    state: &Draft<'_>,
    command: &Command,
    checks: &mut Checks,
    limits: &Limits,
) -> Result<Vec<i64>, Error> {
    let leases = named_leases(&command.request);
    if leases.len() > limits.max_txn_ops.saturating_mul(LEASES_PER_OPERATION).clamp(1, LEASES_MAX) {
        return Err(Error::TooManyOps);
    }
    let is_checked = !leases.is_empty() && checks.is_restricted(state, &command.caller)?;
    Ok(if is_checked { leases.into_iter().collect() } else { Vec::new() })
}

/// Why a transaction runs.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Purpose {
    /// The request of a client takes effect with the intents.
    Request(Command),
    /// The ranges only check permissions. Then the sequencer executes the request alone.
    Permission(Command),
    Expiry(LeaseId),
    /// Brings all ranges to one revision, and to their spans in the layout, after this number of recoveries.
    Recovery(u64, crate::timelines::Fork),
    /// A split or a merge, and the layout after it.
    SplitOrMerge(LayoutChange, Arc<Layout>),
}

/// A transaction over several ranges, for the [`Coordinator`](super::Coordinator). Its request has passed the admission in the sequencer.
#[derive(Clone, Debug, PartialEq)]
pub struct DistributedTxn {
    pub(super) purpose: Purpose,
    plan: Option<Plan>,
    fence: Option<Fence>,
    /// The claims of the fence that each range examines, by their positions.
    claims: BTreeMap<RangeId, BTreeMap<u32, Claim>>,
    pub(super) leases: LeaseWork,
    /// The ids of the ranges, each with the position of its sub-transaction in the plan.
    pub(super) ranges: BTreeMap<RangeId, Option<usize>>,
    /// The [epoch](Totals::epoch) of the admission.
    pub(super) epoch: u64,
    /// The layout for which it was planned, and its [last change](Totals::last_change).
    pub(super) layout: Arc<Layout>,
    last_change: u64,
    /// The limit for the response in addition to [`Limits::response_bytes_max`].
    pub(super) response_bytes_max: usize,
}

/// What the sequencer has contributed to an accepted transaction.
#[derive(Clone, Debug)]
pub(super) struct Accepted {
    /// The revisions before and after it.
    pub(super) base: Revision,
    pub(super) revision: Revision,
    /// The response about a listed lease, without its keys.
    pub(super) lease: Option<Response>,
}

impl LeaseWork {
    /// The ranges that have keys of these leases.
    pub(super) fn leased_ranges(
        &self,
        sequencer: &Draft<'_>,
        layout: &Layout,
    ) -> Result<Vec<RangeId>, Error> {
        layout.leased_ranges(sequencer, self.writes.iter().chain(&self.lists).chain(&self.revokes))
    }
}

impl DistributedTxn {
    /// Returns `None` if the sequencer can execute the request alone.
    pub(crate) fn of_request(
        sequencer: &Draft<'_>,
        layout: &Arc<Layout>,
        command: &Command,
        checks: &mut Checks,
        facts: &LeaseFacts,
        limits: &Limits,
    ) -> Result<Option<Self>, Error> {
        let mut leases = LeaseWork {
            writes: checked_leases(sequencer, command, checks, limits)?,
            ..LeaseWork::default()
        };
        // A request for keys runs as a transaction with one operation.
        let single = |operation| pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(operation) }],
            ..Default::default()
        };
        let mut txn = None;
        match &command.request {
            Request::Range(range) => {
                txn = Some(single(Op::RequestRange(pb::RangeRequest {
                    revision: range.revision.max(0),
                    ..range.clone()
                })))
            }
            Request::Put(put) => txn = Some(single(Op::RequestPut(put.clone()))),
            Request::DeleteRange(delete) => {
                txn = Some(single(Op::RequestDeleteRange(delete.clone())))
            }
            Request::Txn(request) => txn = Some(request.clone()),
            Request::ClearLock(lock) => txn = Some(guards::floor::clearing(sequencer, lock)?),
            Request::LeaseRevoke(revoke) => leases.revokes = Some(revoke.id),
            Request::LeaseKeepAlive(renewal) => {
                // A late keep-alive may report the expiry only when that is decided (T5).
                leases.revokes = facts.is_expired.then_some(renewal.id)
            }
            Request::LeaseTimeToLive(get) if get.keys => leases.lists = Some(get.id),
            Request::LeaseLeases(_) => {
                leases.reads_all = checks.is_restricted(sequencer, &command.caller)?
            }
            _ => return Ok(None),
        }
        let plan = txn.map(|txn| Plan::new(layout, txn, limits)).transpose()?;
        let purpose = match leases.revokes.or(leases.lists) {
            // The sequencer answers that the lease does not exist.
            Some(id) if lease::find(sequencer, LeaseId(id))?.is_none() => return Ok(None),
            None if plan.is_none() => Purpose::Permission(command.clone()),
            _ => Purpose::Request(command.clone()),
        };
        let Some(mut txn) = Self::new(sequencer, layout, purpose, plan, leases)? else {
            return Ok(None);
        };
        if let Some(fence) = checks.fence(sequencer, command)? {
            txn.add_fence(fence, limits)?;
        }
        // Each further range gets a copy of the list of leases.
        check_copies(txn.leases.writes.len() * (txn.ranges.len() - 1), limits)?;
        Ok(Some(txn))
    }

    /// Lets the ranges of the locks take part (G3).
    fn add_fence(&mut self, fence: Fence, limits: &Limits) -> Result<(), Error> {
        let mut copies = 0;
        for (position, claim) in fence.claims() {
            let places = self.layout.places_of(&claim.keys());
            copies += places.len();
            check_copies(copies, limits)?;
            spend_bytes(ITEM_BYTES * places.len())?;
            for range in &self.layout.ranges()[places] {
                self.ranges.entry(range.id()).or_default();
                self.claims.entry(range.id()).or_default().insert(position, claim.clone());
            }
        }
        self.fence = Some(fence);
        Ok(())
    }

    /// Returns `None` if no range has keys of the lease.
    pub(crate) fn of_expiry(
        sequencer: &Draft<'_>,
        layout: &Arc<Layout>,
        id: LeaseId,
    ) -> Result<Option<Self>, Error> {
        Self::new(
            sequencer,
            layout,
            Purpose::Expiry(id),
            None,
            LeaseWork { revokes: Some(id.0), ..LeaseWork::default() },
        )
    }

    /// Collects the ranges of a transaction. Returns `None` if it has none.
    pub(super) fn new(
        sequencer: &Draft<'_>,
        layout: &Arc<Layout>,
        purpose: Purpose,
        plan: Option<Plan>,
        leases: LeaseWork,
    ) -> Result<Option<Self>, Error> {
        let mut ranges: BTreeMap<_, _> =
            leases.leased_ranges(sequencer, layout)?.into_iter().map(|id| (id, None)).collect();
        if leases.reads_all || matches!(purpose, Purpose::Recovery(..)) {
            ranges.extend(layout.ranges().iter().map(|range| (range.id(), None)));
        }
        if let Some(plan) = &plan {
            for (at, (range, _)) in plan.sub_txns().iter().enumerate() {
                ranges.insert(*range, Some(at));
            }
        }
        if let Purpose::SplitOrMerge(change, _) = &purpose {
            ranges.insert(change.left(), None);
            // The right-hand range of a split has no log yet.
            if change.is_merge {
                ranges.insert(change.right(), None);
            }
        }
        if ranges.is_empty() {
            return Ok(None);
        }
        let Totals { epoch, last_change, .. } = rows::read(sequencer, rows::TOTALS)?;
        Ok(Some(Self {
            purpose,
            plan,
            fence: None,
            claims: BTreeMap::new(),
            leases,
            ranges,
            epoch,
            layout: Arc::clone(layout),
            last_change,
            response_bytes_max: usize::MAX,
        }))
    }

    /// Refuses the request without an effect if it would return more than this number of bytes.
    pub fn limit_response(&mut self, bytes_max: usize) {
        self.response_bytes_max = bytes_max;
    }

    /// Turns the step of a merge into its refusal, which needs only the left range. The left range then drops its staged keys.
    pub fn refuse_merge(&mut self) {
        if let Purpose::SplitOrMerge(change, _) = &self.purpose {
            self.ranges.remove(&change.right());
        }
    }

    /// The approximate memory that its subrequests need, in bytes. The request itself is not included.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let sub_txns = self.plan.iter().flat_map(Plan::sub_txns);
        let items: usize =
            sub_txns.map(|(_, sub_txn)| sub_txn.compares.len() + sub_txn.operations.len()).sum();
        let claims: usize = self.claims.values().map(BTreeMap::len).sum();
        let subrequest_bytes = SUBREQUEST_BYTES + size_of_val(&self.leases.writes[..]);
        self.ranges.len() * subrequest_bytes + (items + claims) * ITEM_BYTES
    }

    pub(super) fn caller(&self) -> Caller {
        match &self.purpose {
            Purpose::Request(command) | Purpose::Permission(command) => command.caller.clone(),
            Purpose::Expiry(_) | Purpose::Recovery(..) | Purpose::SplitOrMerge(..) => Caller::Node,
        }
    }

    /// Whether it renews a lease or ends an expired one, so that a delay would change the lifetime of the lease.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_expiry()
            || matches!(
                self.purpose,
                Purpose::Permission(Command { request: Request::LeaseKeepAlive(_), .. })
            )
    }

    /// Whether it revokes a lease because of its deadline.
    pub(super) fn is_expiry(&self) -> bool {
        matches!(
            self.purpose,
            Purpose::Expiry(_)
                | Purpose::Request(Command { request: Request::LeaseKeepAlive(_), .. })
        )
    }

    /// The subrequest that asks one of its ranges for a prepare result.
    pub(super) fn subrequest(&self, range: RangeId) -> Subrequest {
        let own = self.layout.range(range).expect("the transaction was planned for this layout");
        let mut subrequest = Subrequest {
            leases: self.leases.clone(),
            epoch: self.epoch,
            span_version: Some(own.version),
            claims: self.claims.get(&range).cloned().unwrap_or_default(),
            ..Subrequest::default()
        };
        if let Some(plan) = &self.plan
            && let Some(at) = self.ranges[&range]
        {
            let (_, sub_txn) = &plan.sub_txns()[at];
            subrequest.sub_txn = sub_txn.clone();
        }
        match &self.purpose {
            // The range may have lost a split or a merge. So it takes its span from the layout, whatever span it has now.
            Purpose::Recovery(..) => {
                subrequest.span_version = None;
                subrequest.split_or_merge = Some(Box::new(SplitOrMerge::to(own.clone())));
                subrequest.last_change = self.last_change;
            }
            Purpose::SplitOrMerge(change, after) => {
                let span = after.range(change.left()).expect("the left range remains").clone();
                if change.is_merge {
                    let step = MergeStep { merged: span, after: None, page: None };
                    subrequest.merge = Some(Box::new(step));
                } else {
                    let right_hand = after.range(change.right()).cloned();
                    subrequest.split_or_merge = Some(Box::new(SplitOrMerge {
                        span,
                        right_hand,
                        ..SplitOrMerge::default()
                    }));
                }
            }
            Purpose::Request(_) | Purpose::Permission(_) | Purpose::Expiry(_) => {}
        }
        subrequest
    }

    /// Whether it is a split, a merge, or the transaction after a recovery.
    pub(super) fn changes_layout(&self) -> bool {
        matches!(self.purpose, Purpose::Recovery(..) | Purpose::SplitOrMerge(..))
    }

    pub(super) fn is_merge(&self) -> bool {
        matches!(&self.purpose, Purpose::SplitOrMerge(change, _) if change.is_merge)
    }

    /// The operations that run with the prepare results of these responses, or the error for the client.
    pub(super) fn choose<'a>(
        &self,
        responses: impl Iterator<Item = &'a Subresponse> + Clone,
    ) -> Result<Branches, Error> {
        // The right range of a merge sends its keys only if it is idle (P6).
        if self.is_merge() && responses.clone().all(|response| response.page.is_none()) {
            return Err(Error::RangeChanged);
        }
        let prepare_results = responses.map(|response| &response.prepare_result);
        let mut claims = ClaimResults::default();
        for prepare_result in prepare_results.clone() {
            prepare_result.check_permission()?;
            claims.add_all(&prepare_result.claims);
        }
        let Some(plan) = &self.plan else { return Ok(Branches::default()) };
        let permit = |branches: &Branches| match &self.fence {
            Some(fence) => fence.check(&claims, plan.running(branches)),
            None => Ok(()),
        };
        plan.choose_permitted(prepare_results.map(|prepare_result| &prepare_result.checked), permit)
    }

    /// The response to the client. `None` if the results do not belong to the request.
    pub(super) fn respond(
        &self,
        branches: &Branches,
        accepted: Accepted,
        mut results: BTreeMap<RangeId, Subresponse>,
    ) -> Option<Response> {
        let Purpose::Request(Command { request, .. }) = &self.purpose else {
            return Some(Response::Stored);
        };
        let header = header(accepted.revision);
        Some(match (request, accepted.lease) {
            (Request::ClearLock(_), _) => Response::Stored,
            (Request::LeaseRevoke(_), _) => {
                Response::LeaseRevoke(pb::LeaseRevokeResponse { header })
            }
            (Request::LeaseKeepAlive(renewal), _) => {
                let header = self::header(accepted.base);
                Response::LeaseKeepAlive(pb::LeaseKeepAliveResponse {
                    header,
                    id: renewal.id,
                    ttl: 0,
                })
            }
            (_, Some(Response::LeaseTimeToLive(lease))) => {
                let mut keys: Vec<_> =
                    results.into_values().flat_map(|result| result.keys).collect();
                keys.sort();
                Response::LeaseTimeToLive(pb::LeaseTimeToLiveResponse { header, keys, ..lease })
            }
            _ => {
                let plan = self.plan.as_ref()?;
                // The sub-transactions are in key order, but the ids of ranges are not.
                let results = plan.sub_txns().iter().filter_map(|(range, _)| results.remove(range));
                let mut txn = plan
                    .respond(branches, results.flat_map(|result| result.responses), accepted.base)
                    .ok()?;
                if let Request::Txn(_) = request {
                    return Some(Response::Txn(txn));
                }
                // Any other request has run as a transaction with one operation.
                match txn.responses.pop()?.response? {
                    OpResponse::ResponseRange(range) => Response::Range(range),
                    OpResponse::ResponsePut(put) => Response::Put(put),
                    OpResponse::ResponseDeleteRange(delete) => Response::DeleteRange(delete),
                    OpResponse::ResponseTxn(_) => return None,
                }
            }
        })
    }
}
