//! Which history a keyspace compacts on its own.
//!
//! The first of these that exists applies: the setting of the keyspace, the default of the cluster, and the options of the node that leads
//! the keyspace. The last one is how etcd is configured.

use std::fmt;
use std::time::Duration;

use prost::Message;

/// The text of a setting that leaves the choice to the next level.
pub(crate) const DEFAULT: &str = "default";

/// The maximum length of a setting. A keyspace stores the text as it was given.
const TEXT_BYTES_MAX: usize = 32;

/// The shortest time that a setting can keep. The compactor runs about this often.
const RETENTION_MIN: Duration = Duration::from_secs(1);

/// Which history the leader of a keyspace compacts on its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// None.
    #[default]
    Off,
    /// The history that is older than this time. It may remain for a tenth longer, and at most for six minutes unless the
    /// node has restarted.
    Periodic(Duration),
    /// All but this number of revisions, every five minutes.
    Revision(i64),
}

/// A text is no setting for automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "automatic compaction keeps a time of at least 1s (such as 1h), a number of revisions (such as 1000rev), or is off or default"
)]
pub struct InvalidAutoCompaction;

impl AutoCompaction {
    /// Parses a setting. Returns `None` for `default`.
    ///
    /// # Errors
    /// Also for a number without a unit, which etcd reads as hours or as revisions, depending on another option.
    pub fn parse(text: &str) -> Result<Option<Self>, InvalidAutoCompaction> {
        let mode = match text {
            DEFAULT => return Ok(None),
            "off" => Some(Self::Off),
            _ if text.len() > TEXT_BYTES_MAX => None,
            _ => match text.strip_suffix("rev") {
                Some(number) => number.parse().ok().filter(|&kept| kept > 0).map(Self::Revision),
                None => keyspace::parse_age(text)
                    .filter(|&time| time >= RETENTION_MIN)
                    .map(Self::Periodic),
            },
        };
        mode.map(Some).ok_or(InvalidAutoCompaction)
    }

    /// Whether this mode is sure to keep all history that `other` keeps. A time and a number of revisions cannot be compared.
    #[must_use]
    pub fn keeps_all_of(self, other: Self) -> bool {
        match (self, other) {
            (Self::Off, _) => true,
            (Self::Periodic(own), Self::Periodic(other)) => own >= other,
            (Self::Revision(own), Self::Revision(other)) => own >= other,
            _ => false,
        }
    }
}

/// Writes the text that [`AutoCompaction::parse`] reads.
impl fmt::Display for AutoCompaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Revision(kept) => write!(f, "{kept}rev"),
            Self::Periodic(time) => {
                let ms = time.as_millis();
                let mut units = [(3_600_000, "h"), (60_000, "m"), (1000, "s")].into_iter();
                let (unit_ms, unit) =
                    units.find(|&(unit_ms, _)| ms.is_multiple_of(unit_ms)).unwrap_or((1, "ms"));
                write!(f, "{}{unit}", ms / unit_ms)
            }
        }
    }
}

/// The default of the cluster, as the catalog stores it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DefaultCompaction {
    #[prost(bool, tag = "1")]
    is_set: bool,
    /// At most one of these two is above 0. With none, the compaction is off.
    #[prost(uint64, tag = "2")]
    retention_ms: u64,
    #[prost(int64, tag = "3")]
    revisions: i64,
}

impl DefaultCompaction {
    /// `None` leaves the choice to the options of each node.
    #[must_use]
    pub fn new(mode: Option<AutoCompaction>) -> Self {
        let mut stored = Self { is_set: mode.is_some(), ..Self::default() };
        match mode {
            Some(AutoCompaction::Periodic(time)) => {
                stored.retention_ms = time.as_millis().try_into().unwrap_or(u64::MAX);
            }
            Some(AutoCompaction::Revision(kept)) => stored.revisions = kept,
            Some(AutoCompaction::Off) | None => {}
        }
        stored
    }

    /// The argument of [`DefaultCompaction::new`].
    #[must_use]
    pub fn mode(self) -> Option<AutoCompaction> {
        let mode = if self.retention_ms > 0 {
            AutoCompaction::Periodic(Duration::from_millis(self.retention_ms))
        } else if self.revisions > 0 {
            AutoCompaction::Revision(self.revisions)
        } else {
            AutoCompaction::Off
        };
        self.is_set.then_some(mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_stored_and_printed_as_it_was_typed() {
        for text in ["off", "1s", "1500ms", "90m", "24h", "1000rev"] {
            let mode = AutoCompaction::parse(text).unwrap();
            assert_eq!(DefaultCompaction::new(mode).mode().unwrap().to_string(), text);
        }
        assert_eq!(DefaultCompaction::new(AutoCompaction::parse("default").unwrap()).mode(), None);
        assert_eq!(AutoCompaction::parse("2d"), AutoCompaction::parse("48h"));
    }

    #[test]
    fn only_off_and_more_of_the_same_unit_keep_all() {
        let mode = |text| AutoCompaction::parse(text).unwrap().unwrap();
        for (more, less) in [("off", "1h"), ("off", "5rev"), ("2h", "1h"), ("6rev", "5rev")] {
            assert!(mode(more).keeps_all_of(mode(less)) && mode(less).keeps_all_of(mode(less)));
            assert!(!mode(less).keeps_all_of(mode(more)));
        }
        assert!(!mode("1h").keeps_all_of(mode("5rev")) && !mode("5rev").keeps_all_of(mode("1h")));
    }

    #[test]
    fn a_setting_needs_a_unit_and_keeps_something() {
        for text in ["", "0", "24", "0s", "999ms", "0rev", "-5rev", "rev", "on", &"1s".repeat(17)] {
            assert_eq!(AutoCompaction::parse(text), Err(InvalidAutoCompaction), "{text}");
        }
    }
}
