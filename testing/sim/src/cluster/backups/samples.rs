//! Reads the stores as an operator without a cluster would. This takes no time, and no request fails.

use std::sync::Arc;

use backup::{
    Archive, ArchiveId, BackupError, ChainId, ChainInfo, MemoryStore, Moment, NewRange, Resolved,
};
use multiraft::RangeId;
use mvcc::engine::mem::MemEngine;

use super::Backups;
use super::oracle::Contents;
use crate::check::Finding;
use crate::cluster::Cluster;

const WRONG_CLOCK: &str = "a restore refuses a time only if a clock was wrong";

/// How many revisions, and how many times, are restored of each chain at the end.
const FINAL_SAMPLES: usize = 6;

/// Where the chains of all keyspaces with one name are.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) url: String,
    pub(super) archive: ArchiveId,
    pub(super) name: String,
}

/// A moment that was restored.
#[derive(Clone)]
pub(super) struct Sample {
    place: Place,
    pub(super) chain: ChainId,
    pub(super) moment: Moment,
    pub(super) contents: Contents,
    /// Whether the chain had no later revision. It may then have lacked the last changes of rows at this one.
    pub(super) is_at_end: bool,
    /// When the retention of the moment begins. `None` if its keyspace may have been deleted before.
    time_ms: Option<u64>,
}

fn corrupt(error: BackupError) -> Finding {
    ("a backup has no corruption", error.to_string())
}

impl Backups {
    pub(super) fn store(&mut self, url: &str) -> &mut MemoryStore {
        self.stores.by_url.entry(url.to_owned()).or_default()
    }

    fn places(&mut self) -> Result<Vec<Place>, Finding> {
        let mut places = Vec::new();
        for (url, store) in &mut self.stores.by_url {
            for archive in store.run(async |io| Archive::all(&io).await).map_err(corrupt)? {
                let names = store
                    .run(async move |io| Archive::open(&io, archive).await?.keyspaces(&io).await);
                for name in names.map_err(corrupt)? {
                    places.push(Place { url: url.clone(), archive, name });
                }
            }
        }
        Ok(places)
    }

    /// Verifies and returns the chains.
    fn chains(&mut self, place: &Place) -> Result<Vec<ChainInfo>, Finding> {
        let Place { url, archive, name } = place.clone();
        let listed = self
            .store(&url)
            .run(async move |io| Archive::open(&io, archive).await?.chains(&io, &name).await);
        let mut intact = Vec::new();
        for chain in listed.map_err(corrupt)? {
            let verified = self.store(&url).run(async move |io| {
                let chain = chain?;
                chain.verify(&io, |_, _| {}).await?.errors.pop().map_or(Ok(chain), Err)
            });
            let mut late = self.stores.with_late_base.iter().map(ChainId::to_string);
            match verified {
                Ok(chain) => intact.push(chain),
                Err(BackupError::Object(name, backup::store::StoreError::NotFound))
                    if late.any(|id| name.contains(&id)) => {}
                Err(error) => return Err(corrupt(error)),
            }
        }
        Ok(intact)
    }

    pub(super) fn choose_chain(&mut self) -> Result<Option<(Place, ChainInfo)>, Finding> {
        let places = self.places()?;
        let Some(place) = self.choose(places) else { return Ok(None) };
        let chains = self.chains(&place)?;
        Ok(self.choose(chains).map(|chain| (place, chain)))
    }

    pub(super) fn restore(
        &mut self,
        place: &Place,
        chain: Option<ChainId>,
        moment: Moment,
    ) -> Result<(Resolved, Contents), Finding> {
        let Place { url, archive, name } = place.clone();
        let limits = self.profile.limits();
        let restored = self.store(&url).run(async move |io| {
            let archive = Archive::open(&io, archive).await?;
            let found = archive.resolve(&io, &name, moment, chain).await?;
            let small = mvcc::Limits { memtable_root_bits: 1, ..mvcc::Limits::default() };
            let engine = (Arc::new(MemEngine::new()), small);
            let kind = NewRange::Whole;
            let built = backup::build_range(&io, &found.point, &kind, engine, &limits, |_| {
                Ok::<_, backup::BackupError>(())
            });
            let view = built.await?.view();
            Ok((found, view))
        });
        let (found, view) = restored.map_err(|error: BackupError| {
            let is_of_clock = matches!(error, BackupError::WrongClock(_));
            (
                if is_of_clock { WRONG_CLOCK } else { "a listed moment can be restored" },
                format!("{moment:?} of {chain:?}: {error}"),
            )
        })?;
        let contents = Contents { revision: found.point.revision, ..Contents::of(&view)? };
        Ok((found, contents))
    }

    /// Restores a moment. The oracle judges it at the end, when it knows all changes up to its time.
    pub(super) fn sample(
        &mut self,
        place: &Place,
        chain: &ChainInfo,
        moment: Moment,
    ) -> Result<(Resolved, Contents), Finding> {
        let (resolved, contents) = self.restore(place, Some(chain.id), moment)?;
        let exists = !self.is_deleted(RangeId(chain.id.range));
        self.samples.push(Sample {
            place: place.clone(),
            chain: chain.id,
            moment,
            contents: contents.clone(),
            is_at_end: contents.revision == chain.revision,
            time_ms: exists.then_some(resolved.time_ms),
        });
        Ok((resolved, contents))
    }

    pub(super) fn draw_revision(&mut self, chain: &ChainInfo) -> Moment {
        let first = chain.bases[0].revision;
        Moment::Revision(first + self.rng.below(chain.revision.abs_diff(first) + 1).cast_signed())
    }

    /// Restores random revisions and times, and the last time that the chain or the index claims.
    fn sample_moments(
        &mut self,
        place: &Place,
        chain: &ChainInfo,
        count: usize,
    ) -> Result<(), Finding> {
        let mut moments: Vec<_> = (0..count).map(|_| self.draw_revision(chain)).collect();
        moments.push(Moment::Newest);
        let first_ms = chain.bases[0].time_ms;
        if let Some(span_ms) = chain.complete_ms.checked_sub(first_ms) {
            moments.push(Moment::Time(chain.complete_ms));
            moments
                .extend((0..count).map(|_| Moment::Time(first_ms + self.rng.below(span_ms + 1))));
        }
        for moment in moments {
            match self.sample(place, chain, moment) {
                Err((WRONG_CLOCK, _)) if self.clocks.skew_ms > backup::CLOCK_TOLERANCE_MS => {}
                outcome => drop(outcome?),
            }
        }
        Ok(())
    }
}

impl Cluster {
    pub(super) fn sample_some_chain(&mut self) -> Result<(), Finding> {
        if let Some((place, chain)) = self.backups.choose_chain()? {
            self.backups.sample_moments(&place, &chain, 1)?;
        }
        self.check_retention()
    }

    pub(super) fn sample_all_chains(&mut self) -> Result<(), Finding> {
        for place in self.backups.places()? {
            for chain in self.backups.chains(&place)? {
                self.backups.sample_moments(&place, &chain, FINAL_SAMPLES)?;
            }
        }
        self.check_retention()
    }

    /// Restores the oldest sample again that is within the retention by all clocks.
    fn check_retention(&mut self) -> Result<(), Finding> {
        let Backups { clocks, profile, samples, .. } = &self.backups;
        let oldest_ms =
            (clocks.latest_ms + clocks.skew_ms).saturating_sub(1000 * profile.retention_s);
        let kept = samples.iter().filter(|sample| sample.time_ms > Some(oldest_ms));
        let Some(sample) = kept.min_by_key(|sample| sample.time_ms).cloned() else { return Ok(()) };
        // After a wrong clock, the archive may have withdrawn its proof of a time. It must still have the state.
        let moment = match sample.moment {
            Moment::Time(_) if clocks.skew_ms > backup::CLOCK_TOLERANCE_MS => {
                Moment::Revision(sample.contents.revision)
            }
            moment => moment,
        };
        match self.backups.restore(&sample.place, Some(sample.chain), moment) {
            Ok(_) => Ok(()),
            Err((_, what)) => Err(("a moment remains for its retention", what)),
        }
    }
}
