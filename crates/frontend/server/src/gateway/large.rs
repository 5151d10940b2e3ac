//! Converts a large response to JSON piece by piece. Decoding it as a whole would need a kilobyte for each key.

use std::io::{self, Write};

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};

/// Messages up to this size are decoded as a whole.
pub(super) const WHOLE_BYTES_MAX: usize = 32 << 10;

/// Counts the bytes that are written to it.
#[derive(Default)]
pub(super) struct Size(pub(super) usize);

impl Write for Size {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes an encoded message as JSON.
pub(super) fn write(
    kind: &MessageDescriptor,
    message: Bytes,
    out: &mut impl Write,
) -> io::Result<()> {
    if message.len() <= WHOLE_BYTES_MAX {
        return write_whole(kind, message, out);
    }
    out.write_all(b"{")?;
    let mut separator = "";
    for field in kind.fields() {
        let mut items = occurrences(&message, &field).peekable();
        if items.peek().is_none() {
            continue;
        }
        out.write_all(std::mem::replace(&mut separator, ",").as_bytes())?;
        let Kind::Message(inner) = field.kind() else {
            let alone: Vec<_> = items.map(|(whole, _)| &message[whole]).collect();
            let mut json = Vec::new();
            write_whole(kind, alone.concat().into(), &mut json)?;
            out.write_all(&json[1..json.len() - 1])?;
            continue;
        };
        let (open, close) = if field.is_list() { ("[", "]") } else { ("", "") };
        write!(out, "\"{}\":{open}", field.name())?;
        for (number, (whole, content_bytes)) in items.enumerate() {
            out.write_all(if number > 0 { b"," } else { b"" })?;
            write(&inner, message.slice(whole.end - content_bytes..whole.end), out)?;
        }
        out.write_all(close.as_bytes())?;
    }
    out.write_all(b"}")
}

fn write_whole(kind: &MessageDescriptor, message: Bytes, out: &mut impl Write) -> io::Result<()> {
    let message = DynamicMessage::decode(kind.clone(), message)?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    Ok(message.serialize_with_options(&mut serde_json::Serializer::new(out), &options)?)
}

/// Returns the byte range of each occurrence of a field, with the size of its content if it is length-delimited. This server must have
/// encoded the message.
fn occurrences(
    message: &[u8],
    field: &FieldDescriptor,
) -> impl Iterator<Item = (std::ops::Range<usize>, usize)> {
    let (mut rest, wanted) = (message, field.number());
    std::iter::from_fn(move || {
        loop {
            let start = message.len() - rest.len();
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let length = decode_varint(&mut { rest }).ok();
            let length = length.filter(|_| wire_type == WireType::LengthDelimited).unwrap_or(0);
            skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
            if number == wanted {
                return Some((start..message.len() - rest.len(), usize::try_from(length).ok()?));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::etcdserverpb::{self as pb, response_op::Response};
    use proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn the_pieces_equal_the_whole() {
        let kv = |bytes| KeyValue {
            key: "k".into(),
            value: vec![7; bytes].into(),
            version: 3,
            ..KeyValue::default()
        };
        let (header, kvs) = (Some(pb::ResponseHeader::default()), [0, 40_000, 5].map(kv).into());
        let range = pb::RangeResponse { header, kvs, more: true, count: 9 };
        let responses = vec![pb::ResponseOp { response: Some(Response::ResponseRange(range)) }; 2];
        let txn: Bytes =
            pb::TxnResponse { header, succeeded: true, responses }.encode_to_vec().into();
        let pool = prost_reflect::DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        let kind = pool.get_message_by_name("etcdserverpb.TxnResponse").unwrap();
        let (mut whole, mut pieces) = (Vec::new(), Vec::new());
        write_whole(&kind, txn.clone(), &mut whole).unwrap();
        write(&kind, txn, &mut pieces).unwrap();
        assert!(whole == pieces, "{}", String::from_utf8_lossy(&pieces[..200]));
    }
}
