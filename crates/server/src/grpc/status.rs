//! The status of a call: a code, and a message for people. etcd's clients also compare the message.

use std::borrow::Cow;
use std::fmt::Write as _;

use bytes::Bytes;
use etcd::{Code, Effect};

/// The status of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) message: Cow<'static, str>,
    /// Whether the call has certainly changed nothing.
    pub(crate) is_without_effect: bool,
}

impl Status {
    pub(crate) fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into(), is_without_effect: false }
    }

    /// The status of a call that consists of several requests. If the last one had no effect, earlier ones may have had
    /// one.
    pub(crate) fn after_other_steps(self) -> Status {
        Status { is_without_effect: false, ..self }
    }

    /// Whether the call has had no effect, and another node may serve it.
    pub(crate) fn is_no_replica(&self) -> bool {
        self.is_without_effect
            && self.code == Code::Unavailable
            && *self == etcd::Error::NoReplica.into()
    }

    /// The server does not implement this method.
    pub(crate) fn unimplemented(message: impl Into<Cow<'static, str>>) -> Status {
        Status::new(Code::Unimplemented, message)
    }

    /// An internal error, or a violation of the gRPC protocol.
    pub(crate) fn internal(message: impl Into<Cow<'static, str>>) -> Status {
        Status::new(Code::Internal, message)
    }

    /// The message as a header value. Bytes that are not allowed in a header are escaped as `%XX`.
    pub(crate) fn message_header(&self) -> Bytes {
        let mut escaped = String::with_capacity(self.message.len());
        for &byte in self.message.as_bytes() {
            if (b' '..=b'~').contains(&byte) && byte != b'%' {
                escaped.push(char::from(byte));
            } else {
                // Writing to a string cannot fail.
                let _ = write!(escaped, "%{byte:02X}");
            }
        }
        escaped.into()
    }
}

impl From<etcd::Error> for Status {
    fn from(error: etcd::Error) -> Status {
        let is_without_effect = error.effect() == Effect::NotApplied;
        Status { is_without_effect, ..Status::new(error.code(), error.to_string()) }
    }
}

/// The number of the code, as a header value.
pub(crate) fn code_bytes(code: Code) -> Bytes {
    (code as u16).to_string().into()
}

/// The name of the code in metrics.
pub(crate) fn code_name(code: Option<Code>) -> &'static str {
    match code {
        None => "OK",
        Some(Code::Canceled) => "Canceled",
        Some(Code::Unknown) => "Unknown",
        Some(Code::InvalidArgument) => "InvalidArgument",
        Some(Code::DeadlineExceeded) => "DeadlineExceeded",
        Some(Code::NotFound) => "NotFound",
        Some(Code::PermissionDenied) => "PermissionDenied",
        Some(Code::ResourceExhausted) => "ResourceExhausted",
        Some(Code::FailedPrecondition) => "FailedPrecondition",
        Some(Code::OutOfRange) => "OutOfRange",
        Some(Code::Unimplemented) => "Unimplemented",
        Some(Code::Internal) => "Internal",
        Some(Code::Unavailable) => "Unavailable",
        Some(Code::DataLoss) => "DataLoss",
        Some(Code::Unauthenticated) => "Unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_escaped_for_headers() {
        let status = Status::internal("50 % of\ngrün");
        assert_eq!(status.message_header(), "50 %25 of%0Agr%C3%BCn");
    }

    #[test]
    fn errors_of_etcd_keep_their_code_and_message() {
        let status = Status::from(etcd::Error::Compacted);
        assert_eq!(code_bytes(status.code), "11");
        assert_eq!(
            status.message_header(),
            "etcdserver: mvcc: required revision has been compacted"
        );
    }
}
