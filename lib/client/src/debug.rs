//! Examines the running nodes of a Quorate cluster. These calls need a cluster administrator, but no quorum.

use std::time::Duration;

use proto::method::debug as method;
use proto::quorate::v1 as pb;

use crate::pool::{Client, Safety};

/// How long the client waits for a profile after the end of the measurement.
const PROFILE_TIMEOUT: Duration = Duration::from_secs(90);

impl Client {
    /// Returns the log level of one node, or of all. If `level` is given, they use it until they restart.
    ///
    /// # Errors
    /// The errors of a write. A node that does not respond has an error in the response instead.
    pub async fn log_level(
        &self,
        node: Option<u64>,
        level: Option<&str>,
    ) -> crate::Result<pb::LogLevelResponse> {
        let level = level.unwrap_or_default().to_owned();
        let request = pb::LogLevelRequest { node: node.unwrap_or(0), level };
        self.call(Safety::Write, method::LOG_LEVEL, &request).await
    }

    /// Measures for this time where a node spends its processor time.
    ///
    /// # Errors
    /// The errors of a write, because a retry would measure another time.
    pub async fn profile(
        &self,
        node: u64,
        duration: Duration,
    ) -> crate::Result<pb::ProfileResponse> {
        let duration_ms = duration.as_millis().try_into().unwrap_or(u64::MAX);
        let request = pb::ProfileRequest { node, duration_ms };
        let limit = Duration::from_millis(duration_ms) + PROFILE_TIMEOUT;
        self.call_within(Safety::Write, method::PROFILE, &request, limit).await
    }
}
