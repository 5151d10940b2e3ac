//! Answers health checks while a node cannot serve clients, for example while it waits for its cluster.
//!
//! `/livez` succeeds, because a restart would not help. All other pages fail with the reason. Only the metrics URLs without TLS answer,
//! so clients are still refused, and try another node.

use std::convert::Infallible;
use std::io;
use std::thread::JoinHandle;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use net::{Accepted, Listener};
use node::retry;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::Sockets;
use crate::frontend::Purpose;
use crate::http::{TEXT, error_page, page};

/// The limits for the connections of one port.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 8 << 10;

/// Answers health checks on its own thread, until it is dropped. The sockets continue to listen then, so no check is refused before the
/// [`Server`](crate::Server) takes them over.
#[derive(Debug)]
pub struct WaitingServer {
    /// `None` ends the thread.
    reason: watch::Sender<Option<String>>,
    thread: Option<JoinHandle<()>>,
}

impl WaitingServer {
    /// Begins to answer.
    ///
    /// # Errors
    /// If a socket or the thread cannot be created.
    pub fn start(sockets: &Sockets, reason: &str) -> io::Result<Self> {
        let (reason, mut latest) = watch::channel(Some(reason.to_owned()));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for port in
            sockets.reserved.iter().filter(|port| port.purpose == Purpose::Metrics && !port.tls)
        {
            let Some(socket) = port.reserved.duplicate_tcp()? else { continue };
            socket.listen()?;
            let _entered = runtime.enter();
            runtime.spawn(accept(socket.open()?, latest.clone()));
        }
        let run = move || drop(runtime.block_on(latest.wait_for(Option::is_none)));
        let thread = std::thread::Builder::new().name("waiting".to_owned()).spawn(run)?;
        Ok(Self { reason, thread: Some(thread) })
    }

    /// Sets the reason.
    pub fn set_reason(&self, reason: &str) {
        self.reason.send_replace(Some(reason.to_owned()));
    }
}

impl Drop for WaitingServer {
    fn drop(&mut self) {
        self.reason.send_replace(None);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread for health checks panicked");
        }
    }
}

async fn accept(listener: Listener, reason: watch::Receiver<Option<String>>) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let (socket, _) = retry::forever(retry::ACCEPT, || listener.accept(), drop).await;
        let reason = reason.borrow().clone().unwrap_or_default();
        connections.spawn(tokio::time::timeout(CONNECTION_TIME_MAX, serve(socket, reason)));
    }
}

async fn serve(socket: Accepted, reason: String) -> io::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| {
        let response = if request.uri().path() == "/livez" {
            page(TEXT, "ok\n")
        } else {
            error_page(StatusCode::SERVICE_UNAVAILABLE, &reason)
        };
        std::future::ready(Ok::<_, Infallible>(response.map(http_body_util::Full::new)))
    });
    let mut builder = http1::Builder::new();
    builder.header_read_timeout(None).keep_alive(false).max_buf_size(BUFFER_BYTES);
    builder.serve_connection(TokioIo::new(socket.open()?), service).await.map_err(io::Error::other)
}
