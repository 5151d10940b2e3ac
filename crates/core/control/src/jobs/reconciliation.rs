//! Resends a request that may be lost, until the catalog has a value.

use std::time::Duration;

/// The value of the last request, and when to resend it.
pub struct Reconciliation<T>(Option<(T, Duration)>);

impl<T> Default for Reconciliation<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Clone + PartialEq> Reconciliation<T> {
    /// Whether to send a value that the catalog lacks: a new one at once, and the same one after a pause.
    pub fn is_due(&mut self, now: Duration, value: &T, pause: Duration) -> bool {
        let is_due = self.0.as_ref().is_none_or(|(sent, again)| sent != value || *again <= now);
        if is_due {
            self.0 = Some((value.clone(), now + pause));
        }
        is_due
    }
}
