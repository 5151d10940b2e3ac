//! A run without faults for the lessons of the lab: the sequencer numbers the writes of two ranges, a range splits, and a node joins.
//!
//! The recording uses the names of the lab. Nodes count from 0, and data ranges are A, B and C.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{KeyspaceAction, KeyspaceChange, NodeAction, NodeChange, SplitMergeRequest};
use keyspace::split::{DataSpan, RangeRow};
use keyspace::{Request, Response};
use multiraft::{NodeId, RangeId};
use serde::Serialize;

use super::Cluster;
use super::catalog::Keyspace;
use super::clients::key;
use super::ranges::{placed_replicas, view_of};
use crate::check::{Finding, unreadable};
use crate::plan::ClientRequest;
use crate::{Detail, Plan, Profile};

/// The node that receives the requests of the operator.
const FIRST: NodeId = NodeId(1);
/// Each part of the run takes this long, so that the cluster is idle before the next one.
const PART: Duration = Duration::from_secs(10);

/// An event at a node, and its replicas afterwards.
#[derive(Debug, Serialize)]
pub struct ShowcaseStep {
    at_us: u128,
    node: usize,
    /// What the node does.
    pub text: String,
    replicas: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Replica {
    range: &'static str,
    keys: String,
    role: &'static str,
}

/// A write that the recorder follows.
struct Write {
    op: u64,
    key: u64,
    range: RangeId,
    /// The last entry of its range before it, until it is committed.
    after: Option<raft::LogIndex>,
    /// The last revision of its range before it, until it has its own.
    revision: Option<i64>,
}

struct Recorder {
    cluster: Cluster,
    keyspace: Keyspace,
    replicas: BTreeMap<NodeId, Vec<Replica>>,
    writes: Vec<Write>,
    steps: Vec<ShowcaseStep>,
}

/// Executes the run, and returns its recording.
///
/// # Errors
/// The rule that was violated, and what was observed.
pub fn record() -> Result<Vec<ShowcaseStep>, (&'static str, String)> {
    let mut cluster =
        Cluster::new(Plan { seed: 0, profile: calm(), events: Vec::new() }, Detail::Nothing);
    // This keeps random clients and faults away.
    cluster.healed = true;
    cluster.start_initial_members()?;
    cluster.run_until(PART)?;
    let create = KeyspaceChange {
        split_at: vec![key(10)],
        ..KeyspaceChange::new(KeyspaceAction::Create, "shop")
    };
    cluster.change_catalog(FIRST, create.into())?;
    cluster.run_until(2 * PART)?;
    let keyspace = cluster.catalog(FIRST).ok_or_else(stuck)?.by_name("shop")?.ok_or_else(stuck)?;
    let mut recorder = Recorder {
        cluster,
        keyspace,
        replicas: BTreeMap::new(),
        writes: Vec::new(),
        steps: Vec::new(),
    };
    recorder.run()?;
    recorder.write(&[3, 17])?;
    recorder.write(&[5])?;
    recorder.ask(
        SplitMergeRequest { keyspace: keyspace.id, key: key(20), ..Default::default() }.into(),
    )?;
    let change = |action| NodeChange {
        token: "t".into(),
        ttl_s: u64::MAX,
        ..NodeChange::new(action, FIRST.0)
    };
    recorder.ask(change(NodeAction::AddToken).into())?;
    recorder.ask(
        NodeChange { peer_urls: vec!["http://new:1".to_owned()], ..change(NodeAction::Join) }
            .into(),
    )?;
    recorder.cluster.start_added();
    (0..3).try_for_each(|_| recorder.run())?;
    recorder.write(&[25])?;
    recorder.cluster.judge(keyspace)?;
    Ok(recorder.steps)
}

pub(super) fn calm() -> Profile {
    let mut profile = Profile {
        members: 3,
        keys: 30,
        delay_us: (1_000, 1_000),
        loss_one_in: 0,
        duplicate_one_in: 0,
        late_one_in: 0,
        in_order: true,
        sync_us: (500, 500),
        batch_us: 0,
        targeted_faults: crate::profile::TargetedFaults::default(),
        versions: crate::profile::Versions::default(),
        boundaries: 1,
        splits_and_merges: true,
        shards_max: 1,
        ..Profile::draw(0)
    };
    profile.workers.takes_us = 100;
    profile.with_keyspaces(1);
    profile
}

fn stuck() -> Finding {
    ("liveness", "the keyspace is not available".to_owned())
}

impl Recorder {
    fn ask(&mut self, request: Request) -> Result<(), Finding> {
        self.cluster.change_catalog(FIRST, request)?;
        self.run()
    }

    /// Sends writes at the same time, each to the leader of its range.
    fn write(&mut self, keys: &[u64]) -> Result<(), Finding> {
        for &key in keys {
            let range = RangeId(self.keyspace.range.0 + 1 + key / 10);
            let leader = self.cluster.leader_of(range).ok_or_else(stuck)?;
            let after = self.cluster.hosts[&leader].raft_of(range).map(|raft| raft.last().index);
            let revision = Some(self.revision(range)?.1);
            let put = ClientRequest::Put { key, lease: None, prev: false, bytes: 0 };
            let op = self.cluster.call(key, (leader, self.keyspace), put)?.ok_or_else(stuck)?;
            self.note(leader, format!("receives key {key}"));
            self.writes.push(Write { op, key, range, after, revision });
        }
        self.run()
    }

    fn run(&mut self) -> Result<(), Finding> {
        let end = self.cluster.now + PART;
        while self.cluster.now < end {
            self.cluster.next_event()?;
            let nodes: Vec<NodeId> = self.cluster.hosts.keys().copied().collect();
            nodes.into_iter().try_for_each(|node| self.observe_node(node))?;
            std::mem::take(&mut self.writes)
                .into_iter()
                .try_for_each(|write| self.observe_write(write))?;
        }
        Ok(())
    }

    fn name(&self, range: RangeId) -> Option<&'static str> {
        let place = usize::try_from(range.0.checked_sub(self.keyspace.range.0)?).ok()?;
        ["sequencer", "A", "B", "C"].get(place).copied()
    }

    /// The leader of the sequencer, and the last revision that it has given to a range.
    fn revision(&self, range: RangeId) -> Result<(NodeId, i64), Finding> {
        let leader = self.cluster.leader_of(self.keyspace.range).ok_or_else(stuck)?;
        let sequencer = view_of(self.cluster.core(leader).ok_or_else(stuck)?, self.keyspace.range)?;
        Ok((leader, RangeRow::of(&sequencer, range).map_err(unreadable)?.revision))
    }

    fn observe_write(&mut self, mut write: Write) -> Result<(), Finding> {
        let (key, name) = (write.key, self.name(write.range).unwrap_or_default());
        let leader = self.cluster.leader_of(write.range).ok_or_else(stuck)?;
        let committed = self.cluster.hosts[&leader].raft_of(write.range).map(raft::Raft::committed);
        if write.after.take_if(|after| committed > Some(*after)).is_some() {
            self.note(leader, format!("commits key {key}: range {name}"));
        }
        let (sequencer, revision) = self.revision(write.range)?;
        if write.revision.take_if(|before| revision > *before).is_some() {
            self.note(sequencer, format!("numbers key {key}: revision {revision}"));
        }
        match self.cluster.clients.op(write.op).and_then(|op| op.outcome.as_ref()) {
            None => self.writes.push(write),
            Some((_, Some(Ok(Response::Put(put))))) => {
                let revision = put.header.as_ref().map_or(0, |header| header.revision);
                self.note(leader, format!("confirms key {key}: revision {revision}"));
            }
            Some(_) => return Err(stuck()),
        }
        Ok(())
    }

    fn observe_node(&mut self, node: NodeId) -> Result<(), Finding> {
        let (core, mut now) = (self.cluster.core(node).ok_or_else(stuck)?, Vec::new());
        for (id, replica) in placed_replicas(core) {
            let (Some(range), raft) = (self.name(id), replica.raft()) else { continue };
            let role = match raft.membership().is_voter(raft.id()) {
                true if raft.is_leader() => "leader",
                true => "follower",
                false => "learner",
            };
            // A hibernating replica keeps its keys.
            let span =
                self.cluster.view(node, id).and_then(|view| DataSpan::of(&view).ok().flatten());
            let old = self.replicas.get(&node).into_iter().flatten().find(|old| old.range == range);
            let keys = span
                .as_ref()
                .map(keys)
                .or_else(|| old.map(|old| old.keys.clone()))
                .unwrap_or_default();
            now.push(Replica { range, role, keys });
        }
        let Some(before) = self.replicas.insert(node, now.clone()) else {
            self.note(node, "starts".to_owned());
            return Ok(());
        };
        for Replica { range, role, keys } in now.iter().filter(|one| !before.contains(one)) {
            self.note(node, format!("is {role} of {range} {keys}").trim_end().to_owned());
        }
        for gone in before.iter().filter(|old| now.iter().all(|new| new.range != old.range)) {
            self.note(node, format!("erases {}", gone.range));
        }
        Ok(())
    }

    fn note(&mut self, node: NodeId, text: String) {
        let (at_us, replicas) =
            (self.cluster.now.saturating_sub(2 * PART).as_micros(), self.replicas[&node].clone());
        self.steps.push(ShowcaseStep {
            at_us,
            node: self.replicas.range(..node).count(),
            text,
            replicas,
        });
    }
}

fn keys(span: &DataSpan) -> String {
    let number = |bytes| [10, 20].into_iter().find(|&number| key(number) == bytes);
    match (number(&span.start).unwrap_or(0), number(&span.end)) {
        (first, Some(end)) => format!("keys {first} to {}", end - 1),
        (first, None) => format!("keys from {first}"),
    }
}
