//! The settings of a replica, with a name for every limit.
//!
//! All limits in bytes count entries with [`Entry::size_bytes`](crate::Entry::size_bytes). A limit never blocks a
//! replica completely: one entry, message or write is always allowed, even if it is larger than the limit.

use std::time::Duration;

use crate::types::ReplicaId;

/// The settings of a replica. [`Config::new`] returns defaults for a local network.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The id of this replica.
    pub id: ReplicaId,
    /// The seed for random election timeouts. Each replica needs a different one.
    pub seed: u64,
    /// The election timeout. A follower that receives nothing from a leader campaigns after a random time between one
    /// and two election timeouts. A leader that receives nothing from a quorum steps down after one.
    pub election_timeout: Duration,
    /// The time between two heartbeats of a leader. Must be greater than zero and less than `election_timeout`.
    pub heartbeat_interval: Duration,
    /// Whether a replica requests pre-votes before it increments its term and requests votes (thesis §9.6). A replica
    /// that was disconnected then does not depose the leader when it returns.
    pub pre_vote: bool,
    /// Whether a leader steps down if no quorum responds (thesis §6.2), and followers reject candidates while they
    /// receive messages from a leader (thesis §4.2.3).
    pub check_quorum: bool,
    /// Whether a leader sends a message of its own for each new commit index. Without that, followers apply an entry only after the
    /// next append or heartbeat, but a single proposal needs a third fewer messages. `fortify` requires it.
    pub commit_notices: bool,
    /// Whether this replica takes part in leader support, which `raft/fortify.rs` describes: followers promise to
    /// support their leader, and the leader sends no heartbeats to followers that are up to date.
    ///
    /// The driver must respond to [`Event::SupportRequested`](crate::Event::SupportRequested). If it does not, or if
    /// some peers do not use this feature, heartbeats and election timeouts work as in the paper.
    pub fortify: bool,
    /// The maximum size of the entries in one append message, in bytes.
    pub append_bytes_max: usize,
    /// The maximum number of append messages to one peer that are not acknowledged. Must be greater than zero.
    pub inflight_messages_max: usize,
    /// The maximum size of the entries that were sent to one peer and are not acknowledged, in bytes. The same limit
    /// applies to the entries that a leader is writing to its own disk.
    pub inflight_bytes_max: usize,
    /// The maximum size of this leader's proposals that are not delivered yet, in bytes. Further proposals are refused.
    pub uncommitted_bytes_max: usize,
    /// The maximum size of the committed entries in one [`Ready`](crate::Ready), in bytes.
    pub committed_bytes_max: usize,
    /// The maximum size of the entries that were delivered and are not reported as applied, in bytes.
    pub applying_bytes_max: usize,
    /// The size of the cache of recent entries, in bytes. Entries that are not yet durable or not yet committed always
    /// stay in memory, even beyond this limit.
    pub recent_bytes_max: usize,
    /// Whether that cache keeps applied entries for peers that may need them after an election. Without this, only a leader
    /// keeps them, and only until all peers have them. That saves memory on a node with many groups.
    pub caches_for_elections: bool,
    /// The maximum number of reads that wait for confirmation. Must be greater than zero.
    pub reads_pending_max: usize,
    /// The maximum number of rounds of heartbeats that confirm reads at the same time. Must be greater than zero. Reads
    /// that arrive while all rounds are in use share the next round.
    pub read_rounds_max: usize,
}

impl Config {
    /// Settings for a local network: a follower campaigns after 1 to 2 s, a leader sends a heartbeat every 100 ms.
    pub fn new(id: ReplicaId, seed: u64) -> Self {
        Self {
            id,
            seed,
            election_timeout: Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(100),
            pre_vote: true,
            check_quorum: true,
            commit_notices: true,
            fortify: false,
            append_bytes_max: 1 << 20,
            inflight_messages_max: 256,
            inflight_bytes_max: 16 << 20,
            uncommitted_bytes_max: 64 << 20,
            committed_bytes_max: 4 << 20,
            applying_bytes_max: 32 << 20,
            recent_bytes_max: 16 << 20,
            caches_for_elections: true,
            reads_pending_max: 65_536,
            read_rounds_max: 4,
        }
    }

    /// Checks that the settings are usable.
    ///
    /// # Errors
    /// A sentence that names the first unusable setting.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.heartbeat_interval.is_zero() {
            return Err("heartbeat_interval is zero");
        }
        if self.heartbeat_interval >= self.election_timeout {
            return Err("heartbeat_interval is not below election_timeout");
        }
        if self.fortify && !self.commit_notices {
            return Err("fortify needs commit_notices");
        }
        if self.inflight_messages_max == 0 {
            return Err("inflight_messages_max is zero");
        }
        if self.reads_pending_max == 0 || self.read_rounds_max == 0 {
            return Err("reads_pending_max or read_rounds_max is zero");
        }
        Ok(())
    }
}
