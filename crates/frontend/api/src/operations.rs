//! Counts the operations of a transaction before it is decoded. An empty operation has two bytes on the wire, but needs hundreds in memory.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The fields `success` and `failure` of `TxnRequest`, and `request_txn` of `RequestOp`.
const BRANCHES: [u32; 2] = [2, 3];
const INNER_TXN: u32 = 4;

/// The number of operations and comparisons in an encoded `TxnRequest`, including those of inner transactions. `None` if there
/// are more than `max`.
pub(crate) fn count(request: &[u8], max: usize) -> Option<usize> {
    let mut count = 0;
    let mut transactions = vec![request];
    while let Some(txn) = transactions.pop() {
        for (field, content) in nested_messages(txn) {
            let inner = nested_messages(content).filter(|(field, _)| *field == INNER_TXN);
            let before = transactions.len();
            if BRANCHES.contains(&field) {
                transactions.extend(inner.map(|(_, txn)| txn).take(max));
            }
            count += (transactions.len() - before).max(1);
            if count > max {
                return None;
            }
        }
    }
    Some(count)
}

/// Yields the number and the content of each length-delimited field of a message, up to the first malformed field.
fn nested_messages(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (field, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((field, message.split_off(..length)?));
            }
            skip_field(wire_type, field, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::etcdserverpb::request_op::Request;
    use proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

    #[test]
    fn operations_of_all_levels_count() {
        let compare = vec![Compare { key: "long enough".into(), ..Compare::default() }; 3];
        let inner = TxnRequest { compare, success: vec![RequestOp::default(); 4], failure: vec![] };
        let failure = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; 2];
        let request = TxnRequest { failure, ..TxnRequest::default() }.encode_to_vec();
        assert_eq!(super::count(&request, 15), None);
        assert_eq!(super::count(&request, 16), Some(16));
    }
}
