//! RangeStream: the response to a range in several parts.
//!
//! All parts are read at the same revision, either the requested one or the newest one when the stream started.
//! Together they are equal to the response of a single Range at that time. The header, `more` and `count` are only set
//! in the last part. A part ends when its size reaches [`Limits::stream_chunk_bytes`], so the memory usage does not
//! depend on the length of the list.
//!
//! There is one exception. With the sort order NONE, a request may name a sort target other than the key. Range then
//! sorts in ascending order, which needs all keys at once, so the response has a single part. (etcd sorts each part
//! separately. With more than ten keys, it loses some and repeats others.)
//!
//! Each part is read from a new view. So a slow client does not pin memory or pages of the engine between two parts. If
//! the revision is compacted meanwhile, the stream ends with an error, as in etcd.

use std::cell::RefCell;

use bytes::Bytes;
use mvcc::{KeySpan, Revision, View};
use proto::etcdserverpb::range_request::SortTarget;
use proto::{etcdserverpb as pb, wire};

use crate::error::Error;
use crate::kv::check;
use crate::kv::draft::Draft;
use crate::kv::range::{self, Target};
use crate::limits::Limits;
use crate::request::header;

/// A range that is sent in parts.
#[derive(Clone, Debug)]
pub struct RangeStream {
    request: pb::RangeRequest,
    chunk_bytes: usize,
    /// The newest revision when the stream started, for the header.
    pub(crate) newest: Revision,
    /// The revision of all reads.
    at: Revision,
    /// The keys that were not sent yet; `None` after the last part.
    rest: Option<KeySpan>,
    /// The number of keys that the limit still allows.
    allowance: usize,
    pub(crate) sent: i64,
}

impl RangeStream {
    /// Performs the checks that do not need the state.
    ///
    /// # Errors
    /// Those of a range; [`Error::StreamSort`] or [`Error::StreamFilter`] if the request sorts or filters the keys.
    pub fn check(request: &pb::RangeRequest) -> Result<(), Error> {
        check::range(request)?;
        if !range::in_key_order(request) {
            return Err(Error::StreamSort);
        }
        if range::has_filters(request) { Err(Error::StreamFilter) } else { Ok(()) }
    }

    /// Starts a stream at the requested revision, or at that of `view`.
    ///
    /// # Errors
    /// Those of [`RangeStream::check`]; [`Error::Compacted`] or [`Error::FutureRev`] if the revision cannot be read.
    pub fn begin(
        view: &View,
        mut request: pb::RangeRequest,
        limits: &Limits,
    ) -> Result<Self, Error> {
        Self::check(&request)?;
        request.revision = range::revision(&Draft::new(view, None), request.revision)?.0;
        Ok(Self::after(request, view.revision(), 0, limits.stream_chunk_bytes))
    }

    /// A stream that has `sent` some records before the first key of the request, which names its revision.
    pub(crate) fn after(
        request: pb::RangeRequest,
        newest: Revision,
        sent: usize,
        chunk_bytes: usize,
    ) -> Self {
        let rest = match Target::new(&request.key, &request.range_end) {
            Target::One(key) => KeySpan::one(key),
            Target::Span(span) => span,
        };
        let allowance = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        Self {
            chunk_bytes,
            newest,
            at: Revision(request.revision),
            rest: Some(rest),
            allowance: allowance.unwrap_or(usize::MAX).saturating_sub(sent),
            sent: i64::try_from(sent).unwrap_or(i64::MAX),
            request,
        }
    }

    /// The request, beginning with the first key that was not sent.
    pub(crate) fn unsent(&self) -> pb::RangeRequest {
        let key = self.rest.as_ref().map_or(&self.request.key, |rest| &rest.start).clone();
        pb::RangeRequest { key, ..self.request.clone() }
    }

    /// Reads the next part from `view`, which must not be older than the view that the stream started with. Returns
    /// `None` after the last part.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision was compacted meanwhile; [`Error::RangeChanged`] after the first split; errors of the engine.
    pub fn next(&mut self, view: &View) -> Result<Option<wire::RangeStreamResponse>, Error> {
        self.next_within(view, &mut |_| true)
    }

    /// Like [`RangeStream::next`]. If the response has a single part, it asks `keep` as [`read_within`](crate::read_within)
    /// does. After a refusal, retry the call with an earlier clone of the stream.
    ///
    /// # Errors
    /// See [`RangeStream::next`].
    pub fn next_within(
        &mut self,
        view: &View,
        keep: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<wire::RangeStreamResponse>, Error> {
        let Some(rest) = self.rest.take() else { return Ok(None) };
        if view.span_version() > 0 {
            return Err(Error::RangeChanged);
        }
        if self.at < view.compacted() {
            return Err(Error::Compacted);
        }
        let keep = RefCell::new(keep);
        let keep = |bytes| keep.borrow_mut()(bytes);
        let draft = Draft::new(view, None).keeping(&keep);
        let has_one_part = self.request.count_only || self.request.sort_target() != SortTarget::Key;
        let part = if has_one_part {
            let whole = range::range(&draft, &self.request)?;
            wire::RangeResponse { header: header(self.newest), ..whole }
        } else {
            self.part(&draft, rest)?
        };
        Ok(Some(wire::RangeStreamResponse { range_response: Some(part) }))
    }

    fn part(&mut self, draft: &Draft<'_>, span: KeySpan) -> Result<wire::RangeResponse, Error> {
        let mut kvs = Vec::new();
        let mut bytes = 0;
        let mut last = Bytes::new();
        let mut next = None;
        for record in draft.scan(&span, self.at, range::values(&self.request))? {
            let record = record?;
            if bytes >= self.chunk_bytes || kvs.len() == self.allowance {
                next = Some(KeySpan { start: after(&last), end: span.end.clone() });
                break;
            }
            last = record.key();
            let kv = range::as_requested(&self.request, record).encoded;
            bytes += kv.len();
            kvs.push(kv);
        }
        self.allowance -= kvs.len();
        self.sent += i64::try_from(kvs.len()).expect("fewer keys than bytes of memory");
        match next {
            Some(next) if self.allowance > 0 => {
                self.rest = Some(next);
                Ok(wire::RangeResponse { kvs, ..Default::default() })
            }
            next => {
                let more = next.is_some();
                let unsent = next.map_or(Ok(0), |next| draft.count(&next, self.at))?;
                let count = self.sent + unsent;
                Ok(wire::RangeResponse { header: header(self.newest), kvs, more, count })
            }
        }
    }
}

/// The smallest key after `key`.
pub(crate) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
