//! The threads for long work of clients, which all keyspaces share: large reads, hashes and snapshots.
//!
//! - `slots` decides whose work begins next. Logins use it, too.
//! - `allowance` decides that a read is too large for the frontend thread.
//! - `running` limits the memory that the views of long reads pin.
//!
//! INVARIANT: Work ends when its call is dropped. Waiting work leaves the queue, and running work stops at its next row.
//! It holds its slot until then.

mod allowance;
mod running;
mod slots;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use mvcc::View;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub(crate) use allowance::Allowance;
use running::RunningReads;
pub use slots::{Slot, Slots, TenantId};

use crate::failure::Failure;

/// The number of shared slots for large reads, per frontend thread. One keyspace can use all of them while no other keyspace reads.
const SHARED_READS: usize = 8;

/// The number of shared slots for the snapshots of a node. Backups have a separate pool of the same size.
const SHARED_SNAPSHOTS: usize = 4;

/// The number of calls that read continuous backups at a time. Each can need the memory of two restores.
pub(crate) const ARCHIVE_CALLS: usize = 4;

/// The limits of long work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolLimits {
    /// The number of large reads that run at the same time. One keyspace gets at most half of them.
    pub reads_max: NonZeroUsize,
    /// The number of snapshots that tenants receive at the same time. One keyspace gets at most half of them.
    pub snapshots_max: NonZeroUsize,
    /// A snapshot ends if its client makes no progress for this time.
    pub snapshot_stall_max: Duration,
}

impl Default for PoolLimits {
    fn default() -> Self {
        Self {
            reads_max: const { NonZeroUsize::new(128).unwrap() },
            snapshots_max: const { NonZeroUsize::new(8).unwrap() },
            snapshot_stall_max: Duration::from_secs(30),
        }
    }
}

/// The slots for each kind of long work.
pub struct Pools {
    reads: Arc<Slots>,
    decodings: Arc<Slots>,
    snapshots: Arc<Slots>,
    backups: Arc<Slots>,
    archives: Arc<Slots>,
    probes: Arc<Slots>,
    /// The long reads that run now.
    pub running: RunningReads,
    pub(crate) waiting_logins: Gauge,
    /// Counts the snapshots that were ended because their clients did not read them.
    pub stalled_snapshots: Counter,
}

impl Pools {
    /// Creates the pools, and registers their metrics.
    pub(crate) fn new(
        limits: PoolLimits,
        frontends: NonZeroUsize,
        pinned_bytes_max: usize,
        registry: &mut Registry,
    ) -> Self {
        let waiting = Family::<[(&str, &str); 1], Gauge>::default();
        let gauge = |pool| waiting.get_or_create_owned(&[("pool", pool)]);
        let slots = |pool, shared: usize, total: NonZeroUsize| {
            Slots::new(shared.min(total.get().div_ceil(2)), total.get(), gauge(pool))
        };
        let pools = Self {
            reads: slots("reads", SHARED_READS * frontends.get(), limits.reads_max),
            decodings: Slots::new(1, 1, gauge("decodings")),
            snapshots: slots("snapshots", SHARED_SNAPSHOTS, limits.snapshots_max),
            backups: Slots::new(SHARED_SNAPSHOTS, SHARED_SNAPSHOTS, gauge("backups")),
            archives: Slots::new(ARCHIVE_CALLS, ARCHIVE_CALLS, gauge("archives")),
            probes: Slots::new(ARCHIVE_CALLS, ARCHIVE_CALLS, gauge("probes")),
            running: RunningReads::new(pinned_bytes_max, registry),
            waiting_logins: gauge("logins"),
            stalled_snapshots: Counter::default(),
        };
        registry.register("quorate_pool_waiting_calls", "Calls that wait for a thread", waiting);
        let help = "Snapshots that have ended because their clients did not read them";
        registry.register("quorate_stalled_snapshots", help, pools.stalled_snapshots.clone());
        pools
    }

    /// Waits for a read slot for `tenant`, then takes a view with `view` and runs `work` with it on another thread. Fails if the node
    /// cancels the read because it pins too much memory.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        tenant: TenantId,
        view: impl FnOnce() -> Result<View, Failure>,
        work: impl FnOnce(View) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let slot = self.reads.acquire(tenant).await;
        let (cancel, view) = self.running.begin(tenant, &view()?);
        let result = run_blocking(move || {
            let _slot = slot;
            work(view)
        })
        .await;
        cancel.check()?;
        result
    }

    /// Waits for a read slot for `tenant`, then runs `work` on another thread. The work cannot be cancelled, so its input must be bounded.
    pub async fn run<T: Send + 'static>(
        &self,
        tenant: TenantId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let slot = self.reads.acquire(tenant).await;
        run_blocking(move || {
            let _slot = slot;
            work()
        })
        .await
    }

    /// Like [`Pools::run`], for work that decodes a response. Nothing counts its memory before it ends, so only one runs at a time, and one
    /// more for `default`. The slot stays taken until the caller has the result, or results would pile up while its thread is busy.
    pub(crate) async fn decode<T: Send + 'static>(
        &self,
        tenant: TenantId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let slot = self.decodings.acquire(tenant).await;
        let (decoded, _slot) = run_blocking(move || (work(), slot)).await?;
        Ok(decoded)
    }

    /// Waits until the call of an administrator may use object stores.
    pub async fn archives(&self) -> Slot {
        self.archives.acquire(TenantId::Default).await
    }

    /// Waits until this node may test an object store for another one. That node holds a slot for archives meanwhile, so nodes that ask each
    /// other would deadlock on those.
    pub async fn probes(&self) -> Slot {
        self.probes.acquire(TenantId::Default).await
    }

    /// Waits for a slot for a snapshot. A snapshot of `default`, or one that a node requests, uses the separate slots for backups, because
    /// only administrators can cause it.
    pub async fn snapshot(&self, tenant: TenantId, is_for_node: bool) -> Slot {
        let is_backup = is_for_node || tenant == TenantId::Default;
        let slots = if is_backup { &self.backups } else { &self.snapshots };
        slots.acquire(tenant).await
    }
}

/// Runs `work` on a thread that may block, without waiting for a slot. Nothing limits such work, so tenants must not be able to trigger it.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::internal(format!("a worker thread failed: {error}")))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use mvcc::engine::mem::MemEngine;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_running_read_ends_with_its_call() {
        let pools =
            Pools::new(PoolLimits::default(), NonZeroUsize::MIN, 0, &mut Registry::default());
        let state = mvcc::State::open(Arc::new(MemEngine::new())).unwrap();
        let ((begins, has_begun), (ends, has_ended)) = (oneshot::channel(), oneshot::channel());
        let endless = move |view: View| {
            let deadline = Instant::now() + Duration::from_secs(60);
            begins.send(()).unwrap();
            while view.get(b"k", view.revision()).is_ok() && Instant::now() < deadline {}
            ends.send(Instant::now() < deadline).unwrap();
        };
        tokio::select! {
            _ = pools.read(TenantId::Keyspace(2), || Ok(state.view()), endless) => unreachable!(),
            _ = has_begun => {}
        }
        assert!(has_ended.await.unwrap());
    }

    #[tokio::test]
    async fn a_decoding_waits_until_the_caller_of_the_previous_one_has_its_result() {
        let pools =
            Pools::new(PoolLimits::default(), NonZeroUsize::MIN, 0, &mut Registry::default());
        let ((ends, has_ended), (may_end, waits)) = (oneshot::channel(), oneshot::channel());
        let work = || waits.blocking_recv().map(|()| ends.send(()));
        let mut first = Box::pin(pools.decode(TenantId::Keyspace(2), work));
        let mut second = Box::pin(pools.decode(TenantId::Keyspace(3), || ()));
        let moment = Duration::from_millis(50);
        assert!(tokio::time::timeout(moment, &mut first).await.is_err());
        may_end.send(()).unwrap();
        has_ended.await.unwrap();
        assert!(tokio::time::timeout(moment, &mut second).await.is_err());
        pools.decode(TenantId::Default, || ()).await.unwrap();
        assert!(first.await.is_ok() && second.await.is_ok());
    }
}
