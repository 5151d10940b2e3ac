//! Sends and receives snapshots of the state, on separate threads and connections.
//!
//! The sender transmits the snapshot's message, then the chunks of the state, then an empty frame. The receiver
//! responds with one frame when it has everything. The sender reads from a view, one chunk at a time, at the speed of
//! the connection. So a snapshot uses little memory and does not delay the readers of the log. The receiver writes into
//! the staging partition of the range. It becomes the state when consensus accepts the snapshot.
//!
//! The core decides which snapshot is sent next (`node_core::peers::outgoing`), and which one is received (`node_core::peers::incoming`).

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft::{NodeId, RangeId};
use mvcc::engine::partition::Partition;
use net::Stream;
use node_core::wire;
use node_core::{ImportTarget, Input, SnapshotOut, SnapshotViewError, snapshot_message};
use raft::{Body, LogPosition, SnapshotOutcome};
use storage::Pacer;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::guard::{self, Panic};
use super::{Inbox, Limit, Reply};
use crate::Engine;
use crate::handle::NodeResources;
use crate::transport::hello::HelloError;
use crate::transport::{STALL_MAX, Transport, frame};

/// The maximum number of incoming snapshots, including waiting ones. Each peer sends at most two.
const STREAMS_MAX: usize = 32;

/// A move makes up for a delay of at most this time. The thread of a saturated node wakes late after each chunk, and would otherwise
/// stay far below the permitted rate.
const CATCH_UP_MAX: Duration = Duration::from_millis(200);

/// Why a snapshot was not sent. Consensus asks for another one later.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    View(#[from] SnapshotViewError),
    #[error(transparent)]
    Read(#[from] mvcc::ReadError),
    #[error(transparent)]
    Connect(#[from] HelloError),
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Stalled(#[from] Elapsed),
    #[error("the peer did not accept it")]
    Refused,
    #[error(transparent)]
    Panic(#[from] Panic),
}

/// Why a snapshot was not received. The state of its range is unchanged.
#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Head(#[from] wire::SnapshotHeadError),
    #[error("the stream does not begin with a snapshot message")]
    OtherMessage,
    #[error("the core thread of the range is stalled")]
    Stalled,
    #[error("this member receives other snapshots, or has no replica of the range")]
    Refused,
    #[error(transparent)]
    Import(#[from] mvcc::ImportError),
    #[error("the message has the position {message}, the state {state}")]
    Position { message: LogPosition, state: LogPosition },
    #[error(transparent)]
    State(#[from] keyspace::StateError),
    #[error(transparent)]
    Catalog(#[from] keyspace::Error),
    #[error(transparent)]
    Panic(#[from] Panic),
}

/// Sends snapshots.
pub(super) struct Snapshots {
    pub(super) runtime: Handle,
    pub(super) pacer: Arc<dyn Pacer>,
    /// The rate limit for moving a replica: `move_bytes_per_s` in `CoreSettings`.
    pub(super) move_bytes_per_s: u64,
}

impl Snapshots {
    /// Sends `view` to a peer on a new thread, which reports the result to the core. The name of the `keyspace` is for the log.
    pub(super) fn send(
        &self,
        shard: &Inbox,
        keyspace: Option<String>,
        out: SnapshotOut,
        view: mvcc::View,
        transport: Arc<Transport>,
    ) {
        let inbox = shard.clone();
        let runtime = self.runtime.clone();
        let pacer = Arc::clone(&self.pacer);
        let rate = if out.is_move { self.move_bytes_per_s } else { u64::MAX };
        let failed = Input::SnapshotSent(out.clone(), SnapshotOutcome::Failed);
        let spawned = thread::Builder::new().name("snapshot-out".to_owned()).spawn(move || {
            guard::Priority::Low.apply();
            let sent = guard::caught(|| {
                runtime.block_on(stream(&out, &view, &transport, (&*pacer, rate)))
            });
            let peer = format_args!("{:x}", out.node.0);
            let range = out.range.0;
            let outcome = match sent.map_err(SendError::Panic).flatten() {
                Ok(position) => {
                    tracing::info!(
                        peer,
                        keyspace,
                        range,
                        index = position.index.0,
                        "sent a snapshot"
                    );
                    SnapshotOutcome::Delivered(position.index)
                }
                Err(error) => {
                    tracing::warn!(peer, keyspace, range, %error, "could not send a snapshot");
                    SnapshotOutcome::Failed
                }
            };
            inbox.input(Input::SnapshotSent(out, outcome));
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "could not start a thread for a snapshot");
            shard.input(failed);
        }
    }
}

async fn stream(
    out: &SnapshotOut,
    view: &mvcc::View,
    transport: &Transport,
    (pacer, bytes_per_s): (&dyn Pacer, u64),
) -> Result<LogPosition, SendError> {
    let (position, head) = snapshot_message(out, view)?;
    let head = wire::encode_snapshot_head(head);
    let mut socket = transport.dial_snapshot(out.node).await?;
    timeout(STALL_MAX, frame::write(&mut socket, &head)).await??;
    let mut next_at = Instant::now();
    for chunk in view.export() {
        let chunk = chunk?;
        pacer.pause();
        // This thread has nothing else to do.
        thread::sleep(next_at.saturating_duration_since(Instant::now()));
        pacer.resume();
        let now = Instant::now();
        next_at = next_at.max(now.checked_sub(CATCH_UP_MAX).unwrap_or(now))
            + Duration::from_secs_f64(chunk.len() as f64 / bytes_per_s as f64);
        timeout(STALL_MAX, frame::write(&mut socket, &chunk)).await??;
    }
    let sent = timeout(STALL_MAX, async {
        frame::write(&mut socket, &[]).await?;
        socket.flush().await
    });
    sent.await??;
    timeout(STALL_MAX, frame::read(&mut socket)).await??.ok_or(SendError::Refused)?;
    Ok(position)
}

/// Receives snapshots.
pub(super) struct Receiving {
    pub(super) runtime: Handle,
    pub(super) inbox: Inbox,
    pub(super) shared: Arc<NodeResources>,
    pub(super) streams: Arc<Limit>,
}

impl Receiving {
    pub(super) fn new(runtime: Handle, inbox: Inbox, shared: Arc<NodeResources>) -> Receiving {
        Receiving { runtime, inbox, shared, streams: Limit::new(STREAMS_MAX) }
    }

    /// Receives a snapshot on a new thread.
    pub(super) fn receive(self: &Arc<Self>, from: NodeId, stream: Stream) {
        let peer = from.0;
        let Some(place) = self.streams.acquire() else {
            tracing::warn!(
                peer = format_args!("{peer:x}"),
                "refused a snapshot, because too many are being received"
            );
            return;
        };
        let receiving = Arc::clone(self);
        let spawned = thread::Builder::new().name("snapshot-in".to_owned()).spawn(move || {
            guard::Priority::Low.apply();
            let _place = place;
            let taken = guard::caught(|| receiving.take(from, stream));
            if let Err(error) = taken.map_err(ReceiveError::Panic).flatten() {
                tracing::warn!(
                    peer = format_args!("{peer:x}"),
                    %error,
                    "could not receive a snapshot"
                );
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "could not start a thread for a snapshot");
        }
    }

    fn take(&self, from: NodeId, mut socket: Stream) -> Result<(), ReceiveError> {
        let head = self.runtime.block_on(next(&mut socket))?;
        let envelope = wire::decode_snapshot_head(head)?;
        let Body::InstallSnapshot { snapshot, .. } = &envelope.message.body else {
            return Err(ReceiveError::OtherMessage);
        };
        let range = envelope.range;
        let position = snapshot.position;
        let inbox = self.inbox.of(self.inbox.shards().of_range(&self.shared.catalog.view(), range));
        // The sender has one snapshot at a time for this node, so a wait would delay those of all shards.
        if inbox.stalled_since().is_some() {
            return Err(ReceiveError::Stalled);
        }
        let offer = inbox.ask(Reply::Import, |token| Input::SnapshotOffered(range, token));
        let target = offer.blocking_recv().ok().flatten();
        let target = target.ok_or(ReceiveError::Refused)?;
        let state =
            guard::caught(|| self.runtime.block_on(import(&mut socket, target, range, position)));
        let state = state.map_err(ReceiveError::Panic).flatten();
        let state = state.inspect_err(|_| inbox.input(Input::ImportFailed(range)))?;
        self.shared.metrics.snapshots_received.inc();
        tracing::info!(
            peer = format_args!("{:x}", from.0),
            keyspace = self.shared.keyspace_name(range),
            range = range.0,
            "received a snapshot"
        );
        inbox.input(Input::SnapshotStaged(from, envelope, state));
        Ok(())
    }
}

/// Imports all chunks up to the empty one.
async fn import(
    socket: &mut Stream,
    target: ImportTarget<Engine>,
    range: RangeId,
    position: LogPosition,
) -> Result<Box<mvcc::State<Partition<Engine>>>, ReceiveError> {
    let mut import = mvcc::Import::begin(target.partition, target.limits);
    loop {
        let chunk = next(socket).await?;
        if chunk.is_empty() {
            break;
        }
        import.push(&chunk)?;
    }
    let state = import.finish()?;
    let applied = state.applied();
    let applied = LogPosition::new(applied.index, applied.term);
    if applied != position {
        return Err(ReceiveError::Position { message: position, state: applied });
    }
    node_core::check_imported(&state.view(), keyspace::Origin::Cluster, &|| {})?;
    if range == catalog::SYSTEM_RANGE {
        catalog::check_records(&state.view())?;
    }
    frame::write(socket, b"taken").await?;
    socket.flush().await?;
    Ok(Box::new(state))
}

async fn next(socket: &mut Stream) -> io::Result<Bytes> {
    let frame = timeout(STALL_MAX, frame::read(socket)).await??;
    frame.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
