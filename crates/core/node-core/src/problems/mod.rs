//! Finds what is wrong with the ranges of a shard, and reports it to [`control`] or to the catalog.

mod sizes;

use std::collections::BTreeSet;
use std::time::Duration;

use catalog::{RangeChange, RangeStep, Refusal, SYSTEM_RANGE};
use control::{PROBLEMS_OF_KIND_MAX, Problem, ProblemKind};
use multiraft::RangeId;
use mvcc::engine::Engine;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};

pub(crate) use self::sizes::{Sizes, is_near_quota};
use super::range::table::state_error;
use super::shards::Notice;
use super::{Fatal, Shard};

/// For how long a refused deletion is a problem. A leader retries a refused expiry more often.
const REFUSED_DELETION_SHOWN: Duration = Duration::from_secs(30);

impl<E: Engine> Shard<E> {
    /// Checks the quota, the alarms and the clock of a keyspace, if `range` is its first range and this node leads it. Returns a report if
    /// the catalog has a different [`Refusal`]. As in etcd, the alarm `NOSPACE` remains after a compaction. A larger quota ends it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn observe_refusal(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<RangeChange>, keyspace::Error> {
        let clock_refusal = self.clock_refusal(now, range);
        let group = self.groups.get_mut(range).expect("the range is awake");
        if !group.serving || group.is_data_range() || range == SYSTEM_RANGE {
            return Ok(None);
        }
        let quota_bytes = group.machine.config().limits.quota_bytes.unwrap_or(0);
        let bytes = match quota_bytes {
            0 => 0,
            _ if group.is_sequencer() => {
                keyspace::split::Totals::of(&group.machine.view())?.size_bytes
            }
            _ => group.size_bytes_near(|bytes| is_near_quota(bytes, quota_bytes))?,
        };
        self.sizes.observe_keyspace(range, bytes, quota_bytes);
        let has_room = quota_bytes == 0 || bytes < quota_bytes;
        let refusal = if group.has_alarm(AlarmType::Corrupt)? {
            Refusal::Corrupt
        } else if let Some(refusal) = clock_refusal {
            refusal
        } else if group.has_alarm(AlarmType::Nospace)?
            // The clients of a copy write to its source, and the job reports that the copy stays behind.
            || (!has_room && !keyspace::replay::is_copy(&group.machine.view())?)
        {
            Refusal::OverQuota
        } else {
            Refusal::None
        };
        // broken KeepsRefusalForEver: let refusal = if refusal == Refusal::None { group.refusal } else { refusal };
        let ends_alarm = group.ends_space_alarm && has_room;
        if refusal == group.refusal && !ends_alarm {
            return Ok(None);
        }
        // The report may be lost, so the range stays awake until the catalog has it.
        group.used_at = now;
        if ends_alarm {
            for AlarmMember { member_id, alarm } in group.alarms(AlarmType::Nospace)? {
                let action = AlarmAction::Deactivate.into();
                self.ask(
                    now,
                    range,
                    keyspace::Request::Alarm(AlarmRequest { action, member_id, alarm }),
                );
            }
        }
        let step = Some(RangeStep::Refuses(refusal.into()));
        Ok(Some(RangeChange { range: range.0, generation: 0, step }))
    }

    fn refused_deletions(&self, now: Duration) -> Vec<Problem> {
        let mut names = BTreeSet::new();
        for (_, group) in self.groups.iter_after(None) {
            let refused_at = group.machine.deletion_refused_at();
            if refused_at.is_some_and(|at| now < at + REFUSED_DELETION_SHOWN) {
                names.insert(&group.keyspace);
            }
        }
        let problem = |name: &String| {
            let text = format!(
                "the disks have no free space for a large deletion in keyspace {name}. If a lease causes it, that lease expires late"
            );
            let remedy = format!(
                "run `quorate keyspace compact {name}`, and let its users delete keys in parts; or enlarge the disks. See \"The disk is \
                 full\" in docs/guides/runbooks.md"
            );
            Problem::new(ProblemKind::RefusedDeletion, name, text, remedy).of([name])
        };
        names.into_iter().take(PROBLEMS_OF_KIND_MAX).map(problem).collect()
    }

    pub(super) fn report_problems(&mut self, now: Duration) -> Result<(), Fatal> {
        self.sizes.retain(|range| self.shared.store.replica(range).is_some());
        let catalog = self.catalog();
        let leads = |range| self.ranges.led.contains(&range);
        let limits = &self.shared.config.machine.limits;
        let mut found = self.sizes.quota_problems(&catalog, limits, leads).map_err(state_error)?;
        found.extend(self.sizes.large_range_problems(&catalog, leads).map_err(state_error)?);
        found.extend(self.refused_deletions(now));
        found.extend(self.saturation_problem()?);
        found.extend(self.backpressure_problem());
        found.extend(self.stalled_ranges(now)?);
        found.extend(self.moves.stalled.iter().cloned());
        found.extend(self.stuck_splits_and_merges(now)?);
        found.extend(self.backup_problems(now));

        // The descriptors show this for all other ranges.
        if self.shared.checks.unclear().any(|range| range == SYSTEM_RANGE) {
            found.push(Problem::corruption(catalog::SYSTEM_KEYSPACE));
        }
        self.notify(now, Notice::Problems(found));
        Ok(())
    }
}
