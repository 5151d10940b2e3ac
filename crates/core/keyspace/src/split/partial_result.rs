//! Which queries each kind of [`Read`](super::Read) needs, and how their answers make up its result.
//!
//! - A transaction first asks for the results of its compares, and then lists the ranges of its branch, all at one revision.
//! - A hash passes through the ranges in key order, and each continues the checksum. So it does not depend on the boundaries.
//! - A preview adds up the previews of the ranges.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use mvcc::View;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, wire};

use super::RangeId;
use super::listing::Listing;
use super::pages::{CompareQuery, HashPage, HashQuery, PreviewQuery};
use super::query::{Answer, AnswerKind, Query, QueryKind};
use super::read::{Keep, ReadKind, ReadStep, SequencerState};
use super::rows;
use super::{CachedSequencer, Plan, SubTxn};
use crate::admission::{self, Admitted};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::{range, stream::RangeStream, txn};
use crate::limits::Limits;
use crate::request::{Request, Response, header};

type Queries = Vec<(RangeId, Query)>;

/// The partial result of a read.
pub(super) enum PartialResult {
    Range(Listing),
    Stream(Listing),
    Txn(ReadOnlyTxn),
    Hash(Hashing),
    Preview(usize),
}

impl PartialResult {
    /// Begins a read. Also returns the queries that must be answered before [`PartialResult::next`].
    pub(super) fn new(
        sequencer: &mut CachedSequencer<'_>,
        state: &mut SequencerState,
        kind: ReadKind<'_>,
        limits: &Limits,
    ) -> Result<(Self, Queries), Error> {
        let partial = match kind {
            ReadKind::Response(request) => match Admitted::read(request, limits)?.request() {
                Request::Range(request) => Self::Range(listing(sequencer, state, request)?),
                Request::Txn(request) => {
                    return ReadOnlyTxn::begin(sequencer, state, request, limits);
                }
                Request::Hash(_) => Self::Hash(Hashing::new(sequencer, state, None)?),
                Request::HashKv(request) => {
                    Self::Hash(Hashing::new(sequencer, state, Some(request.revision))?)
                }
                _ => return Err(Error::NotCapable),
            },
            ReadKind::Stream(request) => {
                RangeStream::check(request)?;
                Self::of_stream(listing(sequencer, state, request)?)
            }
            ReadKind::Rest(stream) => {
                let mut listing = listing(sequencer, state, &stream.unsent())?;
                listing.add_sent(stream.sent);
                // The header has the revision at which the stream has begun.
                state.revision = stream.newest;
                Self::of_stream(listing)
            }
            ReadKind::Preview(request) => {
                return Ok((Self::Preview(0), previews(sequencer, state, request, limits)?));
            }
        };
        Ok((partial, Vec::new()))
    }

    /// A stream that is not in key order needs all records before it can send the first, so it runs like a Range request.
    fn of_stream(listing: Listing) -> Self {
        if listing.is_in_order() { Self::Stream(listing) } else { Self::Range(listing) }
    }

    /// The next step, once all queries are answered. The step may contain any number of new queries.
    pub(super) fn next(&mut self, sequencer: &SequencerState) -> Result<ReadStep, Error> {
        Ok(match self {
            Self::Stream(listing) if listing.has_part() => ReadStep::Part(listing.take_part()),
            Self::Range(listing) | Self::Stream(listing) => {
                let queries = listing.queries(sequencer);
                if queries.is_empty() {
                    ReadStep::Done(Response::Range(respond(listing, sequencer)?))
                } else {
                    ReadStep::Ask(queries)
                }
            }
            Self::Txn(transaction) => transaction.next(sequencer)?,
            Self::Hash(hashing) => hashing.next(sequencer)?,
            Self::Preview(bytes) => ReadStep::Previewed(*bytes),
        })
    }

    pub(super) fn receive(&mut self, answer: AnswerKind, keep: Keep<'_>) -> Result<(), Error> {
        match (self, answer) {
            (Self::Range(listing), AnswerKind::Keys(page)) => listing.receive(page, keep),
            (Self::Stream(listing), AnswerKind::Keys(page)) => listing.receive(page, &mut |_| true),
            (Self::Txn(txn), AnswerKind::Keys(page)) => {
                txn.listings
                    .get_mut(txn.complete)
                    .ok_or_else(Answer::mismatch)?
                    .receive(page, keep);
            }
            (Self::Txn(txn), AnswerKind::Compares(checked)) => {
                for (position, holds) in checked.compares {
                    *txn.holds.entry(position).or_insert(true) &= holds;
                }
            }
            (Self::Hash(hashing), AnswerKind::Hash(page)) => {
                let ends_range = page.next.is_empty();
                if ends_range {
                    hashing.places.start += 1;
                }
                hashing.query.after = page;
            }
            (Self::Preview(sum), AnswerKind::Preview(bytes)) => {
                *sum = sum.saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX));
            }
            _ => return Err(Answer::mismatch()),
        }
        Ok(())
    }

    /// What a stream has not sent yet. Its header has the revision `newest`.
    pub(super) fn rest(&self, newest: mvcc::Revision) -> Option<RangeStream> {
        if let Self::Stream(listing) = self { Some(listing.rest(newest)) } else { None }
    }

    pub(super) fn is_hash(&self) -> bool {
        matches!(self, Self::Hash(_))
    }

    pub(super) fn has_part(&self) -> bool {
        matches!(self, Self::Stream(listing) if listing.has_part())
    }

    pub(super) fn drop_records(&mut self) {
        match self {
            Self::Range(listing) => listing.kvs = Vec::new(),
            Self::Txn(txn) => {
                for listing in &mut txn.listings {
                    listing.kvs = Vec::new();
                }
            }
            Self::Stream(_) | Self::Hash(_) | Self::Preview(_) => {}
        }
    }
}

fn listing(
    sequencer: &mut CachedSequencer<'_>,
    state: &mut SequencerState,
    request: &pb::RangeRequest,
) -> Result<Listing, Error> {
    let at = range::revision(&Draft::new(sequencer.view, None), request.revision)?;
    let places = state.layout.places(&request.key, &request.range_end);
    Ok(Listing::new(request, at, state.include(sequencer, places)?))
}

fn respond(
    listing: &mut Listing,
    sequencer: &SequencerState,
) -> Result<wire::RangeResponse, Error> {
    Ok(wire::RangeResponse { header: header(sequencer.revision), ..listing.respond()? })
}

/// Queries at the newest revision, for the ranges with these ids.
fn ask(
    sequencer: &mut CachedSequencer<'_>,
    state: &mut SequencerState,
    mut kinds: BTreeMap<RangeId, QueryKind>,
) -> Result<Queries, Error> {
    let mut queries = Vec::new();
    for place in 0..state.layout.ranges().len() {
        if let Some(kind) = kinds.remove(&state.layout.ranges()[place].id()) {
            state.include(sequencer, place..place + 1)?;
            queries.extend(state.query(place, state.revision.0, kind));
        }
    }
    Ok(queries)
}

/// A transaction whose operations are all Range requests.
pub(super) struct ReadOnlyTxn {
    compares: Vec<pb::Compare>,
    /// The results of the compares that have found keys.
    holds: BTreeMap<u32, bool>,
    /// The branches for success and for failure, until one is chosen.
    branches: Option<[Result<Vec<Listing>, Error>; 2]>,
    succeeded: bool,
    listings: Vec<Listing>,
    /// The number of complete listings.
    complete: usize,
}

impl ReadOnlyTxn {
    fn begin(
        sequencer: &mut CachedSequencer<'_>,
        state: &mut SequencerState,
        request: &pb::TxnRequest,
        limits: &Limits,
    ) -> Result<(PartialResult, Queries), Error> {
        let mut operation = |op: &pb::RequestOp| {
            let Some(Op::RequestRange(range)) = &op.request else { return Err(Error::NotLeader) };
            txn::check_range(&Draft::new(sequencer.view, None), range)?;
            listing(sequencer, state, range)
        };
        // Both branches need this state of the sequencer (R1). An error counts only if its branch is chosen.
        let branches = Some(
            [&request.success, &request.failure]
                .map(|ops| ops.iter().map(&mut operation).collect()),
        );
        let compares = request.compare.clone();
        let revision = state.revision.0;
        let plan = Plan::new(
            &state.layout,
            pb::TxnRequest { compare: compares.clone(), ..Default::default() },
            limits,
        )?;
        let kind = |(id, sub_txn): &(RangeId, SubTxn)| {
            (
                *id,
                QueryKind::Compares(CompareQuery { revision, compares: sub_txn.compares.clone() }),
            )
        };
        let queries = ask(sequencer, state, plan.sub_txns().iter().map(kind).collect())?;
        let txn = Self {
            compares,
            holds: BTreeMap::new(),
            branches,
            succeeded: false,
            listings: Vec::new(),
            complete: 0,
        };
        Ok((PartialResult::Txn(txn), queries))
    }

    fn next(&mut self, sequencer: &SequencerState) -> Result<ReadStep, Error> {
        // The first call has the results of all compares, and chooses the branch.
        if let Some([success, failure]) = self.branches.take() {
            let holds = |(position, compare)| {
                self.holds
                    .get(&position)
                    .copied()
                    .unwrap_or_else(|| txn::holds_without_keys(compare))
            };
            self.succeeded = (0..).zip(&self.compares).all(holds);
            self.listings = if self.succeeded { success } else { failure }?;
        }
        while let Some(listing) = self.listings.get_mut(self.complete) {
            let queries = listing.queries(sequencer);
            if !queries.is_empty() {
                return Ok(ReadStep::Ask(queries));
            }
            self.complete += 1;
        }
        let response = |listing| {
            Ok(wire::ResponseOp {
                response: Some(wire::Response::ResponseRange(respond(listing, sequencer)?)),
            })
        };
        let responses = self.listings.iter_mut().map(response).collect::<Result<_, Error>>()?;
        Ok(ReadStep::Done(Response::Txn(wire::TxnResponse {
            header: header(sequencer.revision),
            succeeded: self.succeeded,
            responses,
        })))
    }
}

/// A Hash or a HashKV request.
pub(super) struct Hashing {
    query: HashQuery,
    places: Range<usize>,
    /// For a Hash request: the sequencer, until its leases, users and alarms are hashed.
    records: Option<View>,
    /// For a HashKV request: the compacted revision of its response.
    compact_mark: Option<i64>,
}

impl Hashing {
    /// `keys_at` is the revision of a HashKV request.
    fn new(
        sequencer: &mut CachedSequencer<'_>,
        state: &mut SequencerState,
        keys_at: Option<i64>,
    ) -> Result<Self, Error> {
        let draft = Draft::new(sequencer.view, None);
        let last = range::revision(&draft, keys_at.unwrap_or(0))?.0;
        let first = if keys_at.is_some() { last } else { sequencer.view.compacted().0 };
        Ok(Self {
            query: HashQuery { first, last, after: HashPage::default() },
            places: state.include(sequencer, 0..state.layout.ranges().len())?,
            records: keys_at.is_none().then(|| sequencer.view.clone()),
            compact_mark: keys_at.map(|_| draft.compact_mark()).transpose()?,
        })
    }

    fn next(&mut self, sequencer: &SequencerState) -> Result<ReadStep, Error> {
        if let Some(records) = &self.records {
            // The other rows change in the background, without a request of a client.
            self.query.after.sum = records.hash_meta(&|key| {
                !key.starts_with(rows::PREFIX) && !key.starts_with(mvcc::protected::PREFIX)
            })?;
            self.records = None;
        }
        // A range remains the first one until a page reaches its end. Ranges that have never had a key need no query.
        while !self.places.is_empty() {
            let kind = QueryKind::Hash(self.query.clone());
            if let Some(query) = sequencer.query(self.places.start, self.query.last, kind) {
                return Ok(ReadStep::Ask(vec![query]));
            }
            self.places.start += 1;
        }
        let header = header(sequencer.revision);
        let hash = self.query.after.sum;
        Ok(ReadStep::Done(match self.compact_mark {
            Some(compact_revision) => Response::HashKv(pb::HashKvResponse {
                header,
                hash,
                compact_revision,
                hash_revision: self.query.last,
            }),
            None => Response::Hash(pb::HashResponse { header, hash }),
        }))
    }
}

/// The queries for a preview. A request that the leader will refuse needs none.
fn previews(
    sequencer: &mut CachedSequencer<'_>,
    state: &mut SequencerState,
    request: &Request,
    limits: &Limits,
) -> Result<Queries, Error> {
    let mut of_lease = |lease, returns_keys| {
        let leased_ranges =
            state.layout.leased_ranges(&Draft::new(sequencer.view, None), [&lease])?;
        let kind = QueryKind::Preview(PreviewQuery { sub_txn: None, lease, returns_keys });
        ask(sequencer, state, leased_ranges.into_iter().map(|id| (id, kind.clone())).collect())
    };
    let txn = match request {
        Request::LeaseTimeToLive(get) if get.keys => return of_lease(get.id, true),
        Request::LeaseRevoke(revoke) => return of_lease(revoke.id, false),
        _ if admission::check_form(request, limits).is_err() => return Ok(Vec::new()),
        Request::DeleteRange(delete) => {
            let success =
                vec![pb::RequestOp { request: Some(Op::RequestDeleteRange(delete.clone())) }];
            pb::TxnRequest { success, ..Default::default() }
        }
        Request::Txn(txn) => txn.clone(),
        _ => return Ok(Vec::new()),
    };
    let kind = |(id, mut sub_txn): (RangeId, SubTxn)| {
        // Values do not change the preview, so they need not be sent.
        for compare in sub_txn.compares.values_mut() {
            compare.target_union = None;
        }
        for operation in sub_txn.operations.values_mut() {
            if let Some(Op::RequestPut(put)) = &mut operation.request {
                put.value = Bytes::new();
            }
        }
        (id, QueryKind::Preview(PreviewQuery { sub_txn: Some(sub_txn), ..Default::default() }))
    };
    let Ok(plan) = Plan::new(&state.layout, txn, limits) else { return Ok(Vec::new()) };
    ask(sequencer, state, plan.sub_txns().iter().cloned().map(kind).collect())
}
