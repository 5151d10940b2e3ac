//! Lets a call that gives a keyspace a port wait until the nodes listen on it.
//!
//! The server opens the ports that it finds in the catalog, and publishes the result in [`Ports`]. The call asks each running node,
//! and the node answers when it has tried the port.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use api::{Api, Call, Context, Failure};
use keyspace::{Code, Error};
use node::Handle;
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;
use tokio::sync::{Notify, watch};

use crate::peer;

/// How long a node may take to receive the change of the catalog.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// While a call waits, the server compares its ports with the catalog this often.
const ASK_INTERVAL: Duration = Duration::from_millis(10);

/// For each port with the name of its keyspace: whether the node listens, or why it cannot.
pub type PortStates = BTreeMap<(u16, String), Result<(), String>>;

/// The ports of keyspaces on this node.
#[derive(Default)]
pub struct Ports {
    states: watch::Sender<PortStates>,
    asked: Notify,
}

impl Ports {
    /// Replaces the states of all ports.
    pub fn publish(&self, states: PortStates) {
        self.states.send_replace(states);
    }

    /// Waits until a call asks for a port that the server has not tried to open yet.
    pub async fn asked(&self) {
        self.asked.notified().await;
    }

    async fn tried(&self, key: &(u16, String)) -> Result<(), String> {
        let mut states = self.states.subscribe();
        loop {
            if let Some(state) = states.borrow_and_update().get(key) {
                return state.clone();
            }
            self.asked.notify_one();
            let _or_asks_again = tokio::time::timeout(ASK_INTERVAL, states.changed()).await;
        }
    }
}

/// Peer.PeerPort
pub(crate) async fn report(
    ports: &Ports,
    context: Rc<Context>,
    peer_pb::PeerPortRequest { keyspace, port }: peer_pb::PeerPortRequest,
) -> Result<pb::Done, Failure> {
    peer::node_of(&context)?;
    let key = (u16::try_from(port).unwrap_or(0), keyspace);
    match tokio::time::timeout(OPEN_TIMEOUT, ports.tried(&key)).await {
        Ok(Ok(())) => Ok(pb::Done {}),
        Ok(Err(reason)) => Err(Failure::new(Code::FailedPrecondition, reason)),
        Err(_) => Err(Error::TimeoutWaitAppliedIndex.into()),
    }
}

/// Waits until all running nodes have tried the port of a keyspace, unless it is 0.
///
/// # Errors
/// If no node listens. One is enough, because nodes on the same host cannot all bind the port. The others only report a problem.
pub(crate) async fn wait_until_open(
    api: &Rc<Api>,
    handle: &Handle,
    keyspace: &str,
    port: u32,
) -> Result<(), Failure> {
    if port == 0 {
        return Ok(());
    }
    let request = peer_pb::PeerPortRequest { keyspace: keyspace.to_owned(), port };
    let nodes = handle.nodes();
    let running = nodes.iter().filter(|node| node.is_up() || node.id == handle.member_id());
    let requests = running.map(|node| (node.id, request.clone()));
    let mut results: BTreeMap<_, Result<pb::Done, _>> =
        peer::ask(api, (Call::PeerPort, 2 * OPEN_TIMEOUT), requests).await;
    if results.values().any(Result::is_ok) {
        return Ok(());
    }
    let reason =
        results.remove(&handle.member_id()).and_then(Result::err).map(|failure| failure.message);
    let text = format!(
        "quorate: keyspace {keyspace} has the port {port} now, but no node listens on it: {}. Free the port, or choose another one with \
         `quorate keyspace update {keyspace} --port N`",
        reason.unwrap_or_default()
    );
    Err(Failure::new(Code::FailedPrecondition, text))
}
