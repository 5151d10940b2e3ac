//! One list of what is wrong. It feeds `quorate status`, `quorate top`, the metrics, the log and the events.
//!
//! Each node keeps its own list, from its copy of the catalog and from what it observes. So the list needs no quorum.
//! `cluster` finds the problems that all nodes see, `sizes` those of the ranges that this node leads, and this module those of the
//! node itself.

mod cluster;
mod list;
mod sizes;

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{
    Catalog as _, EventReport, KeyspaceId, RangeChange, RangeStep, Refusal, SYSTEM_RANGE,
};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use placement::{Disk, Node};
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};

use self::list::ProblemList;
pub use self::list::{Problem, ProblemKind};
pub(in crate::core) use self::sizes::is_near_quota;
use crate::core::range::table::state_error;
use crate::core::{Core, Fatal, Task, TaskKind};

/// After reading all descriptors, a node pauses this many times as long as that took.
const PAUSE_PER_SEARCH: u32 = 20;

/// A broken link is a problem after this many election timeouts. While a node dies, its links seem broken for a moment.
const BROKEN_AFTER_TIMEOUTS: u32 = 2;

/// The number of seconds after which an event is too old for the log. A node that catches up applies many of them.
const LOGGED_WITHIN_S: u64 = 60;

/// A refused member connects twice a second. Its problem ends if it has not done so for this time.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(10);

/// The problems, and when to search for them.
#[derive(Default)]
pub(in crate::core) struct Problems {
    pub(in crate::core) list: ProblemList,
    /// Whether the catalog or a node has changed since the last search began.
    pub(in crate::core) is_outdated: bool,
    /// When the next search may begin.
    search_from: Duration,
    is_searching: bool,
    pub(in crate::core) sizes: sizes::Sizes,
    /// The keyspaces with the alarm `CORRUPT`, according to the last search.
    corrupt: Vec<Problem>,
    /// The id of the last event of the catalog that this node has seen.
    logged: u64,
    /// The members that have lost their data: a node that has refused each, and when it has last done so.
    lost_data: BTreeMap<NodeId, (NodeId, Duration)>,
}

impl Problems {
    pub(in crate::core) fn data_is_lost(&mut self, now: Duration, member: NodeId, witness: NodeId) {
        self.lost_data.insert(member, (witness, now));
    }
}

impl<E: Engine> Core<E> {
    /// The problems that this node knows, the most urgent first.
    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.problems.list.all()
    }

    /// Checks the quota and the alarms of a keyspace, if this node leads `range`, and that is its first range. Returns a report for the
    /// catalog if that has another [`Refusal`]. As in etcd, the alarm `NOSPACE` remains after a compaction. A larger quota ends it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn observe_refusal(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<Option<RangeChange>, etcd::Error> {
        let group = self.groups.get_mut(range).expect("the range is awake");
        if !group.serving || group.is_data_range() || range == SYSTEM_RANGE {
            return Ok(None);
        }
        let quota_bytes = group.machine.config().limits.quota_bytes.unwrap_or(0);
        let bytes = match quota_bytes {
            0 => 0,
            _ if group.is_root() => etcd::split::Totals::of(&group.machine.view())?.size_bytes,
            _ => group.size_bytes_near(|bytes| is_near_quota(bytes, quota_bytes))?,
        };
        self.problems.sizes.observe_keyspace(range, bytes, quota_bytes);
        let has_room = quota_bytes == 0 || bytes < quota_bytes;
        let refusal = if group.has_alarm(AlarmType::Corrupt)? {
            Refusal::Corrupt
        } else if group.has_alarm(AlarmType::Nospace)? || !has_room {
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
                    etcd::Request::Alarm(AlarmRequest { action, member_id, alarm }),
                );
            }
        }
        let step = Some(RangeStep::Refuses(refusal.into()));
        Ok(Some(RangeChange { range: range.0, generation: 0, step }))
    }

    /// A report for the catalog, if this node leads a keyspace whose revision has grown by [`catalog::REVISION_REPORT_STEP`].
    pub(super) fn revision_report(&mut self, now: Duration, range: RangeId) -> Option<RangeChange> {
        let group = self.groups.get_mut(range)?;
        let revision = group.machine.state().revision().0.cast_unsigned();
        let is_due =
            revision.saturating_sub(group.reported_revision) >= catalog::REVISION_REPORT_STEP;
        if !is_due || !group.serving || group.is_data_range() || range == SYSTEM_RANGE {
            return None;
        }
        group.used_at = now;
        Some(RangeChange {
            range: range.0,
            generation: 0,
            step: Some(RangeStep::Reached(revision)),
        })
    }

    pub(super) fn set_problems(&mut self, kind: ProblemKind, found: Vec<Problem>) {
        self.problems.list.set(self.shared.unix_time_s, kind, found);
    }

    /// Updates the list, and reports its changes to the catalog. The core calls this regularly.
    pub(super) fn find_problems(&mut self, now: Duration) -> Result<(), Fatal> {
        self.problems.lost_data.retain(|_, &mut (_, at)| now < at + REFUSAL_LIFETIME);
        self.problems.sizes.retain(|range| self.shared.store.replica(range).is_some());
        let Some(own) = self.shared.nodes.get(self.shared.config.node) else { return Ok(()) };
        let observer = own.label();
        let catalog = self.machine().view();
        let leads = |range| self.ranges.led.contains(&range);
        let limits = &self.shared.config.machine.limits;
        let quotas = self.problems.sizes.quota_problems(&catalog, limits, leads);
        let large_ranges = self.problems.sizes.large_range_problems(&catalog, leads);
        let found = [
            (ProblemKind::LostData, self.lost_data_problems()),
            (ProblemKind::FullDisk, self.full_disk_problem(own).into_iter().collect()),
            (ProblemKind::SlowDisk, self.slow_disk_problem(own).into_iter().collect()),
            (ProblemKind::BrokenLink, self.link_problems(now, own)),
            (ProblemKind::Corruption, self.corruption_problems()),
            (ProblemKind::StalledRange, self.stalled_ranges(now)?),
            (ProblemKind::Quota, quotas.map_err(state_error)?),
            (ProblemKind::LargeRange, large_ranges.map_err(state_error)?),
            (
                ProblemKind::StuckMove,
                [self.cancel_stalled_moves(now)?, self.stuck_resizes(now)?].concat(),
            ),
            (ProblemKind::Paused, self.pause_problem().into_iter().collect()),
        ];
        found.into_iter().for_each(|(kind, found)| self.set_problems(kind, found));
        self.search_descriptors(now);
        if let Some(leader) = self.system_group().leader {
            let mut events = self.problems.list.take_events(leader == self.shared.config.node);
            events.iter_mut().for_each(|event| event.observer.clone_from(&observer));
            if !events.is_empty() {
                self.ask(now, SYSTEM_RANGE, EventReport { events });
            }
        }
        Ok(())
    }

    fn search_descriptors(&mut self, now: Duration) {
        let Problems { is_outdated, is_searching, search_from, .. } = &mut self.problems;
        if *is_searching || now < *search_from || !std::mem::take(is_outdated) {
            return;
        }
        *is_searching = true;
        let (catalog, nodes) = (self.machine().view(), self.shared.nodes.all.clone());
        self.shared.output.tasks.push(Task::once(TaskKind::Plan, move || {
            let found = cluster::find(&catalog, nodes);
            Box::new(move |core, ended| {
                let pause = PAUSE_PER_SEARCH * ended.saturating_sub(now);
                let longest = core.shared.config.request_timeout;
                (core.problems.is_searching, core.problems.search_from) =
                    (false, ended + pause.min(longest));
                let mut found = found.map_err(state_error)?;
                for kind in cluster::KINDS {
                    let mut of_kind = found.extract_if(.., |one| one.kind == kind).collect();
                    if kind == ProblemKind::Corruption {
                        core.problems.corrupt = of_kind;
                        of_kind = core.corruption_problems();
                    }
                    core.set_problems(kind, of_kind);
                }
                Ok(())
            })
        }));
    }

    fn lost_data_problems(&self) -> Vec<Problem> {
        let problem = |(&member, &(witness, _)): (&NodeId, &(NodeId, Duration))| {
            let [member, witness] =
                [member, witness].map(|id| self.shared.nodes.get(id).map(Node::label));
            let (member, witness) = (member?, witness?);
            let text = format!(
                "node {member} has lost its data, and has started again. Node {witness} runs, and refuses it"
            );
            let remedy = format!(
                "do not replace {witness}, which may have the only copy. See \"Members have lost their data\" in docs/guides/runbooks.md"
            );
            Some(Problem::new(ProblemKind::LostData, &member, text, remedy))
        };
        self.problems.lost_data.iter().filter_map(problem).collect()
    }

    fn full_disk_problem(&self, own: &Node) -> Option<Problem> {
        let what = match own.disk {
            Disk::Full => "full: it refuses writes that add data".to_owned(),
            _ if !own.refused_keyspaces.is_empty() => {
                let catalog = self.machine().view();
                let mut refused = catalog::Sample::default();
                for &id in &own.refused_keyspaces {
                    refused.add(&catalog.keyspace(KeyspaceId(id)).ok()?.unwrap_or_default().name);
                }
                format!("almost full: it keeps the rest for others than {refused}, which grew most")
            }
            Disk::AlmostFull => "almost full".to_owned(),
            Disk::Ample | Disk::Scarce => return None,
        };
        let text = format!("the disk of node {} is {what}", own.label());
        let remedy = "enlarge the disk or add a node; or free space with `quorate compact` and `quorate defrag`";
        Some(Problem::new(ProblemKind::FullDisk, &own.label(), text, remedy))
    }

    fn slow_disk_problem(&self, own: &Node) -> Option<Problem> {
        self.shared.nodes.own.has_slow_disk.then(|| {
            let name = own.label();
            let remedy =
                format!("check the disk and its other users, or run `quorate node replace {name}`");
            let text = format!("the disk of node {name} is slow");
            Problem::new(ProblemKind::SlowDisk, &name, text, remedy)
        })
    }

    fn link_problems(&self, now: Duration, own: &Node) -> Vec<Problem> {
        let patience = BROKEN_AFTER_TIMEOUTS * self.shared.config.replica.election_timeout;
        let relays = self.shared.links.relays().iter();
        let peers =
            relays.filter(|(_, relay)| now >= relay.since + patience).map(|(&peer, _)| peer);
        let problem = |peer: NodeId| {
            // A node that has just joined reports that it hears all others, even dead ones. It is no relay to those.
            let peer = self.shared.nodes.get(peer).filter(|peer| peer.is_up())?;
            let mut names = [own.label(), peer.label()];
            names.sort_unstable();
            let names = names.join(" and ");
            let text =
                format!("the link between {names} is broken: another node relays their messages");
            let remedy = "check routes, firewalls and certificates for the peer URLs in `quorate member list`";
            Some(Problem::new(ProblemKind::BrokenLink, &names, text, remedy))
        };
        peers.filter_map(problem).collect()
    }

    /// The catalog has no descriptor, but every node has a replica of it.
    fn corruption_problems(&self) -> Vec<Problem> {
        let is_unclear = self.shared.checks.unclear().any(|range| range == SYSTEM_RANGE);
        let own = is_unclear.then(|| cluster::corruption(catalog::SYSTEM_KEYSPACE));
        own.into_iter().chain(self.problems.corrupt.iter().cloned()).collect()
    }

    fn pause_problem(&self) -> Option<Problem> {
        self.shared.nodes.settings.is_paused.then(|| {
            let text = "placement is paused: lost replicas are not replaced".to_owned();
            Problem::new(ProblemKind::Paused, "", text, "run `quorate placement resume`")
        })
    }

    /// Writes the new changes of the catalog to the log. Each node logs its problems itself.
    pub(super) fn log_events(&mut self) -> Result<(), Fatal> {
        let now_s = self.shared.unix_time_s;
        for event in self
            .machine()
            .view()
            .recent_events(self.problems.logged, usize::MAX)
            .map_err(state_error)?
        {
            self.problems.logged = event.id;
            if event.observer.is_empty() && now_s.abs_diff(event.time_s) < LOGGED_WITHIN_S {
                tracing::info!(kind = event.kind, event = event.text, "the cluster has changed");
            }
        }
        Ok(())
    }
}
