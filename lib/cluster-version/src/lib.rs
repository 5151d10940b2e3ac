//! *Cluster versions*: one number that decides which formats the nodes of a cluster write.
//!
//! A release [supports](supported) a range of cluster versions. It reads all of them, and writes only the one that is active in its
//! cluster. So the previous release can still read everything, until an administrator *finalizes* the upgrade. Data that needs a
//! later version carries its number, and a reader [refuses](ClusterVersion::check) it instead of skipping what it does not know.
//!
//! The models are Kafka's `metadata.version` and the version gates of CockroachDB. CONTRIBUTING.md has the recipe for a new version.

#[cfg(feature = "next-version")]
pub mod next;

use std::fmt;

/// A cluster version. The numbers begin at 1, and are unrelated to those of releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(u32);

/// What each version after the first has changed, for operators. A new version adds a line here, and raises `NEWEST`.
const CHANGES: &[(ClusterVersion, &str)] = &[
    (
        ClusterVersion::SECOND,
        "a keyspace other than `default` accepts a certificate that names no keyspace only by a setting",
    ),
    (
        ClusterVersion::SECOND,
        "simple tokens of the previous release end, and their clients log in again",
    ),
    (
        ClusterVersion::SECOND,
        "the smallest --quota-backend-bytes of all nodes holds, whichever leads",
    ),
    (ClusterVersion::SECOND, "the cluster remembers the backup targets that it has left"),
    (ClusterVersion::SECOND, "a keyspace can advertise the URLs of a load balancer"),
    (
        ClusterVersion::SECOND,
        "all keyspaces begin new timelines if a backup shows a second history",
    ),
    (ClusterVersion::SECOND, "a backup names the former source of its keyspace"),
    (ClusterVersion::SECOND, "a copy or a restore shows why its last attempt has failed"),
    (
        ClusterVersion::SECOND,
        "the backups of many keyspaces share objects for their newest changes",
    ),
];

/// The range of this release. It must include the newest version of the previous release.
const OLDEST: ClusterVersion = ClusterVersion::FIRST;
const NEWEST: ClusterVersion = ClusterVersion::SECOND;

impl ClusterVersion {
    /// The version of the first release.
    pub const FIRST: Self = Self(1);

    /// The version after [`ClusterVersion::FIRST`]. [`changes`] says what it adds.
    pub const SECOND: Self = Self(2);

    /// The version with this number. A field that is absent has the number 0, which is [`ClusterVersion::FIRST`].
    #[must_use]
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// Its number, at least 1.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The value for a field that names the version of some data. It is 0 for the first version, so that the field needs no space.
    #[must_use]
    pub const fn field(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }

    /// Checks that this release can read data of this version. It reads all earlier data, such as old backups.
    ///
    /// # Errors
    /// If the version is later than all that this release supports.
    #[inline]
    pub fn check(self) -> Result<(), Unsupported> {
        if self <= NEWEST || self <= supported().newest {
            Ok(())
        } else {
            Err(Unsupported::new(self, supported(), ""))
        }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The cluster versions with which a release can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supported {
    /// The lowest one.
    pub oldest: ClusterVersion,
    /// The highest one.
    pub newest: ClusterVersion,
}

impl Supported {
    /// Whether the range has this version.
    #[must_use]
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// Checks that a node with this range can run in a cluster with this version. `release` supports that version, or is empty.
    ///
    /// # Errors
    /// If the range lacks the version.
    pub fn check(self, version: ClusterVersion, release: &str) -> Result<(), Unsupported> {
        if self.contains(version) { Ok(()) } else { Err(Unsupported::new(version, self, release)) }
    }
}

impl fmt::Display for Supported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest { write!(f, "{oldest}") } else { write!(f, "{oldest} to {newest}") }
    }
}

/// The range of this release.
#[must_use]
pub fn supported() -> Supported {
    #[cfg(feature = "next-version")]
    if next::is_running() {
        return Supported { oldest: OLDEST, newest: next::VERSION };
    } else if next::is_previous() {
        return Supported { oldest: OLDEST, newest: OLDEST };
    }
    Supported { oldest: OLDEST, newest: NEWEST }
}

/// The name of this release, such as `0.1.0`.
#[must_use]
pub fn release() -> &'static str {
    #[cfg(feature = "next-version")]
    if next::is_running() {
        return next::RELEASE;
    } else if next::is_previous() {
        return next::PREVIOUS_RELEASE;
    }
    env!("CARGO_PKG_VERSION")
}

/// What changes from the version `from` to the version `to`, as far as this release knows.
#[must_use]
pub fn changes(from: ClusterVersion, to: ClusterVersion) -> Vec<&'static str> {
    let all = CHANGES.iter();
    #[cfg(feature = "next-version")]
    let all = all.chain(if next::is_running() { next::CHANGES } else { &[] });
    all.filter(|(version, _)| from < *version && *version <= to).map(|(_, text)| *text).collect()
}

/// The longest name of a release that is shown or stored. Files and peers supply such names.
const RELEASE_CHARS_MAX: usize = 64;

/// Cuts the name of a release, and removes all that is not printable ASCII.
#[must_use]
pub fn clean_release(release: &str) -> String {
    release.chars().filter(char::is_ascii_graphic).take(RELEASE_CHARS_MAX).collect()
}

/// A release does not support a version. The text follows a subject, such as "the data directory", and says which release to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// The version of the data, or of the cluster.
    pub version: ClusterVersion,
    supported: Supported,
    /// A release that supports the version, or nothing.
    release: String,
}

impl Unsupported {
    fn new(version: ClusterVersion, supported: Supported, release: &str) -> Self {
        Self { version, supported, release: clean_release(release) }
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { version, supported, release } = self;
        write!(f, "has cluster version {version}, but this release supports only {supported}: ")?;
        if release.is_empty() {
            write!(f, "use a release that supports {version}")?;
        } else {
            write!(f, "use Quorate {release}")?;
        }
        if *version < supported.oldest {
            write!(f, ", and upgrade one release at a time, each with `quorate upgrade finalize`")?;
        }
        Ok(())
    }
}

impl std::error::Error for Unsupported {}

/// What a data directory says about the releases that may open it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryVersion {
    /// The directory may have data of this version. It never decreases.
    pub stored: ClusterVersion,
    /// The node has confirmed this version for the `attempt`. It withdraws that if the attempt is cancelled.
    pub confirmed: Option<ClusterVersion>,
    /// The number of the last attempt to finalize an upgrade that the node has confirmed, or 0.
    pub attempt: u64,
}

impl DirectoryVersion {
    /// That of a new directory in a cluster with this version.
    #[must_use]
    pub fn new(stored: ClusterVersion) -> Self {
        Self { stored, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_later_version_says_what_it_changes() {
        for number in 2..=NEWEST.get() {
            assert!(!changes(ClusterVersion(number - 1), ClusterVersion(number)).is_empty());
        }
    }

    #[test]
    fn only_the_next_release_reads_the_next_version() {
        let text = next::VERSION.check().unwrap_err().to_string();
        assert!(
            text.ends_with(&format!("use a release that supports {}", next::VERSION)),
            "{text}"
        );
        let _next = next::run_as(true);
        assert_eq!(next::VERSION.check(), Ok(()));
        assert!(supported().contains(NEWEST));
    }

    #[test]
    fn an_error_names_the_release_and_refuses_a_skipped_one() {
        let supported = Supported { oldest: ClusterVersion(3), newest: ClusterVersion(4) };
        let text =
            |number| supported.check(ClusterVersion(number), "0.9\n").unwrap_err().to_string();
        assert_eq!(
            text(5),
            "has cluster version 5, but this release supports only 3 to 4: use Quorate 0.9"
        );
        assert!(text(2).contains("one release at a time"));
    }
}
