//! Manages the nodes of a Quorate cluster. These calls need a client of the keyspace `default`, and the role `root` if it has
//! authentication.

use std::time::Duration;

use proto::method::nodes as method;
use proto::quorate::v1 as pb;

use crate::pool::{Client, Safety};

/// The time limit for calls that work on all nodes or keyspaces. It is only there because every call has one.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

impl Client {
    /// Describes all nodes, and as many keyspaces and keys as the request asks for. This works without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn nodes(&self, request: pb::NodeListRequest) -> crate::Result<pb::NodeListResponse> {
        // Attempts of a read have a short time limit, but the member may have to wait for a node that has just failed.
        let limit = if request.largest_keys { LONG_TIMEOUT } else { self.config().request_timeout };
        self.call_within(Safety::Write, method::LIST, &request, limit).await
    }

    /// Begins to move all leaders away from a node. Without `force`, fails if a keyspace needs the node for its quorum.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn node_drain(&self, id: u64, force: bool) -> crate::Result<()> {
        let request = pb::NodeDrainRequest { id, resume: false, force };
        self.call(Safety::Write, method::DRAIN, &request).await.map(|pb::Done {}| ())
    }

    /// Allows leaders on a node again, and cancels its removal.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn node_resume(&self, id: u64) -> crate::Result<()> {
        let request = pb::NodeDrainRequest { id, resume: true, force: false };
        self.call(Safety::Write, method::DRAIN, &request).await.map(|pb::Done {}| ())
    }

    /// Begins the removal of a node. Without `force`, fails if a keyspace would have fewer replicas afterwards.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn node_decommission(&self, id: u64, force: bool) -> crate::Result<()> {
        let request = pb::NodeDecommissionRequest { id, force };
        self.call(Safety::Write, method::DECOMMISSION, &request).await.map(|pb::Done {}| ())
    }

    /// Whether all keyspaces would keep their quorum if a node stopped now.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn node_can_stop(&self, id: u64) -> crate::Result<pb::NodeCanStopResponse> {
        self.call(Safety::Read, method::CAN_STOP, &pb::NodeRequest { id }).await
    }

    /// The material for a bug report. This works without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn bundle(&self) -> crate::Result<pb::BundleResponse> {
        self.call(Safety::Read, proto::method::monitor::BUNDLE, &pb::BundleRequest {}).await
    }

    /// Up to `limit` events after the id `after`, or the last ones. This works without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn events(
        &self,
        after: Option<u64>,
        limit: u32,
    ) -> crate::Result<pb::EventListResponse> {
        self.call(Safety::Read, method::EVENT_LIST, &pb::EventListRequest { after, limit }).await
    }

    /// Changes those settings of the placement controller that are present, and returns all.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn placement(
        &self,
        change: &pb::PlacementSettings,
    ) -> crate::Result<pb::PlacementSettings> {
        let is_read = *change == pb::PlacementSettings::default();
        self.call(if is_read { Safety::Read } else { Safety::Write }, method::PLACEMENT, change)
            .await
    }

    /// Creates a token with which nodes can join for the time `ttl`. With `None`, deletes all tokens instead.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn node_token(&self, ttl: Option<Duration>) -> crate::Result<String> {
        let request = pb::NodeTokenRequest {
            ttl_s: ttl.map_or(0, |ttl| ttl.as_secs()),
            revoke: ttl.is_none(),
        };
        let response: pb::NodeTokenResponse =
            self.call(Safety::Write, method::TOKEN, &request).await?;
        Ok(response.token)
    }

    /// Returns the ranges that have no quorum. Unless it is a dry run, removes the lost nodes, and continues each of these
    /// ranges from its most recent replica. Acknowledged writes may be lost.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected unless the lost nodes are exactly the unreachable ones.
    pub async fn recover(&self, request: &pb::RecoverRequest) -> crate::Result<Vec<pb::Recovery>> {
        let response =
            self.call_within(Safety::Write, method::RECOVER, request, LONG_TIMEOUT).await;
        response.map(|pb::RecoverResponse { ranges }| ranges)
    }

    /// Lists the running jobs, or those that the request asks for. This works without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn jobs(&self, request: pb::JobListRequest) -> crate::Result<Vec<pb::Job>> {
        let response = self.call(Safety::Read, method::JOB_LIST, &request).await;
        response.map(|pb::JobListResponse { jobs }| jobs)
    }

    /// Ends a running job.
    ///
    /// # Errors
    /// The errors of a write. Recoveries and repairs cannot be cancelled.
    pub async fn job_cancel(&self, id: u64) -> crate::Result<()> {
        let done = self.call(Safety::Write, method::JOB_CANCEL, &pb::JobCancelRequest { id }).await;
        done.map(|pb::Done {}| ())
    }

    /// Begins to replace a member, and returns the job without waiting for its end.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn replace(&self, request: &pb::ReplaceRequest) -> crate::Result<pb::Job> {
        self.call(Safety::Write, method::REPLACE, request).await
    }

    /// The releases of the nodes, and the cluster version. This also succeeds without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn upgrade_status(&self) -> crate::Result<pb::UpgradeStatusResponse> {
        self.call(Safety::Read, method::UPGRADE_STATUS, &pb::UpgradeStatusRequest {}).await
    }

    /// Makes a cluster version active, or with 0 the newest that all nodes support. No node can then return to a release that lacks it.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if a node is down, or if its release lacks the version.
    pub async fn upgrade_finalize(
        &self,
        version: u32,
    ) -> crate::Result<pb::UpgradeFinalizeResponse> {
        self.upgrade_finalize_with(&pb::UpgradeFinalizeRequest { version, ..Default::default() })
            .await
    }

    /// Like [`Self::upgrade_finalize`], and says what happens to the clients whose certificates name no keyspace.
    ///
    /// # Errors
    /// Those of [`Self::upgrade_finalize`]. The call is also rejected if such clients would lose their access without consent.
    pub async fn upgrade_finalize_with(
        &self,
        request: &pb::UpgradeFinalizeRequest,
    ) -> crate::Result<pb::UpgradeFinalizeResponse> {
        self.call_within(Safety::Write, method::UPGRADE_FINALIZE, request, LONG_TIMEOUT).await
    }

    /// Cancels a finalization, so that the nodes can return to the previous release.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if all nodes have confirmed the finalization.
    pub async fn upgrade_cancel(&self) -> crate::Result<pb::UpgradeCancelResponse> {
        let request = pb::UpgradeCancelRequest {};
        self.call_within(Safety::Write, method::UPGRADE_CANCEL, &request, LONG_TIMEOUT).await
    }
}
