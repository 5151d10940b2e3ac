//! Passes the writes of clients and the subrequests of coordinators to the router, and sends its calls.
//!
//! The shard of a sequencer can route any write. But it would then limit the whole keyspace, so a frontend sends a write to the shard of
//! its data range. That shard *redirects* to the sequencer whatever it cannot complete. The shard of the sequencer never redirects.

use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId, RangeDescriptor, RangeRef};
use control::NodeView;
use keyspace::{Command, Error, Request, Response};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use placement::ReplicaState;

use super::router::{Call, CallId};
use super::sequencer_update::Followed;
use super::{Recipient, Writes};
use crate::peers::forwarder::{Destination, Forward};
use crate::peers::subscriptions::Waiter;
use crate::range::commit_wait::expected_refusal;
use crate::range::{ShardState, Turn};
use crate::split::SplitMessage;
use crate::{Address, Fatal, Origin, Shard, Token};

/// The request of a client that has had no effect, and continues in the shard of its sequencer.
#[derive(Debug)]
pub struct Redirect {
    sequencer: RangeRef,
    command: Command,
    /// Whether it goes to the sequencer's leader, although its own keys are in one range.
    needs_coordinator: bool,
}

impl Followed {
    /// The data range for a write, unless the sequencer may have to refuse it.
    fn range_for(
        &self,
        now: Duration,
        node: &NodeView,
        sequencer: RangeRef,
        request: &Request,
    ) -> Option<RangeId> {
        let replica = self.replica?;
        if replica.is_stopped || replica.is_corrupt || sequencer.is_older_than(replica.generation) {
            return None;
        }
        let state = self.state.as_ref()?;
        let leader = replica.leader.map(|leader| leader.node);
        if replica.has_commit_wait
            && expected_refusal(now, node, leader, state.mirror.view()) != Ok(None)
        {
            return None;
        }
        state.layout.only_range(request)
    }
}

impl Writes {
    /// Tells the router the leader of a data range. It keeps only the ranges of known layouts, with which it forgets them again.
    pub(in crate::split) fn suggest_leader(
        &mut self,
        sequencer: RangeId,
        range: RangeId,
        node: NodeId,
    ) {
        if self.sequencer_state(sequencer).is_some_and(|state| state.layout.range(range).is_some())
        {
            self.router.suggest(range, node);
        }
    }
}

impl<E: Engine> Shard<E> {
    /// See [`Input::Write`](crate::Input::Write).
    pub(crate) fn write(
        &mut self,
        now: Duration,
        keyspace: KeyspaceId,
        sequencer: RangeRef,
        token: Token,
        command: Command,
    ) -> Result<(), Fatal> {
        let followed = self.shared.writes.follow(now, sequencer.id, keyspace);
        if let Some(early) = &mut followed.early_writes {
            early.push((sequencer, token, command));
            return Ok(());
        }
        let Some(range) = followed.range_for(now, &self.shared.node, sequencer, &command.request)
        else {
            return self.redirect(
                now,
                token,
                Redirect { sequencer, command, needs_coordinator: false },
            );
        };
        // The response will wait for the decision (R3).
        self.shared.writes.await_sequencer(sequencer.id, self.shared.config.node);
        let call =
            Call { client: Recipient::Client(token), sequencer: sequencer.id, range, command };
        self.shared.begin_call(now, keyspace, call);
        Ok(())
    }

    fn redirect(&mut self, now: Duration, token: Token, redirect: Redirect) -> Result<(), Fatal> {
        let shard = self.shared.writes.sequencers[&redirect.sequencer.id].shard;
        if shard == self.shared.shard {
            return self.redirected(now, token, redirect);
        }
        self.shared.output.redirects.push((shard, token, redirect));
        Ok(())
    }

    pub(crate) fn redirected(
        &mut self,
        now: Duration,
        token: Token,
        redirect: Redirect,
    ) -> Result<(), Fatal> {
        let Redirect { sequencer, command, needs_coordinator } = redirect;
        let origin = Origin::Local(token);
        if !needs_coordinator {
            return self.request(now, sequencer, origin, command);
        }
        match self.admit(now, sequencer, origin)? {
            Ok(mut turn) => turn.request(now, origin, command),
            Err(error) => self.shared.answer(sequencer.id, 0, origin, Err(error)),
        }
        Ok(())
    }

    /// Passes the answers of data ranges through the router, to clients and coordinators.
    pub(super) fn take_answers(&mut self, now: Duration) -> Result<(), Fatal> {
        let Writes { router, sequencers, .. } = &mut self.shared.writes;
        for sequencer in router.take_sequencers_to_check() {
            match sequencers.get(&sequencer) {
                Some(Followed { replica: Some(replica), state: Some(state), .. })
                    if !replica.is_stopped =>
                {
                    router.sequencer_reached(sequencer, state.mirror.view().revision())
                }
                _ => router.sequencer_stopped(sequencer),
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
        let Call { client, sequencer, command, .. } = call;
        let token = match client {
            Recipient::Client(token) => token,
            Recipient::Coordinator(id) => {
                if let Some(group) = self.groups.get_mut(sequencer)
                    && let Some(replica) = group.range_role.sequencer_mut()
                {
                    replica.coordinator.answered(now, id, answer);
                    self.shared.writes.due_sequencers.insert(sequencer);
                }
                return Ok(());
            }
        };
        let needs_coordinator = match answer {
            // Other ranges have keys of its lease.
            Err(Error::NeedsCoordinator) => true,
            // The local sequencer has a new layout, in which the request begins again.
            Err(Error::RangeChanged) => false,
            answer => {
                self.shared.answer(sequencer, 0, Origin::Local(token), answer);
                return Ok(());
            }
        };
        self.redirect(
            now,
            token,
            Redirect { sequencer: RangeRef::current(sequencer), command, needs_coordinator },
        )
    }

    /// Why a call that has had no effect must not be sent: its keys have another range now, or its sequencer has ended.
    fn outdated(&self, Call { sequencer, range, command, .. }: &Call<Recipient>) -> Option<Error> {
        let Some(layout) =
            self.shared.writes.sequencer_state(*sequencer).map(|state| &state.layout)
        else {
            return Some(self.absent(*sequencer, Origin::None));
        };
        layout
            .range(*range)
            .is_none_or(|span| span.refuses(&command.request))
            .then_some(Error::RangeChanged)
    }

    /// Sends a call to the most likely leader of its range, which may be on this node.
    pub(super) fn send_call(&mut self, now: Duration, call: CallId) {
        if let Some(error) = self.outdated(self.shared.writes.router.call(call)) {
            return self.shared.writes.router.end(call, Err(error));
        }
        // Without a node, the router tries again after a pause.
        let Some(to) = self.choose_destination(now, call) else { return };
        if to.peer != self.shared.config.node {
            return self.shared.forward_call(now, call, to);
        }
        let Writes { router, exchange, shards, .. } = &mut self.shared.writes;
        let (command, _) = router.sent(call, to.peer, None);
        let shard = shards.at(to.address);
        if shard != self.shared.shard {
            router.limit_wait(now, call, to.peer);
        }
        exchange.send(shard, SplitMessage::Call(call, to.range, command));
    }

    fn choose_destination(&mut self, now: Duration, call: CallId) -> Option<Destination> {
        let catalog = self.catalog();
        let ShardState { writes, store, config, contacts, forwarder, node: view, .. } =
            &mut self.shared;
        let Call { sequencer, range, .. } = *writes.router.call(call);
        let address = Address::of_data_range(range);
        let Followed { keyspace, replica, .. } = writes.sequencers[&sequencer];
        let has_commit_wait = replica.is_some_and(|sequencer| sequencer.has_commit_wait);
        let at = |peer| Destination {
            peer,
            range,
            sequencer: Some(sequencer),
            address,
            has_commit_wait,
        };
        let leader =
            store.replica(range).and_then(|replica| replica.node_of(replica.raft().leader()?));
        let silent = writes.router.silent_node(range);
        // Most calls go to a known leader, so the iterator reads the catalog only when it gets that far.
        let replicas = std::iter::once_with(|| placed_on(&catalog, range, silent)).flatten();
        // A stalled shard refuses nothing, so without a local replica the router would not learn of its successor.
        let is_stalled = |node| {
            [address, Address::of(keyspace)]
                .iter()
                .any(|one| view.nodes.is_stalled_for(node, one.0))
        };
        let is_usable = |node| {
            if node == config.node {
                return !writes.exchange.is_silent(writes.shards.at(address));
            }
            !(contacts.is_unreachable(node) || view.links.is_cut_off(node) || is_stalled(node))
        };
        let has_room = |peer, command: &Command| forwarder.has_room(at(peer), &command.request);
        writes
            .router
            .choose(now, call, leader.into_iter().chain(replicas), is_usable, has_room)
            .map(at)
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

    pub(super) fn begin_call(
        &mut self,
        now: Duration,
        keyspace: KeyspaceId,
        call: Call<Recipient>,
    ) {
        self.writes.follow(now, call.sequencer, keyspace);
        self.writes.router.begin(
            now,
            call,
            self.config.normal_priority.requests_max.unwrap_or(usize::MAX),
        );
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Takes the request of a local client if this is a sequencer, and one data range can execute it. Otherwise returns it.
    pub(crate) fn route_to_data_range(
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
            self.group.keyspace_id,
            Call { client: Recipient::Client(token), sequencer: self.group.range, range, command },
        );
        None
    }
}

/// The nodes of a range, beginning with its planned leader, or after a `silent` node.
///
/// A node whose first shard is stalled cannot report that, and the frames of its other shards make it seem reachable.
fn placed_on(catalog: &View, range: RangeId, silent: Option<NodeId>) -> Vec<NodeId> {
    let Ok(Some(RangeDescriptor { placement, .. })) = catalog.descriptor(range) else {
        return Vec::new();
    };
    let replicas =
        placement.replicas.iter().filter(|replica| replica.state() != ReplicaState::Removed);
    let mut replicas: Vec<_> = replicas.collect();
    replicas.sort_by_key(|replica| {
        (replica.state() != ReplicaState::Active, replica.node != placement.leader)
    });
    let mut nodes: Vec<_> = replicas.into_iter().map(|replica| NodeId(replica.node)).collect();
    if let Some(at) = nodes.iter().position(|&node| Some(node) == silent) {
        nodes.rotate_left(at + 1);
    }
    nodes
}
