//! Shows the views of a state on another thread, at moments which that thread chooses.
//!
//! The [`Reader`] of a state can return a later view with each call. A deterministic state machine needs one that changes only with
//! its inputs.

use std::sync::Arc;

use crate::view::ReaderState;
use crate::{Reader, View};

/// A source of readers that return the last view that the mirror was given.
pub struct Mirror {
    shown: View,
    shared: Arc<ReaderState>,
}

impl Mirror {
    /// Begins with this view.
    #[must_use]
    pub fn new(view: View) -> Self {
        Self { shared: Arc::new(ReaderState::new(Arc::clone(view.published()))), shown: view }
    }

    /// The last view.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.shown
    }

    /// A reader that follows this mirror.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.shared))
    }

    /// Shows a later view. Returns the previous one if it may be the last user of a memtable or of files, which take long to free.
    pub fn show(&mut self, view: View) -> Option<View> {
        self.shared.published.store(Arc::clone(view.published()));
        let old = std::mem::replace(&mut self.shown, view);
        (!Arc::ptr_eq(&old.published().levels, &self.shown.published().levels)).then_some(old)
    }
}

impl View {
    /// Whether both show the same batch, and read it from the same memtables and files.
    #[must_use]
    pub fn is_same(&self, other: &View) -> bool {
        Arc::ptr_eq(self.published(), other.published())
    }
}
