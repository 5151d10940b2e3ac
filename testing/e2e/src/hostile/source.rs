//! A source that the hostile tenant runs. It passes calls on to a real store, until a keyspace follows it. Then it answers one method with
//! millions of empty items.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use prost::Message as _;
use proto::etcdserverpb::WatchResponse;
use proto::method;
use proto::mvccpb::{Event, KeyValue};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::PASSWORD;
use crate::rpc::{Client, RpcError};

/// The list that a source fills.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flood {
    /// The events of a watch.
    Events,
    /// The ids of leases.
    Leases,
    /// The alarms.
    Alarms,
    /// The keys of a read.
    Keys,
    /// The events of a watch. The response lacks its last byte, and many keyspaces follow the source.
    UnfinishedEvents,
    /// The same with the ids of leases.
    UnfinishedLeases,
    /// The same with a short response, which has the first fragment of a revision.
    UnfinishedRevision,
}

impl Flood {
    pub(super) const ALL: &[Self] = &[
        Self::Events,
        Self::Leases,
        Self::Alarms,
        Self::Keys,
        Self::UnfinishedEvents,
        Self::UnfinishedLeases,
        Self::UnfinishedRevision,
    ];

    pub(super) fn is_unfinished(self) -> bool {
        matches!(self, Self::UnfinishedEvents | Self::UnfinishedLeases | Self::UnfinishedRevision)
    }

    /// What the source sends.
    fn bytes(self) -> Result<Bytes> {
        if self == Self::UnfinishedRevision {
            // The real store is at revision 2.
            let kv = Some(KeyValue { mod_revision: 3, ..KeyValue::default() });
            let events = vec![Event { kv, ..Event::default() }; 43_000];
            return framed(
                &WatchResponse { fragment: true, events, ..Default::default() }.encode_to_vec(),
            );
        }
        let whole = framed(&[self.place().1 << 3 | 2, 0].repeat(ITEMS))?;
        Ok(whole.slice(..whole.len() - usize::from(self.is_unfinished())))
    }

    /// The method, and the number of the field in its response.
    fn place(self) -> (&'static str, u8) {
        match self {
            Self::Events | Self::UnfinishedEvents | Self::UnfinishedRevision => {
                (method::watch::WATCH, 11)
            }
            Self::Leases | Self::UnfinishedLeases => (method::lease::LEASES, 2),
            Self::Alarms => (method::maintenance::ALARM, 2),
            Self::Keys => (method::kv::RANGE, 2),
        }
    }
}

/// Each has two bytes, so the response stays just below the limit of a job.
const ITEMS: usize = 15_000_000;

/// Those of all methods.
pub(super) static PATHS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let paths = |&(service, names): &(&'static str, &'static [&'static str])| {
        names.iter().map(move |name| format!("/{service}/{name}"))
    };
    method::ALL.iter().flat_map(paths).collect()
});

pub(super) struct Source {
    real: Client,
    flooded: &'static str,
    flood: Bytes,
    is_unfinished: bool,
    pub(super) is_hostile: AtomicBool,
    /// The number of hostile responses.
    pub(super) floods: AtomicUsize,
    pub(super) knows_password: AtomicBool,
}

fn framed(message: &[u8]) -> Result<Bytes> {
    Ok([&[0][..], &u32::try_from(message.len())?.to_be_bytes(), message].concat().into())
}

impl Source {
    /// Returns the source, its URL, and the task that ends it when it is dropped.
    pub(super) async fn start(
        real: &str,
        flood: Flood,
    ) -> Result<(Arc<Self>, String, JoinSet<()>)> {
        let source = Arc::new(Self {
            real: Client::new(real)?,
            flooded: flood.place().0,
            flood: flood.bytes()?,
            is_unfinished: flood.is_unfinished(),
            is_hostile: AtomicBool::new(false),
            floods: AtomicUsize::new(0),
            knows_password: AtomicBool::new(false),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&source).listen(listener));
        Ok((source, url, task))
    }

    async fn listen(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((socket, _)) = listener.accept().await {
            connections.spawn(Arc::clone(&self).serve(socket));
        }
    }

    async fn serve(self: Arc<Self>, socket: TcpStream) -> Result<()> {
        socket.set_nodelay(true)?;
        let mut connection = h2::server::handshake(socket).await?;
        let mut calls = JoinSet::new();
        while let Some((request, mut responder)) = connection.accept().await.transpose()? {
            let head = Response::builder().header("content-type", "application/grpc").body(())?;
            calls.spawn(Arc::clone(&self).answer(request, responder.send_response(head, false)?));
        }
        Ok(())
    }

    async fn answer(
        self: Arc<Self>,
        mut request: Request<h2::RecvStream>,
        mut out: h2::SendStream<Bytes>,
    ) -> Result<()> {
        let path =
            PATHS.iter().find(|path| *path == request.uri().path()).context("an unknown method")?;
        let floods = || path == self.flooded && self.is_hostile.load(SeqCst);
        // The real store has no writes, so a watch needs no response.
        while path == method::watch::WATCH && !floods() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        if floods() {
            self.floods.fetch_add(1, SeqCst);
            out.send_data(self.flood.clone(), false)?;
            if self.is_unfinished {
                std::future::poll_fn(|context| out.poll_reset(context)).await?;
                return Ok(());
            }
        } else if let Err(error) = self.pass_on(path, request.body_mut(), &mut out).await {
            let RpcError { code, message } = error.downcast()?;
            trailers.insert("grpc-status", i32::from(code).into());
            trailers.insert("grpc-message", message.parse()?);
        }
        Ok(out.send_trailers(trailers)?)
    }

    async fn pass_on(
        &self,
        path: &'static str,
        body: &mut h2::RecvStream,
        out: &mut h2::SendStream<Bytes>,
    ) -> Result<()> {
        let mut request = Vec::new();
        while let Some(part) = body.data().await.transpose()? {
            body.flow_control().release_capacity(part.len())?;
            request.extend(part);
        }
        self.knows_password.fetch_or(String::from_utf8_lossy(&request).contains(PASSWORD), SeqCst);
        let message = Bytes::copy_from_slice(request.get(5..).context("no request")?);
        let mut responses = self.real.raw_server_stream(path, message).await?;
        while let Some(response) = responses.message().await.map_err(RpcError::from)? {
            out.send_data(framed(&response)?, false)?;
        }
        Ok(())
    }
}
