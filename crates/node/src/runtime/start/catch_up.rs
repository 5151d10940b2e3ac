//! The last step of a start: the member catches up before it serves clients.

use std::time::Duration;

use super::Node;

/// How often a member that starts checks whether it has applied its log.
const REPLAY_POLL: Duration = Duration::from_millis(2);

impl Node {
    /// Waits until this member is ready for clients. After a start, its state is that of the last checkpoint. Serializable
    /// reads would miss acknowledged writes, and new watches would receive old events.
    ///
    /// The member first applies the committed part of its log. Only a leader knows whether the rest is committed, so it
    /// then waits for a read index. It gives up after three election timeouts, because operators need the status of a
    /// member without a quorum. Also returns if the node ends.
    pub async fn caught_up(&self) {
        let handle = &self.handle;
        while handle.status().applied < self.committed_at_start && !handle.inbox.is_closed() {
            tokio::time::sleep(REPLAY_POLL).await;
        }
        let current = tokio::time::timeout(3 * handle.election_timeout(), handle.read_index());
        if !matches!(current.await, Ok(Ok(_))) {
            tracing::warn!(
                "not caught up with a leader yet: serializable reads may return old data"
            );
        }
    }
}
