//! Reads data ranges with queries, which any replica can answer (R2).
//!
//! [`OutgoingQueries`] decides where the queries of this node go, and [`IncomingQueries`] keeps those that its replicas cannot answer
//! yet. This module connects both with the replicas, the frames and the worker threads. A query for a local replica takes the same steps
//! as one for a peer, without the frames.
//!
//! Most small queries do not get here. The core tells the frontends which replica has answered, and they ask that one directly for a while.
//! They return to the core with each query that it does not answer at once.

mod held_watches;
mod incoming;
mod outgoing;
mod routes;

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use catalog::Catalog as _;
use keyspace::Error;
use keyspace::split::{Answer, Query};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use placement::{Health, Placement, ReplicaState};
use prost::Message as _;

pub(crate) use self::incoming::IncomingQueries;
pub(crate) use self::outgoing::OutgoingQueries;
use self::outgoing::{QueryTimeouts, RangeQuery, Reply};
use self::routes::Route;
pub(crate) use self::routes::Routes;
use crate::Address;
use crate::range::ShardState;
use crate::range::table::state_error;
use crate::wire::pb::Nothing;
use crate::wire::query::{Outcome, QueryMessage, QueryReply};
use crate::wire::request::{decode_error, encode_error};
use crate::{CoreConfig, Fatal, Shard, Task, TaskKind, Token};

impl CoreConfig {
    pub(crate) fn query_timeouts(&self) -> QueryTimeouts {
        QueryTimeouts {
            silence: self.replica.election_timeout / 4,
            timeout: self.settings.request_timeout,
        }
    }
}

impl<E: Engine> Shard<E> {
    /// Begins a query. Its result will be in [`Output::answers`](crate::Output::answers).
    pub(crate) fn query(
        &mut self,
        now: Duration,
        range: RangeId,
        token: Token,
        query: Query,
    ) -> Result<(), Fatal> {
        let asked = RangeQuery { id: self.shared.id(), range, is_large: query.is_large(), query };
        let keyspace = self.route(range)?.first_range;
        self.outgoing_queries.add(now, token, keyspace, asked);
        Ok(())
    }

    /// Sends and answers the queries that can continue. The core calls this in each turn.
    pub(crate) fn run_queries(&mut self, now: Duration) -> Result<(), Fatal> {
        let view = |range| Some(self.groups.get(range)?.machine.view());
        for (from, asked) in self.incoming_queries.release(now, view) {
            self.serve_query(now, from, asked)?;
        }
        for (from, id) in self.incoming_queries.reminders(now) {
            self.reply_to_query(now, from, id, Reply::Working);
        }
        if self.outgoing_queries.next_deadline().is_none() {
            return Ok(());
        }
        let catalog = self.catalog();
        let replicas = |range| match &self.query_routes.get(&catalog, range)?.placement {
            Some(placement) => Ok(self.shared.replicas_to_ask(placement)),
            None if catalog.was_deleted(range)? => Err(Error::KeyspaceNotFound),
            // The local sequencer can know a new range before the local catalog does. The query then tries again.
            None => Ok(Vec::new()),
        };
        for (node, asked) in self.outgoing_queries.poll(now, replicas) {
            // The local replica may be in another shard.
            let address =
                self.query_routes.get(&catalog, asked.range).map_err(state_error)?.address;
            if node == self.shared.config.node && self.shared.is_own(address) {
                self.serve_query(now, node, asked)?;
                continue;
            }
            let RangeQuery { id, range, query, is_large } = asked;
            let message =
                QueryMessage { id, range: range.0, query: query.encode_to_vec().into(), is_large };
            self.shared.frames.bulk(node, address, message.encoded_len()).queries.push(message);
        }
        self.shared.output.answers.append(&mut self.outgoing_queries.take_answers());
        Ok(())
    }

    /// Processes the queries and replies in a frame. They are copied, so that they do not keep the whole frame in memory.
    pub(crate) fn receive_queries(
        &mut self,
        now: Duration,
        from: NodeId,
        queries: Vec<QueryMessage>,
        replies: Vec<QueryReply>,
    ) -> Result<(), Fatal> {
        for QueryMessage { id, range, query, is_large } in queries {
            match Query::decode(Bytes::copy_from_slice(&query)) {
                Ok(query) => self.serve_query(
                    now,
                    from,
                    RangeQuery { id, range: RangeId(range), query, is_large },
                )?,
                Err(_) => self.reply_to_query(now, from, id, Reply::Refused),
            }
        }
        for QueryReply { id, outcome } in replies {
            let reply = match outcome {
                Some(Outcome::Answer(answer)) => Answer::decode(Bytes::copy_from_slice(&answer))
                    .map_or(Reply::Refused, |answer| Reply::Done(Ok(answer))),
                Some(Outcome::Error(error)) => Reply::Done(Err(decode_error(error))),
                Some(Outcome::Large(_)) => Reply::Large,
                Some(Outcome::Working(_)) => Reply::Working,
                None => Reply::Refused,
            };
            if from != self.shared.config.node
                && matches!(reply, Reply::Done(Ok(_)))
                && let Some(range) = self.outgoing_queries.range_of(id)
            {
                self.shared.output.answerers.insert(range, from);
            }
            self.outgoing_queries.replied(now, from, id, reply);
        }
        Ok(())
    }

    /// The state of the local replica of a range, if it is awake, and neither uninitialized nor corrupt.
    #[must_use]
    pub fn sound_view(&self, range: RangeId) -> Option<View> {
        if self.erasures.is_running(range) {
            return None;
        }
        let group = self.groups.get(range)?;
        (!group.is_corrupt && group.machine.applied().index > 0).then(|| group.machine.view())
    }

    /// Whether the catalog wants the clients of this node to use a local replica of a range, in any shard.
    pub fn is_served_locally(&mut self, range: RangeId) -> bool {
        let own = self.shared.config.node.0;
        let placement = self.route(range).ok().and_then(|route| route.placement.as_ref());
        placement.is_some_and(|placement| placement.serving().any(|one| one.node == own))
    }

    fn route(&mut self, range: RangeId) -> Result<&Route, Fatal> {
        let catalog = self.catalog();
        self.query_routes.get(&catalog, range).map_err(state_error)
    }

    /// Lets the local replica answer a query, now or later.
    fn serve_query(&mut self, now: Duration, from: NodeId, asked: RangeQuery) -> Result<(), Fatal> {
        let id = asked.id;
        let range = asked.range;
        self.turn_for_new(now, range)?;
        // A snapshot or a copy may need an older view than the current one.
        let view = self
            .sound_view(range)
            .map(|view| self.shared.holds.receive(now, range, &asked.query, view));
        if self.incoming_queries.is_running(from, id) {
            self.reply_to_query(now, from, id, Reply::Working);
            return Ok(());
        }
        if self.groups.get(range).is_some_and(|group| group.is_data_range()) {
            self.shared.output.queried.insert(range);
        }
        match view {
            // An uninitialized replica is about to inherit its keys.
            None if self.is_inheriting(range) => self.postpone_query(now, from, asked),
            None => self.reply_to_query(now, from, id, Reply::Refused),
            Some(view) if !asked.query.is_answerable_in(&view) => {
                self.postpone_query(now, from, asked)
            }
            Some(view) if asked.is_large => self.answer_in_worker(now, from, asked, view)?,
            // If the answer is not small, the sender must first find room in its window for large queries. The same holds when the
            // keyspace has used its share of this turn: one frame can bring hundreds of queries that are each just small enough.
            Some(view) => {
                let keyspace = self.groups[range].first_range();
                let share = self.shared.writes.shares.entry(keyspace).or_default();
                let used = share.query_bytes(asked.query.is_urgent);
                let answer =
                    asked.query.answer_if_small(&view, &self.shared.config.machine.limits, used);
                self.reply_to_query(now, from, id, answer.map_or(Reply::Large, Reply::Done));
            }
        }
        Ok(())
    }

    /// Keeps a query until its replica has caught up, or refuses it.
    fn postpone_query(&mut self, now: Duration, from: NodeId, asked: RangeQuery) {
        let id = asked.id;
        // A data range applies a write only when its sequencer has the decision.
        if let Some(sequencer) = self.groups.get(asked.range).map(|group| group.first_range()) {
            self.subscribe(now, asked.range);
            self.shared.writes.await_sequencer(sequencer, self.shared.config.node);
        }
        if !self.incoming_queries.hold(now, from, asked) {
            self.reply_to_query(now, from, id, Reply::Refused);
        }
    }

    /// Passes a query to a worker thread, or refuses it.
    fn answer_in_worker(
        &mut self,
        now: Duration,
        from: NodeId,
        asked: RangeQuery,
        view: View,
    ) -> Result<(), Fatal> {
        let id = asked.id;
        let keyspace = self.route(asked.range)?.first_range;
        if !self.incoming_queries.begin(now, from, id, keyspace) {
            self.reply_to_query(now, from, id, Reply::Refused);
            return Ok(());
        }
        let limits = self.shared.config.machine.limits.clone();
        let kind = if asked.query.is_urgent { TaskKind::Urgent } else { TaskKind::Scan };
        let mut task = Task::once(kind, move || {
            let answer = asked.query.answer(&view, &limits);
            Box::new(move |core: &mut Shard<E>, now| {
                core.incoming_queries.end(from, id);
                core.reply_to_query(now, from, id, Reply::Done(answer));
                Ok(())
            })
        });
        task.range = Some(keyspace);
        self.shared.output.tasks.push(task);
        Ok(())
    }

    fn reply_to_query(&mut self, now: Duration, to: NodeId, id: u64, reply: Reply) {
        let address = Address::of_reply(id);
        if to == self.shared.config.node && self.shared.is_own(address) {
            return self.outgoing_queries.replied(now, to, id, reply);
        }
        let outcome = match reply {
            Reply::Done(Ok(answer)) => Some(Outcome::Answer(answer.encode_to_vec().into())),
            Reply::Done(Err(error)) => Some(Outcome::Error(encode_error(&error))),
            Reply::Large => Some(Outcome::Large(Nothing {})),
            Reply::Working => Some(Outcome::Working(Nothing {})),
            Reply::Refused => None,
        };
        let reply = QueryReply { id, outcome };
        self.shared.frames.bulk(to, address, reply.encoded_len()).query_replies.push(reply);
    }
}

impl<E: Engine> ShardState<E> {
    /// The nodes that may have the data of a range. This node is first, and then the nearest ones that can be reached.
    fn replicas_to_ask(&self, placement: &Placement) -> Vec<NodeId> {
        let own = self.config.node;
        let states = [ReplicaState::Active, ReplicaState::Leaving, ReplicaState::Joining];
        let mut replicas: Vec<_> = states
            .into_iter()
            .flat_map(|state| placement.with(state))
            .filter(|one| !one.is_corrupt && !one.is_quarantined)
            .collect();
        replicas.sort_by_key(|replica| {
            let id = NodeId(replica.node);
            let node = self.node.nodes.get(NodeId(replica.node));
            let is_up = self.node.nodes.is_up(id) && !self.contacts.is_unreachable(id);
            let serves = placement.serving().any(|one| one.node == id.0);
            let is_sound =
                node.is_some_and(|node| node.relay == 0 && node.health == Health::Steady);
            let closeness =
                self.node.nodes.get(own).zip(node).map(|(own, node)| own.closeness(node));
            Reverse((
                id == own && serves,
                is_up,
                serves,
                is_sound,
                closeness,
                id.0 == placement.leader,
            ))
        });
        replicas.into_iter().map(|replica| NodeId(replica.node)).collect()
    }
}
