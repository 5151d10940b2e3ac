//! A fair semaphore: tenants share a number of slots, and none of them can starve the others.
//!
//! All tenants compete for the *shared* slots. If these are taken, a tenant that holds no slot still gets one, up to a second limit. So
//! long work only delays other work of its own tenant, and needs no preemption. A free slot goes to the tenant that holds the fewest, and
//! among these to the one that has waited longest.
//!
//! INVARIANT: The keyspace `default` can always hold one slot, because administrators use it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;

use crate::budget::lock;

/// A tenant: the group of clients that is scheduled as one unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TenantId {
    /// The clients of the keyspace `default`.
    Default,
    /// The clients of the keyspace with this id.
    Keyspace(u64),
}

/// Limits how much work of one kind runs at a time, and decides whose work begins next.
pub struct Slots {
    shared: usize,
    total: usize,
    state: Mutex<State>,
    /// Counts the requests that wait.
    waiting: Gauge,
}

#[derive(Default)]
struct State {
    held: usize,
    /// Contains only tenants that hold a slot or wait for one.
    tenants: BTreeMap<TenantId, Share>,
    /// A logical clock, which orders requests and grants.
    clock: u64,
}

struct Share {
    held: usize,
    /// The value of the clock when the tenant joined the queue, or last received a slot.
    turn: u64,
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A slot, or the place in the queue for it. Dropping it gives up either.
pub struct Slot {
    slots: Arc<Slots>,
    tenant: TenantId,
    ticket: u64,
}

impl Slots {
    /// At most `total` slots, of which `shared` are for any tenant.
    pub fn new(shared: usize, total: usize, waiting: Gauge) -> Arc<Self> {
        assert!(0 < shared && shared <= total, "the shared slots are a part of all");
        Arc::new(Self { shared, total, state: Mutex::default(), waiting })
    }

    /// Waits for a slot.
    pub async fn acquire(self: &Arc<Self>, tenant: TenantId) -> Slot {
        let (sender, granted) = oneshot::channel();
        let slot = {
            let mut state = lock(&self.state);
            state.clock += 1;
            let ticket = state.clock;
            let new = Share { held: 0, turn: ticket, waiting: BTreeMap::new() };
            state.tenants.entry(tenant).or_insert(new).waiting.insert(ticket, sender);
            self.waiting.inc();
            self.grant(&mut state);
            Slot { slots: Arc::clone(self), tenant, ticket }
        };
        granted.await.expect("a request leaves the queue with a slot, or with its future");
        slot
    }

    fn grant(&self, state: &mut State) {
        loop {
            let may_begin = |tenant: TenantId, share: &Share| match share.held {
                0 => tenant == TenantId::Default || state.held < self.total,
                _ => state.held < self.shared,
            };
            let ready = state.tenants.iter().filter(|(_, share)| !share.waiting.is_empty());
            let ready = ready.filter(|(tenant, share)| may_begin(**tenant, share));
            let Some((&tenant, _)) = ready.min_by_key(|(_, share)| (share.held, share.turn)) else {
                return;
            };
            state.held += 1;
            state.clock += 1;
            let share = state.tenants.get_mut(&tenant).expect("it was just found");
            share.held += 1;
            share.turn = state.clock;
            let (_, sender) = share.waiting.pop_first().expect("the tenant waits");
            self.waiting.dec();
            // Sending fails if the waiting future is being dropped. Its `Slot` then releases the slot.
            let _if_still_wanted = sender.send(());
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let state = &mut *lock(&self.slots.state);
        let share = state.tenants.get_mut(&self.tenant).expect("the tenant has this slot");
        let was_waiting = share.waiting.remove(&self.ticket).is_some();
        share.held -= usize::from(!was_waiting);
        if share.held == 0 && share.waiting.is_empty() {
            state.tenants.remove(&self.tenant);
        }
        if was_waiting {
            self.slots.waiting.dec();
        } else {
            state.held -= 1;
            self.slots.grant(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::TenantId::{Default, Keyspace};
    use super::*;

    type Request = Pin<Box<dyn Future<Output = Slot>>>;

    fn poll(request: &mut Request) -> Option<Slot> {
        match request.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(slot) => Some(slot),
            Poll::Pending => None,
        }
    }

    fn ask(slots: &Arc<Slots>, tenant: TenantId) -> Result<Slot, Request> {
        let slots = Arc::clone(slots);
        let mut request: Request = Box::pin(async move { slots.acquire(tenant).await });
        poll(&mut request).ok_or(request)
    }

    fn take(slots: &Arc<Slots>, tenant: TenantId) -> Slot {
        ask(slots, tenant).ok().expect("a slot is free")
    }

    fn queue(slots: &Arc<Slots>, tenant: TenantId) -> Request {
        ask(slots, tenant).err().expect("no slot is free")
    }

    #[test]
    fn one_tenant_cannot_keep_others_waiting() {
        let slots = Slots::new(2, 3, Gauge::default());
        let _greedy = [take(&slots, Keyspace(1)), take(&slots, Keyspace(1))];
        let _more = queue(&slots, Keyspace(1));
        let _modest = take(&slots, Keyspace(2));
        let _above_the_total = queue(&slots, Keyspace(3));
        let _administrator = take(&slots, Default);
        let _second = queue(&slots, Default);
        assert_eq!(slots.waiting.get(), 3);
    }

    #[test]
    fn tenants_take_turns() {
        let slots = Slots::new(1, 1, Gauge::default());
        let mut held = take(&slots, Keyspace(1));
        let mut waiting = Vec::from([1, 1, 1, 2, 2, 3].map(|id| (id, queue(&slots, Keyspace(id)))));
        for expected in [1, 2, 3, 1, 2, 1] {
            drop(held);
            let at = waiting.iter().position(|(id, _)| *id == expected).unwrap();
            held = poll(&mut waiting.remove(at).1).expect("it has the next turn");
        }
    }

    #[test]
    fn a_dropped_request_leaves_nothing_behind() {
        let slots = Slots::new(1, 1, Gauge::default());
        let held = take(&slots, Keyspace(1));
        let [gone, granted, mut last] = [2, 3, 4].map(|id| queue(&slots, Keyspace(id)));
        drop((gone, held, granted));
        drop(poll(&mut last).expect("the others have gone"));
        let state = lock(&slots.state);
        assert_eq!((state.held, state.tenants.len(), slots.waiting.get()), (0, 0, 0));
    }
}
