//! Why a call has failed.

/// A failed call. Clients of Consul compare some of the messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// It determines the status of HTTP.
    pub kind: ErrorKind,
    /// The body of the response.
    pub message: String,
}

/// The kinds of errors. Only after [`ErrorKind::Unavailable`] may a write have had an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is malformed.
    Invalid,
    /// The request is wrong, and Consul reports this mistake with the status of a server's error.
    Rejected,
    /// The credentials are wrong, or lack a permission.
    Denied,
    /// A guard protects a key of the call.
    Fenced,
    /// The subject of the call does not exist.
    NotFound,
    /// The path needs another method.
    WrongMethod,
    /// The request or its answer exceeds a limit.
    TooLarge,
    /// The keyspace or the node has reached a limit.
    Exhausted,
    /// Quorate does not implement this part of Consul.
    Unsupported,
    /// The cluster cannot serve the call now. A retry may succeed.
    Unavailable,
}

impl ErrorKind {
    /// An error of this kind.
    pub fn because(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into() }
    }

    /// The status of HTTP. Consul's clients retry a call only after 500.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Denied | Self::Fenced => 403,
            Self::NotFound => 404,
            Self::WrongMethod => 405,
            Self::TooLarge => 413,
            Self::Exhausted => 429,
            Self::Rejected | Self::Unavailable => 500,
            Self::Unsupported => 501,
        }
    }
}

impl Error {
    /// `what` exceeds the [limit](crate::Limits) with this name.
    #[must_use]
    pub fn over_limit(what: &str, limit: &str, max: usize) -> Self {
        let message = format!("{what} exceeds the limit of {max}: see --limit consul.{limit}");
        ErrorKind::TooLarge.because(message)
    }

    /// The same message, for a limit that the keyspace or the node has reached, and not the request.
    #[must_use]
    pub fn exhausted(self) -> Self {
        Self { kind: ErrorKind::Exhausted, ..self }
    }

    /// Turns this error into `Unavailable`, with a message that names the `effect` that the call has already had.
    #[must_use]
    pub fn after(self, effect: &str) -> Self {
        ErrorKind::Unavailable.because(format!("{effect}, but {self}"))
    }

    pub(crate) fn unsupported(what: &str) -> Self {
        ErrorKind::Unsupported.because(format!("Quorate does not support {what}"))
    }

    pub(crate) fn contended() -> Self {
        ErrorKind::Unavailable.because("other clients keep changing the same keys: try again")
    }
}
