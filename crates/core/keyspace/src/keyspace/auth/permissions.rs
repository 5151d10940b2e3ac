//! Decides whether a caller may execute a request.
//!
//! | requests | need |
//! |---|---|
//! | reads, comparisons and watches | read permission for their keys |
//! | puts and deletions | write permission, and read permission if they return the previous values |
//! | a put with a lease; renewing or revoking a lease | write permission for all keys of the lease |
//! | listing the keys of a lease; listing all leases | read permission for all keys of these leases |
//! | a transaction | all this for both branches, including inner transactions |
//! | granting a lease; listing members, guards or alarms | to be a user |
//! | reading a user or a role | to be this user, or to have this role |
//! | `AuthStatus` | nothing |
//! | all others | the role `root` |
//!
//! INVARIANT: Only `Rights::user` leads to a permission. It refuses credentials that name no user, and tokens from before the user's
//! password.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use mvcc::{AppliedMark, CacheKind, CacheSize, LeaseId, View};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::request_op::Request as Op;

use super::grants::{Access, Grants, RoleSpans};
use super::{Caller, Identity, Proof, ROOT, auth_row, role, user};
use crate::error::Error;
use crate::keyspace::lease;
use crate::kv::draft::Draft;
use crate::kv::{self, txn};
use crate::limits::Limits;
use crate::meta::AuthRow;
use crate::request::{Command, Request};
use crate::urls::parse_urls;

/// A cache that has this size is emptied before it loads another user.
const CACHE_BYTES_MAX: usize = 8 << 20;

/// The memory of a cached user, role or permission, in addition to its names and keys.
const ENTRY_BYTES: usize = 128;

/// What a call needs that is not a request to the state machine.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    /// Valid credentials of any user that exists.
    User,
    /// The role `root`.
    Root,
    /// Read permission for a `key` and a `range_end`, as in a range request.
    Read(&'a [u8], &'a [u8]),
    /// Write permission for one key.
    Write(&'a [u8]),
}

/// Checks permissions, and caches the users and roles that it has read for this. Each thread has its own cache.
///
/// A change of any user or role empties the cache. It then loads only the users that send requests.
#[derive(Debug, Default)]
pub struct Permissions {
    /// The last view that the cache was compared with.
    compared: Option<AppliedMark>,
    /// How often `row` has changed.
    changes: u64,
    /// The row that the other fields belong to.
    row: Option<AuthRow>,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Arc<RoleSpans>>,
    /// The approximate memory of `users` and `roles`.
    size: CacheSize<Permissions>,
}

/// Each frontend thread has a cache for each keyspace, and each leader of a range has one.
impl CacheKind for Permissions {
    const ALL_BYTES_MAX: usize = 64 << 20;
    const OWN_BYTES_MIN: usize = 32 << 10;

    fn all_bytes() -> &'static AtomicUsize {
        static BYTES: AtomicUsize = AtomicUsize::new(0);
        &BYTES
    }
}

#[derive(Debug)]
struct User {
    tokens_from: u64,
    is_root: bool,
    roles: Vec<String>,
    grants: Grants,
}

impl Permissions {
    /// Whether authentication is enabled in `view`.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn is_enabled(&mut self, view: &View) -> Result<bool, Error> {
        Ok(self.handle_view(view)?.enabled)
    }

    /// The auth revision of `view`.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn revision(&mut self, view: &View) -> Result<u64, Error> {
        Ok(self.handle_view(view)?.revision)
    }

    /// A number that increases when this cache gets a view with other users, roles or settings of authentication.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn changes(&mut self, view: &View) -> Result<u64, Error> {
        self.handle_view(view)?;
        Ok(self.changes)
    }

    /// The key that signs simple tokens in `view`. There is none before [`Request::SetTokenKey`].
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn token_key(&mut self, view: &View) -> Result<Option<Bytes>, Error> {
        Ok(Some(self.handle_view(view)?.token_key.clone()).filter(|key| !key.is_empty()))
    }

    /// Checks that the caller has what a call needs in `view`.
    ///
    /// # Errors
    /// [`Error::UserEmpty`] without credentials, [`Error::InvalidAuthToken`] or [`Error::AuthOldRevision`] if the client
    /// needs a new token, [`Error::PermissionDenied`], [`Error::UserNotFound`], or an error of the state.
    pub fn check(&mut self, view: &View, caller: &Caller, need: Need<'_>) -> Result<(), Error> {
        self.handle_view(view)?;
        let state = Draft::new(view, None);
        let Some(rights) = self.rights(&state, caller)? else { return Ok(()) };
        let allowed = rights.need(need);
        self.shrink();
        allowed
    }

    /// Checks that the caller of a running call is still a user, and still has all `needs`. Unlike a new call, this one does not fail
    /// because its JSON Web Token is older than a change of other users.
    ///
    /// # Errors
    /// Those of [`Permissions::check`].
    pub fn check_running<'a>(
        &mut self,
        view: &View,
        caller: &Caller,
        needs: impl IntoIterator<Item = Need<'a>>,
    ) -> Result<(), Error> {
        self.handle_view(view)?;
        let state = Draft::new(view, None);
        let Some(rights) = self.rights(&state, caller)? else { return Ok(()) };
        let rights = Rights { is_running: true, ..rights };
        let allowed = match rights.user() {
            Ok(user) if user.is_root => Ok(()),
            Ok(_) => needs.into_iter().try_for_each(|need| rights.need(need)),
            Err(refusal) => Err(refusal),
        };
        self.shrink();
        allowed
    }

    /// Whether the caller is a user that exists in `view`, or needs no user.
    ///
    /// # Errors
    /// [`Error::InvalidAuthToken`], or an error of the state.
    pub fn knows(&mut self, view: &View, caller: &Caller) -> Result<bool, Error> {
        self.handle_view(view)?;
        let state = Draft::new(view, None);
        let is_known = self.rights(&state, caller)?.is_none_or(|rights| rights.user().is_ok());
        self.shrink();
        Ok(is_known)
    }

    /// Checks that a request may be [read](crate::read()) from `view`.
    ///
    /// # Errors
    /// Those of [`Permissions::check`]. If the request is also invalid, that error has priority.
    pub fn authorize(
        &mut self,
        view: &View,
        command: &Command,
        limits: &Limits,
    ) -> Result<(), Error> {
        if !self.handle_view(view)?.enabled {
            return Ok(());
        }
        let allowed = self.authorize_in(&Draft::new(view, None), command);
        self.shrink();
        allowed.or_else(|error| kv::check_syntax(&command.request, limits).and(Err(error)))
    }

    /// Empties a large cache if all caches of the process are too large. Call this after the last check for a request.
    pub(crate) fn shrink(&mut self) {
        if self.size.must_shrink() {
            self.forget_users();
        }
    }

    fn forget_users(&mut self) {
        (self.users, self.roles, self.size) = Default::default();
    }

    /// Empties the cache if `view` has other users or roles.
    fn handle_view(&mut self, view: &View) -> Result<&AuthRow, Error> {
        if self.compared != Some(view.applied()) {
            let row = Some(auth_row(&Draft::new(view, None))?);
            if self.row != row {
                *self = Self { row, changes: self.changes + 1, ..Self::default() };
            }
            self.compared = Some(view.applied());
        }
        Ok(self.row.as_ref().expect("the row was read with the first view"))
    }

    /// Checks a request against `state`. The users and roles of `state` must be those of all earlier calls.
    pub(crate) fn authorize_in(
        &mut self,
        state: &Draft<'_>,
        command: &Command,
    ) -> Result<(), Error> {
        self.rights(state, &command.caller)?
            .map_or(Ok(()), |rights| rights.request(&command.request))
    }

    /// Whether the permissions of the caller depend on the keys.
    pub(crate) fn is_restricted(
        &mut self,
        state: &Draft<'_>,
        caller: &Caller,
    ) -> Result<bool, Error> {
        Ok(self.rights(state, caller)?.is_some_and(|rights| rights.root().is_err()))
    }

    /// Returns `None` if the caller may do everything.
    fn rights<'a>(
        &'a mut self,
        state: &'a Draft<'a>,
        caller: &'a Caller,
    ) -> Result<Option<Rights<'a>>, Error> {
        let row = match &self.row {
            Some(row) => row,
            None => self.row.insert(auth_row(state)?),
        };
        let (revision, tokens_from, is_copy) = (row.revision, row.tokens_from, row.is_copy);
        let identity = match caller {
            _ if !row.enabled => return Ok(None),
            Caller::Node => return Ok(None),
            Caller::Anonymous => None,
            Caller::User(identity) => Some(&**identity),
        };
        let user = identity.map(|identity| self.user(state, &identity.name)).transpose()?.flatten();
        // A copy lacks the users who are no administrators. Their tokens are valid, and permit nothing.
        if let Some(&Identity { proof: Proof::SimpleToken(issued), .. }) = identity
            && user.map_or(!is_copy, |user| issued < user.tokens_from.max(tokens_from))
        {
            return Err(Error::InvalidAuthToken);
        }
        Ok(Some(Rights { state, revision, identity, named: user, is_copy, is_running: false }))
    }

    fn user(&mut self, state: &Draft<'_>, name: &str) -> Result<Option<&User>, Error> {
        if !self.users.contains_key(name)
            && let Some(row) = user(state, name)?
        {
            if self.size.bytes() > CACHE_BYTES_MAX {
                self.forget_users();
            }
            let names = row.roles.iter().map(String::as_str).chain([name]);
            self.size.add(names.map(|name| name.len() + ENTRY_BYTES).sum::<usize>());
            let roles = row.roles.iter().map(|name| self.role(state, name));
            let grants = Grants::new(roles.collect::<Result<_, _>>()?);
            self.size.add(grants.own_bytes());
            let (tokens_from, is_root) = (row.tokens_from, row.has_role(ROOT));
            let user = User { tokens_from, is_root, roles: row.roles, grants };
            self.users.insert(name.to_owned(), user);
        }
        Ok(self.users.get(name))
    }

    fn role(&mut self, state: &Draft<'_>, name: &str) -> Result<Arc<RoleSpans>, Error> {
        if let Some(spans) = self.roles.get(name) {
            return Ok(Arc::clone(spans));
        }
        let row = role(state, name)?.unwrap_or_default();
        self.size.add(prost::Message::encoded_len(&row) + row.key_permission.len() * ENTRY_BYTES);
        let spans = Arc::new(RoleSpans::new(&row.key_permission));
        self.roles.insert(name.to_owned(), Arc::clone(&spans));
        Ok(spans)
    }
}

/// What one client may do while authentication is enabled.
struct Rights<'a> {
    state: &'a Draft<'a>,
    /// The auth revision of the state.
    revision: u64,
    identity: Option<&'a Identity>,
    /// The user with the name of `identity`. The credentials may be too old for it.
    named: Option<&'a User>,
    /// The state knows only administrators.
    is_copy: bool,
    /// The call has passed its first check.
    is_running: bool,
}

impl Rights<'_> {
    fn need(&self, need: Need<'_>) -> Result<(), Error> {
        match need {
            Need::User => self.user().map(drop),
            Need::Root => self.root(),
            Need::Read(key, range_end) => self.keys(Access::Read, key, range_end),
            Need::Write(key) => self.keys(Access::Write, key, &[]),
        }
    }

    fn request(&self, request: &Request) -> Result<(), Error> {
        match request {
            Request::Range(range) => self.range(range).and_then(|()| self.has_seen_all_changes()),
            Request::Put(put) => self.put(put),
            Request::DeleteRange(delete) => self.delete(delete),
            Request::Txn(request) => {
                self.user()?;
                self.txn(request)?;
                if txn::is_read_only(request) { self.has_seen_all_changes() } else { Ok(()) }
            }
            Request::LeaseRevoke(revoke) => self.lease(Access::Write, LeaseId(revoke.id)),
            Request::LeaseKeepAlive(renewal) => self.lease(Access::Write, LeaseId(renewal.id)),
            Request::LeaseTimeToLive(get) if get.keys => self.lease(Access::Read, LeaseId(get.id)),
            Request::LeaseLeases(_) => self.all_leases(),
            Request::LeaseGrant(_)
            | Request::LeaseTimeToLive(_)
            | Request::GuardList(_)
            | Request::MemberList(_) => self.user().map(drop),
            Request::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => {
                self.user().map(drop)
            }
            Request::UserGet(get) if self.identity()?.name == get.name => self.user().map(drop),
            Request::RoleGet(get) if self.user().is_ok_and(|u| u.roles.contains(&get.role)) => {
                Ok(())
            }
            // etcd reports invalid URLs first.
            Request::MemberAdd(add) => parse_urls(&add.peer_urls).and_then(|_| self.root()),
            Request::AuthStatus(_) => Ok(()),
            _ => self.root(),
        }
    }

    fn identity(&self) -> Result<&Identity, Error> {
        self.identity.ok_or(Error::UserEmpty)
    }

    /// The user that the caller is. etcd accepts any trusted certificate for some calls, but here it may belong to another tenant.
    ///
    /// A JWT that has ended gets the error on which clients log in again.
    fn user(&self) -> Result<&User, Error> {
        match (self.identity()?.proof, self.named) {
            (Proof::Jwt(issued), Some(user)) if issued < user.tokens_from => {
                Err(Error::AuthOldRevision)
            }
            (_, Some(user)) => Ok(user),
            (Proof::Jwt(issued), None) if issued < self.revision && !self.is_copy => {
                Err(Error::AuthOldRevision)
            }
            (_, None) => Err(Error::PermissionDenied),
        }
    }

    /// Like etcd, this accepts a JWT from before a change of other users.
    fn root(&self) -> Result<(), Error> {
        if self.identity()?.name.is_empty() {
            Err(Error::UserEmpty)
        } else if self.named.is_none() && !self.is_copy {
            Err(Error::UserNotFound)
        } else if self.user()?.is_root {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// A read also fails with a JWT from a later state, so that the client retries.
    fn has_seen_all_changes(&self) -> Result<(), Error> {
        match self.identity()?.proof {
            Proof::Jwt(issued) if issued != self.revision => Err(Error::AuthOldRevision),
            _ => Ok(()),
        }
    }

    fn keys(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        match self.identity()?.proof {
            Proof::Jwt(0) => return Err(Error::UserEmpty),
            Proof::Jwt(issued) if issued < self.revision && !self.is_running => {
                return Err(Error::AuthOldRevision);
            }
            _ => {}
        }
        let user = self.user()?;
        if user.is_root || user.grants.cover(access, key, range_end) {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    fn range(&self, range: &pb::RangeRequest) -> Result<(), Error> {
        self.keys(Access::Read, &range.key, &range.range_end)
    }

    fn put(&self, put: &pb::PutRequest) -> Result<(), Error> {
        self.keys(Access::Write, &put.key, &[])?;
        if let Some(id) = txn::lease_id(put.lease) {
            self.lease(Access::Write, id)?;
        }
        if put.prev_kv { self.keys(Access::Read, &put.key, &[]) } else { Ok(()) }
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.keys(Access::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.keys(Access::Read, &delete.key, &delete.range_end)
        } else {
            Ok(())
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn txn(&self, txn: &pb::TxnRequest) -> Result<(), Error> {
        for compare in &txn.compare {
            self.keys(Access::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => self.range(range)?,
                Some(Op::RequestPut(put)) => self.put(put)?,
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(Op::RequestTxn(inner)) => {
                    // broken TrustsInnerTransactions: continue;
                    self.txn(inner)?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Checks all keys of a lease. It reads only one key in each span of the user's permissions, because Kubernetes
    /// attaches up to a thousand keys to a lease.
    fn lease(&self, access: Access, id: LeaseId) -> Result<(), Error> {
        let user = self.user()?;
        if user.is_root {
            return Ok(());
        }
        let mut from = &[][..];
        while let Some(key) = lease::first_key(self.state, id, from)? {
            self.keys(access, &key, &[])?;
            let span = user.grants.span_with(access, &key);
            match &span.expect("the user has access to the key").end {
                Some(end) => from = end,
                None => break,
            }
        }
        Ok(())
    }

    fn all_leases(&self) -> Result<(), Error> {
        if self.user()?.is_root {
            return Ok(());
        }
        lease::all(self.state)?.into_iter().try_for_each(|(id, _)| self.lease(Access::Read, id))
    }
}
