//! The settings of the cluster, which an operator changes while it runs.

use std::time::Duration;

use keyspace::Error;
use prost::Message;

use crate::change::Editor;
use crate::read::store;
use crate::{Catalog as _, DefaultCompaction, events, keys};

/// The record of the settings. All times are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Settings {
    /// Whether the controller begins no moves of replicas. It still moves leaders.
    #[prost(bool, tag = "1")]
    pub is_paused: bool,
    /// After this time, the controller replaces the replicas of an unreachable node. With 0, each node uses its own setting.
    #[prost(uint64, tag = "2")]
    pub dead_after_ms: u64,
    /// Like `dead_after_ms`, for a range that would lose its quorum with the next failure. With 0, `dead_after_ms` applies.
    #[prost(uint64, tag = "3")]
    pub endangered_after_ms: u64,
    /// After this time without progress, a move is cancelled. With 0, it is the time after which a node is dead.
    #[prost(uint64, tag = "4")]
    pub stalled_after_ms: u64,
    /// The quota of a new keyspace, in bytes. 0 is none, and an absent value is half of the smallest disk.
    #[prost(uint64, optional, tag = "5")]
    pub default_quota_bytes: Option<u64>,
    /// The automatic compaction of all keyspaces without one of their own.
    #[prost(message, required, tag = "10")]
    pub default_compaction: DefaultCompaction,
    /// Whether the cluster waits for the restore of a lost one.
    #[prost(enumeration = "RestoreWait", tag = "12")]
    pub restore_wait: i32,
    /// A field of the next version, which only tests have. It only rises.
    #[cfg(feature = "next-version")]
    #[prost(uint64, tag = "1000")]
    pub next: u64,
}

/// A cluster that is bootstrapped with the URL of a backup may replace a lost one, so it does not serve `default` at first.
///
/// The value only rises. So a slow initial member cannot begin a wait that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum RestoreWait {
    /// No initial member has begun a wait.
    NotBegun = 0,
    /// The nodes refuse the clients of `default`, and new keyspaces unless they are restored.
    Running = 1,
    /// The URL had no backups, all keyspaces are restored, or an administrator has decided to do without.
    Ended = 2,
}

/// A new value of [`Settings::default_quota_bytes`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DefaultQuota {
    /// The value.
    #[prost(uint64, optional, tag = "1")]
    pub bytes: Option<u64>,
}

/// The times of [`Settings`], with their defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    /// See [`Settings::dead_after_ms`].
    pub dead_after: Duration,
    /// See [`Settings::endangered_after_ms`].
    pub endangered_after: Duration,
    /// See [`Settings::stalled_after_ms`].
    pub stalled_after: Duration,
}

impl Settings {
    /// The quota that a new keyspace gets unless it is given one, or 0. A derived quota is a whole number of MiB.
    #[must_use]
    pub fn default_quota(&self, smallest_disk_bytes: u64) -> u64 {
        self.default_quota_bytes.unwrap_or((smallest_disk_bytes / 2) >> 20 << 20)
    }

    /// The times that apply on a node whose own setting is `dead_after`.
    #[must_use]
    pub fn patience(&self, dead_after: Duration) -> Patience {
        let or = |ms, default| if ms == 0 { default } else { Duration::from_millis(ms) };
        let dead_after = or(self.dead_after_ms, dead_after);
        Patience {
            dead_after,
            endangered_after: or(self.endangered_after_ms, dead_after).min(dead_after),
            stalled_after: or(self.stalled_after_ms, dead_after),
        }
    }
}

/// A request to change some of the [`Settings`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SettingsChange {
    /// The new [`Settings::is_paused`], if it changes.
    #[prost(bool, optional, tag = "1")]
    pub is_paused: Option<bool>,
    /// The new [`Settings::dead_after_ms`], if it changes.
    #[prost(uint64, optional, tag = "2")]
    pub dead_after_ms: Option<u64>,
    /// The new [`Settings::endangered_after_ms`], if it changes.
    #[prost(uint64, optional, tag = "3")]
    pub endangered_after_ms: Option<u64>,
    /// The new [`Settings::stalled_after_ms`], if it changes.
    #[prost(uint64, optional, tag = "4")]
    pub stalled_after_ms: Option<u64>,
    /// The new default quota, if it changes.
    #[prost(message, optional, tag = "5")]
    pub default_quota: Option<DefaultQuota>,
    /// The new [`Settings::default_compaction`], if it changes.
    #[prost(message, optional, tag = "10")]
    pub default_compaction: Option<DefaultCompaction>,
    /// The new [`Counts::expected_nodes`](crate::Counts::expected_nodes), if it changes. 0 is the present number of nodes.
    #[prost(uint32, optional, tag = "11")]
    pub expected_nodes: Option<u32>,
    /// Raises [`Settings::restore_wait`] to this value.
    #[prost(enumeration = "RestoreWait", tag = "12")]
    pub restore_wait: i32,
    /// A field of the next version, which only tests have. It only rises.
    #[cfg(feature = "next-version")]
    #[prost(uint64, tag = "1000")]
    pub next: u64,
}

pub(crate) fn change(editor: &mut Editor<'_, '_>, change: SettingsChange) -> Result<(), Error> {
    #[cfg(feature = "next-version")]
    crate::next::change(editor, change)?;
    if let Some(expected) = change.expected_nodes {
        crate::expected_nodes::set(editor, expected)?;
    }
    let (mut settings, mut changes) = (editor.txn.settings()?, Vec::new());
    if let Some(is_paused) = change.is_paused.filter(|&new| new != settings.is_paused) {
        settings.is_paused = is_paused;
        changes.push(format!("placement is {}", if is_paused { "paused" } else { "resumed" }));
    }
    for (name, old, new) in [
        ("dead-after", &mut settings.dead_after_ms, change.dead_after_ms),
        ("endangered-after", &mut settings.endangered_after_ms, change.endangered_after_ms),
        ("stalled-after", &mut settings.stalled_after_ms, change.stalled_after_ms),
    ] {
        let Some(new) = new.filter(|new| new != old) else { continue };
        *old = new;
        changes.push(match new {
            0 => format!("{name} has its default"),
            _ => format!("{name} is {:?}", Duration::from_millis(new)),
        });
    }
    if let Some(DefaultQuota { bytes }) = change.default_quota
        && bytes != settings.default_quota_bytes
    {
        settings.default_quota_bytes = bytes;
        changes.push(match bytes {
            None => "the default quota is half of the smallest disk".to_owned(),
            Some(0) => "new keyspaces have no quota".to_owned(),
            Some(bytes) => format!("the default quota is {bytes} bytes"),
        });
    }
    if let Some(new) = change.default_compaction.filter(|&new| new != settings.default_compaction) {
        settings.default_compaction = new;
        changes.push(match new.mode() {
            None => "the default for automatic compaction is that of each node".to_owned(),
            Some(mode) => format!("the default for automatic compaction is {mode}"),
        });
    }
    // This is no event: most waits end at once, and the others are a problem.
    if change.restore_wait() > settings.restore_wait() {
        settings.set_restore_wait(change.restore_wait());
        store(editor.txn, &keys::SETTINGS, &settings)?;
    }
    if changes.is_empty() {
        return Ok(());
    }
    store(editor.txn, &keys::SETTINGS, &settings)?;
    events::record(editor, "settings", changes.join(", "))
}

impl crate::read::Record for Settings {
    fn has_known_values(&self) -> bool {
        RestoreWait::is_valid(self.restore_wait)
    }
}
