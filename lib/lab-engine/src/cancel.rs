//! Ends a long computation early.
//!
//! A search can take minutes, and its client can go away at any time. The client's side keeps a [`Token`]. The thread
//! that computes calls [`Token::watch`]. From then on, every run on this thread ends with [`RunError::Cancelled`] at
//! its next event after [`Token::cancel`].

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::facade::RunError;

thread_local! {
    /// The token that this thread watches.
    static WATCHED: RefCell<Option<Token>> = const { RefCell::new(None) };
}

/// Cancels a computation on another thread. Clones cancel the same computation.
#[derive(Clone, Debug, Default)]
pub struct Token(Arc<AtomicBool>);

impl Token {
    /// Cancels the computation.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Makes computations on this thread end when the token is cancelled, until the guard is dropped.
    pub fn watch(&self) -> Watching {
        Watching { before: WATCHED.replace(Some(self.clone())) }
    }
}

/// Keeps a thread watching a token: see [`Token::watch`].
#[must_use = "the token is only watched until this guard is dropped"]
#[derive(Debug)]
pub struct Watching {
    before: Option<Token>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        WATCHED.set(self.before.take());
    }
}

/// Fails if the computation on this thread is cancelled. Long loops call it in each round.
///
/// # Errors
/// [`RunError::Cancelled`].
pub fn check() -> Result<(), RunError> {
    let cancelled = |token: &Token| token.0.load(Ordering::Relaxed);
    if WATCHED.with_borrow(|watched| watched.as_ref().is_some_and(cancelled)) {
        return Err(RunError::Cancelled);
    }
    Ok(())
}
