//! The state of the API: what all frontend threads share, and what each of them has for itself.

use std::cell::RefCell;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use catalog::Catalog as _;
use keyspace::{Identity, Proof};
use net::Remote;
use node::Handle;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::attribution::Attribution;
use crate::auth::Authenticator;
use crate::budget::{Account, Budget, Meter};
use crate::client::Client;
use crate::config::ApiConfig;
use crate::failure::Failure;
use crate::follow::gates::Gates;
use crate::forward::{ForwardedClient, Forwarder};
use crate::keyspace::Keyspaces;
use crate::metrics::{ClientCounters, Metrics};
use crate::monitor::Monitor;
use crate::pool::{Pools, TenantId};
use crate::reuse::Age;
use crate::traces::Tracer;
use crate::unscoped::UnscopedConnections;

/// Becomes true when the node stops serving clients.
pub type Drain = watch::Receiver<bool>;

/// What the [`Api`]s of all frontend threads share.
#[derive(Clone)]
pub struct ApiResources {
    pub(crate) config: Arc<ApiConfig>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) pools: Arc<Pools>,
    monitor: Arc<Monitor>,
    attribution: Arc<Attribution>,
    /// The memory of all clients.
    pub budget: Arc<Budget>,
    /// Whether the node stops.
    pub drain: Drain,
}

impl ApiResources {
    /// Creates the resources for this number of frontend `threads`. The page of metrics includes those in `registry`.
    pub fn new(
        config: ApiConfig,
        node: &Handle,
        threads: NonZeroUsize,
        mut registry: Registry,
        drain: Drain,
    ) -> Self {
        Metrics::describe(&mut registry, node.member_id(), &config.feature_gates);
        node.register_metrics(&mut registry);
        let trace_counters = config.traces.as_ref().map(|traces| traces.counters.clone());
        trace_counters.unwrap_or_default().register(&mut registry);
        let budget = Budget::new(config.client_memory_bytes, &mut registry);
        let pinned_bytes_max = config.client_memory_bytes / 2;
        let pools = Arc::new(Pools::new(config.pools, threads, pinned_bytes_max, &mut registry));
        let metrics = Arc::new(Metrics::new(registry, config.extensive_metrics));
        let authenticator = Arc::new(Authenticator::new(&config, pools.waiting_logins.clone()));
        let monitor = Arc::new(Monitor::new(config.history_retention));
        let attribution = Arc::new(Attribution::new(config.history_retention));
        Self {
            config: Arc::new(config),
            metrics,
            authenticator,
            pools,
            monitor,
            attribution,
            budget,
            drain,
        }
    }

    /// Enforces the memory limits by cancelling large reads and closing connections. Call it a few times per second. `lacks_memory` means
    /// that the process is close to its total memory limit, although the individual limits should prevent that.
    pub fn limit_memory(&self, lacks_memory: bool) {
        self.pools.running.enforce_limit(lacks_memory);
        if lacks_memory && self.budget.is_in_use() {
            self.budget.halve_largest();
        }
    }

    /// Records the history of the node for the console. One thread must run this future, which never ends.
    pub fn record_history(&self, node: Handle) -> impl Future<Output = ()> + use<> {
        let monitor = Arc::clone(&self.monitor);
        let attribution = Arc::clone(&self.attribution);
        async move {
            tokio::join!(monitor.record(node), attribution.maintain());
        }
    }
}

/// Serves a connection on which a thread forwards calls to itself.
pub(crate) type Loopback = Box<dyn Fn(Rc<Api>, tokio::io::DuplexStream)>;

/// The state of the API on one frontend thread. [`ApiServer::start`](crate::ApiServer::start) creates it.
pub struct Api {
    /// The keyspaces that are open on this thread.
    pub keyspaces: Keyspaces,
    /// The metrics of all threads.
    pub metrics: Arc<Metrics>,
    /// The settings.
    pub config: Arc<ApiConfig>,
    pub(crate) forwarder: Forwarder,
    pub(crate) gates: Gates,
    pub(crate) unscoped: UnscopedConnections,
    /// `None` if tracing is off.
    pub(crate) tracer: Option<Tracer>,
    pub(crate) client_counters: RefCell<ClientCounters>,
    /// What the console shows about the calls of this node.
    pub monitor: Arc<Monitor>,
    /// Statistics of the connections and calls of each client of this node.
    pub attribution: Arc<Attribution>,
    pub(crate) drain: Drain,
    pub(crate) loopback: Loopback,
    budget: Arc<Budget>,
    own_client: RefCell<Option<Rc<Client>>>,
}

impl Api {
    pub(crate) fn start(
        node: Handle,
        resources: ApiResources,
        loopback: Loopback,
        seed: u64,
    ) -> Rc<Self> {
        let ApiResources { config, metrics, monitor, attribution, budget, drain, .. } =
            resources.clone();
        let own_client = RefCell::default();
        let forwarder = Forwarder::default();
        let api = Rc::new_cyclic(|api| Self {
            keyspaces: Keyspaces::new(api.clone(), node, resources, seed),
            tracer: config.traces.clone().map(Tracer::new),
            metrics,
            config,
            forwarder,
            gates: Gates::default(),
            unscoped: UnscopedConnections::default(),
            client_counters: RefCell::default(),
            monitor,
            attribution,
            drain,
            loopback,
            budget,
            own_client,
        });
        let maintained = Rc::clone(&api);
        tokio::task::spawn_local(async move {
            tokio::join!(maintained.keyspaces.maintain(), maintained.close_refused_connections());
        });
        api
    }

    /// Creates the state for a new client connection. `keyspace` is the keyspace to which its listener is bound, if any.
    pub fn new_client(&self, peer: Remote, tls: bool, keyspace: Option<Arc<str>>) -> Client {
        let age = Rc::new(Age::new(self.next_keyspace_id()));
        let account = self.budget.open(peer);
        let tracker = Rc::new(self.attribution.connections.open(&account, None));
        let mut client = Client::new(peer, tls, account, age, tracker);
        client.selector.fixed = keyspace;
        client
    }

    /// Creates the state for a client whose calls another node forwards. The client can also be that node itself.
    pub(crate) fn forwarded_client(&self, described: ForwardedClient) -> Client {
        let peer = described.address.parse().map_or(Remote::Unix, Remote::Tcp);
        let age = Rc::new(Age::new(described.next_keyspace_id));
        let account = self.budget.open(peer);
        let tracker = self.attribution.connections.open(&account, Some(described.connection));
        let mut client = Client::new(peer, described.tls, account, age, Rc::new(tracker));
        let identity = |name| Arc::new(Identity { name, proof: Proof::Certificate });
        client.certificate = described.user.map(identity);
        client.is_forwarded = true;
        client.is_node = described.is_node;
        client
    }

    /// Returns the client with which this node makes its own calls to other nodes. Calls in a keyspace need [`Api::own_client_in`].
    pub fn own_client(&self) -> Rc<Client> {
        let mut own = self.own_client.borrow_mut();
        own.take_if(|own| own.account.is_closed());
        Rc::clone(own.get_or_insert_with(|| self.new_own_client(0)))
    }

    /// Creates a client with which this node makes its own calls in one keyspace, locally or through other nodes.
    ///
    /// Its memory counts for that keyspace. A tenant decides how large the responses are, so with a shared client it could have the calls for
    /// all other keyspaces closed.
    pub fn own_client_in(&self, keyspace: &str) -> Rc<Client> {
        // A serving node keeps one account for each id of a connection. With this id, that is one for each keyspace, and not for each call.
        let found = self.keyspaces.catalog().node.view().keyspace_named(keyspace);
        self.new_own_client(found.ok().flatten().map_or(0, |keyspace| keyspace.id().0))
    }

    fn new_own_client(&self, connection: u64) -> Rc<Client> {
        let described = ForwardedClient { is_node: true, connection, ..Default::default() };
        let mut client = self.forwarded_client(described);
        // Its calls begin here, so this node may still forward them.
        client.is_forwarded = false;
        Rc::new(client)
    }

    /// Returns the id that the next new keyspace will get. A connection can only become [outdated](Api::is_outdated) when this id changes.
    pub fn next_keyspace_id(&self) -> u64 {
        self.keyspaces.catalog().node.view().counts().map_or(0, |counts| counts.last_keyspace + 1)
    }

    /// Whether the keyspace of a connection was deleted and created again after the connection was opened.
    pub fn is_outdated(&self, client: &Client) -> bool {
        client.age.is_outdated(&client.selector, &self.keyspaces.catalog().node.view())
    }

    /// The name of the keyspace of a request that is not a call, such as a health check. It is `fallback` if the request selects none.
    ///
    /// # Errors
    /// If the name is invalid, contradicts the address, or is not allowed by the certificate.
    pub fn select_or(
        &self,
        client: &Client,
        host: Option<&[u8]>,
        named: Option<&[u8]>,
        fallback: &str,
    ) -> Result<String, Failure> {
        let domain = self.config.keyspace_domain.as_deref();
        let name = client.selector.select_or(domain, host, named, fallback)?.name.into_owned();
        match self.admit_certificate(client, &name) {
            // The caller reports that, after it has waited for the catalog.
            Err(failure) if failure.code == keyspace::Code::NotFound => Ok(name),
            admitted => admitted.map(|()| name),
        }
    }

    /// Whether this node forwards the calls for a keyspace to the source that the keyspace follows. False until the first copy has caught
    /// up.
    pub fn passes_on(&self, name: &str) -> bool {
        let gate = self.gates.get(self.keyspaces.catalog(), name);
        gate.is_ok_and(|gate| gate.is_some_and(|gate| gate.observer.has_caught_up()))
    }

    /// Returns the tenant under which the work of a connection is scheduled in the thread pools. It comes from the connection, because the
    /// keyspace of the call may have no replica on this node.
    pub(crate) fn tenant_id_of(&self, account: &Account) -> TenantId {
        let open = account.tenant().and_then(|tenant| self.keyspaces.get(&tenant.name));
        open.map_or(TenantId::Keyspace(u64::MAX), |keyspace| keyspace.tenant_id())
    }

    /// Runs long work for a connection in a thread pool that is shared fairly among keyspaces, and returns its result.
    ///
    /// # Errors
    /// If that thread fails.
    pub async fn run_large<T: Send + 'static>(
        &self,
        account: &Account,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.keyspaces.catalog().pools.run(self.tenant_id_of(account), work).await
    }

    /// Like [`Api::run_large`], for work that encodes a response of about `bytes`. The work begins when there is memory for it, and this
    /// memory stays reserved until the work ends, also if the connection is closed before. The connection must hold no other reservation.
    ///
    /// # Errors
    /// If there is no memory in time, or if the thread fails.
    pub async fn encode_large<T: Send + 'static>(
        &self,
        account: &Arc<Account>,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let meter = Meter::encoding(account, bytes, self.config.memory_wait_max).await?;
        let (encoded, _meter) = self.run_large(account, move || (work(), meter)).await?;
        Ok(encoded)
    }

    /// Waits until there is memory for a large response. The returned buffer holds the reservation until it is dropped.
    ///
    /// # Errors
    /// If there is no memory in time.
    pub async fn reserve_response(
        &self,
        account: &Arc<Account>,
        response: Bytes,
    ) -> Result<Bytes, Failure> {
        Ok(Meter::reserved(account, response.len(), self.config.memory_wait_max)
            .await?
            .hold(response))
    }

    /// Converts a large response to another format, on other threads. `measure` finds the size of the result, and `convert`
    /// runs when there is this much memory. The input must not hold a reservation, because this function waits for one.
    ///
    /// # Errors
    /// If there is no memory in time, or if one of the functions fails.
    pub async fn convert_large(
        &self,
        account: &Arc<Account>,
        measure: impl FnOnce() -> Result<usize, Failure> + Send + 'static,
        convert: impl FnOnce(usize) -> Result<Bytes, Failure> + Send + 'static,
    ) -> Result<Bytes, Failure> {
        let tenant_id = self.tenant_id_of(account);
        let pools = &self.keyspaces.catalog().pools;
        let bytes = pools.run(tenant_id, measure).await??;
        let meter = Meter::reserved(account, bytes, self.config.memory_wait_max).await?;
        pools.run(tenant_id, move || Ok(meter.hold(convert(bytes)?))).await?
    }
}
