//! What a replica needs from its network.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// No frame is larger.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
/// The maximum size of the frames that wait for a replica, and of those that wait for one connection.
pub(crate) const QUEUE_BYTES_MAX: u32 = 64 << 20;
/// What an item of a queue costs in addition to its data.
pub(crate) const ITEM_BYTES: usize = 256;

/// Carries frames between replicas. The default is [`Tcp`](crate::Tcp).
///
/// It may lose, delay, repeat and reorder frames, but not change them. A proposal times out if a later one overtakes it.
/// The replica drops its transport when it stops.
pub trait Transport: Send + 'static {
    /// Begins to deliver the frames for this replica. This is the first call.
    ///
    /// # Errors
    /// Any error prevents the start of the replica.
    fn start(&mut self, inbox: Inbox) -> std::io::Result<()>;

    /// Sends a frame to the replica with this [`Config::address`](crate::Config::address). It must not block.
    fn send(&mut self, address: &str, frame: Bytes);

    /// Checks the form of an address, before it becomes that of a member.
    ///
    /// # Errors
    /// A sentence for the user.
    fn check_address(_address: &str) -> Result<(), String> {
        Ok(())
    }
}

/// What a transport passes to its replica.
pub(crate) enum Arrival {
    Frame(Bytes),
    Problem { address: String, text: String },
}

/// Receives the frames for one replica.
#[derive(Clone)]
pub struct Inbox(pub(crate) Arc<dyn Fn(Arrival) + Send + Sync>);

impl Inbox {
    /// Passes a frame to the replica without blocking. It is lost if the replica has stopped, or if 64 MiB are waiting.
    pub fn deliver(&self, frame: Bytes) {
        (self.0)(Arrival::Frame(frame));
    }

    /// Tells the replica why frames do not reach an address. Its status and its timeouts show this for a few seconds.
    pub fn report(&self, address: &str, problem: impl ToString) {
        (self.0)(Arrival::Problem { address: address.to_owned(), text: problem.to_string() });
    }
}

/// Limits the bytes in a queue.
pub(crate) struct Budget(Arc<Semaphore>);

/// The share of one item in a [`Budget`], until it is dropped.
pub(crate) type Share = OwnedSemaphorePermit;

impl Budget {
    pub(crate) fn new(bytes: u32) -> Self {
        Self(Arc::new(Semaphore::new(Semaphore::MAX_PERMITS.min(bytes as usize))))
    }

    pub(crate) fn take(&self, bytes: usize) -> Option<Share> {
        Arc::clone(&self.0).try_acquire_many_owned(u32::try_from(bytes + ITEM_BYTES).ok()?).ok()
    }
}
