//! Reads the stores as an operator without a cluster would. This takes no time, and no request fails.

use std::sync::Arc;

use backup::{
    Archive, ArchiveId, BackupError, MemoryStore, Moment, NewRange, Resolved, TimelineId,
    TimelineInfo,
};
use multiraft::RangeId;
use mvcc::engine::mem::MemEngine;

use super::Backups;
use super::oracle::Contents;
use crate::check::Finding;
use crate::cluster::Cluster;

/// How many revisions, and how many times, are restored of each timeline at the end.
const FINAL_SAMPLES: usize = 6;

/// Where the timelines of all keyspaces with one name are.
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
    pub(super) timeline: TimelineId,
    pub(super) moment: Moment,
    pub(super) contents: Contents,
    /// Whether the timeline had no later revision. It may then have lacked the last changes of rows at this one.
    pub(super) is_at_end: bool,
    /// When the retention of the moment begins. `None` if its keyspace may have been deleted before.
    time_ms: Option<u64>,
}

fn damaged(error: BackupError) -> Finding {
    ("a backup has no damage", error.to_string())
}

impl Backups {
    pub(super) fn store(&mut self, url: &str) -> &mut MemoryStore {
        self.stores.by_url.entry(url.to_owned()).or_default()
    }

    fn places(&mut self) -> Result<Vec<Place>, Finding> {
        let mut places = Vec::new();
        for (url, store) in &mut self.stores.by_url {
            for archive in store.run(async |io| Archive::all(&io).await).map_err(damaged)? {
                let names = store
                    .run(async move |io| Archive::open(&io, archive).await?.keyspaces(&io).await);
                for name in names.map_err(damaged)? {
                    places.push(Place { url: url.clone(), archive, name });
                }
            }
        }
        Ok(places)
    }

    /// Verifies and returns the timelines.
    fn timelines(&mut self, place: &Place) -> Result<Vec<TimelineInfo>, Finding> {
        let Place { url, archive, name } = place.clone();
        let listed = self
            .store(&url)
            .run(async move |io| Archive::open(&io, archive).await?.timelines(&io, &name).await);
        let mut intact = Vec::new();
        for timeline in listed.map_err(damaged)? {
            let verified = self.store(&url).run(async move |io| {
                let timeline = timeline?;
                timeline.verify(&io, |_, _| {}).await?.errors.pop().map_or(Ok(timeline), Err)
            });
            let mut late = self.stores.with_late_base.iter().map(TimelineId::to_string);
            match verified {
                Ok(timeline) => intact.push(timeline),
                Err(BackupError::Object(name, backup::store::StoreError::NotFound))
                    if late.any(|id| name.contains(&id)) => {}
                Err(error) => return Err(damaged(error)),
            }
        }
        Ok(intact)
    }

    pub(super) fn choose_timeline(&mut self) -> Result<Option<(Place, TimelineInfo)>, Finding> {
        let places = self.places()?;
        let Some(place) = self.choose(places) else { return Ok(None) };
        let timelines = self.timelines(&place)?;
        Ok(self.choose(timelines).map(|timeline| (place, timeline)))
    }

    pub(super) fn restore(
        &mut self,
        place: &Place,
        timeline: Option<TimelineId>,
        moment: Moment,
    ) -> Result<(Resolved, Contents), Finding> {
        let Place { url, archive, name } = place.clone();
        let limits = self.profile.limits();
        let restored = self.store(&url).run(async move |io| {
            let archive = Archive::open(&io, archive).await?;
            let found = archive.resolve(&io, &name, moment, timeline).await?;
            let small = mvcc::Limits { memtable_root_bits: 1, ..mvcc::Limits::default() };
            let engine = (Arc::new(MemEngine::new()), small);
            let kind = NewRange::Whole;
            let built = backup::build_range(&io, &found.point, &kind, engine, &limits, |_| Ok(()));
            let view = built.await?.view();
            Ok((found, view))
        });
        let (found, view) = restored.map_err(|error: BackupError| {
            ("a listed moment can be restored", format!("{moment:?} of {timeline:?}: {error}"))
        })?;
        let contents = Contents { revision: found.point.revision, ..Contents::of(&view)? };
        Ok((found, contents))
    }

    /// Restores a moment. The oracle judges it at the end, when it knows all changes up to its time.
    pub(super) fn sample(
        &mut self,
        place: &Place,
        timeline: &TimelineInfo,
        moment: Moment,
    ) -> Result<(Resolved, Contents), Finding> {
        let (resolved, contents) = self.restore(place, Some(timeline.id), moment)?;
        let exists = !self.is_deleted(RangeId(timeline.id.range));
        self.samples.push(Sample {
            place: place.clone(),
            timeline: timeline.id,
            moment,
            contents: contents.clone(),
            is_at_end: contents.revision == timeline.revision,
            time_ms: exists.then_some(resolved.time_ms),
        });
        Ok((resolved, contents))
    }

    pub(super) fn draw_revision(&mut self, timeline: &TimelineInfo) -> Moment {
        let first = timeline.bases[0].revision;
        Moment::Revision(
            first + self.rng.below(timeline.revision.abs_diff(first) + 1).cast_signed(),
        )
    }

    /// Restores random revisions and times, and the last time that the timeline or the index claims.
    fn sample_moments(
        &mut self,
        place: &Place,
        timeline: &TimelineInfo,
        count: usize,
    ) -> Result<(), Finding> {
        let mut moments: Vec<_> = (0..count).map(|_| self.draw_revision(timeline)).collect();
        moments.push(Moment::Newest);
        let first_ms = timeline.bases[0].time_ms;
        if let Some(span_ms) = timeline.complete_ms.checked_sub(first_ms) {
            moments.push(Moment::Time(timeline.complete_ms));
            moments
                .extend((0..count).map(|_| Moment::Time(first_ms + self.rng.below(span_ms + 1))));
        }
        for moment in moments {
            self.sample(place, timeline, moment)?;
        }
        Ok(())
    }
}

impl Cluster {
    pub(super) fn sample_some_timeline(&mut self) -> Result<(), Finding> {
        if let Some((place, timeline)) = self.backups.choose_timeline()? {
            self.backups.sample_moments(&place, &timeline, 1)?;
        }
        self.check_retention()
    }

    pub(super) fn sample_all_timelines(&mut self) -> Result<(), Finding> {
        for place in self.backups.places()? {
            for timeline in self.backups.timelines(&place)? {
                self.backups.sample_moments(&place, &timeline, FINAL_SAMPLES)?;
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
        match self.backups.restore(&sample.place, Some(sample.timeline), sample.moment) {
            Ok(_) => Ok(()),
            Err((_, what)) => Err(("a moment remains for its retention", what)),
        }
    }
}
