//! One limit for the memory that clients make a member hold.
//!
//! Each connection has an [`Account`]. Its buffers, calls, watches, half-received requests and unread responses each hold
//! a [`Charge`] on it. Two rules keep the sum within the limit:
//!
//! 1. **Large reads wait** (`large`). Their responses together get three quarters of the limit. While a read waits, the
//!    server closes the connections that hold such responses and hardly read them.
//! 2. **The largest user loses a connection.** Everything else is small, and never waits. If the sum exceeds the limit,
//!    the server takes the IP address that holds the most, and closes its largest connection, until there is space. So
//!    a client that holds less than an equal share is never affected, however many connections others open. (*Longest
//!    queue drop*: Suter, Lakshman, Stiliadis and Choudhury, INFOCOM 1998, §3.)
//!
//! INVARIANT: `used` is the sum of the charges on all accounts that are not closed. A closed account no longer counts,
//! because its thread is about to free its memory.
//!
//! # Caveats
//!
//! - Charges are estimates. An event counts for each stream that has to send it, although the streams share its memory.
//! - A response that the leader builds, for a write that also reads many keys, counts only when it is complete.
//! - The buffers of sockets in the kernel do not count.

mod large;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use net::Remote;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::task::AbortHandle;

pub(crate) use large::Meter;

/// The bit of [`Account::bytes`] that marks a closed account.
const CLOSED: u64 = 1 << 63;

/// [`Charge::set`] ignores differences below this, so that most calls write to no shared memory.
const CHARGE_STEP_BYTES: usize = 1024;

/// The memory of a queued message in addition to its content.
const MESSAGE_BYTES: usize = 160;

/// The connections of one IP address count as one client. All unix sockets count as one, too.
pub(crate) type Address = Option<IpAddr>;

/// See the module.
pub(crate) struct Budget {
    limit_bytes: i64,
    used: Gauge<i64, AtomicI64>,
    accounts: Mutex<Accounts>,
    large: large::Queue,
    closed: Counter,
}

#[derive(Default)]
struct Accounts {
    by_id: BTreeMap<u64, Weak<Account>>,
    next_id: u64,
}

/// The memory of one connection.
pub(crate) struct Account {
    budget: Arc<Budget>,
    id: u64,
    peer: Remote,
    /// The sum of the charges, and [`CLOSED`].
    bytes: AtomicU64,
    /// The task that serves the connection.
    task: OnceLock<AbortHandle>,
    reading: large::Reading,
}

/// Memory that counts for an account until this value is dropped.
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

/// A message that holds `T` until its last byte was sent.
struct Held<T>(Bytes, T);

impl<T> AsRef<[u8]> for Held<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn signed(bytes: impl TryInto<i64>) -> i64 {
    bytes.try_into().unwrap_or(i64::MAX)
}

impl Budget {
    /// Creates the budget, and registers its metrics.
    pub(crate) fn new(limit_bytes: usize, registry: &mut Registry) -> Arc<Self> {
        let budget = Self {
            limit_bytes: signed(limit_bytes),
            used: Gauge::default(),
            accounts: Mutex::default(),
            large: large::Queue::new(limit_bytes / 4 * 3),
            closed: Counter::default(),
        };
        let limit: Gauge = Gauge::default();
        limit.set(budget.limit_bytes);
        let help = "The limit for the memory that clients may hold: --client-memory-bytes";
        registry.register("quorate_client_memory_limit_bytes", help, limit);
        let help = "Memory for connections, calls, watches, requests and unread responses";
        registry.register("quorate_client_memory_bytes", help, budget.used.clone());
        let help = "Connections that were closed because the memory for clients was used up";
        registry.register("quorate_client_memory_closed_connections", help, budget.closed.clone());
        let help = "Large reads that wait for memory";
        registry.register(
            "quorate_client_memory_waiting_reads",
            help,
            budget.large.waiting.clone(),
        );
        Arc::new(budget)
    }

    /// Opens the account of a new connection.
    pub(crate) fn open(self: &Arc<Self>, peer: Remote) -> Arc<Account> {
        let mut accounts = lock(&self.accounts);
        accounts.next_id += 1;
        let account = Arc::new(Account {
            budget: Arc::clone(self),
            id: accounts.next_id,
            peer,
            bytes: AtomicU64::new(0),
            task: OnceLock::new(),
            reading: large::Reading::default(),
        });
        accounts.by_id.insert(account.id, Arc::downgrade(&account));
        account
    }

    fn all_accounts(&self) -> Vec<Arc<Account>> {
        lock(&self.accounts).by_id.values().filter_map(Weak::upgrade).collect()
    }

    /// Closes connections by rule 2. It frees a sixteenth of the limit in addition, because it visits all accounts.
    fn make_space(&self) {
        let mut by_address: BTreeMap<Address, Vec<(u64, Arc<Account>)>> = BTreeMap::new();
        for account in self.all_accounts() {
            let bytes = account.bytes.load(Relaxed);
            if bytes & CLOSED == 0 {
                by_address.entry(account.address()).or_default().push((bytes, account));
            }
        }
        let mut largest = BinaryHeap::new();
        for (address, accounts) in &mut by_address {
            // Of equal connections, the newest one is closed first.
            accounts.sort_by_key(|(bytes, _)| *bytes);
            largest.push((accounts.iter().map(|(bytes, _)| bytes).sum::<u64>(), Reverse(*address)));
        }
        while self.used.get() > self.limit_bytes - self.limit_bytes / 16
            && let Some((total, Reverse(address))) = largest.pop()
        {
            if let Some((bytes, account)) = by_address.get_mut(&address).and_then(Vec::pop) {
                account.close("its address holds the most memory");
                largest.push((total - bytes, Reverse(address)));
            }
        }
    }
}

impl Account {
    /// Sets the task to abort when the account is closed.
    pub(crate) fn served_by(&self, task: AbortHandle) {
        let task = self.task.get_or_init(|| task);
        if self.is_closed() {
            task.abort();
        }
    }

    /// Whether the server is closing the connection. Its calls should not allocate more memory.
    pub(crate) fn is_closed(&self) -> bool {
        self.bytes.load(Relaxed) & CLOSED != 0
    }

    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.change(0, bytes);
        Charge { account: Arc::clone(self), bytes }
    }

    /// Charges for a message as long as any part of it exists.
    pub(crate) fn hold(self: &Arc<Self>, message: Bytes) -> Bytes {
        let charge = self.charge(message.len() + MESSAGE_BYTES);
        Bytes::from_owner(Held(message, charge))
    }

    pub(crate) fn address(&self) -> Address {
        match self.peer {
            Remote::Tcp(address) => Some(address.ip()),
            Remote::Unix => None,
        }
    }

    fn change(&self, from: usize, to: usize) {
        let more = signed(to) - signed(from);
        if more == 0 || self.bytes.fetch_add(more.cast_unsigned(), Relaxed) & CLOSED != 0 {
            return;
        }
        let used = self.budget.used.inc_by(more) + more;
        if more > 0 && used > self.budget.limit_bytes {
            self.budget.make_space();
        }
    }

    fn close(&self, reason: &'static str) {
        let bytes = self.bytes.fetch_or(CLOSED, Relaxed);
        if bytes & CLOSED != 0 {
            return;
        }
        self.budget.used.dec_by(signed(bytes));
        self.budget.closed.inc();
        tracing::warn!(
            peer = %self.peer,
            bytes,
            reason,
            "closed a connection, because the memory for clients is used up: see --client-memory-bytes"
        );
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        assert_eq!(*self.bytes.get_mut() & !CLOSED, 0, "each charge keeps its account alive");
        lock(&self.budget.accounts).by_id.remove(&self.id);
    }
}

impl Charge {
    /// Changes the amount, which is rounded down a little.
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = bytes - bytes % CHARGE_STEP_BYTES;
        self.account.change(std::mem::replace(&mut self.bytes, bytes), bytes);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) const MIB: usize = 1 << 20;

    pub(super) fn budget(limit_bytes: usize) -> Arc<Budget> {
        Budget::new(limit_bytes, &mut Registry::default())
    }

    pub(super) fn host(number: u8) -> Remote {
        Remote::Tcp(([10, 0, 0, number], 1).into())
    }

    #[test]
    fn many_small_connections_do_not_displace_a_larger_one_of_another_address() {
        let budget = budget(64 * MIB);
        let modest = budget.open(host(1));
        let _held = modest.charge(20 * MIB);
        let greedy: Vec<_> = (0..200).map(|_| budget.open(host(2)).charge(MIB)).collect();
        assert!(!modest.is_closed());
        let open = greedy.iter().filter(|charge| !charge.account.is_closed()).count();
        assert!((40..=44).contains(&open), "{open}");
        drop(greedy);
        assert_eq!(budget.used.get(), signed(20 * MIB));
    }

    #[test]
    fn a_message_counts_until_its_last_part_is_dropped() {
        let budget = budget(64 * MIB);
        let last_byte = budget.open(host(1)).hold(vec![0; MIB].into()).split_off(MIB - 1);
        assert!(budget.used.get() >= signed(MIB));
        drop(last_byte);
        assert_eq!((budget.used.get(), budget.all_accounts().len()), (0, 0));
    }
}
