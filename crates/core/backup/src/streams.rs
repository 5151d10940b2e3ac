//! The streams of one shard: when each is due, which may upload, and what they report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use keyspace::Error;
use keyspace::split::RangeId;

use crate::packs::{PIECES_OF_PACK_MAX, Packer};
use crate::slots::{Slots, TargetSlots};
use crate::stream::Stream;
use crate::{
    Action, ArchiveId, Assignment, Coroutine, Finished, Leader, Limits, PackUploaded, Report,
    Status, Target,
};

/// A stream whose range cannot serve it yet is visited again after this time.
const WAIT: Duration = Duration::from_millis(100);

/// A changed tip is sent in this many reports. Later reports carry only its fingerprint, but every `RESEND_EVERY`th report has the whole
/// tip again, in case the indexer has missed it.
const REPORTS_OF_CHANGE: u64 = 3;
const RESEND_EVERY: u64 = 16;

/// The maximum number of keyspaces in one report, which keeps it below 256 KiB.
const REPORT_LEN_MAX: usize = PIECES_OF_PACK_MAX;

struct Entry {
    stream: Stream,
    /// The term in which this node leads its range.
    term: u64,
    due: Option<Duration>,
    /// When the last presence check began, or else when the stream began.
    checked_at: Duration,
    /// The fingerprint of the last reported tip, the number of reports that contained it, and the last reported complete time.
    fingerprint: u64,
    reports: u64,
    complete_ms: u64,
}

/// See the module. A stream is identified by the first range of its keyspace.
pub struct Streams {
    limits: Limits,
    seed: u64,
    entries: BTreeMap<RangeId, Entry>,
    /// INVARIANT: This has exactly the times in [`Entry::due`].
    schedule: BTreeSet<(Duration, RangeId)>,
    slots: BTreeMap<ArchiveId, TargetSlots>,
    /// INVARIANT: This has each archive with queued pieces. Each turn of the shard visits only these, because every keyspace may have its own.
    packing: BTreeSet<ArchiveId>,
    /// The unsent reports of each archive. New tips are added to the last report.
    reports: BTreeMap<ArchiveId, Vec<Report>>,
}

impl Entry {
    fn archive(&self) -> Option<ArchiveId> {
        self.stream.assignment.as_ref().map(|wanted| wanted.target.archive)
    }
}

impl Streams {
    /// The random `seed` must differ for each process.
    #[must_use]
    pub fn new(seed: u64, limits: Limits) -> Self {
        Self {
            limits,
            seed,
            entries: BTreeMap::new(),
            schedule: BTreeSet::new(),
            slots: BTreeMap::new(),
            packing: BTreeSet::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Starts or updates the stream of a keyspace whose first range this node leads in `term`. Without an assignment, the stream only
    /// removes the protected revision that an earlier backup has left.
    pub fn assign(
        &mut self,
        now: Duration,
        range: RangeId,
        term: u64,
        assignment: Option<Assignment>,
    ) {
        match self.entries.get(&range) {
            Some(entry) if entry.term != term => self.remove(now, range),
            Some(entry) if entry.stream.assignment.as_deref() == assignment.as_ref() => return,
            _ => {}
        }
        let entry = self.entries.entry(range).or_insert_with(|| {
            let stream = Stream::new(range, self.seed.wrapping_add(term), self.limits);
            Entry {
                stream,
                term,
                due: None,
                checked_at: now,
                fingerprint: 0,
                reports: 0,
                complete_ms: 0,
            }
        });
        let before = entry.archive();
        entry.stream.assign(assignment);
        self.release(now, range, before);
        self.set_due(range, Some(now));
    }

    /// Removes the stream of a range that this node no longer leads, and cancels its coroutines.
    pub fn remove(&mut self, now: Duration, range: RangeId) {
        self.set_due(range, None);
        if let Some(entry) = self.entries.remove(&range) {
            self.release(now, range, entry.archive());
        }
    }

    /// Returns the earliest time at which a stream or a pack is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let packs =
            self.packing.iter().filter_map(|archive| self.slots[archive].packer.next_deadline());
        packs.chain(self.schedule.first().map(|&(at, _)| at)).min()
    }

    /// Returns a stream that is due. Unless the caller [reconciles](Streams::reconcile) it, it is due again a little later.
    pub fn take_due(&mut self, now: Duration) -> Option<RangeId> {
        let &(_, range) = self.schedule.first().filter(|&&(at, _)| at <= now)?;
        self.set_due(range, Some(now + WAIT));
        Some(range)
    }

    /// Lets a stream take its next step. Its leader must have applied an entry of its own term.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn reconcile(
        &mut self,
        now: Duration,
        range: RangeId,
        leader: &Leader,
    ) -> Result<Vec<Action>, Error> {
        let streams = self.entries.len();
        let Some(entry) = self.entries.get_mut(&range) else { return Ok(Vec::new()) };
        let archive = entry.archive();
        let new_slots = || TargetSlots {
            segments: Slots::new(self.limits.uploads),
            background: Slots::new(self.limits.uploads / 4),
            packer: Packer::new(self.seed, self.limits),
        };
        let mut slots = archive.map(|archive| self.slots.entry(archive).or_insert_with(new_slots));
        let mut actions = entry.stream.reconcile(now, leader, slots.as_deref_mut())?;
        if let Some((wanted, slots)) = entry.stream.assignment.as_ref().zip(slots)
            && actions.is_empty()
            && let pause = entry.stream.evidence.pause(range.0, streams, wanted.target.retention)
            && let Some(late) = now.checked_sub(entry.checked_at + pause)
            && let Some(check) = entry.stream.check(leader.time_ms, late, slots)
        {
            entry.checked_at = now;
            actions.push(check);
        }
        let due = if matches!(actions[..], [Action::Wake]) {
            Some(now + WAIT)
        } else {
            entry.stream.next_visit(now)
        };
        self.set_due(range, due);
        self.release(now, range, archive);
        self.report(range);
        Ok(actions)
    }

    /// Takes the result of a coroutine that has ended without being cancelled.
    ///
    /// # Panics
    /// If the stream was removed. Removing it cancels its coroutines, so the caller must not pass their results.
    pub fn finish(&mut self, now: Duration, range: RangeId, finished: Finished) {
        let entry = self.entries.get_mut(&range).expect("a coroutine ends with its stream");
        let archive = entry.archive();
        let slots = archive.and_then(|archive| self.slots.get_mut(&archive));
        entry.stream.finish(now, finished, &mut slots.expect("a coroutine has a slot").packer);
        if entry.stream.waits_for_pack() {
            self.packing.extend(archive);
        }
        self.release(now, range, archive);
        self.set_due(range, Some(now));
    }

    /// Returns the uploads of the packs that are due. The caller must run each, and pass its result to [`Streams::finish_pack`].
    pub fn begin_packs(&mut self, now: Duration) -> Vec<(Arc<Target>, Coroutine<PackUploaded>)> {
        let mut uploads = Vec::new();
        self.packing.retain(|archive| {
            let packer = &mut self.slots.get_mut(archive).expect("slots remain").packer;
            uploads.extend(packer.begin(now));
            packer.has_pieces()
        });
        uploads
    }

    /// Tells the streams whether their pieces are stored.
    pub fn finish_pack(&mut self, now: Duration, PackUploaded { archive, id, tips }: PackUploaded) {
        if let Some(slots) = self.slots.get_mut(&archive) {
            slots.packer.end();
        }
        for tip in &tips {
            let range = RangeId(tip.chain.range);
            if let Some(entry) = self.entries.get_mut(&range)
                && entry.stream.piece_uploaded(now, tip, id.is_some())
            {
                self.set_due(range, Some(now));
            }
        }
        if let Some(id) = id {
            self.reports.entry(archive).or_default().push(Report::of_pack(archive, id, tips));
        }
    }

    /// Whether a range may hibernate with this applied index.
    #[must_use]
    pub fn is_settled(&self, range: RangeId, index: u64) -> bool {
        self.entries.get(&range).is_none_or(|entry| entry.stream.is_settled_at(index))
    }

    /// The status of a stream at this wall-clock time. `None` unless it has an assignment.
    #[must_use]
    pub fn status(&self, range: RangeId, time_ms: u64) -> Option<Status> {
        let entry = self.entries.get(&range)?;
        entry.archive().map(|_| entry.stream.status(time_ms))
    }

    /// The status of all streams with an assignment.
    pub fn statuses(&self, time_ms: u64) -> impl Iterator<Item = (&Assignment, Status)> {
        let streams = self.entries.values().map(|entry| &entry.stream);
        streams
            .filter_map(move |stream| Some((stream.assignment.as_deref()?, stream.status(time_ms))))
    }

    /// Returns the progress of the streams since the last call, for the [`Indexer`](crate::Indexer)s. Call it regularly.
    pub fn take_reports(&mut self) -> impl Iterator<Item = Report> + use<> {
        std::mem::take(&mut self.reports).into_values().flatten()
    }

    fn report(&mut self, range: RangeId) {
        let entry = self.entries.get_mut(&range).expect("the stream was reconciled");
        let Some((archive, tip)) = entry.archive().zip(entry.stream.tip()) else { return };
        if entry.fingerprint != tip.fingerprint() {
            entry.fingerprint = tip.fingerprint();
            entry.reports = 0;
        } else if entry.complete_ms == tip.complete_ms {
            return;
        }
        entry.complete_ms = tip.complete_ms;
        entry.reports += 1;
        let reports = self.reports.entry(archive).or_default();
        let is_full = |last: &Report| {
            last.pack.is_some() || last.tips.len() + last.idle.len() >= REPORT_LEN_MAX
        };
        if reports.last().is_none_or(is_full) {
            reports.push(Report { archive: archive.0, ..Report::default() });
        }
        let report = reports.last_mut().expect("there is one");
        if entry.reports <= REPORTS_OF_CHANGE
            || (entry.reports + range.0).is_multiple_of(RESEND_EVERY)
        {
            report.tips.push(tip);
        } else {
            report.idle.push(entry.fingerprint);
            report.idle_complete_ms =
                Some(report.idle_complete_ms.unwrap_or(u64::MAX).min(tip.complete_ms));
        }
    }

    fn set_due(&mut self, range: RangeId, due: Option<Duration>) {
        let Some(entry) = self.entries.get_mut(&range) else { return };
        if let Some(old) = std::mem::replace(&mut entry.due, due) {
            let was_scheduled = self.schedule.remove(&(old, range));
            assert!(was_scheduled, "the schedule has the time of each stream");
        }
        if let Some(new) = due {
            self.schedule.insert((new, range));
        }
    }

    /// Passes the slots that a stream does not use to the next streams that still write to this archive, and drops its cancelled piece.
    fn release(&mut self, now: Duration, range: RangeId, archive: Option<ArchiveId>) {
        let Some(slots) = archive.and_then(|archive| self.slots.get_mut(&archive)) else { return };
        let stream_of = |range| {
            Some(&self.entries.get(&range).filter(|entry| entry.archive() == archive)?.stream)
        };
        if !stream_of(range).is_some_and(Stream::waits_for_pack) {
            slots.packer.withdraw(range);
        }
        let pass_on = |slots: &mut Slots, is_used: fn(&Stream) -> bool| {
            if stream_of(range).is_some_and(is_used) {
                return None;
            }
            let mut next = slots.release(range)?;
            while stream_of(next).is_none() {
                next = slots.release(next)?;
            }
            Some(next)
        };
        let granted = [
            pass_on(&mut slots.segments, Stream::is_uploading),
            pass_on(&mut slots.background, Stream::uses_background),
        ];
        for next in granted.into_iter().flatten() {
            self.set_due(next, Some(now));
        }
    }
}
