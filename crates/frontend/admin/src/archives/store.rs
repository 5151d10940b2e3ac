//! Drives routines outside of the core. Each has its own thread, because it decodes and sorts many MiB.
//!
//! INVARIANT: A routine begins no request after its future was dropped. Its thread holds the slot of the call until it has ended.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::Failure;
use api::pool::Slot;
use backup::store::{Location, Stores};
use backup::{BackupError, Effect, EffectResult, Io, Limits, Routine, RoutineStep};
use tokio::sync::oneshot;

use super::refusal;

/// How often a request is sent. An operator waits, so the pauses are only three seconds together.
const ATTEMPTS: u32 = 5;

/// A request that has failed after this time is not repeated, because the store hangs.
const HANGING_AFTER: Duration = Duration::from_secs(15);

/// How often a thread that waits for the store checks whether its call has ended.
const CANCEL_POLL: Duration = Duration::from_millis(100);

/// One location, with the means to reach it.
#[derive(Clone)]
pub struct Store {
    stores: Arc<dyn Stores>,
    location: Arc<Location>,
    pub(crate) limits: Limits,
    _slot: Option<Arc<Slot>>,
}

impl Store {
    /// Checks the URL and the files of a location, for a process that is no node.
    pub async fn open(stores: Arc<dyn Stores>, location: Location) -> Result<Self, Failure> {
        Self { stores, location: location.into(), limits: Limits::default(), _slot: None }
            .checked()
            .await
    }

    /// A store for the call that has this slot.
    pub(crate) fn of_call(
        stores: Arc<dyn Stores>,
        location: Location,
        limits: Limits,
        slot: Arc<Slot>,
    ) -> Self {
        Self { stores, location: location.into(), limits, _slot: Some(slot) }
    }

    /// Another location of the catalog, for the same call.
    pub(crate) fn at(&self, location: Location) -> Self {
        Self { location: location.into(), ..self.clone() }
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

    /// Runs a routine on a new thread, which it may block.
    pub(crate) async fn run<T: Send + 'static, F>(
        &self,
        work: impl FnOnce(Io) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        let routine = Routine::new(ATTEMPTS, work);
        let _cancels_on_drop = routine.running();
        self.on_thread(move |store| Ok(store.drive(routine)?)).await
    }

    /// Runs a routine on this thread. Blocks.
    pub(super) fn run_here<T: 'static, F>(
        &self,
        work: impl FnOnce(Io) -> F,
    ) -> Result<T, BackupError>
    where
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        self.drive(Routine::new(ATTEMPTS, work))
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
        mut routine: Routine<Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        let (sender, replies) = mpsc::channel();
        let mut ready = Some(EffectResult::Continue);
        let mut sent_at = std::time::Instant::now();
        while !routine.is_cancelled() {
            let Some(result) = ready.take().or_else(|| replies.recv_timeout(CANCEL_POLL).ok())
            else {
                continue;
            };
            if matches!(result, EffectResult::Store(Err(backup::store::StoreError::Failed(_))))
                && sent_at.elapsed() >= HANGING_AFTER
            {
                routine.stop_repeating();
            }
            match routine.resume(result) {
                RoutineStep::Done(output) => return output,
                RoutineStep::Needs(_) if routine.is_cancelled() => break,
                RoutineStep::Needs(Effect::Store(request)) => {
                    sent_at = std::time::Instant::now();
                    let sender = sender.clone();
                    let done = move |reply| drop(sender.send(EffectResult::Store(reply)));
                    self.stores.begin(&self.location, request, Box::new(done));
                }
                RoutineStep::Needs(Effect::Sleep(pause)) => {
                    std::thread::sleep(pause);
                    ready = Some(EffectResult::Continue);
                }
                RoutineStep::Needs(Effect::Query(..)) => unreachable!("only streams ask ranges"),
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
    use api::pool::{Party, Slots};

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
    async fn a_routine_that_waits_for_its_store_ends_with_its_call() {
        let slots = Slots::new(1, 1, Default::default());
        let silent = Arc::new(Silent::default());
        let store = Store::of_call(
            silent.clone(),
            Location::default(),
            Limits::default(),
            slots.acquire(Party::Default).await.into(),
        );
        tokio::select! {
            _ = store.run(async |io| backup::probe(&io, 1).await) => unreachable!(),
            () = silent.0.notified() => {}
        }
        drop(store);
        tokio::time::timeout(Duration::from_secs(60), slots.acquire(Party::Default)).await.unwrap();
    }
}
