//! The connections on which a frontend sends the calls of one client to other nodes.
//!
//! Each client has connections of its own. So the other node knows its certificate and its address, counts its memory
//! separately, and a client that does not read blocks no other one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use api::budget::Charge;
use api::{Backend, Client};
use bytes::{Bytes, BytesMut};
use etcd::Error;
use h2::client::SendRequest;
use node::Handle;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use crate::frontend::{Frontend, Purpose};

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
pub(crate) struct Tunnels<B> {
    frontend: Weak<Frontend<B>>,
    by_node: RefCell<BTreeMap<u64, Tunnel>>,
}

impl<B: Backend> Tunnels<B> {
    pub(crate) fn new(frontend: Weak<Frontend<B>>) -> Self {
        Self { frontend, by_node: RefCell::default() }
    }

    /// Returns the connection of the client to a node, and opens it if necessary.
    pub(super) async fn to_node(
        &self,
        client: &Client,
        node: u64,
    ) -> Result<SendRequest<Bytes>, String> {
        let tunnel = Rc::clone(self.by_node.borrow_mut().entry(node).or_default());
        let mut tunnel = tunnel.lock().await;
        if let Some(open) = tunnel.clone()
            && let Ok(ready) = open.ready().await
        {
            return Ok(ready);
        }
        let frontend = self.frontend.upgrade().ok_or_else(|| Error::Stopped.to_string())?;
        let own = frontend.api.keyspaces.catalog().backend.node().cloned();
        let own = own.ok_or_else(|| Error::NotCapable.to_string())?;
        let charge = client.account.charge(CONNECTION_BYTES);
        let opened = if node == own.member_id() {
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            let client = Rc::new(frontend.api.forwarded_client(client.describe()));
            spawn_local(frontend.serve_http2(far, BytesMut::new(), client, Purpose::Grpc));
            handshake(near, own, node, charge).await
        } else {
            let stream = tokio::select! {
                stream = own.connect(node, client.describe()) => stream.map_err(|error| error.to_string())?,
                () = until_down(&own, node) => return Err("it cannot be reached".to_owned()),
            };
            handshake(stream, own, node, charge).await
        };
        Ok(tunnel.insert(opened.map_err(|error| error.to_string())?).clone())
    }
}

async fn handshake(
    io: impl AsyncRead + AsyncWrite + Unpin + 'static,
    own: Handle,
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
            () = until_down(&own, node) => {}
        }
    });
    sender.ready().await
}

/// A machine that has failed does not close its connections.
async fn until_down(own: &Handle, id: u64) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !own.nodes().iter().any(|node| node.id == id && node.is_up()) {
            return;
        }
    }
}
