//! The [`Host`] of a node: it makes the calls of one request, or of the node itself.

use std::cell::{OnceCell, Ref};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::{CallOptions, Client, Dispatcher, Failure};
use discovery::ops::Span;
use discovery::{Consistency, Error, ErrorKind, Host, Limits, State, layout};
use keyspace::Code;
use proto::etcdserverpb as pb;
use tokio::sync::OwnedMutexGuard;

use crate::Consul;
use crate::datacenter::Datacenter;
use crate::mirror::Mirror;
use crate::tokens::{LoginId, Token};

/// The longest wait for a mirror, a page of keys or the renewal of a lease. Other calls have the timeout of the node.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// The wait of a stale read for a mirror that is behind its replica. Without a quorum, it may stay there.
const STALE_PATIENCE: Duration = Duration::from_millis(100);

const HOW_TO_LOG_IN: &str = "set X-Consul-Token to NAME:PASSWORD of a user of the keyspace";

fn is_one_of(failure: &Failure, errors: &[keyspace::Error]) -> bool {
    errors.iter().any(|error| failure.code == error.code() && failure.message == error.to_string())
}

/// Translates a failure of etcd's API. Clients of Consul recognize the beginnings of these texts.
pub(crate) fn error_of(failure: &Failure) -> Error {
    use keyspace::Error::*;
    let message = &failure.message;
    let is_any = |errors: &[keyspace::Error]| is_one_of(failure, errors);
    match failure.code {
        _ if is_any(&[UserEmpty]) => {
            ErrorKind::Denied.because(format!("Permission denied: {HOW_TO_LOG_IN}"))
        }
        _ if is_any(&[AuthFailed, NoPasswordUser, UserNotFound, InvalidAuthToken]) => {
            unknown_token()
        }
        _ if is_any(&[PermissionDenied]) => ErrorKind::Denied.because("Permission denied"),
        _ if is_any(&[TooManyOps]) => ErrorKind::TooLarge.because(format!(
            "{message}: a lock needs up to three, so split the transaction or raise --max-txn-ops"
        )),
        _ if is_any(&[RequestTooLarge]) => {
            ErrorKind::TooLarge.because(format!("{message}: see --max-request-bytes"))
        }
        _ if is_any(&[KeyspaceNameInvalid]) => no_path(message),
        _ if is_any(&[NoLeader]) => ErrorKind::Unavailable.because("No cluster leader"),
        Code::NotFound if !is_any(&[LeaseNotFound]) => no_path(message),
        _ if failure.is_fenced() => ErrorKind::Fenced.because(format!("Permission denied: this API has no fencing tokens, so write through that of etcd ({message})")),
        Code::PermissionDenied => {
            ErrorKind::Denied.because(format!("Permission denied: {message}"))
        }
        Code::ResourceExhausted if failure.is_without_effect => {
            ErrorKind::Exhausted.because(&**message)
        }
        Code::InvalidArgument if !is_any(&[AuthOldRevision]) => {
            ErrorKind::Invalid.because(&**message)
        }
        _ => ErrorKind::Unavailable.because(&**message),
    }
}

fn unknown_token() -> Error {
    ErrorKind::Denied.because(format!("ACL not found: {HOW_TO_LOG_IN}"))
}

pub(crate) fn no_path(reason: &str) -> Error {
    ErrorKind::Rejected.because(format!("No path to datacenter: {reason}"))
}

/// Whether a call has had no effect, and may succeed after a new login.
fn needs_login(failure: &Failure, token: &Token) -> bool {
    use keyspace::Error::{AuthOldRevision, InvalidAuthToken, PermissionDenied, UserEmpty};
    match token {
        Some(_) => is_one_of(failure, &[InvalidAuthToken, AuthOldRevision]),
        None => is_one_of(failure, &[UserEmpty, PermissionDenied]),
    }
}

/// One caller in one keyspace.
pub(crate) struct Caller<'a> {
    pub(crate) consul: &'a Rc<Consul>,
    pub(crate) keyspace: &'a str,
    dispatcher: Dispatcher,
    secret: Option<&'a str>,
    /// The tasks of the node wait for a quorum, but a client should try another node.
    is_client: bool,
    /// A stale caller hardly waits for its mirror.
    pub(crate) consistency: Consistency,
    datacenter: OnceCell<Rc<Datacenter>>,
    mirror: OnceCell<Rc<Mirror>>,
    turn: OnceCell<OwnedMutexGuard<()>>,
}

impl<'a> Caller<'a> {
    /// Creates the caller for a client. Without a `secret`, the client's certificate may name its user.
    pub(crate) fn of_client(
        consul: &'a Rc<Consul>,
        keyspace: &'a str,
        client: &Rc<Client>,
        secret: Option<&'a str>,
    ) -> Self {
        Self {
            secret,
            is_client: true,
            ..Self::new(consul, keyspace, Dispatcher::new(&consul.api, client, Some(keyspace)))
        }
    }

    /// Creates the caller for this node, which has all permissions. Its account may be closed for lack of memory, so a task needs a new
    /// caller for each round.
    pub(crate) fn of_node(consul: &'a Rc<Consul>, keyspace: &'a str, mirror: &Rc<Mirror>) -> Self {
        let dispatcher = Dispatcher::of_node(&consul.api, keyspace);
        Self { mirror: Rc::clone(mirror).into(), ..Self::new(consul, keyspace, dispatcher) }
    }

    fn new(consul: &'a Rc<Consul>, keyspace: &'a str, dispatcher: Dispatcher) -> Self {
        Self {
            consul,
            keyspace,
            dispatcher,
            secret: None,
            is_client: false,
            consistency: Consistency::Linearizable,
            datacenter: OnceCell::new(),
            mirror: OnceCell::new(),
            turn: OnceCell::new(),
        }
    }

    /// Opens the keyspace. A call must have succeeded before, so that unauthenticated clients cannot make the node load anything.
    pub(crate) fn datacenter(&self) -> Result<&Rc<Datacenter>, Error> {
        if let Some(open) = self.datacenter.get() {
            return Ok(open);
        }
        let open = self.consul.datacenters.open(self.consul, self.keyspace)?;
        Ok(self.datacenter.get_or_init(|| open))
    }

    /// Waits for the mirror of the [datacenter](Caller::datacenter). The caller keeps it until [`Caller::forget_mirror`].
    pub(crate) async fn mirror(&self) -> Result<&Rc<Mirror>, Error> {
        if let Some(mirror) = self.mirror.get() {
            return Ok(mirror);
        }
        let mirror = self.datacenter()?.mirror(self.consistency).await?;
        Ok(self.mirror.get_or_init(|| mirror))
    }

    pub(crate) fn forget_mirror(&mut self) {
        self.datacenter.take();
        self.mirror.take();
    }

    /// Makes a call. That of a client fails at once if it needs a quorum that this node has lost.
    async fn call<T>(
        &self,
        timeout: Option<Duration>,
        call: impl AsyncFn(Dispatcher) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let lost = async {
            match self.consul.datacenters.get(self.keyspace) {
                Some(open) if self.is_client && self.consistency == Consistency::Linearizable => {
                    open.quorum.lost().await
                }
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            error = lost => Err(error),
            result = self.call_as_user(timeout, call) => result,
        }
    }

    /// Makes a call with the token of the caller, and once more if that has expired.
    async fn call_as_user<T>(
        &self,
        timeout: Option<Duration>,
        call: impl AsyncFn(Dispatcher) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let login = self.secret.map(|secret| (LoginId::new(self.keyspace, secret), secret));
        let mut may_retry = true;
        loop {
            let token = match login {
                Some((id, secret)) => {
                    self.consul.tokens.get(id, || Box::pin(self.log_in(secret))).await?
                }
                None => None,
            };
            let dispatcher =
                self.dispatcher.clone().with_options(CallOptions { timeout, ..Default::default() });
            match (call(dispatcher.with_token(token.as_deref().map(str::as_bytes))).await, login) {
                (Err(failure), Some((id, _))) if may_retry && needs_login(&failure, &token) => {
                    self.consul.tokens.forget(id, &token);
                    may_retry = false;
                }
                (result, _) => return result.map_err(|failure| error_of(&failure)),
            }
        }
    }

    /// Fails if the secret is wrong, or if the keyspace needs credentials and the caller has none.
    pub(crate) async fn authenticate(&self) -> Result<(), Error> {
        let read = pb::RangeRequest {
            count_only: true,
            ..Consistency::Stale.range(Span::key(layout::ROOT))
        };
        let attempt = async |to: Dispatcher| match to.range(&read).await {
            Err(failure) if !is_one_of(&failure, &[keyspace::Error::PermissionDenied]) => {
                Err(failure)
            }
            _ => Ok(()),
        };
        self.call(None, attempt).await
    }

    /// Like a Consul without ACLs, a keyspace without authentication accepts any secret.
    async fn log_in(&self, secret: &str) -> Result<Token, Error> {
        let Some((user, password)) = secret.split_once(':') else {
            let is_enabled = self.consul.api.is_auth_enabled(self.keyspace).await;
            return if is_enabled.map_err(|failure| error_of(&failure))? {
                Err(unknown_token())
            } else {
                Ok(None)
            };
        };
        match self.dispatcher.authenticate(user, password).await {
            Ok(token) => Ok(Some(token.into())),
            Err(failure) if is_one_of(&failure, &[keyspace::Error::AuthNotEnabled]) => Ok(None),
            Err(failure) => Err(error_of(&failure)),
        }
    }
}

impl Host for Caller<'_> {
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        // The box keeps the futures of the procedures small, which a blocking query holds for minutes.
        Box::pin(self.call(None, async |to| to.txn(&request).await)).await
    }

    async fn page(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        Box::pin(self.call(Some(PATIENCE), async |to| to.range_page(&request).await)).await
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Error> {
        let request = pb::LeaseGrantRequest { ttl: ttl_s, id: 0 };
        Ok(Box::pin(self.call(None, async |to| to.lease_grant(&request).await)).await?.id)
    }

    async fn renew(&self, lease: i64) -> Result<bool, Error> {
        let request = pb::LeaseKeepAliveRequest { id: lease };
        let renewal = self.call(Some(PATIENCE), async |to| to.lease_keep_alive(&request).await);
        Ok(Box::pin(renewal).await?.ttl > 0)
    }

    async fn revoke(&self, lease: i64) {
        // A client of etcd's API may have attached keys of its own, which must stay.
        let revocation = self.call(None, async |to| {
            let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
            if to.lease_time_to_live(&request).await?.keys.is_empty() {
                to.lease_revoke(&pb::LeaseRevokeRequest { id: lease }).await?;
            }
            Ok(())
        });
        let _it_expires_otherwise = Box::pin(revocation).await;
    }

    async fn catch_up(&self, revision: i64) -> Result<(), Error> {
        let mirror = self.mirror().await?;
        match self.consistency {
            Consistency::Linearizable => mirror.catch_up(revision, PATIENCE).await,
            Consistency::Stale => mirror.catch_up(revision, STALE_PATIENCE).await.or(Ok(())),
        }
    }

    fn state(&self) -> Ref<'_, State> {
        self.mirror.get().expect("a procedure catches up before it reads the state").state()
    }

    async fn after_conflict(&self) {
        if let (None, Ok(datacenter)) = (self.turn.get(), self.datacenter()) {
            let turn = Arc::clone(&datacenter.contended_writes).lock_owned().await;
            self.turn.get_or_init(|| turn);
        }
    }

    fn now(&self) -> Duration {
        self.consul.node().now()
    }

    fn limits(&self) -> &Limits {
        &self.consul.config.limits
    }
}
