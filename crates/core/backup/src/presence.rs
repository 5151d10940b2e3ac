//! Checks that the store still has the newest state of a chain, and would return it (B10). A lifecycle rule or an operator may have
//! deleted its objects or moved them to an archive tier, and a policy may permit only writes.
//!
//! The check lists names, reads the head of the base, and peeks at two more objects. [`verify`](crate::ChainInfo::verify) reads everything.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::format::{Head, Part, hash, unpack};
use crate::names::Directory;
use crate::{BackupError, BaseName, Io};

/// A shard begins at most one check in this time, on average. Each takes up to five requests, and one for each further 1,000 objects.
const PAUSE_OF_SHARD: Duration = Duration::from_secs(5);

/// The bounds for the pause between two checks of one keyspace, which is otherwise a quarter of its retention time.
const PAUSE_MIN: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_secs(150);

/// After this many checks in a row without a result, the chain counts as unreadable.
const FAILURES_MIN: u32 = 2;

/// A check that is due for this long without beginning leaves the chain unproven.
const OVERDUE_AFTER: Duration = Duration::from_secs(3600);

/// What the checks have shown about one chain under this leader.
#[derive(Default)]
pub(crate) struct Evidence {
    /// When the last successful check has begun, in milliseconds since 1970.
    pub(crate) held_ms: Option<u64>,
    /// The checks since then, and the error of the last one.
    failures: u32,
    error: String,
}

impl Evidence {
    pub(crate) fn holds(time_ms: u64) -> Self {
        Self { held_ms: Some(time_ms), ..Self::default() }
    }

    pub(crate) fn fail(&mut self, error: &BackupError) {
        self.failures = self.failures.saturating_add(1);
        self.error = error.to_string();
    }

    /// Records that a check could not begin, although it is due for this time.
    pub(crate) fn postpone(&mut self, late: Duration) {
        if late >= OVERDUE_AFTER && self.failures < FAILURES_MIN {
            self.failures = FAILURES_MIN;
            "other uploads have left no time for a check for an hour: raise --limit backup_uploads"
                .clone_into(&mut self.error);
        }
    }

    /// Why the chain cannot be read back, if that keeps failing.
    pub(crate) fn failure(&self) -> Option<String> {
        (self.failures >= FAILURES_MIN).then(|| self.error.clone())
    }

    /// Returns the time before the next check of a range whose shard has `streams` streams. A jitter, derived from the id of the range,
    /// spreads the checks. The first ones begin at once, and a first failure is soon confirmed, so even a large shard notices a store that
    /// refuses all reads within about a minute.
    pub(crate) fn pause(&self, range: u64, streams: usize, retention: Duration) -> Duration {
        let of_all = PAUSE_OF_SHARD * u32::try_from(streams).unwrap_or(u32::MAX);
        let jitter = |pause: Duration| pause * range.wrapping_mul(37).to_le_bytes()[0].into() / 256;
        let least = match (self.held_ms, self.failures) {
            (None, 0) => return PAUSE_OF_SHARD + jitter(of_all),
            (Some(_), 0) => of_all.max((retention / 4).clamp(PAUSE_MIN, PAUSE_MAX)),
            (_, 1) => of_all.min(PAUSE_MIN),
            (_, 2..) => of_all,
        };
        least + jitter(least)
    }
}

/// Checks that the store has the newest base and all later segments, and returns the number of segments in the store. The error names an
/// object that is missing or refused. `known` is the last base that the stream has uploaded, and `segments` is the number of its uploaded
/// segments. The `seed` selects a sample.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) async fn check(
    io: &Io,
    directory: &Directory,
    known: BaseName,
    segments: u64,
    seed: u64,
) -> Result<u64, BackupError> {
    // broken TrustsUploadedObjects: return Ok(segments);
    // A former leader may finish a later base at any time, and the earlier base may then expire. So a failure counts only if the newest
    // base is still the same afterwards.
    let base = newest_base(io, directory, known).await?;
    let result = check_from(io, directory, base, segments, seed).await;
    if result.is_err() && newest_base(io, directory, known).await? != base {
        Ok(segments)
    } else {
        result
    }
}

async fn newest_base(
    io: &Io,
    directory: &Directory,
    known: BaseName,
) -> Result<BaseName, BackupError> {
    let listed = directory.list_bases(io).await?.pop();
    Ok(listed.filter(|base| base.number > known.number).unwrap_or(known))
}

async fn check_from(
    io: &Io,
    directory: &Directory,
    base: BaseName,
    segments: u64,
    seed: u64,
) -> Result<u64, BackupError> {
    let mut head = Head::get(io, &directory.base(base)).await?;
    let mut parts = BTreeSet::new();
    while let Some(part) = unpack::<Part>(&mut head.parts, &head.name)? {
        parts.insert(directory.part(base.number, &part.hash));
    }
    // Lifecycle rules move old and large objects first.
    let oldest_part = parts.first().cloned();
    let mut next = base.number;
    let visit = |name: &str| {
        parts.remove(name);
        next += u64::from(name == directory.segment(next));
    };
    let after = base.number.checked_sub(1).map(|number| directory.segment(number));
    io.list_all_filled(&directory.data(), after, visit).await?;
    let missing = parts.pop_first().or_else(|| (next < segments).then(|| directory.segment(next)));
    if let Some(name) = missing {
        return Err(BackupError::missing(&name));
    }
    let draw =
        u64::from_le_bytes(*hash(&seed.to_le_bytes()).first_chunk().expect("a hash has 32 bytes"));
    let sample =
        draw.checked_rem(next - base.number).map(|later| directory.segment(base.number + later));
    for name in oldest_part.iter().chain(&sample) {
        io.peek(name).await?;
    }
    Ok(next)
}
