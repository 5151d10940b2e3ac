//! Reads the packs that the index does not cover yet, so that a restore has the newest changes without it.

use std::collections::BTreeMap;

use super::{CORRUPT_PACK, OpenSegment, Pack};
use crate::index::{ENTRIES_MAX, Index};
use crate::names::{PackId, Packs};
use crate::{ArchiveId, BackupError, ChainId, Io};

/// See the [module](self).
#[derive(Clone, Default)]
pub(crate) struct Unindexed {
    pub(crate) open: BTreeMap<ChainId, OpenSegment>,
    /// The error of a corrupt one. It may have had the newest changes of any keyspace.
    pub(crate) corruption: Option<BackupError>,
}

impl Unindexed {
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) async fn read(
        io: &Io,
        archive: ArchiveId,
        index: &Index,
    ) -> Result<Self, BackupError> {
        let mut found = Self::default();
        // broken ReadsOnlyIndexedPacks: return Ok(found);
        let mut names = Vec::new();
        let add = |name: &str| {
            if PackId::of(name).is_some_and(|id| !index.packs().contains(id)) {
                names.push(name.to_owned());
            }
        };
        io.list_all(Packs::new(archive).path(), None, add).await?;
        for name in names {
            if found.open.len() > ENTRIES_MAX {
                return Err(BackupError::invalid(&name, "the packs have too many chains"));
            }
            match Pack::tips(io, name).await {
                Err(error) if error.is_corruption() => {
                    found.corruption = Some(error.with_advice(CORRUPT_PACK))
                }
                tips => {
                    for tip in tips? {
                        let known = found.open.remove(&tip.chain);
                        let open = OpenSegment::later(known, tip.open);
                        found.open.extend(open.map(|open| (tip.chain, open)));
                    }
                }
            }
        }
        Ok(found)
    }
}
