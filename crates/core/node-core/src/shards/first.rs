//! What only the first shard does: it passes facts to [control](control::Control), executes its commands, and informs the other shards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use catalog::{Catalog as _, SYSTEM_RANGE};
use control::{Command, Contact, Control, FullDisk, Leadership, NodeView};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use raft::LogIndex;

use super::siblings::Versions;
use super::{Body, Bulletin, CatalogCopy, Common, Notice, Report};
use crate::boot::partitions_of;
use crate::cluster::lifecycle::CatalogChanges;
use crate::peers::frames;
use crate::range::table::state_error;
use crate::range::{Group, ShardState};
use crate::{Fatal, Lane, MemberStatus, NodeInput, Shard, ShardId, Task, TaskKind, addresses};

/// The maximum time that a removed member waits for responses of the leader. The leader keeps the connection for longer (`FAREWELL`).
const REMOVED_WAIT: Duration = Duration::from_secs(1);

impl<E: Engine> ShardState<E> {
    /// Lets control judge the nodes by what this shard has heard of them.
    pub(crate) fn observe_nodes(&mut self, now: Duration) {
        let contact = |peer| if self.store.is_gone(peer) { Contact::Gone } else { Contact::Alive };
        let contacts = self.contacts.connected().map(|(peer, _)| (peer, contact(peer))).collect();
        self.node.control_mut().observe_nodes(now, &contacts);
    }
}

/// What the first shard knows about the whole node. These methods panic in any other shard.
impl<E: Engine> Shard<E> {
    /// The decisions of the node apart from its ranges.
    #[must_use]
    pub fn control(&self) -> &Control {
        self.shared.node.control()
    }

    /// The range that etcd's status and metrics describe: the first one of `default`, or without its replica the system range.
    #[must_use]
    pub fn shown_range(&self) -> RangeId {
        self.lifecycle
            .default_range
            .filter(|&range| self.groups.contains(range))
            .unwrap_or(SYSTEM_RANGE)
    }

    /// The status of this node. Leader, term and indexes are those of [`Shard::shown_range`].
    #[must_use]
    pub fn status(&self) -> MemberStatus {
        let shown = &self.groups[self.shown_range()];
        let raft = self.raft_of(shown.range);
        let nodes = &self.shared.node.nodes;
        MemberStatus {
            leader: shown.leader,
            term: shown.term,
            committed: raft.committed(),
            last: raft.last().index,
            applied: LogIndex(shown.machine.applied().index),
            // A node that the catalog lacks is joining or leaving. Its clients must get errors that they retry.
            is_learner: nodes.get(self.shared.config.node).is_some_and(|own| own.is_learner),
            serving: shown.serving,
            full_disk: self.full_disk(shown),
            smallest_disk_bytes: nodes.smallest_disk_bytes,
            turns_clients_away: self.turns_clients_away(shown),
            has_hung_disk: nodes.has_hung_disk,
            is_catching_up: !self.catch_up.is_over() || self.shared.others.is_catching_up,
            catalog_lost_at: self.control().catalog_lost_at(),
            leader_changes: shown.leader_changes,
            proposals_in_flight: shown.routes.in_flight(),
            ranges_awake: self.groups.len() + self.shared.others.ranges_awake,
            late_heartbeats: self.shared.store.late_heartbeats(),
            counts: self.siblings.add_counts(self.counts()),
        }
    }

    /// Why this member refuses writes, if it does. A follower with a full disk would refuse them as leader.
    fn full_disk(&self, shown: &Group<E>) -> Option<FullDisk> {
        let lacks_quorum = || shown.serving && self.shared.lacks_quorum(shown.range, None);
        self.shared.node.space.full_disk().or_else(|| lacks_quorum().then_some(FullDisk::Peers))
    }

    /// Whether clients should use other members, because this one cannot follow its leader.
    fn turns_clients_away(&self, shown: &Group<E>) -> bool {
        let is_led = shown.leader.is_some_and(|leader| leader != self.shared.config.node);
        let waits_for_state =
            self.shared.node.space.state_refuses() && self.shared.ignores_some_entries(shown.range);
        is_led && (self.marks.log_refuses || waits_for_state)
    }

    /// The members whose disks are full, as far as this member knows.
    #[must_use]
    pub fn full_disks(&self) -> Vec<NodeId> {
        let view = &*self.shared.node;
        let mut full = Vec::from_iter(view.marks.is_disk_full.then_some(self.shared.config.node));
        full.extend(view.space.full_peers().iter().filter(|&&peer| view.nodes.get(peer).is_some()));
        full
    }
}

/// Control.
impl<E: Engine> Shard<E> {
    pub(crate) fn step_node(&mut self, now: Duration, input: NodeInput) -> Result<(), Fatal> {
        let control = self.shared.node.control_mut();
        match input {
            NodeInput::Publish(description) => {
                control.publish(now, *description).map_err(state_error)?
            }
            NodeInput::Objected { why, member, witness } => {
                control.objected(now, member, witness, why)
            }
            NodeInput::WallTime(unix_time, error) => control.set_wall_time(now, unix_time, error),
            NodeInput::StateBytes(bytes) => control.set_state_bytes(bytes),
            NodeInput::LogFull(refuses) => control.set_log_refuses(refuses),
            NodeInput::Problems(kind, found) => control.set_problems(kind, found),
            NodeInput::DiskSpace(found) => {
                control.measured(found);
                self.shared.output.shrink_log = self.shared.is_disk_full();
            }
            NodeInput::Recover(token, lost) => self.recover_catalog(now, token, &lost)?,
            NodeInput::LoadBegins(job, token) => self.hand_out_loader(now, job, token)?,
            NodeInput::LoadEnded(range, result) => self.load_ended(range, result),
            NodeInput::StateMoved => self.engine_was_written(),
            NodeInput::RolledBack => return Err(Fatal::RolledBack),
            NodeInput::Removed => self.removed(now),
        }
        self.follow_view(now)
    }

    /// Control, with the current leadership of the catalog.
    pub(crate) fn informed_control(&mut self, now: Duration) -> &mut Control {
        let system = &self.groups[SYSTEM_RANGE];
        let leadership = Leadership {
            leader: system.leader,
            is_serving: system.serving,
            may_propose: system.may_propose(),
        };
        let control = self.shared.node.control_mut();
        control.set_leadership(now, leadership);
        control
    }

    /// Executes the commands of control.
    pub(crate) fn run_control(&mut self, now: Duration) -> Result<(), Fatal> {
        for command in self.informed_control(now).take_commands(now).map_err(state_error)? {
            match command {
                Command::Ask(request) => self.ask(now, SYSTEM_RANGE, request),
                Command::Run(work) => {
                    self.shared.output.tasks.push(Task::once(TaskKind::Plan, move || {
                        let finished = work();
                        Box::new(|shard, now| {
                            shard.informed_control(now).finish(now, finished).map_err(state_error)
                        })
                    }))
                }
                Command::HandOverCatalog => self
                    .turn(SYSTEM_RANGE)
                    .expect("the system range is awake")
                    .hand_over_to_serving_node(now),
                Command::Probe(peer) => {
                    let probe =
                        frames::probe(self.process(), peer, self.shared.node.links.report());
                    self.shared.output.send.push(probe);
                }
                Command::SendLoads(leader, mut loads) => {
                    self.shared
                        .frames
                        .head(leader, Lane::First, 32 * loads.len())
                        .loads
                        .append(&mut loads);
                }
                Command::ReadSource { job, keyspace, range } => {
                    self.tell(
                        now,
                        self.shared.config.settings.shards.of(keyspace),
                        Body::ReadSource { job, range },
                    )?;
                }
                Command::Load(permit, source) => self.start_load(now, *permit, source)?,
                Command::ShowNodes => {
                    self.shared.output.nodes = Some(self.shared.node.nodes.all.clone())
                }
            }
        }
        self.follow_view(now)
    }

    /// Adds what concerns the whole node to the output.
    pub(crate) fn report_node(&mut self, now: Duration) {
        let ShardState { store, node, output, forwarder, .. } = &mut self.shared;
        let system = store.replica(SYSTEM_RANGE).expect("the first shard has the catalog");
        output.quorum = node.control_mut().observe_quorum(now, system.raft().membership());
        output.problems = node.control_mut().take_changed_problems();
        let have_all_responses =
            || forwarder.is_idle() && self.siblings.progress().all(|one| one.may_end);
        output.removed =
            self.removed_until.is_some_and(|until| until <= now || have_all_responses());
    }

    /// Reads the records of the nodes, and reports them to the driver and the store.
    pub(crate) fn follow_nodes(&mut self, now: Duration) -> Result<(), Fatal> {
        let catalog = self.catalog();
        let peers = addresses(&catalog).map_err(state_error)?;
        let own = self.shared.config.node;
        let others: Vec<_> =
            peers.iter().map(|peer| NodeId(peer.node)).filter(|&node| node != own).collect();
        self.shared.node.control_mut().read_nodes(now, &others).map_err(state_error)?;
        self.shared.store.set_peers(now, others.into_iter().collect());
        if !peers.is_empty() {
            self.shared.output.peers = Some(peers);
        }
        if catalog.node_record(own.0).map_err(state_error)?.is_some_and(|own| own.is_removed) {
            self.removed(now);
        }
        self.shared.observe_nodes(now);
        Ok(())
    }

    /// This member has applied its removal from the cluster, or a peer has reported it.
    fn removed(&mut self, now: Duration) {
        self.removed_until.get_or_insert(now + REMOVED_WAIT);
        self.shared.node.control_mut().set_removed();
        self.answer_without_applying();
    }

    /// Judges the nodes. Without heartbeats, the peers also need a frame, because the other shards tell them nothing about this node.
    pub(crate) fn watch_nodes(&mut self, now: Duration) {
        self.shared.observe_nodes(now);
        let ShardState { node, frames, config, .. } = &mut self.shared;
        if !node.nodes.send_heartbeats {
            for peer in node.nodes.all.iter().filter(|peer| peer.id != config.node.0) {
                frames.head(NodeId(peer.id), Lane::First, 0);
            }
        }
    }

    /// Tells control what all shards refuse for lack of space.
    pub(crate) fn collect_refusals(&mut self, now: Duration) -> Result<(), Fatal> {
        let mut state_refuses = self.backlog.lacks_space;
        let mut keyspaces = self.growth.refused().to_vec();
        for progress in self.siblings.progress() {
            state_refuses |= progress.state_refuses;
            keyspaces.extend(&progress.refused_keyspaces);
        }
        self.shared.node.control_mut().set_refusals(state_refuses, keyspaces);
        self.follow_view(now)
    }
}

/// The other shards.
impl<E: Engine> Shard<E> {
    /// Passes changes of the catalog to control and to the other shards. Only the ranges of this shard remain in `changes`.
    pub(crate) fn distribute(
        &mut self,
        now: Duration,
        catalog: &View,
        changes: &mut CatalogChanges,
    ) -> Result<(), Fatal> {
        let reader = self.machine().state().reader();
        let control = self.shared.node.control_mut();
        control.follow_catalog(now, reader, changes.jobs()).map_err(state_error)?;
        if changes.events {
            control.log_events(now).map_err(state_error)?;
        }
        if (changes.nodes || changes.is_replaced) && self.has_begun {
            self.follow_nodes(now)?;
        }
        if changes.nodes && !changes.is_replaced {
            // The log stores a commit index only with later entries, and the catalog has few. After a restart without a
            // quorum, this node must still know which members exist and have served.
            self.write_soon(SYSTEM_RANGE);
        }
        for &id in &changes.keyspaces {
            if let Some(keyspace) = catalog.keyspace(id).map_err(state_error)? {
                changes.ranges.extend(keyspace.ranges().chain(keyspace.resizes.reserved()));
                // DNS also answers after such a restart, so the node must still know whether the keyspace is published.
                if keyspace.settings.publish_dns.is_some() && !changes.is_replaced {
                    self.write_soon(SYSTEM_RANGE);
                }
            }
        }
        for &range in &changes.ranges {
            if let Some(found) = catalog.descriptor(range).map_err(state_error)?
                && found.recovery.is_some()
            {
                changes.recovering.extend(found.root());
            }
        }
        if self.siblings.is_empty() {
            return Ok(());
        }
        for handover in self.siblings.handovers() {
            handover.changes.merge(changes.without_ranges());
        }
        if changes.is_replaced {
            changes.ranges.extend(self.siblings.assigned());
            changes.ranges.extend(
                catalog.all_placed().map_err(state_error)?.iter().map(|placed| placed.range.id()),
            );
        }
        changes.ranges = self.hand_over(catalog, std::mem::take(&mut changes.ranges))?;
        Ok(())
    }

    /// Gives changed ranges to their shards, with what the disks have of them. Returns those of this shard.
    fn hand_over(
        &mut self,
        catalog: &View,
        changed: BTreeSet<RangeId>,
    ) -> Result<BTreeSet<RangeId>, Fatal> {
        let mut own = BTreeSet::new();
        for range in changed {
            let descriptor = catalog.descriptor(range).map_err(state_error)?;
            let handover = match descriptor
                .map(|found| self.shared.config.settings.shards.of_descriptor(&found))
            {
                Some(ShardId::FIRST) => None,
                Some(owner) => Some(self.siblings.assign(range, owner)),
                None => self.siblings.unassign(range),
            };
            let Some(handover) = handover else {
                own.insert(range);
                continue;
            };
            handover.changes.ranges.insert(range);
            handover.recovered.extend(self.lifecycle.recovered.remove_entry(&range));
            for partition in partitions_of(range) {
                handover.partitions.extend(self.ranges.partitions.take(&partition));
            }
        }
        Ok(own)
    }

    /// Lets all shards get a bulletin, and gives up the leaderships of the node while one of them is stuck.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn watch_shards(&mut self, now: Duration) -> Result<(), Fatal> {
        let raft::Config { heartbeat_interval, election_timeout, .. } = self.shared.config.replica;
        let beats = election_timeout.as_nanos() / heartbeat_interval.as_nanos();
        let stuck = self.siblings.beat(now, u32::try_from(beats).unwrap_or(u32::MAX));
        let are_all_working = stuck.is_empty();
        // broken StuckShardKeepsLeaders: let are_all_working = true;
        self.shared.store.set_asks_for_support(are_all_working);
        for &shard in stuck.keys() {
            for (to, slot) in self.arbiter.revoke(ShardId(shard)) {
                self.tell(now, to, Body::Granted(slot))?;
            }
        }
        self.shared.node.control_mut().set_stuck_shards(stuck);
        self.follow_siblings();
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn due_bulletins(&mut self, now: Duration) -> Vec<(ShardId, Bulletin)> {
        let versions = Versions {
            marks: self.shared.node.marks,
            support: self.shared.store.support_version(),
            catalog_applied: self.machine().applied().index,
            catalog_durable: self.catalog_durable(),
        };
        let own = self.report(now);
        let due = self.siblings.due(versions, &own, self.shared.config.memtable_tolerance_bytes());
        if due.is_empty() {
            return Vec::new();
        }
        let durable = versions.catalog_durable;
        // broken ShardActsBeforeCheckpoint: let durable = versions.catalog_applied;
        let common = Common {
            node: Arc::new(NodeView::clone(&self.shared.node)),
            catalog: CatalogCopy {
                view: self.catalog(),
                durable,
                snapshot: self.backlog.tasks_done(),
                loading: self.control().loading().clone(),
            },
            support: self.shared.store.support_view(),
            heard: self.shared.contacts.last_heard().collect(),
        };
        due.into_iter().map(|to| (to, self.siblings.bulletin(to, &own, common.clone()))).collect()
    }

    pub(crate) fn follow_report(
        &mut self,
        now: Duration,
        from: ShardId,
        report: Report,
        bulletins: usize,
    ) -> Result<(), Fatal> {
        self.lifecycle.needs_durable =
            self.lifecycle.needs_durable.max(report.progress.needs_durable);
        self.siblings.reported(from, report, bulletins);
        self.follow_siblings();
        self.collect_refusals(now)
    }

    fn follow_siblings(&mut self) {
        let deleted = self.siblings.deleted_without(ShardId::FIRST, self.shared.deleted_keyspaces);
        self.follow_others(self.siblings.usage_without(ShardId::FIRST), deleted);
    }

    pub(super) fn receive_notice(&mut self, now: Duration, from: ShardId, notice: Notice) {
        match notice {
            Notice::Ask(request) => self.ask(now, SYSTEM_RANGE, *request),
            Notice::Problems(found) => {
                self.shared.node.control_mut().set_range_problems(from.0, found)
            }
            Notice::Partners(partners) => {
                let distant = self.shared.node.control_mut().choose_distant(now, partners);
                self.shared.store.set_distant_peers(now, distant);
            }
            Notice::Backups(report) => self.send_backup_report(report),
            Notice::Loads(loads) => self.shared.node.control_mut().loads_measured(now, loads),
        }
    }
}
