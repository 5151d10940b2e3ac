//! The client handle: it selects an endpoint for each call and retries failed calls.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use prost::Message;
use proto::etcdserverpb as pb;
use tokio::time::Instant;

use crate::config::{Config, Endpoint, Prefer};
use crate::error::{Error, Failure, FailureClass, classify};
use crate::grpc::{
    Boxed, CallOptions, Connection, Method, Outgoing, Requests, Response, Responses, decode, frame,
};
use crate::kv::Stale;
use crate::user::Token;

/// Whether a call may change the store. This decides which failures the client may retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Safety {
    /// The call changes nothing, so it is always safe to retry.
    Read,
    /// The call may change the store. The client retries it only if nothing was applied.
    Write,
}

impl Safety {
    /// Whether another attempt is safe and may succeed.
    fn allows_retry(self, failure: &Failure) -> bool {
        match classify(failure) {
            FailureClass::NotApplied => true,
            FailureClass::Ambiguous => self == Self::Read,
            FailureClass::Final | FailureClass::AmbiguousFinal => false,
        }
    }
}

/// The keyspace with the records and the administrators of a cluster.
const CATALOG: &str = "system";

/// If the catalog refuses a login, the client waits this long for a login to `default`.
const SECOND_LOGIN_TIMEOUT: Duration = Duration::from_secs(4);

/// A handle to a cluster: cheap to clone, safe to share. The crate's documentation lists its guarantees.
#[derive(Debug, Clone)]
pub struct Client {
    pool: Arc<Pool>,
    keyspace: Option<HeaderValue>,
    token: Arc<Token>,
    staleness_max: Option<Duration>,
    /// The fencing tokens, separated by commas.
    fencing_tokens: Option<HeaderValue>,
}

#[derive(Debug)]
struct Pool {
    config: Config,
    slots: Vec<Slot>,
    /// The slot that receives the next request.
    preferred: AtomicUsize,
    /// Whether to search for the leader before the next request.
    find_leader_first: AtomicBool,
    /// The token for each keyspace, if the client has a user.
    tokens: Mutex<BTreeMap<String, Arc<Token>>>,
}

/// An endpoint, and its connection after the first use.
#[derive(Debug)]
struct Slot {
    endpoint: Endpoint,
    open: Mutex<Option<Connection>>,
    /// Locked while connecting, so that concurrent calls open only one connection.
    dialing: tokio::sync::Mutex<()>,
}

impl Slot {
    fn existing(&self) -> Option<Connection> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.as_ref().filter(|connection| !connection.is_closed()).cloned()
    }

    async fn connection(&self, config: &Config) -> Result<Connection, Failure> {
        if let Some(connection) = self.existing() {
            return Ok(connection);
        }
        let _dialing = self.dialing.lock().await;
        if let Some(connection) = self.existing() {
            return Ok(connection);
        }
        let connection = Connection::open(&self.endpoint, config).await?;
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        *open = Some(connection.clone());
        Ok(connection)
    }
}

impl Client {
    /// Creates a client. It connects when the first call needs a connection.
    pub fn new(config: Config) -> Self {
        let slots = config
            .endpoints
            .iter()
            .map(|endpoint| Slot {
                endpoint: endpoint.clone(),
                open: Mutex::new(None),
                dialing: tokio::sync::Mutex::new(()),
            })
            .collect::<Vec<_>>();
        assert!(!slots.is_empty(), "Config::new rejects an empty list of endpoints");
        let find_leader_first = config.prefer == Prefer::Leader && slots.len() > 1;
        let pool = Pool {
            config,
            slots,
            preferred: AtomicUsize::new(0),
            find_leader_first: AtomicBool::new(find_leader_first),
            tokens: Mutex::default(),
        };
        let keyspace = pool.config.keyspace.clone();
        let (pool, token) = (Arc::new(pool), Arc::default());
        let client =
            Self { pool, keyspace: None, token, staleness_max: None, fencing_tokens: None };
        keyspace.map_or_else(|| client.clone(), |name| client.in_keyspace(&name))
    }

    /// The configuration of this client.
    pub fn config(&self) -> &Config {
        &self.pool.config
    }

    /// Creates a client for a single endpoint, with its own connection. Use it for requests that concern this member,
    /// such as [`Client::status`].
    pub fn only(&self, endpoint: &Endpoint) -> Self {
        let mut config = self.pool.config.clone();
        config.endpoints = vec![endpoint.clone()];
        Self {
            keyspace: self.keyspace.clone(),
            fencing_tokens: self.fencing_tokens.clone(),
            ..Self::new(config)
        }
    }

    /// Returns a client for another keyspace that uses the existing connections. See [`Config::keyspace`].
    /// A fencing token is a revision of one keyspace, so the new client has none.
    #[must_use]
    pub fn in_keyspace(&self, name: &str) -> Self {
        // The server explains which names are valid.
        let keyspace = HeaderValue::from_str(name).unwrap_or(HeaderValue::from_static("?"));
        let mut client = Self { keyspace: Some(keyspace), fencing_tokens: None, ..self.clone() };
        if self.pool.config.user.is_some() {
            let mut tokens = self.pool.tokens.lock().unwrap_or_else(PoisonError::into_inner);
            client.token = Arc::clone(tokens.entry(name.to_owned()).or_default());
        }
        client
    }

    /// Returns a client whose writes carry this fencing token, in addition to those of `self`. It uses the existing
    /// connections. A server accepts at most 8 tokens. They matter only for guarded keys ([`crate::guards`]), and etcd
    /// ignores them.
    #[must_use]
    pub fn with_fencing_token(&self, token: i64) -> Self {
        let list = match self.fencing_tokens.as_ref().and_then(|list| list.to_str().ok()) {
            Some(earlier) => format!("{earlier},{token}"),
            None => token.to_string(),
        };
        let list = HeaderValue::try_from(list).expect("digits and commas are printable");
        Self { fencing_tokens: Some(list), ..self.clone() }
    }

    /// Returns a client with another configuration and its own connections, which keeps the fencing tokens of `self`.
    #[must_use]
    pub fn with_config(&self, config: Config) -> Self {
        Self { fencing_tokens: self.fencing_tokens.clone(), ..Self::new(config) }
    }

    /// The endpoint that would receive the next request.
    pub fn preferred(&self) -> &Endpoint {
        &self.pool.slots[self.preferred_slot()].endpoint
    }

    fn preferred_slot(&self) -> usize {
        self.pool.preferred.load(Ordering::Relaxed) % self.pool.slots.len()
    }

    /// Requests the status of all endpoints in parallel, and selects the leader for the next requests. If the leader
    /// does not respond, it selects a member that has a leader, or else any member that responds.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no endpoint responds within the connect timeout.
    pub async fn find_leader(&self) -> crate::Result<Endpoint> {
        let (sender, mut results) = tokio::sync::mpsc::channel(self.pool.slots.len());
        for slot in 0..self.pool.slots.len() {
            let (client, sender) = (self.clone(), sender.clone());
            tokio::spawn(async move {
                let role = client.role(slot).await;
                let _receiver_gone = sender.send((slot, role)).await;
            });
        }
        drop(sender);
        let mut best: Option<(Role, usize)> = None;
        let mut last = Failure::NotSent("no endpoint responded".into());
        while let Some((slot, role)) = results.recv().await {
            match role {
                Ok(role) => {
                    let better = best.is_none_or(|(s, at)| (role, slot) < (s, at));
                    best = if better { Some((role, slot)) } else { best };
                    if role == Role::Leader {
                        break;
                    }
                }
                Err(failure) => last = failure,
            }
        }
        let Some((_, slot)) = best else {
            return Err(Error::Unavailable { attempts: 1, last });
        };
        self.pool.preferred.store(slot, Ordering::Relaxed);
        Ok(self.pool.slots[slot].endpoint.clone())
    }

    async fn role(&self, slot: usize) -> Result<Role, Failure> {
        let timeout = self.pool.config.connect_timeout;
        let method = Method(proto::method::maintenance::STATUS);
        let request = frame(&pb::StatusRequest {});
        let status: pb::StatusResponse =
            decode(self.attempt(slot, method, request, timeout).await?.message)?;
        let member = status.header.map_or(0, |header| header.member_id);
        Ok(match status.leader {
            0 => Role::Leaderless,
            leader if leader == member => Role::Leader,
            _ => Role::Follower,
        })
    }

    /// Sends a request to one endpoint once.
    async fn attempt(
        &self,
        slot: usize,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Response, Failure> {
        let config = &self.pool.config;
        let connection = self.pool.slots[slot].connection(config).await?;
        let token =
            tokio::time::timeout(timeout, self.token_for(method.0, &connection)).await.map_err(
                |_| Failure::NotSent("no response to the login, which needs a quorum".into()),
            )??;
        let options = CallOptions {
            ignores_certificate: false,
            timeout: Some(timeout),
            require_leader: config.require_leader,
            keyspace: self.keyspace.clone(),
            token: token.clone(),
            staleness_max: self.staleness_max,
            fencing_tokens: self.fencing_tokens.clone(),
        };
        let result = tokio::time::timeout(timeout, connection.unary(method, request, options))
            .await
            .unwrap_or(Err(Failure::TimedOut));
        if let Err(failure) = &result {
            self.forget_rejected(failure, token.as_ref()).await;
        }
        result
    }

    /// Starts a call with a streamed response on one endpoint.
    async fn start_stream<R: Message + Default>(
        &self,
        slot: usize,
        path: &'static str,
        outgoing: Outgoing,
        require_leader: bool,
    ) -> Result<Responses<R>, Failure> {
        let config = &self.pool.config;
        let connection = self.pool.slots[slot].connection(config).await?;
        let token = self.token_for(path, &connection).await?;
        let options = CallOptions {
            require_leader,
            keyspace: self.keyspace.clone(),
            token,
            fencing_tokens: self.fencing_tokens.clone(),
            ..CallOptions::default()
        };
        let result = connection.streaming(Method(path), outgoing, options).await;
        if let Err(failure) = &result {
            self.stream_failed(failure).await;
        }
        result
    }

    /// Must be called when a stream fails, because the server checks the token for each of its requests.
    pub(crate) async fn stream_failed(&self, failure: &Failure) {
        self.forget_rejected(failure, None).await;
    }

    /// The token for a call. An administrator gets that for Quorate's own calls from the catalog, because they must work
    /// while `default` is unavailable.
    async fn token_for(
        &self,
        path: &str,
        connection: &Connection,
    ) -> Result<Option<HeaderValue>, Failure> {
        let config = &self.pool.config;
        // A tenant makes these calls in its own keyspace.
        let is_of_tenant = path.starts_with("/quorate.v1.Clients/")
            && self.keyspace.as_ref().is_some_and(|name| name != "default");
        let is_in_keyspace = is_of_tenant
            || path == proto::method::monitor::ACTIVITY
            || path == proto::method::monitor::PREFIX_LIST
            || path.starts_with("/quorate.v1.Times/")
            || path.starts_with("/quorate.v1.Guards/");
        if config.user.is_some() && path.starts_with("/quorate.") && !is_in_keyspace {
            let catalog = self.in_keyspace(CATALOG);
            match catalog.token.get(config, catalog.keyspace.as_ref(), connection).await {
                // The catalog knows no other users. With their own tokens, they learn what they lack.
                Err(refusal @ Failure::Status(_)) if self.keyspace.is_none() => {
                    // If `default` does not respond, an administrator must still learn that the password is wrong.
                    return match tokio::time::timeout(
                        SECOND_LOGIN_TIMEOUT,
                        self.token.get(config, None, connection),
                    )
                    .await
                    {
                        Ok(own) => own,
                        Err(_) => Err(refusal),
                    };
                }
                Err(Failure::Status(_)) => {}
                outcome => return outcome,
            }
        }
        self.token.get(config, self.keyspace.as_ref(), connection).await
    }

    async fn forget_rejected(&self, failure: &Failure, used: Option<&HeaderValue>) {
        self.token.check(failure, used).await;
        self.in_keyspace(CATALOG).token.check(failure, used).await;
    }

    /// Sends a unary request, and retries it if `safety` allows.
    ///
    /// # Errors
    /// [`Error`]: rejected, unavailable, or (only for writes) unknown.
    pub async fn call<Q: Message, R: Message + Default>(
        &self,
        safety: Safety,
        path: &'static str,
        request: &Q,
    ) -> crate::Result<R> {
        self.call_within(safety, path, request, self.pool.config.request_timeout).await
    }

    /// [`Client::call`] with a separate time limit, for requests that take long.
    ///
    /// # Errors
    /// The errors of [`Client::call`].
    pub async fn call_within<Q: Message, R: Message + Default>(
        &self,
        safety: Safety,
        path: &'static str,
        request: &Q,
        limit: Duration,
    ) -> crate::Result<R> {
        let response = self.call_encoded(safety, Method(path), frame(request), limit).await?;
        decode(response.message).map_err(|failure| call_error(failure, safety))
    }

    /// Sends a read that may lack the writes of `staleness_max`.
    pub(crate) async fn call_stale<Q: Message, R: Message + Default>(
        &self,
        path: &'static str,
        request: &Q,
        staleness_max: Duration,
    ) -> crate::Result<Stale<R>> {
        let client = Self { staleness_max: Some(staleness_max), ..self.clone() };
        let limit = self.pool.config.request_timeout;
        let Response { message, staleness } =
            client.call_encoded(Safety::Read, Method(path), frame(request), limit).await?;
        let response = decode(message).map_err(|failure| call_error(failure, Safety::Read))?;
        Ok(Stale { response, staleness: staleness.unwrap_or_default() })
    }

    /// Sends an encoded request, and returns the encoded response. The future is boxed for the reason in [`Boxed`].
    fn call_encoded(
        &self,
        safety: Safety,
        method: Method,
        request: Bytes,
        limit: Duration,
    ) -> Boxed<'_, crate::Result<Response>> {
        Box::pin(self.call_with_retries(safety, method, request, limit))
    }

    async fn call_with_retries(
        &self,
        safety: Safety,
        method: Method,
        request: Bytes,
        limit: Duration,
    ) -> crate::Result<Response> {
        let config = &self.pool.config;
        let deadline = Instant::now() + limit;
        if self.pool.find_leader_first.swap(false, Ordering::Relaxed) {
            // If the search fails, the client tries the endpoints in order.
            let _leader = self.find_leader().await;
        }
        let mut slot = self.preferred_slot();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let left = deadline.saturating_duration_since(Instant::now());
            let timeout = match safety {
                Safety::Read if self.pool.slots.len() > 1 => {
                    left.min(config.read_attempt_timeout.max(limit / 4))
                }
                _ => left,
            };
            let failure = match self.attempt(slot, method, request.clone(), timeout).await {
                Ok(response) => {
                    self.pool.preferred.store(slot, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            if !safety.allows_retry(&failure) {
                self.avoid_failed_endpoint(&failure);
                return Err(call_error(failure, safety));
            }
            let wait = self.wait_before(attempts);
            if attempts >= config.attempts_max || Instant::now() + wait >= deadline {
                return Err(Error::Unavailable { attempts, last: failure });
            }
            tokio::time::sleep(wait).await;
            slot = (slot + 1) % self.pool.slots.len();
        }
    }

    /// The pause before the next attempt: none until each endpoint has been tried once, then the backoff.
    fn wait_before(&self, attempts: u32) -> Duration {
        let endpoints = u32::try_from(self.pool.slots.len()).unwrap_or(u32::MAX);
        let rounds = attempts / endpoints;
        if rounds == 0 { Duration::ZERO } else { self.pool.config.backoff(rounds) }
    }

    /// After a failure, the next call starts with another endpoint, and searches for the leader if configured.
    pub(crate) fn avoid_failed_endpoint(&self, failure: &Failure) {
        if classify(failure) != FailureClass::Final && self.pool.slots.len() > 1 {
            self.pool.preferred.fetch_add(1, Ordering::Relaxed);
            let leader = self.pool.config.prefer == Prefer::Leader;
            self.pool.find_leader_first.store(leader, Ordering::Relaxed);
        }
    }

    /// Opens a bidirectional stream and sends its first request. It tries the selected endpoint first and then each
    /// other endpoint once. The caller must handle the end of the stream.
    ///
    /// # Errors
    /// The [`Failure`] of the last endpoint.
    pub(crate) async fn open_stream<Q: Message, R: Message + Default>(
        &self,
        path: &'static str,
        first: &Q,
    ) -> Result<(Requests<Q>, Responses<R>), Failure> {
        let config = &self.pool.config;
        let start = self.preferred_slot();
        let mut last = Failure::NotSent("no endpoint responded".into());
        for offset in 0..self.pool.slots.len() {
            let slot = (start + offset) % self.pool.slots.len();
            let opened = async {
                let (requests, outgoing) = Outgoing::many(config.stream_queue_max);
                requests.send(first).await;
                let limit = config.connect_timeout + config.read_attempt_timeout;
                let responses =
                    tokio::time::timeout(limit, self.start_stream(slot, path, outgoing, true))
                        .await
                        .unwrap_or(Err(Failure::TimedOut))?;
                Ok((requests, responses))
            };
            match opened.await {
                Ok(stream) => {
                    self.pool.preferred.store(slot, Ordering::Relaxed);
                    return Ok(stream);
                }
                Err(failure) => last = failure,
            }
        }
        Err(last)
    }

    /// [`Client::server_stream_as`] for a read.
    pub(crate) async fn server_stream<Q: Message, R: Message + Default>(
        &self,
        path: &'static str,
        request: &Q,
    ) -> crate::Result<Responses<R>> {
        self.server_stream_as(Safety::Read, path, request).await
    }

    /// Sends one request whose response is a stream. It tries the selected endpoint first, and then the others if `safety` allows.
    ///
    /// # Errors
    /// The [`Error`] of the last attempt.
    pub(crate) async fn server_stream_as<Q: Message, R: Message + Default>(
        &self,
        safety: Safety,
        path: &'static str,
        request: &Q,
    ) -> crate::Result<Responses<R>> {
        let start = self.preferred_slot();
        let mut attempts = 0;
        loop {
            let slot = (start + attempts as usize) % self.pool.slots.len();
            attempts += 1;
            let outgoing = Outgoing::one(frame(request));
            match self.start_stream(slot, path, outgoing, false).await {
                Ok(responses) => return Ok(responses),
                Err(failure) => {
                    if !safety.allows_retry(&failure) {
                        return Err(call_error(failure, safety));
                    }
                    if attempts as usize >= self.pool.slots.len() {
                        return Err(Error::Unavailable { attempts, last: failure });
                    }
                }
            }
        }
    }
}

/// Converts the failure of a call that is not retried.
pub(crate) fn call_error(failure: Failure, safety: Safety) -> Error {
    match (classify(&failure), failure, safety) {
        (FailureClass::Final, Failure::Status(status) | Failure::Http(status), _)
        | (_, Failure::Status(status), Safety::Read)
        | (
            FailureClass::AmbiguousFinal,
            Failure::Http(status) | Failure::Reset(status),
            Safety::Read,
        ) => Error::Rejected(status),
        (_, Failure::Malformed(text), Safety::Read) => Error::Malformed(text),
        (_, failure, _) => Error::Unknown(failure),
    }
}

/// The role of a member. The client prefers the roles in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Leader,
    Follower,
    Leaderless,
}
