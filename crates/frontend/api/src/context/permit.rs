//! Ends a long call when its caller loses a permission that the call uses.
//!
//! A stream or a waiting call has a *permit*: its caller, and the permissions that it has needed so far. The permit is checked again
//! whenever the frontend thread [notices](crate::keyspace::Keyspace::notice_users) a change of the users, the roles or the authentication of the
//! keyspace. Otherwise its check is the comparison of two numbers. A token that only expires does not end a call.
//!
//! INVARIANT: A client receives no value that was written after it lost the permission. Such a value follows the change in the log of the
//! keyspace, or of its sequencer. The thread looks for changes after each input to its watch hub, and a stream confirms its permit before
//! each message.

use std::cell::RefMut;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use keyspace::{Caller, Identity, Need, Proof};

use super::Context;
use crate::call::Call;
use crate::failure::Failure;

/// A permission that a long call uses.
pub(crate) enum Permission {
    Root,
    /// For a `key` and a `range_end`.
    Read(Bytes, Bytes),
    Write(Bytes),
}

impl Permission {
    pub(crate) fn need(&self) -> Need<'_> {
        match self {
            Self::Root => Need::Root,
            Self::Read(key, range_end) => Need::Read(key, range_end),
            Self::Write(key) => Need::Write(key),
        }
    }
}

#[derive(Default)]
pub(super) struct Permit {
    /// `None` until the keyspace has accepted the caller.
    caller: Option<Caller>,
    /// What the thread had noticed at the last check.
    checked_at: Option<u64>,
    /// What the call needs until its end.
    of_call: Vec<Permission>,
    /// An entry for each request to create a watch, in order, until its response is sent.
    of_requests: VecDeque<Option<Permission>>,
    /// The watches by their ids, until their last message is sent. The hub forgets a watch earlier, while it still buffers its events.
    of_watches: BTreeMap<i64, Permission>,
}

impl Context {
    /// Whether the call can lose its permission. An import and a restore send no data, and may themselves replace the administrators.
    pub(super) fn has_permit(&self) -> bool {
        let is_restore = matches!(self.call, Call::KeyspaceImport | Call::BackupRestore);
        self.may_wait() && !self.client.is_node && !is_restore
    }

    fn permit(&self) -> RefMut<'_, Permit> {
        RefMut::map(self.permit.borrow_mut(), |permit| &mut **permit.get_or_insert_default())
    }

    /// Ties a long call to its user. A caller that the keyspace does not accept gets its refusal from the handler.
    pub(crate) async fn begin_permit(&self) {
        if self.has_permit()
            && self.is_tenant().await
            && let Ok(caller) = self.caller().await
        {
            self.permit().caller = Some(caller);
        }
    }

    /// Checks a permission in the current state, and leaves the permit checked in that state, too. Returns the permission if the permit
    /// must remember it. Without a user it need not, because such a call ends as soon as any permission is required.
    fn join_permit(
        &self,
        caller: Caller,
        permission: Permission,
    ) -> Result<Option<Permission>, Failure> {
        let caller = self.permit().caller.get_or_insert(caller).clone();
        self.keyspace.notice_users();
        self.confirm_permit()?;
        let view = self.keyspace.node.view();
        self.keyspace.permissions.borrow_mut().check_running(
            &view,
            &caller,
            [permission.need()],
        )?;
        Ok(matches!(caller, Caller::User(_)).then_some(permission))
    }

    /// Adds a permission that the call has used, and needs until its end. Fails if the caller has lost it since.
    pub(crate) async fn hold(&self, permission: Permission) -> Result<(), Failure> {
        if self.has_permit() {
            let known = self.permit().caller.clone();
            let caller = match known {
                Some(caller) => caller,
                None => self.caller().await?,
            };
            let permission = self.join_permit(caller, permission)?;
            self.permit().of_call.extend(permission);
        }
        Ok(())
    }

    /// The caller of the watches that another hub has served.
    pub(crate) async fn continued_caller(&self) -> Result<Caller, Failure> {
        match &self.options.token {
            Some(token) => crate::auth::identify_continued(&self.keyspace, token).await,
            None => self.caller().await,
        }
    }

    /// Forgets the watches of an earlier hub.
    pub(crate) fn release_watches(&self) {
        let mut permit = self.permit();
        permit.of_requests.clear();
        permit.of_watches.clear();
    }

    /// Adds a watch that another hub has served. Fails if the caller lacks its permission.
    pub(crate) fn hold_watch(
        &self,
        caller: &Caller,
        id: i64,
        permission: Permission,
    ) -> Result<(), Failure> {
        if let Some(permission) = self.join_permit(caller.clone(), permission)? {
            self.permit().of_watches.insert(id, permission);
        }
        Ok(())
    }

    /// Adds a request to create a watch, right before the hub gets it. `admitted` is `None` if the hub will refuse the request.
    pub(crate) fn hold_request(
        &self,
        admitted: Option<(Caller, Permission)>,
    ) -> Result<(), Failure> {
        let joined = admitted.map(|(caller, permission)| self.join_permit(caller, permission));
        let permission = joined.transpose()?.flatten();
        self.permit().of_requests.push_back(permission);
        Ok(())
    }

    /// The oldest request to create a watch gets its response: the id of the watch, or a refusal.
    pub(crate) fn answer_request(&self, id: Option<i64>) {
        let mut permit = self.permit();
        if let (Some(Some(permission)), Some(id)) = (permit.of_requests.pop_front(), id) {
            permit.of_watches.insert(id, permission);
        }
    }

    /// A watch gets its last message.
    pub(crate) fn release_watch(&self, id: i64) {
        self.permit().of_watches.remove(&id);
    }

    /// Fails if the thread has noticed that the caller has lost a permission of the permit.
    #[inline]
    pub(crate) fn confirm_permit(&self) -> Result<(), Failure> {
        let noticed = self.keyspace.noticed_users();
        match self.permit.borrow_mut().as_deref_mut() {
            Some(permit) if noticed.is_none() || permit.checked_at != noticed => {
                self.check_permit(permit)
            }
            _ => Ok(()),
        }
    }

    #[cold]
    fn check_permit(&self, permit: &mut Permit) -> Result<(), Failure> {
        let Some(caller) = &permit.caller else { return Ok(()) };
        let all = permit
            .of_call
            .iter()
            .chain(permit.of_requests.iter().flatten())
            .chain(permit.of_watches.values());
        let view = self.keyspace.node.view();
        self.keyspace.permissions.borrow_mut().check_running(
            &view,
            caller,
            all.map(Permission::need),
        )?;
        permit.checked_at = self.keyspace.noticed_users();
        Ok(())
    }

    /// Waits until the caller loses a permission. Poll this before the handler, so that the handler only continues with a valid permit.
    pub(crate) async fn revoked(&self) -> Failure {
        if !self.has_permit() || self.is_remote() {
            return std::future::pending().await;
        }
        loop {
            let mut noticed = pin!(self.keyspace.users_changed.notified());
            let checked = poll_fn(|task| {
                // A watch stream is polled for each of its messages, and the hub has looked for changes.
                if self.call != Call::Watch {
                    self.keyspace.notice_users();
                }
                match self.confirm_permit() {
                    Ok(()) => noticed.as_mut().poll(task).map(Ok),
                    Err(failure) => Poll::Ready(Err(failure)),
                }
            });
            if let Err(failure) = checked.await {
                return failure;
            }
        }
    }

    /// The caller for the further steps of a call that [holds](Self::hold) a permission, or `None` for any other call. These steps do not
    /// fail because the token has expired, or is older than a change of other users.
    pub(super) fn running_caller(&self) -> Result<Option<Caller>, Failure> {
        let Some(Caller::User(identity)) = self
            .permit
            .borrow()
            .as_ref()
            .filter(|permit| !permit.of_call.is_empty())
            .and_then(|permit| permit.caller.clone())
        else {
            return Ok(None);
        };
        // Read the revision first. A change after the confirmation must be newer than the renewed token.
        let revision =
            self.keyspace.permissions.borrow_mut().revision(&self.keyspace.node.view())?;
        self.keyspace.notice_users();
        self.confirm_permit()?;
        Ok(Some(Caller::User(match identity.proof {
            Proof::Jwt(_) => {
                Arc::new(Identity { name: identity.name.clone(), proof: Proof::Jwt(revision) })
            }
            Proof::SimpleToken(_) | Proof::Certificate => identity,
        })))
    }
}
