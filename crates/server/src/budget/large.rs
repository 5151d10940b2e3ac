//! Memory for the responses of large reads.
//!
//! The size of a response is unknown before it is read. So a [`Meter`] reserves memory while the read proceeds. If there
//! is none, the read continues without keeping the keys, only to find the size. It then waits for this amount, and starts
//! again. So no read waits while it holds memory or a thread.
//!
//! The next read is that of the address that has reserved and waits for the fewest bytes, and there the smallest one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use etcd::{Code, Error};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;

use super::{Account, Address, Budget, Charge, Held, lock, signed};
use crate::grpc::Status;

/// A read may use this much without a reservation. Its reservation grows in such steps, too.
const STEP_BYTES: usize = 2 << 20;

/// The memory for a key of a response, in addition to its content.
const KEY_BYTES: usize = 128;

/// The reservations, and the reads that wait for one.
pub(super) struct Queue {
    limit_bytes: usize,
    state: Mutex<State>,
    pub(super) waiting: Gauge,
}

#[derive(Default)]
struct State {
    reserved_bytes: usize,
    /// Contains no zeros.
    by_address: BTreeMap<Address, usize>,
    waiting: Vec<Waiting>,
}

struct Waiting {
    account: Arc<Account>,
    bytes: usize,
    granted: oneshot::Sender<Reservation>,
}

/// How fast a client receives its large responses.
#[derive(Default)]
pub(super) struct Reading {
    /// The number of complete responses that it has not received yet.
    unread: AtomicUsize,
    /// The bytes that it has received since the last check.
    received_bytes: AtomicU64,
    /// Whether it has had such responses all the time since the last check.
    was_behind: AtomicBool,
}

/// Memory for a large response.
struct Reservation {
    /// Counts the memory until the response is complete. Then the connection charges for the message.
    charge: Charge,
    bytes: usize,
    is_complete: bool,
}

/// Measures the keys that a read keeps, and reserves memory for them and for their encoding.
#[derive(Default)]
pub(crate) struct Meter {
    needed_bytes: usize,
    is_refused: bool,
    reservation: Option<Reservation>,
}

impl Queue {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, state: Mutex::default(), waiting: Gauge::default() }
    }

    fn try_reserve(&self, address: Address, bytes: usize) -> bool {
        lock(&self.state).try_reserve(address, bytes, self.limit_bytes)
    }

    /// Returns memory, and passes as much as possible on to waiting reads.
    fn release(&self, address: Address, bytes: usize) {
        let mut state = lock(&self.state);
        state.reserved_bytes -= bytes;
        let left = state.by_address.remove(&address).unwrap_or(0) - bytes;
        state.by_address.extend((left > 0).then_some((address, left)));
        self.grant(state);
    }

    fn grant(&self, mut state: MutexGuard<'_, State>) {
        state.waiting.retain(|waiting| !waiting.granted.is_closed());
        let granted: Vec<_> = std::iter::from_fn(|| state.grant_next(self.limit_bytes)).collect();
        self.waiting.set(signed(state.waiting.len()));
        // A reservation that its read no longer takes is dropped, which needs the lock.
        drop(state);
        for Waiting { account, bytes, granted } in granted {
            let _ = granted.send(Reservation::new(&account, bytes));
        }
    }
}

impl State {
    fn try_reserve(&mut self, address: Address, bytes: usize, limit_bytes: usize) -> bool {
        let fits = self.reserved_bytes + bytes <= limit_bytes;
        if fits {
            self.reserved_bytes += bytes;
            *self.by_address.entry(address).or_default() += bytes;
        }
        fits
    }

    fn grant_next(&mut self, limit_bytes: usize) -> Option<Waiting> {
        self.waiting.first()?;
        let mut demand = self.by_address.clone();
        for waiting in &self.waiting {
            *demand.entry(waiting.account.address()).or_default() += waiting.bytes;
        }
        let order = |w: &Waiting| (demand[&w.account.address()], w.bytes);
        let (at, next) =
            self.waiting.iter().enumerate().min_by_key(|(_, waiting)| order(waiting))?;
        let fits = self.try_reserve(next.account.address(), next.bytes, limit_bytes);
        fits.then(|| self.waiting.remove(at))
    }
}

impl Budget {
    /// If reads wait for memory, closes the connections that have had unread large responses since the last call, and have
    /// received less than `bytes_min` in this time.
    pub(crate) fn close_slow_readers(&self, bytes_min: u64) {
        // This removes the reads that no longer wait.
        self.large.grant(lock(&self.large.state));
        if lock(&self.large.state).reserved_bytes == 0 {
            return;
        }
        for account in self.all_accounts() {
            let Reading { unread, received_bytes, was_behind } = &account.reading;
            let is_slow = received_bytes.swap(0, Relaxed) < bytes_min;
            let is_behind = unread.load(Relaxed) > 0;
            if was_behind.swap(is_behind, Relaxed) && is_slow && self.large.waiting.get() > 0 {
                account.close("it does not read its responses, and other reads wait");
            }
        }
    }
}

impl Account {
    /// Counts bytes that the socket has accepted.
    pub(crate) fn sent(&self, bytes: usize) {
        self.reading.received_bytes.fetch_add(bytes as u64, Relaxed);
    }
}

impl Reservation {
    /// The queue must already count the bytes.
    fn new(account: &Arc<Account>, bytes: usize) -> Self {
        Self { charge: account.charge(bytes), bytes, is_complete: false }
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.charge.account.budget.large.release(self.charge.account.address(), bytes);
    }

    /// Reduces the reservation to the size of the encoded response, and keeps it until this was sent.
    fn hold(mut self, response: Bytes) -> Bytes {
        self.charge.set(0);
        self.release(self.bytes.saturating_sub(response.len()));
        self.charge.account.reading.unread.fetch_add(1, Relaxed);
        self.is_complete = true;
        Bytes::from_owner(Held(response, self))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.charge.set(0);
        let reading = &self.charge.account.reading;
        if self.is_complete && reading.unread.fetch_sub(1, Relaxed) == 1 {
            reading.was_behind.store(false, Relaxed);
        }
        self.release(self.bytes);
    }
}

impl Meter {
    /// Whether the read may keep a key of this size. After the first refusal, the response is incomplete.
    pub(crate) fn keep(&mut self, account: &Arc<Account>, bytes: usize) -> bool {
        self.needed_bytes += 2 * bytes + KEY_BYTES;
        let reserved = self.reservation.as_ref().map_or(0, |reservation| reservation.bytes);
        let missing = self.needed_bytes.saturating_sub(reserved + STEP_BYTES);
        if missing > 0 && !self.is_refused {
            let more = missing.next_multiple_of(STEP_BYTES);
            self.is_refused =
                account.is_closed() || !account.budget.large.try_reserve(account.address(), more);
            if !self.is_refused {
                let all = self.reservation.get_or_insert_with(|| Reservation::new(account, 0));
                all.bytes += more;
                all.charge.set(all.bytes);
            }
        }
        !self.is_refused
    }

    /// Whether the read has not kept all keys. It must then [wait](Meter::wait).
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Keeps the memory of a complete read until its encoded response was sent.
    pub(crate) fn hold(self, response: Bytes) -> Bytes {
        match self.reservation {
            Some(reservation) => reservation.hold(response),
            None => response,
        }
    }

    /// Waits for the memory that a refused read needs. Returns the meter for its next attempt.
    ///
    /// # Errors
    /// If the response can never fit, or if there is no memory within `timeout`.
    pub(crate) async fn wait(
        self,
        account: &Arc<Account>,
        timeout: Duration,
    ) -> Result<Self, Status> {
        let (bytes, queue) = (self.needed_bytes, &account.budget.large);
        if bytes > queue.limit_bytes {
            return Err(too_large(bytes, account.budget.limit_bytes));
        }
        let (granted, reservation) = oneshot::channel();
        lock(&queue.state).waiting.push(Waiting { account: Arc::clone(account), bytes, granted });
        drop(self);
        queue.grant(lock(&queue.state));
        match tokio::time::timeout(timeout, reservation).await {
            Ok(Ok(reservation)) => Ok(Self { reservation: Some(reservation), ..Self::default() }),
            _ => Err(Error::TooManyRequests.into()),
        }
    }
}

fn too_large(bytes: usize, limit_bytes: i64) -> Status {
    let message = format!(
        "quorate: this response needs {} MiB of memory, but all clients together may use {} MiB: read the \
         keys in pages with a limit, or raise --client-memory-bytes to at least {}",
        bytes >> 20,
        limit_bytes >> 20,
        bytes.div_ceil(3) * 4
    );
    Status { is_without_effect: true, ..Status::new(Code::ResourceExhausted, message) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{MIB, budget, host};
    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    fn read(account: &Arc<Account>, mib: usize) -> Meter {
        let mut meter = Meter::default();
        for _ in 0..mib {
            meter.keep(account, MIB);
        }
        meter
    }

    fn respond(account: &Arc<Account>, mib: usize) -> Bytes {
        read(account, mib).hold(vec![0; mib * MIB].into())
    }

    #[tokio::test]
    async fn the_address_with_the_least_memory_is_next() {
        let budget = budget(64 * MIB);
        let (greedy, modest) = (budget.open(host(1)), budget.open(host(2)));
        let (first, _second) = (respond(&greedy, 16), respond(&greedy, 16));
        let again = read(&greedy, 10);
        assert!(again.is_refused());
        let mut again = Box::pin(again.wait(&greedy, LONG));
        assert!(tokio::time::timeout(Duration::ZERO, &mut again).await.is_err());
        let mut larger = Box::pin(read(&modest, 12).wait(&modest, LONG));
        assert!(tokio::time::timeout(Duration::ZERO, &mut larger).await.is_err());
        drop(first);
        let _granted = larger.await.unwrap();
        assert_eq!(budget.large.waiting.get(), 1);
    }

    #[tokio::test]
    async fn only_slow_readers_are_closed_and_only_while_reads_wait() {
        let budget = budget(64 * MIB);
        let [slow, fast, next] = [1, 2, 3].map(|number| budget.open(host(number)));
        let _responses = [respond(&slow, 16), respond(&fast, 16)];
        budget.close_slow_readers(1000);
        budget.close_slow_readers(1000);
        assert!(!slow.is_closed());
        let mut waiting = Box::pin(read(&next, 12).wait(&next, LONG));
        assert!(tokio::time::timeout(Duration::ZERO, &mut waiting).await.is_err());
        slow.sent(999);
        fast.sent(1000);
        budget.close_slow_readers(1000);
        assert_eq!([&slow, &fast, &next].map(|account| account.is_closed()), [true, false, false]);
    }

    #[tokio::test]
    async fn a_response_that_can_never_fit_fails_at_once() {
        let account = budget(64 * MIB).open(host(1));
        let error = read(&account, 30).wait(&account, LONG).await.err().unwrap();
        assert!(error.message.contains("needs 60 MiB"), "{}", error.message);
        assert_eq!(account.budget.used.get(), 0);
    }
}
