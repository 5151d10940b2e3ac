//! Manages the continuous backups of a Quorate cluster. These calls need an administrator, like those for [keyspaces](crate::keyspaces).

use std::time::Duration;

use proto::method::backups as method;
use proto::quorate::v1 as pb;

use crate::grpc::Responses;
use crate::pool::{Client, Safety, call_error};

/// A node needs up to this time to give up on a store that does not respond. Its error says more than a timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

impl Client {
    /// Enables, disables or restarts backups, and returns the targets like [`Client::backup_targets`]. It does not wait for uploads.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the node cannot use a new target.
    pub async fn backup_configure(
        &self,
        request: &pb::BackupConfigureRequest,
    ) -> crate::Result<Vec<pb::BackupTarget>> {
        // Without a cluster, the call below would try to connect for all of its time.
        self.backup_targets(None).await?;
        let limit = self.config().request_timeout.max(PROBE_TIMEOUT);
        let response = self.call_within(Safety::Write, method::CONFIGURE, request, limit).await;
        response.map(|pb::BackupTargets { targets, .. }| targets)
    }

    /// Returns the target of a keyspace if that is backed up, and otherwise all targets.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn backup_targets(
        &self,
        keyspace: Option<&str>,
    ) -> crate::Result<Vec<pb::BackupTarget>> {
        Ok(self.backup_archives(keyspace).await?.targets)
    }

    /// Like [`Client::backup_targets`], but also returns the archives that may have earlier moments.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn backup_archives(
        &self,
        keyspace: Option<&str>,
    ) -> crate::Result<pb::BackupTargets> {
        self.call(Safety::Read, method::TARGET_LIST, &request_for(keyspace)).await
    }

    /// Begins to list the chains of one keyspace, or of all.
    ///
    /// # Errors
    /// If no member accepts the call.
    pub async fn backup_list(&self, keyspace: Option<&str>) -> crate::Result<BackupEvents> {
        self.backup_events(Safety::Read, method::LIST, &request_for(keyspace)).await
    }

    /// Begins to read and check the backups of one keyspace, or of all.
    ///
    /// # Errors
    /// If no member accepts the call.
    pub async fn backup_verify(&self, keyspace: Option<&str>) -> crate::Result<BackupEvents> {
        self.backup_events(Safety::Read, method::VERIFY, &request_for(keyspace)).await
    }

    /// Begins to erase all backups of a keyspace that is no longer backed up.
    ///
    /// # Errors
    /// If no member accepts the call.
    pub async fn backup_delete(&self, keyspace: &str) -> crate::Result<BackupEvents> {
        self.backup_events(Safety::Write, method::DELETE, &request_for(Some(keyspace))).await
    }

    /// Begins to create keyspaces from a backup.
    ///
    /// # Errors
    /// If no member accepts the call.
    pub async fn backup_restore(
        &self,
        request: &pb::BackupRestoreRequest,
    ) -> crate::Result<BackupEvents> {
        self.backup_events(Safety::Write, method::RESTORE, request).await
    }

    /// Begins to write old keys into their keyspace.
    ///
    /// # Errors
    /// If no member accepts the call.
    pub async fn backup_write_back(
        &self,
        request: &pb::BackupWriteBackRequest,
    ) -> crate::Result<BackupEvents> {
        self.backup_events(Safety::Write, method::WRITE_BACK, request).await
    }

    async fn backup_events(
        &self,
        safety: Safety,
        path: &'static str,
        request: &impl prost::Message,
    ) -> crate::Result<BackupEvents> {
        // A stream is not retried after it has begun. This read waits for a node that has a leader, and renews an expired token.
        self.backup_targets(None).await?;
        let responses = self.server_stream_as(safety, path, request).await?;
        Ok(BackupEvents { responses, safety })
    }
}

fn request_for(keyspace: Option<&str>) -> pb::BackupRequest {
    pb::BackupRequest { keyspace: keyspace.map(str::to_owned) }
}

/// A running call that reads backups. Dropping it ends the work, except for the jobs that have begun.
#[derive(Debug)]
pub struct BackupEvents {
    responses: Responses<pb::BackupEvent>,
    safety: Safety,
}

impl BackupEvents {
    /// Returns the next event, or `None` at the end. The work has only succeeded if no event was a failure.
    ///
    /// # Errors
    /// If the whole call has failed. It may have done a part of its work, and can be retried.
    pub async fn next(&mut self) -> crate::Result<Option<pb::backup_event::Kind>> {
        while let Some(event) =
            self.responses.message().await.map_err(|failure| call_error(failure, self.safety))?
        {
            if event.kind.is_some() {
                return Ok(event.kind);
            }
        }
        Ok(None)
    }
}
