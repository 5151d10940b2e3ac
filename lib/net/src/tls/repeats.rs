//! Recognizes the refusals of a client that tries again and again. They would otherwise hide those of others in the log.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// After this time, the same refusal counts as new.
const PERIOD: Duration = Duration::from_secs(60);

/// The number of refusals that are remembered. Further ones always count as new.
const TEXTS_MAX: usize = 64;

/// The refusals of the current period, and when it ends.
#[derive(Debug, Default)]
pub(super) struct Repeats(Mutex<(BTreeSet<String>, Option<Instant>)>);

impl Repeats {
    /// Whether this is the first such refusal in the current period.
    pub(super) fn is_new(&self, text: String, now: Instant) -> bool {
        let (texts, end) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if end.is_none_or(|end| now >= end) {
            (*texts, *end) = (BTreeSet::new(), Some(now + PERIOD));
        }
        if texts.len() < TEXTS_MAX { texts.insert(text) } else { !texts.contains(&text) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_new_once_in_each_period() {
        let (repeats, now) = (Repeats::default(), Instant::now());
        let all = [("a", now), ("a", now), ("b", now), ("a", now + PERIOD)];
        assert_eq!(
            all.map(|(text, at)| repeats.is_new(text.into(), at)),
            [true, false, true, true]
        );
    }
}
