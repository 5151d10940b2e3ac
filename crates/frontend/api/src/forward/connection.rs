//! The connections on which one frontend thread forwards calls: at most one for new calls to each node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use node::Handle;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::streams::{ForwardedStreams, Kind, Violation};
use crate::api::Api;

/// The size of a read. The thread does other work between two reads.
const READ_BYTES: usize = 64 << 10;

/// How often a connection is checked in each election timeout. Both sides count checks instead of measuring time, so that a pause of the
/// local process is not mistaken for silence of the peer.
pub(super) const CHECKS_PER_TIMEOUT: u32 = 10;

/// The numbers of election timeouts after which a silent connection becomes suspect, and after which it is closed. With the second limit, a
/// forwarded write waits as long as it would at a follower.
const SUSPECT_AFTER_TIMEOUTS: u32 = 3;
const SILENT_TIMEOUTS_MAX: u32 = 8;

/// The number of election timeouts after which a connection without calls is closed.
const IDLE_TIMEOUTS_MAX: u32 = 60;

/// After a failed attempt to connect, calls fail at once for this time.
const REDIAL_AFTER: Duration = Duration::from_millis(20);

/// A call that could use another node waits for a new connection for at most `election timeout / PATIENCE_PER_TIMEOUT`, plus
/// `PATIENCE_ROUND_TRIPS` round trips.
const PATIENCE_PER_TIMEOUT: u32 = 5;
const PATIENCE_ROUND_TRIPS: u32 = 5;

/// Why there is no connection to a node. No call was sent, so each may be tried at another node.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("it is down")]
    Down,
    /// The node went down or got another relay during the attempt.
    #[error("it cannot be reached")]
    RouteChanged,
    #[error("it does not accept a new connection")]
    Unanswered,
    /// All calls that wait for one attempt share its error.
    #[error("{0}")]
    Io(Arc<io::Error>),
}

/// A connection, or when and why the attempt to open it has failed.
type Dialed = Result<Rc<ForwardedStreams>, (Instant, ConnectError)>;

/// The connection to one node. A task of its own opens it, so that a call can give up without ending the attempt.
#[derive(Default)]
struct Way {
    last: RefCell<Option<Dialed>>,
    /// When the running attempt has begun.
    dialing_since: Cell<Option<Instant>>,
    /// Whether the last attempt has failed only after calls had stopped waiting for it. A firewall may drop new connections.
    is_unanswered: Cell<bool>,
    attempt_ended: Notify,
}

#[derive(Default)]
pub(super) struct Connections(RefCell<BTreeMap<u64, Rc<Way>>>);

impl Api {
    /// Returns the connection to a node, which may be the local node, and opens it if necessary.
    ///
    /// If `insists` is true, waits until the attempt to connect has ended. Otherwise waits only briefly, and not at all if the previous
    /// attempt got no answer.
    pub(super) async fn connection(
        self: &Rc<Self>,
        own: &Handle,
        node: u64,
        insists: bool,
    ) -> Result<Rc<ForwardedStreams>, ConnectError> {
        let way = Rc::clone(self.forwarder.connections.0.borrow_mut().entry(node).or_default());
        match &*way.last.borrow() {
            Some(Ok(streams)) if !streams.is_closing() => return Ok(Rc::clone(streams)),
            Some(Err((at, reason))) if at.elapsed() < REDIAL_AFTER => return Err(reason.clone()),
            _ => {}
        }
        let patience = own.election_timeout() / PATIENCE_PER_TIMEOUT
            + PATIENCE_ROUND_TRIPS * own.round_trip(node).unwrap_or_default();
        let began = way.dialing_since.get().unwrap_or_else(Instant::now);
        if way.dialing_since.replace(Some(began)).is_none() {
            let api = Rc::clone(self);
            let own = own.clone();
            let way = Rc::clone(&way);
            spawn_local(async move {
                let opened = api.connect(&own, node).await;
                way.is_unanswered.set(opened.is_err() && began.elapsed() > patience);
                way.last.replace(Some(opened.map_err(|reason| (Instant::now(), reason))));
                way.dialing_since.set(None);
                way.attempt_ended.notify_waiters();
            });
        }
        let ended = way.attempt_ended.notified();
        if insists {
            ended.await;
        } else if way.is_unanswered.get()
            || Box::pin(tokio::time::timeout_at((began + patience).into(), ended)).await.is_err()
        {
            return Err(ConnectError::Unanswered);
        }
        let last = way.last.borrow().clone();
        last.expect("an attempt has ended").map_err(|(_, reason)| reason)
    }

    async fn connect(
        self: &Rc<Self>,
        own: &Handle,
        node: u64,
    ) -> Result<Rc<ForwardedStreams>, ConnectError> {
        let streams = ForwardedStreams::new(false);
        let relay = relay_to(own, node).ok_or(ConnectError::Down)?;
        if node == own.member_id() {
            let (near, far) = tokio::io::duplex(READ_BYTES);
            (self.loopback)(Rc::clone(self), far);
            spawn_local(forward_on(near, Rc::clone(&streams), own.clone(), (node, relay)));
            return Ok(streams);
        }
        let way_changes = async {
            while relay_to(own, node) == Some(relay) {
                tokio::time::sleep(own.election_timeout() / CHECKS_PER_TIMEOUT).await;
            }
        };
        let stream = tokio::select! {
            stream = own.connect(node) => stream.map_err(|error| ConnectError::Io(Arc::new(error)))?,
            () = way_changes => return Err(ConnectError::RouteChanged),
        };
        spawn_local(forward_on(stream, Rc::clone(&streams), own.clone(), (node, relay)));
        Ok(streams)
    }
}

/// Returns the id of the node that relays traffic to node `id`, or 0 if the link is direct. `None` if the node is down.
fn relay_to(own: &Handle, id: u64) -> Option<u64> {
    let known =
        own.nodes().iter().find(|node| node.id == id && node.is_up()).map(|node| node.relay);
    known.or((id == own.member_id()).then_some(0))
}

/// Drives the forwarding side of a connection, and closes it when it is idle or silent. The check for silence is necessary because a
/// machine that fails or is cut off does not close its connections.
async fn forward_on(
    io: impl AsyncRead + AsyncWrite,
    streams: Rc<ForwardedStreams>,
    own: Handle,
    (node, relay): (u64, u64),
) {
    let mut idle_checks = 0;
    let check = |silent_checks| {
        idle_checks = if streams.is_idle() { idle_checks + 1 } else { 0 };
        if relay_to(&own, node) != Some(relay)
            || silent_checks >= SUSPECT_AFTER_TIMEOUTS * CHECKS_PER_TIMEOUT
        {
            streams.mark_suspect();
        }
        let idle_checks_max =
            if streams.is_closing() { 1 } else { IDLE_TIMEOUTS_MAX * CHECKS_PER_TIMEOUT };
        idle_checks < idle_checks_max && silent_checks < SILENT_TIMEOUTS_MAX * CHECKS_PER_TIMEOUT
    };
    if let Err(error) =
        drive(io, &streams, own.election_timeout(), check, |_, _| Err(Violation)).await
    {
        tracing::debug!(node = format_args!("{node:x}"), %error, "lost a connection for forwarded calls");
    }
}

/// Moves bytes between a connection and its forwarded streams, until the connection fails or `check` returns false. `check` runs
/// periodically, and receives the number of checks since bytes last arrived. For `opened`, see [`ForwardedStreams::receive`].
pub(super) async fn drive(
    io: impl AsyncRead + AsyncWrite,
    streams: &ForwardedStreams,
    election_timeout: Duration,
    mut check: impl FnMut(u32) -> bool,
    mut opened: impl FnMut(u64, &[u8]) -> Result<(), Violation>,
) -> io::Result<()> {
    /// Fails the calls of the connection when it is dropped, so also if the task is aborted.
    struct Guard<'a>(&'a ForwardedStreams);
    impl Drop for Guard<'_> {
        fn drop(&mut self) {
            self.0.lose();
        }
    }
    let _guard = Guard(streams);
    let silent_checks = Cell::new(0);
    let (mut reader, mut writer) = tokio::io::split(io);
    let write = async {
        loop {
            writer.write_all(&poll_fn(|context| streams.poll_output(context)).await).await?;
            writer.flush().await?;
        }
    };
    let read = async {
        let mut input = BytesMut::new();
        loop {
            input.reserve(READ_BYTES);
            let bytes = reader.read_buf(&mut input).await?;
            if bytes == 0 {
                return Ok(());
            }
            silent_checks.set(0);
            streams
                .receive(&mut input, &mut opened)
                .map_err(|Violation| io::ErrorKind::InvalidData)?;
            if bytes >= READ_BYTES / 8 {
                tokio::task::yield_now().await;
            }
        }
    };
    let checks = async {
        for number in (0..CHECKS_PER_TIMEOUT).cycle() {
            tokio::time::sleep(election_timeout / CHECKS_PER_TIMEOUT).await;
            if !check(silent_checks.replace(silent_checks.get() + 1)) {
                break;
            }
            if number == 0 {
                streams.signal(Kind::Ping);
            }
        }
    };
    tokio::select! {
        biased;
        outcome = read => outcome,
        outcome = write => outcome,
        () = checks => Ok(()),
    }
}
