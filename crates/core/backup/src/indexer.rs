//! Keeps the index of an archive, and removes what has expired. The leader of the catalog runs one [`Round`] in each interval.
//!
//! The leaders of the keyspaces send [`Report`]s, which may be lost, late or duplicated. A report only says what is in the store, so it
//! stays true until its chain expires. The complete time of the index advances only when *every* keyspace has confirmed that time (B3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;

use crate::clock::is_future;
use crate::index::{Entry, Index, Tip};
use crate::names::{Directory, PackId};
use crate::packs::{OpenSegment, Sweep};
use crate::{ArchiveId, Author, BackupError, ChainId, Io, expiry};

/// Even an idle cluster reloads its index after a quarter of the retention time, but at most once in this time. So it notices a clone that
/// writes to the same archive before the clone can expire its chains.
const RELOAD_AFTER_MS_MIN: u64 = 3_600_000;

/// The progress, in one archive, of the keyspaces that one shard leads.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    /// The [`ArchiveId`].
    #[prost(fixed64, tag = "1")]
    pub archive: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) tips: Vec<Tip>,
    /// The fingerprints of the tips that have not changed for a while. They keep the reports on idle keyspaces small.
    #[prost(fixed64, repeated, tag = "3")]
    pub(crate) idle: Vec<u64>,
    /// The time up to which all chains in `idle` are complete.
    #[prost(uint64, optional, tag = "4")]
    pub(crate) idle_complete_ms: Option<u64>,
    /// A stored pack, if `tips` are all of its tips.
    #[prost(message, optional, tag = "5")]
    pub(crate) pack: Option<PackId>,
}

impl Report {
    pub(crate) fn of_pack(archive: ArchiveId, id: PackId, tips: Vec<Tip>) -> Self {
        Self { archive: archive.0, tips, pack: Some(id), ..Self::default() }
    }
}

/// The keyspaces in one state of the catalog.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    /// The archive of each ready keyspace, by its first range.
    pub archives: BTreeMap<u64, Option<ArchiveId>>,
    /// The first ranges of the keyspaces that are not ready yet.
    pub loading: BTreeSet<u64>,
    /// The highest id of a range. The roster says nothing about later ones.
    pub last_range: u64,
    /// The name of the keyspace that cannot be deleted. While a restore replaces it, its last chain may be its only copy.
    pub permanent: &'static str,
    /// The names of the keyspaces whose backups are being read by a restore. None of their objects expire.
    pub restored: BTreeSet<String>,
}

impl Roster {
    fn is_deleted(&self, range: u64) -> bool {
        range <= self.last_range
            && !self.archives.contains_key(&range)
            && !self.loading.contains(&range)
    }
}

/// The input of an [`Indexer`] for one interval.
pub struct Round {
    /// The reports since the last round.
    pub reports: Vec<Report>,
    /// The keyspaces of the cluster.
    pub roster: Arc<Roster>,
    /// When the catalog had this roster, in milliseconds since 1970.
    pub time_ms: u64,
    /// The monotonic time then.
    pub now: Duration,
    /// For how long a moment can be restored.
    pub retention_ms: u64,
}

impl Round {
    /// Discards the reported times that are far in the future, because the clock of the reporting leader is wrong.
    fn drop_future_times(&mut self) {
        for report in &mut self.reports {
            let of_tips = report.tips.iter_mut().map(|tip| &mut tip.complete_ms);
            for complete_ms in of_tips.chain(&mut report.idle_complete_ms) {
                if is_future(*complete_ms, self.time_ms) {
                    *complete_ms = 0;
                }
            }
        }
    }
}

/// See the module.
pub struct Indexer {
    archive: ArchiveId,
    /// `None` before it was loaded, and after another leader has changed it.
    index: Option<Index>,
    /// The monotonic times of the last load and the last round.
    loaded_at: Duration,
    round_at: Option<Duration>,
    author: Author,
    /// The time of the last change of the index. `None` once the stored index says that all keyspaces are complete up to that time.
    unconfirmed_ms: Option<u64>,
    sweep: Sweep,
}

impl Indexer {
    /// An indexer that has not read the index yet.
    #[must_use]
    pub fn new(archive: ArchiveId, author: Author) -> Self {
        Self {
            archive,
            index: None,
            loaded_at: Duration::ZERO,
            round_at: None,
            author,
            unconfirmed_ms: None,
            sweep: Sweep::default(),
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    async fn load(&mut self, io: &Io, time_ms: u64) -> Result<(), BackupError> {
        self.sweep = Sweep::default();
        let loaded = Index::load(io, self.archive).await;
        // Replace a corrupt index with an empty one, which the reports fill again. The only loss is that chains that have already ended
        // never expire.
        if loaded.as_ref().is_err_and(BackupError::is_corruption) {
            self.index = Some(Index::empty_after_newest(io, self.archive).await?);
        }
        let index = loaded?;
        let order = |author: Author| (author.recovery_epoch, author.term);
        let is_foreign = order(index.author) >= order(self.author) && index.author != self.author;
        // broken SharesIndexWithClone: let is_foreign = false;
        if is_foreign {
            return Err(BackupError::SharedArchive);
        }
        self.unconfirmed_ms = Some(time_ms);
        self.index = Some(index);
        Ok(())
    }

    /// Runs a round. It sends no request while all keyspaces are idle, and nothing expires.
    ///
    /// # Errors
    /// Returns the errors of the store, after which the next round continues the work. [`BackupError::SharedArchive`] proves that a clone
    /// exists only if the author is still the leader afterwards. Otherwise its successor may have written the index.
    pub async fn run(&mut self, io: &Io, mut round: Round) -> Result<(), BackupError> {
        let archive = self.archive;
        let reload_after = Duration::from_millis(RELOAD_AFTER_MS_MIN.max(round.retention_ms / 4));
        let is_due = round.now >= self.loaded_at + reload_after;
        let earlier = self.index.take_if(|index| is_due && !index.is_unsaved());
        if self.index.is_none() {
            self.loaded_at = round.now;
            self.load(io, round.time_ms).await?;
        }
        let index = self.index.as_mut().expect("it was loaded");
        index.author = self.author;
        // A reload keeps the clock from memory. The index is saved after each load, so even an idle cluster stores its clock from time to
        // time.
        index.clock = earlier.map_or(index.clock, |earlier| earlier.clock);
        let last_round = self.round_at.replace(round.now).unwrap_or(round.now);
        if index.awaits_expiry() {
            index.clock.advance(round.now.saturating_sub(last_round), round.time_ms);
        } else {
            index.clock.time_ms = round.time_ms;
        }
        index.withdraw_future_times(round.time_ms);
        round.reports.splice(..0, self.sweep.take_reports());
        round.drop_future_times();

        // 1. Update the entries. A chain that is no longer current must not share the new time of the index.
        for report in &round.reports {
            for tip in &report.tips {
                if has_foreign_pieces(index, tip) {
                    return Err(BackupError::SharedArchive);
                }
                if !is_erased(io, archive, index, &round.roster, tip).await? {
                    add_tip(index, tip);
                }
            }
            if let Some(id) = report.pack {
                index.add_pack(id);
            }
        }
        confirm_idle(index, &round.reports);
        classify(index, archive, &round);
        let others =
            round.roster.archives.values().filter(|&&own| own != Some(archive)).count() as u64;
        let has_changed =
            std::mem::replace(&mut index.others, others) != others || index.is_unsaved();
        let confirmed_ms = complete_ms(index, archive, &round);
        assert!(confirmed_ms <= round.time_ms, "B3: a round confirms no time after its roster");
        index.complete_ms = index.complete_ms.max(confirmed_ms);

        // 2. Save the index if it has changed. Save it once more when all keyspaces have confirmed the time of the last change, so that a
        //    restore can use that time.
        if has_changed {
            self.unconfirmed_ms = Some(round.time_ms);
        }
        let is_confirmed = self.unconfirmed_ms.is_some_and(|time_ms| time_ms <= index.complete_ms);
        if (has_changed || is_confirmed) && !index.save(io, archive).await? {
            self.index = None;
            return Ok(());
        }
        if is_confirmed {
            self.unconfirmed_ms = None;
        }

        // 3. Delete expired objects. The stored index now says which chains have ended, so no reader reports their objects as missing.
        let time_ms = round.time_ms.min(index.clock.time_ms);
        let oldest_ms = time_ms.saturating_sub(round.retention_ms);
        let expired = expiry::step(io, archive, index, oldest_ms, &round.roster.restored).await;
        let swept = self.sweep.step(io, archive, index).await;
        expired.and(swept)
    }
}

/// Whether the archive has pieces that the keyspace of a tip has never planned. Then its disks have gone back, or a copy of them runs.
#[cfg_attr(feature = "broken", broken::variants)]
fn has_foreign_pieces(index: &Index, tip: &Tip) -> bool {
    // broken IgnoresLaterPieces: return false;
    let open = index.entries().get(&tip.chain).and_then(|entry| entry.tip.open.as_ref());
    open.zip(tip.inherited).is_some_and(|(open, planned)| {
        open.number == planned.segment && open.pieces > planned.pieces
    })
}

/// Whether a tip arrives so late that its chain has already expired and been erased. Such a tip must not get a new entry, or readers would
/// report its base as missing.
///
/// The index does not remember erased chains. So only a listing of the store can tell an erased chain from one whose first report is late.
#[cfg_attr(feature = "broken", broken::variants)]
async fn is_erased(
    io: &Io,
    archive: ArchiveId,
    index: &Index,
    roster: &Roster,
    tip: &Tip,
) -> Result<bool, BackupError> {
    // broken IndexesErasedChain: return Ok(false);
    let id = tip.chain;
    let adds_first_base =
        tip.base.is_some() && index.entries().get(&id).is_none_or(|known| known.tip.base.is_none());
    let next = index.entries().range(id..).find(|(other, _)| **other != id);
    let may_have_ended = roster.is_deleted(id.range)
        || id.recovery_epoch < index.author.recovery_epoch
        || next.is_some_and(|(next, _)| next.range == id.range);
    if !adds_first_base || !may_have_ended {
        return Ok(false);
    }
    Ok(Directory::new(archive, &tip.keyspace, id).list_bases(io).await?.is_empty())
}

fn add_tip(index: &mut Index, tip: &Tip) {
    let known = index.entries().get(&tip.chain);
    let mut entry = known.cloned().unwrap_or_default();
    // A new leader reports no open segment, so the two parts of a tip advance separately.
    let open = OpenSegment::later(entry.tip.open.take(), tip.open.clone());
    if known.is_none_or(|known| known.tip.progress() < tip.progress()) {
        // The report of the second base may have been lost. So assume the earliest possible time, which expiry corrects later.
        if entry.tip.base != tip.base && tip.base.is_some_and(|base| base.number > 0) {
            entry
                .second_base_ms
                .get_or_insert(entry.tip.base.map_or(tip.chain.began_ms, |base| base.time_ms));
        }
        entry.tip = Tip { complete_ms: entry.tip.complete_ms, inherited: None, ..tip.clone() };
    }
    let reach = |open: &Option<OpenSegment>| open.as_ref().map(OpenSegment::reach);
    let is_covered = reach(&open) >= reach(&tip.open);
    entry.tip.open = open.filter(|open| open.number >= entry.tip.segments);
    index.put(entry);
    if is_covered {
        index.confirm(tip.chain, tip.complete_ms);
    }
}

fn confirm_idle(index: &mut Index, reports: &[Report]) {
    let known: BTreeMap<u64, ChainId> =
        index.entries().iter().map(|(&id, entry)| (entry.tip.fingerprint(), id)).collect();
    for report in reports {
        for &id in report.idle.iter().filter_map(|fingerprint| known.get(fingerprint)) {
            index.confirm(id, report.idle_complete_ms());
        }
    }
}

/// Decides which chains are current, and which have ended.
#[cfg_attr(feature = "broken", broken::variants)]
fn classify(index: &mut Index, archive: ArchiveId, round: &Round) {
    let mut changed = Vec::new();
    // Visit the latest chain first, so that these sets describe the chains that are later than the current entry.
    let mut ranges = BTreeSet::new();
    let mut ranges_with_base = BTreeSet::new();
    let mut names_with_base = BTreeSet::new();
    for (&ChainId { range, .. }, entry) in index.entries().iter().rev() {
        let is_latest = ranges.insert(range);
        let is_protected = round.roster.archives.get(&range) == Some(&Some(archive));
        let is_current =
            is_latest && is_protected && index.complete_ms_of(entry) >= index.complete_ms;
        let name = entry.tip.keyspace.as_str();
        let is_deleted = round.roster.is_deleted(range) && name != round.roster.permanent;
        let is_abandoned = !is_protected && round.roster.archives.contains_key(&range);
        // B5: The last chain with a base remains for as long as its keyspace exists. A later chain with the same name does not end it,
        // because after a recovery of the catalog, that chain can belong to a keyspace that was lost.
        let is_replaced = round.roster.is_deleted(range) && names_with_base.contains(name);
        // broken ExpiresLiveChain: let is_replaced = names_with_base.contains(name);
        let has_ended = is_deleted
            || is_replaced
            || ranges_with_base.contains(&range)
            || index.has_expired(entry);
        // broken ExpiresBeforeNextBase: let has_ended = has_ended || !is_latest;
        if entry.tip.base.is_some() {
            names_with_base.insert(name);
            ranges_with_base.insert(range);
        }
        let time_ms = round.time_ms.max(index.clock.time_ms);
        let ended_ms = has_ended.then(|| entry.ended_ms.unwrap_or(time_ms));
        if is_current != entry.is_current
            || is_deleted != entry.is_deleted
            || is_abandoned != entry.is_abandoned
            || ended_ms != entry.ended_ms
        {
            let tip = Tip { complete_ms: index.complete_ms_of(entry), ..entry.tip.clone() };
            changed.push(Entry { tip, is_current, ended_ms, is_deleted, is_abandoned, ..*entry });
        }
    }
    for entry in changed {
        index.put(entry);
    }
}

/// Returns the time that all keyspaces of the archive have confirmed, or 0 if one of them has no current chain with a base.
#[cfg_attr(feature = "broken", broken::variants)]
fn complete_ms(index: &Index, archive: ArchiveId, round: &Round) -> u64 {
    // broken TakesSilentKeyspaceForIdle: return round.time_ms;
    let current =
        index.entries().values().filter(|entry| entry.is_current && entry.tip.base.is_some());
    let protected = round.roster.archives.values().filter(|&&own| own == Some(archive));
    if current.clone().count() < protected.count() {
        return 0;
    }
    current.map(|entry| entry.tip.complete_ms).fold(round.time_ms, u64::min)
}
