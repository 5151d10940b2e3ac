//! What only the first shard does: it passes facts to [control](control::Control), executes its commands, and informs the other shards.
//!
//! In any other shard, a regular duty of this module does nothing, and an input for it is [`Fatal::WrongShard`].

use std::sync::Arc;
use std::time::Duration;

use catalog::{Catalog as _, SYSTEM_RANGE};
use control::{Command, Contact, Control};
use multiraft::NodeId;
use mvcc::View;
use mvcc::engine::Engine;

use super::siblings::Versions;
use super::{Body, CatalogCopy, Common, NodeStateUpdate, Notice, Report};
use crate::boot::partitions_of;
use crate::cluster::lifecycle::CatalogChanges;
use crate::peers::frames;
use crate::range::ShardState;
use crate::range::table::state_error;
use crate::{Fatal, Lane, NodeInput, Shard, ShardId, Task, TaskKind, addresses};

impl<E: Engine> ShardState<E> {
    /// Lets control judge the nodes by what this shard has heard of them.
    pub(crate) fn observe_nodes(&mut self, now: Duration) {
        let Some(first) = self.node.first_mut() else { return };
        let contact = |peer| if self.store.is_gone(peer) { Contact::Gone } else { Contact::Alive };
        let contacts = self.contacts.connected().map(|(peer, _)| (peer, contact(peer))).collect();
        first.control.observe_nodes(now, &contacts);
    }
}

/// Control.
impl<E: Engine> Shard<E> {
    pub(crate) fn step_node(&mut self, now: Duration, input: NodeInput) -> Result<(), Fatal> {
        let first = self.shared.node.first_mut().ok_or(Fatal::WrongShard)?;
        let control = &mut first.control;
        match input {
            NodeInput::Publish(description) => {
                let options = self.shared.config.leader_options();
                control.publish(now, *description, options).map_err(state_error)?
            }
            NodeInput::VersionStored(is_durable) => {
                control.version_stored(now, is_durable).map_err(state_error)?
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
            NodeInput::Removed => {
                first.set_removed(now);
                self.answer_without_applying();
            }
        }
        self.handle_view(now)
    }

    /// Control, with the current leadership of the catalog.
    pub(crate) fn informed_control(&mut self, now: Duration) -> Option<&mut Control> {
        Some(self.shared.node.first_mut()?.informed_control(now, &self.groups))
    }

    /// See [`Timer::ReconcileJobs`](crate::timers::Timer::ReconcileJobs).
    pub(crate) fn reconcile_jobs(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(first) = self.shared.node.first_mut() else { return Ok(()) };
        let control = first.informed_control(now, &self.groups);
        control.reconcile_jobs(now).map_err(state_error)?;
        control.reconcile_relocation(&self.shared.config.relocation).map_err(state_error)?;
        self.copy_administrators(now)
    }

    /// Executes the commands of control.
    pub(crate) fn run_control(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(control) = self.informed_control(now) else { return Ok(()) };
        for command in control.take_commands(now).map_err(state_error)? {
            match command {
                Command::Ask(request) => self.ask(now, SYSTEM_RANGE, request),
                Command::Run(work) => {
                    self.shared.output.tasks.push(Task::once(TaskKind::Plan, move || {
                        let finished = work();
                        Box::new(|shard, now| {
                            let control = shard.informed_control(now).ok_or(Fatal::WrongShard)?;
                            control.finish(now, finished).map_err(state_error)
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
                Command::StoreVersion(version) => self.shared.output.store_version = Some(version),
                Command::ShowNodes => {
                    self.shared.output.nodes = Some(self.shared.node.nodes.all.clone())
                }
            }
        }
        self.handle_view(now)
    }

    /// Adds what concerns the whole node to the output.
    pub(crate) fn report_node(&mut self, now: Duration) {
        let ShardState { store, node, output, forwarder, .. } = &mut self.shared;
        let Some(first) = node.first_mut() else { return };
        let system = store.replica(SYSTEM_RANGE).expect("the first shard has the catalog");
        output.quorum = first.control.observe_quorum(now, system.raft().membership());
        output.problems = first.control.take_changed_problems();
        let have_all_responses =
            || forwarder.is_idle() && first.siblings.progress().all(|one| one.may_end);
        output.removed =
            first.removed_until.is_some_and(|until| until <= now || have_all_responses());
    }

    /// Reads the records of the nodes, and reports them to the driver and the store.
    pub(crate) fn handle_nodes(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(first) = self.shared.node.first_mut() else { return Ok(()) };
        let catalog = self.groups[SYSTEM_RANGE].machine.view();
        let peers = addresses(&catalog).map_err(state_error)?;
        let own = self.shared.config.node;
        let others: Vec<_> =
            peers.iter().map(|peer| NodeId(peer.node)).filter(|&node| node != own).collect();
        first.control.read_nodes(now, &others).map_err(state_error)?;
        self.shared.store.set_peers(now, others.into_iter().collect());
        if !peers.is_empty() {
            self.shared.output.peers = Some(peers);
        }
        if catalog.node_record(own.0).map_err(state_error)?.is_some_and(|own| own.is_removed) {
            first.set_removed(now);
            self.answer_without_applying();
        }
        self.shared.observe_nodes(now);
        Ok(())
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

    /// Tells control what all shards refuse for lack of space. The other shards contribute with their next reports.
    pub(crate) fn collect_refusals(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(first) = self.shared.node.first_mut() else { return Ok(()) };
        let mut state_refuses = self.backlog.lacks_space;
        let mut keyspaces = self.growth.refused().to_vec();
        for progress in first.siblings.progress() {
            state_refuses |= progress.state_refuses;
            keyspaces.extend(&progress.refused_keyspaces);
        }
        first.control.set_refusals(state_refuses, keyspaces);
        self.handle_view(now)
    }
}

/// Stops a node whose release lacks the version of its cluster. The data directory and the handshake normally keep such a node out.
fn check_version(catalog: &View) -> Result<(), Fatal> {
    let record = catalog.version_record().map_err(state_error)?;
    let supported = cluster_version::supported();
    // An earlier version is only one that the node replays.
    Ok(supported.check(record.target().max(supported.oldest), &record.release)?)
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
        let Some(first) = self.shared.node.first_mut() else { return Ok(()) };
        check_version(catalog)?;
        let reader = self.groups[SYSTEM_RANGE].machine.state().reader();
        let control = &mut first.control;
        control.handle_catalog(now, reader, changes.jobs()).map_err(state_error)?;
        if changes.events {
            control.log_events(now).map_err(state_error)?;
        }
        if (changes.nodes || changes.is_replaced) && self.has_begun {
            self.handle_nodes(now)?;
        }
        if changes.nodes && !changes.is_replaced {
            // The log stores a commit index only with later entries, and the catalog has few. After a restart without a
            // quorum, this node must still know which members exist and have served.
            self.write_soon(SYSTEM_RANGE);
            // The quota of `default` depends on the records of the nodes.
            changes.keyspaces.insert(catalog::KeyspaceId::DEFAULT);
        }
        for &id in &changes.keyspaces {
            if let Some(keyspace) = catalog.keyspace(id).map_err(state_error)? {
                changes
                    .ranges
                    .extend(keyspace.ranges().chain(keyspace.splits_and_merges.reserved()));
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
                changes.recovering.extend(found.sequencer());
            }
        }
        self.hand_over(catalog, changes)
    }

    /// Gives changed ranges to their shards, with what the disks have of them. Those of this shard remain in `changes`.
    fn hand_over(&mut self, catalog: &View, changes: &mut CatalogChanges) -> Result<(), Fatal> {
        let Some(first) = self.shared.node.first_mut() else { return Ok(()) };
        if first.siblings.is_empty() {
            return Ok(());
        }
        for handover in first.siblings.handovers() {
            handover.changes.merge(changes.without_ranges());
        }
        if changes.is_replaced {
            changes.ranges.extend(first.siblings.assigned());
            changes.ranges.extend(
                catalog.all_placed().map_err(state_error)?.iter().map(|placed| placed.range.id()),
            );
        }
        for range in std::mem::take(&mut changes.ranges) {
            let descriptor = catalog.descriptor(range).map_err(state_error)?;
            let handover = match descriptor
                .map(|found| self.shared.config.settings.shards.of_descriptor(&found))
            {
                Some(ShardId::FIRST) => None,
                Some(owner) => Some(first.siblings.assign(range, owner)),
                None => first.siblings.unassign(range),
            };
            let Some(handover) = handover else {
                changes.ranges.insert(range);
                continue;
            };
            handover.changes.ranges.insert(range);
            handover.recovered.extend(self.lifecycle.recovered.remove_entry(&range));
            for partition in partitions_of(range) {
                handover.partitions.extend(self.ranges.partitions.take(&partition));
            }
        }
        Ok(())
    }

    /// Lets all shards get a node state update, and gives up the leaderships of the node while one of them is stalled.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn watch_shards(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(first) = self.shared.node.first_mut() else { return Ok(()) };
        let raft::Config { heartbeat_interval, election_timeout, .. } = self.shared.config.replica;
        let beats = election_timeout.as_nanos() / heartbeat_interval.as_nanos();
        let stalled = first.siblings.beat(now, u32::try_from(beats).unwrap_or(u32::MAX));
        let are_all_working = stalled.is_empty();
        // broken StalledShardKeepsLeaders: let are_all_working = true;
        self.shared.store.set_asks_for_support(are_all_working);
        let grants: Vec<_> =
            stalled.keys().flat_map(|&shard| first.arbiter.revoke(ShardId(shard))).collect();
        first.control.set_stalled_shards(stalled);
        for (to, slot) in grants {
            self.tell(now, to, Body::Granted(slot))?;
        }
        self.handle_siblings();
        Ok(())
    }

    /// The node state updates to send now. `own` is the report of this shard.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn due_node_state_updates(
        &mut self,
        own: &Report,
    ) -> Vec<(ShardId, NodeStateUpdate)> {
        let Some(first) = self.shared.node.first_mut() else { return Vec::new() };
        let catalog = &self.groups[SYSTEM_RANGE].machine;
        let versions = Versions {
            marks: first.control.view().marks,
            support: self.shared.store.support_version(),
            catalog_applied: catalog.applied().index,
            catalog_durable: catalog.state().durable().index,
        };
        let due = first.siblings.due(versions, own, self.shared.config.memtable_tolerance_bytes());
        if due.is_empty() {
            return Vec::new();
        }
        let durable = versions.catalog_durable;
        // broken ShardActsBeforeMemtableFlush: let durable = versions.catalog_applied;
        let common = Common {
            node: Arc::new(first.control.view().clone()),
            catalog: CatalogCopy {
                view: catalog.view(),
                durable,
                snapshot: self.backlog.tasks_done(),
                loading: first.control.loading().clone(),
            },
            support: self.shared.store.support_view(),
            heard: self.shared.contacts.last_heard().collect(),
        };
        due.into_iter()
            .map(|to| (to, first.siblings.node_state_update(to, own, common.clone())))
            .collect()
    }

    pub(crate) fn handle_report(
        &mut self,
        now: Duration,
        from: ShardId,
        report: Report,
        updates: usize,
    ) -> Result<(), Fatal> {
        let first = self.shared.node.first_mut().ok_or(Fatal::WrongShard)?;
        self.lifecycle.needs_durable =
            self.lifecycle.needs_durable.max(report.progress.needs_durable);
        first.siblings.reported(from, report, updates);
        self.handle_siblings();
        self.collect_refusals(now)
    }

    fn handle_siblings(&mut self) {
        let Some(first) = self.shared.node.first() else { return };
        let deleted = first.siblings.deleted_without(ShardId::FIRST, self.shared.deleted_keyspaces);
        let others = first.siblings.usage_without(ShardId::FIRST);
        self.handle_others(others, deleted);
    }

    pub(super) fn receive_notice(&mut self, now: Duration, from: ShardId, notice: Notice) {
        let Some(first) = self.shared.node.first_mut() else { return };
        match notice {
            Notice::Ask(request) => self.ask(now, SYSTEM_RANGE, *request),
            Notice::Problems(found) => first.control.set_range_problems(from.0, found),
            Notice::Lagging(nodes) => first.control.set_lagging(from.0, nodes),
            Notice::Partners(partners) => {
                let distant = first.control.choose_distant(now, partners);
                self.shared.store.set_distant_peers(now, distant);
            }
            Notice::Backups(report) => self.send_backup_report(report),
            Notice::Loads(loads) => first.control.loads_measured(now, loads),
        }
    }
}
