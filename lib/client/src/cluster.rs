//! Lists and changes the members of the cluster.

use proto::etcdserverpb as pb;
use proto::method::cluster as method;

use crate::pool::{Client, Safety};

impl Client {
    /// Lists the members. If `linearizable` is set, a quorum confirms the list; otherwise it may be outdated.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn members(&self, linearizable: bool) -> crate::Result<pb::MemberListResponse> {
        let request = pb::MemberListRequest { linearizable };
        self.call(Safety::Read, method::LIST, &request).await
    }

    /// Adds a member, which must be started afterwards. A learner receives the log, but has no vote.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn member_add(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> crate::Result<pb::MemberAddResponse> {
        let request = pb::MemberAddRequest { peer_urls, is_learner };
        self.call(Safety::Write, method::ADD, &request).await
    }

    /// Removes a member permanently.
    ///
    /// # Errors
    /// The errors of a write, and [`crate::Reason::MemberNotFound`].
    pub async fn member_remove(&self, id: u64) -> crate::Result<pb::MemberRemoveResponse> {
        self.call(Safety::Write, method::REMOVE, &pb::MemberRemoveRequest { id }).await
    }

    /// Changes the URLs at which the other members reach a member.
    ///
    /// # Errors
    /// The errors of a write, and [`crate::Reason::MemberNotFound`].
    pub async fn member_update(
        &self,
        id: u64,
        peer_urls: Vec<String>,
    ) -> crate::Result<pb::MemberUpdateResponse> {
        let request = pb::MemberUpdateRequest { id, peer_urls };
        self.call(Safety::Write, method::UPDATE, &request).await
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// The errors of a write, and [`crate::Reason::LearnerNotReady`] if the learner's log is too far behind.
    pub async fn member_promote(&self, id: u64) -> crate::Result<pb::MemberPromoteResponse> {
        self.call(Safety::Write, method::PROMOTE, &pb::MemberPromoteRequest { id }).await
    }
}
