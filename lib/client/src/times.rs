//! Converts between revisions and their commit times, in milliseconds since 1970. Only Quorate has these calls.

use proto::method::times as method;
use proto::quorate::v1 as pb;

use crate::pool::{Client, Safety};

impl Client {
    /// The revision that the keyspace had at a time. Read at this revision, or watch from the next one. If `serializable`, the member
    /// answers from its own state, which may lack recent writes.
    ///
    /// # Errors
    /// The errors of a read. The call is rejected if the commit times of the keyspace begin later.
    pub async fn revision_at(&self, time_ms: u64, serializable: bool) -> crate::Result<i64> {
        let request = pb::RevisionAtRequest { time_ms, serializable };
        let found: pb::RevisionAtResponse =
            self.call(Safety::Read, method::REVISION_AT, &request).await?;
        Ok(found.revision)
    }

    /// When each of at most 128 revisions was written, if the keyspace knows that.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn commit_times(&self, revisions: Vec<i64>) -> crate::Result<Vec<Option<u64>>> {
        let request = pb::CommitTimesRequest { revisions, serializable: false };
        let found: pb::CommitTimesResponse =
            self.call(Safety::Read, method::COMMIT_TIMES, &request).await?;
        Ok(found.times_ms.into_iter().map(|time_ms| (time_ms > 0).then_some(time_ms)).collect())
    }

    /// Whether the keyspace has commit-wait, as far as the node knows. This needs no quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn has_commit_wait(&self) -> crate::Result<bool> {
        let request = pb::CommitTimesRequest { revisions: Vec::new(), serializable: true };
        let found: pb::CommitTimesResponse =
            self.call(Safety::Read, method::COMMIT_TIMES, &request).await?;
        Ok(found.has_commit_wait)
    }
}
