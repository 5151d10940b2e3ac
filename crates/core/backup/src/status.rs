//! What operators see of a stream.

/// The state of one stream. Times are in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The [`Assignment::epoch`](crate::Assignment::epoch) that the stream follows.
    pub epoch: Option<u64>,
    /// The age of the oldest change that may not be uploaded yet. It is 0 for an idle keyspace, and about one interval for a busy one.
    pub age_ms: u64,
    /// The last revision that the current chain can restore. `None` before its first base.
    pub revision: Option<i64>,
    /// Why the last attempt has failed, if it has.
    pub error: Option<String>,
    /// Whether several attempts for a base or a summary have failed. Restores then get slower, and nothing expires.
    pub is_failing: bool,
    /// For how long the current segment has been waiting for its upload.
    pub upload_ms: u64,
    /// When the last gap was noticed, since 1970. Some moments before that cannot be restored.
    pub gap_ms: Option<u64>,
    /// When this leader has last found the objects of the newest state in the store, since 1970.
    pub checked_ms: Option<u64>,
    /// Why these objects cannot be read back, if that keeps failing.
    pub unreadable: Option<String>,
    /// Whether the chain has reached a time that is far ahead of the wall clock. Until the clock catches up, the chain cannot be restored
    /// by time.
    pub has_future_times: bool,
}
