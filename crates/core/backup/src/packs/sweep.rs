//! Deletes the packs whose changes are in segments. The indexer runs one step in each round.
//!
//! A *pass* lists all packs. It reads those whose reports were lost, because only a pack that the stored index covers may be deleted. At its
//! end, it copies the pieces of ended chains into their directories, because no stream will close their segments.

use std::collections::BTreeSet;

use prost::Message as _;

use super::{OpenSegment, Pack, PackSet};
use crate::format::Head;
use crate::index::{Entry, Index};
use crate::names::{self, Directory, PackId, Packs};
use crate::store::NAMES_MAX;
use crate::{ArchiveId, BackupError, ChainId, Io, Report};

/// The number of rounds between two passes.
const PAUSE_ROUNDS: u32 = 10;

/// The maximum numbers of packs that one step reads, and of chains that it copies. The next write of the index waits for the step.
const READS_AT_ONCE: usize = 16;
const COPIES_AT_ONCE: usize = 4;

struct Pass {
    /// The last name that was handled.
    after: Option<String>,
    /// The writers of the listed packs.
    writers: BTreeSet<u64>,
    /// The chains that had ended at the start of the pass, and whose pieces the index knows.
    ended: BTreeSet<ChainId>,
    /// The packs that other chains needed at the start of the pass, and that it has not found with any content yet.
    expected: BTreeSet<PackId>,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Sweep {
    pass: Option<Pass>,
    rounds_to_wait: u32,
    /// Whether the last pass has found no pack.
    was_empty: bool,
    /// A needed pack that the last pass has not found.
    lost: Option<PackId>,
    /// The reports that the last step has rebuilt from packs.
    reports: Vec<Report>,
}

/// The open segments whose pieces are only in packs.
fn in_packs(index: &Index) -> impl Iterator<Item = (&Entry, &OpenSegment)> {
    let all = index.entries().values().filter_map(|entry| Some((entry, entry.tip.open.as_ref()?)));
    all.filter(|(_, open)| !open.is_copied)
}

fn has_ended(entry: &Entry) -> bool {
    entry.is_deleted || entry.is_abandoned || entry.ended_ms.is_some()
}

/// The packs that a restore of the newest state of a live chain reads.
fn needed(index: &Index) -> impl Iterator<Item = PackId> {
    in_packs(index).filter(|(entry, _)| !has_ended(entry)).flat_map(|(_, open)| open.needed())
}

/// The packs that must remain. These include replaced pieces, which a restore with an older index may still read.
#[cfg_attr(feature = "broken", broken::variants)]
fn pinned(index: &Index) -> PackSet {
    let mut set = PackSet::default();
    for (_, open) in in_packs(index) {
        let last = open.needed().next_back().unwrap_or(open.first);
        // broken DeletesReplacedPieces: let open = &OpenSegment { first: open.needed().next().unwrap(), ..open.clone() };
        set.insert(open.first, last.number.max(open.first.number));
    }
    set
}

impl Sweep {
    /// Returns reports for the next round.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        std::mem::take(&mut self.reports)
    }

    /// Sends no request while the archive has no packs. The stored index must have all tips and packs of `index`.
    ///
    /// # Errors
    /// Those of the store, after which the pass begins again. Also if a needed pack is missing.
    pub(crate) async fn step(
        &mut self,
        io: &Io,
        archive: ArchiveId,
        index: &mut Index,
    ) -> Result<(), BackupError> {
        let packs = Packs::new(archive);
        self.rounds_to_wait = self.rounds_to_wait.saturating_sub(1);
        if let Some(mut pass) = self.pass.take().or_else(|| self.begin(index)) {
            if self.handle_page(io, archive, index, &mut pass).await? {
                self.end(io, archive, index, pass).await?;
            } else {
                self.pass = Some(pass);
            }
        }
        self.lost = self.lost.filter(|&lost| needed(index).any(|id| id == lost));
        let Some(id) = self.lost else { return Ok(()) };
        let advice =
            "So the newest states of some keyspaces cannot be restored until their next segments";
        Err(BackupError::missing(&packs.name(id)).with_advice(advice))
    }

    fn begin(&self, index: &Index) -> Option<Pass> {
        let ended = in_packs(index).filter(|(entry, _)| has_ended(entry));
        let ended: BTreeSet<_> = ended.map(|(entry, _)| entry.tip.chain).collect();
        let has_packs = !self.was_empty || !index.packs().is_empty();
        let is_due = !ended.is_empty() || (has_packs && self.rounds_to_wait == 0);
        is_due.then(|| Pass {
            after: None,
            writers: BTreeSet::new(),
            ended,
            expected: needed(index).collect(),
        })
    }

    /// Returns whether the pass has reached the last pack.
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn handle_page(
        &mut self,
        io: &Io,
        archive: ArchiveId,
        index: &Index,
        pass: &mut Pass,
    ) -> Result<bool, BackupError> {
        let packs = Packs::new(archive);
        if !pass.expected.is_empty() {
            let filled = io.list_filled(packs.path(), pass.after.clone()).await?;
            for id in filled.iter().filter_map(|name| PackId::of(name)) {
                pass.expected.remove(&id);
            }
        }
        let page = io.list(packs.path(), pass.after.clone()).await?;
        let mut is_last = page.len() < NAMES_MAX;
        let pinned = pinned(index);
        let mut unneeded = Vec::new();
        for name in page {
            if self.reports.len() == READS_AT_ONCE {
                is_last = false;
                break;
            }
            pass.after = Some(name.clone());
            let Some(id) = PackId::of(&name) else { continue };
            pass.writers.insert(id.writer);
            let is_indexed = index.packs().contains(id);
            // broken DeletesUnreportedPack: let is_indexed = true;
            if !is_indexed {
                // A corrupt pack has nothing to keep. If a later piece needs it, a restore names it until that segment closes.
                let tips = match Pack::tips(io, name).await {
                    Err(error) if error.is_corruption() => Vec::new(),
                    result => result?,
                };
                for tip in &tips {
                    pass.ended.remove(&tip.chain);
                }
                self.reports.push(Report::of_pack(archive, id, tips));
            } else if !pinned.contains(id) {
                unneeded.push(name);
            }
        }
        io.delete(unneeded).await?;
        Ok(is_last)
    }

    async fn end(
        &mut self,
        io: &Io,
        archive: ArchiveId,
        index: &mut Index,
        pass: Pass,
    ) -> Result<(), BackupError> {
        let ended = in_packs(index).filter(|(entry, _)| pass.ended.contains(&entry.tip.chain));
        let ended = ended.take(COPIES_AT_ONCE).map(|(entry, open)| (entry.clone(), open.clone()));
        for (mut entry, open) in Vec::from_iter(ended) {
            copy_pieces(io, archive, &entry, &open).await?;
            entry.tip.open = Some(OpenSegment { is_copied: true, ..open });
            index.put(entry);
        }
        index.retain_writers(|writer| pass.writers.contains(&writer));
        self.lost = needed(index).find(|id| pass.expected.contains(id));
        self.was_empty = pass.writers.is_empty();
        self.rounds_to_wait = PAUSE_ROUNDS;
        Ok(())
    }
}

/// Writes the pieces of an ended chain into its directory. If they are lost, readers find no copy, and name it.
#[cfg_attr(feature = "broken", broken::variants)]
async fn copy_pieces(
    io: &Io,
    archive: ArchiveId,
    entry: &Entry,
    open: &OpenSegment,
) -> Result<(), BackupError> {
    // broken DropsPiecesOfEndedChain: return Ok(());
    let directory = Directory::new(archive, &entry.tip.keyspace, entry.tip.chain);
    let head = match open.read(io, &directory).await {
        Err(error) if error.is_corruption() => return Ok(()),
        result => result?,
    };
    let name = directory.copied_pieces(open.number, open.pieces);
    io.create(&name, Head { name: name.clone(), ..head }.encode_to_vec().into()).await?;
    // An operator may have erased the chain since its pieces were read.
    if io.find(&names::forgotten(archive, entry.tip.chain)).await?.is_some() {
        io.delete(vec![name]).await?;
    }
    Ok(())
}
