//! Finds certificates that expire soon, so that operators can replace them in time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use super::x509::{Certificate, date};

/// How often the log repeats the warning about a certificate.
const REPEAT_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// The number of certificates about which the log warns in that time, for files and for clients.
const WARNINGS_MAX: usize = 1000;

/// The certificate that expires first of those that a process uses from one file.
#[derive(Clone, Debug)]
pub struct Expiry {
    /// The file. It may have changed since, if its new content cannot be used.
    pub file: PathBuf,
    /// The certificate.
    pub certificate: Certificate,
}

impl Expiry {
    pub(super) fn first(file: &Path, certificates: &[Certificate]) -> Option<Self> {
        let certificate = certificates.iter().min_by_key(|one| one.not_after())?.clone();
        Some(Self { file: file.to_owned(), certificate })
    }
}

/// Logs a warning for each certificate that expires soon, once a day.
#[derive(Debug)]
pub struct ExpiryWarnings {
    before: Duration,
    /// When the log has warned, by source and certificate.
    warned: Mutex<BTreeMap<String, SystemTime>>,
}

impl ExpiryWarnings {
    /// Warns about certificates that are valid for less than `before`.
    #[must_use]
    pub fn new(before: Duration) -> Self {
        Self { before, warned: Mutex::default() }
    }

    /// Returns whether a certificate expires soon, and warns if that is due. `source` says where it comes from.
    pub fn check(&self, certificate: &Certificate, source: &str, now: SystemTime) -> bool {
        let left = certificate.not_after().duration_since(now);
        let is_soon = left.as_ref().map_or(true, |left| *left < self.before);
        let state = if left.is_ok() { "expires soon" } else { "has expired" };
        if is_soon && self.is_due(format!("{source} {certificate} {state}"), now) {
            let not_after = date(certificate.not_after());
            tracing::warn!(%certificate, source, not_after, "a certificate {state}: replace it");
        }
        is_soon
    }

    fn is_due(&self, warning: String, now: SystemTime) -> bool {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent =
            |at: &SystemTime| now.duration_since(*at).is_ok_and(|age| age < REPEAT_AFTER);
        if warned.get(&warning).is_some_and(is_recent) {
            return false;
        }
        warned.retain(|_, at| is_recent(at));
        warned.len() < WARNINGS_MAX && warned.insert(warning, now).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_repeated_daily_and_their_number_is_limited() {
        let (warnings, now) = (ExpiryWarnings::new(Duration::ZERO), SystemTime::UNIX_EPOCH);
        assert!(warnings.is_due("a".to_owned(), now));
        assert!(!warnings.is_due("a".to_owned(), now + REPEAT_AFTER / 2));
        let due = (0..2 * WARNINGS_MAX).filter(|number| warnings.is_due(number.to_string(), now));
        assert_eq!(due.count(), WARNINGS_MAX - 1);
        assert!(warnings.is_due("a".to_owned(), now + REPEAT_AFTER));
    }
}
