//! What a replica needs from its network.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// No frame is larger.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
/// The maximum size of the frames that wait for a replica, and of those that wait for one connection.
pub(crate) const QUEUE_BYTES_MAX: u32 = 64 << 20;
/// What an item of a queue costs in addition to its data.
const ITEM_BYTES: usize = 256;

/// Carries frames between replicas. The default is [`Tcp`](crate::Tcp).
///
/// It may lose, delay, repeat and reorder frames, but not change them. A proposal whose frame is lost or overtaken times out.
/// The replica drops its transport when it stops.
pub trait Transport: Send + 'static {
    /// Begins to deliver the frames for this replica. This is the first call.
    ///
    /// # Errors
    /// Any error prevents the start of the replica.
    fn start(&mut self, inbox: Inbox) -> std::io::Result<()>;

    /// Sends a frame to the replica with this [`Config::address`](crate::Config::address). It must not block.
    fn send(&mut self, address: &str, frame: Bytes);
}

/// Receives the frames for one replica.
#[derive(Clone)]
pub struct Inbox(pub(crate) Arc<dyn Fn(Bytes) + Send + Sync>);

impl Inbox {
    /// Passes a frame to the replica without blocking. It is lost if the replica has stopped, or if 64 MiB are waiting.
    pub fn deliver(&self, frame: Bytes) {
        (self.0)(frame);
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
