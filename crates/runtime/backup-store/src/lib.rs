//! Reads and writes the objects of backups in real stores: S3, Google Cloud Storage, Azure Blob Storage, and directories.
//!
//! [`RealStores`] gives each request to the `queue` of its location, which limits its concurrency and its time. The request reads the
//! key and the credentials (`secrets`), puts the object into an `envelope`, and goes to the `bucket` or the `directory` that its
//! URL names (`address`). `docs/reference/object-stores.md` describes URLs, credentials and the envelope.
//!
//! The caller retries a failed request, so that the simulator can test it. Only the pages of a listing are retried here.

mod address;
mod bucket;
mod directory;
mod envelope;
mod error;
mod http;
mod progress;
mod queue;
mod secrets;
#[cfg(test)]
mod tests;

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use backup::store::{Location, OBJECT_BYTES_MAX, StoreError, StoreRequest, StoreResult, Stores};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::address::Address;
use crate::bucket::{Access, Bucket};
#[cfg(feature = "fuzzing")]
pub use crate::envelope::fuzzing;
use crate::error::RequestError;
use crate::queue::{Queues, ReadLimits};

/// Executes requests on its own threads, which start with the first request.
///
/// Dropping it does not block, and makes the unfinished requests fail. Callbacks share one thread, so they must not block.
#[derive(Debug)]
pub struct RealStores {
    silence_max: Duration,
    reads: ReadLimits,
    worker: Mutex<Option<Worker>>,
    queues: Queues,
}

impl RealStores {
    /// Returns stores whose requests fail after 20 seconds without progress.
    #[must_use]
    pub fn new() -> Self {
        Self::with_silence_max(Duration::from_secs(20))
    }

    /// Returns stores whose requests fail after this time without progress.
    #[must_use]
    pub fn with_silence_max(silence_max: Duration) -> Self {
        Self {
            silence_max,
            reads: ReadLimits { object_bytes: OBJECT_BYTES_MAX, at_once: queue::RUNNING_MAX },
            worker: Mutex::default(),
            queues: Queues::default(),
        }
    }

    /// Limits the memory for reads: reading an object above `object_bytes` fails, and the concurrent reads of each location share
    /// `memory_bytes`. The limit is needed because a few compressed kilobytes can expand to an object of any size.
    #[must_use]
    pub fn reading_within(self, object_bytes: usize, memory_bytes: usize) -> Self {
        let object_bytes = object_bytes.clamp(1, OBJECT_BYTES_MAX);
        // A read holds the object with and without its compression.
        let at_once = (memory_bytes / (2 * object_bytes)).clamp(1, queue::RUNNING_MAX);
        Self { reads: ReadLimits { object_bytes, at_once }, ..self }
    }

    fn runtime(&self) -> Result<Handle, RequestError> {
        let mut slot = self.worker.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(worker) = &*slot {
            return Ok(worker.runtime.clone());
        }
        let worker = Worker::start().map_err(RequestError::NoThread)?;
        Ok(slot.insert(worker).runtime.clone())
    }
}

impl Default for RealStores {
    fn default() -> Self {
        Self::new()
    }
}

impl Stores for RealStores {
    fn begin(&self, location: &Location, request: StoreRequest, done: Callback) {
        let admitted = address::check_request(&request)
            .and_then(|()| Ok((self.runtime()?, self.queues.of(location, self.reads)?)));
        match admitted {
            Ok((runtime, queue)) => {
                let silence_max = self.silence_max;
                let mut done = Completion(Some(done));
                runtime.spawn(async move { done.finish(queue.run(request, silence_max).await) });
            }
            Err(error) => done(Err(error.into())),
        }
    }

    fn check(&self, location: Location) -> Result<Location, StoreError> {
        match Address::of(&location)? {
            Address::Directory(root) => directory::check_root(&root)?,
            Address::Bucket(address) => {
                address::check_repeats(&location.url)?;
                let access = Access::read(&address, &location)?;
                access.check_kms_key()?;
                Bucket::new(&address, access)?;
            }
        }
        let key_id = secrets::read_key(&location)?.map_or(0, |key| key.id().get());
        Ok(Location { key_id, ..location })
    }
}

type Callback = Box<dyn FnOnce(StoreResult) + Send>;

/// Calls a callback exactly once, even if its task is dropped.
struct Completion(Option<Callback>);

impl Completion {
    fn finish(&mut self, result: StoreResult) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        self.finish(Err(canceled()));
    }
}

fn canceled() -> StoreError {
    StoreError::Failed("the request was canceled".to_owned())
}

/// The thread for sockets and timers. It ends when this value is dropped.
#[derive(Debug)]
struct Worker {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl Worker {
    fn start() -> std::io::Result<Self> {
        // Start the thread before creating the runtime. Otherwise a failure to start it would drop the runtime here, which panics in an
        // async caller.
        let (give, take) = oneshot::channel::<tokio::runtime::Runtime>();
        let (stop, stopped) = oneshot::channel();
        std::thread::Builder::new().name("objects".to_owned()).spawn(move || {
            let Ok(runtime) = take.blocking_recv() else { return };
            let _dropped = runtime.block_on(stopped);
            // Do not wait for blocking tasks, because a call to a file system may never return.
            runtime.shutdown_background();
        })?;
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("objects-io")
            .max_blocking_threads(queue::LOCATIONS_MAX * queue::RUNNING_MAX)
            .build()?;
        let handle = runtime.handle().clone();
        give.send(runtime).expect("the thread waits for its runtime");
        Ok(Self { runtime: handle, _stop: stop })
    }
}
