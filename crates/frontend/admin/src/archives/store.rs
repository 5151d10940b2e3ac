//! Runs the coroutines of the crate `backup` outside of the core. Each has its own thread, because it decodes and sorts many MiB.
//!
//! INVARIANT: A coroutine begins no request after its future was dropped. Its thread holds the pool slot of the call until the thread ends.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::Failure;
use api::pool::Slot;
use backup::store::{Location, Stores};
use backup::{BackupError, Coroutine, CoroutineStep, Effect, EffectResult, Io, Limits};
use tokio::sync::oneshot;

use super::refusal;

/// The maximum number of attempts for a request. An operator is waiting, so the pauses between them add up to only three seconds.
const ATTEMPTS: u32 = 5;

/// A request that fails only after this time is not retried, because the store probably hangs.
const HANGING_AFTER: Duration = Duration::from_secs(15);

/// How often a thread that waits for the store checks whether its call has ended.
const CANCEL_POLL: Duration = Duration::from_millis(100);

/// A client for one location in an object store.
#[derive(Clone)]
pub struct Store {
    stores: Arc<dyn Stores>,
    location: Arc<Location>,
    pub(crate) limits: Limits,
    _slot: Option<Arc<Slot>>,
}

impl Store {
    /// Checks the URL and the files of a location, and returns a store for it. This is for a process that is not a node.
    pub async fn open(stores: Arc<dyn Stores>, location: Location) -> Result<Self, Failure> {
        Self::unchecked(stores, location).checked().await
    }

    /// Like [`Store::open`], for a location from a catalog. Its first request finds what is wrong with it.
    pub fn unchecked(stores: Arc<dyn Stores>, location: Location) -> Self {
        Self { stores, location: location.into(), limits: Limits::default(), _slot: None }
    }

    /// Creates a store for a call on a node. The store holds the call's slot in the pool for archives.
    pub(crate) fn of_call(
        stores: Arc<dyn Stores>,
        location: Location,
        limits: Limits,
        slot: Arc<Slot>,
    ) -> Self {
        Self { stores, location: location.into(), limits, _slot: Some(slot) }
    }

    /// Checks a location that does not come from the catalog.
    pub(crate) async fn checked(self) -> Result<Self, Failure> {
        let checked =
            self.on_thread(|store| store.stores.check(store.location().clone()).map_err(refusal));
        let location = checked.await?.into();
        Ok(Self { location, ..self })
    }

    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    /// Runs a coroutine on a new thread, which it may block.
    pub(crate) async fn run<T: Send + 'static, F>(
        &self,
        work: impl FnOnce(Io) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        let coroutine = Coroutine::new(ATTEMPTS, work);
        let _cancels_on_drop = coroutine.running();
        self.on_thread(move |store| Ok(store.drive(coroutine)?)).await
    }

    /// Runs a coroutine on this thread. Blocks.
    pub(super) fn run_here<T: 'static, F>(
        &self,
        work: impl FnOnce(Io) -> F,
    ) -> Result<T, BackupError>
    where
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        self.drive(Coroutine::new(ATTEMPTS, work))
    }

    pub(super) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let store = self.clone();
        let (done, outcome) = oneshot::channel();
        let thread = std::thread::Builder::new().name("archive".to_owned());
        let started = thread.spawn(move || drop(done.send(work(store))));
        started.map_err(|error| Failure::internal(format!("cannot start a thread: {error}")))?;
        outcome.await.unwrap_or_else(|_| Err(Failure::internal("a worker thread failed")))
    }

    fn drive<T: 'static>(
        &self,
        mut coroutine: Coroutine<Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        let (sender, replies) = mpsc::channel();
        let mut ready = Some(EffectResult::Continue);
        let mut sent_at = std::time::Instant::now();
        while !coroutine.is_cancelled() {
            let Some(result) = ready.take().or_else(|| replies.recv_timeout(CANCEL_POLL).ok())
            else {
                continue;
            };
            if matches!(result, EffectResult::Store(Err(backup::store::StoreError::Failed(_))))
                && sent_at.elapsed() >= HANGING_AFTER
            {
                coroutine.stop_retrying();
            }
            match coroutine.resume(result) {
                CoroutineStep::Done(output) => return output,
                CoroutineStep::Needs(_) if coroutine.is_cancelled() => break,
                CoroutineStep::Needs(Effect::Store(request)) => {
                    sent_at = std::time::Instant::now();
                    let sender = sender.clone();
                    let done = move |reply| drop(sender.send(EffectResult::Store(reply)));
                    self.stores.begin(&self.location, request, Box::new(done));
                }
                CoroutineStep::Needs(Effect::Sleep(pause)) => {
                    std::thread::sleep(pause);
                    ready = Some(EffectResult::Continue);
                }
                CoroutineStep::Needs(Effect::Query(..)) => unreachable!("only streams ask ranges"),
            }
        }
        Err(keyspace::Error::Canceled.into())
    }
}

#[cfg(test)]
mod tests {
    use backup::store::{StoreRequest, StoreResult};
    use tokio::sync::Notify;

    use super::*;
    use api::pool::{Slots, TenantId};

    /// Reports each request, and never replies.
    #[derive(Debug, Default)]
    struct Silent(Notify);

    impl Stores for Silent {
        fn begin(&self, _: &Location, _: StoreRequest, _: Box<dyn FnOnce(StoreResult) + Send>) {
            self.0.notify_one();
        }

        fn check(&self, location: Location) -> Result<Location, backup::store::StoreError> {
            Ok(location)
        }
    }

    #[tokio::test]
    async fn a_coroutine_that_waits_for_its_store_ends_with_its_call() {
        let slots = Slots::new(1, 1, Default::default());
        let silent = Arc::new(Silent::default());
        let store = Store::of_call(
            silent.clone(),
            Location::default(),
            Limits::default(),
            slots.acquire(TenantId::Default).await.into(),
        );
        tokio::select! {
            _ = store.run(async |io| backup::Probe { nonce: 1 }.create(&io).await) => unreachable!(),
            () = silent.0.notified() => {}
        }
        drop(store);
        tokio::time::timeout(Duration::from_secs(60), slots.acquire(TenantId::Default))
            .await
            .unwrap();
    }
}
