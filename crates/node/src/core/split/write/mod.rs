//! Writes to split keyspaces. The protocol is in [`etcd::split`]; this module connects its parts with the ranges of a node.
//!
//! ```text
//!     client --> root on this node --one range--> router --> leader of the data range --report--> leader of the root
//!                     |                             ^                                                    |
//!                     `--several--> coordinator ----'          each replica applies <-- its local root <-'
//! ```
//!
//! | part | work |
//! |---|---|
//! | `router` | finds the leader of a data range |
//! | `data` | applies decided writes; on the leader, sends reports and proposes notes |
//! | `root` | on the leader, proposes decisions and coordinates transactions |
//!
//! A root and its data ranges never call each other. They exchange [`SplitMessage`]s, and a data range reads the decisions from the
//! published views of its root, as a frontend would.
//!
//! INVARIANT: While a data range is awake, so is its root, if this node has a replica of it.

mod data;
mod root;
mod router;

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use catalog::{Catalog as _, Placed, RangeDescriptor, RangeRef};
use etcd::split::{DataRange, Report, SubrequestId};
use etcd::{Command, Error, Response};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use placement::ReplicaState;
use prost::Message as _;

pub(in crate::core) use self::data::DataReplica;
use self::data::LocalRoot;
pub(in crate::core) use self::root::RootReplica;
pub(in crate::core) use self::router::CallId;
use self::router::{Call, Router};
use super::RangeRole;
use crate::core::peers::forwarder::{Destination, Forward};
use crate::core::peers::subscriptions::Waiter;
use crate::core::range::table::state_error;
use crate::core::range::{Group, ShardState, Turn};
use crate::core::{CoreConfig, Fatal, Origin, Problem, ProblemKind, Shard, Token};
use crate::wire::pb;

/// A range is stalled if a write has waited for this many election timeouts. An election takes up to two.
const STALLED_AFTER_TIMEOUTS: u32 = 3;

/// For how long an attempt or a hold survives the silence of the other side (T4).
fn patience(config: &CoreConfig) -> Duration {
    config.replica.election_timeout / 2
}

/// The recipient of the answer to a call of the router.
pub(in crate::core) enum Recipient {
    Client(Token),
    Coordinator(SubrequestId),
}

/// What the data ranges of one keyspace have used of the current turn. They share it, so that splitting gains no larger share of the core.
#[derive(Default)]
pub(in crate::core) struct TurnUsage {
    pub(in crate::core) requests: u64,
    pub(in crate::core) work_bytes: u64,
}

/// A message between the ranges of a split keyspace. Those from other nodes arrive in frames.
pub(in crate::core) enum SplitMessage {
    /// From the router to the local replica of a data range.
    Call(CallId, RangeId, Command),
    /// Its answer.
    Answer(CallId, Result<Response, Error>),
    /// To the leader of this root, from the node that leads a data range.
    Report(RangeId, NodeId, Report),
    /// From a data range to this local root: it should write a checkpoint soon.
    Checkpoint(RangeId),
    /// From this root to its local data ranges. `None` if its replica has ended.
    Root(RangeId, Option<LocalRoot>),
}

/// What a shard keeps for all split keyspaces.
pub(in crate::core) struct Writes {
    pub(in crate::core) router: Router<Recipient>,
    /// The messages on their way. All arrive in the same turn.
    messages: VecDeque<SplitMessage>,
    /// What the data ranges have last heard from each root.
    roots: BTreeMap<RangeId, LocalRoot>,
    /// The ranges of split keyspaces that are awake, each after its root.
    awake: BTreeSet<(RangeId, RangeId)>,
    /// The data ranges and the roots that had an event.
    due_data: BTreeSet<RangeId>,
    due_roots: BTreeSet<RangeId>,
    /// By root.
    pub(in crate::core) shares: BTreeMap<RangeId, TurnUsage>,
}

impl Writes {
    pub(in crate::core) fn new(config: &CoreConfig) -> Self {
        Self {
            router: Router::new(config.settings.request_timeout),
            messages: VecDeque::new(),
            roots: BTreeMap::new(),
            awake: BTreeSet::new(),
            due_data: BTreeSet::new(),
            due_roots: BTreeSet::new(),
            shares: BTreeMap::new(),
        }
    }

    pub(in crate::core) fn has_work(&self) -> bool {
        !(self.messages.is_empty() && self.due_data.is_empty() && self.due_roots.is_empty())
            || self.router.has_work()
    }

    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        if self.has_work() { Some(Duration::ZERO) } else { self.router.next_deadline() }
    }

    /// A range on the node `own` has had an event.
    pub(in crate::core) fn mark<E: Engine>(&mut self, group: &Group<E>, own: NodeId) {
        if group.is_data_range() {
            self.due_data.insert(group.range);
        } else if group.is_root() {
            self.due_roots.insert(group.range);
        }
        self.announce(group, own);
    }

    /// If this is a root, tells its data ranges where it stands. A blank replica has no role yet, but already knows its leader.
    fn announce<E: Engine>(&mut self, group: &Group<E>, own: NodeId) {
        if !self.awake.is_empty()
            && !group.is_data_range()
            && self.data_ranges_of(group.range).next().is_some()
        {
            self.send(SplitMessage::Root(group.range, Some(LocalRoot::of(group, own))));
        }
    }

    pub(in crate::core) fn send(&mut self, message: SplitMessage) {
        self.messages.push_back(message);
    }

    fn root_announces(&mut self, root: RangeId, state: Option<LocalRoot>) {
        let before = match state {
            Some(state) => self.roots.insert(root, state),
            None => self.roots.remove(&root),
        };
        // A new leader needs all undecided reports again.
        if before.and_then(|root| root.leader) != state.and_then(|root| root.leader) {
            self.mark_data_ranges_of(root);
        }
    }

    fn data_ranges_of(&self, root: RangeId) -> impl Iterator<Item = RangeId> {
        let all = self.awake.range((root, RangeId(0))..=(root, RangeId(u64::MAX)));
        all.map(|&(_, range)| range).filter(move |&range| range != root)
    }

    /// A root has changed in a way that concerns all its data ranges.
    pub(in crate::core) fn mark_data_ranges_of(&mut self, root: RangeId) {
        self.due_data.extend(self.data_ranges_of(root).collect::<Vec<_>>());
    }

    /// A root has applied an entry.
    pub(in crate::core) fn root_applied(&mut self, root: RangeId, applied: &etcd::Applied) {
        let changed = applied.ranges.iter().copied();
        self.due_data.extend(changed.filter(|&range| self.awake.contains(&(root, range))));
        if applied.ends_epochs {
            self.mark_data_ranges_of(root);
        }
    }

    /// Whether the protocol needs nothing more from a range, so that it may sleep.
    pub(in crate::core) fn is_settled<E: Engine>(&self, group: &Group<E>) -> bool {
        let is_settled = match &group.range_role {
            RangeRole::Whole => true,
            RangeRole::Root(root) => !root.is_unsettled,
            // The root keeps a decision until the range reports its note (W8).
            RangeRole::Data(data) => {
                data.report_at.is_none()
                    && group.machine.data_range().is_none_or(DataRange::is_noted)
            }
        };
        is_settled && self.data_ranges_of(group.range).next().is_none()
    }
}

impl<E: Engine> Shard<E> {
    /// Connects a state that was just opened or installed with the other ranges of its keyspace. A data range has a `root`.
    pub(in crate::core) fn connect_range(
        &mut self,
        now: Duration,
        range: RangeId,
        root: Option<RangeId>,
    ) -> Result<(), Fatal> {
        let group = self.groups.get_mut(range).expect("the range is awake");
        group.machine.read_role().map_err(state_error)?;
        if let Some(root) = root {
            // A snapshot replaces the state, but the replica keeps its role.
            if !group.is_data_range() {
                group.range_role = RangeRole::Data(Box::new(DataReplica::new(root)));
            }
            self.shared.writes.awake.insert((root, range));
            self.wake(now, root)?;
            self.show_root(root, [range]);
            if let Some(root) = self.groups.get(root) {
                self.shared.writes.announce(root, self.shared.config.node);
            }
        } else if group.machine.layout().is_some() {
            match group.range_role.root_mut() {
                // The snapshot may contain a compaction.
                Some(root) => root.is_unsettled = true,
                None => {
                    group.range_role =
                        RangeRole::Root(Box::new(RootReplica::new(&self.shared.config)))
                }
            }
            self.shared.writes.awake.insert((range, range));
            self.show_root(range, self.shared.writes.data_ranges_of(range).collect::<Vec<_>>());
        }
        Ok(())
    }

    /// The state of a range was closed.
    pub(in crate::core) fn disconnect_range(&mut self, group: &Group<E>) {
        self.shared.writes.awake.remove(&(group.first_range(), group.range));
        self.shared.writes.send(SplitMessage::Root(group.range, None));
        if group.is_root() {
            // The responses that wait for this root leave without it.
            self.shared.writes.router.check_root(group.range);
            self.show_root(
                group.range,
                self.shared.writes.data_ranges_of(group.range).collect::<Vec<_>>(),
            );
        }
    }

    /// Gives data ranges access to the current state of their root, if this node has one.
    fn show_root(&mut self, root: RangeId, ranges: impl IntoIterator<Item = RangeId>) {
        let root = self.groups.get(root).filter(|group| group.is_root());
        let reader = root.map(|group| group.machine.state().reader());
        for range in ranges {
            if let Some(group) = self.groups.get_mut(range)
                && let Some(writes) = group.machine.data_range_mut()
            {
                writes.set_root(reader.clone());
            }
            self.shared.writes.due_data.insert(range);
        }
    }

    /// Processes the events of all split keyspaces. Their consequences are output of the store, or mark other ranges.
    pub(in crate::core) fn advance_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.writes.router.tick(now);
        if !self.shared.writes.has_work() {
            return Ok(());
        }
        // Each step produces the input of the next one. So a report reaches a local root in the turn in which its write is committed.
        //
        // 1. Data ranges apply decided writes, answer them, and report new ones.
        self.deliver_split_messages(now)?;
        while let Some(range) = self.shared.writes.due_data.pop_first() {
            self.advance_data(now, range)?;
        }
        // 2. Their reports reach the roots, and their answers reach clients and coordinators.
        self.deliver_split_messages(now)?;
        self.take_answers(now)?;
        // 3. Roots decide, and their coordinators begin the next rounds.
        while let Some(root) = self.shared.writes.due_roots.pop_first() {
            for (id, command) in self.complete_turn(now, root, |turn| turn.advance_root(now))? {
                let call =
                    Call { client: Recipient::Coordinator(id), root, range: id.range, command };
                self.shared.begin_call(now, call);
            }
        }
        // 4. The router sends the new calls, and those that a node has refused.
        for call in self.shared.writes.router.take_unsent() {
            self.send_call(now, call)?;
        }
        self.deliver_split_messages(now)
    }

    fn deliver_split_messages(&mut self, now: Duration) -> Result<(), Fatal> {
        while let Some(message) = self.shared.writes.messages.pop_front() {
            match message {
                SplitMessage::Call(call, range, command) => {
                    self.request(now, RangeRef::current(range), Origin::Router(call), command)?
                }
                SplitMessage::Answer(call, answer) => {
                    self.shared.writes.router.answered(now, call, answer)
                }
                SplitMessage::Report(root, from, report) => {
                    self.receive_report(now, root, from, report)?
                }
                SplitMessage::Checkpoint(root) if self.groups.contains(root) => {
                    self.write_soon(root)
                }
                SplitMessage::Checkpoint(_) => {}
                SplitMessage::Root(root, state) => self.shared.writes.root_announces(root, state),
            }
        }
        Ok(())
    }

    /// Works on a range, if it is awake, and leaves no mark that would cause the same work again.
    fn complete_turn<T: Default>(
        &mut self,
        now: Duration,
        range: RangeId,
        work: impl FnOnce(&mut Turn<'_, E>) -> Result<T, Fatal>,
    ) -> Result<T, Fatal> {
        let Some(mut turn) = self.turn(range) else { return Ok(T::default()) };
        let result = work(&mut turn)?;
        turn.begin_reads(now)?;
        turn.begin_transfer(now)?;
        turn.shared.writes.announce(turn.group, turn.shared.config.node);
        self.touched.remove(range);
        Ok(result)
    }

    fn advance_data(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        let Some(root) = self.groups.get(range).map(Group::first_range) else { return Ok(()) };
        self.wake(now, root)?;
        let own = self.shared.config.node;
        let local = self.shared.writes.roots.get(&root).copied();
        let (reports, needs_checkpoint) = self.complete_turn(now, range, |turn| {
            let reports = turn.advance_data(now, local)?;
            let needs_checkpoint = match local {
                Some(local) => turn.void_lost_writes(now, local),
                None => false,
            };
            Ok((reports, needs_checkpoint))
        })?;
        let waits = |group: &Group<E>| group.range_role.data().is_some_and(|data| data.has_waiting);
        if self.groups.get(range).is_some_and(waits) {
            self.subscribe(now, root);
        }
        if needs_checkpoint {
            self.shared.writes.send(SplitMessage::Checkpoint(root));
        }
        // Without a leader the reports are lost. The range repeats them for the next one.
        let Some(leader) = local.and_then(|local| Some(local.leader?.node)) else { return Ok(()) };
        for report in reports {
            if leader == own {
                self.shared.writes.send(SplitMessage::Report(root, own, report));
            } else {
                let report = pb::WriteReport { root: root.0, report };
                let address = self.groups[range].address();
                self.shared
                    .frames
                    .first(leader, address, report.encoded_len())
                    .write_reports
                    .push(report);
            }
        }
        Ok(())
    }

    /// A request waits until the local replica of a range has applied more.
    pub(in crate::core) fn subscribe(&mut self, now: Duration, range: RangeId) {
        if let Some(group) = self.groups.get_mut(range) {
            self.shared.subscribe(now, group, Waiter::Request);
        }
    }

    /// Takes the report of a data range, if this node leads its root.
    fn receive_report(
        &mut self,
        now: Duration,
        root: RangeId,
        from: NodeId,
        report: Report,
    ) -> Result<(), Fatal> {
        self.wake(now, root)?;
        let Some(Group { range_role, machine, .. }) = self.groups.get_mut(root) else {
            return Ok(());
        };
        let Some(layout) = machine.layout() else { return Ok(()) };
        let Some(RootReplica { reports: Some(reports), reporters, coordinator, .. }) =
            range_role.root_mut()
        else {
            return Ok(());
        };
        if from == self.shared.config.node {
            reporters.remove(&report.range());
        } else if reporters.insert(report.range(), from) != Some(from) {
            // The range may have been merged. A new leader may wait for decisions that only the previous one was told.
            reporters.retain(|&range, _| layout.range(range).is_some());
            self.shared.outbox.hurry(from);
        }
        reports.receive(now, report, coordinator);
        self.shared.writes.due_roots.insert(root);
        Ok(())
    }

    /// Passes the answers of data ranges through the router, to clients and coordinators.
    fn take_answers(&mut self, now: Duration) -> Result<(), Fatal> {
        let Writes { router, due_roots, .. } = &mut self.shared.writes;
        let follows = !self.shared.node.marks.log_refuses && !self.shared.node.marks.is_removed;
        for root in router.take_roots_to_check().into_iter().chain(due_roots.iter().copied()) {
            match self.groups.get(root) {
                Some(group) if follows && !group.is_removed => {
                    router.root_reached(root, group.machine.state().revision())
                }
                _ => router.root_stopped(root),
            }
        }
        for (call, answer) in router.take_ended() {
            self.end_call(now, call, answer)?;
        }
        Ok(())
    }

    fn end_call(
        &mut self,
        now: Duration,
        call: Call<Recipient>,
        answer: Result<Response, Error>,
    ) -> Result<(), Fatal> {
        let Call { client, root, command, .. } = call;
        let origin = match client {
            Recipient::Client(token) => Origin::Local(token),
            Recipient::Coordinator(id) => {
                if let Some(group) = self.groups.get_mut(root)
                    && let Some(replica) = group.range_role.root_mut()
                {
                    replica.coordinator.answered(now, id, answer);
                    self.shared.writes.due_roots.insert(root);
                }
                return Ok(());
            }
        };
        match answer {
            // Other ranges have keys of its lease. So the request goes to the root's leader, although its own keys are in one range.
            Err(Error::NeedsCoordinator) => match self.turn(root) {
                Some(mut turn) => turn.request(now, origin, command),
                None => self.shared.answer(root, 0, origin, Err(Error::NoReplica)),
            },
            // The local root has a new layout, in which the request begins again.
            Err(Error::RangeChanged) => {
                self.request(now, RangeRef::current(root), origin, command)?
            }
            answer => self.shared.answer(root, 0, origin, answer),
        }
        Ok(())
    }

    /// Why a call that has had no effect must not be sent: its keys have another range now, or its root has ended.
    fn outdated(&self, Call { root, range, command, .. }: &Call<Recipient>) -> Option<Error> {
        let Some(layout) = self.machine_of(*root).and_then(etcd::Machine::layout) else {
            return Some(self.absent(*root, Origin::None));
        };
        layout
            .range(*range)
            .is_none_or(|span| span.refuses(&command.request))
            .then_some(Error::RangeChanged)
    }

    /// Sends a call to the most likely leader of its range, which may be on this node.
    fn send_call(&mut self, now: Duration, call: CallId) -> Result<(), Fatal> {
        self.wake(now, self.shared.writes.router.call(call).root)?;
        if let Some(error) = self.outdated(self.shared.writes.router.call(call)) {
            self.shared.writes.router.end(call, Err(error));
            return Ok(());
        }
        // Without a node, the router tries again after a pause.
        let Some(to) = self.choose_destination(now, call) else { return Ok(()) };
        if to.peer == self.shared.config.node {
            let (command, _) = self.shared.writes.router.sent(call, to.peer, None);
            self.shared.writes.send(SplitMessage::Call(call, to.range, command));
        } else {
            self.shared.forward_call(now, call, to);
        }
        Ok(())
    }

    fn choose_destination(&mut self, now: Duration, call: CallId) -> Option<Destination> {
        let catalog = self.catalog();
        let ShardState { writes, store, config, contacts, forwarder, node: view, .. } =
            &mut self.shared;
        let Call { root, range, .. } = *writes.router.call(call);
        let address = self.groups[root].address();
        let has_commit_wait = self.groups[root].commit_wait.is_on;
        let at = |peer| Destination { peer, range, root: Some(root), address, has_commit_wait };
        let leader =
            store.replica(range).and_then(|replica| replica.node_of(replica.raft().leader()?));
        // Most calls go to a known leader, so the iterator reads the catalog only when it gets that far.
        let replicas = std::iter::once_with(|| placed_on(&catalog, range)).flatten();
        // A stuck shard refuses nothing, so without a local replica the router would not learn of its successor.
        let keyspace = self.groups[root].keyspace_id;
        let is_usable = |node| {
            node == config.node
                || !(contacts.is_unreachable(node)
                    || view.links.is_cut_off(node)
                    || view.nodes.is_stuck_for(node, keyspace))
        };
        let has_room = |peer, command: &Command| forwarder.has_room(at(peer), &command.request);
        writes
            .router
            .choose(now, call, leader.into_iter().chain(replicas), is_usable, has_room)
            .map(at)
    }

    /// Lets leaders report new sizes, and follow compactions. The core calls this regularly.
    pub(in crate::core) fn settle_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        for (root, range) in self.shared.writes.awake.clone() {
            if range == root {
                self.wake_uncompacted(now, root)?;
            } else if self.ranges.led.contains(&range) {
                self.shared.writes.due_data.insert(range);
            }
        }
        Ok(())
    }

    /// Wakes the data ranges that this node leads, and that have not followed the compaction of their root.
    fn wake_uncompacted(&mut self, now: Duration, root: RangeId) -> Result<(), Fatal> {
        let group = self.groups.get_mut(root).expect("the root is awake");
        if group.range_role.root().is_none_or(|root| !root.is_unsettled) {
            return Ok(());
        }
        let mut ranges = group.uncompacted().map_err(state_error)?;
        group.range_role.root_mut().expect("this is a root").is_unsettled = !ranges.is_empty();
        ranges.retain(|range| self.ranges.led.contains(range));
        for range in ranges {
            self.wake(now, range)?;
        }
        Ok(())
    }

    /// The data ranges that hold up the writes or the watches of this node.
    pub(in crate::core) fn stalled_ranges(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let patience = STALLED_AFTER_TIMEOUTS * self.shared.config.replica.election_timeout;
        let writes = self.shared.writes.router.stalled(now, patience);
        let watches = self.outgoing_queries.holding_up_watches(now, patience);
        let mut found = self.describe_stalled(writes, "writes")?;
        found.extend(self.describe_stalled(watches, "watches")?);
        Ok(found)
    }

    /// One problem for each keyspace whose data ranges hold up `what`. There is none if the root has no leader, which stops
    /// all its ranges, or for a range that was lost.
    fn describe_stalled(&self, ranges: Vec<RangeId>, what: &str) -> Result<Vec<Problem>, Fatal> {
        let has_leader =
            |root| self.shared.store.replica(root).is_some_and(|own| own.raft().leader().is_some());
        let catalog = self.catalog();
        let mut by_root = BTreeMap::<_, Vec<_>>::new();
        for range in ranges {
            if let Some(range) = catalog.descriptor(range).map_err(state_error)?
                && let Some(root) = range.root().filter(|&root| has_leader(root))
                && !range.placement.is_lost(&self.shared.node.nodes.all)
            {
                by_root.entry(root).or_default().push(range);
            }
        }
        let bound = |key: &Bytes| if key.is_empty() { String::new() } else { mvcc::shown_key(key) };
        let mut found = Vec::new();
        for (root, ranges) in by_root {
            let Some(Placed { keyspace, .. }) = self.placed(root)? else { continue };
            let name = &keyspace.name;
            let first = &ranges[0];
            let id = first.id().0;
            let start = bound(&first.start);
            let end = bound(&first.end);
            let others = match ranges.len() - 1 {
                0 => String::new(),
                count => format!(", like {count} more"),
            };
            let text = format!(
                "range {id} of keyspace {name}, with the keys {start}..{end}, holds up {what}{others}"
            );
            let remedy = "`quorate range list` shows its nodes: start those that are down, and check their disks and load";
            found.push(
                Problem::new(ProblemKind::StalledRange, &format!("{name}/{what}"), text, remedy)
                    .of([name]),
            );
        }
        Ok(found)
    }
}

impl<E: Engine> ShardState<E> {
    fn forward_call(&mut self, now: Duration, call: CallId, to: Destination) {
        // The local replica may be cut off in an old term. So a node that has refused this term gets the call without one.
        let after = self.position_before(to.range, to.peer);
        let after =
            after.filter(|after| !self.writes.router.has_refused_term(call, to.peer, after.term));
        let (command, route_by) =
            self.writes.router.sent(call, to.peer, after.map(|after| after.term));
        let process = self.contacts.process(to.peer);
        // A data range needs no generation, because it compares the keys with its own span.
        self.forward(
            now,
            Forward {
                origin: Origin::Router(call),
                command,
                to,
                process,
                generation: None,
                after,
                route_by,
            },
        );
    }

    fn begin_call(&mut self, now: Duration, call: Call<Recipient>) {
        self.writes.router.begin(
            now,
            call,
            self.config.normal_priority.requests_max.unwrap_or(usize::MAX),
        );
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Takes the request of a local client if this is a root, and one data range can execute it. Otherwise returns it.
    pub(in crate::core) fn route_to_data_range(
        &mut self,
        now: Duration,
        origin: Origin,
        command: Command,
    ) -> Option<Command> {
        let (Origin::Local(token), Some(layout)) = (origin, self.group.machine.layout()) else {
            return Some(command);
        };
        let Some(range) = layout.only_range(&command.request) else {
            return Some(command);
        };
        // It is load for the data range.
        self.group.requests -= 1;
        // The response will wait for the decision (R3).
        self.shared.subscribe(now, self.group, Waiter::Request);
        self.shared.begin_call(
            now,
            Call { client: Recipient::Client(token), root: self.group.range, range, command },
        );
        None
    }
}

/// The nodes of a range, beginning with its planned leader.
fn placed_on(catalog: &View, range: RangeId) -> Vec<NodeId> {
    let Ok(Some(RangeDescriptor { placement, .. })) = catalog.descriptor(range) else {
        return Vec::new();
    };
    let replicas =
        placement.replicas.iter().filter(|replica| replica.state() != ReplicaState::Removed);
    let mut replicas: Vec<_> = replicas.collect();
    replicas.sort_by_key(|replica| {
        (replica.state() != ReplicaState::Active, replica.node != placement.leader)
    });
    replicas.into_iter().map(|replica| NodeId(replica.node)).collect()
}
