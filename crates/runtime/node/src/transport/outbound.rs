//! Sends frames to peers. Each lane of a peer has a task that opens a connection, and reconnects when the connection is
//! lost.
//!
//! Entries can occupy a slow link for seconds. Heartbeats must not wait behind them, because stores that receive no
//! heartbeats soon withdraw their support for leaders. So heartbeats have their own connection.
//!
//! While a task has nothing to send, it lends its connection to the threads of the member. They write short frames
//! themselves, without blocking. This saves waking the task for each of them.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use net::{Stream, Url};
use node_core::Lane;
use node_core::wire::OUTBOUND_BYTES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::hello::{self, Hello, HelloError, Purpose, Welcome};
use super::ping::Pings;
use super::{Inbound, KEEPALIVE_INTERVAL, Links, Member, OUTBOUND_FRAMES_MAX, Transport, frame};
use crate::NodeId;
use crate::metrics::SentTo;
use crate::retry::{self, Backoff};

pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(500));
/// Frames are combined into writes of about this size.
const GATHER_BYTES: usize = 256 << 10;
/// Longer frames are left to the task, so that their checksums and their encryption do not delay the core.
const DIRECT_BYTES_MAX: usize = 32 << 10;

/// The queues of one peer. After it is dropped, its tasks send the queued frames and end.
pub(super) struct Peer {
    first: Way,
    bulk: Way,
    /// Dropping it interrupts the tasks if they have no connection.
    _open: watch::Sender<()>,
}

/// The queue and the task of a lane.
struct Way {
    queue: mpsc::Sender<Bytes>,
    shared: Arc<LaneState>,
    sent: SentTo,
    task: JoinHandle<()>,
}

/// What the senders of a lane share with its task.
#[derive(Default)]
struct LaneState {
    /// The size of the frames in the queue.
    bytes: AtomicUsize,
    /// The connection, while the task waits. Senders hold this lock while they add to the queue.
    lent: Mutex<Option<Writer>>,
}

impl LaneState {
    fn lent(&self) -> MutexGuard<'_, Option<Writer>> {
        self.lent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The sending half of a connection.
struct Writer {
    out: WriteHalf<Stream>,
    /// Bytes that precede all frames of the queue.
    unsent: BytesMut,
    /// INVARIANT: Frames keep their order, because a sender only writes if no earlier frame waits for the task.
    is_idle: bool,
    /// The error of a sender's write. The task must not retry that write: TLS may have kept a copy of the frame, and the
    /// peer would receive it twice.
    failure: Option<io::Error>,
    sent: SentTo,
    /// How far the log of this node is durable.
    synced: Arc<AtomicU64>,
}

impl Writer {
    fn new(out: WriteHalf<Stream>, sent: SentTo, synced: Arc<AtomicU64>) -> Writer {
        Writer { out, unsent: BytesMut::new(), is_idle: false, failure: None, sent, synced }
    }

    /// Adds a frame. Only writes if the frame is too long for a copy.
    async fn add(&mut self, payload: &[u8]) -> io::Result<()> {
        let position = self.synced.load(Ordering::Acquire).to_le_bytes();
        self.unsent.put_slice(&frame::header_with(payload, &position)?);
        self.sent.frame(frame::HEADER_BYTES + payload.len() + position.len());
        if payload.len() > GATHER_BYTES {
            self.flush().await?;
            self.out.write_all(payload).await?;
        } else {
            self.unsent.put_slice(payload);
        }
        self.unsent.put_slice(&position);
        Ok(())
    }

    /// If the future is dropped, the bytes that it has not written remain.
    async fn flush(&mut self) -> io::Result<()> {
        self.out.write_all_buf(&mut self.unsent).await?;
        self.out.flush().await
    }

    /// Adds a short frame, and writes as much as the socket accepts now. Returns whether that was all.
    fn write_now(&mut self, payload: &[u8]) -> bool {
        assert!(self.is_idle && payload.len() <= GATHER_BYTES, "adding the frame does not wait");
        let write = async {
            self.add(payload).await?;
            self.flush().await
        };
        let polled = pin!(write).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(result) = polled else { return false };
        self.failure = result.err();
        self.failure.is_none()
    }
}

impl Peer {
    pub(super) fn spawn(
        Transport { own, runtime, inbound, sent, .. }: &Transport,
        id: NodeId,
    ) -> Peer {
        let (open, closed) = watch::channel(());
        let sent = sent.to(id);
        let way = |lane| {
            let (queue, frames) = mpsc::channel(OUTBOUND_FRAMES_MAX);
            let shared = Arc::new(LaneState::default());
            let frames = Queue { frames, shared: Arc::clone(&shared) };
            let own = Arc::clone(own);
            let inbound = Arc::clone(inbound);
            let sent = sent.clone();
            let closed = closed.clone();
            let counted = sent.clone();
            let connector = Connector { id, lane, own, inbound, sent, closed };
            let task = runtime.spawn(connector.run(frames));
            Way { queue, shared, sent: counted, task }
        };
        let first = way(Lane::First);
        let bulk = way(Lane::Bulk);
        Peer { first, bulk, _open: open }
    }

    /// Returns the tasks, which end when they have sent the queued frames.
    pub(super) fn close(self) -> [JoinHandle<()>; 2] {
        [self.first.task, self.bulk.task]
    }

    pub(super) fn send(&self, lane: Lane, payload: Bytes) -> bool {
        match lane {
            Lane::First => self.first.send(payload),
            Lane::Bulk => self.bulk.send(payload),
        }
    }
}

impl Way {
    fn send(&self, mut payload: Bytes) -> bool {
        let mut lent = self.shared.lent();
        if let Some(writer) = lent.as_mut().filter(|writer| writer.is_idle) {
            if payload.len() <= DIRECT_BYTES_MAX {
                if writer.write_now(&payload) {
                    return true;
                }
                // An empty frame wakes the task, which writes the rest or reports the error.
                payload = Bytes::new();
            }
            writer.is_idle = false;
        }
        let length = payload.len();
        let bytes = &self.shared.bytes;
        let before = bytes.fetch_add(length, Ordering::Relaxed);
        // An empty queue accepts a frame of any size.
        let has_room = before == 0 || before + length <= OUTBOUND_BYTES_MAX;
        let sent = has_room && self.queue.try_send(payload).is_ok();
        if !sent {
            self.sent.failures.inc();
            bytes.fetch_sub(length, Ordering::Relaxed);
        }
        sent
    }
}

/// The receiving end of a queue.
struct Queue {
    frames: mpsc::Receiver<Bytes>,
    shared: Arc<LaneState>,
}

impl Queue {
    fn lend(&self, writer: Writer) {
        let mut lent = self.shared.lent();
        *lent = Some(Writer { is_idle: self.frames.is_empty(), ..writer });
    }

    fn take_back(&self) -> io::Result<Writer> {
        let mut writer = self.shared.lent().take().expect("only the task takes the connection");
        writer.failure.take().map_or(Ok(writer), Err)
    }

    fn taken(&self, frame: Option<Bytes>) -> Option<Bytes> {
        let frame = frame?;
        self.shared.bytes.fetch_sub(frame.len(), Ordering::Relaxed);
        Some(frame)
    }

    async fn recv(&mut self) -> Option<Bytes> {
        let frame = self.frames.recv().await;
        self.taken(frame)
    }

    fn try_recv(&mut self) -> Option<Bytes> {
        let frame = self.frames.try_recv().ok();
        self.taken(frame)
    }
}

/// Connects one lane to a peer, again and again.
struct Connector {
    id: NodeId,
    lane: Lane,
    own: Arc<Member>,
    inbound: Arc<dyn Inbound>,
    sent: SentTo,
    closed: watch::Receiver<()>,
}

impl Connector {
    /// Sends frames until the peer is dropped and all queued frames are sent, or there is no connection any more.
    async fn run(mut self, mut frames: Queue) {
        let peer = self.id.0;
        let mut pauses = retry::pauses(BACKOFF);
        // The reason for which the peer was unreachable at the last attempt.
        let mut reason = None;
        loop {
            // Long frames would delay the answers on the other connection.
            let wants_answers = self.lane == Lane::First;
            let hello = Hello { wants_answers, ..self.own.hello(self.id, Purpose::Messages) };
            let dialed = tokio::select! {
                dialed = self.own.dial(&hello) => dialed,
                _ = self.closed.changed() => return,
            };
            let connected = dialed.is_ok();
            match dialed {
                Ok((stream, welcome)) => {
                    tracing::info!(peer = format_args!("{peer:x}"), "connected to peer");
                    pauses.reset();
                    reason = None;
                    let verifier = &self.own.verifier;
                    let synced = Arc::clone(&verifier.synced);
                    let ended = tokio::select! {
                        biased;
                        () = verifier.revoked(welcome.from) => Err(io::Error::other("one of the processes no longer counts as a member")),
                        ended = pump(stream, &mut frames, &self.sent, synced, wants_answers) => ended,
                    };
                    *frames.shared.lent() = None;
                    if let Err(error) = ended {
                        tracing::warn!(peer = format_args!("{peer:x}"), %error, "lost peer");
                    }
                }
                Err(HelloError::Removed) => self.inbound.removed(self.id),
                Err(error) => {
                    if let HelloError::Objected { member, witness, why } = error {
                        self.inbound.objected(member, witness, why);
                    }
                    self.sent.failures.inc();
                    if reason.replace(error.to_string()) != reason {
                        tracing::warn!(peer = format_args!("{peer:x}"), %error, "cannot reach peer");
                    }
                }
            }
            // The consensus messages in waiting frames will be obsolete when there is a connection again.
            let undelivered: Vec<Bytes> = std::iter::from_fn(|| frames.try_recv()).collect();
            self.sent.failures.inc_by(undelivered.len() as u64);
            if connected || !undelivered.is_empty() {
                self.inbound.unreachable(self.id, self.lane, undelivered);
            }
            tokio::select! {
                () = sleep(pauses.after_failure()) => {}
                // Two processes behind one address look new at each attempt, so keep a short pause.
                () = self.own.verifier.new_process.notified() => sleep(BACKOFF.first()).await,
                _ = self.closed.changed() => return,
            }
        }
    }
}

/// Writes frames until the connection is lost or the peer is dropped. On this connection, the peer only sends the
/// answers to empty frames. If `measures` is set, there is such a frame in each keep-alive interval, even if the connection is busy.
async fn pump(
    stream: Stream,
    frames: &mut Queue,
    sent: &SentTo,
    synced: Arc<AtomicU64>,
    measures: bool,
) -> io::Result<()> {
    let (mut answers, out) = tokio::io::split(stream);
    let mut writer = Writer::new(out, sent.clone(), synced);
    let mut answer = [0; 16];
    let mut pings = Pings::default();
    loop {
        frames.lend(writer);
        let payload = loop {
            let read = tokio::select! {
                payload = frames.recv() => break Ok(payload),
                () = sleep(KEEPALIVE_INTERVAL) => break Ok(Some(Bytes::new())),
                read = answers.read(&mut answer) => read,
            };
            match read {
                Ok(0) => break Err(io::ErrorKind::ConnectionReset.into()),
                Ok(count) => {
                    if let Some(took) = pings.answered(Instant::now(), count) {
                        sent.observe_round_trip(took);
                    }
                }
                Err(error) => break Err(error),
            }
        };
        writer = frames.take_back()?;
        let Some(first) = payload? else { return Ok(()) };
        if measures && !first.is_empty() && pings.is_due(Instant::now()) {
            writer.add(&[]).await?;
            pings.sent(Instant::now());
        }
        let mut next = Some(first);
        while let Some(payload) = next {
            if payload.is_empty() {
                pings.sent(Instant::now());
            }
            writer.add(&payload).await?;
            next = if writer.unsent.len() < GATHER_BYTES { frames.try_recv() } else { None };
        }
        writer.flush().await?;
    }
}

/// Limits how long TCP retransmits without an acknowledgement. After this time the peer has closed its end, and may be
/// unable to report it. TCP doubles the interval between retransmissions. So after a long partition it would need as
/// long again to notice that the link works. A new connection is faster.
#[cfg(target_os = "linux")]
fn give_up_when_unheard(stream: &Stream, hello: &Hello) -> io::Result<()> {
    let Some(stream) = net::tcp_of(stream) else { return Ok(()) };
    let is_snapshot = hello.purpose() == Purpose::Snapshot;
    let unheard_max = if is_snapshot { super::STALL_MAX } else { super::SILENCE_MAX };
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(unheard_max))
}

#[cfg(not(target_os = "linux"))]
fn give_up_when_unheard(_: &Stream, _: &Hello) -> io::Result<()> {
    Ok(())
}

/// Opens a connection to the first of `urls` that accepts it, whichever process that is.
pub(super) async fn dial_for_welcome(
    links: &Links,
    urls: &[Url],
    hello: &Hello,
) -> Result<(Stream, Welcome), HelloError> {
    dial(links, urls, hello, |welcome| welcome.check().is_ok()).await
}

/// Calls one URL after the other, until an answer `is_wanted`.
pub(super) async fn dial(
    links: &Links,
    urls: &[Url],
    hello: &Hello,
    is_wanted: impl Fn(&Welcome) -> bool,
) -> Result<(Stream, Welcome), HelloError> {
    let mut last =
        HelloError::Io(io::Error::new(io::ErrorKind::NotFound, "the peer has no usable address"));
    for url in urls {
        let attempt = async {
            let mut stream = links.connector.connect(url).await?;
            give_up_when_unheard(&stream, hello)?;
            let welcome = hello::call(&mut stream, hello).await?;
            Ok::<_, HelloError>((stream, welcome))
        };
        match timeout(DIAL_TIMEOUT, attempt).await {
            Ok(Ok((stream, welcome))) if is_wanted(&welcome) => return Ok((stream, welcome)),
            Ok(Ok((_, welcome))) => last = welcome.check().err().unwrap_or(last),
            Ok(Err(error)) => last = error,
            Err(_) => last = HelloError::Io(io::ErrorKind::TimedOut.into()),
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixStream;

    use super::*;
    use crate::metrics::Sent;

    async fn read(far: &mut UnixStream) -> Bytes {
        let mut payload = frame::read(far).await.unwrap().unwrap();
        frame::take_position(&mut payload).unwrap();
        payload
    }

    /// A lane whose connection is lent, and the other end of the connection. The test acts as the task.
    async fn lane() -> (Way, Queue, UnixStream) {
        let (near, far) = UnixStream::pair().unwrap();
        near.writable().await.unwrap();
        let (queue, frames) = mpsc::channel(OUTBOUND_FRAMES_MAX);
        let (shared, sent) = (Arc::new(LaneState::default()), Sent::new().to(NodeId(2)));
        let frames = Queue { frames, shared: Arc::clone(&shared) };
        let (_, out) = tokio::io::split(Stream::Left(net::Socket::Right(near)));
        frames.lend(Writer::new(out, sent.clone(), Arc::default()));
        (Way { queue, shared, sent, task: tokio::spawn(async {}) }, frames, far)
    }

    #[tokio::test]
    async fn a_short_frame_does_not_pass_a_queued_one() {
        let (way, mut frames, mut far) = lane().await;
        let long = Bytes::from(vec![7; DIRECT_BYTES_MAX + 1]);
        assert!(way.send("direct".into()) && way.send(long.clone()) && way.send("a".into()));
        frames.lend(frames.take_back().unwrap());
        assert!(way.send("b".into()));
        let queued: Vec<Bytes> = std::iter::from_fn(|| frames.try_recv()).collect();
        assert_eq!(queued, [long, "a".into(), "b".into()]);
        assert_eq!(read(&mut far).await, "direct");
    }

    #[tokio::test]
    async fn the_task_writes_the_rest_of_a_frame_that_did_not_fit() {
        let (way, mut frames, mut far) = lane().await;
        let payload = |number: u8| Bytes::from(vec![number; DIRECT_BYTES_MAX]);
        let wakes = |&number: &u8| way.send(payload(number)) && !frames.frames.is_empty();
        let last = (0..=u8::MAX).find(wakes).expect("the socket becomes full");
        assert_eq!(frames.try_recv(), Some(Bytes::new()));
        let mut writer = frames.take_back().unwrap();
        tokio::spawn(async move { writer.flush().await });
        for number in 0..=last {
            assert_eq!(read(&mut far).await, payload(number));
        }
    }

    #[tokio::test]
    async fn a_failed_write_is_not_retried() {
        let (way, mut frames, far) = lane().await;
        drop(far);
        assert!(way.send("lost".into()));
        assert_eq!(frames.try_recv(), Some(Bytes::new()), "its outcome is unknown");
        assert!(frames.take_back().is_err());
    }
}
