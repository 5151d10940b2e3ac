//! Connections between members: two to each peer for messages, one for each snapshot, and one for each client whose
//! calls a frontend forwards.
//!
//! A member connects to the listed URLs of its peers. It sends on the connections that it has opened, and receives
//! on those that it has accepted. So a proxy in front of a member can observe and delay everything that the member
//! receives, and tests can interrupt a link in one direction.
//!
//! Consensus tolerates message loss, so the transport never retries. If a peer is unreachable, the transport returns
//! its queued frames to the core ([`Inbound::unreachable`]). Queues are bounded ([`OUTBOUND_FRAMES_MAX`],
//! [`OUTBOUND_BYTES_MAX`](node_core::wire::OUTBOUND_BYTES_MAX)). If a queue is full, new frames are dropped.
//!
//! Connections whose peers are not identified yet are limited in number (`pending_handshakes`), time and size.
//!
//! A member accepts only the process that it has itself reached at a listed URL ([`control::Identities`]).
//!
//! With TLS, a member must present a certificate that is valid for one of its peer URLs ([`Links`]).
//!
//! *Caveat*: Without TLS, anyone who can reach a peer port can act as a member. Then peer ports must be in a private
//! network.

pub(crate) mod bootstrap;
pub(crate) mod frame;
pub(crate) mod hello;
mod inbound;
mod incarnations;
mod member;
mod outbound;
mod pending_handshakes;
mod ping;
mod silence;
mod verifier;

pub(crate) use incarnations::has_met_peer;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catalog::PeerAddress;
use cluster_version::ClusterVersion;
use control::Objection;
use control::bootstrap::MemberState;
use net::tls::{Acceptor, Connector, TlsError};
use net::{Reserved, Stream, Url, UrlError};
use node_core::{FrameOut, Lane};
use prometheus_client::metrics::counter::Counter;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::member::Member;
pub(crate) use self::verifier::Verifier;
use crate::metrics::Sent;
use crate::{NodeId, StartError};

/// The maximum number of frames in one queue of a peer.
pub(crate) const OUTBOUND_FRAMES_MAX: usize = 4096;

/// The interval at which an idle connection sends an empty frame. Each node has two connections to each other one.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// A connection is closed if nothing arrives for this duration. The peer's machine may have failed, and its next
/// process must be able to connect. This is longer than requests wait by default, so a pause of the peer fails none early.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(8);

/// How long the connections with a removed member stay open. The member must still receive the commit index that
/// includes its removal, and the responses to its requests.
pub(crate) const FAREWELL: Duration = Duration::from_secs(2);

/// How long a member that stops may take to send its last frames.
const CLOSE_MAX: Duration = Duration::from_secs(1);

/// The transfer of a snapshot fails if it makes no progress for this duration.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(30);

/// Receives the data of peers. Its methods are called on the peer runtime and must not block.
pub(crate) trait Inbound: Send + Sync + 'static {
    /// Processes a frame. If the queue of the core is full, returns the frame as an error. Then the transport waits and
    /// tries again, so that TCP slows down the sender.
    fn deliver(&self, from: NodeId, payload: Bytes) -> Result<(), Bytes>;

    /// `peer` could not be reached, or its connection was lost, and with it possibly some frames. The frames in
    /// `undelivered` were never sent.
    fn unreachable(&self, peer: NodeId, lane: Lane, undelivered: Vec<Bytes>);

    /// According to `peer`, this member was removed from the cluster.
    fn removed(&self, peer: NodeId);

    /// According to a peer, the disk of this member was rolled back.
    fn rolled_back(&self);

    /// The `witness` has refused a process of a listed `member`.
    fn objected(&self, member: NodeId, witness: NodeId, why: Objection);

    /// The counter for the bytes of frames from `peer`.
    fn received_bytes(&self, peer: NodeId) -> Counter;

    /// A connection was closed, because too many peers were not identified yet.
    fn handshake_dropped(&self);

    /// The member list, for a new member. Returns `None` until this member has applied all entries that it knew to be
    /// committed when it started.
    fn describe(&self) -> Option<Vec<hello::DescribedMember>>;

    /// The cluster version that the release of each peer must support.
    fn needed_version(&self) -> ClusterVersion;

    /// Whether this member knows a leader of the catalog.
    fn has_leader(&self) -> bool;

    /// Whether `node` was removed from the cluster.
    fn was_removed(&self, node: NodeId) -> bool;

    /// Receives a snapshot from a peer on this connection.
    fn snapshot(&self, from: NodeId, stream: Stream);

    /// Adds a node to the cluster.
    fn join(
        &self,
        change: catalog::NodeChange,
    ) -> oneshot::Receiver<Result<keyspace::Response, keyspace::Error>>;

    /// Answers a joining node that knows the secret of the node set.
    fn admit(
        &self,
        question: bootstrap::Question,
    ) -> Pin<Box<dyn Future<Output = MemberState> + Send>>;

    /// Reserves a place for a connection in the queue of the frontend. `None` if the frontend cannot take one.
    fn frontend(&self) -> Option<mpsc::OwnedPermit<Stream>>;
}

/// How this member opens and accepts connections with peers.
#[derive(Debug)]
pub(crate) struct Links {
    connector: Connector,
    /// Required for URLs that use TLS.
    acceptor: Option<Acceptor>,
    /// Whether a certificate must be valid for a peer URL of the member that presents it.
    checks_hosts: bool,
    /// The URLs at which this member accepts peers.
    own_urls: Vec<String>,
    /// The secret of its node set.
    set_key: Option<ring::hmac::Key>,
    /// See [`Config::peer_handshakes_max`](crate::Config).
    handshakes_max: usize,
    /// For each peer whose link is broken, the node that relays its connections.
    relays: Mutex<BTreeMap<NodeId, NodeId>>,
}

impl Links {
    /// Reads the certificates.
    pub(crate) fn new(config: &crate::Config) -> Result<Self, TlsError> {
        let (connector, acceptor) = match &config.peer_tls {
            None => (Connector::without_tls(), None),
            Some(tls) => (Connector::new(tls)?, Some(Acceptor::new(tls)?)),
        };
        Ok(Self {
            connector,
            acceptor,
            checks_hosts: !config.peer_hosts_unchecked,
            own_urls: config.advertise_peer_urls.clone(),
            set_key: config.set.as_ref().map(|set| set.key.clone()),
            handshakes_max: config.peer_handshakes_max,
            relays: Mutex::default(),
        })
    }

    pub(crate) fn set_relays(&self, nodes: &[placement::Node]) {
        let relayed = nodes.iter().filter(|node| node.relay != 0);
        let relays = relayed.map(|node| (NodeId(node.id), NodeId(node.relay))).collect();
        *self.relays.lock().unwrap_or_else(PoisonError::into_inner) = relays;
    }

    /// The hello of a node that is no member yet.
    fn hello(&self, purpose: hello::Purpose) -> hello::Hello {
        hello::Hello {
            purpose: purpose.into(),
            oldest_version: cluster_version::supported().oldest.get(),
            newest_version: cluster_version::supported().newest.get(),
            peer_urls: self.own_urls.clone(),
            ..hello::Hello::default()
        }
    }

    /// Why the files for either direction cannot be used.
    pub(crate) fn tls_failures(&self) -> Vec<net::tls::ReloadFailure> {
        self.acceptor.iter().flat_map(Acceptor::failures).chain(self.connector.failures()).collect()
    }

    /// When the certificates for both directions expire.
    pub(crate) fn expiries(&self) -> Vec<net::tls::Expiry> {
        self.acceptor.iter().flat_map(Acceptor::expiries).chain(self.connector.expiries()).collect()
    }
}

/// An address on which this member accepts peers.
pub(crate) struct Port {
    reserved: Reserved,
    tls: bool,
}

/// Sends frames to peers. All threads share it.
pub(crate) struct Transport {
    own: Arc<Member>,
    runtime: Handle,
    began: Instant,
    inbound: Arc<dyn Inbound>,
    sent: Sent,
    peers: RwLock<BTreeMap<NodeId, outbound::Peer>>,
}

impl Transport {
    /// Starts to accept connections. [`Transport::set_peers`] opens connections to peers.
    pub(crate) fn start(
        own: Arc<Member>,
        ports: Vec<Port>,
        inbound: Arc<dyn Inbound>,
        runtime: Handle,
        sent: Sent,
    ) -> io::Result<Arc<Transport>> {
        let peers = RwLock::default();
        let transport =
            Arc::new(Transport { own, runtime, began: Instant::now(), inbound, sent, peers });
        let watching = Arc::clone(&transport);
        transport.runtime.spawn(async move {
            watching.own.verifier.rolled_back().await;
            watching.inbound.rolled_back();
        });
        let listener = Arc::new(inbound::PeerListener::new(Arc::clone(&transport)));
        for Port { reserved, tls } in ports {
            reserved.listen()?;
            let _entered = transport.runtime.enter();
            transport.runtime.spawn(Arc::clone(&listener).listen(reserved.open()?, tls));
        }
        Ok(transport)
    }

    /// Sets the addresses in the catalog. Open connections continue if they have changed. Soon closes all connections with
    /// members that are no longer in the list.
    pub(crate) fn set_peers(self: &Arc<Self>, list: Vec<PeerAddress>) {
        self.own.verifier.identities().store(list, |node| self.inbound.was_removed(node));
        self.handle_list_change();
    }

    fn handle_list_change(self: &Arc<Self>) {
        let mut current = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        let listed = self.own.verifier.identities().list();
        for &id in current.keys().filter(|id| !listed.contains_key(id)) {
            self.runtime.spawn(Arc::clone(self).part_from(id));
        }
        for id in listed.into_keys().filter(|&id| id != self.own.node) {
            current.entry(id).or_insert_with(|| outbound::Peer::spawn(self, id));
        }
    }

    /// Asks a peer for its list, if that is due.
    fn refresh_list(self: &Arc<Self>) {
        let next = self.own.verifier.identities().next_to_ask(self.began.elapsed(), self.own.node);
        let Some(peer) = next else { return };
        let transport = Arc::clone(self);
        self.runtime.spawn(async move {
            let mut list = transport.own.list_at(peer).await;
            list.retain(|address| !transport.inbound.was_removed(NodeId(address.node)));
            transport.own.verifier.identities().learn(list);
            transport.handle_list_change();
        });
    }

    /// Closes the connections with a removed member after [`FAREWELL`]. If it still runs then, it tries to connect
    /// again, and is informed about its removal.
    async fn part_from(self: Arc<Self>, id: NodeId) {
        tokio::time::sleep(FAREWELL).await;
        let mut current = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        if self.own.verifier.urls(id).is_none() {
            current.remove(&id);
            drop(current);
            self.own.verifier.revoke(|all| all.forget(id));
            self.inbound.unreachable(id, Lane::Bulk, Vec::new());
        }
    }

    /// The log is durable up to this position. The caller sends the frames that have waited for it afterwards.
    pub(crate) fn set_synced(&self, position: u64) {
        self.own.verifier.synced.store(position, Ordering::Release);
    }

    /// Refuses a peer that has lost acknowledged entries.
    pub(crate) fn lacks_entries(&self, peer: NodeId) {
        self.own.verifier.revoke(|all| all.lacks_entries(peer));
    }

    /// Sends or queues a frame, without blocking. Returns false if the frame was dropped, because the peer is unknown or its queue is full.
    pub(crate) fn send(&self, frame: FrameOut) -> bool {
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        peers.get(&frame.to).is_some_and(|peer| peer.send(frame.lane, frame.bytes))
    }

    /// Sends the queued frames and closes all connections to peers. Blocks for at most [`CLOSE_MAX`].
    pub(crate) fn close(&self) {
        let peers =
            std::mem::take(&mut *self.peers.write().unwrap_or_else(PoisonError::into_inner));
        let tasks: Vec<_> = peers.into_values().flat_map(outbound::Peer::close).collect();
        self.runtime.block_on(async {
            let all = async {
                for task in tasks {
                    let _ended_in_any_way = task.await;
                }
            };
            let _ended_or_timed_out = tokio::time::timeout(CLOSE_MAX, all).await;
        });
    }

    /// Opens a new connection to `to` for a snapshot.
    pub(crate) async fn dial_snapshot(&self, to: NodeId) -> Result<Stream, hello::HelloError> {
        Ok(self.own.dial_on_any_way(to, hello::Purpose::Snapshot).await?.0)
    }
}

/// Requests the cluster id and the member list from the first member that responds.
pub(crate) async fn describe(
    links: &Links,
    urls: &[Url],
) -> Result<Description, hello::HelloError> {
    let hello = links.hello(hello::Purpose::Describe);
    let (_, welcome) = outbound::dial_for_welcome(links, urls, &hello).await?;
    let hello::Welcome { cluster_id, members, cluster_version, has_leader, .. } = welcome;
    Ok(Description {
        cluster_id,
        members,
        version: ClusterVersion::new(cluster_version),
        has_leader,
    })
}

/// What a member tells a new one.
pub(crate) struct Description {
    pub(crate) cluster_id: u64,
    pub(crate) members: Vec<hello::DescribedMember>,
    /// The version for the data directory of the new member.
    pub(crate) version: ClusterVersion,
    /// `None` if the release of the member does not tell.
    pub(crate) has_leader: Option<bool>,
}

/// Asks the first member that responds to add this node. Returns whether it has done so.
pub(crate) async fn join(
    links: &Links,
    urls: &[Url],
    token: &str,
) -> Result<bool, hello::HelloError> {
    let hello = hello::Hello { token: token.to_owned(), ..links.hello(hello::Purpose::Join) };
    Ok(outbound::dial_for_welcome(links, urls, &hello).await?.1.is_done)
}

/// Reserves all addresses of `urls`. The sockets do not listen yet, so peers are refused until the member can answer
/// them.
///
/// # Errors
/// If a URL is invalid, or its address cannot be used.
pub(crate) fn bind(urls: &[String]) -> Result<Vec<Port>, StartError> {
    let mut ports = Vec::new();
    for url in urls {
        let parsed: Url =
            url.parse().map_err(|error: UrlError| StartError::Config(error.to_string()))?;
        let reserved = Reserved::all(&parsed)
            .map_err(|source| StartError::Listen { url: url.clone(), source })?;
        ports.extend(reserved.into_iter().map(|reserved| Port { reserved, tls: parsed.tls }));
    }
    Ok(ports)
}

/// Parses the URLs of peers, and skips invalid ones.
pub(crate) fn parse_urls(urls: &[String]) -> Vec<net::Url> {
    urls.iter().filter_map(|url| url.parse().ok()).collect()
}
