//! Evaluates changes of the catalog, on the leader of the system range.

use std::time::Duration;

use catalog::{Facts, Outcome, VoteChange};
use keyspace::{Caller, Command, Error, Route};
use mvcc::engine::Engine;
use raft::{MembershipChange, MembershipStep, Payload, ReplicaId};

use crate::Origin;
use crate::range::Turn;

/// The pause before the leader evaluates a change again that had to wait.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// Whether the system range evaluates a request like any other range. The catalog refuses the writes of clients.
pub(crate) fn is_ordinary(command: &Command) -> bool {
    let may_run = command.caller == Caller::Node || command.request.route() != Route::Leader;
    may_run && !command.request.concerns_cluster()
}

impl<E: Engine> Turn<'_, E> {
    pub(crate) fn change_catalog(
        &mut self,
        now: Duration,
        origin: Origin,
        command: Command,
        deadline: Duration,
    ) {
        let Some(facts) = self.facts(now) else {
            return self.answer(origin, Err(Error::NoReplica));
        };
        let limits = self.shared.config.settings.catalog_limits;
        let evaluate = |txn: &mut keyspace::Transaction<'_>| {
            catalog::evaluate(txn, &command.request, &facts, &limits)
        };
        let (Outcome { response, votes }, write_batch) =
            match self.group.machine.transact(&command, evaluate) {
                Ok(evaluated) => evaluated,
                Err(error) => return self.answer_when_confirmed(origin, Err(error)),
            };
        assert!(
            write_batch.is_some() || votes.is_none(),
            "the record of a node changes with its vote"
        );
        let waits = response.is_none();
        match (write_batch, response) {
            (Some(context), response) => {
                let payload = match votes {
                    Some(change) => {
                        let steps = vec![membership_step(change)];
                        Payload::membership(MembershipChange {
                            steps,
                            context,
                            ..MembershipChange::default()
                        })
                    }
                    None => Payload::Data(context),
                };
                self.propose(
                    now,
                    vec![payload],
                    response.map(|response| (origin, Box::new(Ok(response)))),
                );
            }
            (None, Some(response)) if origin != Origin::None => {
                self.answer_when_confirmed(origin, Ok(response))
            }
            (None, _) => {}
        }
        if waits && origin != Origin::None {
            self.request_waits(origin, command, deadline);
            self.group.routes.change_at.get_or_insert(now + RETRY_AFTER);
            if let Some(first) = self.shared.node.first_mut() {
                first.control.refresh_survey();
            }
        }
    }

    /// The facts that the evaluation of a change needs. `None` unless this is the first shard, which alone has a replica of the catalog.
    fn facts(&mut self, now: Duration) -> Option<Facts> {
        // Requests that have waited for this leader are evaluated before the end of the turn.
        let leadership = control::Leadership {
            leader: self.group.leader,
            is_serving: true,
            may_propose: self.group.may_propose(),
        };
        self.shared.node.first_mut()?.control.set_leadership(now, leadership);
        self.shared.observe_nodes(now);
        // Consensus refuses a change while a lease under an earlier membership may last. A lease under the current one
        // usually lasts as long, and then permits the change immediately.
        let _lease = self.shared.store.lease(self.group.range, now);
        let possible_at = self.raft_mut().membership_change_possible_at(now);
        let raft = self.raft();
        let shared = &self.shared;
        let membership =
            Some(raft.membership()).filter(|own| possible_at.is_some() && !own.is_joint());
        let control = &shared.node.first()?.control;
        Some(Facts {
            leader: shared.config.node.0,
            unix_time_s: shared.node.unix_time_s,
            connected_for: shared
                .contacts
                .connected()
                .map(|(node, since)| (node.0, now.saturating_sub(since)))
                .collect(),
            matched: raft.peers().map(|peer| (peer.id.get(), peer.matched.0)).collect(),
            last_index: raft.last().index.0,
            unheard: shared
                .node
                .nodes
                .all
                .iter()
                .filter(|node| !node.unheard.is_empty())
                .map(|node| (node.id, node.unheard.clone()))
                .collect(),
            lagging: (shared.node.nodes.all.iter())
                .filter(|node| node.is_lagging)
                .map(|node| node.id)
                .collect(),
            conditions: control
                .trusted_nodes(now)
                .iter()
                .map(|one| (one.id, (one.health, one.disk)))
                .collect(),
            replicas: membership
                .map(|own| own.members().iter().map(|&id| (id.get(), own.is_voter(id))).collect()),
            may_change_votes: membership.is_some() && possible_at.is_some_and(|at| at <= now),
            smallest_disk_bytes: shared.node.nodes.smallest_disk_bytes,
            survey: control.survey().clone(),
        })
    }
}

fn membership_step(change: VoteChange) -> MembershipStep {
    let replica = |id| ReplicaId::new(id).expect("nodes have ids other than 0");
    match change {
        VoteChange::AddVoter(id) => MembershipStep::AddVoter(replica(id)),
        VoteChange::AddLearner(id) => MembershipStep::AddLearner(replica(id)),
        VoteChange::Remove(id) => MembershipStep::Remove(replica(id)),
    }
}
