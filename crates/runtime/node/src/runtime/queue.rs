//! A queue from many threads to one. An idle receiver sleeps immediately.
//!
//! Other channels spin and yield before they sleep, because an item might arrive soon. This takes CPU time from the
//! other threads of a small machine. With a single client, the threads of a member mostly wait for each other, and
//! yielding used a sixth of their CPU time. The receiver of this queue takes all waiting items at once, processes them
//! without locking, and then sleeps. Senders only wake it if it sleeps.
//!
//! The queue is unbounded. Each sender needs its own limit.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

struct State<T> {
    items: VecDeque<T>,
    senders: usize,
    is_received: bool,
    sleeps: bool,
    /// The time at which a sender has woken the receiver. Cleared when the receiver runs again.
    woken_at: Option<Instant>,
}

struct Channel<T> {
    state: Mutex<State<T>>,
    wake: Condvar,
}

impl<T> Channel<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The sending end.
pub(crate) struct Sender<T>(Arc<Channel<T>>);

/// The receiving end.
pub(crate) struct Receiver<T> {
    shared: Arc<Channel<T>>,
    /// Items that were already taken from the shared queue.
    taken: VecDeque<T>,
    woken_at: Option<Instant>,
}

/// The reason why nothing was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nothing {
    /// No item arrived in time.
    Timeout,
    /// All senders were dropped, so no item will arrive.
    Disconnected,
}

/// Creates a queue.
pub(crate) fn queue<T>() -> (Sender<T>, Receiver<T>) {
    let state = State {
        items: VecDeque::new(),
        senders: 1,
        is_received: true,
        sleeps: false,
        woken_at: None,
    };
    let shared = Arc::new(Channel { state: Mutex::new(state), wake: Condvar::new() });
    (Sender(Arc::clone(&shared)), Receiver { shared, taken: VecDeque::new(), woken_at: None })
}

impl<T> Sender<T> {
    /// Appends `item`, or returns it if the receiver was dropped.
    pub(crate) fn send(&self, item: T) -> Result<(), T> {
        let mut state = self.0.lock();
        if !state.is_received {
            return Err(item);
        }
        state.items.push_back(item);
        self.wake_receiver(state);
        Ok(())
    }

    /// Appends `items`, or returns them if the receiver was dropped. It finds all of them when it wakes.
    pub(crate) fn send_all(&self, items: Vec<T>) -> Result<(), Vec<T>> {
        let mut state = self.0.lock();
        if !state.is_received {
            return Err(items);
        }
        state.items.extend(items);
        self.wake_receiver(state);
        Ok(())
    }

    fn wake_receiver(&self, mut state: MutexGuard<'_, State<T>>) {
        let wakes = std::mem::take(&mut state.sleeps);
        if wakes {
            state.woken_at = Some(Instant::now());
        }
        drop(state);
        if wakes {
            self.0.wake.notify_one();
        }
    }

    /// Whether the receiver was dropped.
    pub(crate) fn is_closed(&self) -> bool {
        !self.0.lock().is_received
    }

    /// The number of items in the shared queue. Items that the receiver has already taken do not count.
    pub(crate) fn len(&self) -> usize {
        self.0.lock().items.len()
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 && std::mem::take(&mut state.sleeps) {
            self.0.wake.notify_one();
        }
    }
}

impl<T> Receiver<T> {
    /// Returns the next item if there is one.
    pub(crate) fn try_recv(&mut self) -> Option<T> {
        if self.taken.is_empty() {
            std::mem::swap(&mut self.shared.lock().items, &mut self.taken);
        }
        self.taken.pop_front()
    }

    /// Waits for the next item.
    pub(crate) fn recv(&mut self) -> Result<T, Nothing> {
        self.wait(None)
    }

    /// Waits for the next item, but not longer than `timeout`.
    pub(crate) fn recv_timeout(&mut self, timeout: Duration) -> Result<T, Nothing> {
        self.wait(Some(timeout))
    }

    /// The time since the arrival of the item that has ended the last sleep. It is zero from the second call on.
    pub(crate) fn take_wake_delay(&mut self) -> Duration {
        self.woken_at.take().map_or(Duration::ZERO, |at| at.elapsed())
    }

    fn wait(&mut self, timeout: Option<Duration>) -> Result<T, Nothing> {
        if let Some(item) = self.taken.pop_front() {
            return Ok(item);
        }
        let mut deadline = None;
        let mut state = self.shared.lock();
        while state.items.is_empty() {
            if state.senders == 0 {
                return Err(Nothing::Disconnected);
            }
            state.sleeps = true;
            let Some(timeout) = timeout else {
                state = self.shared.wake.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let now = Instant::now();
            let left = deadline.get_or_insert(now + timeout).saturating_duration_since(now);
            if left.is_zero() {
                state.sleeps = false;
                return Err(Nothing::Timeout);
            }
            let woken = self.shared.wake.wait_timeout(state, left);
            (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
        state.sleeps = false;
        self.woken_at = state.woken_at.take();
        std::mem::swap(&mut state.items, &mut self.taken);
        drop(state);
        self.taken.pop_front().ok_or(Nothing::Timeout)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.is_received = false;
        // Drop the items without holding the lock, because they may send to this queue when they are dropped.
        let items = std::mem::take(&mut state.items);
        drop(state);
        drop(items);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn items_of_a_sender_keep_their_order() {
        const ITEMS: u32 = 20_000;
        let (sender, mut receiver) = queue();
        let threads: Vec<_> = (0..4)
            .map(|thread| {
                let sender = sender.clone();
                thread::spawn(move || {
                    (0..ITEMS).for_each(|item| sender.send((thread, item)).unwrap());
                })
            })
            .collect();
        drop(sender);
        let mut next = [0; 4];
        while let Ok((thread, item)) = receiver.recv() {
            assert_eq!(item, next[thread]);
            next[thread] += 1;
        }
        assert_eq!(next, [ITEMS; 4]);
        assert_eq!(receiver.recv_timeout(Duration::ZERO), Err(Nothing::Disconnected));
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    }

    #[test]
    fn a_sleeping_receiver_is_woken_by_items_and_by_the_last_sender() {
        let (sender, mut receiver) = queue();
        let (reports, mut reported) = queue();
        let sleeper = thread::spawn(move || {
            while let Ok(item) = receiver.recv() {
                reports.send(item).unwrap();
            }
        });
        for item in 0..1_000 {
            sender.send(item).unwrap();
            assert_eq!(reported.recv(), Ok(item));
        }
        drop(sender);
        sleeper.join().unwrap();
        assert_eq!(reported.recv(), Err(Nothing::Disconnected));
    }

    #[test]
    fn waiting_ends_at_the_timeout_and_loses_no_items() {
        let (sender, mut receiver) = queue();
        assert_eq!(receiver.try_recv(), None);
        assert_eq!(receiver.recv_timeout(Duration::from_millis(1)), Err(Nothing::Timeout));
        (0..3).for_each(|item| sender.send(item).unwrap());
        assert_eq!(sender.len(), 3);
        assert_eq!(receiver.recv_timeout(Duration::ZERO), Ok(0));
        sender.send(3).unwrap();
        assert_eq!(sender.len(), 1);
        assert_eq!([receiver.try_recv(), receiver.try_recv()], [Some(1), Some(2)]);
        drop(receiver);
        assert_eq!(sender.send(4), Err(4));
    }

    #[test]
    fn remaining_items_are_dropped_with_the_receiver() {
        let (sender, receiver) = queue();
        let item = Arc::new(());
        sender.send(Arc::clone(&item)).unwrap();
        drop(receiver);
        assert_eq!(Arc::strong_count(&item), 1);
    }
}
