//! Connects store liveness with the replicas of the store.
//!
//! Store liveness reports three kinds of changes:
//!
//! - This store has withdrawn its support from another store, durably.
//! - The support of another store for this one has expired.
//! - Another store supports this one again.
//!
//! Each change concerns all replicas that have members on the other store, so the store notifies them in waves
//! (module `waves`). It skips replicas that a change does not concern. In the other direction, a replica asks whether
//! it may support a leader on another store, and in which epoch.
//!
//! # Which replica campaigns
//!
//! When the store of a leader is gone, all followers of its ranges could campaign. To avoid competing candidates, a
//! hash of range and store ranks the stores for each range, and the follower on the first of the remaining stores
//! campaigns. So the ranges of a failed store are distributed evenly over the others.
//!
//! - The candidate may lose because other stores have not withdrawn their support yet. It then campaigns again a few
//!   times. If it still loses, or if its log is too short, other replicas campaign after their election timeouts.
//! - The first store may have just restarted. Then it supports no other store, and is not notified when support ends.
//!   So the replica on the next store campaigns once, a little later, if there is no leader and no new term by then.
//!
//! When all stores start at the same time, they do not know which others are up. Then the voters of a range campaign
//! one after the other, in the order of the same ranks ([`Store::begin`]).
//!
//! No replica campaigns while the remaining stores are no quorum. The store *parks* its range, which then costs
//! nothing, until another store returns. A store counts as *gone* if it does not support this one and has sent
//! nothing for a while. So a store whose version does not have store liveness is not gone while it sends messages.
//!
//! # Caveats
//!
//! - When a store returns, its followers support their leaders again only after a wave has reached their ranges.
//!   Until then, a leader needs the support of the others for its lease.
//! - Notifying the replicas of a change looks at every replica of the store. This takes about a microsecond for ten
//!   replicas, and happens only when a store fails or returns.
//!
//! # Sources
//!
//! - Why this is safe: the module `liveness`, and `raft/fortify.rs`
//! - Highest random weight: Thaler and Ravishankar, *A Name-Based Mapping Scheme for Rendezvous*, 1996

use std::collections::BTreeSet;
use std::time::Duration;

use raft::multi::Hosted as _;
use raft::multi::SupportInput;
use raft::{Body, Event, Input, Message, Raft, ReplicaId, RoleKind, Stopped};

use crate::Store;
use crate::liveness::{self, Epoch, Support};
use crate::replica::{Replica, node_in};
use crate::siblings::SupportSource;
use crate::types::{Envelope, NodeId, RangeId};
use crate::waves::{Retry, SupportUpdate, mixed};

/// For each replica that a wave may notify, it looks at up to this many replicas.
const LOOKED_AT_PER_CAMPAIGN: usize = 64;

/// A distant store is gone when it has been silent for this many of its intervals.
const PRESENCES_MISSED_MAX: u32 = 3;

/// The state of the stores that a replica needs while its output is collected.
pub(crate) struct Surroundings<'a> {
    pub(crate) now: Duration,
    pub(crate) liveness: Option<&'a SupportSource>,
    pub(crate) gone: &'a [NodeId],
}

impl Surroundings<'_> {
    /// Handles the events that are meant for the store, and removes requests for support from `events`.
    pub(crate) fn attend(&self, replica: &mut Replica, events: &mut Vec<Event>) {
        let Some(liveness) = self.liveness else { return };
        for event in events.iter() {
            match *event {
                Event::SupportRequested { term, leader } => {
                    let node = replica.node_of(leader);
                    let epoch = node.and_then(|node| liveness.support_for(node));
                    if let Some(epoch) = epoch {
                        let supported =
                            Input::Support(SupportInput::Supported { term, leader, epoch });
                        quietly(replica.raft.step(self.now, supported));
                    }
                }
                Event::Role { role: RoleKind::Leader, .. } => {
                    let absent = |node: &NodeId| replica.on(*node).collect::<Vec<_>>();
                    for id in self.gone.iter().flat_map(absent).collect::<Vec<_>>() {
                        quietly(
                            replica
                                .raft
                                .step(self.now, Input::Support(SupportInput::PeerAbsent(id))),
                        );
                    }
                }
                _ => {}
            }
        }
        events.retain(|event| !matches!(event, Event::SupportRequested { .. }));
    }
}

/// Ignores an error of an input that cannot prove that safety is broken. If the replica had stopped before, it
/// returns the error again for the next message.
fn quietly(_: Result<(), Stopped>) {}

impl Store {
    /// Sets the other stores to exchange support with.
    pub fn set_peers(&mut self, now: Duration, peers: BTreeSet<NodeId>) {
        self.now = self.now.max(now);
        self.step_liveness(liveness::Input::Peers(peers.clone()));
        self.gone.retain(|node, _| peers.contains(node));
        // A new store is not gone before it had some time to send a message.
        for node in peers {
            if self.support_from(node).is_none() {
                let until = self.now + self.patience_with(node);
                self.gone.entry(node).or_insert(Some(until));
            }
        }
        self.unpark();
    }

    /// Sets the peers that this store does not ask for support. None should be a [partner](Store::partners) of this store or
    /// of a sibling: its ranges would need Raft's own heartbeats, and would have no leases.
    pub fn set_distant_peers(&mut self, now: Duration, distant: BTreeSet<NodeId>) {
        self.now = self.now.max(now);
        let Some(liveness) = self.liveness.as_ref().and_then(SupportSource::own) else { return };
        let changed = liveness.distant().symmetric_difference(&distant).copied();
        let up: Vec<NodeId> = changed.filter(|&node| !self.is_gone(node)).collect();
        self.step_liveness(liveness::Input::Distant(distant));
        // The interval of these peers' messages changes. Restart their timeouts, so that they are not considered gone too early.
        for node in up {
            self.heard_of(node);
        }
    }

    fn is_distant(&self, node: NodeId) -> bool {
        let own = self.liveness.as_ref().and_then(SupportSource::own);
        own.is_some_and(|liveness| liveness.distant().contains(&node))
    }

    /// For how long a message shows that a store is up, if it does not support this one.
    fn patience_with(&self, node: NodeId) -> Duration {
        match &self.liveness {
            Some(SupportSource::Own(liveness)) if self.is_distant(node) => {
                PRESENCES_MISSED_MAX * liveness.config().presence_interval()
            }
            Some(liveness) => 2 * liveness.support_duration(),
            None => Duration::ZERO,
        }
    }

    /// Handles a message of store liveness from `node`. `now` must be read after the message was received.
    pub fn receive_liveness(&mut self, now: Duration, node: NodeId, message: liveness::Message) {
        self.now = self.now.max(now);
        if matches!(message, liveness::Message::Refusal { .. }) || self.is_distant(node) {
            // The other store is up, although it gives no support.
            self.heard_of(node);
        }
        let is_support = matches!(message, liveness::Message::Support { .. });
        // A new store refuses everyone until a leader has sent it the list of its peers.
        let is_new = matches!(message, liveness::Message::Refusal { epoch: Epoch(0) })
            && self.support_from(node).is_none();
        self.step_liveness(liveness::Input::Receive(node, message));
        if (is_support || is_new) && self.gone.contains_key(&node) {
            self.waves.tell(SupportUpdate::Late(node));
        }
    }

    /// The shortest recent time for a message to the slowest peer, its answer, and a write on each side. Zero if it is unknown.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.liveness.as_ref().map_or(Duration::ZERO, SupportSource::round_trip)
    }

    /// The support that `node` has promised to this store.
    #[must_use]
    pub fn support_from(&self, node: NodeId) -> Option<Support> {
        self.liveness.as_ref()?.support_from(node)
    }

    /// The epoch in which this store supports `node`, durably.
    #[must_use]
    pub fn support_for(&self, node: NodeId) -> Option<Epoch> {
        self.liveness.as_ref()?.support_for(node)
    }

    /// The time until which the replica of `range` may serve reads of its applied state. `now` must be read *after*
    /// the state was read. Returns `None` if there is no replica, if it is not the leader, or if its lease has
    /// expired.
    pub fn lease(&mut self, range: RangeId, now: Duration) -> Option<Duration> {
        self.now = self.now.max(now);
        let Replica { raft, nodes, .. } = self.replicas.get_mut(range)?;
        let support = |id: ReplicaId, epoch: Epoch| {
            let support = self.liveness.as_ref()?.support_from(node_in(nodes, id)?)?;
            (support.epoch == epoch).then_some(support.until)
        };
        let until = raft.lease(now, support)?;
        assert!(
            raft.is_leader() && raft.is_term_committed(),
            "the holder of a lease knows all committed entries"
        );
        (now < until).then_some(until)
    }

    pub(crate) fn step_liveness(&mut self, input: liveness::Input) {
        let Some(SupportSource::Own(liveness)) = &mut self.liveness else { return };
        let mut returned = false;
        liveness.step(self.now, input);
        while let Some(ready) = liveness.ready() {
            if ready.write.is_some() {
                assert!(self.liveness_write.is_none(), "one write of the record at a time");
                self.liveness_write = ready.write;
            }
            self.liveness_messages.extend(ready.messages);
            for event in ready.events {
                match event {
                    liveness::Event::Withdrawn(node, epoch) => {
                        let stands = liveness.support_for(node) == Some(epoch);
                        assert!(!stands, "replicas only learn of a withdrawal when it is durable");
                        self.waves.tell(SupportUpdate::Withdrawn(node, epoch));
                    }
                    liveness::Event::Gained(node, epoch) => {
                        self.gone.remove(&node);
                        self.waves.tell(SupportUpdate::Gained(node, epoch));
                        returned = true;
                    }
                    liveness::Event::Lapsed(node) => {
                        self.gone.insert(node, None);
                        self.waves.tell(SupportUpdate::Lapsed(node));
                    }
                }
            }
        }
        if returned {
            self.unpark();
        }
    }

    /// Handles the arrival of any message from `node`: the store is not gone, even if it does not support this one.
    pub(crate) fn heard_of(&mut self, node: NodeId) {
        if !self.gone.contains_key(&node) {
            return;
        }
        let was_gone = self.is_gone(node);
        self.gone.insert(node, Some(self.now + self.patience_with(node)));
        if was_gone {
            self.unpark();
        }
    }

    /// Whether `node` does not support this store and has sent no message for a while.
    #[must_use]
    pub fn is_gone(&self, node: NodeId) -> bool {
        let has_passed = |until: &Option<Duration>| until.is_none_or(|until| until <= self.now);
        self.liveness.is_some() && self.gone.get(&node).is_some_and(has_passed)
    }

    /// Notifies the replica of `range` if it supports a leader whose store this store no longer supports. A wave may
    /// reach the replica later, but it must know this when it starts and before it handles a request for its vote.
    pub(crate) fn tell_if_withdrawn(&mut self, range: RangeId) {
        let Some(replica) = self.replicas.get_mut(range) else { return };
        let Some(leader_support) = replica.raft.leader_support() else { return };
        let Some(node) = replica.node_of(leader_support.leader) else { return };
        let stands = self.liveness.as_ref().is_some_and(|liveness| {
            // The support was durable before the replica relied on it, so it is in the durable record.
            liveness.support_for(node) == Some(leader_support.epoch)
        });
        if !stands {
            self.touched.insert(range);
            let epoch = leader_support.epoch;
            quietly(
                replica
                    .raft
                    .step(self.now, Input::Support(SupportInput::SupportWithdrawn { epoch })),
            );
        }
    }

    /// Responds on behalf of a replica that this store does not have: it is not the leader. If the replica returns,
    /// it will not lead in any of its earlier terms.
    pub(crate) fn answer_for_absent(&mut self, node: NodeId, envelope: &Envelope) {
        let Message { from, to, term, body } = &envelope.message;
        if let Body::Fortified { .. } = body {
            let message = Message { from: *to, to: *from, term: *term, body: Body::Release };
            let answer = Envelope { range: envelope.range, message };
            self.answers.entry(node).or_default().push(answer);
        }
    }

    /// Runs one wave if it is time for it.
    pub(crate) fn wave(&mut self) -> Result<(), Stopped> {
        if !self.waves.begin(self.now, self.config.wave_interval, self.node) {
            return Ok(());
        }
        self.sweep();
        let mut campaigns = self.config.campaigns_per_wave;
        if self.waves.retries_first() {
            self.retry(&mut campaigns);
            self.campaign_those_due(&mut campaigns)?;
        } else {
            self.campaign_those_due(&mut campaigns)?;
            self.retry(&mut campaigns);
        }
        for _ in 0..self.config.campaigns_per_wave {
            let Some(range) = self.waves.next_release(self.now) else { break };
            self.resend_releases(range);
        }
        Ok(())
    }

    /// Whether another election may begin. `campaigns` is the number that this wave may still begin.
    fn has_room(&mut self, campaigns: usize) -> bool {
        let most = self.config.elections_at_once_max;
        self.elections.has_room(self.now, most) && campaigns > 0
    }

    /// Begins campaigns of replicas whose election timeout has passed.
    fn campaign_those_due(&mut self, campaigns: &mut usize) -> Result<(), Stopped> {
        for _ in 0..self.config.campaigns_per_wave * LOOKED_AT_PER_CAMPAIGN {
            let room = self.has_room(*campaigns);
            let Some(range) = self.waves.next_due(room) else { break };
            let began = self.campaign_if_due(range)?;
            *campaigns = campaigns.saturating_sub(began.into());
        }
        Ok(())
    }

    /// Begins scheduled campaigns whose time has come. Most of them are no longer necessary then.
    fn retry(&mut self, campaigns: &mut usize) {
        for _ in 0..self.config.campaigns_per_wave * LOOKED_AT_PER_CAMPAIGN {
            let room = self.has_room(*campaigns);
            let Some((range, retry)) = self.waves.next_retry(self.now, room) else { break };
            let term = self.replicas.get(range).map(|replica| replica.raft.term());
            let began = match retry {
                Retry::Next(before) if term != Some(before) => false,
                Retry::Next(_) => self.campaign(range, 0),
                Retry::Again(left) => self.campaign(range, left),
            };
            *campaigns = campaigns.saturating_sub(began.into());
        }
    }

    /// Counts the election of `range` as under way.
    fn election_begins(&mut self, range: RangeId, election_timeout: Duration) {
        // Pre-vote, vote and the first entry of the term take three round trips. The fourth is a reserve.
        self.elections.begin(self.now, range, self.round_trip() * 4, election_timeout / 4);
    }

    /// Stops campaigns for `range` until another store returns, because the remaining stores are no quorum. If the
    /// replica was the leader, it must still release its followers: they may be able to reach more stores.
    fn park(&mut self, range: RangeId) {
        self.waves.park(range);
        self.resend_releases(range);
    }

    /// Handles the return of a store: the parked ranges may win an election now.
    pub(crate) fn unpark(&mut self) {
        for range in self.waves.unpark() {
            self.campaign_when_in_turn(self.now, range);
        }
    }

    /// Schedules a campaign of the replica of `range`, which has been due since `since`, for one of the next waves.
    pub(crate) fn campaign_when_in_turn(&mut self, since: Duration, range: RangeId) {
        let rank = self.rank_among(range, |node| !self.is_gone(node));
        self.waves.campaign_due(since, rank.unwrap_or_default(), range);
    }

    fn resend_releases(&mut self, range: RangeId) {
        let Some(replica) = self.replicas.get_mut(range) else { return };
        if replica.raft.release_deadline().is_none() {
            return;
        }
        replica.raft.resend_releases(self.now);
        self.touched.insert(range);
        if let Some(deadline) = replica.raft.release_deadline() {
            self.waves.release_at(deadline, range);
        }
    }

    /// Notifies the next replicas of changes between stores, up to the limits of one wave.
    fn sweep(&mut self) {
        let mut concerned = self.config.campaigns_per_wave;
        let mut looked_at = concerned * LOOKED_AT_PER_CAMPAIGN;
        while let Some(mut sweep) = self.waves.next_sweep() {
            while let Some(range) = sweep.advance(|range| self.next_range(range)) {
                concerned -= usize::from(self.hears(range, sweep.update));
                looked_at -= 1;
                if concerned == 0 || looked_at == 0 {
                    return self.waves.sweep_again(sweep);
                }
            }
        }
    }

    fn next_range(&self, after: Option<RangeId>) -> Option<RangeId> {
        self.replicas.iter_after(after).next().map(|(range, _)| range)
    }

    /// Notifies the replica of `range` of a change. Returns false if the change does not concern it.
    fn hears(&mut self, range: RangeId, update: SupportUpdate) -> bool {
        let Some(replica) = self.replicas.get_mut(range) else { return false };
        let (now, raft) = (self.now, &replica.raft);
        match update {
            SupportUpdate::Withdrawn(node, epoch) => {
                let Some(leader_support) = raft.leader_support() else { return false };
                if replica.node_of(leader_support.leader) != Some(node)
                    || leader_support.epoch > epoch
                {
                    return false;
                }
                quietly(
                    replica
                        .raft
                        .step(now, Input::Support(SupportInput::SupportWithdrawn { epoch })),
                );
                self.touched.insert(range);
                let (term, timeout) = (replica.raft.term(), replica.raft.config().election_timeout);
                match self.rank_without(range, node) {
                    Some(0) => {
                        let retry = Retry::Again(self.config.campaign_retries);
                        self.waves.retry_at(now, range, retry);
                    }
                    Some(rank) => {
                        let at = now + self.turn_of_next(timeout) * rank;
                        self.waves.retry_at(at, range, Retry::Next(term));
                    }
                    None => {}
                }
            }
            SupportUpdate::Late(node) => {
                // Without heartbeats, the leader would never notice that an append was lost. And if it needs this peer for
                // its quorum, it would step down.
                let is_needed = raft.is_leader() && !raft.has_quorum_support();
                let peer = raft
                    .peers()
                    .filter(|peer| is_needed || peer.matched < raft.last().index)
                    .map(|peer| peer.id)
                    .find(|&id| replica.node_of(id) == Some(node));
                let support = self.liveness.as_ref().and_then(|source| source.support_from(node));
                let Some(id) = peer else { return false };
                let input = match support {
                    Some(Support { epoch, .. }) => SupportInput::PeerLate { id, epoch },
                    None => SupportInput::PeerStarted(id),
                };
                quietly(replica.raft.step(now, Input::Support(input)));
                self.touched.insert(range);
            }
            SupportUpdate::Lapsed(node) | SupportUpdate::Gained(node, _) => {
                let ids: Vec<ReplicaId> = replica.on(node).collect();
                if !raft.is_leader() || ids.is_empty() {
                    return false;
                }
                for id in ids {
                    let input = match update {
                        SupportUpdate::Gained(_, epoch) => {
                            Input::Support(SupportInput::PeerPresent { id, epoch })
                        }
                        _ => Input::Support(SupportInput::PeerAbsent(id)),
                    };
                    quietly(replica.raft.step(now, input));
                }
                self.touched.insert(range);
            }
        }
        true
    }

    /// Schedules the first campaigns after the store has started with replicas that may not have a leader.
    ///
    /// The voter whose store ranks first campaigns after one election timeout. Each of the others campaigns one
    /// timeout later than the one before it, plus the time until the waves reach the range. So the leaders are
    /// distributed over the stores, and there are no competing candidates.
    pub fn begin(&mut self, now: Duration) {
        self.now = self.now.max(now);
        if self.liveness.is_none() {
            return;
        }
        let per_wave = u32::try_from(self.config.campaigns_per_wave).unwrap_or(u32::MAX);
        let each = self.config.wave_interval / per_wave;
        for (range, place) in self.replicas.keys().zip(0_u32..).collect::<Vec<_>>() {
            let Some(rank) = self.rank(range) else { continue };
            let Some(replica) = self.replicas.get_mut(range) else { continue };
            let timeout = replica.raft.config().election_timeout;
            replica.raft.campaign_after(now, timeout + (timeout + each * place) * rank);
            self.touched.insert(range);
        }
    }

    /// Begins the first election of a new range. The voter whose store ranks first campaigns in the next wave, so the
    /// leaders of many new ranges are distributed over the stores. The others wait for their election timeouts.
    pub fn begin_range(&mut self, now: Duration, range: RangeId) {
        self.now = self.now.max(now);
        if self.rank_among(range, |node| !self.is_gone(node)) == Some(0) {
            self.waves.retry_at(now, range, Retry::Again(self.config.campaign_retries));
        }
    }

    /// The number of voters of the range whose stores rank before this one. Returns `None` if this store has no
    /// voter.
    fn rank(&self, range: RangeId) -> Option<u32> {
        self.rank_among(range, |_| true)
    }

    /// The rank among the stores that this one supports, without the store `lost`.
    fn rank_without(&self, range: RangeId, lost: NodeId) -> Option<u32> {
        let supports = |liveness: &SupportSource, node| liveness.support_for(node).is_some();
        self.rank_among(range, |node| {
            node != lost && self.liveness.as_ref().is_some_and(|liveness| supports(liveness, node))
        })
    }

    fn rank_among(&self, range: RangeId, there: impl Fn(NodeId) -> bool) -> Option<u32> {
        let replica = self.replicas.get(range)?;
        let key = |node: NodeId| (replica.preferred == Some(node), mixed(range.0, node.0), node.0);
        let membership = replica.raft.membership();
        let voters = || {
            let of = replica.nodes.iter().filter(|&&(id, _)| membership.is_voter(id));
            of.map(|&(_, node)| node)
        };
        voters().find(|&node| node == self.node)?;
        let before = voters().filter(|&node| key(node) > key(self.node) && there(node)).count();
        u32::try_from(before).ok()
    }

    /// How much later the replica on the next store campaigns than the one before it. A quarter of the election
    /// timeout is enough for two round trips if the timeout was chosen well. The time until the waves reach all
    /// ranges is added, up to half of the timeout.
    fn turn_of_next(&self, election_timeout: Duration) -> Duration {
        let waves = self.replicas.len() / self.config.campaigns_per_wave;
        let waves = self.config.wave_interval * u32::try_from(waves).unwrap_or(u32::MAX);
        election_timeout / 4 + waves.min(election_timeout / 2)
    }

    /// Whether the voters on stores that are not gone are a quorum.
    fn has_quorum(&self, raft: &Raft, replica: &Replica) -> bool {
        raft.is_quorum(|id| {
            id == raft.id() || replica.node_of(id).is_none_or(|node| !self.is_gone(node))
        })
    }

    /// Begins a campaign to replace a leader whose store is gone, and schedules the next attempt. Returns false if
    /// there was nothing to do, for example because the range has a new leader.
    fn campaign(&mut self, range: RangeId, retries_left: u8) -> bool {
        let Some(replica) = self.replicas.get(range) else { return false };
        let raft = &replica.raft;
        let moot = raft.is_leader()
            || (raft.leader().is_some() && !raft.has_withdrawn_support())
            || raft.leader_support().is_some();
        if moot {
            return false;
        }
        if !self.has_quorum(raft, replica) {
            self.park(range);
            return true;
        }
        if let Some(left) = retries_left.checked_sub(1) {
            let at = self.now + self.config.campaign_retry_interval;
            self.waves.retry_at(at, range, Retry::Again(left));
        }
        // The candidate may still win. But if two candidates have voted for themselves and the third store is gone,
        // it has lost.
        if raft.role() == RoleKind::Candidate && !raft.has_refused_vote() {
            return false;
        }
        self.touched.insert(range);
        if let Some(replica) = self.replicas.get_mut(range) {
            quietly(replica.raft.step(self.now, Input::Campaign));
            let timeout = replica.raft.config().election_timeout;
            self.election_begins(range, timeout);
        }
        true
    }

    /// Begins a campaign if the replica's election timeout has passed and it still has no leader. Returns false if
    /// there was nothing to do.
    fn campaign_if_due(&mut self, range: RangeId) -> Result<bool, Stopped> {
        let Some(replica) = self.replicas.get(range) else { return Ok(false) };
        if replica.raft.campaign_deadline().is_none_or(|deadline| deadline > self.now) {
            return Ok(false);
        }
        if !self.has_quorum(&replica.raft, replica) {
            self.park(range);
            return Ok(true);
        }
        self.touched.insert(range);
        let Some(replica) = self.replicas.get_mut(range) else { return Ok(false) };
        replica.deadline = None;
        replica.raft.step(self.now, Input::Timeout)?;
        let timeout = replica.raft.config().election_timeout;
        self.election_begins(range, timeout);
        Ok(true)
    }
}
