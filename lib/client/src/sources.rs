//! Lets keyspaces follow another store. Each call returns the job that does the work, and may be retried.

use std::time::Duration;

use proto::method::sources as method;
use proto::quorate::v1 as pb;

use crate::pool::{Client, Safety};

/// The nodes first ask the source, whose members may hang.
const TIMEOUT: Duration = Duration::from_secs(90);

impl Client {
    /// Creates a keyspace that follows a source.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if any node cannot use the source.
    pub async fn follow(&self, request: &pb::FollowRequest) -> crate::Result<pb::Job> {
        self.call_within(Safety::Write, method::FOLLOW, request, TIMEOUT).await
    }

    /// Begins the promotion of such a keyspace.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected before the first copy has caught up.
    pub async fn promote(&self, request: &pb::FollowEndRequest) -> crate::Result<pb::Job> {
        self.call_within(Safety::Write, method::PROMOTE, request, TIMEOUT).await
    }

    /// Ends its job, and deletes it unless it is promoted. If the job still runs afterwards, it must first lift its alarm.
    ///
    /// # Errors
    /// The errors of a write. Without `force`, the call is rejected if the source does not answer.
    pub async fn unfollow(&self, request: &pb::FollowEndRequest) -> crate::Result<pb::Job> {
        self.call_within(Safety::Write, method::UNFOLLOW, request, TIMEOUT).await
    }
}
