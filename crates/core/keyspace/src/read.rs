//! Reads that only need a view. Any thread can perform them.

use std::cell::RefCell;

use mvcc::View;
use proto::etcdserverpb as pb;

use crate::admission::Admitted;
use crate::error::Error;
use crate::evaluate::execute;
use crate::keyspace::LeaseFacts;
use crate::kv::draft::Draft;
use crate::kv::txn;
use crate::limits::Limits;
use crate::request::{Request, Response};

/// Which state can answer a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The current state of this member.
    Here,
    /// The state of this member after it has applied the entries up to a read index.
    ReadIndex,
    /// The state of the leader.
    Leader,
}

impl Request {
    /// Returns which state can answer the request. [`read()`] answers all requests except those with [`Route::Leader`].
    #[must_use]
    pub fn route(&self) -> Route {
        let unless = |here: bool| if here { Route::Here } else { Route::ReadIndex };
        match self {
            Self::Range(request) => unless(request.serializable),
            Self::Txn(request) if txn::is_read_only(request) => {
                unless(txn::is_serializable(request))
            }
            Self::MemberList(request) => unless(!request.linearizable),
            Self::Alarm(request) if request.action() == pb::alarm_request::AlarmAction::Get => {
                Route::ReadIndex
            }
            Self::AuthStatus(_)
            | Self::UserGet(_)
            | Self::UserList(_)
            | Self::RoleGet(_)
            | Self::GuardList(_)
            | Self::RoleList(_) => Route::ReadIndex,
            Self::Hash(_) | Self::HashKv(_) => Route::Here,
            _ => Route::Leader,
        }
    }
}

/// Answers a request from a view. The header contains the revision; the caller adds the cluster, the member and the
/// term. It checks no permissions: see [`Permissions::authorize`](crate::Permissions::authorize).
///
/// # Errors
/// Those of the request; [`Error::NotLeader`] if only a leader can answer it; [`Error::RangeChanged`] if the first split has
/// taken the keys, so that the request needs a [`Read`](crate::split::Read).
pub fn read(view: &View, request: &Request, limits: &Limits) -> Result<Response, Error> {
    read_within(view, request, limits, &mut |_| true)
}

/// Like [`read()`], with a limit for the memory. Calls `keep` with the size of each key and value that the response needs.
/// If it returns false, the read continues without them, and the caller must discard the response.
///
/// # Errors
/// See [`read()`].
pub fn read_within(
    view: &View,
    request: &Request,
    limits: &Limits,
    keep: &mut dyn FnMut(usize) -> bool,
) -> Result<Response, Error> {
    if view.span_version() > 0 && request.reads_keys() {
        return Err(Error::RangeChanged);
    }
    let request = Admitted::read(request, limits)?;
    let keep = RefCell::new(keep);
    let keep = |bytes| keep.borrow_mut()(bytes);
    let mut draft = Draft::new(view, None).keeping(&keep);
    let (response, _) = execute(&mut draft, request, &LeaseFacts::default(), limits)?;
    assert!(draft.is_clean(), "only the leader evaluates writes");
    Ok(response)
}
