//! The requests of each location. Locations share no slots, so one that hangs does not delay the others.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use backup::store::{Location, StoreError, StoreReply, StoreRequest, StoreResult};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::address::{Address, BucketAddress};
use crate::bucket::{Access, Bucket};
use crate::directory::Directory;
use crate::error::{LocationError, RequestError};
use crate::progress::{CURRENT, Progress};
use crate::{canceled, envelope, secrets};

/// The maximum number of locations that have requests, or a cached client.
pub(crate) const LOCATIONS_MAX: usize = 256;
/// The number of requests that run at a time, for each location.
pub(crate) const RUNNING_MAX: usize = 16;
/// The number of requests that wait or run, for each location.
const REQUESTS_MAX: usize = 16_384;

/// Bounds the memory that one location can fill with objects.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadLimits {
    pub(crate) object_bytes: usize,
    pub(crate) at_once: usize,
}

/// All queues, the least recently used one first. Each request holds one reference to its queue.
#[derive(Debug, Default)]
pub(crate) struct Queues(Mutex<Vec<Arc<Queue>>>);

impl Queues {
    /// Returns the queue for one more request.
    pub(crate) fn of(
        &self,
        location: &Location,
        limits: ReadLimits,
    ) -> Result<Arc<Queue>, RequestError> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = match queues.iter().rposition(|queue| queue.location == *location) {
            Some(index) => queues.remove(index),
            None => Arc::new(Queue::new(location, limits)?),
        };
        if queues.len() == LOCATIONS_MAX {
            let idle = queues.iter().position(|queue| Arc::strong_count(queue) == 1);
            queues.remove(idle.ok_or(RequestError::TooManyLocations)?);
        }
        let is_full = Arc::strong_count(&queue) > REQUESTS_MAX;
        queues.push(Arc::clone(&queue));
        if is_full {
            return Err(RequestError::QueueFull);
        }
        Ok(queue)
    }
}

/// The requests and the client of one location.
#[derive(Debug)]
pub(crate) struct Queue {
    location: Location,
    address: Address,
    slots: Arc<Semaphore>,
    /// A get needs one of these slots in addition, which bounds the memory for objects.
    read_slots: Semaphore,
    object_bytes_max: usize,
    progress: Arc<Progress>,
    bucket: Mutex<Option<Arc<Bucket>>>,
}

impl Queue {
    fn new(location: &Location, limits: ReadLimits) -> Result<Self, LocationError> {
        Ok(Self {
            location: location.clone(),
            address: Address::of(location)?,
            slots: Arc::new(Semaphore::new(RUNNING_MAX)),
            read_slots: Semaphore::new(limits.at_once),
            object_bytes_max: limits.object_bytes,
            progress: Progress::new(Instant::now(), None),
            bucket: Mutex::default(),
        })
    }

    /// Waits for a slot as long as other requests make progress, and then executes the request.
    pub(crate) async fn run(
        self: Arc<Self>,
        request: StoreRequest,
        silence_max: Duration,
    ) -> StoreResult {
        let start = Instant::now();
        let read_slot =
            self.read_slots.acquire_many(matches!(request, StoreRequest::Get(_)).into());
        let _read_slot = self.progress.limit(start, silence_max, read_slot).await?;
        let slot = Arc::clone(&self.slots).acquire_owned();
        let slot = self.progress.limit(start, silence_max, slot).await?.map_err(|_| canceled())?;
        let progress = Progress::new(self.progress.last(), Some(Arc::clone(&self.progress)));
        let running = Arc::new(Running {
            queue: Arc::clone(&self),
            progress: Arc::clone(&progress),
            _slot: slot,
        });
        let work = CURRENT.scope(Arc::clone(&progress), Box::pin(running.execute(request)));
        progress.limit(start, silence_max, work).await?
    }

    /// Returns the cached client, or a new one if its files have changed. Blocks.
    fn bucket(&self, address: &BucketAddress) -> Result<Arc<Bucket>, LocationError> {
        let access = Access::read(address, &self.location)?;
        let mut cached = self.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        match &*cached {
            Some(bucket) if bucket.uses(&access) => Ok(Arc::clone(bucket)),
            _ => Ok(Arc::clone(cached.insert(Arc::new(Bucket::new(address, access)?)))),
        }
    }
}

/// A request that has a slot.
struct Running {
    queue: Arc<Queue>,
    progress: Arc<Progress>,
    _slot: OwnedSemaphorePermit,
}

impl Running {
    async fn execute(self: Arc<Self>, request: StoreRequest) -> StoreResult {
        let key = self.blocking(|running| secrets::read_key(&running.queue.location)).await??;
        match request {
            StoreRequest::Create(name, content) => {
                let sealed = self.blocking(move |_| {
                    let sealed = envelope::seal(&name, &content, key.as_ref());
                    sealed.map(|object| StoreRequest::Create(name, object))
                });
                self.send(sealed.await??).await
            }
            StoreRequest::Get(name) => {
                let StoreReply::Object(object) = self.send(StoreRequest::Get(name.clone())).await?
                else {
                    unreachable!("a get returns an object");
                };
                let opened = self.blocking(move |running| {
                    envelope::open(
                        &name,
                        object.into(),
                        key.as_ref(),
                        running.queue.object_bytes_max,
                    )
                });
                opened.await?.map(StoreReply::Object).map_err(StoreError::from)
            }
            other => self.send(other).await,
        }
    }

    /// Executes a request whose object is in its envelope.
    async fn send(self: &Arc<Self>, request: StoreRequest) -> StoreResult {
        let bytes_max = envelope::stored_bytes_max(self.queue.object_bytes_max);
        match self.queue.address.clone() {
            Address::Directory(root) => {
                self.blocking(move |running| {
                    Directory::new(&root, &running.progress).execute(request, bytes_max)
                })
                .await?
            }
            Address::Bucket(address) => {
                let bucket = self.blocking(move |running| running.queue.bucket(&address)).await?;
                bucket?.execute(request, bytes_max).await
            }
        }
    }

    /// Runs `work` on a blocking thread. The work keeps the request's slot even after a timeout, so a hung file system cannot occupy more
    /// threads than there are slots.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let running = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&running)).await.map_err(|_| canceled())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ReadLimits = ReadLimits { object_bytes: 1, at_once: 1 };

    fn location(number: usize) -> Location {
        Location { url: format!("file:///{number}"), ..Location::default() }
    }

    #[test]
    fn only_an_idle_location_makes_room_for_another() {
        let queues = Queues::default();
        let mut busy: Vec<_> = (0..LOCATIONS_MAX)
            .map(|number| queues.of(&location(number), LIMITS).unwrap())
            .collect();
        queues.of(&location(LOCATIONS_MAX), LIMITS).unwrap_err();
        busy.remove(7);
        queues.of(&location(LOCATIONS_MAX), LIMITS).unwrap();
        assert!(Arc::ptr_eq(&busy[0], &queues.of(&location(0), LIMITS).unwrap()));
    }

    #[test]
    fn each_location_has_its_own_limit_for_requests() {
        let queues = Queues::default();
        let _waiting: Vec<_> =
            (0..REQUESTS_MAX).map(|_| queues.of(&location(0), LIMITS).unwrap()).collect();
        queues.of(&location(0), LIMITS).unwrap_err();
        queues.of(&location(1), LIMITS).unwrap();
    }
}
