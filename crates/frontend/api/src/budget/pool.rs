//! Pools of memory that is reserved before it is allocated. There is one pool for responses and events, and one for requests. So a call
//! that holds the memory of its request can wait for the memory of its response without a deadlock.
//!
//! A client must not block the reservations of other clients for long. While a reservation waits, the server closes a connection in two
//! cases:
//!
//! - The connection is too slow to send or receive the messages for which it holds memory. It is spared if it belongs to a different
//!   keyspace than the waiting reservation, and that keyspace holds little.
//! - The reservation has been first in the queue for [`PATIENCE_CHECKS`] checks, and even with it, its owner would hold less than the owner
//!   of the connection.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use keyspace::Error;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;

use super::queue::{Queue, Waiting};
use super::{Account, Budget, Charge, Held, Owner, lock, signed};
use crate::failure::Failure;

/// After this many checks, the first reservation in the queue stops waiting for clients that hold more: their connections are closed.
const PATIENCE_CHECKS: u32 = 4;

/// A keyspace with less than this fraction of a pool never loses a connection to the reservations of other keyspaces.
const SPARED_FRACTION: usize = 8;

/// The memory of a request that waits: the first window of its stream, and its call.
const WAITING_REQUEST_BYTES: usize = 160 << 10;

/// What memory is reserved for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    Responses,
    Requests,
}

type Granted = (Arc<Account>, oneshot::Sender<Reservation>);

/// The reservations for one use, and those that wait.
pub(super) struct Pool {
    pub(super) limit_bytes: usize,
    queue: Mutex<Queue<Granted>>,
    /// The number of the reservation that was first in the queue at the last check, and for how many checks it has been first.
    blocked: Mutex<(u64, u32)>,
    pub(super) waiting: Gauge,
}

/// The reserved memory of a connection, and the data that shows whether its client transfers messages too slowly.
#[derive(Default)]
pub(super) struct Holdings {
    bytes: [AtomicUsize; 2],
    /// The number of reservations whose message the client is still sending or receiving.
    in_transit: AtomicUsize,
    /// The bytes that the client has sent and received since the last check.
    moved_bytes: AtomicU64,
    /// Whether `in_transit` has been above 0 all the time since the last check.
    was_behind: AtomicBool,
}

/// Memory of a pool, until this value is dropped.
pub(crate) struct Reservation {
    /// Counts the memory until the connection charges for the message.
    charge: Charge,
    purpose: Use,
    owner: Owner,
    bytes: usize,
    is_in_transit: bool,
}

/// Removes a reservation from the queue when its call no longer waits.
struct Queued<'a>(&'a Budget, Use, Owner, u64);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let Self(budget, purpose, owner, number) = *self;
        let mut queue = lock(&budget.pool(purpose).queue);
        if let Some(_removed) = queue.remove(owner, number) {
            budget.grant(purpose, queue);
        }
    }
}

impl Pool {
    pub(super) fn new(limit_bytes: usize) -> Self {
        let queue = Mutex::new(Queue::new());
        Self { limit_bytes, queue, blocked: Mutex::default(), waiting: Gauge::default() }
    }
}

impl Budget {
    pub(super) fn pool(&self, purpose: Use) -> &Pool {
        &self.pools[purpose as usize]
    }

    /// Whether a reservation fits. `uncharged` bytes were reserved, but do not count for an account yet.
    ///
    /// If connections and calls have used up the budget, each keyspace still gets one reservation at a time. If that exceeds the budget,
    /// connections of the largest keyspace are closed.
    fn fits(
        &self,
        (purpose, queue): (Use, &Queue<Granted>),
        owner: Owner,
        bytes: usize,
        uncharged: usize,
    ) -> bool {
        let is_free = self.used.get() + signed(bytes + uncharged) <= self.comfortable_bytes();
        queue.reserved_bytes + bytes <= self.pool(purpose).limit_bytes
            && (is_free || queue.held(owner).0 == 0)
    }

    /// Grants waiting reservations, in the order of the queue, as long as they fit.
    fn grant(&self, purpose: Use, mut queue: MutexGuard<'_, Queue<Granted>>) {
        let mut granted = Vec::new();
        let mut uncharged = 0;
        while let Some((owner, &Waiting { number, bytes, .. })) = queue.next()
            && self.fits((purpose, &queue), owner, bytes, uncharged)
        {
            queue.reserve(owner, bytes);
            uncharged += bytes;
            granted.extend(queue.remove(owner, number).map(|waiting| (owner, waiting)));
        }
        self.pool(purpose).waiting.set(signed(queue.waiting));
        // Unlock before sending. If a call has stopped waiting, its reservation is dropped here, and dropping takes the lock.
        drop(queue);
        for (owner, Waiting { bytes, value: (account, sender), .. }) in granted {
            let mut reservation = Reservation::of(&account, purpose, owner);
            reservation.count(bytes);
            let _if_still_wanted = sender.send(reservation);
        }
    }

    /// Closes the connections that block waiting reservations. A client is slow if it has transferred less than `bytes_min` since the last
    /// call of this function.
    pub fn close_slow_clients(&self, bytes_min: u64) {
        if self.pools.iter().all(|pool| lock(&pool.queue).reserved_bytes == 0) {
            return;
        }
        let is_slow = |account: &Account| {
            let Holdings { in_transit, moved_bytes, was_behind, .. } = &account.holdings;
            let is_slow = moved_bytes.swap(0, Relaxed) < bytes_min;
            was_behind.swap(in_transit.load(Relaxed) > 0, Relaxed) && is_slow
        };
        let accounts: Vec<_> = self.all_accounts().into_iter().map(|a| (is_slow(&a), a)).collect();
        for purpose in [Use::Responses, Use::Requests] {
            // Connections and calls may have freed memory.
            self.grant(purpose, lock(&self.pool(purpose).queue));
            self.close_holders(purpose, &accounts);
        }
    }

    fn close_holders(&self, purpose: Use, accounts: &[(bool, Arc<Account>)]) {
        let pool = self.pool(purpose);
        let queue = lock(&pool.queue);
        let Some((next, &Waiting { number, bytes, .. })) = queue.next() else { return };
        let mut blocked = lock(&pool.blocked);
        *blocked = (number, if blocked.0 == number { blocked.1 + 1 } else { 0 });
        let mut missing = (queue.reserved_bytes + bytes).saturating_sub(pool.limit_bytes);
        let held = |account: &Account| account.holdings.bytes[purpose as usize].load(Relaxed);
        let mut holders: Vec<_> = accounts.iter().filter(|(_, one)| held(one) > 0).collect();
        holders.sort_by_cached_key(|(is_slow, account)| {
            std::cmp::Reverse((*is_slow, queue.held(account.owner()), held(account)))
        });
        for (is_slow, account) in holders {
            let owner = account.owner();
            let holds_little = queue.held(owner).0 < pool.limit_bytes / SPARED_FRACTION;
            let is_overdue = blocked.1 >= PATIENCE_CHECKS && missing > 0;
            if *is_slow && (owner.tenant == next.tenant || !holds_little) {
                account.close_for_memory(
                    "it is too slow to send or receive large messages, and others wait",
                );
            } else if is_overdue && queue.holds_less((next, bytes), (owner, 0)) {
                account
                    .close_for_memory("it has held more than its share for long, and others wait");
            } else {
                continue;
            }
            missing = missing.saturating_sub(held(account));
        }
    }
}

impl Account {
    /// Counts bytes that the client has sent or received.
    pub fn count_transferred(&self, bytes: usize) {
        self.holdings.moved_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// The largest possible reservation.
    pub(crate) fn reservation_bytes_max(&self, purpose: Use) -> usize {
        self.budget.pool(purpose).limit_bytes
    }

    /// Waits until `bytes` are reserved, or the whole pool if that is smaller. The caller must not hold another reservation of this pool,
    /// because that could deadlock.
    pub(crate) async fn reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Reservation {
        let budget = &*self.budget;
        let owner = self.owner();
        let (sender, granted) = oneshot::channel();
        let _queued = {
            let pool = budget.pool(purpose);
            let mut queue = lock(&pool.queue);
            let number = queue.push(owner, bytes.min(pool.limit_bytes), (Arc::clone(self), sender));
            budget.grant(purpose, queue);
            Queued(budget, purpose, owner, number)
        };
        granted.await.expect("only a grant or this function removes the reservation from the queue")
    }

    /// Like [`Account::reserve`], for a call.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] after `timeout`, or if the requests that wait would themselves need too much memory.
    pub(crate) async fn reserve_within(
        self: &Arc<Self>,
        purpose: Use,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Reservation, Failure> {
        let waiting_max = self.budget.limit_bytes / 2 / signed(WAITING_REQUEST_BYTES);
        let waiting = || lock(&self.budget.pool(purpose).queue).waiting_of(self.owner());
        if purpose == Use::Requests && signed(waiting()) >= waiting_max {
            return Err(Error::TooManyRequests.into());
        }
        let reserved = tokio::time::timeout(timeout, self.reserve(purpose, bytes)).await;
        reserved.map_err(|_| Error::TooManyRequests.into())
    }
}

impl Reservation {
    pub(crate) fn empty(account: &Arc<Account>, purpose: Use) -> Self {
        Self::of(account, purpose, account.owner())
    }

    fn of(account: &Arc<Account>, purpose: Use, owner: Owner) -> Self {
        Self { charge: account.charge(0), purpose, owner, bytes: 0, is_in_transit: false }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the amount. The queue must already count it.
    fn count(&mut self, bytes: usize) {
        let held = &self.charge.account.holdings.bytes[self.purpose as usize];
        held.fetch_add(bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes)), Relaxed);
        self.charge.set(bytes);
    }

    /// Tries to reserve `more` bytes without waiting. Returns false if they do not fit, or if a waiting reservation has priority.
    pub(crate) fn try_grow(&mut self, more: usize) -> bool {
        let Account { budget, .. } = &*self.charge.account;
        let mut queue = lock(&budget.pool(self.purpose).queue);
        let is_first = queue.is_first(self.owner, more);
        let fits = budget.fits((self.purpose, &queue), self.owner, more, 0);
        if !is_first || !fits || self.charge.account.is_closed() {
            return false;
        }
        queue.reserve(self.owner, more);
        drop(queue);
        self.count(self.bytes + more);
        true
    }

    /// Returns everything above `bytes` to the pool.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let surplus = self.bytes.saturating_sub(bytes);
        if surplus > 0 {
            self.count(bytes);
            let budget = &self.charge.account.budget;
            let mut queue = lock(&budget.pool(self.purpose).queue);
            queue.release(self.owner, surplus);
            budget.grant(self.purpose, queue);
        }
    }

    /// Moves up to `bytes` into a reservation of their own.
    pub(crate) fn split_off(&mut self, bytes: usize) -> Self {
        let mut part = Self::of(&self.charge.account, self.purpose, self.owner);
        let bytes = bytes.min(self.bytes);
        self.count(self.bytes - bytes);
        part.count(bytes);
        part
    }

    /// Sets whether this memory is released only when the client has finished sending or receiving a message. Only such reservations can
    /// make a client count as slow.
    pub(crate) fn set_in_transit(&mut self, is_in_transit: bool) {
        let holdings = &self.charge.account.holdings;
        match (std::mem::replace(&mut self.is_in_transit, is_in_transit), is_in_transit) {
            (false, true) => drop(holdings.in_transit.fetch_add(1, Relaxed)),
            (true, false) if holdings.in_transit.fetch_sub(1, Relaxed) == 1 => {
                holdings.was_behind.store(false, Relaxed);
            }
            _ => {}
        }
    }

    /// Shrinks the reservation to the size of an encoded response, and attaches it to the response until that has been sent.
    pub(crate) fn hold(mut self, response: Bytes) -> Bytes {
        self.shrink_to(response.len());
        if self.bytes == 0 {
            return response;
        }
        self.charge.set(0);
        self.set_in_transit(true);
        Bytes::from_owner(Held(response, self))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set_in_transit(false);
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{MIB, budget, client};
    use super::*;

    async fn is_pending(future: &mut (impl Future + Unpin)) -> bool {
        tokio::time::timeout(Duration::ZERO, future).await.is_err()
    }

    async fn unread(account: &Arc<Account>, mib: usize) -> Bytes {
        account.reserve(Use::Responses, mib * MIB).await.hold(vec![0; mib * MIB].into())
    }

    #[tokio::test]
    async fn only_slow_clients_are_closed_and_only_while_others_wait() {
        let budget = budget(64 * MIB);
        let all = ["slow", "fast", "little", "next"].map(|name| client(&budget, name, 1));
        let [slow, fast, little, next] = &all;
        let _responses = [unread(slow, 16).await, unread(fast, 16).await, unread(little, 4).await];
        budget.close_slow_clients(1000);
        budget.close_slow_clients(1000);
        assert!(!slow.is_closed());
        let mut waiting = Box::pin(next.reserve(Use::Responses, 24 * MIB));
        assert!(is_pending(&mut waiting).await);
        slow.count_transferred(999);
        fast.count_transferred(1000);
        budget.close_slow_clients(1000);
        assert_eq!(all.each_ref().map(|one| one.is_closed()), [true, false, false, false]);
    }

    #[tokio::test]
    async fn a_keyspace_cannot_keep_more_than_its_share_for_long() {
        let budget = budget(64 * MIB);
        let [greedy, modest] = ["greedy", "modest"].map(|name| client(&budget, name, 1));
        let held = greedy.reserve(Use::Responses, 40 * MIB).await;
        let _own = modest.reserve(Use::Responses, 4 * MIB).await;
        let mut more = Box::pin(greedy.reserve(Use::Responses, 8 * MIB));
        assert!(is_pending(&mut more).await);
        (0..10).for_each(|_| budget.close_slow_clients(0));
        let mut waiting = Box::pin(modest.reserve(Use::Responses, 12 * MIB));
        assert!(is_pending(&mut waiting).await);
        (0..PATIENCE_CHECKS).for_each(|_| budget.close_slow_clients(0));
        assert!(!greedy.is_closed());
        budget.close_slow_clients(0);
        assert!(greedy.is_closed() && !modest.is_closed());
        drop((held, more));
        assert_eq!(waiting.await.bytes(), 12 * MIB);
        assert_eq!(budget.pool(Use::Responses).waiting.get(), 0);
    }
}
