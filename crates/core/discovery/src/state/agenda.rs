//! The keys that need [reconciliation](crate::reconciliation), each with its time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

#[derive(Debug, Default)]
pub(crate) struct Agenda {
    by_key: BTreeMap<Bytes, Duration>,
    by_time: BTreeSet<(Duration, Bytes)>,
}

impl Agenda {
    pub(super) fn set(&mut self, key: &Bytes, time: Option<Duration>) {
        if let Some(old) = self.by_key.remove(key) {
            self.by_time.remove(&(old, key.clone()));
        }
        if let Some(time) = time {
            self.by_key.insert(key.clone(), time);
            self.by_time.insert((time, key.clone()));
        }
    }

    pub(crate) fn is_due(&self, key: &[u8], now: Duration) -> bool {
        self.by_key.get(key).is_some_and(|time| *time <= now)
    }

    /// All keys, the earliest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Duration, Bytes)> {
        self.by_time.iter()
    }
}
