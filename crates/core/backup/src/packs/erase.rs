//! Removes the pieces of forgotten chains from the packs, so that an operator can erase one keyspace at once.
//!
//! Objects are never overwritten. So a pack is replaced by one with a longer name, which readers find with a listing.

use std::collections::BTreeSet;

use super::{CORRUPT_PACK, Pack, encode};
use crate::format::hash;
use crate::names::{PackId, Packs, list_forgotten};
use crate::{ArchiveId, BackupError, Io};

/// Returns when no pack has a piece of a chain that was forgotten before the call. It is safe to retry.
pub(crate) async fn erase_forgotten(io: &Io, archive: ArchiveId) -> Result<(), BackupError> {
    let packs = Packs::new(archive);
    let mut forgotten = BTreeSet::new();
    let mut clean = BTreeSet::new();
    // Later packs have no such pieces, and may arrive faster than this reads them.
    let mut earlier: Option<BTreeSet<PackId>> = None;
    // Two calls may each replace a pack by one with the pieces that the other call erases. So each repeats until it finds nothing.
    loop {
        let newest = list_forgotten(io, archive).await?;
        if newest != forgotten {
            forgotten = newest;
            clean.clear();
        }
        let mut names = Vec::new();
        let add = |name: &str| names.extend(PackId::of(name).map(|id| (id, name.to_owned())));
        io.list_all_filled(packs.path(), None, add).await?;
        let earlier = earlier.get_or_insert_with(|| names.iter().map(|&(id, _)| id).collect());
        names.retain(|(id, name)| earlier.contains(id) && !clean.contains(name));
        let mut has_changed = false;
        for (id, name) in names {
            let found =
                Pack::find(io, name).await.map_err(|error| error.with_advice(CORRUPT_PACK))?;
            let Some(Pack { name, mut pieces }) = found else {
                has_changed = true;
                continue;
            };
            if pieces.extract_if(.., |piece| forgotten.contains(&piece.tip.chain)).count() == 0 {
                clean.insert(name);
                continue;
            }
            has_changed = true;
            if !pieces.is_empty() {
                let content = encode(&pieces);
                let replacement = packs.replacement(id, &hash(&content));
                io.create(&replacement, content).await?;
                clean.insert(replacement);
            }
            io.delete(vec![name]).await?;
        }
        if !has_changed {
            return Ok(());
        }
    }
}
