//! Watchers that are behind read their windows and fragments from a merge instead of a view.

use std::collections::BTreeSet;
use std::time::Duration;

use mvcc::{ReadError, Revision, SpanSet, View};

use super::interest::{Interests, Place};
use super::last_change;
use super::merge::Merge;
use super::queries::Loss;
use crate::watch::catch_up::{Current, Reading};
use crate::watch::encode::Previous;
use crate::watch::history::{History, Position, Stop, Visitor};
use crate::watch::hub::{Hub, WatcherKey};
use crate::watch::window::Pass;
use crate::watch::work::Work;

/// A window ends after this many further pages, even if they had no events, so that other cohorts get their turn.
const REFILLS_MAX: usize = 4;

/// The source of events for [`Hub::current`].
pub(super) struct Replay {
    pub(super) merge: Merge,
    /// Until when the hub stays at its revision, so that this window can reach it.
    pub(super) holds_until: Option<Duration>,
    /// The first revision, if this read may choose its end.
    open_from: Option<Revision>,
    /// Whether some events of the next revision were visited.
    is_within_revision: bool,
    /// Events up to this revision have no previous versions, even if their range has not followed the compaction yet.
    compacted: Revision,
}

impl Replay {
    /// Like [`History::step`]. It also pauses if a page is missing.
    fn step(
        &mut self,
        history: &mut History,
        work: &mut Work,
        visitor: &mut impl Visitor,
    ) -> Result<Stop, ReadError> {
        loop {
            let revision = self.merge.frontier();
            let visited = history.next.revision();
            if revision > visited {
                if std::mem::take(&mut self.is_within_revision)
                    && visitor.revision_ended().is_break()
                {
                    history.next = Position::first_of(visited.next());
                    return Ok(Stop::Break);
                }
                history.next = Position::first_of(revision);
            }
            if self.merge.is_finished() {
                return Ok(Stop::End);
            }
            let Some(event) = self.merge.peek() else {
                let may_end =
                    !self.is_within_revision && self.open_from.is_some_and(|from| from < revision);
                let ends = may_end && self.merge.refills > REFILLS_MAX;
                return Ok(if ends { Stop::Break } else { Stop::Pause });
            };
            let previous = if revision > self.compacted { event.previous.as_ref() } else { None };
            if visitor.change(Previous::Known(previous), &event.change, revision, work)?.is_break()
            {
                history.next.cursors = self.merge.cursors();
                return Ok(Stop::Break);
            }
            self.merge.pop();
            self.is_within_revision = true;
            work.add(Work::MESSAGE);
            if work.is_used_up() {
                return Ok(Stop::Pause);
            }
        }
    }
}

impl Hub {
    /// Continues the current read, or begins one for the next cohort.
    pub(super) fn step_replay(&mut self, now: Duration, sequencer: &View) -> Result<(), ReadError> {
        let mut work = Work::new(self.config.limits.step_work_max);
        let current = match self.current.take() {
            Some(current) => Some(current),
            None => self.next_cohort(sequencer, usize::MAX, &mut work)?,
        };
        if let Some(current) = current {
            self.replay(now, current, sequencer, &mut work)?;
        }
        self.work += work.done();
        Ok(())
    }

    fn replay(
        &mut self,
        now: Duration,
        mut current: Current,
        sequencer: &View,
        work: &mut Work,
    ) -> Result<(), ReadError> {
        let mut replay = match self.ranges_mut().replay.take() {
            Some(replay) => replay,
            None => self.begin_replay(now, &current, sequencer)?,
        };
        if let Some(&(place, loss)) = replay.merge.take_lost().first() {
            self.abandon(&current, place, loss, sequencer);
            return Ok(());
        }
        let stop = match &mut current.reading {
            Reading::Window(window) => replay.step(&mut current.history, work, window)?,
            Reading::Fragment(fragment) => replay.step(&mut current.history, work, fragment)?,
        };
        if stop == Stop::Pause {
            let ranges = self.ranges_mut();
            let waits = replay.merge.ask(now, &mut ranges.queries, false);
            ranges.is_due |= !waits || work.is_used_up();
            ranges.replay = Some(replay);
            self.current = Some(current);
        } else {
            self.finish(current, stop);
            // A second pass may follow.
            self.ranges_mut().is_due |= self.current.is_some();
        }
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn begin_replay(
        &self,
        now: Duration,
        current: &Current,
        sequencer: &View,
    ) -> Result<Replay, ReadError> {
        let layout = &self.ranges().layout;
        let limits = &self.config.limits;
        let mut spans = SpanSet::default();
        let mut previous = false;
        let mut compacted = sequencer.compacted();
        for watcher in current.reading.watchers().iter().filter_map(|key| self.watchers.get(*key)) {
            let topic = &self.topics[watcher.topic];
            spans.insert(&topic.keys.span());
            previous |= topic.filter.previous;
            compacted = compacted.min(watcher.compacted);
        }
        let mut interests = Interests::default();
        for span in spans.spans() {
            interests.add(layout, &span, previous);
        }
        let History { next, end, .. } = &current.history;
        let is_open = matches!(&current.reading, Reading::Window(one) if one.pass == Pass::Keep);
        let holds = is_open && *end > self.revision;
        // broken OutrunsWatchersThatCatchUp: let holds = false;
        Ok(Replay {
            merge: Merge::new(
                (layout, sequencer),
                &interests,
                next.revision()..*end,
                &next.cursors,
                limits.window_bytes_max,
            )?,
            holds_until: holds.then_some(now + limits.silence),
            open_from: is_open.then_some(current.from),
            is_within_revision: false,
            compacted,
        })
    }

    /// Gives up a read that lacks the events of a range. The watchers of other ranges will read again.
    fn abandon(&mut self, current: &Current, place: Place, loss: Loss, sequencer: &View) {
        self.forget_promises();
        for key in current.reading.watchers() {
            let Some(watcher) = self.watchers.get(key) else { continue };
            match loss {
                Loss::Compacted(compacted) if self.places(watcher.topic).contains(&place) => {
                    self.end_compacted(
                        vec![key],
                        current.from,
                        compacted.max(sequencer.compacted()),
                    );
                }
                _ => self.reschedule(key, current.from),
            }
        }
    }

    /// The watchers of a cohort that can read now. Parks those that need a silent range.
    pub(in crate::watch) fn able_to_read(
        &mut self,
        mut cohort: Vec<WatcherKey>,
        from: Revision,
        sequencer: &View,
    ) -> Result<Vec<WatcherKey>, ReadError> {
        let mut missing = BTreeSet::new();
        for &place in self.ranges().queries.silent().keys() {
            missing.extend(
                (last_change(&self.ranges().layout, sequencer, place)? >= from).then_some(place),
            );
        }
        cohort.retain(|&key| {
            let watcher = &self.watchers[key];
            if from < watcher.compacted {
                self.end_compacted(vec![key], from, sequencer.compacted());
                return false;
            }
            let Some(&place) = missing.range(self.places(watcher.topic)).next() else {
                return true;
            };
            self.leave_cohort(key, from);
            self.ranges_mut().parked.insert(key, place);
            false
        });
        Ok(cohort)
    }
}
