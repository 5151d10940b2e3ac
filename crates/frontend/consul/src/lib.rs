//! The frontend for service discovery: the HTTP API of Consul's clients, DNS, and health checks.
//!
//! It runs the procedures of the crate `discovery` on an [`api::Dispatcher`], and has one thread, which only exists if a listener is
//! configured. The crate `server` accepts its HTTP connections, so TLS, the memory budget and the check of origins are those of
//! the other ports.
//!
//! ```text
//! server --> calls --> caller --- Dispatcher, as the user ---> keyspace
//!              |                                                  | one watch, as the node
//!              +-----> answers <--- subscriptions <--- mirror <---+
//!                                                        |
//!                                       DNS, checks, reconciliation
//! ```
//!
//! - `calls` serves a request. `caller` calls the keyspace as the user of that request. `tokens` caches the logins.
//! - `datacenters` has the open keyspaces. Each `datacenter` keeps a `mirror` of its services and sessions.
//! - `dns` answers from the mirrors of published keyspaces, without a login.
//! - `answers` serves reads, and encodes each answer once for all its readers. `subscriptions` wakes the blocking ones.
//! - `encoding` bounds the memory and the time of an answer while it is encoded.
//! - `checks` sends the requests of active health checks.
//! - `pace` shares the thread between keyspaces. `quorum` lets calls fail at once on a node that is cut off.
//!
//! # Architecture invariants
//!
//! - A request sees a mirror only after the keyspace has confirmed that its user may read the same keys.
//! - A request writes only with the permissions of its user.

mod answers;
mod caller;
mod calls;
mod checks;
mod datacenter;
mod datacenters;
mod dns;
mod encoding;
mod metrics;
mod mirror;
mod pace;
mod quorum;
mod subscriptions;
mod tokens;

use std::net::SocketAddr;
use std::rc::Rc;

use api::{Api, Drain};
pub use discovery::Limits;
use net::Url;

use crate::answers::Answers;
pub use crate::calls::{REQUEST_HEADER, RESPONSE_HEADERS, SCOPE_HEADERS};
use crate::checks::Checks;
use crate::datacenters::Datacenters;
pub use crate::dns::DnsPort;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use crate::dns::fuzzing;
pub use crate::metrics::Metrics;
use crate::tokens::Tokens;

/// The settings of service discovery on one node.
#[derive(Clone, Debug)]
pub struct ConsulConfig {
    /// The URLs for the HTTP API.
    pub listen_urls: Vec<Url>,
    /// The addresses for DNS, over UDP and TCP.
    pub listen_dns: Vec<SocketAddr>,
    /// Whether a reply over UDP has the flag TC if it lacks records. Resolvers then ask again over TCP.
    pub truncates_dns: bool,
    /// The keyspace of requests and names that select none.
    pub keyspace: String,
    /// The limits.
    pub limits: Limits,
}

impl Default for ConsulConfig {
    fn default() -> Self {
        Self {
            listen_urls: Vec::new(),
            listen_dns: Vec::new(),
            truncates_dns: false,
            keyspace: catalog::DEFAULT_KEYSPACE.to_owned(),
            limits: Limits::default(),
        }
    }
}

impl ConsulConfig {
    /// Whether the node takes part in service discovery.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.listen_urls.is_empty() || !self.listen_dns.is_empty()
    }
}

/// The frontend. All its tasks share this value.
pub struct Consul {
    api: Rc<Api>,
    config: ConsulConfig,
    metrics: Metrics,
    drain: Drain,
    datacenters: Datacenters,
    answers: Answers,
    checks: Checks,
    tokens: Tokens,
}

impl Consul {
    /// Starts the frontend on the local runtime of the thread of `api`. It runs until that runtime ends.
    pub fn start(api: Rc<Api>, config: ConsulConfig, metrics: Metrics, drain: Drain) -> Rc<Self> {
        let urls: Vec<_> = config.listen_urls.iter().map(Url::to_string).collect();
        tracing::info!(urls = urls.join(","), dns = ?config.listen_dns, keyspace = config.keyspace,
            "serving the clients of Consul. DNS only has the keyspaces with --publish-dns");
        let consul = Rc::new(Self {
            datacenters: Datacenters::default(),
            checks: Checks::new(config.limits),
            answers: Answers::new(config.limits.answer_cache_bytes),
            tokens: Tokens::new(config.limits.token_cache_bytes),
            api,
            config,
            metrics,
            drain,
        });
        tokio::task::spawn_local(Datacenters::maintain(Rc::clone(&consul)));
        consul
    }

    /// The handle of the catalog.
    fn node(&self) -> &node::Handle {
        &self.api.keyspaces.catalog().node
    }

    /// Waits until the node stops serving clients.
    async fn draining(&self) {
        // An error means that the server was dropped.
        drop(self.drain.clone().wait_for(|drain| *drain).await);
    }
}
