//! Connections between members: two to each peer for messages, one for each snapshot, and one for each client whose
//! calls a frontend forwards.
//!
//! A member connects to the advertised URLs of its peers. It sends on the connections that it has opened, and receives
//! on those that it has accepted. So a proxy in front of a member can observe and delay everything that the member
//! receives, and tests can interrupt a link in one direction.
//!
//! Consensus tolerates message loss, so the transport never retries. If a peer is unreachable, the transport returns
//! its queued frames to the core ([`Inbound::unreachable`]). Queues are bounded ([`OUTBOUND_FRAMES_MAX`],
//! [`OUTBOUND_BYTES_MAX`]). If a queue is full, new frames are dropped.
//!
//! Connections whose peers are not identified yet are limited in number (`lobby`), time and size.
//!
//! With TLS, a member must present a certificate that is valid for one of its peer URLs ([`Links`]).
//!
//! *Caveat*: Without TLS, anyone who can reach a peer port can act as a member. Then peer ports must be in a private
//! network.

mod addresses;
pub(crate) mod bootstrap;
pub(crate) mod frame;
pub(crate) mod hello;
mod inbound;
mod incarnations;
mod lobby;
mod outbound;
mod ping;
mod silence;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use control::bootstrap::MemberState;
use net::tls::{Acceptor, Connector, TlsError};
use net::{Reserved, Stream, Url};
use prometheus_client::metrics::counter::Counter;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use self::addresses::Addresses;
pub(crate) use self::incarnations::FILE as INCARNATIONS_FILE;
use self::incarnations::Incarnations;
use crate::core::{FrameOut, Lane};
use crate::metrics::Sent;
use crate::{NodeId, descriptors};

/// The maximum number of frames in one queue of a peer.
pub(crate) const OUTBOUND_FRAMES_MAX: usize = 4096;

/// The maximum size of these frames. Consensus sends dropped entries again when the peer reports what it has.
pub(crate) const OUTBOUND_BYTES_MAX: usize = 64 << 20;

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

    /// The `witness` has refused a `member`, because it has known it with another data directory.
    fn lost_data(&self, member: NodeId, witness: NodeId);

    /// The counter for the bytes of frames from `peer`.
    fn received_bytes(&self, peer: NodeId) -> Counter;

    /// A connection was closed, because too many peers were not identified yet.
    fn handshake_dropped(&self);

    /// The member list, for a new member. Returns `None` until this member has applied all entries that it knew to be
    /// committed when it started.
    fn describe(&self) -> Option<Vec<hello::DescribedMember>>;

    /// Whether `node` was removed from the cluster.
    fn was_removed(&self, node: NodeId) -> bool;

    /// Receives a snapshot from a peer on this connection.
    fn snapshot(&self, from: NodeId, stream: Stream);

    /// Adds a node to the cluster.
    fn join(
        &self,
        change: catalog::NodeChange,
    ) -> oneshot::Receiver<Result<etcd::Response, etcd::Error>>;

    /// Answers an applicant that knows the secret of the node set.
    fn admit(
        &self,
        question: bootstrap::Question,
    ) -> Pin<Box<dyn Future<Output = MemberState> + Send>>;

    /// Reserves a place for a connection in the queue of the frontend. `None` if the frontend cannot take one.
    fn frontend(&self) -> Option<mpsc::OwnedPermit<Stream>>;
}

/// The identity that this process presents to its peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster_id: u64,
    pub(crate) node: NodeId,
    /// A random number that the process chooses when it starts.
    pub(crate) instance: u64,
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
    addresses: Addresses,
    /// See [`Config::peer_handshakes_max`](crate::Config).
    handshakes_max: usize,
    /// For each peer whose link is broken, the node that relays its connections.
    relays: Mutex<BTreeMap<NodeId, NodeId>>,
    /// Empty while a new node has no identity.
    incarnations: OnceLock<Arc<Incarnations>>,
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
            addresses: Addresses::default(),
            handshakes_max: config.peer_handshakes_max,
            relays: Mutex::default(),
            incarnations: OnceLock::new(),
        })
    }

    /// Opens the incarnations in the data directory of `node`. `random` becomes its own one if the directory is new.
    pub(crate) fn remember_peers(
        &self,
        data_dir: &std::path::Path,
        node: NodeId,
        random: u64,
    ) -> io::Result<()> {
        let opened = Arc::new(Incarnations::open(data_dir, node, random)?);
        self.incarnations.set(opened).map_err(|_| io::Error::other("the node has started before"))
    }

    fn own_incarnation(&self) -> u64 {
        self.incarnations.get().map_or(0, |all| all.own())
    }

    /// Why a peer is refused, if it had another data directory before.
    async fn wrong_incarnation(&self, peer: NodeId, incarnation: u64) -> Option<String> {
        let all = Arc::clone(self.incarnations.get()?);
        let is_member = self.addresses.listed(peer).is_some();
        let admitted = tokio::task::spawn_blocking(move || all.admit(peer, incarnation, is_member));
        admitted.await.unwrap_or_else(|error| Err(error.to_string())).err()
    }

    pub(crate) fn set_relays(&self, nodes: &[placement::Node]) {
        let relayed = nodes.iter().filter(|node| node.relay != 0);
        let relays = relayed.map(|node| (NodeId(node.id), NodeId(node.relay))).collect();
        *self.relays.lock().unwrap_or_else(PoisonError::into_inner) = relays;
    }

    /// Opens a connection for a snapshot or for calls, through the relay if the link is broken.
    async fn dial(
        &self,
        identity: Identity,
        to: NodeId,
        purpose: hello::Purpose,
    ) -> Result<(Stream, hello::Welcome), hello::HelloError> {
        let relay = self.relays.lock().unwrap_or_else(PoisonError::into_inner).get(&to).copied();
        let (first, pass_to) = relay.map_or((to, 0), |relay| (relay, to.0));
        let hello = hello::Hello { pass_to, ..identity.hello(first, purpose, self) };
        outbound::dial_for_welcome(self, &self.addresses.of(first), &hello).await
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
    links: Arc<Links>,
    identity: Identity,
    runtime: Handle,
    door: Arc<inbound::Door>,
    inbound: Arc<dyn Inbound>,
    sent: Sent,
    peers: RwLock<BTreeMap<NodeId, outbound::Peer>>,
}

impl Transport {
    /// Starts to accept connections. [`Transport::set_peers`] opens connections to peers.
    pub(crate) fn start(
        identity: Identity,
        links: Arc<Links>,
        ports: Vec<Port>,
        inbound: Arc<dyn Inbound>,
        runtime: Handle,
        sent: Sent,
    ) -> io::Result<Arc<Transport>> {
        let door = inbound::Door::new(identity, Arc::clone(&links), Arc::clone(&inbound));
        let door = Arc::new(door);
        for Port { reserved, tls } in ports {
            reserved.listen()?;
            let _entered = runtime.enter();
            runtime.spawn(Arc::clone(&door).listen(reserved.open()?, tls));
        }
        let peers = RwLock::new(BTreeMap::new());
        Ok(Arc::new(Transport { links, identity, runtime, door, inbound, sent, peers }))
    }

    /// Sets the URLs of the peers. Open connections continue if the URLs have changed. Soon closes all connections with
    /// members that are no longer in the list.
    pub(crate) fn set_peers(self: &Arc<Self>, peers: &BTreeMap<NodeId, Vec<Url>>) {
        self.links.addresses.set(peers);
        let mut current = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        for &id in current.keys().filter(|id| !peers.contains_key(id)) {
            self.runtime.spawn(Arc::clone(self).part_from(id));
        }
        for &id in peers.keys() {
            if id != self.identity.node && !current.contains_key(&id) {
                let peer = outbound::Peer::spawn(
                    &self.runtime,
                    (self.identity, Arc::clone(&self.links)),
                    id,
                    Arc::clone(&self.inbound),
                    self.sent.clone(),
                );
                current.insert(id, peer);
            }
        }
    }

    /// Closes the connections with a removed member after [`FAREWELL`]. If it still runs then, it tries to connect
    /// again, and is informed about its removal.
    async fn part_from(self: Arc<Self>, id: NodeId) {
        tokio::time::sleep(FAREWELL).await;
        self.peers.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
        self.door.disconnect(id);
        self.inbound.unreachable(id, Lane::Bulk, Vec::new());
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
                    let _ = task.await;
                }
            };
            let _ = tokio::time::timeout(CLOSE_MAX, all).await;
        });
    }

    /// Opens a new connection to `to` for a snapshot.
    pub(crate) async fn dial_snapshot(&self, to: NodeId) -> Result<Stream, hello::HelloError> {
        Ok(self.links.dial(self.identity, to, hello::Purpose::Snapshot).await?.0)
    }
}

impl Identity {
    fn hello(&self, to: NodeId, purpose: hello::Purpose, links: &Links) -> hello::Hello {
        hello::Hello {
            cluster_id: self.cluster_id,
            from: self.node.0,
            to: to.0,
            purpose: purpose as i32,
            version: hello::PROTOCOL_VERSION,
            instance: self.instance,
            incarnation: links.own_incarnation(),
            wants_answers: false,
            peer_urls: links.own_urls.clone(),
            ..hello::Hello::default()
        }
    }
}

/// Requests the cluster id and the member list from the first member that responds.
pub(crate) async fn describe(
    links: &Links,
    urls: &[Url],
) -> Result<(u64, Vec<hello::DescribedMember>), hello::HelloError> {
    let hello = hello::Hello {
        purpose: hello::Purpose::Describe as i32,
        version: hello::PROTOCOL_VERSION,
        peer_urls: links.own_urls.clone(),
        ..Default::default()
    };
    let (_, welcome) = outbound::dial_for_welcome(links, urls, &hello).await?;
    Ok((welcome.cluster_id, welcome.members))
}

/// Asks the first member that responds to add this node. Returns whether it has done so.
pub(crate) async fn join(
    links: &Links,
    urls: &[Url],
    token: &str,
) -> Result<bool, hello::HelloError> {
    let joiner = Identity { cluster_id: 0, node: NodeId(0), instance: 0 };
    let hello = joiner.hello(NodeId(0), hello::Purpose::Join, links);
    let hello = hello::Hello { token: token.to_owned(), ..hello };
    Ok(outbound::dial_for_welcome(links, urls, &hello).await?.1.is_done)
}

/// Opens a connection to the frontend of another member.
pub(crate) async fn dial_frontend(
    links: &Links,
    identity: Identity,
    to: NodeId,
) -> io::Result<Stream> {
    match links.dial(identity, to, hello::Purpose::Calls).await.map_err(io::Error::other)? {
        (stream, welcome) if welcome.is_done => Ok(stream),
        _ => Err(io::Error::other("it does not serve clients yet")),
    }
}

/// Whether the connection of an unknown node leaves enough descriptors. Logs it if not.
fn leaves_descriptors(stream: &Stream) -> bool {
    let has_room = net::descriptor_of(stream) < descriptors::client_descriptors_max();
    if !has_room {
        tracing::warn!("refused a connection, because too many files are open: raise `ulimit -n`");
    }
    has_room
}

/// Reserves all addresses of `urls`. The sockets do not listen yet, so peers are refused until the member can answer
/// them.
///
/// # Errors
/// Returns a message for the operator if an address cannot be used.
pub(crate) fn bind(urls: &[String]) -> Result<Vec<Port>, String> {
    let mut ports = Vec::new();
    for url in urls {
        let parsed: Url = url.parse().map_err(|error| format!("{error}"))?;
        let reserved =
            Reserved::all(&parsed).map_err(|error| format!("cannot listen on {url}: {error}"))?;
        ports.extend(reserved.into_iter().map(|reserved| Port { reserved, tls: parsed.tls }));
    }
    Ok(ports)
}
