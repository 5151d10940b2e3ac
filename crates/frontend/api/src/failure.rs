//! Why a call has failed: a code, and a message for people. etcd's clients also compare the message.

use std::borrow::Cow;

use keyspace::{Code, Effect};
use node::routing::Refusal;

/// The error of a call, as its client receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// One of etcd's codes.
    pub code: Code,
    /// etcd's text, if etcd has this error.
    pub message: Cow<'static, str>,
    /// Whether the call has certainly changed nothing.
    pub is_without_effect: bool,
}

impl Failure {
    /// A failure after which the effect of the call is unknown.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Failure {
        Failure { code, message: message.into(), is_without_effect: false }
    }

    /// The failure of a call that consists of several requests. If the last one had no effect, earlier ones may have had
    /// one.
    pub(crate) fn after_other_steps(self) -> Failure {
        Failure { is_without_effect: false, ..self }
    }

    /// Whether the call has had no effect, and another node may serve it.
    pub fn is_no_replica(&self) -> bool {
        self.is(keyspace::Error::NoReplica)
    }

    /// Whether a guard has refused a write.
    pub fn is_fenced(&self) -> bool {
        self.message.starts_with(&keyspace::Error::Fenced(String::new()).to_string())
    }

    /// The failure with which a node tells another that it does not serve a call.
    pub(crate) fn of_refusal(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::Absent => keyspace::Error::NoReplica.into(),
            Refusal::NoLeader => {
                let failure =
                    Failure::new(Code::Unavailable, "quorate: this replica has no leader");
                Failure { is_without_effect: true, ..failure }
            }
        }
    }

    /// The reverse.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        [Refusal::Absent, Refusal::NoLeader].into_iter().find(|&one| *self == Self::of_refusal(one))
    }

    /// Whether the cluster was unable to serve a call, in contrast to a mistake of its client.
    pub(crate) fn is_of_server(&self) -> bool {
        use Code::{DataLoss, DeadlineExceeded, Internal, ResourceExhausted, Unavailable};
        matches!(
            self.code,
            DataLoss | DeadlineExceeded | Internal | ResourceExhausted | Unavailable
        )
    }

    /// Whether this or another node has failed with `error`.
    pub(crate) fn is(&self, error: keyspace::Error) -> bool {
        self.code == error.code() && *self == error.into()
    }

    /// The server does not implement this method.
    pub fn unimplemented(message: impl Into<Cow<'static, str>>) -> Failure {
        Failure::new(Code::Unimplemented, message)
    }

    /// An internal error, or a violation of the protocol.
    pub fn internal(message: impl Into<Cow<'static, str>>) -> Failure {
        Failure::new(Code::Internal, message)
    }

    /// The call has exceeded its timeout.
    pub(crate) fn deadline_exceeded() -> Failure {
        Failure::new(Code::DeadlineExceeded, "context deadline exceeded")
    }
}

impl From<keyspace::Error> for Failure {
    fn from(error: keyspace::Error) -> Failure {
        let is_without_effect = error.effect() == Effect::NotApplied;
        Failure { is_without_effect, ..Failure::new(error.code(), error.to_string()) }
    }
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
