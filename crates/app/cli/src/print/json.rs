//! The JSON that etcdctl prints. Scripts parse it, so the output must be identical to etcdctl's.
//!
//! serde_json writes the JSON. Two things differ from its usual output, because etcdctl prints Go structs that are
//! generated from the protobuf messages:
//!
//! - The fields have a fixed order, and most fields are omitted if they are zero. [`Object`] and the table of messages
//!   below define this.
//! - Go escapes other characters in strings ([`GoFormatter`]).

use std::collections::BTreeMap;
use std::io;

use proto::{etcdserverpb as pb, mvccpb};
use serde::{Serialize, Serializer};
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};

/// A JSON value. The fields of objects keep their order.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub(crate) enum Json {
    /// `null`. Go prints it for an empty list that is not omitted.
    Null,
    Bool(bool),
    /// A signed or unsigned 64-bit integer.
    Number(i128),
    Text(String),
    List(Vec<Json>),
    Object(Object),
    /// An object whose names a user has chosen.
    Labels(BTreeMap<String, String>),
    /// A value that is printed as it is, such as a fraction.
    Any(serde_json::Value),
}

/// A JSON object, built field by field.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Object(Vec<(&'static str, Json)>);

impl Object {
    /// Adds a field.
    pub(crate) fn with(mut self, name: &'static str, value: impl Into<Json>) -> Self {
        self.0.push((name, value.into()));
        self
    }

    /// Adds all fields of another object.
    pub(crate) fn and(mut self, other: &Self) -> Self {
        self.0.extend(other.0.iter().cloned());
        self
    }

    /// Appends a line for each field, as the output format `fields` has them.
    pub(crate) fn write_fields(&self, out: &mut String) {
        for (name, value) in &self.0 {
            out.push_str(&format!("\"{name}\" : {}", value.to_line().unwrap_or_default()));
        }
    }

    /// Adds a field, unless its value is the zero value of its Go type.
    pub(crate) fn with_nonzero(self, name: &'static str, value: impl Into<Json>) -> Self {
        let value = value.into();
        if value.is_zero() { self } else { self.with(name, value) }
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl Json {
    fn is_zero(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(value) => !value,
            Self::Number(number) => *number == 0,
            Self::Text(text) => text.is_empty(),
            Self::List(list) => list.is_empty(),
            Self::Labels(labels) => labels.is_empty(),
            Self::Any(value) => value.is_null(),
            // The Go field is a pointer, and Go prints an empty message if the pointer is set.
            Self::Object(_) => false,
        }
    }

    /// Formats the value as one line.
    pub(crate) fn to_line(&self) -> serde_json::Result<String> {
        let mut line = Vec::new();
        self.serialize(&mut serde_json::Serializer::with_formatter(&mut line, GoFormatter))?;
        line.push(b'\n');
        String::from_utf8(line).map_err(serde::ser::Error::custom)
    }
}

/// Escapes strings like Go's `encoding/json`: `<`, `>`, `&`, U+2028 and U+2029 become `\u....`, so that the JSON can be
/// embedded in HTML and JavaScript. Backspace and form feed have no short form, as in Go before 1.22.
struct GoFormatter;

impl Formatter for GoFormatter {
    fn write_string_fragment<W>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()>
    where
        W: ?Sized + io::Write,
    {
        let mut rest = fragment;
        while let Some(at) = rest.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            let (plain, special) = rest.split_at(at);
            let mut chars = special.chars();
            let code = chars.next().map_or(0, u32::from);
            write!(writer, "{plain}\\u{code:04x}")?;
            rest = chars.as_str();
        }
        writer.write_all(rest.as_bytes())
    }

    fn write_char_escape<W>(&mut self, writer: &mut W, escape: CharEscape) -> io::Result<()>
    where
        W: ?Sized + io::Write,
    {
        let escape = match escape {
            CharEscape::Backspace => CharEscape::AsciiControl(8),
            CharEscape::FormFeed => CharEscape::AsciiControl(12),
            other => other,
        };
        CompactFormatter.write_char_escape(writer, escape)
    }
}

/// Encodes bytes as base64 with padding. Go prints byte fields in this form.
pub(crate) fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for group in bytes.chunks(3) {
        let at = |index: usize| usize::from(*group.get(index).unwrap_or(&0));
        let bits = at(0) << 16 | at(1) << 8 | at(2);
        for digit in 0..4 {
            let present = digit <= group.len();
            let value = (bits >> (18 - 6 * digit)) & 63;
            out.push(if present { char::from(DIGITS[value]) } else { '=' });
        }
    }
    out
}

macro_rules! numbers {
    ($($kind:ty),*) => {$(
        impl From<$kind> for Json {
            fn from(number: $kind) -> Self {
                Self::Number(number.into())
            }
        }
    )*};
}
numbers!(i32, u32, i64, u64);

impl From<bool> for Json {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<&str> for Json {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Json {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&bytes::Bytes> for Json {
    fn from(bytes: &bytes::Bytes) -> Self {
        Self::Text(base64(bytes))
    }
}

impl From<Object> for Json {
    fn from(object: Object) -> Self {
        Self::Object(object)
    }
}

impl<T> From<Option<T>> for Json
where
    Json: From<T>,
{
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Self::from)
    }
}

/// The id of a node or a cluster, in hexadecimal as all commands accept it. A number would have 64 bits, which jq and JavaScript round.
/// 0 means none, and becomes `null`.
pub(crate) fn id(id: u64) -> Json {
    if id == 0 { Json::Null } else { Json::Text(format!("{id:x}")) }
}

/// Converts a list of such ids.
pub(crate) fn ids(all: &[u64]) -> Json {
    Json::List(all.iter().copied().map(id).collect())
}

/// Converts a list.
pub(crate) fn list<T>(items: impl IntoIterator<Item = T>) -> Json
where
    Json: From<T>,
{
    Json::List(items.into_iter().map(Json::from).collect())
}

/// Defines the fields of each message, in the order in which Go prints them. Fields that are zero are omitted.
macro_rules! messages {
    ($($kind:ty { $($name:literal = |$this:ident| $value:expr),* $(,)? })*) => {$(
        impl From<&$kind> for Json {
            fn from(message: &$kind) -> Self {
                let object = Object::default();
                $(let object = { let $this = message; object.with_nonzero($name, $value) };)*
                Self::Object(object)
            }
        }
    )*};
}

messages! {
    pb::ResponseHeader {
        "cluster_id" = |m| m.cluster_id,
        "member_id" = |m| m.member_id,
        "revision" = |m| m.revision,
        "raft_term" = |m| m.raft_term,
    }
    proto::authpb::Permission {
        "permType" = |m| m.perm_type,
        "key" = |m| &m.key,
        "range_end" = |m| &m.range_end,
    }
    mvccpb::KeyValue {
        "key" = |m| &m.key,
        "create_revision" = |m| m.create_revision,
        "mod_revision" = |m| m.mod_revision,
        "version" = |m| m.version,
        "value" = |m| &m.value,
        "lease" = |m| m.lease,
    }
    mvccpb::Event {
        "type" = |m| m.r#type,
        "kv" = |m| m.kv.as_ref(),
        "prev_kv" = |m| m.prev_kv.as_ref(),
    }
    pb::RangeResponse {
        "header" = |m| m.header.as_ref(),
        "kvs" = |m| list(&m.kvs),
        "more" = |m| m.more,
        "count" = |m| m.count,
    }
    pb::PutResponse {
        "header" = |m| m.header.as_ref(),
        "prev_kv" = |m| m.prev_kv.as_ref(),
    }
    pb::DeleteRangeResponse {
        "header" = |m| m.header.as_ref(),
        "deleted" = |m| m.deleted,
        "prev_kvs" = |m| list(&m.prev_kvs),
    }
    pb::TxnResponse {
        "header" = |m| m.header.as_ref(),
        "succeeded" = |m| m.succeeded,
        "responses" = |m| list(&m.responses),
    }
    pb::LeaseRevokeResponse { "header" = |m| m.header.as_ref() }
    pb::Member {
        "ID" = |m| m.id,
        "name" = |m| m.name.as_str(),
        "peerURLs" = |m| list(m.peer_urls.iter().map(String::as_str)),
        "clientURLs" = |m| list(m.client_urls.iter().map(String::as_str)),
        "isLearner" = |m| m.is_learner,
    }
    pb::MemberListResponse {
        "header" = |m| m.header.as_ref(),
        "members" = |m| list(&m.members),
    }
    pb::MemberAddResponse {
        "header" = |m| m.header.as_ref(),
        "member" = |m| m.member.as_ref(),
        "members" = |m| list(&m.members),
    }
    pb::MemberRemoveResponse {
        "header" = |m| m.header.as_ref(),
        "members" = |m| list(&m.members),
    }
    pb::MemberUpdateResponse {
        "header" = |m| m.header.as_ref(),
        "members" = |m| list(&m.members),
    }
    pb::MemberPromoteResponse {
        "header" = |m| m.header.as_ref(),
        "members" = |m| list(&m.members),
    }
    pb::StatusResponse {
        "header" = |m| m.header.as_ref(),
        "version" = |m| m.version.as_str(),
        "dbSize" = |m| m.db_size,
        "leader" = |m| m.leader,
        "raftIndex" = |m| m.raft_index,
        "raftTerm" = |m| m.raft_term,
        "raftAppliedIndex" = |m| m.raft_applied_index,
        "errors" = |m| list(m.errors.iter().map(String::as_str)),
        "dbSizeInUse" = |m| m.db_size_in_use,
        "isLearner" = |m| m.is_learner,
        "storageVersion" = |m| m.storage_version.as_str(),
        "dbSizeQuota" = |m| m.db_size_quota,
        "downgradeInfo" = |m| m.downgrade_info.as_ref(),
    }
    pb::DowngradeInfo {
        "enabled" = |m| m.enabled,
        "targetVersion" = |m| m.target_version.as_str(),
    }
    pb::HashKvResponse {
        "header" = |m| m.header.as_ref(),
        "hash" = |m| m.hash,
        "compact_revision" = |m| m.compact_revision,
        "hash_revision" = |m| m.hash_revision,
    }
    pb::AlarmMember {
        "memberID" = |m| m.member_id,
        "alarm" = |m| m.alarm,
    }
    pb::AlarmResponse {
        "header" = |m| m.header.as_ref(),
        "alarms" = |m| list(&m.alarms),
    }
    pb::MoveLeaderResponse { "header" = |m| m.header.as_ref() }
}

impl From<&pb::ResponseOp> for Json {
    fn from(op: &pb::ResponseOp) -> Self {
        use pb::response_op::Response;
        let (name, value) = match &op.response {
            Some(Response::ResponseRange(range)) => ("response_range", Self::from(range)),
            Some(Response::ResponsePut(put)) => ("response_put", Self::from(put)),
            Some(Response::ResponseDeleteRange(delete)) => {
                ("response_delete_range", Self::from(delete))
            }
            Some(Response::ResponseTxn(txn)) => ("response_txn", Self::from(txn)),
            None => return Object::default().with("Response", Self::Null).into(),
        };
        Object::default().with("Response", Object::default().with(name, value)).into()
    }
}

/// The fields of a header. In its output for leases, etcdctl embeds them in the outer object.
pub(crate) fn embedded_header(header: Option<&pb::ResponseHeader>) -> Object {
    match header.map(Json::from) {
        Some(Json::Object(fields)) => fields,
        _ => Object::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(value: impl Into<Json>) -> String {
        value.into().to_line().unwrap().trim_end().to_owned()
    }

    #[test]
    fn base64_pads_every_remainder() {
        let cases: [(&[u8], &str); 6] = [
            (b"", ""),
            (b"f", "Zg=="),
            (b"fo", "Zm8="),
            (b"foo", "Zm9v"),
            (b"\xff\xfe\xfd\xfc", "//79/A=="),
            (b"foobar", "Zm9vYmFy"),
        ];
        for (bytes, text) in cases {
            assert_eq!(base64(bytes), text);
        }
    }

    #[test]
    fn strings_are_escaped_like_in_go() {
        let text = "a\"\\\n\r\t<b>&\u{1}\u{8}\u{c}\u{7f}\u{2028}\u{2029}é/";
        let expected = r#""a\"\\\n\r\t\u003cb\u003e\u0026\u0001\u0008\u000cDEL\u2028\u2029é/""#;
        assert_eq!(line(text), expected.replace("DEL", "\u{7f}"));
    }

    #[test]
    fn zero_fields_are_omitted_but_empty_messages_are_not() {
        let response =
            pb::PutResponse { header: Some(pb::ResponseHeader::default()), prev_kv: None };
        assert_eq!(line(&response), r#"{"header":{}}"#);
        let status = pb::StatusResponse { leader: u64::MAX, ..Default::default() };
        assert_eq!(line(&status), r#"{"leader":18446744073709551615}"#);
    }

    #[test]
    fn txn_responses_are_wrapped_like_in_go() {
        let put = pb::response_op::Response::ResponsePut(pb::PutResponse::default());
        let txn = pb::TxnResponse {
            succeeded: true,
            responses: vec![pb::ResponseOp { response: Some(put) }],
            ..Default::default()
        };
        let expected = r#"{"succeeded":true,"responses":[{"Response":{"response_put":{}}}]}"#;
        assert_eq!(line(&txn), expected);
    }
}
