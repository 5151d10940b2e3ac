//! One limit for the memory that clients make a node hold.
//!
//! Each connection has an [`Account`]. Its buffers, calls, watches, half-received requests and unread responses each hold
//! a [`Charge`] on it. Two rules keep the sum within the limit:
//!
//! 1. **Large messages wait** for a `Reservation` before they are allocated (`pool`). Responses and events together get three
//!    quarters of the limit, and requests an eighth. `queue` decides which one is next, and `large` measures reads.
//! 2. **The largest user loses a connection.** Everything else is small, and never waits. If the sum exceeds the limit,
//!    the server closes connections of the keyspace that holds the most (`largest`), until there is space.
//!
//! Rule 2 also applies when the node runs out of file descriptors. Each connection then counts as one.
//!
//! A connection counts for the first keyspace in which it makes a call as that keyspace's [`Tenant`]. Until then it is *unauthenticated*,
//! and all unauthenticated connections together count as one keyspace. So a client cannot make another keyspace look large.
//!
//! INVARIANT: `used` is the sum of the charges on all accounts that are not closed. A closed account no longer counts,
//! because its thread is about to free its memory.
//!
//! # Caveats
//!
//! - Charges are estimates, and a client may find memory that nothing counts. So rule 2 also applies while the whole process
//!   has too much memory ([`Budget::halve_largest`]).
//! - An event counts for each stream that has to send it, although the streams share its memory.
//! - The size of a write's response is estimated from the state of this node, which lacks the writes in flight.
//! - The buffers of sockets in the kernel do not count.

mod large;
mod largest;
mod pool;
mod queue;
mod tenant;

use std::collections::BTreeMap;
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
use largest::{Holder, Largest};
use pool::Pool;
pub(crate) use pool::{Reservation, Use};
pub(crate) use tenant::StreamSlot;
pub use tenant::Tenant;
pub use tenant::TenantUsage;

/// The bit of [`Account::bytes`] that marks a closed account.
const CLOSED: u64 = 1 << 63;

/// [`Charge::set`] ignores differences below this, so that most calls write to no shared memory.
const CHARGE_STEP_BYTES: usize = 1024;

/// A keyspace with less than this fraction of the budget loses no connection while the budget has space.
const INNOCENT_FRACTION: i64 = 128;

/// The memory of a queued message in addition to its content.
const MESSAGE_BYTES: usize = 160;

/// The connections of one IP address count as one client. All unix sockets count as one, too.
pub(crate) type Address = Option<IpAddr>;

/// The keyspace and the address that a connection counts for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Owner {
    /// The id of the tenant, or [`UNAUTHENTICATED_CLIENTS`].
    tenant: u64,
    address: Address,
}

const UNAUTHENTICATED_CLIENTS: u64 = 0;

/// The limit for the memory of all clients, and the accounts that count against it.
pub struct Budget {
    limit_bytes: i64,
    used: Gauge<i64, AtomicI64>,
    accounts: Mutex<Accounts>,
    /// By [`Use`].
    pools: [Pool; 2],
    closed: Counter,
    displaced: Counter,
}

#[derive(Default)]
struct Accounts {
    by_id: BTreeMap<u64, Weak<Account>>,
    tenants: BTreeMap<String, Weak<Tenant>>,
    next_id: u64,
}

/// The memory of one connection.
pub struct Account {
    budget: Arc<Budget>,
    pub(crate) id: u64,
    pub(crate) peer: Remote,
    /// The sum of the charges, and [`CLOSED`].
    bytes: AtomicU64,
    /// The task that serves the connection.
    task: OnceLock<AbortHandle>,
    tenant: OnceLock<Arc<Tenant>>,
    holdings: pool::Holdings,
}

/// Memory that counts for an account until this value is dropped.
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

/// A message together with a guard, such as a charge, that is dropped when the last byte of the message has been sent.
pub(crate) struct Held<T>(pub(crate) Bytes, pub(crate) T);

impl<T> AsRef<[u8]> for Held<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Locks a mutex, also if another thread has panicked while it held it.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn signed(bytes: impl TryInto<i64>) -> i64 {
    bytes.try_into().unwrap_or(i64::MAX)
}

impl Budget {
    /// Creates the budget, and registers its metrics.
    pub fn new(limit_bytes: usize, registry: &mut Registry) -> Arc<Self> {
        let budget = Self {
            limit_bytes: signed(limit_bytes),
            used: Gauge::default(),
            accounts: Mutex::default(),
            pools: [Pool::new(limit_bytes / 4 * 3), Pool::new(limit_bytes / 8)],
            closed: Counter::default(),
            displaced: Counter::default(),
        };
        let limit: Gauge = Gauge::default();
        limit.set(budget.limit_bytes);
        let help = "The limit for the memory that clients may hold: --client-memory-bytes";
        registry.register("quorate_client_memory_limit_bytes", help, limit);
        let help = "Memory for connections, calls, watches, requests and unread responses";
        registry.register("quorate_client_memory_bytes", help, budget.used.clone());
        let help = "Connections that were closed because the memory for clients was used up";
        registry.register("quorate_client_memory_closed_connections", help, budget.closed.clone());
        let help = "Connections that were closed because too many files were open";
        registry.register("quorate_displaced_connections", help, budget.displaced.clone());
        let [responses, requests] = budget.pools.each_ref().map(|pool| pool.waiting.clone());
        let help = "Large responses and watch streams that wait for memory";
        registry.register("quorate_client_memory_waiting_reads", help, responses);
        let help = "Large requests that wait for memory";
        registry.register("quorate_client_memory_waiting_requests", help, requests);
        Arc::new(budget)
    }

    /// Opens the account of a new connection.
    pub fn open(self: &Arc<Self>, peer: Remote) -> Arc<Account> {
        let mut accounts = lock(&self.accounts);
        accounts.next_id += 1;
        let account = Arc::new(Account {
            budget: Arc::clone(self),
            id: accounts.next_id,
            peer,
            bytes: AtomicU64::new(0),
            task: OnceLock::new(),
            tenant: OnceLock::new(),
            holdings: pool::Holdings::default(),
        });
        accounts.by_id.insert(account.id, Arc::downgrade(&account));
        account
    }

    fn all_accounts(&self) -> Vec<Arc<Account>> {
        lock(&self.accounts).by_id.values().filter_map(Weak::upgrade).collect()
    }

    /// The soft limit. Reservations are granted up to this amount, and rule 2 frees memory down to it. The gap to the hard limit keeps rule
    /// 2 from running often, because each run visits all accounts.
    fn comfortable_bytes(&self) -> i64 {
        self.limit_bytes - self.limit_bytes / 16
    }

    /// The open connections, in the order in which rule 2 closes them for memory.
    fn largest_first(&self) -> impl Iterator<Item = Arc<Account>> {
        let accounts = self.all_accounts();
        let newest = accounts.last().map_or(0, |account| account.id);
        let open = accounts.iter().enumerate().filter(|(_, account)| !account.is_closed());
        let holders = open.map(|(index, account)| {
            let owner = account.owner();
            let amount = account.open_bytes();
            // Every connection is unauthenticated at first, so old unauthenticated connections are closed before new ones. Among other
            // connections of equal size, the newest is closed first.
            let age =
                if owner.tenant == UNAUTHENTICATED_CLIENTS { newest - account.id + 1 } else { 1 };
            (owner, Holder { rank: amount.saturating_mul(age), index, amount })
        });
        holders.collect::<Largest>().map(move |index| Arc::clone(&accounts[index]))
    }

    /// Closes connections by rule 2, until enough memory is free.
    fn make_space(&self) {
        let is_full = |_: &Arc<Account>| self.used.get() > self.comfortable_bytes();
        for account in self.largest_first().take_while(is_full) {
            account.close_for_memory("its keyspace and its address hold the most memory");
        }
    }

    /// Whether clients hold so much that they can be the reason for a lack of memory.
    pub fn is_in_use(&self) -> bool {
        self.used.get() > self.limit_bytes / INNOCENT_FRACTION
    }

    /// Closes connections of the largest keyspace until it holds half as much, unless it holds little.
    pub fn halve_largest(&self) {
        let mut all = self.largest_first().peekable();
        let Some(tenant) = all.peek().map(|first| first.owner().tenant) else { return };
        let own: Vec<_> = all.filter(|account| account.owner().tenant == tenant).collect();
        let bytes: i64 = own.iter().map(|account| signed(account.open_bytes())).sum();
        let mut left = if bytes > self.limit_bytes / INNOCENT_FRACTION { bytes / 2 } else { 0 };
        for account in own {
            if left > 0 {
                left -= signed(account.open_bytes());
                account.close_for_memory(
                    "the node has almost all of --memory-bytes, and this keyspace holds the most",
                );
            }
        }
    }

    /// Closes `count` connections by rule 2, beginning with the oldest connection of an owner. Connections that are already being closed
    /// are subtracted from `count`.
    pub fn free_descriptors(&self, count: usize) {
        let mut accounts = self.all_accounts();
        accounts.retain(|account| account.task.get().is_some_and(|task| !task.is_finished()));
        let all = accounts.len();
        accounts.retain(|account| !account.is_closed());
        let count = count.saturating_sub(all - accounts.len());
        let holders = accounts.iter().enumerate().map(|(index, account)| {
            (account.owner(), Holder { rank: u64::MAX - account.id, index, amount: 1 })
        });
        let largest = holders.collect::<Largest>().take(count);
        let closed: Vec<_> = largest.map(|index| &accounts[index]).collect();
        for account in &closed {
            self.displaced.inc_by(account.close().is_some().into());
        }
        if let Some(first) = closed.first() {
            tracing::warn!(
                connections = closed.len(),
                peer = %first.peer,
                keyspace = first.tenant().map(|tenant| &*tenant.name),
                "closed connections of the keyspace that has the most, because too many files are open: \
                 raise `ulimit -n`"
            );
        }
    }
}

impl Account {
    /// Sets the task to abort when the account is closed.
    pub fn served_by(&self, task: AbortHandle) {
        let task = self.task.get_or_init(|| task);
        if self.is_closed() {
            task.abort();
        }
    }

    /// Whether the server is closing the connection. Its calls should not allocate more memory.
    pub fn is_closed(&self) -> bool {
        self.bytes.load(Relaxed) & CLOSED != 0
    }

    /// Whether any memory is charged to this account.
    pub(crate) fn is_in_use(&self) -> bool {
        self.open_bytes() > 0
    }

    /// Counts memory until the result is dropped.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.change(0, bytes);
        Charge { account: Arc::clone(self), bytes }
    }

    /// Charges `bytes`, the most that a parser may need, and runs the parser. Returns its result, and a charge for the memory that the
    /// result really uses.
    ///
    /// # Errors
    /// If the account is closed, for example because of this charge.
    pub fn expand<T>(
        self: &Arc<Self>,
        bytes: usize,
        parse: impl FnOnce() -> T,
    ) -> Result<(T, Charge), crate::Failure> {
        let mut charge = self.charge(bytes);
        if self.is_closed() {
            return Err(keyspace::Error::TooManyRequests.into());
        }
        let (parsed, usage) = bounded::measure(parse);
        charge.set(usage.held_bytes);
        Ok((parsed, charge))
    }

    /// Returns the message with a charge attached, which lasts until the last slice of the message is dropped.
    pub fn hold(self: &Arc<Self>, message: Bytes) -> Bytes {
        let charge = self.charge(message.len() + MESSAGE_BYTES);
        Bytes::from_owner(Held(message, charge))
    }

    /// The budget to which this account belongs.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    pub(crate) fn address(&self) -> Address {
        match self.peer {
            Remote::Tcp(address) => Some(address.ip()),
            Remote::Unix => None,
        }
    }

    /// The tenant that the connection counts for, unless its client is unauthenticated.
    pub fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.tenant.get()
    }

    /// Assigns the connection to a tenant, after a call as that tenant. Does nothing if the connection already has a tenant.
    pub fn belongs_to(&self, tenant: &Arc<Tenant>) {
        self.tenant.get_or_init(|| Arc::clone(tenant));
    }

    fn owner(&self) -> Owner {
        Owner {
            tenant: self.tenant().map_or(UNAUTHENTICATED_CLIENTS, |one| one.id),
            address: self.address(),
        }
    }

    /// The bytes of this account that count against the budget: 0 once the account is closed.
    fn open_bytes(&self) -> u64 {
        Some(self.bytes.load(Relaxed)).filter(|bytes| bytes & CLOSED == 0).unwrap_or(0)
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

    /// Closes the connection. Returns the bytes that it held, or `None` if it was already closed.
    pub(crate) fn close(&self) -> Option<u64> {
        let bytes = Some(self.bytes.fetch_or(CLOSED, Relaxed)).filter(|all| all & CLOSED == 0)?;
        self.budget.used.dec_by(signed(bytes));
        if let Some(task) = self.task.get() {
            task.abort();
        }
        Some(bytes)
    }

    fn close_for_memory(&self, reason: &'static str) {
        let Some(bytes) = self.close() else { return };
        self.budget.closed.inc();
        tracing::warn!(
            peer = %self.peer,
            keyspace = self.tenant().map(|tenant| &*tenant.name),
            bytes,
            reason,
            "closed a connection, because the memory for clients is used up: see --client-memory-bytes"
        );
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
    pub fn set(&mut self, bytes: usize) {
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

    pub(super) fn client(budget: &Arc<Budget>, keyspace: &str, number: u8) -> Arc<Account> {
        let account = budget.open(host(number));
        account.belongs_to(&budget.tenant(keyspace));
        account
    }

    #[test]
    fn a_keyspace_displaces_no_other_one_from_the_same_or_from_many_addresses() {
        for addresses in [1, 200] {
            let budget = budget(64 * MIB);
            let modest = client(&budget, "modest", 0).charge(20 * MIB);
            let greedy = |number: u8| client(&budget, "greedy", number % addresses).charge(MIB);
            let _all: Vec<_> = (0..200).map(greedy).collect();
            assert!(!modest.account.is_closed() && budget.closed.get() > 150);
        }
    }

    #[tokio::test]
    async fn the_keyspace_with_the_most_connections_loses_its_oldest_ones() {
        let budget = budget(64 * MIB);
        let connect = |keyspace| {
            let account = client(&budget, keyspace, 0);
            account.served_by(tokio::spawn(std::future::pending::<()>()).abort_handle());
            account
        };
        let all = ["modest", "modest", "greedy", "greedy", "greedy", "greedy"].map(connect);
        let _large = all[0].charge(20 * MIB);
        // The first two connections have not ended before the second call.
        budget.free_descriptors(2);
        budget.free_descriptors(2);
        assert_eq!(all.map(|one| one.is_closed()), [false, false, true, true, false, false]);
    }

    #[test]
    fn only_a_large_keyspace_is_halved() {
        let budget = budget(128 * MIB);
        let modest = client(&budget, "modest", 0).charge(MIB);
        let greedy = [(); 8].map(|()| client(&budget, "greedy", 0).charge(MIB));
        let open = [(); 5].map(|()| {
            budget.halve_largest();
            greedy.iter().filter(|charge| !charge.account.is_closed()).count()
        });
        assert_eq!((open, modest.account.is_closed()), ([4, 2, 1, 1, 1], false));
    }

    #[test]
    fn old_unauthenticated_clients_are_closed_before_a_new_one() {
        let budget = budget(64 * MIB);
        let _idle: Vec<_> = (0..63).map(|_| budget.open(host(1)).charge(MIB)).collect();
        assert!(!budget.open(host(1)).charge(4 * MIB).account.is_closed());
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
