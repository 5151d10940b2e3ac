//! Converts between JSON and protobuf messages by the rules of the protobuf specification ("ProtoJSON format"), with
//! etcd's choices: responses have the field names of the `.proto` files and contain no fields with default values, and
//! unknown fields of requests are ignored. Quorate's own methods refuse them.

use std::sync::Arc;

use api::budget::Account;
use api::{Call, Failure};
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind, MessageDescriptor};
use serde_json::Value;

use super::{invalid, large, repeats};
use crate::grpc::frame::Source;

/// The message types of a method.
#[derive(Clone)]
pub(super) struct Types {
    request: MessageDescriptor,
    response: MessageDescriptor,
    refuses_unknown_fields: bool,
}

impl Types {
    pub(super) fn of(call: Call) -> Option<Types> {
        let method = call.descriptor()?;
        let refuses_unknown_fields = call.is_extension();
        Some(Types { request: method.input(), response: method.output(), refuses_unknown_fields })
    }

    /// Encodes a request.
    pub(super) fn encode(&self, mut value: Value) -> Result<Bytes, Failure> {
        join_base64_lines(&mut value, &Kind::Message(self.request.clone()));
        let options = DeserializeOptions::new().deny_unknown_fields(self.refuses_unknown_fields);
        let kind = self.request.clone();
        let message = DynamicMessage::deserialize_with_options(kind, value, &options);
        message.map(|message| message.encode_to_vec().into()).map_err(invalid)
    }

    /// Appends `before`, the response as JSON, and `after` to `json`. The fields keep the order of their declaration.
    pub(super) fn decode(
        &self,
        response: Bytes,
        [before, after]: [&str; 2],
        mut json: Vec<u8>,
    ) -> Result<Bytes, Failure> {
        json.extend(before.as_bytes());
        large::write(&self.response, response, &mut json)
            .map_err(|error| Failure::internal(error.to_string()))?;
        json.extend(after.as_bytes());
        Ok(json.into())
    }

    /// The size of a response as JSON.
    pub(super) fn size(&self, response: Bytes) -> Result<usize, Failure> {
        let mut size = large::Size::default();
        large::write(&self.response, response, &mut size)
            .map_err(|error| Failure::internal(error.to_string()))?;
        Ok(size.0)
    }
}

/// Removes line breaks from all fields of the type `bytes`. The command `base64` writes them, and etcd ignores them.
fn join_base64_lines(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(text), Kind::Bytes) if text.contains('\n') => {
            text.retain(|character| !matches!(character, '\r' | '\n'));
        }
        (Value::Array(items), _) => items.iter_mut().for_each(|item| join_base64_lines(item, kind)),
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field = message.get_field_by_name(name);
                if let Some(field) = field.or_else(|| message.get_field_by_json_name(name)) {
                    join_base64_lines(value, &field.kind());
                }
            }
        }
        _ => {}
    }
}

/// Reads JSON objects from the body of a request. There may be white space between them.
pub(super) struct Values<S> {
    body: S,
    buffer: BytesMut,
    object: ObjectEnd,
    bytes_max: usize,
    account: Arc<Account>,
}

/// The maximum number of values in an object.
const VALUES_MAX: usize = 1 << 15;

/// Finds the end of a JSON object that arrives in parts. It examines each byte only once, so a client cannot cause much
/// work by sending many small parts.
#[derive(Default)]
struct ObjectEnd {
    examined: usize,
    depth: usize,
    /// About the number of values so far.
    values: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ObjectEnd {
    /// Returns the length of the first object, with everything before it, if it is complete. `text` must begin with the
    /// text of the previous call.
    fn find(&mut self, text: &[u8]) -> Option<usize> {
        for (index, &byte) in text.iter().enumerate().skip(self.examined) {
            self.examined = index + 1;
            match byte {
                _ if std::mem::take(&mut self.is_escaped) => {}
                b'\\' if self.is_in_string => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                b'{' if !self.is_in_string => {
                    (self.depth, self.values) = (self.depth + 1, self.values + 1);
                }
                b'[' | b',' if !self.is_in_string => self.values += 1,
                b'}' if !self.is_in_string => {
                    self.depth = self.depth.saturating_sub(1);
                    if self.depth == 0 {
                        return Some(index + 1);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

impl<S: Source> Values<S> {
    /// An object may have at most `bytes_max` bytes.
    pub(super) fn new(body: S, bytes_max: usize, account: Arc<Account>) -> Values<S> {
        Values { body, buffer: BytesMut::new(), object: ObjectEnd::default(), bytes_max, account }
    }

    /// Returns the next request, or `None` at the end.
    pub(super) async fn next(&mut self, types: &Types) -> Result<Option<Value>, Failure> {
        loop {
            let end = self.object.find(&self.buffer);
            if end.unwrap_or(self.buffer.len()) > self.bytes_max {
                let text = format!("a JSON object exceeds {} bytes", self.bytes_max);
                return Err(Failure::new(keyspace::Code::ResourceExhausted, text));
            }
            if self.object.values > VALUES_MAX {
                return Err(invalid(format!("an object has more than {VALUES_MAX} values")));
            }
            if let Some(end) = end {
                self.object = ObjectEnd::default();
                let text = self.buffer.split_to(end);
                self.body.consumed(end);
                // A short rest must not keep the buffer of a large object.
                if self.buffer.len() <= end {
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                // The caller converts the object at once, so the budget must only have space for it now.
                let bytes = bounded::json::decoded_bytes(&text);
                let (value, _charge) =
                    self.account.expand(bytes, || serde_json::from_slice(&text))?;
                let value = value.map_err(invalid)?;
                repeats::refuse(&text, &types.request).map_err(invalid)?;
                return Ok(Some(value));
            }
            match self.body.chunk().await {
                Some(chunk) => self.buffer.extend_from_slice(&chunk?),
                None if self.buffer.trim_ascii().is_empty() => return Ok(None),
                None => return Err(invalid("unexpected EOF")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    struct Parts(VecDeque<&'static str>);

    impl Source for Parts {
        async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
            self.0.pop_front().map(|part| Ok(Bytes::from_static(part.as_bytes())))
        }

        fn is_ended(&self) -> bool {
            self.0.is_empty()
        }
    }

    #[tokio::test]
    async fn values_may_be_split_anywhere() {
        let parts = Parts([r#"{"a": {"b":"}\"#, r#"""#, r#"}"}"#, "} \n{", "}", "  "].into());
        let budget = api::budget::Budget::new(1 << 20, &mut Default::default());
        let account = || budget.open(net::Remote::Unix);
        let put = &Types::of(Call::Put).unwrap();
        let mut values = Values::new(parts, 100, account());
        assert_eq!(values.next(put).await.unwrap().unwrap().to_string(), r#"{"a":{"b":"}\"}"}}"#);
        assert_eq!(values.next(put).await.unwrap().unwrap().to_string(), "{}");
        assert!(values.next(put).await.unwrap().is_none());
        for bad in ["{\"a\":", "x", "{\"a\":\"0123456789\"}"] {
            assert!(
                Values::new(Parts([bad].into()), 10, account()).next(put).await.is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn messages_are_converted_in_both_directions() {
        let put = Types::of(Call::Put).unwrap();
        let request = serde_json::json!({ "key": "Zm9v", "prevKv": true, "unknown": 1 });
        let encoded = put.encode(request).unwrap();
        let decoded = proto::etcdserverpb::PutRequest::decode(encoded).unwrap();
        assert_eq!((&decoded.key[..], decoded.prev_kv), (&b"foo"[..], true));
        assert!(put.encode(serde_json::json!({ "key": "!" })).is_err());
        let header = proto::etcdserverpb::ResponseHeader { revision: 7, ..Default::default() };
        let response = proto::etcdserverpb::PutResponse { header: Some(header), prev_kv: None };
        let json = put.decode(response.encode_to_vec().into(), ["", ""], Vec::new()).unwrap();
        assert_eq!(json, r#"{"header":{"revision":"7"}}"#);
    }
}
