//! What administrators can do with the log of a running node.

use std::fmt::Debug;

use tracing::Level;

/// The log of the process.
pub trait ProcessLog: Debug + Send + Sync {
    /// The lowest level of the messages that are written.
    fn level(&self) -> Level;

    /// Changes that level, until the process ends.
    fn set_level(&self, level: Level);

    /// The last lines as JSON objects, the oldest first, without those of the level `debug`. They may contain keys in double quotes.
    fn recent_lines(&self) -> Vec<String>;
}
