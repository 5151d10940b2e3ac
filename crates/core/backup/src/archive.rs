//! Finds the states that an archive can restore. This needs only the object store and its encryption key, not the cluster (B4).
//!
//! A reader lists the directories to find the chains and the packs, because the index can lag by one interval. The index says which chains must exist, so
//! that the reader notices a lost one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proto::quorate::v1::KeyspaceCreateRequest;

use crate::format::{Changes, Description, Head, Position, Role};
use crate::index::Index;
use crate::names::{self, Directory, is_of_development_build};
use crate::packs::{self, OpenSegment, Unindexed};
use crate::walk::Walk;
use crate::{ArchiveId, BackupError, BaseName, ChainId, Io, RestorePoint, expiry};

/// The maximum size of an encoded description. Even one with the maximum number of boundaries and rules is smaller.
const DESCRIPTION_BYTES_MAX: usize = 4 << 20;

/// Which state of a keyspace to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The last one that was uploaded.
    Newest,
    /// The last state with this revision. Changes of leases and users do not raise the revision, so several states can share one.
    Revision(i64),
    /// The one at this commit time, in milliseconds since 1970.
    Time(u64),
}

/// A chain that has a base. It can restore all moments from its first base to its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainInfo {
    /// Its id.
    pub id: ChainId,
    /// Its bases, the oldest first. There is at least one.
    pub bases: Vec<BaseName>,
    /// The last revision.
    pub revision: i64,
    /// The chain has all changes up to this time, in milliseconds since 1970. The time does not advance while the cluster is idle, because
    /// an idle cluster uploads nothing.
    pub complete_ms: u64,
    /// The approximate time at which its keyspace was deleted, if it was.
    pub deleted_ms: Option<u64>,
    pub(crate) directory: Directory,
    /// The last closed segment, and the open one after it.
    pub(crate) last_segment: u64,
    pub(crate) open: Option<OpenSegment>,
    clock_step: Option<crate::clock::ClockStep>,
}

/// A moment that was found in an archive, with all that a restore needs to know about it.
#[derive(Clone, Debug, PartialEq)]
pub struct Resolved {
    /// Where a [`StateReader`](crate::StateReader) finds the state.
    pub point: RestorePoint,
    /// The chain that contains the state.
    pub chain: ChainId,
    /// A time at which the keyspace had this state, in milliseconds since 1970.
    pub time_ms: u64,
    /// The description of the keyspace at about this time.
    pub description: Description,
    /// The role of the keyspace at about this time.
    pub role: Role,
    /// The highest revision in this chain and in the later chains with the same keyspace name. Clients may have seen it.
    pub highest_revision: i64,
    /// The uncompressed size of the base and of the changes after it. This is an upper bound for the size of the state.
    pub bytes: u64,
}

/// An archive, as it was when it was opened. Each method fails with an error that names the object that it could not use.
#[derive(Clone)]
pub struct Archive {
    id: ArchiveId,
    index: Index,
    /// The chains of the index that must have a base, by keyspace.
    required: BTreeMap<String, Vec<ChainId>>,
    forgotten: BTreeSet<ChainId>,
    /// The latest chain of each range in the index.
    latest: BTreeMap<u64, ChainId>,
    unindexed: Unindexed,
}

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl Archive {
    /// The archives at a location: one for each cluster and key.
    pub async fn all(io: &Io) -> Result<Vec<ArchiveId>, BackupError> {
        Ok(io.directories("").await?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Reads the index.
    pub async fn open(io: &Io, id: ArchiveId) -> Result<Self, BackupError> {
        let index = Index::load(io, id).await?;
        let unindexed = Unindexed::read(io, id, &index).await?;
        let forgotten = names::list_forgotten(io, id).await?;
        let mut required = BTreeMap::<String, Vec<_>>::new();
        for (chain, entry) in index.entries() {
            if entry.tip.base.is_some() && !index.has_expired(entry) && !forgotten.contains(chain) {
                required.entry(entry.tip.keyspace.clone()).or_default().push(*chain);
            }
        }
        let latest = index.entries().keys().map(|&chain| (chain.range, chain)).collect();
        Ok(Self { id, index, required, forgotten, latest, unindexed })
    }

    /// The time up to which all keyspaces are complete, or 0. A restore of several keyspaces to one time can use at most this one (B3).
    #[must_use]
    pub fn complete_ms(&self) -> u64 {
        self.index.complete_ms
    }

    /// Before this time, [`Archive::has_existed`] can miss keyspaces, because their chains have expired.
    #[must_use]
    pub fn expired_ms(&self) -> u64 {
        self.index.expired_ms
    }

    /// The number of keyspaces that the cluster has backed up elsewhere, or not at all.
    #[must_use]
    pub fn other_keyspaces(&self) -> u64 {
        self.index.others
    }

    /// Whether a keyspace with this name was still backed up when the index was written.
    #[must_use]
    pub fn is_written(&self, keyspace: &str) -> bool {
        self.index
            .entries()
            .values()
            .any(|entry| entry.is_current && entry.tip.keyspace == keyspace)
    }

    /// The keyspaces that had commit-wait when the index was written.
    #[must_use]
    pub fn with_commit_wait(&self) -> BTreeSet<&str> {
        let entries = self.index.entries().values();
        let live = entries.filter(|entry| entry.ended_ms.is_none() && !entry.is_abandoned);
        live.filter(|entry| entry.tip.has_commit_wait)
            .map(|entry| entry.tip.keyspace.as_str())
            .collect()
    }

    /// The names of all keyspaces, also of deleted ones, in order.
    pub async fn keyspaces(&self, io: &Io) -> Result<BTreeSet<String>, BackupError> {
        let listed = io.directories(&format!("{}/keyspaces", self.id)).await?;
        Ok(listed.into_iter().chain(self.required.keys().cloned()).collect())
    }

    /// Fails if the chains of a keyspace have no released format. All methods for one keyspace check that, too.
    pub async fn check_format(&self, io: &Io, keyspace: &str) -> Result<(), BackupError> {
        self.chain_ids(io, keyspace).await.map(drop)
    }

    async fn chain_ids(&self, io: &Io, keyspace: &str) -> Result<BTreeSet<ChainId>, BackupError> {
        let listed = io.directories(&format!("{}/keyspaces/{keyspace}", self.id)).await?;
        if listed.iter().any(|name| is_of_development_build(name)) {
            return Err(BackupError::DevelopmentBuild);
        }
        let required = self.required.get(keyspace).into_iter().flatten().copied();
        Ok(listed.iter().filter_map(|name| name.parse().ok()).chain(required).collect())
    }

    /// Whether a keyspace with this name was backed up here at a time, or else at the end of the archive. It may have no base yet.
    pub async fn has_existed(
        &self,
        io: &Io,
        keyspace: &str,
        time_ms: Option<u64>,
    ) -> Result<bool, BackupError> {
        let time_ms = time_ms.unwrap_or(u64::MAX);
        let ids = self.chain_ids(io, keyspace).await?;
        let latest =
            ids.difference(&self.forgotten).copied().filter(|id| id.began_ms <= time_ms).last();
        let Some(latest) = latest else { return Ok(false) };
        // An abandoned chain proves nothing about later times: its keyspace lived on, and may be backed up in another archive.
        let is_outdated = self
            .index
            .entries()
            .get(&latest)
            .is_some_and(|entry| entry.is_abandoned && entry.tip.complete_ms < time_ms);
        Ok(!is_outdated && self.deleted_ms(latest).is_none_or(|deleted_ms| time_ms < deleted_ms))
    }

    fn deleted_ms(&self, id: ChainId) -> Option<u64> {
        match self.latest.get(&id.range).map(|latest| &self.index.entries()[latest]) {
            Some(latest) if latest.is_deleted => latest.ended_ms,
            Some(_) => None,
            // The index has no entry for this range. Its complete time cannot pass an existing keyspace that has not reported. So if that
            // time has passed the start of the chain, the keyspace was deleted before its first report.
            None => (id.began_ms < self.index.complete_ms).then_some(id.began_ms),
        }
    }

    /// Returns the chains of all keyspaces that have had this name, the oldest first. The item of a chain is an error if its base or last
    /// segment is corrupt.
    pub async fn chains(
        &self,
        io: &Io,
        keyspace: &str,
    ) -> Result<Vec<Result<ChainInfo, BackupError>>, BackupError> {
        let mut chains = Vec::new();
        for id in self.chain_ids(io, keyspace).await? {
            let found = match self.extent(io, keyspace, id).await {
                Ok(Some(extent)) => extent.with_end(io).await,
                Ok(None) => continue,
                Err(error) => Err(error),
            };
            match found {
                Err(error) if !error.is_corruption() => return Err(error),
                found => chains.push(found),
            }
        }
        Ok(chains)
    }

    /// Describes a chain from the listings and the index, usually without reading its objects. So the revision is only that of its last
    /// base. Returns `None` if the chain was forgotten, or has no base and needs none.
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn extent(
        &self,
        io: &Io,
        keyspace: &str,
        id: ChainId,
    ) -> Result<Option<ChainInfo>, BackupError> {
        if self.forgotten.contains(&id) {
            return Ok(None);
        }
        let directory = Directory::new(self.id, keyspace, id);
        let entry = self.index.entries().get(&id);
        let mut bases = directory.list_bases(io).await?;
        let Some(&newest) = bases.last() else {
            return match entry
                .filter(|entry| !self.index.has_expired(entry))
                .and_then(|entry| entry.tip.base)
            {
                Some(base) => Err(BackupError::missing(&directory.base(base))),
                None => Ok(None),
            };
        };
        let mut open = OpenSegment::later(
            entry.and_then(|entry| entry.tip.open.clone()),
            self.unindexed.open.get(&id).cloned(),
        );
        let segments =
            entry.map(|entry| entry.tip.segments).max(open.as_ref().map(|one| one.number));
        let indexed = segments.map_or(0, |segments| segments.saturating_sub(1));
        // broken TrustsListedSegments: let indexed = 0;
        let (mut last_segment, copy) =
            directory.last_segment(io, newest.number.max(indexed)).await?;
        if let Some(closed) = open.take_if(|open| open.number <= last_segment)
            && is_superseded_by_other_history(io, &directory, &closed).await?
        {
            bases.retain(|base| base.number < closed.number);
            last_segment = closed.number.saturating_sub(1);
            open = Some(closed);
        }
        if open.is_none()
            && let Some(copy) = copy.filter(|name| names::number_of(name) == Some(last_segment + 1))
        {
            open = Some(OpenSegment::of_copy(&Head::get(io, &copy).await?));
        }
        let Some(&BaseName { revision, .. }) = bases.last() else { return Ok(None) };
        Ok(Some(ChainInfo {
            id,
            bases,
            revision,
            complete_ms: entry.map_or(0, |entry| self.index.complete_ms_of(entry)),
            deleted_ms: self.deleted_ms(id),
            clock_step: None,
            last_segment,
            open,
            directory,
        }))
    }

    /// Finds a moment in the given chain, or else in the latest chain that contains it. Corrupt objects after the moment do not matter.
    ///
    /// It fails with [`BackupError::Absent`] if the archive cannot prove which state the keyspace had.
    pub async fn resolve(
        &self,
        io: &Io,
        keyspace: &str,
        moment: Moment,
        chain: Option<ChainId>,
    ) -> Result<Resolved, BackupError> {
        if let (Moment::Newest, Some(error)) = (moment, &self.unindexed.corruption) {
            return Err(error.clone());
        }
        let mut highest_revision = 0;
        for id in self.chain_ids(io, keyspace).await?.into_iter().rev() {
            let is_later = matches!(moment, Moment::Time(time_ms) if time_ms < id.began_ms);
            let is_wanted = chain.is_none_or(|wanted| wanted == id) && !is_later;
            let extent = match self.extent(io, keyspace, id).await {
                Ok(Some(extent)) => extent,
                Err(error) if is_wanted || !error.is_corruption() => return Err(error),
                _ => continue,
            };
            // Clients may also have seen the revisions after the last base.
            let extent = match extent.clone().with_end(io).await {
                Ok(whole) => whole,
                Err(error) if error.is_corruption() => extent,
                Err(error) => return Err(error),
            };
            highest_revision = highest_revision.max(extent.revision);
            if is_wanted && let Some(found) = extent.resolve(io, moment).await? {
                return Ok(Resolved {
                    highest_revision: highest_revision.max(found.point.revision),
                    ..found
                });
            }
        }
        let what = match moment {
            _ if highest_revision == 0 => "no complete state".to_owned(),
            Moment::Newest => "no such chain".to_owned(),
            Moment::Revision(revision) => format!("no revision {revision}"),
            Moment::Time(_) => "no certain state at this time".to_owned(),
        };
        let advice = if moment == Moment::Newest {
            ""
        } else {
            ". For a moment of the last seconds, retry the command"
        };
        Err(BackupError::Absent(format!(
            "the backup has {what} of keyspace {keyspace}: `quorate backup list` shows its moments{advice}"
        )))
    }

    /// Erases all chains of the keyspaces with this name, and returns their number. It is safe to retry. The caller must ensure that no
    /// keyspace still writes to one of these chains.
    pub async fn forget(&self, io: &Io, keyspace: &str) -> Result<usize, BackupError> {
        let ids = self.chain_ids(io, keyspace).await?;
        // Mark the chains as forgotten first. They are still in the index, so readers would otherwise report their objects as missing.
        for &id in &ids {
            io.create(&names::forgotten(self.id, id), Bytes::new()).await?;
        }
        // The directories come last, because a retry finds the chains by them.
        if !ids.is_empty() {
            packs::erase_forgotten(io, self.id).await?;
        }
        for &id in &ids {
            let directory = Directory::new(self.id, keyspace, id);
            while !expiry::delete_before(io, &directory, u64::MAX).await? {}
        }
        Ok(ids.len())
    }
}

impl ChainInfo {
    async fn with_end(self, io: &Io) -> Result<Self, BackupError> {
        let closed = Head::get(io, &self.directory.segment(self.last_segment)).await?.end;
        let end = self.open.as_ref().map_or(closed, |open| open.end);
        Ok(Self {
            revision: end.revision,
            clock_step: end.clock_step,
            complete_ms: self.complete_ms.max(end.complete_ms),
            ..self
        })
    }

    /// Returns the head after `last`. The revision of the last closed segment can be restored even if the open segment is lost.
    async fn next_head(
        &self,
        io: &Io,
        walk: &mut Walk,
        last: &Head,
        moment: Moment,
    ) -> Result<Option<Head>, BackupError> {
        let revision = last.end.revision;
        match walk.next(io).await {
            Err(error) if error.is_corruption() && last.number == self.last_segment => {
                if moment == Moment::Revision(revision) {
                    return Ok(None);
                }
                Err(error.with_advice(&format!("The last state before it is --rev {revision}")))
            }
            result => result,
        }
    }

    /// Finds a moment in this chain. Returns `None` if the moment is before or after the chain.
    async fn resolve(&self, io: &Io, moment: Moment) -> Result<Option<Resolved>, BackupError> {
        // 1. Begin with the last base before the moment.
        let revision = if let Moment::Revision(revision) = moment { revision } else { i64::MAX };
        let time_ms_max = if let Moment::Time(time_ms) = moment { time_ms } else { u64::MAX };
        let Some(&base) = self
            .bases
            .iter()
            .rfind(|base| base.revision <= revision && base.time_ms <= time_ms_max)
        else {
            return Ok(None);
        };
        let mut point = RestorePoint {
            directory: self.directory.clone(),
            base,
            last: self.open.as_ref().map_or(self.last_segment, |open| open.number),
            revision,
            time_ms_max,
            open: self.open.clone(),
        };
        let mut head = Head::get(io, &self.directory.base(base)).await?;

        // 2. Follow the chain to the first head with a later change, or to its end.
        let mut reached = head.end;
        let mut description = description_of(&head)?.unwrap_or_default();
        let mut role = head.end.role();
        let mut bytes = head.bytes;
        let mut walk = Walk::new(&point, &head);
        while head.end.complete_ms < time_ms_max
            && let Some(next) = self.next_head(io, &mut walk, &head, moment).await?
        {
            head = next;
            bytes = bytes.saturating_add(head.bytes);
            if point.covers(head.end) {
                description = description_of(&head)?.unwrap_or(description);
                role = head.end.role();
            }
            if !point.precedes(head.end) {
                reached = head.end;
            }
        }

        // 3. If no later change was found, the chain may have ended before the moment. Check that it is known to reach that far.
        let complete_ms = self.complete_ms.max(head.end.complete_ms);
        let is_certain = match moment {
            Moment::Newest => true,
            Moment::Revision(revision) => revision <= head.end.revision,
            Moment::Time(time_ms) => point.precedes(head.end) || time_ms <= complete_ms,
        };
        if !is_certain {
            return Ok(None);
        }

        // 4. Find the moment within the last segment.
        if point.precedes(head.end) {
            reached = reach_within(io, &point, &head, reached).await?;
        }
        if let (Moment::Time(time_ms), Some(step)) = (moment, self.clock_step)
            && step.hides(time_ms, head.end.seen_ms)
        {
            return Err(BackupError::WrongClock(reached.revision));
        }
        point.last = head.number;
        point.open.take_if(|open| open.number > head.number);
        point.revision =
            if let Moment::Revision(revision) = moment { revision } else { reached.revision };
        let time_ms = match moment {
            Moment::Newest => complete_ms.max(reached.seen_ms),
            Moment::Revision(_) => reached.seen_ms,
            Moment::Time(time_ms) => time_ms,
        };
        Ok(Some(Resolved {
            point,
            chain: self.id,
            time_ms,
            description,
            role,
            highest_revision: 0,
            bytes,
        }))
    }
}

/// Whether the segment with the number of `open` lacks its pieces. The chain then ends with these pieces, like all chains of that archive.
async fn is_superseded_by_other_history(
    io: &Io,
    directory: &Directory,
    open: &OpenSegment,
) -> Result<bool, BackupError> {
    match Head::get(io, &directory.segment(open.number)).await {
        Ok(segment) => Ok(!open.is_in(&segment)),
        // It may have expired. Otherwise the restores that need it name it.
        Err(error) if error.is_corruption() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns `reached`, advanced over those changes of `segment` that belong to the restore point.
async fn reach_within(
    io: &Io,
    point: &RestorePoint,
    segment: &Head,
    mut reached: Position,
) -> Result<Position, BackupError> {
    let mut changes = Changes::new(&point.directory, segment);
    while let Some(change) = changes.next_where(io, |one| point.contains(one)).await? {
        reached.revision = reached.revision.max(change.revision);
        reached.seen_ms = reached.seen_ms.max(change.time_ms);
    }
    Ok(reached)
}

/// Decodes the description in a head, and keeps only the fields that a stream writes. With the other fields, a forged backup could make the
/// restore copy another keyspace, or set a password (B8).
pub(crate) fn description_of(head: &Head) -> Result<Option<Description>, BackupError> {
    let Some(encoded) = &head.description else { return Ok(None) };
    if encoded.len() > DESCRIPTION_BYTES_MAX {
        return Err(BackupError::invalid(&head.name, "its description is too large"));
    }
    let Description { keyspace, follow, version } =
        bounded::decode(encoded.to_vec().into(), DESCRIPTION_BYTES_MAX)
            .map_err(|error| BackupError::invalid(&head.name, error))?;
    let is_supported = cluster_version::ClusterVersion::new(version).check();
    is_supported.map_err(|error| BackupError::Later(head.name.clone(), error))?;
    let KeyspaceCreateRequest {
        settings,
        rules,
        origin,
        split_at,
        prefix_rules,
        automatic_boundaries,
        ..
    } = keyspace;
    let keyspace = KeyspaceCreateRequest {
        settings,
        rules,
        origin,
        split_at,
        prefix_rules,
        automatic_boundaries,
        ..Default::default()
    };
    Ok(Some(Description { keyspace, follow, version }))
}
