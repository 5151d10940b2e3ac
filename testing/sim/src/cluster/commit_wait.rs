//! Commit-wait: clocks with bounds, an operator who switches the option, reads at one time, and the rules for all that.
//!
//! | rule | what it demands of the keyspaces in which the option is in effect |
//! |---|---|
//! | [`HIDDEN`] | no response and no message of a watch has a revision whose commit time has not truly passed |
//! | [`ORDERED`] | a put has a later time than each write that a client had seen before it began, in any keyspace |
//! | [`CUT`] | a read at a time has exactly the writes up to that time, also those that were committed later. By the rule before, it then has all their causes |
//!
//! If the clocks of a run break their bounds, these rules do not apply, but all others do. The operator then switches the option off
//! at the end, which must make each keyspace available again.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{KeyspaceAction, KeyspaceChange, KeyspaceSettings, Placed};
use keyspace::times::{self, CommitWaitSetting};
use keyspace::{Error, Request};
use multiraft::{NodeId, RangeId};
use mvcc::Revision;
use node_core::{Input, NodeInput, Output, Token};

use super::catalog::{Catalog, Keyspace};
use super::host::{Engine, true_time};
use super::ranges::CLIENTS;
use super::{Action, Cluster};
use crate::check::{Finding, unreadable};
use crate::plan::ClientRequest;

const HIDDEN: &str = "a write is hidden until its time has passed";
const ORDERED: &str = "commit times follow real time across keyspaces";
const CUT: &str = "reads at one time are a consistent cut";

/// The longest time between two steps of the operator.
const STEP_US: u64 = 300_000;

/// No entry assigns more revisions, apart from a bump.
const ENTRY_REVISIONS_MAX: i64 = 1_000;

/// What the checker knows about one keyspace.
#[derive(Default)]
struct Timeline {
    is_in_effect: bool,
    /// The last revision of the catalog without the option.
    off_at: i64,
    /// The last revision that any replica has applied.
    revision: Option<i64>,
    /// The times of the revisions that were first applied while the option was in effect.
    times_ms: BTreeMap<i64, u64>,
}

/// A client has learned of a revision.
#[derive(Debug)]
struct Sighting {
    at: Duration,
    range: RangeId,
    revision: i64,
    /// When the client has sent the put, if this is its response.
    put_at: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct TimedRead {
    range: RangeId,
    time_ms: u64,
    /// See [`Timeline::off_at`]. The read promises nothing if that changes meanwhile.
    off_at: i64,
}

/// Why a request was sent to a core.
enum Purpose {
    Confirm(RangeId, CommitWaitSetting),
    Close(TimedRead),
    ReadIndex(TimedRead),
}

/// What a run has shown about commit-wait.
#[derive(Default)]
pub(super) struct Observed {
    catalog_revision: i64,
    timelines: BTreeMap<RangeId, Timeline>,
    /// In the order of their times.
    sightings: Vec<Sighting>,
    reads: Vec<(TimedRead, Revision)>,
    /// By node, process and token.
    pending: BTreeMap<(NodeId, u64, Token), Purpose>,
}

impl Observed {
    pub(super) fn sees(
        &mut self,
        at: Duration,
        range: RangeId,
        revision: i64,
        put_at: Option<Duration>,
    ) {
        if self.timelines.contains_key(&range) {
            self.sightings.push(Sighting { at, range, revision, put_at });
        }
    }

    fn handle_catalog(&mut self, catalog: &Catalog) -> Result<(), Finding> {
        let revision = catalog.records().revision().0;
        if revision <= self.catalog_revision {
            return Ok(());
        }
        self.catalog_revision = revision;
        for placed in catalog.placed()?.iter().filter(|placed| placed.range.sequencer().is_none()) {
            // A keyspace that is created with the option needs no confirmation.
            let is_in_effect = Keyspace::of(placed) != Catalog::DEFAULT;
            let new = Timeline { is_in_effect, ..Timeline::default() };
            let timeline = self.timelines.entry(placed.range.id()).or_insert(new);
            if !placed.has_commit_wait() {
                timeline.is_in_effect = false;
                timeline.off_at = revision;
            }
        }
        Ok(())
    }

    /// Returns how many puts have followed a write in another keyspace.
    fn check_sightings(&self) -> Result<u64, Finding> {
        let mut across = 0;
        // Each has a later commit time than all sightings before it.
        let mut newest: Vec<(&Sighting, u64)> = Vec::new();
        for seen in &self.sightings {
            let Some(&time_ms) = self.timelines[&seen.range].times_ms.get(&seen.revision) else {
                continue;
            };
            if Duration::from_millis(time_ms) > true_time(seen.at) {
                return Err((HIDDEN, format!("{seen:?} has the time {time_ms}")));
            }
            let before = newest.partition_point(|(other, _)| Some(other.at) < seen.put_at);
            if let Some(&(cause, cause_ms)) = newest[..before].last() {
                across += u64::from(cause.range != seen.range);
                if cause_ms >= time_ms {
                    return Err((ORDERED, format!("{cause:?}: {cause_ms}; {seen:?}: {time_ms}")));
                }
            }
            if newest.last().is_none_or(|&(_, newest_ms)| newest_ms < time_ms) {
                newest.push((seen, time_ms));
            }
        }
        Ok(across)
    }

    fn check_reads(&self) -> Result<(), Finding> {
        for (read, found) in &self.reads {
            for (&revision, &time_ms) in &self.timelines[&read.range].times_ms {
                if (revision <= found.0) != (time_ms <= read.time_ms) {
                    let what = format!("{read:?} has used {found}, but {revision} is at {time_ms}");
                    return Err((CUT, what));
                }
            }
        }
        Ok(())
    }
}

impl Cluster {
    /// Whether the run has commit-wait, and its clocks keep their bounds.
    pub(super) fn has_true_bounds(&self) -> bool {
        self.plan.profile.commit_wait.is_some_and(|profile| profile.are_bounds_true)
    }

    /// Gives the wall clock of a node a new bound, and a new error, which is mostly as large as possible.
    pub(super) fn draw_clock_error(&mut self, id: NodeId) {
        let Some(profile) = self.plan.profile.commit_wait else { return };
        let bound_us = profile.error_us >> self.net.draw(3);
        let most_us = if profile.are_bounds_true { bound_us } else { 4 * bound_us };
        let above_lowest_us = match self.net.draw(3) {
            0 => 0,
            1 => 2 * most_us,
            _ => self.net.draw(2 * most_us + 1),
        };
        let is_known = self.healed || self.net.draw(6) > 0;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.clock.offset_us = above_lowest_us.cast_signed() - most_us.cast_signed();
        host.clock.bound = is_known.then_some(Duration::from_micros(bound_us));
    }

    /// Lets a node read its wall clock.
    pub(super) fn report_time(&mut self, id: NodeId) -> Result<(), Finding> {
        if self
            .core(id)
            .is_some_and(|core| core.as_first().control().view().clock.exceeds_clock_offset())
        {
            self.tally.count("commit-wait: clock offset exceeded");
            if self.has_true_bounds() {
                return Err((
                    "a correct clock never exceeds the clock offset",
                    format!("n{:x}", id.0),
                ));
            }
        }
        // The thread of the first shard reads the clock itself, so a reading never waits for the end of a stall.
        if self.actor(id, node_core::ShardId::FIRST).is_some_and(|actor| actor.stalled.is_some()) {
            return Ok(());
        }
        let clock = self.hosts[&id].clock;
        self.step(id, NodeInput::WallTime(clock.unix_time(self.now), clock.bound))
    }

    /// The setting for a new keyspace.
    pub(super) fn draw_commit_wait(&mut self) -> Option<bool> {
        self.plan.profile.commit_wait.map(|_| self.net.draw(4) > 0)
    }

    /// Visits all keyspaces, and schedules the next visit.
    pub(super) fn operate_commit_wait(&mut self) -> Result<(), Finding> {
        let Some(profile) = self.plan.profile.commit_wait else { return Ok(()) };
        if self.healed && profile.are_bounds_true {
            return Ok(());
        }
        let next = self.now + self.draw_us(STEP_US);
        self.post(next, Action::OperateCommitWait);
        let Some(id) = self.draw_replica(Catalog::RANGE) else { return Ok(()) };
        let catalog = self.catalog(id).expect("the node is running");
        // The puts of this step get about this time.
        let time = true_time(self.now) + self.draw_us(4 * profile.error_us + 2_000);
        let time_ms = u64::try_from(time.as_millis()).unwrap_or(0) - profile.error_us / 1_000;
        for placed in catalog.placed()?.iter().filter(|placed| placed.range.sequencer().is_none()) {
            let is_on = placed.has_commit_wait();
            let switches_one_in = if is_on { 80 } else { 6 };
            let switches = if self.healed { is_on } else { self.net.draw(switches_one_in) == 0 };
            if switches {
                let change = KeyspaceChange {
                    settings: KeyspaceSettings { commit_wait: Some(!is_on), ..Default::default() },
                    ..KeyspaceChange::new(KeyspaceAction::Update, &placed.keyspace.name)
                };
                self.change_catalog(id, change.into())?;
            } else if is_on && catalog.by_name(&placed.keyspace.name)?.is_some() {
                self.use_commit_wait(placed, catalog.records().revision(), time_ms)?;
            }
        }
        Ok(())
    }

    fn draw_replica(&mut self, range: RangeId) -> Option<NodeId> {
        let running = self.hosts.values().filter(|host| host.paused_until <= self.now);
        let with_replica = running.filter(|host| host.raft_of(range).is_some());
        let ids: Vec<_> = with_replica.map(|host| host.id).collect();
        ids.get(self.pick(ids.len())).copied()
    }

    /// Confirms the option, or writes and reads at a time. Both take the steps of a frontend.
    fn use_commit_wait(
        &mut self,
        placed: &Placed,
        catalog_revision: Revision,
        time_ms: u64,
    ) -> Result<(), Finding> {
        let range = placed.range.id();
        let Some(id) = self.draw_replica(range) else { return Ok(()) };
        let Some(timeline) = self.commit_wait.timelines.get(&range) else { return Ok(()) };
        if !timeline.is_in_effect {
            return self
                .ask_core(id, Purpose::Confirm(range, placed.commit_wait(catalog_revision)));
        }
        let read = TimedRead { range, time_ms, off_at: timeline.off_at };
        if self.net.draw(3) == 0 {
            let client = CLIENTS.0 + self.net.draw(CLIENTS.1);
            let key = self.net.draw(self.plan.profile.keys);
            let put = ClientRequest::Put { key, lease: None, prev: false, bytes: 0 };
            self.call(client, (id, Keyspace::of(placed)), put)?;
        }
        if self.view(id, range).is_some_and(|view| times::is_closed(&view, time_ms) == Ok(true)) {
            self.read_at_time(id, read);
            return Ok(());
        }
        self.ask_core(id, Purpose::Close(read))
    }

    fn ask_core(&mut self, id: NodeId, purpose: Purpose) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        let catalog = Catalog::of(&process.core);
        let send = |range, request: Request| {
            Input::Client(catalog.reference(range), token, request.into())
        };
        let input = match purpose {
            Purpose::Confirm(range, setting) => send(range, Request::SetCommitWait(setting)),
            Purpose::Close(read) => send(read.range, Request::CloseTime(read.time_ms)),
            Purpose::ReadIndex(read) => Input::ReadIndex(catalog.reference(read.range), token),
        };
        self.commit_wait.pending.insert((id, self.hosts[&id].incarnation, token), purpose);
        self.step(id, input)
    }

    /// Continues after an answer of a core, if the request was one of this module.
    pub(super) fn commit_wait_answered(
        &mut self,
        id: NodeId,
        token: Token,
        error: Option<&Error>,
    ) -> Result<(), Finding> {
        let purpose = self.commit_wait.pending.remove(&(id, self.hosts[&id].incarnation, token));
        match (purpose, error) {
            (_, Some(Error::ClockUnbounded)) => self.tally.count("commit-wait: no clock"),
            (_, Some(Error::CommitTimeAhead)) => self.tally.count("commit-wait: time ahead"),
            (None, _) | (_, Some(_)) => {}
            (Some(Purpose::Confirm(range, setting)), None) => {
                self.tally.count("commit-wait: switched on");
                let timeline = self.commit_wait.timelines.entry(range).or_default();
                timeline.is_in_effect |= setting.catalog_revision > timeline.off_at;
            }
            (Some(Purpose::Close(read)), None) => self.ask_core(id, Purpose::ReadIndex(read))?,
            (Some(Purpose::ReadIndex(read)), None) => self.read_at_time(id, read),
        }
        Ok(())
    }

    fn read_at_time(&mut self, id: NodeId, read: TimedRead) {
        if self.commit_wait.timelines[&read.range].off_at == read.off_at
            && let Some(view) = self.view(id, read.range)
            && let Ok(revision) = times::revision_at(&view, read.time_ms)
        {
            self.commit_wait.reads.push((read, revision));
            self.commit_wait.sees(self.now, read.range, revision.0, None);
        }
    }

    /// Notes the settings and the commit times that a node has applied.
    pub(super) fn observe_commit_times(
        &mut self,
        id: NodeId,
        output: &Output<Engine>,
    ) -> Result<(), Finding> {
        if self.plan.profile.commit_wait.is_none() {
            return Ok(());
        }
        let Some(catalog) = self.catalog(id) else { return Ok(()) };
        self.commit_wait.handle_catalog(&catalog)?;
        for (range, commit) in &output.published {
            let view = self.view(id, *range);
            let Some(timeline) = self.commit_wait.timelines.get_mut(range) else { continue };
            let last = commit.revision.0;
            let first = timeline.revision.map_or(last, |known| known + 1);
            timeline.revision = timeline.revision.max(Some(last));
            let Some(view) = view else { continue };
            if !timeline.is_in_effect || last - first > ENTRY_REVISIONS_MAX {
                continue;
            }
            for revision in first..=last {
                let time_ms = times::time_of(&view, Revision(revision)).map_err(unreadable)?;
                timeline.times_ms.extend(time_ms.map(|time_ms| (revision, time_ms)));
            }
        }
        Ok(())
    }

    /// Checks the rules of this module.
    pub(super) fn judge_commit_times(&mut self) -> Result<(), Finding> {
        if !self.has_true_bounds() {
            return Ok(());
        }
        let across = self.commit_wait.check_sightings()?;
        self.tally.add("commit-wait: ordered across keyspaces", across);
        self.tally.add("commit-wait: read at a time", self.commit_wait.reads.len() as u64);
        self.commit_wait.check_reads()
    }
}
