//! Names the history of a keyspace, and begins a new one when the keyspace goes back in time.
//!
//! Raft protects one history. A restore, a recovery and a forced promotion each *fork* it: clients may have seen writes that the keyspace
//! no longer has. Each branch is a *timeline*, and the first range of the keyspace stores their [`Lineage`].
//!
//! ```text
//!     1 ------- 40 --- 57                         timeline a: lost with its nodes
//!                |--> 3,162,240,000,000 -----     timeline b: a recovery from a replica at revision 40
//!                '------> 3,162,246,000,000 --    timeline c: a standby that is forced a minute later, and knows nothing of b
//! ```
//!
//! | | rule | reason |
//! |---|---|---|
//! | L1 | Whatever may lose acknowledged writes begins a timeline with a random id, and so does a copy. | Revisions cannot tell two histories apart. |
//! | L2 | A fork *bumps* the revision to a number that it takes from the clock, and compacts there. | Two forks that add a constant to one revision would give out the same revisions and fencing tokens. |
//! | L3 | The cluster id that clients see depends on the timeline. | A fork can lower the term, and some clients refuse that within one cluster. |
//! | L5 | A recovery does not fork the copy of a source. | The copy has acknowledged nothing, and replays what it has lost. |
//! | L6 | Two timelines never accept each other's simple tokens. | Their users and passwords change separately. |
//!
//! # Caveats
//!
//! - L2 assumes fewer than 100,000 revisions per second on average, and clocks whose error is well below the time between two forks.
//! - A keyspace that has never forked has no row. Its caller supplies the id of that first timeline.
//!
//! Sources: the timelines of PostgreSQL, and the failover log of Couchbase.

use std::ops::Range;

use bytes::Bytes;
use mvcc::{Revision, View};
use prost::Message;
pub use proto::quorate::v1::{Timeline, TimelineCause};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::guards::floor;
use crate::keyspace::{Executed, LeaseEvent, auth};
use crate::kv::draft::Draft;
use crate::kv::write_batch::WriteBatch;
use crate::{Response, meta, protected_revision, restore};

/// 2026-01-01, in milliseconds since 1970.
pub const CLOCK_ORIGIN_MS: u64 = 1_767_225_600_000;

const REVISIONS_PER_MS: u64 = 100;

/// Clients in Lua print 14 digits. A correct clock reaches this in 2057.
const CLOCK_REVISION_MAX: i64 = 100_000_000_000_000;

/// A fork waits until the clock is a second ahead of all known revisions, unless it is more than a minute behind.
const LEAD_MIN: i64 = 1_000 * REVISIONS_PER_MS.cast_signed();
const LAG_MAX: i64 = 60 * LEAD_MIN;

/// What a fork adds if it cannot use the clock.
const RANDOM_BUMPS: Range<u64> = 1_000_000_000..100_000_000_000;

/// See [`Fork::bump_ahead_of_clock`]. The clock needs 116 days for this many revisions.
const ERA: i64 = 1_000_000_000_000;

/// The maximum number of timelines in a [`Lineage`]. A fork forgets the oldest one.
pub const TIMELINES_MAX: usize = 32;

/// No encoded [`Timeline`] is longer.
const TIMELINE_BYTES_MAX: usize = 64;

/// The timeline of a keyspace, and its ancestors.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Lineage {
    /// The current one first. Each is the child of the next one.
    #[prost(message, repeated, tag = "1")]
    timelines: Vec<Timeline>,
}

impl Lineage {
    /// Keeps the first [`TIMELINES_MAX`] of a list that begins with the current timeline.
    #[must_use]
    pub fn new(mut timelines: Vec<Timeline>) -> Self {
        timelines.truncate(TIMELINES_MAX);
        Self { timelines }
    }

    /// The stored lineage in the view of a keyspace's first range. It may be empty.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Self, Error> {
        Self::read(&Draft::new(view, None))
    }

    fn read(state: &Draft<'_>) -> Result<Self, Error> {
        let row = state.meta_get(meta::LINEAGE)?.unwrap_or_default();
        Self::decode(row).map_err(|error| Error::Storage(format!("invalid lineage: {error}")))
    }

    pub(crate) fn write(&self, draft: &mut Draft<'_>) {
        let row = Bytes::from(Self::new(self.timelines.clone()).encode_to_vec());
        assert!(Self::is_valid_row(row.clone()), "L1: each import accepts a stored lineage");
        draft.set(meta::LINEAGE.into(), Some(row));
    }

    pub(crate) fn is_valid_row(row: Bytes) -> bool {
        row.len() <= TIMELINES_MAX * TIMELINE_BYTES_MAX
            && Self::decode(row).is_ok_and(|found| found.timelines.len() <= TIMELINES_MAX)
    }

    /// Gives an empty lineage a first timeline with this id.
    #[must_use]
    pub fn or_first(mut self, id: u64) -> Self {
        if self.timelines.is_empty() {
            self.timelines.push(Timeline { id, first_revision: 1, ..Timeline::default() });
        }
        self
    }

    /// The current timeline, and then its ancestors.
    #[must_use]
    pub fn timelines(&self) -> &[Timeline] {
        &self.timelines
    }

    /// The current timeline.
    #[must_use]
    pub fn current(&self) -> Option<Timeline> {
        self.timelines.first().copied()
    }

    /// Whether a fork with this nonce has begun one of the timelines.
    #[must_use]
    pub fn has_fork(&self, nonce: u64) -> bool {
        self.timelines.windows(2).any(|pair| pair[0].id == child_id(pair[1].id, nonce))
    }

    /// Whether this history has all that the timeline `id` had at `revision`.
    ///
    /// Only a promotion proves that across a fork. A recovery of a split keyspace can lose writes below the revision of its sequencer.
    #[must_use]
    pub fn contains(&self, id: u64, revision: i64) -> bool {
        let Some(forks) = self.timelines.iter().position(|one| one.id == id) else { return false };
        self.timelines[..forks].iter().all(|fork| {
            fork.cause() == TimelineCause::ByPromotion && revision <= fork.parent_revision
        })
    }
}

fn child_id(parent: u64, nonce: u64) -> u64 {
    xxh3_64_with_seed(&parent.to_be_bytes(), nonce)
}

/// The id of the timeline that these rows of a write batch set, if they do.
pub(crate) fn written_id(rows: &[(Bytes, Option<Bytes>)]) -> Option<u64> {
    let (_, row) = rows.iter().find(|(key, _)| key == meta::LINEAGE)?;
    Some(Lineage::decode(row.clone()?).ok()?.current()?.id)
}

/// The cluster id in the responses of a keyspace (L3). The timeline 0, with which `default` begins, keeps the id of the nodes.
#[must_use]
pub fn client_cluster_id(cluster_id: u64, timeline: u64) -> u64 {
    cluster_id ^ timeline
}

/// The request to begin a timeline. It has all that depends on a clock or on chance, so each replica derives the same result.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Fork {
    /// Why the keyspace forks.
    #[prost(enumeration = "TimelineCause", tag = "1")]
    pub cause: i32,
    /// A random number.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// The wall-clock time, in milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// The id of the parent, if the state has no lineage. `None` if it is unknown.
    #[prost(fixed64, optional, tag = "4")]
    pub first_timeline: Option<u64>,
    /// A revision that clients may have seen, although the state lacks it.
    #[prost(int64, tag = "5")]
    pub known_revision: i64,
    /// A number that the operator wants to add to the revision, instead of using the clock. 0 keeps the revision and the history.
    #[prost(uint64, optional, tag = "6")]
    pub bump: Option<u64>,
    /// Whether the fork has no effect on the [copy of a source](crate::replay) (L5). Otherwise that becomes an ordinary keyspace.
    #[prost(bool, tag = "7")]
    pub spares_copy: bool,
    /// Whether the state is from a continuous backup. Its newest revision is then an empty one, and not that of the parent.
    #[prost(bool, tag = "8")]
    pub is_of_backup: bool,
}

impl Fork {
    /// A fork at this time that takes its revision from the clock. The `seed` must be random, but one process may use it repeatedly.
    #[must_use]
    pub fn new(cause: TimelineCause, time_ms: u64, seed: u64) -> Self {
        Self { cause: cause.into(), ..Self::default() }.at(time_ms, seed)
    }

    /// This fork, at another time and with another seed.
    #[must_use]
    pub fn at(self, time_ms: u64, seed: u64) -> Self {
        Self { time_ms, nonce: xxh3_64_with_seed(&time_ms.to_be_bytes(), seed), ..self }
    }

    /// The write batch. It needs no evaluation, so it has an effect at any position of the log, also in an entry that is forced.
    #[must_use]
    pub fn write_batch(&self) -> Bytes {
        WriteBatch::encode_fork(self)
    }

    fn clock_revision(&self) -> Option<i64> {
        let revision = self.time_ms.checked_sub(CLOCK_ORIGIN_MS)?.checked_mul(REVISIONS_PER_MS)?;
        i64::try_from(revision).ok().filter(|&revision| revision <= CLOCK_REVISION_MAX)
    }

    /// Whether the caller should wait for the clock before it forks a state at the revision `newest`. That takes at most 61 s.
    #[must_use]
    pub fn is_early(&self, newest: Revision) -> bool {
        let known = newest.0.max(self.known_revision);
        let is_near = |clock: i64| (-LAG_MAX..LEAD_MIN).contains(&clock.saturating_sub(known));
        self.bump.is_none() && self.clock_revision().is_some_and(is_near)
    }

    /// Returns a [bump](Fork::bump) for known revisions that the clock at `time_ms` does not reach soon, unless the fork has one. It leads to
    /// the revision of the clock plus whole eras. So a later fork of the same state begins higher, as with the clock alone, unless it needs
    /// an era less. With random bumps, it would begin lower every other time.
    #[must_use]
    pub fn bump_ahead_of_clock(&self, time_ms: u64) -> Option<u64> {
        let ahead = self.known_revision.checked_sub(Self { time_ms, ..*self }.clock_revision()?)?;
        (self.bump.is_none() && ahead > LAG_MAX).then(|| (ERA - ahead % ERA).unsigned_abs())
    }

    /// The timeline that begins after a state at the revision `newest` of the timeline `parent`.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn timeline(&self, parent: u64, newest: Revision) -> Timeline {
        let id = child_id(parent, self.nonce);
        let known = newest.0.max(self.known_revision);
        let of_clock = self.clock_revision().filter(|&clock| clock > known);
        // broken BumpsByConstant: let of_clock = Some(known + 1_000_000_000);
        let random = RANDOM_BUMPS.start + id % (RANDOM_BUMPS.end - RANDOM_BUMPS.start);
        let first_revision = match (self.bump, of_clock) {
            (Some(0), _) => newest.0,
            (Some(amount), _) => known.saturating_add_unsigned(amount),
            (None, Some(revision)) => revision,
            (None, None) => known.saturating_add_unsigned(random),
        };
        Timeline {
            id,
            parent_revision: newest.0 - i64::from(self.is_of_backup),
            first_revision,
            time_ms: self.time_ms,
            cause: self.cause,
            is_bump_random: self.bump.is_none() && of_clock.is_none(),
        }
    }

    /// Writes the rows of the new timeline, and returns its first revision. If that is above `newest`, the caller must compact there.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn write_rows(
        &self,
        draft: &mut Draft<'_>,
        newest: Revision,
    ) -> Result<Revision, Error> {
        let mut lineage = Lineage::read(draft)?;
        if let Some(id) = self.first_timeline {
            lineage = lineage.or_first(id);
        }
        let timeline = self.timeline(lineage.current().unwrap_or_default().id, newest);
        let revision = Revision(timeline.first_revision);
        assert!(revision >= newest, "L2: a fork never lowers the revision");
        if revision.0 >= mvcc::NUMBER_MAX {
            return Err(Error::Unsafe("the new revision would be too high".to_owned()));
        }
        let is_above_known = revision > newest && revision.0 > self.known_revision;
        assert!(is_above_known || self.bump == Some(0), "L2: a bump passes all known revisions");
        lineage.timelines.insert(0, timeline);
        lineage.write(draft);
        if revision > newest {
            for (key, row) in [restore::compacted_row(revision), floor::raised_row(revision)] {
                draft.set(key, Some(row));
            }
        }
        protected_revision::begin_gap(draft)?;
        // broken ForkKeepsTokenKey: return Ok(revision);
        auth::change_token_key(draft, self.nonce)?;
        Ok(revision)
    }

    /// Evaluates [`Request::Fork`](crate::Request::Fork).
    pub(crate) fn evaluate(&self, draft: &mut Draft<'_>) -> Executed {
        if draft.meta_get(crate::split::rows::LAYOUT)?.is_some() || self.spares_copy {
            return Err(Error::NotCapable);
        }
        // A restored snapshot has no lineage. Each restored member asks for a fork, and the first one counts.
        let lineage = Lineage::read(draft)?;
        let is_late = self.cause() == TimelineCause::ByRestore && lineage.current().is_some();
        if is_late || lineage.has_fork(self.nonce) {
            return Ok((Response::Stored, None));
        }
        self.write(draft)?;
        Ok((Response::Stored, Some(LeaseEvent::AllBegin)))
    }

    /// Forks the state of a draft that has changed no key.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn write(&self, draft: &mut Draft<'_>) -> Result<(), Error> {
        if draft.meta_get(meta::COPY)?.is_some() {
            let is_spared = self.spares_copy;
            // broken RecoveryPromotesCopy: let is_spared = false;
            if is_spared {
                return Ok(());
            }
            draft.set(meta::COPY.into(), None);
        }
        let newest = draft.base();
        let revision = self.write_rows(draft, newest)?;
        if revision > newest {
            draft.bump_to(revision);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use mvcc::engine::mem::MemEngine;

    use super::TimelineCause::{ByPromotion, ByRecovery};
    use super::*;
    use crate::{Config, Limits, Machine, Permissions};

    const NOW_MS: u64 = CLOCK_ORIGIN_MS + 365 * 86_400_000;
    const NOW: i64 = 3_153_600_000_000;

    /// The state with one row, after these forks.
    fn forked((key, row): restore::Row, forks: &[Fork]) -> View {
        let state = mvcc::State::open(Arc::new(MemEngine::new())).unwrap();
        let mut machine =
            Machine::open(state, Config { member_id: 1, limits: Limits::default(), seed: 1 });
        machine.apply_with(Duration::ZERO, 1, 1, &Bytes::new(), Some((key, Some(row)))).unwrap();
        for (index, fork) in (2..).zip(forks) {
            machine.apply(Duration::ZERO, index, 1, &fork.write_batch()).unwrap();
        }
        let stored = Lineage::of(&machine.view()).unwrap().current();
        assert_eq!(machine.timeline(), stored.map(|timeline| timeline.id));
        machine.view()
    }

    fn users() -> restore::Row {
        let token_key = vec![7; 32].into();
        let row = meta::AuthRow { enabled: true, revision: 1, token_key, ..Default::default() };
        (meta::AUTH.into(), row.encode_to_vec().into())
    }

    #[test]
    fn a_later_fork_begins_above_an_unknown_sibling() {
        for (time_ms, revision) in [(NOW_MS, NOW), (NOW_MS + 1000, NOW + 100_000)] {
            let view = forked(users(), &[Fork::new(ByRecovery, time_ms, 1)]);
            let floor = floor::token_floor(&view).unwrap();
            assert_eq!([view.revision(), view.compacted(), floor], [Revision(revision); 3]);
        }
    }

    #[test]
    fn a_fork_waits_only_for_a_clock_that_is_near() {
        let fork = Fork::new(ByRecovery, NOW_MS, 1);
        for (ahead_s, waits) in [(-1, false), (0, true), (60, true), (61, false)] {
            let known_revision = NOW + ahead_s * 100_000;
            assert_eq!(fork.is_early(Revision(known_revision)), waits);
            assert_eq!(Fork { known_revision, ..fork }.is_early(Revision(1)), waits);
        }
        assert!(!Fork { bump: Some(5), ..fork }.is_early(Revision(NOW)));
    }

    #[test]
    fn a_useless_clock_gives_a_random_bump() {
        for (time_ms, known) in [(0, 5), (2 * NOW_MS, 5), (u64::MAX, 5), (NOW_MS, 2 * NOW)] {
            let [one, other] = [1, 2]
                .map(|seed| Fork::new(ByRecovery, time_ms, seed).timeline(0, Revision(known)));
            assert!(one.is_bump_random && one.first_revision != other.first_revision);
            assert!(RANDOM_BUMPS.contains(&one.first_revision.abs_diff(known)));
        }
    }

    #[test]
    fn later_restores_of_revisions_ahead_of_the_clock_begin_higher() {
        for known_revision in [NOW + ERA / 2, 20 * NOW, 1 << 60] {
            let fork = Fork { known_revision, ..Fork::default() };
            let first = |minute: u64| {
                let bump = fork.bump_ahead_of_clock(NOW_MS + minute * 60_000);
                Fork { bump, ..fork.at(NOW_MS, minute) }.timeline(0, Revision(1)).first_revision
            };
            assert!((0..100).map(first).is_sorted_by(|one, later| one + 6_000_000 == *later));
            assert!((known_revision + 1..=known_revision + ERA).contains(&first(0)));
        }
        assert_eq!(
            Fork { known_revision: NOW, ..Fork::default() }.bump_ahead_of_clock(NOW_MS),
            None
        );
    }

    #[test]
    fn each_timeline_has_its_own_key_for_tokens() {
        let fork = |seed| [Fork { bump: Some(0), ..Fork::new(ByRecovery, NOW_MS, seed) }];
        let keys = [&[][..], &fork(1), &fork(2)].map(|forks| {
            let view = forked(users(), forks);
            assert_eq!(view.revision(), Revision(1));
            Permissions::default().token_key(&view).unwrap().unwrap()
        });
        assert_eq!(std::collections::BTreeSet::from(keys).len(), 3);
    }

    #[test]
    fn a_recovery_spares_a_copy_only_while_it_follows() {
        for spares_copy in [false, true] {
            let fork = Fork { spares_copy, ..Fork::new(ByRecovery, NOW_MS, 1) };
            let view = forked(crate::replay::copy_row(), &[fork]);
            assert_eq!(crate::replay::is_copy(&view), Ok(spares_copy));
            assert_eq!(view.revision() == Revision(1), spares_copy);
        }
    }

    #[test]
    fn a_history_contains_only_what_a_promotion_has_kept() {
        let after = |cause| {
            let fork = Fork { first_timeline: Some(7), ..Fork::new(cause, NOW_MS, 1) };
            Lineage::of(&forked(users(), &[fork])).unwrap()
        };
        assert!(after(ByPromotion).contains(7, 1));
        assert!(!after(ByPromotion).contains(7, 2) && !after(ByPromotion).contains(8, 1));
        assert!(!after(ByRecovery).contains(7, 1));
    }

    #[test]
    fn the_lineage_is_bounded() {
        let forks = [Fork::new(ByRecovery, u64::MAX, 1); 2 * TIMELINES_MAX];
        let lineage = Lineage::of(&forked(users(), &forks)).unwrap();
        assert_eq!(lineage.timelines().len(), TIMELINES_MAX);
        assert!(Lineage::is_valid_row(lineage.encode_to_vec().into()));
    }

    #[test]
    fn every_variant_is_caught() {
        let variants: [(_, fn()); 2] = [
            ("ForkKeepsTokenKey", each_timeline_has_its_own_key_for_tokens),
            ("RecoveryPromotesCopy", a_recovery_spares_a_copy_only_while_it_follows),
        ];
        let mut search = broken::Search::new("timelines");
        for (name, scenario) in variants {
            search.variant(name, None, [0], |_| {
                scenario();
                Ok(())
            });
        }
        search.end();
    }
}
