//! Why a request has failed, and whether it may have had an effect.

/// A request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request has had no effect, and will never have one. It is safe to send it again.
    #[error("the request had no effect: {0}")]
    NoEffect(Reason),
    /// The request may have taken effect, or may do so later, at most once. Send it again only in a session, or if it does no
    /// harm twice.
    #[error("the effect of the request is unknown: {0}")]
    Unknown(Reason),
    /// The session has applied this command, but this replica no longer has the output. Another replica may have it.
    ///
    /// [`Config::session_bytes_max`](crate::Config::session_bytes_max) was reached, or a state machine on disk has restarted with
    /// commands from after its last checkpoint.
    #[error("the command was applied once, but this replica no longer has its output")]
    OutputLost,
}

/// The cause of an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// [`Config::request_timeout`](crate::Config::request_timeout) has passed. The text says what the request has waited for.
    #[error("timeout: {0}")]
    Timeout(String),
    /// [`Config::pending_bytes_max`](crate::Config::pending_bytes_max) is reached.
    #[error("too many requests are pending: wait for some of them")]
    Overloaded,
    /// The request can never succeed, for this reason.
    #[error("{0}")]
    Invalid(String),
    /// The replica has skipped entries with a snapshot, and cannot tell whether the request was among them.
    #[error("this replica has fallen behind, and has received a snapshot")]
    Skipped,
    /// The group does not know the session, so it cannot tell whether it has applied the command before. It never will from now on.
    #[error("the session has expired, or was never opened: open a new one")]
    SessionExpired,
    /// The session has applied a command with a greater serial number. This one was applied before that one, or never will be.
    #[error("the session has applied a later command")]
    Superseded,
    /// The replica is no member any more.
    #[error("this replica was removed from its group")]
    Removed,
    /// The replica was shut down or has failed. [`Status::stopped`](crate::Status::stopped) has the cause.
    #[error("this replica has stopped: its status says why")]
    Stopped,
}
