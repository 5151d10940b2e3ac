//! Decides whether the leader may execute a request. This is the only way to an [`Admitted`], on every thread.
//!
//! The order of the checks is that of etcd, because a request with several faults must get the same error: quota,
//! syntax, size, alarms, permissions. But only a caller with permission can exceed the quota.

use prost::Message;

use crate::error::Error;
use crate::keyspace::Checks;
use crate::kv::{self, budget, draft::Draft};
use crate::limits::Limits;
use crate::read::Route;
use crate::request::{Command, Request};

/// The bytes that etcd's log adds to a request: the header with the ID of the request, and the tags. This is the
/// maximum; etcd needs up to one byte less, depending on the ID.
const ENTRY_OVERHEAD_BYTES: usize = 20;

/// A request that has passed all checks. Only such a request can be executed.
#[derive(Clone, Copy)]
pub(crate) struct Admitted<'a> {
    request: &'a Request,
    /// How much more than its estimate the request may add before the quota is reached.
    spare_bytes: u64,
}

/// Why a request is not executed.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The error does not depend on the state.
    Invalid(Error),
    /// The error depends on the state, so it must be sent like the response to a read.
    InState(Error),
    /// The request would exceed the quota.
    OverQuota,
    /// The history of the deleted keys would not fit on the disk. The client receives this error.
    NoFreeSpaceForDeletion(Error),
    /// The request is admitted, but this sequencer needs data ranges for it.
    Elsewhere(Box<crate::split::DistributedTxn>),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::InState(error)
    }
}

/// What the leader knows about its load, including the proposals in flight.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) size_bytes: u64,
    pub(crate) proposals: usize,
}

impl<'a> Admitted<'a> {
    /// Checks a request for the leader against `state`.
    pub(crate) fn new(
        command: &'a Command,
        state: &Draft<'_>,
        checks: &mut Checks,
        usage: Usage,
        limits: &Limits,
    ) -> Result<Self, Refusal> {
        let request = &command.request;
        let (class, growth_bytes) = (Class::of(request), request.growth_bytes());
        let quota_bytes = limits.quota_bytes.filter(|_| growth_bytes > 0).unwrap_or(u64::MAX);
        let spare_bytes = quota_bytes.saturating_sub(usage.size_bytes + growth_bytes);
        if spare_bytes == 0 {
            checks.authorize(state, command)?;
            return Err(Refusal::OverQuota);
        }
        if let Class::Write { bytes } = class {
            // The checks and the write batch process each byte. A long request alone does not exhaust the budget.
            budget::spend_bytes(bytes.min(limits.bytes_at_once / 4))?;
        }
        kv::check_syntax(request, limits).map_err(Refusal::Invalid)?;
        let permitted = match checks.authorize(state, command) {
            Err(refusal) if precedes_alarms(request, &refusal) => return Err(refusal.into()),
            later => later,
        };
        if !matches!(class, Class::Always) && usage.proposals >= limits.max_proposals_in_flight {
            return Err(Refusal::Invalid(Error::TooManyRequests));
        }
        check_size(class, limits).map_err(Refusal::Invalid)?;
        if let Class::Write { .. } = class {
            checks.check_original(state)?;
            checks.check_alarms(state, growth_bytes > 0)?;
        }
        permitted?;
        Ok(Self { request, spare_bytes })
    }

    /// Checks a request that only reads a view. The caller checks its permissions.
    pub(crate) fn read(request: &'a Request, limits: &Limits) -> Result<Self, Error> {
        if request.route() == Route::Leader {
            return Err(Error::NotLeader);
        }
        kv::check_syntax(request, limits)?;
        Ok(Self { request, spare_bytes: 0 })
    }

    pub(crate) fn request(self) -> &'a Request {
        self.request
    }

    /// Checks the quota again after the execution, because a put that keeps its value is larger than its request.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn check_growth(self, draft: &Draft<'_>) -> Result<(), Refusal> {
        let kept_bytes = draft.kept_bytes as u64;
        // broken EstimatesKeptValuesAsEmpty: let kept_bytes = 0;
        if kept_bytes < self.spare_bytes { Ok(()) } else { Err(Refusal::OverQuota) }
    }
}

/// The checks of syntax and size, which precede those of permissions.
pub(crate) fn check_form(request: &Request, limits: &Limits) -> Result<(), Error> {
    kv::check_syntax(request, limits)?;
    check_size(Class::of(request), limits)
}

fn check_size(class: Class, limits: &Limits) -> Result<(), Error> {
    match class {
        Class::Write { bytes } if bytes + ENTRY_OVERHEAD_BYTES > limits.max_request_bytes => {
            Err(Error::RequestTooLarge)
        }
        _ => Ok(()),
    }
}

/// Whether etcd reports this refusal before limits and alarms, because it checks it before it proposes the request.
fn precedes_alarms(request: &Request, refusal: &Error) -> bool {
    matches!(
        (request, refusal),
        (_, Error::InvalidAuthToken)
            | (Request::Compact(_), _)
            | (Request::LeaseGrant(_) | Request::LeaseRevoke(_), Error::UserEmpty)
    )
}

/// Which checks apply to a request.
#[derive(Clone, Copy)]
pub(crate) enum Class {
    /// A write of this encoded size. Limits and alarms apply.
    Write { bytes: usize },
    /// A change of members, users, roles, guards or alarms. An operator needs it to end an alarm, so alarms do not apply.
    Administration,
    /// A read or a keep-alive.
    Always,
}

impl Class {
    pub(crate) fn of(request: &Request) -> Self {
        let bytes = match request {
            _ if request.route() != Route::Leader => return Self::Always,
            Request::Put(request) => request.encoded_len(),
            Request::DeleteRange(request) => request.encoded_len(),
            Request::Txn(request) => request.encoded_len(),
            Request::Compact(request) => request.encoded_len(),
            Request::LeaseGrant(request) => request.encoded_len(),
            Request::LeaseRevoke(request) => request.encoded_len(),
            Request::ClearLock(lock) => lock.len(),
            Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_) => {
                return Self::Always;
            }
            _ => return Self::Administration,
        };
        Self::Write { bytes }
    }
}
