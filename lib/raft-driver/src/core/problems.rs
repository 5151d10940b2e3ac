//! What has recently gone wrong with any replica, for the status and for the text of a timeout.

use std::collections::BTreeMap;
use std::time::Duration;

/// A problem that is not reported again ends after this time.
const LIFETIME: Duration = Duration::from_secs(6);

#[derive(Default)]
pub(super) struct Problems(BTreeMap<String, (Duration, String)>);

impl Problems {
    pub(super) fn report(&mut self, now: Duration, address: String, problem: String) {
        if !self.0.contains_key(&address) {
            if self.0.len() == super::MEMBERS_MAX {
                return;
            }
            tracing::warn!(address, problem, "a replica has a problem");
        }
        self.0.insert(address, (now + LIFETIME, problem));
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, (end, _)| now < *end);
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(address, (_, problem))| format!("{address}: {problem}"))
    }
}
