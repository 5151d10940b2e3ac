//! Normalizes what may differ between the responses of two correct servers: IDs and terms in headers, the remaining
//! time of a lease, and the order of lists for which etcd does not define one.

use proto::etcdserverpb as pb;
use proto::etcdserverpb::range_request::SortTarget;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response as Op;
use proto::mvccpb::KeyValue;

use super::RequestStep;
use crate::rpc::RpcError;

/// The response of a server to one step.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// To `KV.Range`.
    Range(pb::RangeResponse),
    /// To `KV.Put`.
    Put(pb::PutResponse),
    /// To `KV.DeleteRange`.
    DeleteRange(pb::DeleteRangeResponse),
    /// To `KV.Txn`.
    Txn(pb::TxnResponse),
    /// To `KV.Compact`.
    Compact(pb::CompactionResponse),
    /// To `Lease.LeaseGrant`.
    Grant(pb::LeaseGrantResponse),
    /// To `Lease.LeaseRevoke`.
    Revoke(pb::LeaseRevokeResponse),
    /// To `Lease.LeaseTimeToLive`.
    TimeToLive(pb::LeaseTimeToLiveResponse),
    /// To `Lease.LeaseLeases`.
    Leases(pb::LeaseLeasesResponse),
    /// To `Lease.LeaseKeepAlive`.
    KeepAlive(pb::LeaseKeepAliveResponse),
    /// A description of the response from another service.
    Other(String),
    /// An error, to any request.
    Error(RpcError),
}

/// The IDs and the term in the headers of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerIds {
    cluster: u64,
    member: u64,
    term: u64,
}

/// Replaces the server's own IDs. Other IDs stay as they are, so that they are detected as a difference.
const NORMALIZED_ID: u64 = 1;

impl ServerIds {
    /// Returns the IDs in a header.
    #[must_use]
    pub fn of(header: &pb::ResponseHeader) -> Self {
        Self { cluster: header.cluster_id, member: header.member_id, term: header.raft_term }
    }

    /// Returns a header with the server's IDs replaced.
    #[must_use]
    pub fn replaced(self, mut header: Option<pb::ResponseHeader>) -> Option<pb::ResponseHeader> {
        self.replace(&mut header);
        header
    }

    /// Returns whether the server has this ID.
    #[must_use]
    pub fn is_member(self, id: u64) -> bool {
        self.member == id
    }

    fn replace(self, header: &mut Option<pb::ResponseHeader>) {
        let Some(header) = header else { return };
        for (field, own) in [
            (&mut header.cluster_id, self.cluster),
            (&mut header.member_id, self.member),
            (&mut header.raft_term, self.term),
        ] {
            if *field == own && own != 0 {
                *field = NORMALIZED_ID;
            }
        }
    }

    /// Replaces the server's IDs in all headers, and sorts the lists that etcd returns in random order.
    #[must_use]
    pub fn apply(self, mut response: Response) -> Response {
        match &mut response {
            Response::Range(one) => self.replace(&mut one.header),
            Response::Put(one) => self.replace(&mut one.header),
            Response::DeleteRange(one) => self.replace(&mut one.header),
            Response::Txn(one) => self.txn(one),
            Response::Compact(one) => self.replace(&mut one.header),
            Response::Grant(one) => self.replace(&mut one.header),
            Response::Revoke(one) => self.replace(&mut one.header),
            Response::TimeToLive(one) => {
                self.replace(&mut one.header);
                one.keys.sort();
            }
            Response::Leases(one) => {
                self.replace(&mut one.header);
                one.leases.sort_by_key(|lease| lease.id);
            }
            Response::KeepAlive(one) => self.replace(&mut one.header),
            Response::Other(_) | Response::Error(_) => {}
        }
        response
    }

    fn txn(self, txn: &mut pb::TxnResponse) {
        self.replace(&mut txn.header);
        for op in &mut txn.responses {
            match &mut op.response {
                Some(Op::ResponseRange(one)) => self.replace(&mut one.header),
                Some(Op::ResponsePut(one)) => self.replace(&mut one.header),
                Some(Op::ResponseDeleteRange(one)) => self.replace(&mut one.header),
                Some(Op::ResponseTxn(one)) => self.txn(one),
                None => {}
            }
        }
    }
}

/// Sorts keys by name within groups that are equal in the value by which the request sorts. etcd may return such keys
/// in any order.
///
/// If the limit of the request cuts off a part of the last group, either server may choose any keys of that group.
/// Then only the value by which the request sorts is compared. With `keys_only`, responses do not contain the values,
/// so a range that is sorted by value counts as one group.
#[must_use]
pub fn normalize_ties(step: &RequestStep, mut response: Response) -> Response {
    match (step.request(), &mut response) {
        (RequestStep::Range(request), Response::Range(range)) => normalize_range(request, range),
        (RequestStep::Txn(request), Response::Txn(txn)) => normalize_txn(request, txn),
        _ => {}
    }
    response
}

fn normalize_txn(request: &pb::TxnRequest, txn: &mut pb::TxnResponse) {
    let branch = if txn.succeeded { &request.success } else { &request.failure };
    for (request, response) in branch.iter().zip(&mut txn.responses) {
        match (&request.request, &mut response.response) {
            (Some(Request::RequestRange(request)), Some(Op::ResponseRange(range))) => {
                normalize_range(request, range);
            }
            (Some(Request::RequestTxn(request)), Some(Op::ResponseTxn(inner))) => {
                normalize_txn(request, inner)
            }
            _ => {}
        }
    }
}

fn normalize_range(request: &pb::RangeRequest, range: &mut pb::RangeResponse) {
    let Ok(target) = SortTarget::try_from(request.sort_target) else { return };
    let equal = |a: &KeyValue, b: &KeyValue| match target {
        SortTarget::Key => false,
        SortTarget::Version => a.version == b.version,
        SortTarget::Create => a.create_revision == b.create_revision,
        SortTarget::Mod => a.mod_revision == b.mod_revision,
        SortTarget::Value => request.keys_only || a.value == b.value,
    };
    for group in range.kvs.chunk_by_mut(equal) {
        group.sort_by(|a, b| a.key.cmp(&b.key));
    }
    if range.more
        && target != SortTarget::Key
        && let Some(cut) = range.kvs.chunk_by_mut(equal).last()
    {
        for kv in cut {
            *kv = match target {
                SortTarget::Key => continue,
                SortTarget::Version => KeyValue { version: kv.version, ..Default::default() },
                SortTarget::Create => {
                    KeyValue { create_revision: kv.create_revision, ..Default::default() }
                }
                SortTarget::Mod => KeyValue { mod_revision: kv.mod_revision, ..Default::default() },
                SortTarget::Value => KeyValue { value: kv.value.clone(), ..Default::default() },
            };
        }
    }
}

/// The remaining times of a lease may differ by this much, because the servers respond at different times.
const SECONDS_LEFT_TOLERANCE: i64 = 2;

/// Returns whether two normalized responses are equal.
#[must_use]
pub fn equal(oracle: &Response, subject: &Response) -> bool {
    if let (Response::TimeToLive(a), Response::TimeToLive(b)) = (oracle, subject) {
        let similar =
            a.ttl == b.ttl || (a.ttl > 0 && a.ttl.abs_diff(b.ttl) <= SECONDS_LEFT_TOLERANCE as u64);
        let mut b = b.clone();
        b.ttl = a.ttl;
        return similar && *a == b;
    }
    oracle == subject
}

impl Response {
    /// Returns the revision in the header.
    #[must_use]
    pub fn revision(&self) -> Option<i64> {
        let header = match self {
            Self::Range(one) => &one.header,
            Self::Put(one) => &one.header,
            Self::DeleteRange(one) => &one.header,
            Self::Txn(one) => &one.header,
            Self::Compact(one) => &one.header,
            Self::Grant(one) => &one.header,
            Self::Revoke(one) => &one.header,
            Self::TimeToLive(one) => &one.header,
            Self::Leases(one) => &one.header,
            Self::KeepAlive(one) => &one.header,
            Self::Other(_) | Self::Error(_) => return None,
        };
        header.as_ref().map(|header| header.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster_id: u64, member_id: u64, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader { cluster_id, member_id, revision, raft_term: 5 }
    }

    fn put(header: pb::ResponseHeader) -> Response {
        Response::Put(pb::PutResponse { header: Some(header), prev_kv: None })
    }

    #[test]
    fn only_the_ids_of_the_server_itself_are_replaced() {
        let (a, b) = (ServerIds::of(&header(10, 11, 1)), ServerIds::of(&header(20, 21, 1)));
        assert!(equal(&a.apply(put(header(10, 11, 2))), &b.apply(put(header(20, 21, 2)))));
        assert!(!equal(&a.apply(put(header(10, 11, 2))), &b.apply(put(header(20, 22, 2)))));
        assert!(!equal(&a.apply(put(header(10, 11, 2))), &b.apply(put(header(0, 21, 2)))));
        assert!(!equal(&a.apply(put(header(10, 11, 2))), &b.apply(put(header(20, 21, 3)))));
    }

    fn sorted(keys: &[(&str, i64)], more: bool) -> Response {
        let kv = |(key, version): &(&str, i64)| KeyValue {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            version: *version,
            ..Default::default()
        };
        Response::Range(pb::RangeResponse {
            kvs: keys.iter().map(kv).collect(),
            more,
            ..Default::default()
        })
    }

    #[test]
    fn only_keys_with_equal_sort_values_are_reordered() {
        let step = RequestStep::Range(pb::RangeRequest {
            sort_target: SortTarget::Version as i32,
            ..Default::default()
        });
        let equal = |a: Response, b: Response| normalize_ties(&step, a) == normalize_ties(&step, b);
        assert!(equal(
            sorted(&[("b", 1), ("a", 1), ("c", 2)], false),
            sorted(&[("a", 1), ("b", 1), ("c", 2)], false)
        ));
        assert!(!equal(sorted(&[("c", 2), ("a", 1)], false), sorted(&[("a", 1), ("c", 2)], false)));
        assert!(!equal(sorted(&[("a", 1), ("b", 1)], false), sorted(&[("a", 1), ("c", 1)], false)));
        // The limit cuts off a part of the last group.
        assert!(equal(sorted(&[("a", 1), ("b", 2)], true), sorted(&[("a", 1), ("c", 2)], true)));
        assert!(!equal(sorted(&[("a", 1), ("b", 2)], true), sorted(&[("b", 1), ("c", 2)], true)));
        assert!(!equal(sorted(&[("a", 1), ("b", 2)], true), sorted(&[("a", 1), ("b", 3)], true)));
        let by_key = RequestStep::Range(pb::RangeRequest::default());
        assert_ne!(
            normalize_ties(&by_key, sorted(&[("b", 1), ("a", 1)], false)),
            normalize_ties(&by_key, sorted(&[("a", 1), ("b", 1)], false))
        );
    }

    #[test]
    fn an_expired_lease_differs_from_one_with_little_time_left() {
        let left =
            |ttl| Response::TimeToLive(pb::LeaseTimeToLiveResponse { ttl, ..Default::default() });
        assert!(equal(&left(10), &left(9)));
        assert!(!equal(&left(10), &left(5)));
        assert!(!equal(&left(-1), &left(0)));
    }
}
