//! Errors, and the rules that decide whether the client may retry a call.
//!
//! A server reports an error as a gRPC code and a message. etcd's clients distinguish errors by both, so the messages
//! are part of the API. For retries, [`classify`] reduces all failures to three cases:
//!
//! | case | examples | a read | a write |
//! |---|---|---|---|
//! | permanent rejection | compacted, lease not found, duplicate key | fails | fails, not applied |
//! | temporary rejection before the proposal | no leader, too many requests, learner | retried | retried |
//! | unknown outcome | request timed out, leader changed, connection lost, a reset, a proxy's 429 or 502 to 504 | retried | fails, *unknown* |

use crate::config::ConfigError;
use crate::user::TOKEN_REJECTED;

/// The gRPC status codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the names and their meanings are defined by gRPC")]
pub enum Code {
    Ok,
    Cancelled,
    Unknown,
    InvalidArgument,
    DeadlineExceeded,
    NotFound,
    AlreadyExists,
    PermissionDenied,
    ResourceExhausted,
    FailedPrecondition,
    Aborted,
    OutOfRange,
    Unimplemented,
    Internal,
    Unavailable,
    DataLoss,
    Unauthenticated,
}

impl Code {
    const ALL: [(Self, &'static str); 17] = [
        (Self::Ok, "OK"),
        (Self::Cancelled, "Canceled"),
        (Self::Unknown, "Unknown"),
        (Self::InvalidArgument, "InvalidArgument"),
        (Self::DeadlineExceeded, "DeadlineExceeded"),
        (Self::NotFound, "NotFound"),
        (Self::AlreadyExists, "AlreadyExists"),
        (Self::PermissionDenied, "PermissionDenied"),
        (Self::ResourceExhausted, "ResourceExhausted"),
        (Self::FailedPrecondition, "FailedPrecondition"),
        (Self::Aborted, "Aborted"),
        (Self::OutOfRange, "OutOfRange"),
        (Self::Unimplemented, "Unimplemented"),
        (Self::Internal, "Internal"),
        (Self::Unavailable, "Unavailable"),
        (Self::DataLoss, "DataLoss"),
        (Self::Unauthenticated, "Unauthenticated"),
    ];

    /// Converts the code's number in the protocol. Unknown numbers become [`Code::Unknown`].
    pub fn from_number(number: u32) -> Self {
        let index = usize::try_from(number).unwrap_or(usize::MAX);
        Self::ALL.get(index).map_or(Self::Unknown, |(code, _)| *code)
    }

    /// The name of the code in Go's gRPC library.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// The error that a server returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The gRPC code.
    pub code: Code,
    /// The message, as etcd's clients know it.
    pub message: String,
    /// Whether the server guarantees that the request has changed nothing. etcd never says so.
    pub is_without_effect: bool,
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.message, self.code.name())
    }
}

/// Why a single attempt failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The request never left this process.
    #[error("request not sent: {0}")]
    NotSent(String),
    /// The connection broke after the client had handed the request to it.
    #[error("connection lost: {0}")]
    Lost(String),
    /// No response arrived within the attempt's time limit. The server may have received the request.
    #[error("no response in time")]
    TimedOut,
    /// The server returned an error.
    #[error("{0}")]
    Status(Status),
    /// The response is an HTTP error without a gRPC status, usually from a proxy. It has the code that gRPC specifies for it.
    #[error("{0}")]
    Http(Status),
    /// The server or a proxy has reset the stream, perhaps after the request was applied. It has the code that gRPC specifies
    /// for the reason.
    #[error("{0}")]
    Reset(Status),
    /// The response is invalid.
    #[error("invalid response: {0}")]
    Malformed(String),
}

impl Failure {
    /// Source: "HTTP to gRPC Status Code Mapping" in gRPC's documentation.
    pub(crate) fn of_http(status: http::StatusCode) -> Self {
        let code = match status.as_u16() {
            400 => Code::Internal,
            401 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::Unimplemented,
            429 | 502..=504 => Code::Unavailable,
            _ => Code::Unknown,
        };
        let message = format!("HTTP status {status} instead of a gRPC response");
        Self::Http(Status { code, message, is_without_effect: false })
    }

    /// Source: "gRPC over HTTP2", section "Errors".
    pub(crate) fn of_reset(reason: h2::Reason) -> Self {
        let code = match reason {
            h2::Reason::REFUSED_STREAM => Code::Unavailable,
            h2::Reason::CANCEL => Code::Cancelled,
            h2::Reason::ENHANCE_YOUR_CALM => Code::ResourceExhausted,
            h2::Reason::INADEQUATE_SECURITY => Code::PermissionDenied,
            _ => Code::Internal,
        };
        let message = format!("the server or a proxy has reset the stream with {reason:?}");
        Self::Reset(Status { code, message, is_without_effect: false })
    }

    /// The code and the message, if the attempt got a response or a reset.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Status(status) | Self::Http(status) | Self::Reset(status) => Some(status),
            Self::NotSent(_) | Self::Lost(_) | Self::TimedOut | Self::Malformed(_) => None,
        }
    }
}

/// The effect of a failed call on the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The call has changed nothing, and will change nothing.
    NotApplied,
    /// The call may have been applied, or may still be applied later.
    Unknown,
}

/// Why a call failed, after all safe retries.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid. Not applied; a retry cannot succeed.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The server rejected the request permanently. Not applied; a retry cannot succeed.
    #[error("{0}")]
    Rejected(Status),
    /// No member could serve the request in time. Not applied; a later retry may succeed.
    #[error("no member could serve the request after {attempts} attempts: {last}")]
    Unavailable {
        /// The number of attempts.
        attempts: u32,
        /// Why the last attempt failed.
        last: Failure,
    },
    /// The write may have been applied, or may still be applied later. Retry the call only if it is idempotent;
    /// otherwise read the current state first.
    #[error("outcome unknown: {0}")]
    Unknown(Failure),
    /// The server's response violates the protocol or has a wrong checksum. The effect is unknown.
    #[error("invalid response: {0}")]
    Malformed(String),
}

impl Error {
    /// The effect of the failed call on the store.
    pub fn effect(&self) -> Effect {
        match self {
            Self::Unknown(_) | Self::Malformed(_) => Effect::Unknown,
            Self::Config(_) | Self::Rejected(_) | Self::Unavailable { .. } => Effect::NotApplied,
        }
    }

    /// Whether it is safe to retry the call: it has changed nothing, and the cause may be temporary.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    /// Whether the cause may be temporary. In contrast to [`Error::is_retryable`], the call may have had an effect, so retry
    /// it only if it is idempotent.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Unknown(failure) => classify(failure) == FailureClass::Ambiguous,
            _ => self.is_retryable(),
        }
    }

    /// The error that the server returned, if the last attempt got a response.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Rejected(status) => Some(status),
            Self::Unavailable { last: failure, .. } | Self::Unknown(failure) => failure.status(),
            _ => None,
        }
    }

    /// The reason of a rejection, if it is one that programs need to distinguish.
    pub fn reason(&self) -> Reason {
        self.status().map_or(Reason::Other, |status| Reason::of(&status.message))
    }
}

/// The reasons of a rejection that programs need to distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The requested revision has been compacted.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// The lease does not exist, or has ended.
    LeaseNotFound,
    /// A lease with the requested id already exists.
    LeaseExists,
    /// The cluster has no member with this id.
    MemberNotFound,
    /// The learner's log is too far behind to promote it.
    LearnerNotReady,
    /// The database has reached its size quota.
    NoSpace,
    /// A guard has refused the write, because it lacks the current fencing token ([`crate::guards`]).
    Fenced,
    /// Any other reason.
    Other,
}

impl Reason {
    fn of(message: &str) -> Self {
        match message {
            "etcdserver: mvcc: required revision has been compacted" => Self::Compacted,
            "etcdserver: mvcc: required revision is a future revision" => Self::FutureRevision,
            "etcdserver: requested lease not found" => Self::LeaseNotFound,
            "etcdserver: lease already exists" => Self::LeaseExists,
            "etcdserver: member not found" => Self::MemberNotFound,
            "etcdserver: can only promote a learner member which is in sync with leader" => {
                Self::LearnerNotReady
            }
            NO_SPACE => Self::NoSpace,
            _ if message.starts_with("quorate: fenced:") => Self::Fenced,
            _ => Self::Other,
        }
    }
}

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Temporary errors that a server returns only before it proposes the request. A retry is always safe.
const TEMPORARY_NOT_APPLIED: [&str; 7] = [
    "etcdserver: no leader",
    "etcdserver: not leader",
    "etcdserver: too many requests",
    "etcdserver: not capable",
    "etcdserver: unhealthy cluster",
    "etcdserver: rpc not supported for learner",
    "raft proposal dropped",
];

/// Temporary errors that a server may return after it has proposed the request.
const TEMPORARY_UNKNOWN_OUTCOME: [&str; 8] = [
    "etcdserver: leader changed",
    "etcdserver: request timed out",
    "etcdserver: request timed out, waiting for the applied index took too long",
    "etcdserver: request timed out, possibly due to previous leader failure",
    "etcdserver: request timed out, possibly due to connection lost",
    "etcdserver: server stopped",
    "etcdserver: request cancelled",
    "context deadline exceeded",
];

/// Whether a retry after a failed attempt is safe, and whether it is useful.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureClass {
    /// Nothing was applied. A retry would fail with the same error.
    Final,
    /// Nothing was applied. A retry may succeed.
    NotApplied,
    /// The request may have been applied. A retry may succeed.
    Ambiguous,
    /// The request may have been applied. A retry would fail with the same error.
    AmbiguousFinal,
}

/// Classifies the failure of an attempt according to the table in the module's documentation.
pub fn classify(failure: &Failure) -> FailureClass {
    match failure {
        Failure::NotSent(_) => FailureClass::NotApplied,
        Failure::Lost(_) | Failure::TimedOut => FailureClass::Ambiguous,
        Failure::Malformed(_) => FailureClass::AmbiguousFinal,
        Failure::Status(status) | Failure::Http(status) => classify_status(status),
        // The code of a reset says nothing about the effect, although servers use the same codes for rejections.
        Failure::Reset(Status { code: Code::PermissionDenied, .. }) => FailureClass::AmbiguousFinal,
        Failure::Reset(_) => FailureClass::Ambiguous,
    }
}

fn classify_status(status: &Status) -> FailureClass {
    match classify_error(status) {
        FailureClass::Ambiguous if status.is_without_effect => FailureClass::NotApplied,
        FailureClass::AmbiguousFinal if status.is_without_effect => FailureClass::Final,
        class => class,
    }
}

/// Classifies an error by what etcd means by it.
fn classify_error(status: &Status) -> FailureClass {
    let message = status.message.as_str();
    if TEMPORARY_NOT_APPLIED.contains(&message) || TOKEN_REJECTED.contains(&message) {
        return FailureClass::NotApplied;
    }
    if TEMPORARY_UNKNOWN_OUTCOME.contains(&message) {
        return FailureClass::Ambiguous;
    }
    match status.code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => FailureClass::Final,
        // etcd also returns this for the write that exceeds the quota, after it has executed it.
        Code::ResourceExhausted if message == NO_SPACE => FailureClass::AmbiguousFinal,
        // The message exceeded the server's size limit, so the server never decoded it.
        Code::ResourceExhausted => FailureClass::Final,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
            FailureClass::Ambiguous
        }
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => FailureClass::AmbiguousFinal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: Code, message: &str) -> Failure {
        Failure::Status(Status { code, message: message.to_owned(), is_without_effect: false })
    }

    #[test]
    fn a_guarantee_of_the_server_decides_about_the_effect() {
        let with_guarantee = |code, message: &str| {
            let message = message.to_owned();
            classify(&Failure::Status(Status { code, message, is_without_effect: true }))
        };
        assert_eq!(with_guarantee(Code::ResourceExhausted, NO_SPACE), FailureClass::Final);
        assert_eq!(with_guarantee(Code::Unavailable, "anything"), FailureClass::NotApplied);
    }

    #[test]
    fn codes_match_their_numbers() {
        for (number, (code, _)) in (0u32..).zip(Code::ALL) {
            assert_eq!(Code::from_number(number), code);
            assert_eq!(code as u32, number);
        }
        assert_eq!(Code::from_number(99), Code::Unknown);
    }

    #[test]
    fn failures_are_classified_according_to_the_table() {
        let cases = [
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
                FailureClass::Final,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: duplicate key given in txn request",
                FailureClass::Final,
            ),
            (Code::Unavailable, "etcdserver: no leader", FailureClass::NotApplied),
            (Code::ResourceExhausted, "etcdserver: too many requests", FailureClass::NotApplied),
            (
                Code::Unavailable,
                "etcdserver: rpc not supported for learner",
                FailureClass::NotApplied,
            ),
            (Code::Unavailable, "etcdserver: leader changed", FailureClass::Ambiguous),
            (Code::Unavailable, "etcdserver: request timed out", FailureClass::Ambiguous),
            (Code::Unavailable, "anything else", FailureClass::Ambiguous),
            (Code::ResourceExhausted, NO_SPACE, FailureClass::AmbiguousFinal),
            (
                Code::ResourceExhausted,
                "grpc: received message larger than max",
                FailureClass::Final,
            ),
            (Code::Unknown, "panic", FailureClass::AmbiguousFinal),
        ];
        for (code, message, expected) in cases {
            assert_eq!(classify(&status(code, message)), expected, "{message}");
        }
        assert_eq!(classify(&Failure::NotSent("refused".into())), FailureClass::NotApplied);
        assert_eq!(classify(&Failure::Lost("reset".into())), FailureClass::Ambiguous);
        assert_eq!(classify(&Failure::TimedOut), FailureClass::Ambiguous);
    }

    #[test]
    fn only_calls_without_effect_are_retryable() {
        let lost = Failure::Lost("reset".into());
        assert_eq!(Error::Unknown(lost.clone()).effect(), Effect::Unknown);
        assert!(!Error::Unknown(lost.clone()).is_retryable());
        let unavailable = Error::Unavailable { attempts: 3, last: Failure::NotSent("no".into()) };
        assert_eq!(unavailable.effect(), Effect::NotApplied);
        assert!(unavailable.is_retryable());
        assert!(unavailable.is_temporary() && Error::Unknown(lost).is_temporary());
        assert!(!Error::Unknown(status(Code::ResourceExhausted, NO_SPACE)).is_temporary());
    }
}
