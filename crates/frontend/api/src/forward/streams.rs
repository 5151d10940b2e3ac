//! Multiplexes many calls on one connection between two nodes. Each call has a *forwarded stream*, which carries bytes in both directions.
//!
//! A frame is `[kind: u8][stream: u64][length: u32][payload]`, big-endian. The forwarding node opens the streams:
//!
//! ```text
//!     forwarding node:   Open   Data ...   End
//!     serving node:             Accept   Data ...   End          either:  Credit, Reset, Closing, Ping
//! ```
//!
//! Two rules keep calls from blocking each other:
//!
//! 1. **Flow control.** A side sends only as much `Data` as its peer has granted as credit for this stream. So the receiver can always read
//!    the connection, even if a client reads nothing.
//! 2. **Round robin.** Keyspaces take turns on the connection, and so do the streams of one keyspace, in chunks of [`PIECE_BYTES`].
//!
//! The bytes that a stream holds count for the account of its client. This module does no I/O.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::task::AbortHandle;

use crate::budget::{Account, Charge};
use crate::message::first_len;

const HEADER_BYTES: usize = 13;

/// The maximum payload of a `Data` frame, and of a frame of any other kind.
const PIECE_BYTES: usize = 16 << 10;
const PAYLOAD_BYTES_MAX: usize = 16 << 20;

/// Frames are collected into writes of about this size. A new frame waits behind at most this much.
const WRITE_BYTES: usize = 64 << 10;

/// The first credit of a stream for its requests, and for its responses.
const REQUEST_WINDOW_BYTES: usize = 64 << 10;
const RESPONSE_WINDOW_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Kind {
    /// Begins a call.
    Open = 0,
    /// The call will send a stream.
    Accept = 1,
    /// Messages with their prefixes, or a part of one.
    Data = 2,
    /// No more data follows. From the serving node, it has the status of the call.
    End = 3,
    /// Allows more data.
    Credit = 4,
    /// Aborts the call.
    Reset = 5,
    /// The sender is about to stop, and takes no new calls.
    Closing = 6,
    /// The sender is alive.
    Ping = 7,
}

/// The other node has violated the protocol.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation;

/// The next thing that has arrived in a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrived {
    Accept(Bytes),
    /// One message with its prefix.
    Message(Bytes),
    End(Bytes),
    /// The other node has aborted the call.
    Reset,
    /// The connection has ended.
    Lost,
}

struct Slot {
    keyspace: Rc<str>,
    account: Arc<Account>,
    queue: VecDeque<(Kind, Bytes)>,
    queued_bytes: usize,
    /// The flow-control windows: `credit` is how much this side may still send, and `allowed` how much the peer may.
    credit: usize,
    allowed: usize,
    /// Received bytes for which the other side has no new credit yet.
    unreleased: usize,
    has_turn: bool,
    /// Whether the peer knows this stream, and so must receive a `Reset` if the stream is dropped early.
    needs_reset: bool,
    /// Whether the stream was dropped after its `End`, which is still queued.
    is_finished: bool,
    input: BytesMut,
    /// The memory of `input` beyond a reservation.
    charge: Charge,
    reserved_bytes: usize,
    accept: Option<Bytes>,
    end: Option<Arrived>,
    reader: Option<Waker>,
    writer: Option<Waker>,
    task: Option<AbortHandle>,
}

impl Slot {
    fn can_send(&self) -> bool {
        self.queue.front().is_some_and(|(kind, _)| *kind != Kind::Data || self.credit > 0)
    }

    fn wake(&mut self) {
        for waker in self.reader.take().into_iter().chain(self.writer.take()) {
            waker.wake();
        }
    }

    fn abort(&mut self, how: Arrived) {
        self.end.get_or_insert(how);
        self.needs_reset = false;
        self.queued_bytes = 0;
        self.queue.clear();
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.wake();
    }
}

#[derive(Default)]
struct State {
    is_serving: bool,
    out: BytesMut,
    slots: HashMap<u64, Slot>,
    /// The round-robin order: `turns` has the keyspaces with data to send, and `waiting` the streams of each.
    turns: VecDeque<Rc<str>>,
    waiting: HashMap<Rc<str>, VecDeque<u64>>,
    driver: Option<Waker>,
    last_id: u64,
    is_closing: bool,
    is_suspect: bool,
    is_lost: bool,
}

impl State {
    fn write(&mut self, kind: Kind, id: u64, parts: [&[u8]; 2]) {
        let len = u32::try_from(parts[0].len() + parts[1].len()).expect("a payload has a limit");
        self.out.put_u8(kind as u8);
        self.out.put_u64(id);
        self.out.put_u32(len);
        for part in parts {
            self.out.put_slice(part);
        }
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    fn schedule(&mut self, id: u64) {
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| !slot.has_turn && slot.can_send())
        else {
            return;
        };
        slot.has_turn = true;
        let streams = self.waiting.entry(Rc::clone(&slot.keyspace)).or_default();
        if streams.is_empty() {
            self.turns.push_back(Rc::clone(&slot.keyspace));
        }
        streams.push_back(id);
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    /// Writes one frame of the stream whose turn it is. Returns false if there is none.
    fn take_turn(&mut self) -> bool {
        let Some(keyspace) = self.turns.pop_front() else { return false };
        let streams = self.waiting.get_mut(&keyspace).expect("a keyspace waits for its streams");
        let id = streams.pop_front().expect("a keyspace waits for its streams");
        if streams.is_empty() {
            self.waiting.remove(&keyspace);
        } else {
            self.turns.push_back(keyspace);
        }
        let Some(slot) = self.slots.get_mut(&id) else { return true };
        slot.has_turn = false;
        let Some((kind, mut payload)) = slot.queue.pop_front() else { return true };
        if kind == Kind::Data {
            let rest = payload.split_off(payload.len().min(slot.credit).min(PIECE_BYTES));
            slot.credit -= payload.len();
            if !rest.is_empty() {
                slot.queue.push_front((kind, rest));
            }
        }
        slot.queued_bytes -= payload.len();
        slot.needs_reset |= kind == Kind::Open;
        if slot.queued_bytes < PIECE_BYTES
            && let Some(writer) = slot.writer.take()
        {
            writer.wake();
        }
        if slot.is_finished && slot.queue.is_empty() {
            self.slots.remove(&id);
        }
        self.write(kind, id, [&payload, &[]]);
        self.schedule(id);
        true
    }

    fn receive(&mut self, kind: Kind, id: u64, payload: &[u8]) -> Result<(), Violation> {
        self.is_closing |= kind == Kind::Closing;
        // The stream may have ended on this side.
        let Some(slot) = self.slots.get_mut(&id) else { return Ok(()) };
        match kind {
            Kind::Data => {
                slot.allowed = slot.allowed.checked_sub(payload.len()).ok_or(Violation)?;
                slot.unreleased += payload.len();
                slot.input.extend_from_slice(payload);
                slot.charge.set(slot.input.capacity().saturating_sub(2 * slot.reserved_bytes));
            }
            Kind::Accept => slot.accept = Some(Bytes::copy_from_slice(payload)),
            Kind::End if self.is_serving => slot.end = Some(Arrived::End(Bytes::new())),
            Kind::End => slot.abort(Arrived::End(Bytes::copy_from_slice(payload))),
            Kind::Credit => {
                let more = u32::from_be_bytes(payload.try_into().map_err(|_| Violation)?);
                slot.credit = slot.credit.saturating_add(more as usize);
                self.schedule(id);
                return Ok(());
            }
            Kind::Reset if slot.is_finished => {
                self.slots.remove(&id);
                return Ok(());
            }
            Kind::Reset => slot.abort(Arrived::Reset),
            Kind::Open => return Err(Violation),
            Kind::Closing | Kind::Ping => {}
        }
        if let Some(reader) = slot.reader.take() {
            reader.wake();
        }
        Ok(())
    }
}

/// One end of a connection, with all its streams.
pub(super) struct ForwardedStreams(RefCell<State>);

impl ForwardedStreams {
    pub(super) fn new(is_serving: bool) -> Rc<Self> {
        Rc::new(Self(RefCell::new(State { is_serving, ..State::default() })))
    }

    /// Begins a call with this head.
    pub(super) fn open(
        self: &Rc<Self>,
        keyspace: &str,
        account: &Arc<Account>,
        head: Bytes,
    ) -> ForwardedStream {
        self.0.borrow_mut().last_id += 1;
        let id = self.0.borrow().last_id;
        let stream = self.add(id, keyspace, account);
        stream.send(Kind::Open, &[], head);
        stream
    }

    /// Adds the stream that the other side has opened.
    pub(super) fn add(
        self: &Rc<Self>,
        id: u64,
        keyspace: &str,
        account: &Arc<Account>,
    ) -> ForwardedStream {
        let mut state = self.0.borrow_mut();
        let (credit, allowed) = if state.is_serving {
            (RESPONSE_WINDOW_BYTES, REQUEST_WINDOW_BYTES)
        } else {
            (REQUEST_WINDOW_BYTES, RESPONSE_WINDOW_BYTES)
        };
        let slot = Slot {
            keyspace: keyspace.into(),
            account: Arc::clone(account),
            queue: VecDeque::new(),
            queued_bytes: 0,
            credit,
            allowed,
            unreleased: 0,
            has_turn: false,
            needs_reset: state.is_serving,
            is_finished: false,
            input: BytesMut::new(),
            charge: account.charge(0),
            reserved_bytes: 0,
            accept: None,
            end: state.is_lost.then_some(Arrived::Lost),
            reader: None,
            writer: None,
            task: None,
        };
        state.slots.insert(id, slot);
        ForwardedStream { streams: Rc::clone(self), id }
    }

    /// Sends a frame that belongs to no stream.
    pub(super) fn signal(&self, kind: Kind) {
        self.0.borrow_mut().write(kind, 0, [&[], &[]]);
    }

    /// The next bytes to write to the connection.
    pub(super) fn poll_output(&self, context: &Context<'_>) -> Poll<Bytes> {
        let mut state = self.0.borrow_mut();
        while state.out.len() < WRITE_BYTES && state.take_turn() {}
        if state.out.is_empty() {
            state.driver = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(state.out.split().freeze())
    }

    /// Consumes the complete frames in `input`. `opened` receives the id and the head of each new call, and must add its stream.
    pub(super) fn receive(
        &self,
        input: &mut BytesMut,
        mut opened: impl FnMut(u64, &[u8]) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        while let Some(mut header) = input.get(..HEADER_BYTES) {
            let kind = header.get_u8();
            let id = header.get_u64();
            let len = header.get_u32() as usize;
            if len > PAYLOAD_BYTES_MAX {
                return Err(Violation);
            }
            let Some(payload) = input.get(HEADER_BYTES..HEADER_BYTES + len) else { break };
            match Kind::try_from(i32::from(kind)) {
                Ok(Kind::Open) if !self.0.borrow().slots.contains_key(&id) => opened(id, payload)?,
                Ok(kind) => self.0.borrow_mut().receive(kind, id, payload)?,
                // A later version may have more kinds.
                Err(_) => {}
            }
            input.advance(HEADER_BYTES + len);
        }
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.0.borrow().slots.is_empty()
    }

    /// Whether new calls must use another connection.
    pub(super) fn is_closing(&self) -> bool {
        self.0.borrow().is_closing
    }

    /// Marks the connection as suspect, because the peer may be gone. New calls avoid it, and retryable calls stop waiting for it.
    pub(super) fn mark_suspect(&self) {
        let mut state = self.0.borrow_mut();
        state.is_closing = true;
        if !std::mem::replace(&mut state.is_suspect, true) {
            for slot in state.slots.values_mut() {
                slot.wake();
            }
        }
    }

    /// Aborts the calls of clients whose account the memory budget has closed.
    pub(super) fn abort_closed_accounts(&self) {
        let mut state = self.0.borrow_mut();
        let closed = state.slots.extract_if(|_, slot| slot.account.is_closed()).collect::<Vec<_>>();
        for (id, mut slot) in closed {
            slot.abort(Arrived::Reset);
            state.write(Kind::Reset, id, [&[], &[]]);
        }
    }

    /// Marks the connection as ended, and fails all its unfinished calls.
    pub(super) fn lose(&self) {
        let mut state = self.0.borrow_mut();
        state.is_lost = true;
        state.is_closing = true;
        state.slots.retain(|_, slot| !slot.is_finished);
        for slot in state.slots.values_mut() {
            slot.abort(Arrived::Lost);
        }
    }
}

/// One side of a call. Dropping it aborts the call, unless that has ended.
pub(super) struct ForwardedStream {
    streams: Rc<ForwardedStreams>,
    id: u64,
}

impl ForwardedStream {
    fn with<T>(&self, work: impl FnOnce(&mut Slot) -> T) -> Option<T> {
        self.streams.0.borrow_mut().slots.get_mut(&self.id).map(work)
    }

    /// Sets the task to abort together with the call.
    pub(super) fn served_by(&self, task: AbortHandle) {
        self.with(|slot| slot.task = Some(task));
    }

    /// Queues a frame whose payload is `prefix` followed by `payload`. Only a `Data` frame may have a prefix.
    pub(super) fn send(&self, kind: Kind, prefix: &[u8], payload: Bytes) {
        let state = &mut *self.streams.0.borrow_mut();
        let Some(slot) = state.slots.get_mut(&self.id) else { return };
        let is_over = if state.is_serving { !slot.needs_reset } else { slot.end.is_some() };
        if is_over || state.is_lost {
            return;
        }
        slot.is_finished |= state.is_serving && kind == Kind::End;
        let len = prefix.len() + payload.len();
        let data_bytes = if kind == Kind::Data { len } else { 0 };
        let is_free =
            slot.queue.is_empty() && state.turns.is_empty() && state.out.len() < WRITE_BYTES;
        if is_free && data_bytes <= slot.credit.min(PIECE_BYTES) {
            slot.credit -= data_bytes;
            slot.needs_reset |= kind == Kind::Open;
            return state.write(kind, self.id, [prefix, &payload]);
        }
        slot.queued_bytes += len;
        if !prefix.is_empty() {
            slot.queue.push_back((kind, Bytes::copy_from_slice(prefix)));
        }
        if kind != Kind::Data || !payload.is_empty() {
            slot.queue.push_back((kind, slot.account.hold(payload)));
        }
        state.schedule(self.id);
    }

    /// Whether so little is queued that the call may send more.
    pub(super) fn poll_writable(&self, context: &Context<'_>) -> Poll<()> {
        let poll = self.with(|slot| {
            if slot.queued_bytes < PIECE_BYTES {
                return Poll::Ready(());
            }
            slot.writer = Some(context.waker().clone());
            Poll::Pending
        });
        poll.unwrap_or(Poll::Ready(()))
    }

    /// Polls for the next message or status of the stream. With `may_leave`, a suspect connection is reported as lost. While the call
    /// waits, the peer gets new credit.
    pub(super) fn poll_next(&self, context: &Context<'_>, may_leave: bool) -> Poll<Arrived> {
        let state = &mut *self.streams.0.borrow_mut();
        let Some(slot) = state.slots.get_mut(&self.id) else { return Poll::Ready(Arrived::Reset) };
        if let Some(accept) = slot.accept.take() {
            return Poll::Ready(Arrived::Accept(accept));
        }
        if let Some(len) = first_len(&slot.input).filter(|&len| len <= slot.input.len()) {
            // An idle stream must not keep the buffer.
            let is_all = len == slot.input.len();
            let message =
                if is_all { std::mem::take(&mut slot.input) } else { slot.input.split_to(len) };
            slot.charge.set(slot.input.capacity());
            return Poll::Ready(Arrived::Message(message.freeze()));
        }
        match &slot.end {
            Some(Arrived::End(status)) => return Poll::Ready(Arrived::End(status.clone())),
            Some(Arrived::Reset) => return Poll::Ready(Arrived::Reset),
            Some(_) => return Poll::Ready(Arrived::Lost),
            None if may_leave && state.is_suspect => return Poll::Ready(Arrived::Lost),
            None => slot.reader = Some(context.waker().clone()),
        }
        if slot.unreleased > slot.allowed {
            let more = std::mem::take(&mut slot.unreleased);
            Self::allow(state, self.id, more);
        }
        Poll::Pending
    }

    /// The size of the next message with its prefix, as soon as it is known. `None` at the end.
    pub(super) fn poll_len(&self, context: &Context<'_>) -> Poll<Option<usize>> {
        let poll = self.with(|slot| match first_len(&slot.input) {
            None if slot.end.is_none() => {
                slot.reader = Some(context.waker().clone());
                Poll::Pending
            }
            len => Poll::Ready(len),
        });
        poll.unwrap_or(Poll::Ready(None))
    }

    /// The call has reserved memory for a message of this size, so the other side may send all of it.
    pub(super) fn set_reserved(&self, bytes: usize) {
        self.with(|slot| slot.reserved_bytes = bytes);
        Self::allow(&mut self.streams.0.borrow_mut(), self.id, bytes);
    }

    fn allow(state: &mut State, id: u64, bytes: usize) {
        let Some(slot) = state.slots.get_mut(&id) else { return };
        let more = u32::try_from(bytes).unwrap_or(u32::MAX);
        slot.allowed += more as usize;
        state.write(Kind::Credit, id, [&more.to_be_bytes(), &[]]);
    }
}

impl Drop for ForwardedStream {
    fn drop(&mut self) {
        let state = &mut *self.streams.0.borrow_mut();
        if state.slots.get(&self.id).is_some_and(|slot| slot.is_finished && !slot.queue.is_empty())
        {
            return;
        }
        if state.slots.remove(&self.id).is_some_and(|slot| slot.needs_reset && !slot.is_finished) {
            state.write(Kind::Reset, self.id, [&[], &[]]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::Budget;
    use crate::message::encode;

    /// The two ends of a connection, and the streams that the serving one has added.
    struct Connection {
        near: Rc<ForwardedStreams>,
        far: Rc<ForwardedStreams>,
        served: Vec<ForwardedStream>,
        account: Arc<Account>,
    }

    fn context() -> Context<'static> {
        Context::from_waker(Waker::noop())
    }

    fn message(bytes: usize) -> Bytes {
        encode(&vec![7_u8; bytes]).unwrap()
    }

    impl Connection {
        fn new(keyspaces: &[&str]) -> (Self, Vec<ForwardedStream>) {
            let account = Budget::new(1 << 30, &mut Default::default()).open(net::Remote::Unix);
            let (near, far) = (ForwardedStreams::new(false), ForwardedStreams::new(true));
            let open = |name: &&str| near.open(name, &account, name.as_bytes().to_vec().into());
            let calls = keyspaces.iter().map(open).collect();
            let mut connection = Self { near, far, served: Vec::new(), account };
            connection.exchange();
            (connection, calls)
        }

        /// Passes one write in each direction. Returns whether there was any.
        fn exchange(&mut self) -> bool {
            let ends = [(&self.near, &self.far), (&self.far, &self.near)];
            let passed = ends.map(|(from, to)| {
                let Poll::Ready(bytes) = from.poll_output(&context()) else { return false };
                let add = |id, head: &[u8]| {
                    self.served.push(to.add(id, str::from_utf8(head).unwrap(), &self.account));
                    Ok(())
                };
                to.receive(&mut BytesMut::from(bytes), add).is_ok()
            });
            passed.contains(&true)
        }
    }

    #[test]
    fn a_client_that_does_not_read_blocks_only_its_own_call() {
        let (mut connection, calls) = Connection::new(&["a", "a"]);
        let large = message(3 * RESPONSE_WINDOW_BYTES);
        connection.served.iter().for_each(|stream| stream.send(Kind::Data, &[], large.clone()));
        let arrived = loop {
            while connection.exchange() {}
            if let Poll::Ready(arrived) = calls[1].poll_next(&context(), false) {
                break arrived;
            }
        };
        assert_eq!(arrived, Arrived::Message(large));
        assert_eq!(calls[0].with(|slot| slot.input.len()), Some(RESPONSE_WINDOW_BYTES));
        assert!(connection.served[0].poll_writable(&context()).is_pending());
    }

    #[test]
    fn a_keyspace_does_not_wait_for_the_many_calls_of_another() {
        let (mut connection, calls) = Connection::new(&[&["busy"; 100][..], &["calm"]].concat());
        for (number, stream) in connection.served.iter().enumerate() {
            stream.send(Kind::Data, &[], message(if number < 100 { 100_000 } else { 10 }));
        }
        connection.exchange();
        assert_eq!(
            calls[100].poll_next(&context(), false),
            Poll::Ready(Arrived::Message(message(10)))
        );
    }

    #[test]
    fn a_call_ends_with_its_status_a_reset_or_the_connection() {
        let (mut connection, calls) = Connection::new(&["a"; 3]);
        connection.served[0].send(Kind::Data, &[], message(PIECE_BYTES));
        connection.served[0].send(Kind::End, &[], "status".into());
        connection.served.drain(..2);
        while connection.exchange() {}
        connection.near.mark_suspect();
        let next = |number: usize, may_leave| calls[number].poll_next(&context(), may_leave);
        assert_eq!(next(0, true), Poll::Ready(Arrived::Message(message(PIECE_BYTES))));
        assert_eq!(next(0, true), Poll::Ready(Arrived::End("status".into())));
        assert_eq!(next(1, true), Poll::Ready(Arrived::Reset));
        assert_eq!([next(2, false), next(2, true)], [Poll::Pending, Poll::Ready(Arrived::Lost)]);
        drop(calls);
        connection.exchange();
        assert_eq!(connection.served[0].poll_next(&context(), false), Poll::Ready(Arrived::Reset));
        assert!(connection.near.is_idle());
    }

    #[test]
    fn data_beyond_the_credit_is_a_violation() {
        let (connection, _calls) = Connection::new(&["a"]);
        connection.near.0.borrow_mut().write(Kind::Data, 1, [&vec![0; REQUEST_WINDOW_BYTES], &[0]]);
        let Poll::Ready(bytes) = connection.near.poll_output(&context()) else { panic!() };
        assert_eq!(connection.far.receive(&mut bytes.into(), |_, _| Ok(())), Err(Violation));
    }
}
