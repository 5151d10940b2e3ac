//! Lets the owner of a view end a long read, for example because its client has gone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::ReadError;
use crate::view::WeakView;

/// An observer of each row that the reads of a [view](crate::View::monitored) visit.
pub trait Monitor: Send + Sync {
    /// A read has visited a row of this size, or has searched for one. Returns whether it may continue.
    fn visit(&self, bytes: usize) -> bool;

    /// The monitor applies to this view from now on. A read of several ranges has one view for each.
    fn attach(&self, _view: WeakView) {}
}

/// A monitor that ends all reads as soon as any thread cancels them.
#[derive(Debug, Default)]
pub struct Cancellation(AtomicBool);

impl Cancellation {
    /// Ends the reads at their next row.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether [`Cancellation::cancel`] was called.
    #[must_use]
    pub fn is_canceled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Monitor for Cancellation {
    fn visit(&self, _: usize) -> bool {
        !self.is_canceled()
    }
}

/// Reports a row to the monitor, if there is one.
#[inline]
pub(crate) fn visit(monitor: Option<&dyn Monitor>, bytes: usize) -> Result<(), ReadError> {
    match monitor {
        Some(monitor) if !monitor.visit(bytes) => Err(ReadError::Interrupted),
        _ => Ok(()),
    }
}

/// Each of two monitors can end a read.
impl Monitor for (Arc<dyn Monitor>, Arc<dyn Monitor>) {
    fn visit(&self, bytes: usize) -> bool {
        self.0.visit(bytes) && self.1.visit(bytes)
    }

    fn attach(&self, view: WeakView) {
        self.0.attach(view.clone());
        self.1.attach(view);
    }
}
