//! A proxy before each member of a source, which holds the next request that raises or lifts the alarm CORRUPT.
//!
//! A freeze lasts for milliseconds, so a fault at a random time would rarely hit it. The held request still arrives if its sender
//! has died meanwhile, like a packet that the network has delayed.
//!
//! Caveat: the proxy looks for the bytes of the request, so the source must not use TLS. Later bytes of that connection wait, too.

use std::time::Duration;

use anyhow::{Context, Result};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::RUNTIME;
use crate::ports;
use crate::server::wait_for;
use crate::shell::TIMEOUT;

/// How long the source has for a released request. The bytes after it may cancel it.
const HEAD_START: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct State {
    /// The kind of the next request to hold.
    wanted: Option<AlarmAction>,
    held: Option<pb::AlarmRequest>,
}

/// The proxies. They stop when this value is dropped.
#[derive(Debug)]
pub struct Trap {
    urls: Vec<String>,
    state: watch::Sender<State>,
    listeners: JoinSet<()>,
}

impl Trap {
    pub(super) fn start(members: &[String]) -> Result<Self> {
        let mut trap =
            Self { urls: Vec::new(), state: watch::Sender::default(), listeners: JoinSet::new() };
        for member in members {
            let address = format!("127.0.0.1:{}", ports::free()?);
            let listener = RUNTIME.block_on(TcpListener::bind(&address))?;
            trap.listeners
                .spawn_on(listen(listener, member.clone(), trap.state.clone()), RUNTIME.handle());
            trap.urls.push(format!("http://{address}"));
        }
        Ok(trap)
    }

    pub(super) fn urls(&self) -> String {
        self.urls.join(",")
    }

    /// Holds the next request of this kind.
    pub fn set(&self, action: AlarmAction) {
        self.state.send_modify(|state| state.wanted = Some(action));
    }

    /// Waits until a request is held, and returns the member id of its alarm.
    pub fn wait(&self) -> Result<u64> {
        Ok(wait_for("a request for an alarm", TIMEOUT, || self.state.borrow().held)?.member_id)
    }

    /// Passes the held request to the source.
    pub fn release(&self) {
        self.state.send_modify(|state| state.held = None);
    }
}

async fn listen(listener: TcpListener, member: String, state: watch::Sender<State>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(forward(client, member.clone(), state.clone()));
    }
}

async fn forward(mut client: TcpStream, member: String, state: watch::Sender<State>) -> Result<()> {
    let mut server = TcpStream::connect(member).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            let was_held = hold(&buffer[..length], &state).await?;
            to_server.write_all(&buffer[..length]).await?;
            if was_held {
                tokio::time::sleep(HEAD_START).await;
            }
        }
        to_server.shutdown().await.context("the member is gone")
    };
    let responses = async {
        let _either_may_be_gone = tokio::io::copy(&mut from_server, &mut to_client).await;
        to_client.shutdown().await
    };
    tokio::join!(requests, responses).0
}

/// If the bytes contain the wanted request, waits for its release and returns true.
async fn hold(bytes: &[u8], state: &watch::Sender<State>) -> Result<bool> {
    let Some(request) = (0..bytes.len()).find_map(|start| alarm_request(&bytes[start..])) else {
        return Ok(false);
    };
    let is_held = state.send_if_modified(|state| {
        let is_wanted = state.wanted == Some(request.action());
        if is_wanted {
            *state = State { wanted: None, held: Some(request) };
        }
        is_wanted
    });
    if is_held {
        state.subscribe().wait_for(|state| state.held != Some(request)).await?;
    }
    Ok(is_held)
}

/// Decodes a gRPC message at the beginning of the bytes, if it concerns the alarm CORRUPT.
fn alarm_request(bytes: &[u8]) -> Option<pb::AlarmRequest> {
    let [0, 0, 0, 0, length, rest @ ..] = bytes else { return None };
    let request = pb::AlarmRequest::decode(rest.get(..usize::from(*length))?).ok()?;
    (request.alarm() == pb::AlarmType::Corrupt).then_some(request)
}
