//! Checks that the store still has the newest state of a chain (B10). A lifecycle rule or an operator may have deleted its objects.
//!
//! The check lists names, and reads only the head of the base. [`verify`](crate::ChainInfo::verify) reads everything.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::format::{Head, Part, unpack};
use crate::names::Directory;
use crate::{BackupError, BaseName, Io};

/// A shard begins at most one check in this time, on average. Each takes three requests, and one for each further 1,000 objects.
const PAUSE_OF_SHARD: Duration = Duration::from_secs(5);

/// The bounds for the pause between two checks of one keyspace, which is otherwise a quarter of its retention time.
const PAUSE_MIN: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_secs(150);

/// Returns the time between two checks of a range whose shard has `streams` streams. A jitter of up to 100%, derived from the id of the
/// range, spreads the checks.
pub(crate) fn pause(range: u64, streams: usize, retention: Duration) -> Duration {
    let of_shard = PAUSE_OF_SHARD * u32::try_from(streams).unwrap_or(u32::MAX);
    let least = (retention / 4).clamp(PAUSE_MIN, PAUSE_MAX).max(of_shard);
    least + least * range.wrapping_mul(37).to_le_bytes()[0].into() / 256
}

/// Checks that the store has the newest base and all later segments. The error names a missing object. `known` is the last base that the
/// stream has uploaded, and `segments` is the number of its uploaded segments.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) async fn check(
    io: &Io,
    directory: &Directory,
    known: BaseName,
    segments: u64,
) -> Result<(), BackupError> {
    // broken TrustsUploadedObjects: return Ok(());
    // A former leader may finish a later base at any time, and the earlier base may then expire. So a failure counts only if the newest
    // base is still the same afterwards.
    let base = newest_base(io, directory, known).await?;
    let result = check_from(io, directory, base, segments).await;
    if result.is_err() && newest_base(io, directory, known).await? != base {
        Ok(())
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
) -> Result<(), BackupError> {
    let mut head = Head::get(io, &directory.base(base)).await?;
    let mut parts = BTreeSet::new();
    while let Some(part) = unpack::<Part>(&mut head.parts, &head.name)? {
        parts.insert(directory.part(base.number, &part.hash));
    }
    let mut next = base.number;
    let visit = |name: &str| {
        parts.remove(name);
        next += u64::from(name == directory.segment(next));
    };
    let after = base.number.checked_sub(1).map(|number| directory.segment(number));
    io.list_all(&directory.data(), after, visit).await?;
    let missing = parts.pop_first().or_else(|| (next < segments).then(|| directory.segment(next)));
    missing.map_or(Ok(()), |name| Err(BackupError::missing(&name)))
}
