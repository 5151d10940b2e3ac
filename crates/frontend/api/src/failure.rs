//! Why a call has failed: a code, and a message for people. etcd's clients also compare the message.

use std::borrow::Cow;

use backup::BackupError;
use keyspace::{Code, Effect, Error};
use migration::source::CallError;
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

    /// Marks the effect as unknown, for a call that consists of several requests. Even if the failed request had no effect, earlier ones
    /// may have had one.
    pub fn after_other_steps(self) -> Failure {
        Failure { is_without_effect: false, ..self }
    }

    /// Whether the call has had no effect, and another node may serve it.
    pub fn is_no_replica(&self) -> bool {
        self.is(Error::NoReplica)
    }

    /// Whether a guard has refused a write.
    pub fn is_fenced(&self) -> bool {
        self.message.starts_with(&Error::Fenced(String::new()).to_string())
    }

    /// The failure with which a node tells another that it does not serve a call.
    pub(crate) fn of_refusal(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::Absent => Error::NoReplica.into(),
            Refusal::NoLeader => {
                let failure =
                    Failure::new(Code::Unavailable, "quorate: this replica has no leader");
                Failure { is_without_effect: true, ..failure }
            }
        }
    }

    /// The inverse of `of_refusal`. Returns `None` if this failure is not a refusal.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        [Refusal::Absent, Refusal::NoLeader].into_iter().find(|&one| *self == Self::of_refusal(one))
    }

    /// Whether a rate limit has refused the call. The message has the name of the keyspace in place of "the keyspace".
    pub(crate) fn is_rate_limited(&self) -> bool {
        let text = Error::RateLimited.to_string();
        text.split_once("the keyspace").is_some_and(|(_, rest)| self.message.ends_with(rest))
    }

    /// Whether the client has sent a request that is no valid gRPC or protobuf. As in etcd, the code is `Internal`.
    pub(crate) fn is_malformed_request(&self) -> bool {
        let beginnings = ["grpc: ", "unexpected EOF", "cardinality violation"];
        self.code == Code::Internal && beginnings.iter().any(|one| self.message.starts_with(one))
    }

    /// Whether this failure is `error`. It also recognizes an error that another node has returned.
    pub fn is(&self, error: Error) -> bool {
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
    pub fn deadline_exceeded() -> Failure {
        Failure::new(Code::DeadlineExceeded, "context deadline exceeded")
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let is_without_effect = error.effect() == Effect::NotApplied;
        Failure { is_without_effect, ..Failure::new(error.code(), error.to_string()) }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::State(error) => error.into(),
            BackupError::Absent(text) => Failure::new(Code::NotFound, format!("quorate: {text}")),
            // Not `Unavailable`: a client would conclude that this node has failed, rather than the backup store.
            error => Error::Unsafe(error.to_string()).into(),
        }
    }
}

impl Failure {
    /// Converts the error of a call to the source of a keyspace, and logs what its client must not see.
    pub(crate) fn of_source(keyspace: &str, error: CallError) -> Self {
        if let CallError::NotSent(reason) | CallError::Unusable(reason) = &error {
            tracing::warn!(keyspace, reason, "cannot pass a call on to the source of its keyspace");
        }
        error.into()
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let is_without_effect = error.is_without_effect();
        let failure = match error {
            CallError::Status { code, message, .. } => Failure::new(code, message),
            CallError::Lost(_) => Error::TimeoutDueToConnectionLost.into(),
            CallError::NoMemory => Error::Timeout.into(),
            // The reason is not returned, because only administrators may see the addresses and files of a source.
            CallError::NotSent(_) | CallError::Unusable(_) => {
                let text = "quorate: the keyspace follows a source that does not serve this node: see `quorate status`";
                Failure::new(Code::Unavailable, text)
            }
        };
        Failure { is_without_effect, ..failure }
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
