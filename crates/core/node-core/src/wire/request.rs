//! Encodes and decodes forwarded client requests and their responses.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::guards::FencingTokens;
use keyspace::{Caller, Command, Error, Identity, Proof, Request, Response};
use prost::Message as _;
use proto::wire::TxnResponse;

use super::{Malformed, pb};

macro_rules! kinds {
    ($($number:literal = $name:ident,)*) => {
        /// Returns the type number of the request, and its encoding.
        pub(crate) fn encode_request(request: &Request) -> (u32, Bytes) {
            match request {
                $(Request::$name(message) => ($number, message.encode_to_vec().into()),)*
                Request::SetTokenKey(key) => (SET_TOKEN_KEY, key.clone()),
                Request::ReplaceTokenKey(key) => (REPLACE_TOKEN_KEY, key.clone()),
                Request::CloseTime(time) => (CLOSE_TIME, time.encode_to_vec().into()),
                Request::SetCommitWait(setting) => (SET_COMMIT_WAIT, setting.encode_to_vec().into()),
                Request::ClearLock(lock) => (CLEAR_LOCK, lock.clone()),
                Request::BeginCheck(time) => (BEGIN_CHECK, time.encode_to_vec().into()),
                Request::ReportHash(report) => (REPORT_HASH, report.encode_to_vec().into()),
                Request::Protect(request) => (PROTECT, request.encode_to_vec().into()),
                Request::Replay(replay) => (REPLAY, replay.encode_to_vec().into()),
                Request::Fork(fork) => (FORK, fork.encode_to_vec().into()),
                Request::TrimJournal => (TRIM_JOURNAL, Bytes::new()),
                Request::Catalog(change) => (CATALOG, change.clone()),
            }
        }

        /// The size of the encoded request.
        pub fn encoded_len(request: &Request) -> usize {
            match request {
                $(Request::$name(message) => message.encoded_len(),)*
                Request::SetTokenKey(key) | Request::ReplaceTokenKey(key) => key.len(),
                Request::CloseTime(time) => time.encoded_len(),
                Request::SetCommitWait(setting) => setting.encoded_len(),
                Request::ClearLock(lock) => lock.len(),
                Request::BeginCheck(time) => time.encoded_len(),
                Request::ReportHash(report) => report.encoded_len(),
                Request::Protect(request) => request.encoded_len(),
                Request::Replay(replay) => replay.encoded_len(),
                Request::Fork(fork) => fork.encoded_len(),
                Request::TrimJournal => 0,
                Request::Catalog(change) => change.len(),
            }
        }

        /// Decodes a request of the given type.
        pub(crate) fn decode_request(kind: u32, bytes: Bytes) -> Result<Request, Malformed> {
            Ok(match kind {
                $($number => Request::$name(decode(bytes)?),)*
                SET_TOKEN_KEY => Request::SetTokenKey(bytes),
                REPLACE_TOKEN_KEY => Request::ReplaceTokenKey(bytes),
                CLOSE_TIME => Request::CloseTime(decode(bytes)?),
                SET_COMMIT_WAIT => Request::SetCommitWait(decode(bytes)?),
                CLEAR_LOCK => Request::ClearLock(bytes),
                BEGIN_CHECK => Request::BeginCheck(decode(bytes)?),
                REPORT_HASH => Request::ReportHash(decode(bytes)?),
                PROTECT => Request::Protect(decode(bytes)?),
                REPLAY => Request::Replay(decode(bytes)?),
                FORK => Request::Fork(decode(bytes)?),
                TRIM_JOURNAL => Request::TrimJournal,
                CATALOG => Request::Catalog(bytes),
                _ => return Err(Malformed("an unknown type of request")),
            })
        }

        /// The size of the encoded response.
        pub(crate) fn response_len(response: &Response) -> usize {
            match response {
                $(Response::$name(message) => message.encoded_len(),)*
                Response::Stored => 0,
                Response::Created(id) => id.encoded_len(),
            }
        }

        /// Returns the type number of the response, and its encoding.
        pub(crate) fn encode_response(response: &Response) -> (u32, Bytes) {
            match response {
                $(Response::$name(message) => ($number, message.encode_to_vec().into()),)*
                Response::Stored => (STORED, Bytes::new()),
                Response::Created(id) => (CATALOG, id.encode_to_vec().into()),
            }
        }

        /// Decodes a response of the given type.
        pub(crate) fn decode_response(kind: u32, bytes: Bytes) -> Result<Response, Malformed> {
            if kind == TXN {
                return decode_txn_response(bytes).map(Response::Txn);
            }
            Ok(match kind {
                $($number => Response::$name(decode(bytes)?),)*
                STORED => Response::Stored,
                CATALOG => Response::Created(decode(bytes)?),
                _ => return Err(Malformed("an unknown type of response")),
            })
        }
    };
}

const TXN: u32 = 4;
const STORED: u32 = 20;
const SET_TOKEN_KEY: u32 = 36;
const BEGIN_CHECK: u32 = 37;
const REPORT_HASH: u32 = 38;
const CATALOG: u32 = 39;
const PROTECT: u32 = 41;
const TRIM_JOURNAL: u32 = 42;
const REPLAY: u32 = 43;
const CLOSE_TIME: u32 = 50;
const SET_COMMIT_WAIT: u32 = 51;
const FORK: u32 = 52;
const REPLACE_TOKEN_KEY: u32 = 53;
const CLEAR_LOCK: u32 = 47;

kinds! {
    1 = Range,
    2 = Put,
    3 = DeleteRange,
    4 = Txn,
    5 = Compact,
    6 = LeaseGrant,
    7 = LeaseRevoke,
    8 = LeaseKeepAlive,
    9 = LeaseTimeToLive,
    10 = LeaseLeases,
    11 = MemberAdd,
    12 = MemberRemove,
    13 = MemberUpdate,
    14 = MemberList,
    15 = MemberPromote,
    16 = Alarm,
    17 = Hash,
    18 = HashKv,
    19 = AuthStatus,
    21 = AuthEnable,
    22 = AuthDisable,
    23 = UserAdd,
    24 = UserGet,
    25 = UserList,
    26 = UserDelete,
    27 = UserChangePassword,
    28 = UserGrantRole,
    29 = UserRevokeRole,
    30 = RoleAdd,
    31 = RoleGet,
    32 = RoleList,
    33 = RoleDelete,
    34 = RoleGrantPermission,
    35 = RoleRevokePermission,
    40 = Subrequest,
    44 = GuardAdd,
    45 = GuardRemove,
    46 = GuardList,
}

fn decode<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Malformed> {
    M::decode(bytes).map_err(|_| Malformed("an invalid forwarded message"))
}

/// The decoder limits the depth of a message. The response to a transaction is one message deeper than the request,
/// because it has headers. So the outermost level may have to be decoded separately.
fn decode_txn_response(bytes: Bytes) -> Result<TxnResponse, Malformed> {
    decode(bytes.clone()).or_else(|_| {
        let TxnLevel { header, succeeded, responses } = decode(bytes)?;
        let responses = responses.into_iter().map(decode).collect::<Result<_, _>>()?;
        Ok(TxnResponse { header, succeeded, responses })
    })
}

/// A [`TxnResponse`] whose operations are still encoded.
#[derive(Clone, PartialEq, prost::Message)]
struct TxnLevel {
    #[prost(message, optional, tag = "1")]
    header: Option<proto::etcdserverpb::ResponseHeader>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    responses: Vec<Bytes>,
}

/// Decodes the command of a forwarded request.
pub(crate) fn decode_command(forward: pb::Forward) -> Result<Command, Malformed> {
    Ok(Command {
        // A request that waits must not keep its whole frame in memory.
        request: decode_request(forward.kind, Bytes::copy_from_slice(&forward.request))?,
        caller: decode_caller(forward.caller),
        fencing_tokens: FencingTokens::new(forward.fencing_tokens)
            .map_err(|_| Malformed("invalid fencing tokens"))?,
    })
}

/// Encodes who has sent a request; `None` for a client without credentials.
pub(crate) fn encode_caller(caller: &Caller) -> Option<pb::Caller> {
    let (user, proof) = match caller {
        Caller::Anonymous => return None,
        Caller::Node => (String::new(), pb::Proof::Member(pb::Nothing {})),
        Caller::User(identity) => {
            let proof = match identity.proof {
                Proof::Certificate => pb::Proof::Certificate(pb::Nothing {}),
                Proof::SimpleToken(revision) => pb::Proof::SimpleToken(revision),
                Proof::Jwt(revision) => pb::Proof::Jwt(revision),
            };
            (identity.name.clone(), proof)
        }
    };
    Some(pb::Caller { user, proof: Some(proof) })
}

/// Decodes who has sent a request. Credentials of an unknown kind count as none.
pub(crate) fn decode_caller(caller: Option<pb::Caller>) -> Caller {
    let Some(pb::Caller { user, proof: Some(proof) }) = caller else { return Caller::Anonymous };
    let proof = match proof {
        pb::Proof::Member(_) => return Caller::Node,
        pb::Proof::Certificate(_) => Proof::Certificate,
        pb::Proof::SimpleToken(revision) => Proof::SimpleToken(revision),
        pb::Proof::Jwt(revision) => Proof::Jwt(revision),
    };
    Caller::User(Arc::new(Identity { name: user, proof }))
}

/// Encodes an error. Its text identifies it, as it does for clients.
pub(crate) fn encode_error(error: &Error) -> pb::RemoteError {
    pb::RemoteError { code: error.code() as i32, message: error.to_string() }
}

/// Decodes an error. An unknown text comes from the state engine or from a newer member.
pub(crate) fn decode_error(error: pb::RemoteError) -> Error {
    if let Some(known) = Error::TABLE.iter().find(|known| known.to_string() == error.message) {
        return known.clone();
    }
    // Remove the common prefix, because the error adds it again.
    let with_text = |kind: fn(String) -> Error| {
        Some(kind(error.message.strip_prefix(&kind(String::new()).to_string())?.to_owned()))
    };
    // Other errors are those of a newer version, and may mean that the request was executed.
    [Error::Storage, Error::Unsafe, Error::Fenced]
        .into_iter()
        .find_map(with_text)
        .unwrap_or(Error::Timeout)
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb as put;

    use super::*;

    #[test]
    fn decoded_errors_have_the_same_text() {
        for error in Error::TABLE {
            let same = decode_error(encode_error(error));
            // Some texts stand for two errors. Clients cannot distinguish them either.
            assert_eq!(same.to_string(), error.to_string());
        }
        let engine = Error::Storage("a page is corrupt".to_owned());
        assert_eq!(decode_error(encode_error(&engine)), engine);
        let unknown =
            pb::RemoteError { code: 13, message: "etcdserver: no such thing yet".to_owned() };
        assert_eq!(decode_error(unknown), Error::Timeout, "the request may have been executed");
    }

    #[test]
    fn the_response_to_the_deepest_transaction_can_be_decoded() {
        use proto::wire::{PutResponse, Response as Answer, ResponseOp};
        use put::request_op::Request as Op;
        let header = Some(put::ResponseHeader { revision: 1, ..Default::default() });
        let mut op = Op::RequestPut(put::PutRequest::default());
        let mut answer = Answer::ResponsePut(PutResponse { header, prev_kv: None });
        for depth in 0.. {
            let success = vec![put::RequestOp { request: Some(op) }];
            let request = put::TxnRequest { success, ..Default::default() };
            let (kind, bytes) = encode_request(&Request::Txn(request.clone()));
            if decode_request(kind, bytes).is_err() {
                return assert_eq!(depth, 50);
            }
            let responses = vec![ResponseOp { response: Some(answer) }];
            let response = TxnResponse { header, succeeded: true, responses };
            let (kind, bytes) = encode_response(&Response::Txn(response.clone()));
            assert!(decode_response(kind, bytes) == Ok(Response::Txn(response.clone())), "{depth}");
            (op, answer) = (Op::RequestTxn(request), Answer::ResponseTxn(response));
        }
    }

    #[test]
    fn encoded_requests_can_be_decoded() {
        let put = Request::Put(put::PutRequest { key: "k".into(), ..Default::default() });
        let publish = catalog::Publish { node: 7, name: "a".into(), ..Default::default() }.into();
        for request in [put, publish] {
            let (kind, bytes) = encode_request(&request);
            assert_eq!(decode_request(kind, bytes), Ok(request));
        }
        assert!(decode_request(0, Bytes::new()).is_err());
        assert!(decode_request(2, Bytes::from_static(b"\xff")).is_err());
    }
}
