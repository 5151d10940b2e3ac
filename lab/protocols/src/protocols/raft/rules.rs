//! The rules of Raft, checked from the outside.
//!
//! The checks do not trust the replicas: they read from the disks what is durable, and count quorums themselves.
//! They remember everything that any replica ever committed.

use std::collections::{BTreeMap, BTreeSet};

use raft::{
    Body, Entry, LogIndex, LogPosition, Membership, Message, Payload, Raft as Core, ReplicaId, Term,
};

use super::adapter::{Disk, Output, Packet, Replica, node, replica};
use super::observer::Observer;
use super::words::{self, entry, in_full};
use crate::process::{Effect, EffectOf, Input, NodeId, RequestId};
use crate::protocol::{Seen, Verdict};
use crate::words::{listed, names};

/// What the observer has seen so far.
#[derive(Debug, Default)]
pub(super) struct Memory {
    leaders: BTreeMap<Term, NodeId>,
    /// Every entry that was ever on a disk: its payload, and the position of the entry before it.
    written: BTreeMap<LogPosition, (Payload, LogPosition)>,
    /// The committed log: the term of each entry, and the term in which it was committed.
    committed: BTreeMap<LogIndex, (Term, Term)>,
    /// For each index, the first entry that was applied there (its term and text), and the process that applied it.
    applied: BTreeMap<u64, (u64, String, NodeId)>,
    /// For each request, the last committed entry at the time of the request.
    reads: BTreeMap<RequestId, LogIndex>,
    replicas: BTreeMap<NodeId, Known>,
    /// The vote of each replica in each term.
    votes: BTreeMap<(NodeId, Term), ReplicaId>,
}

/// The state of one replica after its previous step.
#[derive(Debug, Default)]
struct Known {
    membership: Membership,
    /// While the replica leads: its term, and the term of each entry of its log.
    led: Option<(Term, Vec<(LogIndex, Term)>)>,
    commit: LogIndex,
}

impl Memory {
    pub(super) fn check(&mut self, seen: &Seen<'_, Observer>, verdict: &mut Verdict) {
        let Some(step) = seen.stepped else { return };
        let id = step.node;
        if matches!(step.input, Input::Start | Input::Restart) {
            self.replicas.insert(id, Known::default());
        }
        if let Input::Request { id, .. } = step.input {
            self.reads.insert(*id, self.last_committed());
        }
        let Some(process) = seen.process(id) else { return };
        verdict.require("no-evidence", process.halted().is_none(), || {
            format!("{id} has stopped: {}", process.halted().unwrap_or_default())
        });
        if step.effects.contains(&Effect::Persist) {
            self.log_matching(seen, id, verdict);
        }
        for (_, _, packet) in seen.sent() {
            if let Packet::Raft(message, _) = packet {
                self.durable_before_sent(&seen.nodes[id.0].disk, id, message, verdict);
            }
        }
        if let Some(core) = process.core() {
            self.election(core, id, verdict);
            // This needs to know whether the replica led before this step, so it comes before `append_only`.
            self.commit(seen, core, id, verdict);
            self.append_only(core, id, verdict);
            let known = self.replicas.entry(id).or_default();
            known.membership = core.membership().clone();
            known.commit = core.committed();
            one_change(seen, core, id, verdict);
        }
        for effect in step.effects {
            self.output(id, effect, verdict);
        }
    }

    /// Checks the entries that a replica applies, and the responses to reads.
    fn output(&mut self, id: NodeId, effect: &EffectOf<Replica>, verdict: &mut Verdict) {
        match effect {
            Effect::Decide(Output::Applied { index, term, what }) => {
                let first = self.applied.entry(*index).or_insert_with(|| (*term, what.clone(), id));
                let same = (first.0, &first.1) == (*term, what);
                verdict.require("state-machine-safety", same, || {
                    let (what, (first_term, first_what, first_id)) = (in_full(what), first);
                    let first_what = in_full(first_what);
                    format!(
                        "{id} applies {what} of term {term} at index {index}, but {first_id} has \
                         applied {first_what} of term {first_term} there"
                    )
                });
            }
            Effect::Reply { id: request, output: Output::Read(index, _) } => {
                let at_least = self.reads.get(request).copied().unwrap_or_default();
                verdict.require("fresh-reads", *index >= at_least.0, || {
                    format!(
                        "{id} answers a read with the state after entry {index}, but entry \
                         {at_least} was already committed when the client sent the request"
                    )
                });
            }
            _ => {}
        }
    }

    /// A replica may only send a vote or an acknowledgement after it has written it to its disk. It must not vote twice
    /// in a term.
    fn durable_before_sent(
        &mut self,
        disk: &Disk,
        id: NodeId,
        message: &Message,
        verdict: &mut Verdict,
    ) {
        let (term, hard_state, last) = (message.term, disk.hard_state, disk.last().index);
        let has_vote = |candidate| {
            hard_state.term > term || (hard_state.term, hard_state.vote) == (term, Some(candidate))
        };
        let (durable, vote) = match &message.body {
            Body::AppendAccepted { matched, .. } => {
                (hard_state.term >= term && last >= *matched, None)
            }
            Body::VoteResponse { granted: true, .. } => (has_vote(message.to), Some(message.to)),
            Body::Vote { .. } => (has_vote(message.from), Some(message.from)),
            _ => (true, None),
        };
        verdict.require("durable-before-sent", durable, || {
            let vote = match hard_state.vote {
                Some(candidate) => format!("a vote for {}", node(candidate)),
                None => "no vote".to_owned(),
            };
            let packet = Packet::Raft(Box::new(message.clone()), None);
            format!(
                "{id} sends \"{packet}\", but its disk has term {}, {vote} and entries up to {last}",
                hard_state.term
            )
        });
        if let Some(candidate) = vote {
            let first = *self.votes.entry((id, term)).or_insert(candidate);
            verdict.require("one-vote", first == candidate, || {
                let (candidate, first) = (node(candidate), node(first));
                format!(
                    "{id} votes for {candidate} in term {term}, in which it has voted for {first}"
                )
            });
        }
    }

    fn last_committed(&self) -> LogIndex {
        self.committed.last_key_value().map_or(LogIndex::ZERO, |(&index, _)| index)
    }

    /// It is sufficient that each position has one payload and one predecessor. By induction, two logs that contain
    /// the same position are then identical up to there.
    fn log_matching(&mut self, seen: &Seen<'_, Observer>, id: NodeId, verdict: &mut Verdict) {
        let disk = &seen.nodes[id.0].disk;
        let mut prev = disk.base.applied;
        for entry in disk.entries.values() {
            let found = (entry.payload.clone(), prev);
            let known = self.written.entry(entry.position()).or_insert_with(|| found.clone());
            let known = known.clone();
            verdict.require("log-matching", known == found, || {
                self.difference(seen, entry.position(), [&found, &known])
            });
            prev = entry.position();
        }
    }

    /// Describes two different entries at one position, and names the processes that have them. If the entries have
    /// different predecessors, it describes these, too.
    fn difference(
        &self,
        seen: &Seen<'_, Observer>,
        at: LogPosition,
        both: [&(Payload, LogPosition); 2],
    ) -> String {
        let other_predecessors = both[0].1 != both[1].1;
        let [one, other] = both.map(|written| {
            let (payload, prev) = written;
            let has =
                |node: &NodeId| written_at(&seen.nodes[node.0].disk, at).as_ref() == Some(written);
            let holders: Vec<NodeId> = NodeId::all(seen.nodes.len()).filter(has).collect();
            let holders = if holders.is_empty() {
                "on a disk that no longer has it".to_owned()
            } else {
                format!("on {}", names(holders))
            };
            let mut text = in_full(&words::text(payload));
            if other_predecessors {
                let before = self.written.get(prev);
                let before = before.map_or_else(String::new, |(payload, _)| {
                    format!(" ({})", in_full(&words::text(payload)))
                });
                text += &format!(", after {}{before},", entry(*prev));
            }
            format!("{text} {holders}")
        });
        format!("{} is {one}, and {other}", entry(at))
    }

    /// Election Safety and Leader Completeness, checked when a replica becomes leader.
    fn election(&mut self, core: &Core, id: NodeId, verdict: &mut Verdict) {
        if !core.is_leader() {
            return;
        }
        let term = core.term();
        let is_new = !self.leaders.contains_key(&term);
        let first = *self.leaders.entry(term).or_insert(id);
        verdict.require("election-safety", first == id, || {
            format!("{first} and {id} both lead term {term}")
        });
        if !is_new {
            return;
        }
        for (&index, &(committed, within)) in self.committed.range(core.truncated().index.next()..)
        {
            let own = core.term_at(index);
            // A leader may lack an entry that was committed in its own term or a later one.
            let complete = own == Some(committed) || within >= term;
            verdict.require("leader-completeness", complete, || {
                format!(
                    "entry {index} of term {committed} was committed, and {id} leads term {term} without it"
                )
            });
        }
    }

    fn append_only(&mut self, core: &Core, id: NodeId, verdict: &mut Verdict) {
        let known = self.replicas.entry(id).or_default();
        if !core.is_leader() {
            known.led = None;
            return;
        }
        let (term, from, to) = (core.term(), core.truncated().index.0 + 1, core.last().index.0);
        let terms: Vec<(LogIndex, Term)> = (from..=to)
            .filter_map(|index| Some((LogIndex(index), core.term_at(LogIndex(index))?)))
            .collect();
        let before = known.led.take().filter(|(led, _)| *led == term);
        let kept = before.is_none_or(|(_, before)| {
            before.iter().all(|&(index, term)| {
                index <= core.truncated().index || core.term_at(index) == Some(term)
            })
        });
        verdict.require("leader-append-only", kept, || {
            format!("{id}, leader of term {term}, overwrote or deleted an entry")
        });
        known.led = Some((term, terms));
    }

    /// Committed entries never change, and a majority of the voters has them on disk.
    fn commit(
        &mut self,
        seen: &Seen<'_, Observer>,
        core: &Core,
        id: NodeId,
        verdict: &mut Verdict,
    ) {
        let before = self.last_committed();
        let known = self.replicas.entry(id).or_default();
        let commit = core.committed();
        for index in (known.commit.0 + 1).max(core.truncated().index.0 + 1)..=commit.0 {
            let index = LogIndex(index);
            let Some(term) = core.term_at(index) else { continue };
            let (first, _) = *self.committed.entry(index).or_insert((term, core.term()));
            verdict.require("commit-is-final", first == term, || {
                format!(
                    "entry {index} of term {first} was committed, and {id} commits entry {index} \
                     of term {term}"
                )
            });
        }
        let is_new = commit > before.max(core.truncated().index);
        let Some(term) = core.term_at(commit).filter(|_| is_new) else { return };
        // If the replica has applied several membership changes in this step, the membership in between is unknown.
        let newly_committed = seen.nodes[id.0].disk.entries.range(known.commit.next()..=commit);
        if newly_committed.filter(changes_members).count() > 1 {
            return;
        }
        let at = LogPosition { index: commit, term };
        let led = known.led.as_ref().is_some_and(|(led, _)| *led == core.term());
        verdict.require("commit-own-term", !led || term == core.term(), || {
            let (leads, at) = (core.term(), entry(at));
            format!("{id} leads term {leads} and commits {at} by counting replicas")
        });
        let holders: BTreeSet<ReplicaId> = NodeId::all(seen.nodes.len())
            .filter(|node| holds(&seen.nodes[node.0].disk, at))
            .map(replica)
            .collect();
        let has_quorum = |membership: &Membership| {
            [&membership.voters, &membership.voters_outgoing]
                .into_iter()
                .all(|half| half.is_empty() || half.intersection(&holders).count() * 2 > half.len())
        };
        let has_quorum = has_quorum(&known.membership) || has_quorum(core.membership());
        verdict.require("commit-is-backed", has_quorum, || {
            let voters = words::voters(core.membership());
            let holders = names(holders.iter().map(|&id| node(id)));
            let at = entry(at);
            format!("{id} commits {at}, which is on the disk of {holders}; the voters are {voters}")
        });
    }
}

fn holds(disk: &Disk, at: LogPosition) -> bool {
    let entry = disk.entries.get(&at.index);
    at.index <= disk.base.applied.index || entry.is_some_and(|entry| entry.term == at.term)
}

/// The payload of the entry at a position of a disk's log, and the position before it.
fn written_at(disk: &Disk, at: LogPosition) -> Option<(Payload, LogPosition)> {
    let entry = disk.entries.get(&at.index).filter(|entry| entry.position() == at)?;
    let prev = disk.entries.range(..at.index).next_back();
    let prev = prev.map_or(disk.base.applied, |(_, entry)| entry.position());
    Some((entry.payload.clone(), prev))
}

fn changes_members((_, entry): &(&LogIndex, &Entry)) -> bool {
    matches!(entry.payload, Payload::Membership(_))
}

/// After the commit index of a replica, its log contains at most one membership change.
fn one_change(seen: &Seen<'_, Observer>, core: &Core, id: NodeId, verdict: &mut Verdict) {
    let after = seen.nodes[id.0].disk.entries.range(core.committed().next()..);
    let changes = after.filter(changes_members).map(|(index, _)| index.to_string());
    let changes: Vec<String> = changes.collect();
    verdict.require("one-change", changes.len() <= 1, || {
        let entries = listed(changes).unwrap_or_default();
        format!(
            "{id} has membership changes in the entries {entries}, and does not know that any of them \
             is committed"
        )
    });
}

/// There is a leader, and every member has applied every committed entry.
pub(super) fn at_end(seen: &Seen<'_, Observer>, verdict: &mut Verdict) {
    let cores = || {
        let processes = seen.nodes.iter().filter_map(|node| node.process.as_ref());
        processes.filter_map(Replica::core)
    };
    let leader = cores().find(|core| core.is_leader());
    verdict.require("ends-when-calm", leader.is_some(), || "there is no leader".to_owned());
    let Some(leader) = leader else { return };
    for core in cores() {
        let is_member = leader.membership().voters.contains(&core.id());
        let is_late = is_member && core.applied() < leader.committed();
        verdict.require("ends-when-calm", !is_late, || {
            let (id, applied, committed) = (node(core.id()), core.applied(), leader.committed());
            format!("{id} has applied {applied} of {committed} committed entries")
        });
    }
}
