//! Why calls fail, in a few classes. A gRPC code does not say who must act: a quota and an overloaded node have the same one.

use keyspace::{Code, Error};

use crate::failure::Failure;

/// The class of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The keyspace has no leader or no reachable replica, or its leader has not answered in time.
    Unavailable,
    /// The client has given up a slow call.
    Timeout,
    /// The node has too many pending requests, or no memory for more.
    Overload,
    /// A bug, or corrupt files.
    Internal,
    /// The keyspace has the alarm `CORRUPT`, which is a problem of its own. A standby raises it, and so can the root of the keyspace.
    Corrupt,
    /// The keyspace is at its quota, or the disks have no space for it. etcd's API has one error for both, and each is a problem.
    NoSpace,
    RateLimit,
    /// Another limit, such as the number of leases or the size of a request.
    Limit,
    /// The credentials are wrong, or lack a permission.
    Denied,
    /// The request is invalid, or does not fit the state: its revision is compacted, or its lease has expired.
    Invalid,
    /// The client has given up before the call was slow.
    Canceled,
}

impl Cause {
    /// In the order of the variants.
    pub(crate) const NAMES: [&str; Self::Canceled as usize + 1] = [
        "unavailable",
        "timeout",
        "overload",
        "internal",
        "corrupt",
        "no_space",
        "rate_limit",
        "limit",
        "denied",
        "invalid",
        "canceled",
    ];

    /// Classifies a failure, which may come from another node. A client with a short timeout gives up before the call itself fails, so that
    /// counts against the cluster if the call `is_slow`. Otherwise any client could cause alerts.
    pub(crate) fn of(failure: &Failure, is_slow: bool) -> Self {
        match failure.code {
            Code::Unavailable => Self::Unavailable,
            Code::Canceled | Code::DeadlineExceeded if is_slow => Self::Timeout,
            Code::Canceled | Code::DeadlineExceeded => Self::Canceled,
            Code::Internal if failure.is_malformed_request() => Self::Invalid,
            Code::DataLoss if failure.is(Error::Corrupt) => Self::Corrupt,
            Code::Internal | Code::DataLoss => Self::Internal,
            Code::ResourceExhausted if failure.is(Error::TooManyRequests) => Self::Overload,
            Code::ResourceExhausted if failure.is(Error::NoSpace) => Self::NoSpace,
            Code::ResourceExhausted if failure.is_rate_limited() => Self::RateLimit,
            Code::ResourceExhausted => Self::Limit,
            Code::Unauthenticated | Code::PermissionDenied => Self::Denied,
            _ if failure.is(Error::AuthFailed) || failure.is(Error::UserEmpty) => Self::Denied,
            _ => Self::Invalid,
        }
    }

    /// Whether the cluster has failed to serve the call.
    pub(crate) fn is_of_server(self) -> bool {
        matches!(self, Self::Unavailable | Self::Timeout | Self::Overload | Self::Internal)
    }

    /// Whether a limit has refused the call, as it should.
    pub(crate) fn is_refusal(self) -> bool {
        matches!(self, Self::NoSpace | Self::RateLimit | Self::Limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::with_name;

    #[test]
    fn only_failures_of_the_cluster_count_against_it() {
        for (failure, is_slow, name, is_of_server) in [
            (Error::NoSpace.into(), true, "no_space", false),
            (with_name(Error::RateLimited, "shop"), true, "rate_limit", false),
            (Error::TooManyLeases.into(), true, "limit", false),
            (Error::AuthFailed.into(), true, "denied", false),
            (Error::KeyNotFound.into(), true, "invalid", false),
            (Failure::deadline_exceeded(), false, "canceled", false),
            (Failure::deadline_exceeded(), true, "timeout", true),
            (Error::TooManyRequests.into(), false, "overload", true),
            (Error::NoLeader.into(), false, "unavailable", true),
            (Error::Corrupt.into(), false, "corrupt", false),
            (Failure::internal("unexpected EOF"), true, "invalid", false),
            (Failure::internal("quorate: a bug"), false, "internal", true),
        ] {
            let cause = Cause::of(&failure, is_slow);
            assert_eq!((Cause::NAMES[cause as usize], cause.is_of_server()), (name, is_of_server));
        }
    }
}
