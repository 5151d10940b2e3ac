//! The last step of a start: the member catches up before it serves clients.

use std::time::Duration;

use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceId};

use super::Node;

/// How often a member that starts checks whether it has applied its log.
const REPLAY_POLL: Duration = Duration::from_millis(2);

impl Node {
    /// If this node is a copy, waits until its cluster has [separated](catalog::Separation) from the original. Logs what it waits for.
    /// Never returns if the node ends before.
    pub async fn separated(&self) {
        if self.relocation.copy.is_none() {
            return;
        }
        let mut logged = None;
        let separated = self.handle.wait_for_catalog(|catalog| {
            let Some(reason) = self.relocation.obstacle(catalog)? else { return Ok(Some(())) };
            if logged.as_ref() != Some(&reason) {
                tracing::warn!(reason, "this copy of a cluster does not serve clients yet");
                logged = Some(reason);
            }
            Ok(None)
        });
        if separated.await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until this member is ready for clients. After a start, its state is that of the last memtable flush. Serializable
    /// reads would miss acknowledged writes, and new watches would receive old events.
    ///
    /// The node first applies the committed parts of the logs of the catalog and of `default`. Only a leader knows whether the
    /// rest is committed, so it then waits for read indexes. It gives up after three election timeouts, because operators need the status of a
    /// member without a quorum. Also returns if the node ends.
    pub async fn caught_up(&self) {
        let handle = &self.handle;
        let is_replaying = || {
            let status = handle.status();
            handle.range_status().applied < self.committed_at_start.0
                || status.applied < status.committed
        };
        while is_replaying() && !handle.inbox.is_closed() {
            tokio::time::sleep(REPLAY_POLL).await;
        }
        let current = async {
            handle.read_index().await?;
            // The replica of a new member is on its way.
            let serves = handle.wait_for_catalog(|catalog| {
                let default = catalog.placed_keyspace(KeyspaceId::DEFAULT)?;
                let on_all_members =
                    default.filter(|default| default.keyspace.rules.replicated_on_all_members);
                let own = on_all_members
                    .and_then(|default| default.range.placement.on(handle.member_id()).copied());
                Ok(own
                    .is_none_or(|own| own.state() != placement::ReplicaState::Joining)
                    .then_some(()))
            });
            serves.await?;
            match handle.keyspace(DEFAULT_KEYSPACE).await {
                Err(keyspace::Error::NoReplica | keyspace::Error::KeyspaceNotReady) => Ok(()),
                default => default?.read_index().await.map(drop),
            }
        };
        if !matches!(tokio::time::timeout(3 * handle.election_timeout(), current).await, Ok(Ok(())))
        {
            tracing::warn!(
                "not caught up with a leader yet: serializable reads may return old data"
            );
        }
    }
}
