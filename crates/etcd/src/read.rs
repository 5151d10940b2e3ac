//! Reads that only need a view. Any thread can perform them.

use mvcc::View;
use proto::etcdserverpb as pb;

use crate::error::Error;
use crate::evaluate::execute;
use crate::keyspace::LeaseFacts;
use crate::kv::draft::Draft;
use crate::kv::{self, txn};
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
            Self::AuthStatus(_) => Route::ReadIndex,
            Self::Hash(_) | Self::HashKv(_) => Route::Here,
            _ => Route::Leader,
        }
    }
}

/// Answers a request from a view. The header contains the revision; the caller adds the cluster, the member and the
/// term.
///
/// # Errors
/// Those of the request; [`Error::NotLeader`] if only a leader can answer it.
pub fn read(view: &View, request: &Request, limits: &Limits) -> Result<Response, Error> {
    if request.route() == Route::Leader {
        return Err(Error::NotLeader);
    }
    kv::check_syntax(request, limits)?;
    let mut draft = Draft::new(view, None);
    let (response, _) = execute(&mut draft, request, &LeaseFacts::default(), limits)?;
    assert!(draft.is_clean(), "only the leader evaluates writes");
    Ok(response)
}
