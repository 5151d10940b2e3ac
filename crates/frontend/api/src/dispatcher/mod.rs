//! Typed calls, for frontends whose clients do not speak etcd's protocol.
//!
//! A [`Dispatcher`] encodes each request, and runs it as a [`PendingCall`], like a gRPC call. A typed call needs the encoding anyway: the
//! limits for size and memory measure it, and a node without a replica forwards it.
//!
//! INVARIANT: A dispatcher never calls a handler or the node directly. So it cannot skip a check, and new checks apply to it automatically.
//!
//! Caveat: A typed call copies its request and its response once more than a call with gRPC.

mod exchange;

use std::rc::Rc;
use std::time::Duration;

use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::Notify;

use self::exchange::{OneRequest, Responses, WatchRequests, decode_response, run_unary};
use crate::api::Api;
use crate::call::{Call, CallHead, CallOptions};
use crate::client::Client;
use crate::dispatch::PendingCall;
use crate::failure::Failure;
use crate::forward::Attempt;
use crate::message::copy_out;

/// The size from which a [page](Dispatcher::range_page) gets no further part of its stream.
const PAGE_BYTES: usize = 1 << 20;

/// Makes the calls of one client in one keyspace, with its permissions and limits, on whichever node has a replica.
///
/// It works on the thread of its [`Api`], and is cheap enough to create for each request. Dropping a future cancels its call.
///
/// ```no_run
/// # use std::rc::Rc;
/// # use api::{Api, Client, Dispatcher, Failure};
/// # use proto::etcdserverpb::RangeRequest;
/// # async fn example(api: &Rc<Api>, client: &Rc<Client>) -> Result<(), Failure> {
/// let anonymous = Dispatcher::new(api, client, Some("team-a"));
/// let token = anonymous.authenticate("alice", "secret").await?;
/// let alice = anonymous.with_token(Some(token.as_bytes()));
/// let found = alice.range(&RangeRequest { key: "color".into(), ..Default::default() }).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Each method returns the [`Failure`] that a client with gRPC would receive.
///
/// # The duties of a frontend
/// A response counts against the [account](Client::account) of its client as long as any of its keys or values exists. The
/// frontend must close a connection when that account is closed, or when the client [must reconnect](Client::must_reconnect).
#[derive(Clone)]
pub struct Dispatcher {
    api: Rc<Api>,
    client: Rc<Client>,
    keyspace: Option<Rc<str>>,
    options: CallOptions,
}

impl Dispatcher {
    /// A dispatcher for a client that names this keyspace. Without a name, it uses the keyspace of its connection, or `default`.
    pub fn new(api: &Rc<Api>, client: &Rc<Client>, keyspace: Option<&str>) -> Self {
        Self {
            api: Rc::clone(api),
            client: Rc::clone(client),
            keyspace: keyspace.map(Rc::from),
            options: CallOptions::default(),
        }
    }

    /// A dispatcher for this node itself, which has all permissions and no rate limit. Its memory counts for the keyspace.
    pub fn of_node(api: &Rc<Api>, keyspace: &str) -> Self {
        Self::new(api, &api.own_client_in(keyspace), Some(keyspace))
    }

    /// Replaces all options of later calls, including the token.
    #[must_use]
    pub fn with_options(self, options: CallOptions) -> Self {
        Self { options, ..self }
    }

    /// Sets the token of later calls. Without one, the certificate of the client names the user, if any.
    #[must_use]
    pub fn with_token(mut self, token: Option<&[u8]>) -> Self {
        self.options.token = token.map(Box::from);
        self
    }

    /// Verifies a password, and returns a token for its user.
    pub async fn authenticate(&self, user: &str, password: &str) -> Result<String, Failure> {
        let request = pb::AuthenticateRequest { name: user.into(), password: password.into() };
        let response: pb::AuthenticateResponse = self.unary(Call::Authenticate, &request).await?;
        Ok(response.token)
    }

    /// Tells whether the keyspace has authentication.
    pub async fn auth_status(&self) -> Result<pb::AuthStatusResponse, Failure> {
        self.unary(Call::AuthStatus, &pb::AuthStatusRequest {}).await
    }

    /// Returns the timeline of the keyspace and its ancestors, as one replica knows them.
    pub async fn timelines(&self) -> Result<proto::quorate::v1::TimelinesResponse, Failure> {
        self.unary(Call::Timelines, &proto::quorate::v1::TimelinesRequest { serializable: true })
            .await
    }

    /// Returns the leader, the size and the alarms of the keyspace.
    pub async fn status(&self) -> Result<pb::StatusResponse, Failure> {
        self.unary(Call::Status, &pb::StatusRequest {}).await
    }

    /// Reads keys.
    pub async fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
        self.unary(Call::Range, request).await
    }

    /// Reads the first keys of a range, in their order, and at least one. The page ends at the limit of the request, or soon after 1 MiB.
    /// In the second case it has no header, and `more` only says that further keys may follow.
    ///
    /// A limit alone would only bound the number of keys, which may be large.
    pub async fn range_page(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Failure> {
        let mut parts = self.stream(Call::RangeStream, request);
        let mut kvs = Vec::new();
        let mut bytes = 0;
        // In a split keyspace, each range ends a part, however small it is.
        while bytes < PAGE_BYTES {
            let response: pb::RangeStreamResponse = self.next_in_time(&mut parts).await?;
            let mut part = response.range_response.unwrap_or_default();
            bytes += part.encoded_len();
            kvs.append(&mut part.kvs);
            // Only the last part has a header.
            if part.header.is_some() {
                return Ok(pb::RangeResponse { kvs, ..part });
            }
        }
        Ok(pb::RangeResponse { kvs, more: true, ..Default::default() })
    }

    /// Reads keys. Also returns an upper bound for their staleness, if the options [allow any](CallOptions::staleness_max).
    pub async fn range_with_staleness(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<(pb::RangeResponse, Option<Duration>), Failure> {
        self.exchange(Call::Range, request).await
    }

    /// Writes a key.
    pub async fn put(&self, request: &pb::PutRequest) -> Result<pb::PutResponse, Failure> {
        self.unary(Call::Put, request).await
    }

    /// Deletes keys.
    pub async fn delete(
        &self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Failure> {
        self.unary(Call::DeleteRange, request).await
    }

    /// Executes a transaction.
    pub async fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Failure> {
        self.unary(Call::Txn, request).await
    }

    /// Discards the history before a revision.
    pub async fn compact(
        &self,
        request: &pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Failure> {
        self.unary(Call::Compact, request).await
    }

    /// Lists, raises or clears alarms.
    pub async fn alarm(&self, request: &pb::AlarmRequest) -> Result<pb::AlarmResponse, Failure> {
        self.unary(Call::Alarm, request).await
    }

    /// Changes the password of a user.
    pub async fn change_password(
        &self,
        request: &pb::AuthUserChangePasswordRequest,
    ) -> Result<pb::AuthUserChangePasswordResponse, Failure> {
        self.unary(Call::UserChangePassword, request).await
    }

    /// Lists all leases.
    pub async fn leases(&self) -> Result<pb::LeaseLeasesResponse, Failure> {
        self.unary(Call::LeaseLeases, &pb::LeaseLeasesRequest {}).await
    }

    /// Creates a lease.
    pub async fn lease_grant(
        &self,
        request: &pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Failure> {
        self.unary(Call::LeaseGrant, request).await
    }

    /// Ends a lease, and deletes its keys.
    pub async fn lease_revoke(
        &self,
        request: &pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Failure> {
        self.unary(Call::LeaseRevoke, request).await
    }

    /// Returns the remaining time of a lease, which is -1 if the lease does not exist.
    pub async fn lease_time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
        self.unary(Call::LeaseTimeToLive, request).await
    }

    /// Renews a lease once. The new time to live is 0 if the lease does not exist. The call counts as a stream while it runs.
    pub async fn lease_keep_alive(
        &self,
        request: &pb::LeaseKeepAliveRequest,
    ) -> Result<pb::LeaseKeepAliveResponse, Failure> {
        self.next_in_time(&mut self.stream(Call::LeaseKeepAlive, request)).await
    }

    /// Begins a watch. It continues at another node if its replica moves or fails. The timeout of the options does not apply.
    pub fn watch(&self, request: pb::WatchCreateRequest) -> Watch {
        let request =
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let wants_progress = Rc::new(Notify::new());
        let requests = WatchRequests {
            creation: OneRequest::new(self, &request),
            wants_progress: Rc::clone(&wants_progress),
        };
        Watch {
            responses: Responses::start(self, self.begin(Call::Watch), requests),
            wants_progress,
        }
    }

    /// The replica of the named keyspace, if this node has one and this thread uses it.
    pub fn local_keyspace(&self) -> Option<Rc<crate::Keyspace>> {
        self.api.keyspaces.get(self.keyspace.as_deref()?)
    }

    fn begin(&self, call: Call) -> PendingCall {
        let head = CallHead {
            call,
            host: None,
            keyspace: self.keyspace.as_deref().map(str::as_bytes),
            client_version: None,
            options: Ok(self.options.clone()),
        };
        let handler = crate::service::handler(call, &self.client, |call| {
            unreachable!("a dispatcher has no function for {call:?}")
        });
        PendingCall::new(&self.api, &self.client, head, Attempt::default(), handler)
    }

    async fn unary<A: Message + Default + 'static>(
        &self,
        call: Call,
        request: &impl Message,
    ) -> Result<A, Failure> {
        let (response, _staleness) = self.exchange(call, request).await?;
        Ok(response)
    }

    async fn exchange<A: Message + Default + 'static>(
        &self,
        call: Call,
        request: &impl Message,
    ) -> Result<(A, Option<Duration>), Failure> {
        let request = OneRequest::new(self, request);
        let reply = run_unary(self, self.begin(call), request).await?;
        let message = reply.message.ok_or_else(|| Failure::internal("a call has no response"))?;
        let message = copy_out(&self.client.account, message, None)?;
        Ok((decode_response(self, message).await?, reply.staleness))
    }

    fn stream<A: Message + Default + 'static>(
        &self,
        call: Call,
        request: &impl Message,
    ) -> Responses<A> {
        Responses::start(self, self.begin(call), OneRequest::new(self, request))
    }

    /// The API leaves the timeout of a stream to its client.
    async fn next_in_time<A: Message + Default + 'static>(
        &self,
        responses: &mut Responses<A>,
    ) -> Result<A, Failure> {
        let timeout = self.options.timeout.unwrap_or(Duration::MAX);
        let response = tokio::time::timeout(timeout, responses.next()).await;
        response.unwrap_or_else(|_| Err(Failure::deadline_exceeded()))
    }
}

impl Api {
    /// Whether a keyspace has authentication. A node without a replica asks another one.
    ///
    /// # Errors
    /// If the keyspace does not exist, or is not available.
    pub async fn is_auth_enabled(self: &Rc<Self>, name: &str) -> Result<bool, Failure> {
        match self.keyspaces.open(name).await {
            // The keyspace follows a source, and its local copy is being replaced. The source authenticates the caller.
            Err(_) if self.passes_on(name) => Ok(false),
            Err(failure) if failure.is_no_replica() => {
                Ok(Dispatcher::of_node(self, name).auth_status().await?.enabled)
            }
            opened => Ok(opened?.is_auth_enabled()?),
        }
    }
}

/// A running watch. Dropping it ends the watch.
pub struct Watch {
    responses: Responses<pb::WatchResponse>,
    wants_progress: Rc<Notify>,
}

impl Watch {
    /// Waits for the next response. Dropping the future loses neither a response nor the work for it. The caller must then soon wait
    /// again, or drop the watch, because other large responses of the node wait for that work.
    ///
    /// As in etcd, the first response has `created`. No event follows a response with `canceled`, which reports a missing
    /// permission, a limit or a compaction.
    ///
    /// # Errors
    /// If the stream has ended, for example because the node stops or the keyspace was deleted.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Failure> {
        self.responses.next().await
    }

    /// Requests a progress notification: a response without events, which says that all events up to its revision were delivered. As in
    /// etcd, a watch that is behind sends none.
    pub fn request_progress(&self) {
        self.wants_progress.notify_one();
    }
}
