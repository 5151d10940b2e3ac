//! What the clients of one keyspace hold on this node, on all frontend threads together.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use super::{Budget, lock};

/// The clients of a keyspace: its users, or everyone while it has no authentication.
pub struct Tenant {
    pub(crate) budget: Arc<Budget>,
    /// The name of the keyspace.
    pub name: String,
    /// Never 0, which stands for unauthenticated clients.
    pub(crate) id: u64,
    /// The number of its watches.
    pub(crate) watches: AtomicUsize,
    streams: AtomicUsize,
    /// The rate limit for the calls that this node passes on to the source of the keyspace.
    pub(crate) source_rate: node::Rate,
    /// A separate rate limit for such calls from clients that may be unauthenticated.
    pub(crate) unchecked_source_rate: node::Rate,
}

/// A stream or a waiting call that counts for its tenant until this value is dropped.
pub(crate) struct StreamSlot(Arc<Tenant>);

/// What a tenant holds, for metrics.
#[derive(Clone, Copy, Default)]
pub struct TenantUsage {
    /// The number of watches.
    pub watches: usize,
    /// The number of streams and waiting calls.
    pub streams: usize,
    /// The memory of the connections.
    pub bytes: u64,
}

impl Budget {
    /// The tenant of a keyspace. It exists as long as it is used.
    pub fn tenant(self: &Arc<Self>, name: &str) -> Arc<Tenant> {
        let mut accounts = lock(&self.accounts);
        if let Some(tenant) = accounts.tenants.get(name).and_then(Weak::upgrade) {
            return tenant;
        }
        accounts.next_id += 1;
        let tenant = Arc::new(Tenant {
            budget: Arc::clone(self),
            name: name.to_owned(),
            id: accounts.next_id,
            watches: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
            source_rate: node::Rate::default(),
            unchecked_source_rate: node::Rate::default(),
        });
        accounts.tenants.insert(name.to_owned(), Arc::downgrade(&tenant));
        tenant
    }

    /// The watches, streams and bytes of the keyspaces that have clients.
    pub fn usage_by_keyspace(&self) -> BTreeMap<String, TenantUsage> {
        let mut all = BTreeMap::new();
        let tenants: Vec<_> = lock(&self.accounts).tenants.values().cloned().collect();
        for tenant in tenants.iter().filter_map(Weak::upgrade) {
            let [watches, streams] = [&tenant.watches, &tenant.streams].map(|n| n.load(Relaxed));
            all.insert(tenant.name.clone(), TenantUsage { watches, streams, bytes: 0 });
        }
        for account in self.all_accounts() {
            if let Some(usage) = account.tenant().and_then(|tenant| all.get_mut(&tenant.name)) {
                usage.bytes += account.open_bytes();
            }
        }
        all
    }
}

impl Tenant {
    /// Counts a stream, unless there are `max` already.
    pub(crate) fn open_stream(self: &Arc<Self>, max: usize) -> Option<StreamSlot> {
        let one_more = |streams| (streams < max).then_some(streams + 1);
        self.streams.try_update(Relaxed, Relaxed, one_more).ok()?;
        Some(StreamSlot(Arc::clone(self)))
    }
}

impl Drop for Tenant {
    fn drop(&mut self) {
        let tenants = &mut lock(&self.budget.accounts).tenants;
        // The name may have a new tenant already.
        if tenants.get(&self.name).is_some_and(|tenant| tenant.strong_count() == 0) {
            tenants.remove(&self.name);
        }
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}
