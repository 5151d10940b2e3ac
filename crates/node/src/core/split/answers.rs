//! Connects [`Queries`](super::queries::Queries) and [`Inquiries`](super::inquiries::Inquiries) to the replicas, the frames and
//! the worker threads. A query for a local replica takes the same steps as one for a peer, without the frames.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use catalog::{Catalog as _, SYSTEM_RANGE};
use etcd::Error;
use etcd::split::{Answer, Query};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use placement::{Health, ReplicaState};
use prost::Message as _;

use super::queries::{Asked, Patience, Reply};
use crate::core::range::NodeState;
use crate::core::range::table::state_error;
use crate::core::{Core, CoreConfig, Fatal, Task, TaskKind, Token};
use crate::wire::pb::Nothing;
use crate::wire::query::{Outcome, QueryMessage, QueryReply};
use crate::wire::request::{decode_error, encode_error};

impl CoreConfig {
    pub(in crate::core) fn query_patience(&self) -> Patience {
        Patience { silence: self.replica.election_timeout / 4, timeout: self.request_timeout }
    }
}

impl<E: Engine> Core<E> {
    /// Begins a query. Its result will be in [`Output::answers`](crate::core::Output::answers).
    pub(in crate::core) fn query(
        &mut self,
        now: Duration,
        range: RangeId,
        token: Token,
        query: Query,
    ) -> Result<(), Fatal> {
        let asked = Asked { id: self.shared.id(), range, is_large: query.is_large(), query };
        self.queries.add(now, token, self.party_of(range)?, asked);
        Ok(())
    }

    /// Sends and answers the queries that can continue. The core calls this in each turn.
    pub(in crate::core) fn run_queries(&mut self, now: Duration) -> Result<(), Fatal> {
        let view = |range| Some(self.groups.get(range)?.machine.view());
        for (from, asked) in self.inquiries.release(now, view) {
            self.inquire(now, from, asked)?;
        }
        for (from, id) in self.inquiries.reminders(now) {
            self.reply_to_query(now, from, id, Reply::Working);
        }
        let replicas =
            |range| self.shared.replicas_to_ask(&self.groups[SYSTEM_RANGE].machine.view(), range);
        for (node, asked) in self.queries.poll(now, replicas) {
            if node == self.shared.config.node {
                self.inquire(now, node, asked)?;
                continue;
            }
            let Asked { id, range, query, is_large } = asked;
            let message =
                QueryMessage { id, range: range.0, query: query.encode_to_vec().into(), is_large };
            self.shared.frames.bulk(node, message.encoded_len()).queries.push(message);
        }
        self.shared.output.answers.append(&mut self.queries.take_answers());
        Ok(())
    }

    /// Processes the queries and replies in a frame. They are copied, so that they do not keep the whole frame in memory.
    pub(in crate::core) fn receive_queries(
        &mut self,
        now: Duration,
        from: NodeId,
        queries: Vec<QueryMessage>,
        replies: Vec<QueryReply>,
    ) -> Result<(), Fatal> {
        for QueryMessage { id, range, query, is_large } in queries {
            match Query::decode(Bytes::copy_from_slice(&query)) {
                Ok(query) => {
                    self.inquire(now, from, Asked { id, range: RangeId(range), query, is_large })?
                }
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
            self.queries.replied(now, from, id, reply);
        }
        Ok(())
    }

    /// The state of the local replica of a range, if it is awake, and neither blank nor damaged.
    #[must_use]
    pub fn sound_view(&self, range: RangeId) -> Option<View> {
        let group = self.groups.get(range).filter(|_| !self.erasures.is_running(range))?;
        (!group.is_damaged && group.machine.applied().index > 0).then(|| group.machine.view())
    }

    /// The range that stands for the keyspace of a range, where keyspaces get fair shares.
    fn party_of(&self, range: RangeId) -> Result<RangeId, Fatal> {
        let descriptor = self.machine().view().descriptor(range).map_err(state_error)?;
        Ok(descriptor.and_then(|descriptor| descriptor.root()).unwrap_or(range))
    }

    /// Lets the local replica answer a query, now or later.
    fn inquire(&mut self, now: Duration, from: NodeId, asked: Asked) -> Result<(), Fatal> {
        let (id, range) = (asked.id, asked.range);
        self.turn_for_new(now, range)?;
        let view = self
            .sound_view(range)
            .map(|view| self.shared.holds.receive(now, range.0, &asked.query, view));
        let reply = match view {
            _ if self.inquiries.is_running(from, id) => Some(Reply::Working),
            // A blank replica is about to inherit its keys.
            None if self.awaited_heirs().any(|heir| heir == range) => {
                (!self.inquiries.hold(now, from, asked)).then_some(Reply::Refused)
            }
            None => Some(Reply::Refused),
            Some(view) if !asked.query.is_answerable_in(&view) => {
                (!self.inquiries.hold(now, from, asked)).then_some(Reply::Refused)
            }
            Some(view) if asked.is_large => self.answer_aside(now, from, asked, view)?,
            Some(view) => {
                let answer = asked.query.answer_if_small(&view, &self.shared.config.machine.limits);
                Some(answer.map_or(Reply::Large, Reply::Done))
            }
        };
        reply.into_iter().for_each(|reply| self.reply_to_query(now, from, id, reply));
        Ok(())
    }

    /// Passes a query to a worker thread, or returns a refusal.
    fn answer_aside(
        &mut self,
        now: Duration,
        from: NodeId,
        asked: Asked,
        view: View,
    ) -> Result<Option<Reply>, Fatal> {
        let (id, keyspace) = (asked.id, self.party_of(asked.range)?);
        if !self.inquiries.begin(now, from, id, keyspace) {
            return Ok(Some(Reply::Refused));
        }
        let limits = self.shared.config.machine.limits.clone();
        let mut task = Task::once(TaskKind::Scan, move || {
            let answer = asked.query.answer(&view, &limits);
            Box::new(move |core: &mut Core<E>, now| {
                core.inquiries.end(from, id);
                core.reply_to_query(now, from, id, Reply::Done(answer));
                Ok(())
            })
        });
        task.range = Some(keyspace);
        self.shared.output.tasks.push(task);
        Ok(None)
    }

    fn reply_to_query(&mut self, now: Duration, to: NodeId, id: u64, reply: Reply) {
        if to == self.shared.config.node {
            return self.queries.replied(now, to, id, reply);
        }
        let outcome = match reply {
            Reply::Done(Ok(answer)) => Some(Outcome::Answer(answer.encode_to_vec().into())),
            Reply::Done(Err(error)) => Some(Outcome::Error(encode_error(&error))),
            Reply::Large => Some(Outcome::Large(Nothing {})),
            Reply::Working => Some(Outcome::Working(Nothing {})),
            Reply::Refused => None,
        };
        let reply = QueryReply { id, outcome };
        self.shared.frames.bulk(to, reply.encoded_len()).query_replies.push(reply);
    }
}

impl<E: Engine> NodeState<E> {
    /// The nodes that may have the data of a range. This node is first, and then the nearest ones that can be reached.
    fn replicas_to_ask(&self, catalog: &View, range: RangeId) -> Result<Vec<NodeId>, Error> {
        let Some(descriptor) = catalog.descriptor(range)? else {
            return if catalog.was_deleted(range)? {
                Err(Error::KeyspaceNotFound)
            } else {
                Ok(Vec::new())
            };
        };
        let (placement, own) = (&descriptor.placement, self.config.node);
        let states = [ReplicaState::Active, ReplicaState::Leaving, ReplicaState::Joining];
        let mut replicas: Vec<_> = states
            .into_iter()
            .flat_map(|state| placement.with(state))
            .filter(|one| !one.is_damaged && !one.is_isolated)
            .collect();
        replicas.sort_by_key(|replica| {
            let (id, node) = (NodeId(replica.node), self.nodes.get(NodeId(replica.node)));
            let is_up = self.nodes.is_up(id) && !self.unreachable.contains(&id);
            let serves = placement.serving().any(|one| one.node == id.0);
            let is_sound =
                node.is_some_and(|node| node.relay == 0 && node.health == Health::Steady);
            let closeness = self.nodes.get(own).zip(node).map(|(own, node)| own.closeness(node));
            Reverse((
                id == own && serves,
                is_up,
                serves,
                is_sound,
                closeness,
                id.0 == placement.leader,
            ))
        });
        Ok(replicas.into_iter().map(|replica| NodeId(replica.node)).collect())
    }
}
