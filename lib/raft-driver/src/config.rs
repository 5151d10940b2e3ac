//! The settings of a replica, with a name for every limit.

use std::time::Duration;

use crate::FRAME_BYTES_MAX;
use crate::transport::{ITEM_BYTES, QUEUE_BYTES_MAX};

/// The maximum length of an address.
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// The highest values of [`Config::sessions_max`] and [`Config::session_bytes_max`].
pub(crate) const SESSIONS_MAX: u32 = 100_000;
const SESSION_BYTES_MAX: usize = 64 << 20;

/// The settings of a replica. The defaults suit a local network.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The id of this replica. It is not 0, and belongs to one log forever: a replica that has lost its log needs a new id.
    pub id: u64,
    /// Where the others reach this replica. For [`Tcp`](crate::Tcp) this is `HOST:PORT`. To move a replica, replace it.
    pub address: String,
    /// Where [`Replica::start`](crate::Replica::start) listens, such as `0.0.0.0:7001`. Default: at `address`.
    pub listen: Option<String>,
    /// The certificates for [`Replica::start`](crate::Replica::start). Without them, any process that reaches the address can
    /// read and change the state.
    #[cfg(feature = "tls")]
    pub tls: Option<crate::Tls>,
    /// A follower campaigns after one to two times this silence. The leader sends ten heartbeats in it. Default: 1 s.
    pub election_timeout: Duration,
    /// A request fails after this time. Default: 10 s.
    pub request_timeout: Duration,
    /// The maximum size of a command. Heartbeats wait behind a command, so the link should carry one in less than half an election
    /// timeout. Default: 1 MiB. It can be raised to 4 MiB.
    pub command_bytes_max: usize,
    /// The maximum size of all unanswered requests of this replica. Each counts 256 bytes more than its command.
    /// Default: 16 MiB. It can be raised to 32 MiB.
    pub pending_bytes_max: u32,
    /// The replica takes a checkpoint after at least this many bytes of entries, and no fewer than its last snapshot had. It keeps
    /// the entries since the checkpoint before in memory, for slow followers. Default: 16 MiB.
    pub checkpoint_after_bytes: usize,
    /// The size of the parts in which a snapshot is sent, one in each round trip. Heartbeats wait behind each, so the link should
    /// carry one in less than half an election timeout. Default: 1 MiB.
    pub snapshot_chunk_bytes: usize,
    /// The maximum size of a snapshot that this replica accepts from another one. It needs that much disk space.
    /// Default: 1 TiB.
    pub snapshot_bytes_max: u64,
    /// The size of the additional entries up to which a leader keeps them for the receiver of a snapshot, and a follower accepts
    /// them faster than it applies them. Also the size of the entries that may be applied during one checkpoint. Default: 256 MiB.
    pub catch_up_bytes_max: usize,
    /// The size of the entries that wait for the thread of the state machine, and so before a read. Each has about 50 bytes more than
    /// its command. Default: 64 KiB.
    pub apply_bytes_max: usize,
    /// If this replica opens a session and the group has this many, the least recently used one expires. Default: 10,000. It can be
    /// raised to 100,000.
    pub sessions_max: u32,
    /// The maximum size of the encoded outputs that this replica keeps for retries, one for each session. Each checkpoint contains
    /// them. Default: 4 MiB. It can be raised to 64 MiB.
    pub session_bytes_max: usize,
}

impl Config {
    /// The default settings of the replica `id`. They are the same at each start, whether it bootstraps a group or joins one.
    pub fn new(id: u64, address: impl Into<String>) -> Self {
        Self {
            id,
            address: address.into(),
            #[cfg(feature = "tls")]
            tls: None,
            listen: None,
            catch_up_bytes_max: 256 << 20,
            apply_bytes_max: 64 << 10,
            election_timeout: Duration::from_secs(1),
            request_timeout: Duration::from_secs(10),
            command_bytes_max: 1 << 20,
            pending_bytes_max: 16 << 20,
            checkpoint_after_bytes: 16 << 20,
            snapshot_chunk_bytes: 1 << 20,
            snapshot_bytes_max: 1 << 40,
            sessions_max: 10_000,
            session_bytes_max: 4 << 20,
        }
    }

    pub(crate) fn check(&self) -> std::io::Result<()> {
        let times = Duration::from_millis(10)..=Duration::from_secs(86_400);
        let sizes = 1..=FRAME_BYTES_MAX / 2;
        let pending =
            self.command_bytes_max.saturating_add(ITEM_BYTES)..=QUEUE_BYTES_MAX as usize / 2;
        let rules = [
            (self.id != 0, "the id of a replica must not be 0"),
            (
                (1..=NAME_BYTES_MAX).contains(&self.address.len()),
                "the address needs 1 to 255 bytes",
            ),
            (
                times.contains(&self.election_timeout) && times.contains(&self.request_timeout),
                "each timeout must be from 10 ms to a day",
            ),
            (
                (1..=SESSIONS_MAX).contains(&self.sessions_max),
                "sessions_max must be from 1 to 100,000",
            ),
            (
                self.session_bytes_max <= SESSION_BYTES_MAX,
                "session_bytes_max must be at most 64 MiB",
            ),
            (sizes.contains(&self.apply_bytes_max), "apply_bytes_max must be from 1 to 4 MiB"),
            (sizes.contains(&self.command_bytes_max), "command_bytes_max must be from 1 to 4 MiB"),
            (
                sizes.contains(&self.snapshot_chunk_bytes),
                "snapshot_chunk_bytes must be from 1 to 4 MiB",
            ),
            (
                pending.contains(&(self.pending_bytes_max as usize)),
                "pending_bytes_max must be from command_bytes_max + 256 to 32 MiB",
            ),
        ];
        let broken = rules.into_iter().find(|(holds, _)| !holds);
        broken.map_or(Ok(()), |(_, rule)| {
            Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, rule))
        })
    }
}
