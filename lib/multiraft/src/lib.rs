//! Runs the replicas of many Raft groups on one node.
//!
//! A *store* contains the replicas of a node. Each replica belongs to the Raft group of one *range*. With thousands
//! of groups, work per group would be too expensive, so the store combines it:
//!
//! - **Log**: all groups with something to persist put it into one [`LogWrite`]. The driver appends it to the log and
//!   syncs it with one `fdatasync`.
//! - **Messages**: all messages to a node are sent as one batch.
//! - **Time**: the store has one ordered set of deadlines. An idle replica has no deadline and costs no CPU time.
//! - **Output**: [`Store::flush`] looks only at replicas that have received input since the last call.
//!
//! The store is a state machine without clocks, threads or I/O. Its driver passes in every event ([`Store::receive`],
//! [`Store::log_written`], [`Store::timeout`] and others). Then it calls [`Store::flush`], which returns the work to
//! do.
//!
//! INVARIANT: a message that depends on durable data is part of the [`LogWrite`] that makes the data durable
//! ([`LogWrite::then`]). Only a completed sync releases it.
//!
//! INVARIANT: writes complete in the order in which the store has returned them.
//!
//! With [`Config::liveness`], stores regularly promise to support each other. Followers rely on these promises
//! instead of heartbeats for each range, so an idle range has neither messages nor deadlines. The modules `support`
//! and `waves` explain how. [`Store::lease`] returns whether the leader of a range may serve reads.
//!
//! A node can divide its replicas among several threads, each with a store of its own: see [`Store::sibling`].

mod config;
mod elections;
pub mod liveness;
mod output;
mod pages;
mod partners;
mod replica;
mod siblings;
mod support;
mod types;
mod waves;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use elections::Elections;
use liveness::{Liveness, Record};
use partners::Partners;
use raft::multi::Hosted as _;
use raft::{Body, Input, Raft, ReplicaId, Stopped, WriteToken};
use replica::NodeLists;
use siblings::SupportSource;
use waves::Waves;

pub use config::Config;
pub use output::{GroupWrite, LogWrite, Outbox, Output};
pub use pages::{RangeMap, RangeSet};
pub use replica::Replica;
pub use siblings::SupportView;
pub use types::{Envelope, NodeId, RangeId, RangePriority, WriteId};

/// A write that is not durable yet, and the tokens of the groups that wait for it.
struct UnderWay {
    id: WriteId,
    groups: Vec<(RangeId, WriteToken)>,
    liveness: Option<liveness::WriteToken>,
    /// When the write has begun, if it contains data of a group. Without data, the disk is not used.
    began: Option<Duration>,
}

/// The replicas of one node.
pub struct Store {
    node: NodeId,
    config: Config,
    /// The latest time that the driver has passed in. Never decreases.
    now: Duration,
    replicas: RangeMap<Replica>,
    node_lists: NodeLists,
    touched: RangeSet,
    deadlines: BTreeSet<(Duration, RangeId)>,
    writes: VecDeque<UnderWay>,
    next_write: WriteId,
    liveness: Option<SupportSource>,
    /// The liveness record for the next write.
    liveness_write: Option<liveness::Write>,
    /// Messages of store liveness that need no write.
    liveness_messages: Vec<(NodeId, liveness::Message)>,
    /// Other stores that do not support this one, each with the time until which its last message shows that it is up.
    gone: BTreeMap<NodeId, Option<Duration>>,
    partners: Partners,
    waves: Waves,
    elections: Elections,
    /// Responses on behalf of replicas that this store does not have.
    answers: Outbox,
    /// Whether the next flush returns a write, even an empty one.
    must_write: bool,
}

impl Store {
    /// Creates a store without replicas and without store liveness.
    #[must_use]
    pub fn new(node: NodeId) -> Store {
        Store::with(Duration::ZERO, node, Config::default(), None)
    }

    /// Creates a store without replicas. `record` is the last liveness record that the store has written
    /// ([`LogWrite::liveness`]), or `None` if it has never written one. The store does not ask others for support
    /// before [`Store::set_peers`].
    ///
    /// # Errors
    /// A sentence that names the invalid setting.
    pub fn open(
        now: Duration,
        node: NodeId,
        config: Config,
        record: Option<Record>,
    ) -> Result<Store, &'static str> {
        config.check()?;
        let liveness = config.liveness.clone();
        let liveness = liveness.map(|config| Liveness::new(now, config, record)).transpose()?;
        Ok(Store::with(now, node, config, liveness.map(|own| SupportSource::Own(own.into()))))
    }

    fn with(now: Duration, node: NodeId, config: Config, liveness: Option<SupportSource>) -> Store {
        Store {
            node,
            config,
            now,
            replicas: RangeMap::default(),
            node_lists: NodeLists::default(),
            touched: RangeSet::default(),
            deadlines: BTreeSet::new(),
            writes: VecDeque::new(),
            next_write: WriteId(1),
            liveness,
            liveness_write: None,
            liveness_messages: Vec::new(),
            gone: BTreeMap::new(),
            partners: Partners::default(),
            waves: Waves::default(),
            elections: Elections::default(),
            answers: Outbox::new(),
            must_write: false,
        }
    }

    /// The node of this store.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Adds a replica. `nodes` has the nodes of the members of its group.
    ///
    /// # Panics
    /// If the store already has a replica of the range. Two replicas on one store could both vote, although they
    /// share a disk. Also if `nodes` places the replica on another node.
    pub fn add(&mut self, range: RangeId, raft: Raft, nodes: BTreeMap<ReplicaId, NodeId>) {
        let own = nodes.get(&raft.id());
        assert!(own.is_none_or(|&node| node == self.node), "the replica is on this store");
        let replica = Replica::new(raft, self.node_lists.share(nodes));
        self.partners.add(&replica);
        let before = self.replicas.insert(range, replica);
        assert!(before.is_none(), "range {range:?} has a replica here already");
        self.touched.insert(range);
        self.tell_if_withdrawn(range);
    }

    /// Changes the priority of a range, which is [`RangePriority::Normal`] at first. Only a few ranges should have a high
    /// priority: the store looks at all of them before each campaign.
    pub fn set_priority(&mut self, range: RangeId, priority: RangePriority) {
        match priority {
            RangePriority::High => self.waves.urgent.insert(range),
            RangePriority::Normal => self.waves.urgent.remove(&range),
        };
    }

    /// The priority of a range.
    #[must_use]
    pub fn priority(&self, range: RangeId) -> RangePriority {
        if self.waves.urgent.contains(&range) { RangePriority::High } else { RangePriority::Normal }
    }

    /// The ranges with [`RangePriority::High`], in order.
    pub fn high_priority(&self) -> impl Iterator<Item = RangeId> {
        self.waves.urgent.iter().copied()
    }

    /// Removes the replica of `range` and returns it. Its pending work is lost. A replica that was the leader must
    /// first release the followers that support it.
    pub fn remove(&mut self, range: RangeId) -> Option<Raft> {
        let replica = self.replicas.remove(range)?;
        if let Some(deadline) = replica.deadline {
            self.deadlines.remove(&(deadline, range));
        }
        self.waves.urgent.remove(&range);
        self.partners.may_have_left();
        Some(replica.raft)
    }

    /// Lets the next flush return a write, even an empty one. The driver can add records of its own to it, for example
    /// about added and removed replicas.
    pub fn request_write(&mut self) {
        self.must_write = true;
    }

    /// The replica of `range`.
    #[must_use]
    pub fn replica(&self, range: RangeId) -> Option<&Replica> {
        self.replicas.get(range)
    }

    /// The consensus core of the replica of `range`, for an input. The next flush returns its output. Returns `None`
    /// if the store has no replica of the range.
    pub fn raft_mut(&mut self, range: RangeId) -> Option<&mut Raft> {
        let replica = self.replicas.get_mut(range)?;
        self.touched.insert(range);
        Some(&mut replica.raft)
    }

    /// Whether a replica may have output, because it was used after the last [`Store::flush`].
    #[must_use]
    pub fn has_touched_replicas(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Sets the nodes of the members of a range.
    ///
    /// # Panics
    /// If a known replica has another node. A replica never moves, and its id is never used again.
    pub fn set_nodes(&mut self, range: RangeId, nodes: BTreeMap<ReplicaId, NodeId>) {
        if let Some(replica) = self.replicas.get_mut(range) {
            let stays = |(&id, &node)| replica.node_of(id).is_none_or(|known| known == node);
            assert!(nodes.iter().all(stays), "the id of a replica is never used on a second node");
            replica.nodes = self.node_lists.share(nodes);
            self.partners.add(replica);
            self.partners.may_have_left();
        }
    }

    /// The nodes that share a range with this store in which one of the two votes. Only they need each other's support. The result
    /// includes this store's node, and for some seconds also former partners.
    pub fn partners(&mut self, now: Duration) -> &BTreeSet<NodeId> {
        self.partners.current(now, self.replicas.iter().map(|(_, replica)| replica))
    }

    /// Lets the voter on `node` rank first in the elections of a range. The current leader remains.
    pub fn prefer_leader(&mut self, range: RangeId, node: NodeId) {
        if let Some(replica) = self.replicas.get_mut(range) {
            replica.preferred = Some(node);
        }
    }

    /// The number of replicas.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.replicas.len()
    }

    /// All ranges with their replicas, in order.
    pub fn replicas(&self) -> impl Iterator<Item = (RangeId, &Replica)> {
        self.replicas.iter()
    }

    /// Like `replicas`, but begins at the range `first`.
    pub fn replicas_from(&self, first: RangeId) -> impl Iterator<Item = (RangeId, &Replica)> {
        self.replicas.iter_from(first)
    }

    /// Handles a message from `node`. The store drops messages to ranges or replicas that it does not have, because
    /// they arrived too late or too early. It remembers the node of the sender, because a new replica does not know
    /// its peers.
    ///
    /// # Errors
    /// [`Stopped`] if the message proves that safety is broken.
    pub fn receive(
        &mut self,
        now: Duration,
        node: NodeId,
        envelope: Envelope,
    ) -> Result<(), Stopped> {
        self.now = self.now.max(now);
        self.heard_of(node);
        let replica = self.replicas.get_mut(envelope.range);
        if replica.is_none_or(|replica| replica.raft.id() != envelope.message.to) {
            self.answer_for_absent(node, &envelope);
            return Ok(());
        }
        if matches!(envelope.message.body, Body::PreVote { .. } | Body::Vote { .. }) {
            self.tell_if_withdrawn(envelope.range);
        }
        let Some(replica) = self.replicas.get_mut(envelope.range) else { return Ok(()) };
        replica.meet(envelope.message.from, node);
        self.touched.insert(envelope.range);
        replica.raft.step(now, Input::Receive(envelope.message))
    }

    /// Handles the completion of `write`, which is now durable.
    ///
    /// # Errors
    /// [`Stopped`] if a replica cannot continue.
    ///
    /// # Panics
    /// If writes complete out of order: a write is only durable if all earlier ones are.
    pub fn log_written(&mut self, now: Duration, write: WriteId) -> Result<(), Stopped> {
        self.now = self.now.max(now);
        let done = self.writes.pop_front().expect("a write is under way");
        assert_eq!(done.id, write, "writes complete in order");
        if let Some((SupportSource::Own(liveness), began)) = self.liveness.as_mut().zip(done.began)
        {
            liveness.disk_has_written(began);
        }
        if let Some(token) = done.liveness {
            self.step_liveness(liveness::Input::Written(token));
        }
        for (range, token) in done.groups {
            // The replica may have been removed while the write was under way.
            if let Some(replica) = self.replicas.get_mut(range) {
                self.touched.insert(range);
                replica.raft.step(now, Input::LogWritten(token))?;
            }
        }
        Ok(())
    }

    /// The number of heartbeats to other stores that were sent late ([`Liveness::late_heartbeats`]).
    #[must_use]
    pub fn late_heartbeats(&self) -> u64 {
        self.liveness.as_ref().and_then(SupportSource::own).map_or(0, Liveness::late_heartbeats)
    }

    /// The time at which the driver must call [`Store::timeout`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let replicas = self.deadlines.first().map(|&(deadline, _)| deadline);
        let liveness =
            self.liveness.as_ref().and_then(SupportSource::own).and_then(Liveness::next_deadline);
        let deadlines = replicas.into_iter().chain(liveness).chain(self.waves.next_deadline());
        deadlines.min()
    }

    /// Handles all deadlines that have passed. Replicas that want to campaign have to wait for a wave.
    ///
    /// # Errors
    /// [`Stopped`] if a replica cannot continue.
    pub fn timeout(&mut self, now: Duration) -> Result<(), Stopped> {
        self.now = self.now.max(now);
        self.step_liveness(liveness::Input::Timeout);
        while let Some(&(deadline, range)) = self.deadlines.first() {
            if deadline > now {
                break;
            }
            self.deadlines.pop_first();
            let Some(replica) = self.replicas.get_mut(range) else { continue };
            assert_eq!(
                replica.deadline,
                Some(deadline),
                "the set has the current deadline of a replica"
            );
            if self.liveness.is_some()
                && let Some(campaign) = replica.raft.campaign_deadline()
            {
                // The replica's deadline remains set. From now on, the waves handle both kinds of deadlines that have
                // passed. Afterwards the replica gets a new deadline.
                let release = replica.raft.release_deadline();
                if let Some(release) = release.filter(|&release| release <= now) {
                    self.waves.release_at(release, range);
                }
                if campaign <= now {
                    self.campaign_when_in_turn(campaign, range);
                }
                continue;
            }
            replica.deadline = None;
            self.touched.insert(range);
            replica.raft.step(now, Input::Timeout)?;
        }
        self.wave()
    }

    /// Handles a failed connection to `node`. Leaders with pending work reduce the rate at which they send to
    /// replicas on that node.
    ///
    /// # Errors
    /// [`Stopped`] if a replica cannot continue.
    pub fn unreachable(&mut self, now: Duration, node: NodeId) -> Result<(), Stopped> {
        for (range, replica) in self.replicas.iter_mut() {
            // An idle leader has no messages under way that could be lost. It contacts followers on a store that is
            // gone when that store returns.
            if !replica.raft.is_leader() || replica.raft.next_deadline().is_none() {
                continue;
            }
            let there: Vec<_> = replica.on(node).collect();
            for id in there {
                self.touched.insert(range);
                replica.raft.step(now, Input::PeerUnreachable(id))?;
            }
        }
        Ok(())
    }

    /// Returns the work of all replicas that have received input since the last call. The driver may write to the log
    /// and send [`Output::messages`] in parallel.
    pub fn flush(&mut self) -> Output {
        let mut output = Output {
            messages: std::mem::take(&mut self.answers),
            support: std::mem::take(&mut self.liveness_messages),
            ..Output::default()
        };
        let mut tokens = Vec::new();
        // A store that has never supported this one may be new. Leaders must contact it first.
        let known = |node| self.support_from(node).is_some();
        // Include a store even if it still sends messages: if it fails later, its support cannot expire a second time.
        let gone = self.gone.keys().copied().filter(|&node| known(node));
        let gone: Vec<NodeId> = gone.collect();
        let mut write = LogWrite::new(self.next_write);
        while let Some(range) = self.touched.pop_first() {
            let Some(replica) = self.replicas.get_mut(range) else { continue };
            while let Some(mut ready) = replica.raft.ready() {
                let about = support::Surroundings {
                    now: self.now,
                    liveness: self.liveness.as_ref(),
                    gone: &gone,
                };
                about.attend(replica, &mut ready.events);
                if let Some(persist) = ready.persist.take() {
                    tokens.push((range, persist.token));
                    write.add(range, replica, persist);
                }
                output.add(range, replica, ready);
            }
            self.elections.look_at(self.now, range, &replica.raft);
            let deadline = replica.raft.next_deadline();
            if deadline.is_none() && replica.deadline.is_some() {
                // The replica becomes idle, possibly for a long time, so it frees its cache of recent entries.
                replica.raft.free_memory();
            }
            if deadline != replica.deadline {
                if let Some(old) = replica.deadline.take() {
                    self.deadlines.remove(&(old, range));
                }
                if let Some(new) = deadline {
                    self.deadlines.insert((new, range));
                }
                replica.deadline = deadline;
            }
        }
        assert!(self.deadlines.len() <= self.replicas.len(), "a replica has at most one deadline");
        let liveness = self.liveness_write.take().map(|liveness| {
            write.liveness = Some(liveness.record.encode());
            write.support = liveness.then;
            liveness.token
        });
        if std::mem::take(&mut self.must_write) || !tokens.is_empty() || liveness.is_some() {
            assert_eq!(
                tokens.len(),
                write.groups.len(),
                "every group learns that its write is durable"
            );
            assert!(
                self.writes.back().is_none_or(|last| last.id < write.id),
                "writes begin in order"
            );
            let began = write.groups.iter().any(|group| !group.is_empty()).then_some(self.now);
            self.writes.push_back(UnderWay { id: write.id, groups: tokens, liveness, began });
            self.next_write = WriteId(self.next_write.0 + 1);
            output.write = Some(write);
        }
        output
    }
}
