//! A round brings the hub and its synced watchers to the revision of one sequencer state.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mvcc::{Commit, ReadError, Revision, View};

use super::merge::{Cursors, Merge};
use crate::watch::encode::Previous;
use crate::watch::hub::{Hub, TopicKey, WatcherState};
use crate::watch::work::Work;

/// A revision that is larger than this many windows is not published. Its watchers read it as history.
const COMMIT_WINDOWS_MAX: usize = 2;

pub(super) struct Round {
    pub(super) merge: Merge,
    /// The topics whose events may be missing: they are newer than the queries, or one of their ranges was lost.
    pub(super) uncovered: BTreeSet<TopicKey>,
    collected: Option<Collected>,
}

/// The events of one revision that the merge has returned so far.
struct Collected {
    commit: Commit,
    previous: Vec<Option<Bytes>>,
    bytes: usize,
}

impl Hub {
    /// Begins a round if the sequencer is ahead, and publishes its events for one step of work.
    pub(super) fn step_round(&mut self, now: Duration, sequencer: &View) -> Result<(), ReadError> {
        let mut work = Work::new(self.config.limits.step_work_max);
        let from = self.revision.next();
        let bytes_max = self.config.limits.window_bytes_max;
        let ranges = self.ranges_mut();
        let mut round = match ranges.round.take() {
            Some(round) => round,
            None if from > sequencer.revision() => return Ok(()),
            None => {
                let state = (&ranges.layout, sequencer);
                let revisions = from..sequencer.revision().next();
                let merge =
                    Merge::new(state, &ranges.watched, revisions, &Cursors::default(), bytes_max)?;
                work.add(ranges.watched.iter().len());
                Round { merge, uncovered: BTreeSet::new(), collected: None }
            }
        };
        self.uncover_lost(&mut round);
        let is_held = self.held_until().is_some();
        let has_ended = !is_held && self.publish_round(&mut round, &mut work)?;
        self.work += work.done();
        let is_outdated = self.revision < sequencer.revision();
        let ranges = self.ranges_mut();
        if has_ended {
            ranges.is_due |= is_outdated;
        } else {
            let waits = round.merge.ask(now, &mut ranges.queries, true);
            ranges.is_due |= !waits || work.is_used_up();
            ranges.round = Some(round);
        }
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn uncover_lost(&mut self, round: &mut Round) {
        let lost: BTreeSet<_> = round.merge.take_lost().into_iter().map(|lost| lost.0).collect();
        // broken SkipsEventsOfSilentRange: return;
        if !lost.is_empty() {
            self.work += self.topics.len() * Work::MESSAGE;
            let topics = self.topics.iter().map(|(key, _)| key);
            round
                .uncovered
                .extend(topics.filter(|key| lost.range(self.places(*key)).next().is_some()));
        }
    }

    /// Returns whether the round has ended.
    fn publish_round(&mut self, round: &mut Round, work: &mut Work) -> Result<bool, ReadError> {
        let mut uncovered: Vec<_> = round.uncovered.iter().copied().collect();
        loop {
            let frontier = round.merge.frontier();
            if let Some(complete) = round.collected.take_if(|one| one.commit.revision < frontier) {
                self.publish_collected(&complete, &mut uncovered, work)?;
            }
            self.pass(frontier.previous(), &mut uncovered, work);
            if round.merge.is_finished() || work.is_used_up() {
                return Ok(round.merge.is_finished());
            }
            let Some(event) = round.merge.pop() else { return Ok(false) };
            work.add(1);
            let collected = round.collected.get_or_insert_with(|| Collected {
                commit: Commit::new(frontier, Vec::new()),
                previous: Vec::new(),
                bytes: 0,
            });
            if collected.bytes > COMMIT_WINDOWS_MAX * self.config.limits.window_bytes_max {
                self.skip_to(frontier);
                return Ok(true);
            }
            collected.bytes += event.bytes;
            collected.commit.changes.push(event.change);
            collected.previous.push(event.previous);
        }
    }

    fn publish_collected(
        &mut self,
        Collected { commit, previous, .. }: &Collected,
        uncovered: &mut Vec<TopicKey>,
        step: &mut Work,
    ) -> Result<(), ReadError> {
        assert!(commit.revision == self.revision.next(), "the hub has passed earlier revisions");
        // Like in `publish`, each commit may take a whole step.
        let mut work = Work::new(self.config.limits.step_work_max);
        let before = self.work;
        match self.matching_topics(commit, &mut work) {
            Some(topics) => {
                self.pass(commit.revision, uncovered, step);
                self.send_commit(
                    commit,
                    topics,
                    |at| Previous::Known(previous[at].as_ref()),
                    &mut work,
                )?;
            }
            None => self.skip_to(commit.revision),
        }
        step.add(work.done() + std::mem::replace(&mut self.work, before) - before);
        Ok(())
    }

    /// Moves the hub to a revision. Only the watchers of uncovered topics fall behind.
    fn pass(&mut self, revision: Revision, uncovered: &mut Vec<TopicKey>, work: &mut Work) {
        if revision <= self.revision {
            return;
        }
        let missed = std::mem::replace(&mut self.revision, revision).next();
        uncovered.retain(|topic| {
            for key in self.topics[*topic].synced.clone() {
                work.add(1);
                if let WatcherState::Synced { from, .. } = self.watchers[key].state
                    && from <= revision
                {
                    let next = from.max(missed);
                    assert!(next <= self.revision, "R6: a watcher of a silent range falls behind");
                    self.reschedule(key, next);
                }
            }
            !self.topics[*topic].synced.is_empty()
        });
    }
}
