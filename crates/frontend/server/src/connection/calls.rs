//! The running calls of a connection. The task of the connection polls them as futures.
//!
//! Each call has its own waker. So a connection with thousands of watches polls only the calls that were woken. A waker
//! adds its call to a list. Only the first call in the list wakes the task of the connection, so a commit that many
//! calls wait for causes a single wake-up.
//!
//! A slot is reused for later calls, together with its waker. If an earlier call has left a clone of the waker
//! somewhere, this clone may wake the wrong call. That only causes an unnecessary poll.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};

use http2::{StreamId, Tag};

/// The memory of a slot, which remains until the connection ends.
const SLOT_BYTES: usize = 256;
/// The memory of a running call without its messages. A watch stream needs the most.
const CALL_BYTES: usize = 6 << 10;

/// A running call. It sends its response itself.
pub(super) type Running = Pin<Box<dyn Future<Output = ()>>>;

/// The calls that were woken, possibly by other threads.
#[derive(Default)]
struct Woken {
    slots: Vec<u32>,
    /// Wakes the task of the connection. `None` if it was already woken.
    connection: Option<Waker>,
}

#[derive(Default)]
struct WokenList(Mutex<Woken>);

impl WokenList {
    fn list(&self) -> MutexGuard<'_, Woken> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wakes the call in a slot.
struct SlotWaker {
    woken: Arc<WokenList>,
    slot: u32,
    /// The slot is already in the list.
    is_queued: AtomicBool,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        let connection = {
            let mut list = self.woken.list();
            list.slots.push(self.slot);
            // The first call takes the waker. `has_woken` stores it again.
            list.connection.take()
        };
        if let Some(connection) = connection {
            connection.wake();
        }
    }
}

struct Slot {
    call: Option<Running>,
    stream: Option<StreamId>,
    /// The size of the call's headers, of which it may keep copies.
    head_bytes: usize,
    slot_waker: Arc<SlotWaker>,
    waker: Waker,
}

/// The running calls of a connection.
#[derive(Default)]
pub(super) struct Calls {
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// The sum of `head_bytes` over all slots.
    head_bytes: usize,
    woken: Arc<WokenList>,
    /// An empty list, to reuse its memory.
    spare: Vec<u32>,
}

impl Calls {
    /// The approximate memory of the calls and their slots, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let running = self.slots.len() - self.free.len();
        self.slots.len() * SLOT_BYTES + running * CALL_BYTES + self.head_bytes
    }

    /// Reserves a slot for a call on `stream`, whose headers have this size.
    pub(super) fn reserve(&mut self, stream: StreamId, head_bytes: usize) -> Tag {
        let slot = self.free.pop().unwrap_or_else(|| {
            let slot = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
            let woken = Arc::clone(&self.woken);
            let slot_waker = Arc::new(SlotWaker { woken, slot, is_queued: AtomicBool::new(false) });
            let waker = Waker::from(Arc::clone(&slot_waker));
            self.slots.push(Slot { call: None, stream: None, head_bytes: 0, slot_waker, waker });
            slot
        });
        self.slots[slot as usize].stream = Some(stream);
        self.slots[slot as usize].head_bytes = head_bytes;
        self.head_bytes += head_bytes;
        Tag(slot)
    }

    /// Polls a call for the first time, and stores it in its slot if it has to wait. Returns whether the call has
    /// ended.
    pub(super) fn start(&mut self, tag: Tag, mut call: Running) -> bool {
        let slot = &mut self.slots[tag.0 as usize];
        assert!(
            slot.call.is_none() && slot.stream.is_some(),
            "the slot must be reserved and empty"
        );
        if call.as_mut().poll(&mut Context::from_waker(&slot.waker)).is_ready() {
            slot.stream = None;
            self.head_bytes -= slot.head_bytes;
            self.free.push(tag.0);
            return true;
        }
        slot.call = Some(call);
        false
    }

    /// Drops a call, whatever it is waiting for.
    pub(super) fn cancel(&mut self, tag: Tag) {
        let slot = &mut self.slots[tag.0 as usize];
        slot.stream = None;
        if slot.call.take().is_some() {
            self.head_bytes -= slot.head_bytes;
            self.free.push(tag.0);
        }
    }

    /// Drops all calls.
    pub(super) fn clear(&mut self) {
        for slot in 0..self.slots.len() {
            self.cancel(Tag(u32::try_from(slot).unwrap_or(u32::MAX)));
        }
    }

    /// Polls a call in the next round.
    pub(super) fn wake(&self, tag: Tag) {
        self.slots[tag.0 as usize].slot_waker.wake_by_ref();
    }

    /// Polls all calls in the next round.
    pub(super) fn wake_all(&self) {
        for slot in self.slots.iter().filter(|slot| slot.call.is_some()) {
            slot.slot_waker.wake_by_ref();
        }
    }

    /// Whether a call was woken since the last round. If not, the next call that is woken will wake `connection`.
    pub(super) fn has_woken(&self, connection: &Waker) -> bool {
        let mut list = self.woken.list();
        if !list.slots.is_empty() {
            return true;
        }
        if !list.connection.as_ref().is_some_and(|waker| waker.will_wake(connection)) {
            list.connection = Some(connection.clone());
        }
        false
    }

    /// Polls the calls that were woken. Calls `done` for those that have ended.
    pub(super) fn poll_woken(&mut self, mut done: impl FnMut(StreamId, Tag)) {
        let mut woken = std::mem::take(&mut self.spare);
        std::mem::swap(&mut woken, &mut self.woken.list().slots);
        for number in woken.drain(..) {
            let slot = &mut self.slots[number as usize];
            // Reset this before the poll, so that an event during the poll wakes the call again.
            slot.slot_waker.is_queued.store(false, Ordering::Release);
            let Some(call) = &mut slot.call else { continue };
            if call.as_mut().poll(&mut Context::from_waker(&slot.waker)).is_ready() {
                slot.call = None;
                self.head_bytes -= slot.head_bytes;
                self.free.push(number);
                if let Some(stream) = slot.stream.take() {
                    done(stream, Tag(number));
                }
            }
        }
        self.spare = woken;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::rc::Rc;
    use std::sync::atomic::AtomicUsize;
    use std::task::Poll;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn only_woken_calls_are_polled_and_the_connection_is_woken_once() {
        let wakes = Arc::new(Wakes::default());
        let connection = Waker::from(Arc::clone(&wakes));
        let mut calls = Calls::default();
        let polled = Rc::new(Cell::new(0));
        let mut tags = Vec::new();
        for number in 0..5 {
            let tag = calls.reserve(StreamId(2 * number + 1), 100);
            let (polled, mut left) = (Rc::clone(&polled), 2);
            let call = poll_fn(move |_| {
                polled.set(polled.get() + 1);
                left -= 1;
                if left == 0 { Poll::Ready(()) } else { Poll::Pending }
            });
            assert!(!calls.start(tag, Box::pin(call)));
            tags.push(tag);
        }
        assert!(!calls.has_woken(&connection));
        for tag in &tags[1..4] {
            calls.wake(*tag);
            calls.wake(*tag);
        }
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        assert!(calls.has_woken(&connection));
        calls.cancel(tags[3]);
        let mut done = Vec::new();
        calls.poll_woken(|stream, _| done.push(stream));
        assert_eq!((polled.get(), done), (7, vec![StreamId(3), StreamId(5)]));
        assert!(!calls.has_woken(&connection));
        // Slots are reused.
        let again = calls.reserve(StreamId(101), 7);
        assert!(tags[1..4].contains(&again));
        assert!(calls.start(again, Box::pin(async {})));
        assert_eq!(calls.head_bytes, 200);
    }
}
