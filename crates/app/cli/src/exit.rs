//! Errors and exit codes of commands. Where etcdctl has an exit code, it is the same, so scripts work without changes.

use std::fmt::Display;

use client::error::{Failure, Reason};

/// The result of a command.
pub(crate) type Result<T> = std::result::Result<T, Exit>;

/// Why a command failed, and its exit code.
#[derive(Debug)]
pub(crate) struct Exit {
    code: u8,
    error: anyhow::Error,
    /// Whether the output of the command already states the reason.
    is_printed: bool,
}

macro_rules! exits {
    ($($(#[doc = $doc:literal])* $name:ident = $code:literal),*) => {
        impl Exit {
            /// Each exit code but 0, with its meaning.
            #[cfg(test)]
            pub(crate) const CODES: &[(u8, &str)] = &[$(($code, concat!($($doc),*))),*];

            $($(#[doc = $doc])*
            pub(crate) fn $name(error: impl Display) -> Self {
                Self { code: $code, error: anyhow::anyhow!("{error}"), is_printed: false }
            })*
        }
    };
}
exits! {
    /// The command has failed: the cluster has refused a request, or no node has answered.
    failed = 1,
    /// A lease or a connection has ended.
    bad_connection = 2,
    /// The input on stdin is invalid.
    invalid_input = 3,
    /// The command does not support this output format or combination of options.
    bad_feature = 4,
    /// A running operation has ended early: a watch was cancelled, or a lock was lost.
    interrupted = 5,
    /// Reading or writing a file or pipe has failed.
    io = 6,
    /// The command has its answer, and that is no: `status` has found a critical problem, `node can-stop` a keyspace that needs the node,
    /// or `guard check` a stale fencing token.
    answer_is_no = 7,
    /// The data of this node is corrupt, so another start would not help.
    corrupt = 65,
    /// The arguments are invalid, or a change that cannot be undone lacks `--yes`.
    bad_args = 128
}

impl Exit {
    /// Whether a server has answered with `error`. Over gRPC, the text identifies an error.
    pub(crate) fn is(&self, error: &keyspace::Error) -> bool {
        self.to_string().ends_with(&error.to_string())
    }

    /// A child process failed. The command ends with the same exit code.
    pub(crate) fn child(code: u8) -> Self {
        Self { code, error: anyhow::anyhow!("exit status {code}"), is_printed: false }
    }

    /// The output of the command already states a negative answer, so this only sets the exit code for scripts.
    pub(crate) fn negative_result() -> Self {
        Self { is_printed: true, ..Self::answer_is_no("negative result") }
    }

    /// Whether an error message must be printed.
    pub(crate) fn has_message(&self) -> bool {
        !self.is_printed
    }

    /// The exit code of the process.
    pub(crate) fn code(&self) -> u8 {
        self.code
    }
}

impl Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let message = format!("{:#}", self.error);
        f.write_str(&crate::print::output::harmless(&text::secrets::hide(&message)))
    }
}

impl From<client::Error> for Exit {
    fn from(error: client::Error) -> Self {
        match error {
            // Print only the message, like etcdctl: without the gRPC code.
            client::Error::Rejected(ref status) if error.reason() == Reason::NoSpace => {
                Self::failed(format!("{}{NO_SPACE_ADVICE}", status.message))
            }
            client::Error::Rejected(status)
                if status.message == keyspace::Error::UserEmpty.to_string() =>
            {
                Self::failed(format!("{}{NO_USER_ADVICE}", status.message))
            }
            client::Error::Rejected(status)
                if status.message == keyspace::Error::ConcernsCluster.to_string() =>
            {
                Self::failed(format!("{}{CLUSTER_ADVICE}", status.message))
            }
            client::Error::Rejected(status) => Self::failed(status.message),
            other => Self::failed(with_advice(&other)),
        }
    }
}

const NO_USER_ADVICE: &str = ". If authentication is enabled, pass --user NAME. A certificate names a user only if the nodes have --client-cert-auth";
const CLUSTER_ADVICE: &str = ". Only an administrator of the cluster can do this. As one, omit --keyspace, unset QUORATE_KEYSPACE, \
                              and use an endpoint that selects no keyspace";
const NO_SPACE_ADVICE: &str = ". The write was refused, because a disk is full or the quota is exceeded. \
                               `quorate status` says which, and what to do. After the quota was exceeded, writes \
                               continue only after `quorate alarm disarm`, or an administrator's `quorate keyspace disarm NAME`";

/// Formats an error of the client, and what the user can do about it.
fn with_advice(error: &client::Error) -> String {
    let mentions = |text: &str, parts: &[&str]| parts.iter().any(|part| text.contains(part));
    let advice = match error {
        client::Error::Unavailable { last: Failure::NotSent(text), .. }
            if text.contains("the login") =>
        {
            ". With --client-cert-auth, a certificate with the common name root needs no login"
        }
        // This is how HTTP/2 reads the first bytes of TLS.
        client::Error::Unavailable { last: Failure::Lost(text), .. }
        | client::Error::Unknown(Failure::Lost(text))
            if text.contains("frame with invalid size") =>
        {
            ". The member probably uses TLS: use https:// in --endpoints, and pass --cacert"
        }
        // With TLS 1.3, the handshake of a client ends before the server checks its certificate.
        client::Error::Unavailable {
            last: Failure::NotSent(text) | Failure::Lost(text), ..
        } if mentions(text, &["fatal alert", "onnection reset", "closed", "roken pipe"]) => {
            ". The member has closed the connection. If it has refused your certificate, its log has the reason"
        }
        client::Error::Unavailable { last: Failure::NotSent(_), .. } => {
            ". Check that a member runs at this address, or pass another address with --endpoints. A member that still waits says why in its log"
        }
        client::Error::Unknown(_) => {
            ". The change may have been applied, or may still be applied: read the current state \
             before you retry the command"
        }
        client::Error::Unavailable { .. } => ". `quorate status` shows whether a quorum is missing",
        _ => "",
    };
    format!("{error}{advice}")
}

impl From<server::Failure> for Exit {
    fn from(failure: server::Failure) -> Self {
        Self::failed(failure.message)
    }
}

impl From<daemon::DaemonError> for Exit {
    fn from(error: daemon::DaemonError) -> Self {
        match error {
            daemon::DaemonError::Failed(_) => Self::failed(error),
            daemon::DaemonError::Io(_) => Self::io(error),
            daemon::DaemonError::Corrupt(_) => Self::corrupt(error),
        }
    }
}

impl From<etcd_snapshot::ConvertError> for Exit {
    fn from(error: etcd_snapshot::ConvertError) -> Self {
        match error {
            etcd_snapshot::ConvertError::Sort(_) => Self::io(error),
            _ => Self::failed(error),
        }
    }
}

impl From<discovery::Error> for Exit {
    fn from(error: discovery::Error) -> Self {
        Self::failed(error)
    }
}

impl From<node::RestoreError> for Exit {
    fn from(error: node::RestoreError) -> Self {
        Self::failed(error)
    }
}

impl From<client::WatchError> for Exit {
    fn from(error: client::WatchError) -> Self {
        Self::interrupted(error)
    }
}

impl From<client::AcquireError> for Exit {
    fn from(error: client::AcquireError) -> Self {
        match error {
            client::AcquireError::Store(error) => error.into(),
            client::AcquireError::Watch(error) => Self::failed(error),
            client::AcquireError::Lost(loss) => {
                Self::interrupted(format!("the place in the queue is lost: {loss}"))
            }
        }
    }
}

impl From<client::election::ObserveError> for Exit {
    fn from(error: client::election::ObserveError) -> Self {
        match error {
            client::election::ObserveError::Store(error) => error.into(),
            client::election::ObserveError::Watch(error) => Self::failed(error),
        }
    }
}

impl From<anyhow::Error> for Exit {
    fn from(error: anyhow::Error) -> Self {
        Self { code: 1, error, is_printed: false }
    }
}
