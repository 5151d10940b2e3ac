//! The code and the message of a failed call, as values of headers.

use api::Failure;
use bytes::Bytes;

/// The headers `grpc-status` and `grpc-message`. Bytes that are not allowed in a header are escaped as `%XX`.
pub(crate) fn fields(failure: &Failure) -> [(&'static str, Bytes); 2] {
    let mut escaped = String::with_capacity(failure.message.len());
    for &byte in failure.message.as_bytes() {
        if (b' '..=b'~').contains(&byte) && byte != b'%' {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    [("grpc-status", (failure.code as u16).to_string().into()), ("grpc-message", escaped.into())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_escaped_for_headers() {
        assert_eq!(fields(&Failure::internal("50 % of\ngrün"))[1].1, "50 %25 of%0Agr%C3%BCn");
    }

    #[test]
    fn errors_of_etcd_keep_their_code_and_message() {
        let values = fields(&keyspace::Error::Compacted.into()).map(|(_, value)| value);
        assert_eq!(values, ["11", "etcdserver: mvcc: required revision has been compacted"]);
    }
}
