//! The connections on which a frontend sends the calls of one client to other nodes.
//!
//! Each client has connections of its own. So the other node knows its certificate and its address, counts its memory
//! separately, and a client that does not read blocks no other one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use etcd::{Error, Identity, Proof};
use h2::client::SendRequest;
use net::Remote;
use node::{ForwardedClient, Handle};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use crate::backend::Backend;
use crate::budget::{Budget, Charge};
use crate::frontend::{Client, Frontend, Purpose};
use crate::reuse::Age;

/// The flow-control windows of one call and of all calls. The frontend takes data out of them at once, and counts it.
const WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// The memory of a connection.
const CONNECTION_BYTES: usize = 128 << 10;

/// The size of the buffer of a connection within this process.
const PIPE_BYTES: usize = 64 << 10;

/// How often a connection checks whether its node can still be reached.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A connection, if it is open. Calls wait for the lock while another call opens it.
type Tunnel = Rc<Mutex<Option<SendRequest<Bytes>>>>;

/// The connections of one client, by node. They are closed together with the client's connection.
#[derive(Default)]
pub(crate) struct Tunnels(RefCell<BTreeMap<u64, Tunnel>>);

impl Client {
    /// A client of another node, or that node itself.
    pub(crate) fn of_peer(budget: &Arc<Budget>, described: ForwardedClient) -> Self {
        let peer = described.address.parse().map_or(Remote::Unix, Remote::Tcp);
        let identity = |name| Arc::new(Identity { name, proof: Proof::Certificate });
        let (certificate, is_member) = (described.user.map(identity), described.is_member);
        Self {
            certificate,
            is_member,
            age: Rc::new(Age::new(described.next_keyspace_id)),
            ..Self::new(peer, Purpose::Forwarded, described.tls, budget.open(peer))
        }
    }

    fn describe(&self) -> ForwardedClient {
        let address = match self.peer {
            Remote::Tcp(address) => address.to_string(),
            Remote::Unix => String::new(),
        };
        let user = self.certificate.as_ref().map(|identity| identity.name.clone());
        let next_keyspace_id = self.age.next_keyspace_id;
        ForwardedClient {
            address,
            tls: self.tls,
            user,
            is_member: self.is_member,
            next_keyspace_id,
        }
    }
}

/// Returns the connection of a client to a node, and opens it if necessary.
pub(super) async fn to_node<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    client: &Client,
    node: u64,
) -> Result<SendRequest<Bytes>, String> {
    let tunnel = Rc::clone(client.tunnels.0.borrow_mut().entry(node).or_default());
    let mut tunnel = tunnel.lock().await;
    if let Some(open) = tunnel.clone()
        && let Ok(ready) = open.ready().await
    {
        return Ok(ready);
    }
    let member = frontend.keyspaces.default().backend.member().cloned();
    let member = member.ok_or_else(|| Error::NotCapable.to_string())?;
    let charge = client.account.charge(CONNECTION_BYTES);
    let opened = if node == member.member_id() {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let client = Rc::new(Client::of_peer(&frontend.budget, client.describe()));
        spawn_local(Rc::clone(frontend).serve_http2(far, BytesMut::new(), client));
        handshake(near, member, node, charge).await
    } else {
        let stream = tokio::select! {
            stream = member.connect(node, client.describe()) => stream.map_err(|error| error.to_string())?,
            () = until_down(&member, node) => return Err("it cannot be reached".to_owned()),
        };
        handshake(stream, member, node, charge).await
    };
    Ok(tunnel.insert(opened.map_err(|error| error.to_string())?).clone())
}

async fn handshake(
    io: impl AsyncRead + AsyncWrite + Unpin + 'static,
    member: Handle,
    node: u64,
    charge: Charge,
) -> Result<SendRequest<Bytes>, h2::Error> {
    let mut settings = h2::client::Builder::new();
    settings
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (sender, connection) = settings.handshake(io).await?;
    spawn_local(async move {
        let _charge = charge;
        tokio::select! {
            _ = connection => {}
            () = until_down(&member, node) => {}
        }
    });
    sender.ready().await
}

/// A machine that has failed does not close its connections.
async fn until_down(member: &Handle, id: u64) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !member.nodes().iter().any(|node| node.id == id && node.is_up()) {
            return;
        }
    }
}
