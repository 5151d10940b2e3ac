//! Known mistakes of a server, to test the differential test.
//!
//! A [`Faulty`] server is a real etcd whose responses are changed to contain one mistake. The test then compares it
//! with another real etcd, and must detect each mistake.

use proto::etcdserverpb as pb;
use proto::etcdserverpb::response_op::Response as Op;

use super::RequestStep;
use super::normalize::Response;

/// A mistake in responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// A delete that matches no key increases the revision.
    EmptyDeleteTakesRevision,
    /// `count` does not exceed the limit.
    CountStopsAtLimit,
    /// `more` is always false.
    OmitsMore,
    /// Responses to `keys_only` requests contain a lease.
    KeysOnlyWithLease,
    /// The header of a read at an earlier revision contains this revision.
    OldRevisionInHeader,
    /// The inner headers in the response to a transaction contain IDs.
    InnerHeaderWithIds,
    /// The response to a keep-alive of an unknown lease contains a TTL of 1 instead of 0.
    UnknownLeaseHasTtl,
    /// The text of one error is wrong.
    WrongErrorText,
    /// The code of one error is wrong.
    WrongErrorCode,
    /// The response to a delete does not contain the deleted pairs.
    OmitsPrevOnDelete,
    /// The versions of keys are too high, as if they continued after a deletion.
    VersionTooHigh,
}

impl Variant {
    /// All mistakes.
    pub const ALL: [Self; 11] = [
        Self::EmptyDeleteTakesRevision,
        Self::CountStopsAtLimit,
        Self::OmitsMore,
        Self::KeysOnlyWithLease,
        Self::OldRevisionInHeader,
        Self::InnerHeaderWithIds,
        Self::UnknownLeaseHasTtl,
        Self::WrongErrorText,
        Self::WrongErrorCode,
        Self::OmitsPrevOnDelete,
        Self::VersionTooHigh,
    ];
}

/// Changes the responses of a correct server so that they contain a mistake.
#[derive(Debug)]
pub struct Faulty {
    variant: Variant,
    revisions_added: i64,
}

impl Faulty {
    /// Creates a server with this mistake.
    #[must_use]
    pub fn new(variant: Variant) -> Self {
        Self { variant, revisions_added: 0 }
    }

    /// Returns the response with the mistake.
    #[must_use]
    pub fn change(&mut self, step: &RequestStep, mut response: Response) -> Response {
        match (self.variant, step.request(), &mut response) {
            (Variant::EmptyDeleteTakesRevision, _, response) => self.shift(response),
            (Variant::CountStopsAtLimit, RequestStep::Range(request), Response::Range(range))
                if request.limit > 0 =>
            {
                range.count = range.count.min(request.limit);
            }
            (Variant::OmitsMore, _, Response::Range(range)) => range.more = false,
            (Variant::KeysOnlyWithLease, RequestStep::Range(request), Response::Range(range))
                if request.keys_only =>
            {
                range.kvs.iter_mut().for_each(|kv| kv.lease = 1);
            }
            (Variant::OldRevisionInHeader, RequestStep::Range(request), Response::Range(range))
                if request.revision > 0 =>
            {
                set_revision(&mut range.header, request.revision);
            }
            (Variant::InnerHeaderWithIds, _, Response::Txn(txn)) => {
                for op in &mut txn.responses {
                    if let Some(Op::ResponsePut(put)) = &mut op.response
                        && let Some(header) = &mut put.header
                    {
                        header.member_id = 1;
                    }
                }
            }
            (Variant::UnknownLeaseHasTtl, _, Response::KeepAlive(alive)) if alive.ttl == 0 => {
                alive.ttl = 1
            }
            (Variant::WrongErrorText, _, Response::Error(error)) => {
                error.message =
                    error.message.replace("duplicate key given", "duplicate keys given");
            }
            (Variant::WrongErrorCode, _, Response::Error(error))
                if error.code == tonic::Code::OutOfRange =>
            {
                error.code = tonic::Code::InvalidArgument;
            }
            (Variant::OmitsPrevOnDelete, _, Response::DeleteRange(delete)) => {
                delete.prev_kvs.clear()
            }
            (Variant::VersionTooHigh, _, Response::Range(range)) => {
                for kv in range.kvs.iter_mut().filter(|kv| kv.version >= 3) {
                    kv.version += 1;
                }
            }
            _ => {}
        }
        response
    }

    /// Increases all revisions by the number of deletes that have matched no key.
    fn shift(&mut self, response: &mut Response) {
        let header = match response {
            Response::DeleteRange(delete) => {
                if delete.deleted == 0 {
                    self.revisions_added += 1;
                }
                &mut delete.header
            }
            Response::Put(put) => &mut put.header,
            Response::Range(range) => &mut range.header,
            Response::Txn(txn) => &mut txn.header,
            _ => return,
        };
        if let Some(header) = header {
            header.revision += self.revisions_added;
        }
    }
}

fn set_revision(header: &mut Option<pb::ResponseHeader>, revision: i64) {
    if let Some(header) = header {
        header.revision = revision;
    }
}
