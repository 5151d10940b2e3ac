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
//! INVARIANT: While a data range is awake, so is its root, if this node has a replica of it.

mod data;
mod root;
mod router;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use catalog::{Catalog as _, Placed, RangeDescriptor, RangeRef};
use etcd::split::{Report, Ticket};
use etcd::{Command, Error, Response};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use placement::ReplicaState;
use prost::Message as _;

pub(super) use self::data::DataReplica;
use self::data::LocalRoot;
pub(super) use self::root::RootReplica;
use self::router::{Call, Router, Sent};
use super::range::route::forwarded_bytes_max;
use super::range::table::state_error;
use super::range::{Group, Turn};
use super::{Core, CoreConfig, Fatal, Origin, Problem, ProblemKind, Token};
use crate::wire::{self, pb};

/// The tokens of the router's calls to replicas on this node. The rest of a token is the key of the call.
pub(super) const ROUTER_TOKENS: std::ops::Range<u64> = 1 << 61..1 << 62;
/// A range is stalled if a write has waited for this many election timeouts. An election takes up to two.
const STALLED_AFTER_TIMEOUTS: u32 = 3;

/// For how long an attempt or a hold survives the silence of the other side (T4).
fn patience(config: &CoreConfig) -> Duration {
    config.replica.election_timeout / 2
}

/// Who waits for a call of the router.
pub(super) enum Client {
    Local(Token),
    Coordinator(Ticket),
}

/// What a node keeps for all split keyspaces.
pub(super) struct Writes {
    pub(super) router: Router<Client>,
    /// The answers of local replicas to the router, by key.
    pub(super) answers: Vec<(u64, Result<Response, Error>)>,
    /// The ranges of split keyspaces that are awake, each after its root.
    awake: BTreeSet<(RangeId, RangeId)>,
    /// The data ranges and the roots that had an event.
    due_data: BTreeSet<RangeId>,
    due_roots: BTreeSet<RangeId>,
    /// For each root, the requests and the work of its data ranges in this turn.
    pub(super) shares: BTreeMap<RangeId, (u64, u64)>,
}

impl Writes {
    pub(super) fn new(config: &CoreConfig) -> Self {
        let (answers, awake, due_data, due_roots, shares) = Default::default();
        Self {
            router: Router::new(config.request_timeout),
            answers,
            awake,
            due_data,
            due_roots,
            shares,
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !(self.answers.is_empty() && self.due_data.is_empty() && self.due_roots.is_empty())
            || self.router.has_work()
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        if self.has_work() { Some(Duration::ZERO) } else { self.router.next_deadline() }
    }

    /// A range has had an event.
    pub(super) fn mark<E: Engine>(&mut self, group: &Group<E>) {
        if group.data.is_some() {
            self.due_data.insert(group.range);
        } else if group.root.is_some() {
            self.due_roots.insert(group.range);
        }
    }

    fn data_ranges_of(&self, root: RangeId) -> impl Iterator<Item = RangeId> {
        let all = self.awake.range((root, RangeId(0))..=(root, RangeId(u64::MAX)));
        all.map(|&(_, range)| range).filter(move |&range| range != root)
    }

    /// A root has changed in a way that concerns all its data ranges.
    pub(super) fn mark_data_ranges_of(&mut self, root: RangeId) {
        self.due_data.extend(self.data_ranges_of(root).collect::<Vec<_>>());
    }

    /// A root has applied an entry.
    pub(super) fn root_applied(&mut self, root: RangeId, applied: &etcd::Applied) {
        let changed = applied.ranges.iter().copied().map(RangeId);
        self.due_data.extend(changed.filter(|&range| self.awake.contains(&(root, range))));
        if applied.ends_epochs {
            self.mark_data_ranges_of(root);
        }
    }

    /// Whether the protocol needs nothing more from a range, so that it may sleep.
    pub(super) fn is_settled<E: Engine>(&self, group: &Group<E>) -> bool {
        group.data.as_ref().is_none_or(|data| data.report_at.is_none())
            && group.machine.data_range().is_none_or(etcd::split::DataRange::is_noted)
            && group.root.as_ref().is_none_or(|root| !root.is_unsettled)
            && self.data_ranges_of(group.range).next().is_none()
    }
}

impl<E: Engine> Core<E> {
    /// Connects a state that was just opened or installed with the other ranges of its keyspace. A data range has a `root`.
    pub(super) fn connect_range(
        &mut self,
        now: Duration,
        range: RangeId,
        root: Option<RangeId>,
    ) -> Result<(), Fatal> {
        let group = self.groups.get_mut(range).expect("the range is awake");
        group.machine.read_role().map_err(state_error)?;
        if let Some(root) = root {
            group.data.get_or_insert_with(|| Box::new(DataReplica::new(root)));
            self.shared.writes.awake.insert((root, range));
            self.wake(now, root)?;
            self.show_root(root, [range]);
        } else if group.machine.layout().is_some() {
            group
                .root
                .get_or_insert_with(|| Box::new(RootReplica::new(&self.shared.config)))
                .is_unsettled = true;
            self.shared.writes.awake.insert((range, range));
            self.show_root(range, self.shared.writes.data_ranges_of(range).collect::<Vec<_>>());
        }
        Ok(())
    }

    /// The state of a range was closed.
    pub(super) fn disconnect_range(&mut self, group: &Group<E>) {
        self.shared.writes.awake.remove(&(group.first_range(), group.range));
        if group.root.is_some() {
            self.shared.writes.router.awaited_roots.insert(group.range);
            self.show_root(
                group.range,
                self.shared.writes.data_ranges_of(group.range).collect::<Vec<_>>(),
            );
        }
    }

    /// Gives data ranges access to the current state of their root, if this node has one.
    fn show_root(&mut self, root: RangeId, ranges: impl IntoIterator<Item = RangeId>) {
        let root = self.groups.get(root).filter(|group| group.root.is_some());
        let reader = root.map(|group| group.machine.state().reader());
        for range in ranges {
            let writes =
                self.groups.get_mut(range).and_then(|group| group.machine.data_range_mut());
            writes.into_iter().for_each(|writes| writes.set_root(reader.clone()));
            self.shared.writes.due_data.insert(range);
        }
    }

    /// Processes the events of all split keyspaces. Their consequences are output of the store, or mark other ranges.
    pub(super) fn advance_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.writes.router.tick(now);
        if !self.shared.writes.has_work() {
            return Ok(());
        }
        while let Some(range) = self.shared.writes.due_data.pop_first() {
            self.advance_data(now, range)?;
        }
        self.take_answers(now)?;
        while let Some(root) = self.shared.writes.due_roots.pop_first() {
            for (ticket, command) in self.complete_turn(now, root, |turn| turn.advance_root(now))? {
                let call = Call {
                    client: Client::Coordinator(ticket),
                    root,
                    range: RangeId(ticket.range),
                    command,
                };
                self.shared.begin_call(now, call);
            }
        }
        std::mem::take(&mut self.shared.writes.router.unsent)
            .into_iter()
            .try_for_each(|key| self.send_call(now, key))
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
        self.touched.remove(range);
        Ok(result)
    }

    fn advance_data(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        let Some(root) = self.groups.get(range).map(Group::first_range) else { return Ok(()) };
        self.wake(now, root)?;
        let own = self.shared.config.node;
        let local = self.groups.get(root).map(|group| LocalRoot {
            leader: group
                .leader
                .filter(|&leader| leader != own || group.serving)
                .map(|leader| (leader, group.term)),
            applied: group.machine.applied().index,
            durable: group.machine.state().durable().index,
        });
        let (reports, needs_checkpoint) = self.complete_turn(now, range, |turn| {
            Ok((
                turn.advance_data(now, local)?,
                local.is_some_and(|local| turn.void_lost_writes(now, local)),
            ))
        })?;
        if needs_checkpoint {
            self.write_soon(root);
        }
        let Some((leader, _)) = local.and_then(|local| local.leader) else { return Ok(()) };
        for report in reports {
            if leader == own {
                self.receive_report(now, root, report)?;
            } else {
                let report = pb::WriteReport { root: root.0, report };
                self.shared.frames.first(leader, report.encoded_len()).write_reports.push(report);
            }
        }
        Ok(())
    }

    /// Takes the report of a data range, if this node leads its root.
    pub(super) fn receive_report(
        &mut self,
        now: Duration,
        root: RangeId,
        report: Report,
    ) -> Result<(), Fatal> {
        self.wake(now, root)?;
        if let Some(RootReplica { reports: Some(reports), coordinator, .. }) =
            self.groups.get_mut(root).and_then(|group| group.root.as_deref_mut())
        {
            reports.receive(now, report, coordinator);
            self.shared.writes.due_roots.insert(root);
        }
        Ok(())
    }

    /// Passes the answers of data ranges through the router, to clients and coordinators.
    fn take_answers(&mut self, now: Duration) -> Result<(), Fatal> {
        let Writes { router, answers, due_roots, .. } = &mut self.shared.writes;
        answers.drain(..).for_each(|(key, answer)| router.answered(now, key, answer));
        for root in
            std::mem::take(&mut router.awaited_roots).into_iter().chain(due_roots.iter().copied())
        {
            // A root that receives no more entries would let the client wait in vain.
            let follows = !self.shared.space.log_refuses() && self.shared.removed_until.is_none();
            let group = self.groups.get(root).filter(|group| follows && !group.is_removed);
            router.root_reached(
                root,
                group.map_or(i64::MAX, |group| group.machine.state().revision().0),
            );
        }
        for (Call { client, root, command, .. }, answer) in std::mem::take(&mut router.ended) {
            match (client, answer) {
                (Client::Local(token), Err(Error::NeedsCoordinator)) => match self.turn(root) {
                    Some(mut turn) => turn.request(now, Origin::Local(token), command),
                    None => {
                        self.shared.answer(root, 0, Origin::Local(token), Err(Error::NoReplica))
                    }
                },
                (Client::Local(token), Err(Error::RangeChanged)) => {
                    self.request(
                        now,
                        RangeRef { id: root, generation: u64::MAX },
                        Origin::Local(token),
                        command,
                    )?;
                }
                (Client::Local(token), answer) => {
                    self.shared.answer(root, 0, Origin::Local(token), answer)
                }
                (Client::Coordinator(ticket), answer) => {
                    let Some(replica) =
                        self.groups.get_mut(root).and_then(|group| group.root.as_mut())
                    else {
                        continue;
                    };
                    replica.coordinator.answered(now, ticket, answer);
                    self.shared.writes.due_roots.insert(root);
                }
            }
        }
        Ok(())
    }

    /// Why a call that has had no effect must not be sent: its keys have another range now, or its root has ended.
    fn outdated(&self, Call { root, range, command, .. }: &Call<Client>) -> Option<Error> {
        let Some(layout) = self.machine_of(*root).and_then(etcd::Machine::layout) else {
            return Some(self.absent(*root, Origin::None));
        };
        layout
            .range(range.0)
            .is_none_or(|span| span.refuses(&command.request))
            .then_some(Error::RangeChanged)
    }

    fn send_call(&mut self, now: Duration, key: u64) -> Result<(), Fatal> {
        self.wake(now, self.shared.writes.router.call(key).root)?;
        if let Some(error) = self.outdated(self.shared.writes.router.call(key)) {
            self.shared.writes.router.end(key, Err(error));
            return Ok(());
        }
        let (catalog, shared) = (&self.groups[catalog::SYSTEM_RANGE].machine, &mut self.shared);
        let (own, Call { range, command, .. }) =
            (shared.config.node, shared.writes.router.call(key));
        let (range, bytes_max) = (*range, forwarded_bytes_max(&command.request));
        let known = shared
            .store
            .replica(range)
            .and_then(|replica| replica.node_of(replica.raft().leader()?));
        let candidates = known
            .into_iter()
            .chain(std::iter::once_with(|| placed_on(&catalog.view(), range)).flatten());
        let is_usable = |node| {
            node == own || !(shared.unreachable.contains(&node) || shared.links.is_cut_off(node))
        };
        let Some(node) = shared.writes.router.choose(now, key, candidates, is_usable, bytes_max)
        else {
            return Ok(());
        };
        if node == own {
            shared.writes.router.sent(key, own, None);
            let (command, origin) = (
                shared.writes.router.call(key).command.clone(),
                Origin::Local(Token(ROUTER_TOKENS.start + key)),
            );
            return self.request(
                now,
                RangeRef { id: range, generation: u64::MAX },
                origin,
                command,
            );
        }
        let (id, process) = (shared.id(), shared.processes.get(&node).copied().unwrap_or_default());
        let Command { caller, request } = &shared.writes.router.call(key).command;
        let ((kind, request), caller) =
            (wire::request::encode_request(request), wire::request::encode_caller(caller));
        // The router never concludes from a new term that a request is lost, so any term may evaluate it.
        let forward = pb::Forward {
            id,
            kind,
            request,
            range: range.0,
            process,
            caller,
            generation: u64::MAX,
            term: u64::MAX,
        };
        let bytes = forward.encoded_len();
        shared.writes.router.sent(key, node, Some(Sent { id, process, at: now, bytes }));
        shared.frames.bulk(node, bytes).forwards.push(forward);
        Ok(())
    }

    /// Lets leaders report new sizes, and follow compactions. The core calls this regularly.
    pub(super) fn settle_writes_regularly(&mut self, now: Duration) -> Result<(), Fatal> {
        for (root, range) in self.shared.writes.awake.clone() {
            if range != root {
                self.shared.writes.due_data.extend(self.ranges.led.get(&range));
            } else if self.groups[root].root.as_ref().is_some_and(|root| root.is_unsettled) {
                let group = self.groups.get_mut(root).expect("the root is awake");
                let mut ranges = group.uncompacted().map_err(state_error)?;
                group.root.iter_mut().for_each(|root| root.is_unsettled = !ranges.is_empty());
                ranges.retain(|range| self.ranges.led.contains(range));
                ranges.into_iter().try_for_each(|range| self.wake(now, range))?;
            }
        }
        Ok(())
    }

    /// The data ranges that hold up the writes or the watches of this node.
    pub(super) fn stalled_ranges(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let patience = STALLED_AFTER_TIMEOUTS * self.shared.config.replica.election_timeout;
        let writes = self.shared.writes.router.stalled(now, patience);
        let watches = self.queries.holding_up_watches(now, patience);
        let mut found = self.describe_stalled(writes, "writes")?;
        found.extend(self.describe_stalled(watches, "watches")?);
        Ok(found)
    }

    /// One problem for each keyspace whose data ranges hold up `what`. There is none if the root has no leader, which stops
    /// all its ranges, or for a range that was lost.
    fn describe_stalled(&self, ranges: Vec<RangeId>, what: &str) -> Result<Vec<Problem>, Fatal> {
        let has_leader =
            |root| self.shared.store.replica(root).is_some_and(|own| own.raft().leader().is_some());
        let (catalog, mut by_root) = (self.machine().view(), BTreeMap::<_, Vec<_>>::new());
        for range in ranges {
            if let Some(range) = catalog.descriptor(range).map_err(state_error)?
                && let Some(root) = range.root().filter(|&root| has_leader(root))
                && !range.placement.is_lost(&self.shared.nodes.all)
            {
                by_root.entry(root).or_default().push(range);
            }
        }
        let bound = |key: &Bytes| if key.is_empty() { String::new() } else { mvcc::shown_key(key) };
        let mut found = Vec::new();
        for (root, ranges) in by_root {
            let Some(Placed { keyspace, .. }) = self.placed(root)? else { continue };
            let (name, first) = (&keyspace.name, &ranges[0]);
            let (id, start, end) = (first.id().0, bound(&first.start), bound(&first.end));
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

impl<E: Engine> super::range::NodeState<E> {
    fn begin_call(&mut self, now: Duration, call: Call<Client>) {
        self.writes.router.begin(
            now,
            call,
            self.config.normal_priority.requests_max.unwrap_or(usize::MAX),
        );
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Takes the request of a local client if this is a root, and one data range can execute it. Otherwise returns it.
    pub(super) fn route_to_data_range(
        &mut self,
        now: Duration,
        origin: Origin,
        command: Command,
    ) -> Option<Command> {
        let (Origin::Local(token), Some(layout)) = (origin, self.group.machine.layout()) else {
            return Some(command);
        };
        let Some(range) = layout.only_range(&command.request).map(RangeId) else {
            return Some(command);
        };
        // It is load for the data range.
        self.group.requests -= 1;
        self.shared.begin_call(
            now,
            Call { client: Client::Local(token), root: self.group.range, range, command },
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
