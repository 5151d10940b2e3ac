//! The replica: its state, its inputs, and its output.
//!
//! [`Raft::step`] changes the state immediately. The resulting appends, notices and writes are created later, when the
//! driver calls [`Raft::ready`]. If the driver steps many inputs before that call, it gets one write, and one append
//! for each peer, for all of them.
//!
//! `mod.rs` defines the state. Each other module adds the methods for one part of the protocol to [`Raft`]:
//!
//! | module | contents |
//! |---|---|
//! | `receive` | validation of messages, and the comparison of terms |
//! | `election` | pre-votes and votes |
//! | `leader` | proposals, acknowledgements, and the commit index |
//! | `replicate` | the messages from a leader to its peers |
//! | `heartbeat` | the timers of a leader |
//! | `follower` | the entries of a leader, and their acknowledgement |
//! | `persist` | writes, and the messages that wait for them |
//! | `deliver` | committed entries for the application |
//! | `membership` | changes of the membership |
//! | `snapshot` | snapshots for peers that need truncated entries |
//! | `transfer` | transfer of the leadership |
//! | `reads` | linearizable reads without a log write |
//! | `fortify`, `release`, `lease` | leader support, its end, and leases for reads |
//! | `status` | methods that return the state |

mod deliver;
mod election;
mod follower;
mod fortify;
mod heartbeat;
mod invariants;
mod leader;
mod lease;
mod membership;
mod output;
mod persist;
mod reads;
mod receive;
mod release;
mod replicate;
mod snapshot;
mod status;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::{RestoreError, Stopped};
use crate::log::Log;
use crate::multi::SupportInput;
use crate::pcg::Pcg;
use crate::types::{
    Entry, Event, FetchId, Input, LogIndex, Membership, Message, Payload, Ready, ReplicaId,
    Restored, RoleKind, SnapshotMeta, Term,
};
use crate::writes::Writes;
use deliver::Delivery;
use election::{Ballots, RequestedCampaign};
use follower::Follower;
use fortify::Support;
use leader::Leader;
use output::Output;
use release::Releases;

pub use leader::Proposed;
pub use status::{PeerFlow, PeerStatus};

/// The role of a replica, with the state that only this role needs. A change of the role drops that state.
#[derive(Debug)]
enum Role {
    Follower(Follower),
    PreCandidate(Ballots),
    Candidate(Ballots),
    Leader(Box<Leader>),
}

impl Role {
    fn kind(&self) -> RoleKind {
        match self {
            Self::Follower(_) => RoleKind::Follower,
            Self::PreCandidate(_) => RoleKind::PreCandidate,
            Self::Candidate(_) => RoleKind::Candidate,
            Self::Leader(_) => RoleKind::Leader,
        }
    }
}

/// One replica of one Raft group. The [introduction of the crate](crate) explains how to use it.
///
/// `now`, which many methods take, is a monotonic time. The driver chooses its starting point. A time before that of an
/// earlier call is ignored.
#[derive(Debug)]
pub struct Raft {
    /// All replicas of a node can share the same settings.
    config: Arc<Config>,
    /// The latest time that the driver has passed in.
    now: Duration,
    /// For random election timeouts.
    pcg: Pcg,

    term: Term,
    vote: Option<ReplicaId>,
    role: Role,

    /// When this replica campaigns, unless it receives a message from a leader first.
    election_deadline: Duration,
    /// A campaign that starts as soon as all committed membership changes are delivered.
    requested_campaign: Option<RequestedCampaign>,
    /// Whether a voter has refused the latest pre-vote.
    pre_vote_refused: bool,
    /// The number of campaigns in a row that ended with a refused pre-vote.
    refused_campaigns: u8,

    /// Whether this replica supports the leader of its term.
    support: Support,
    /// Followers that may still support an earlier leadership of this replica.
    releases: Option<Box<Releases>>,

    /// The membership at the last delivered entry. Replicas with the same membership can share it.
    membership: Arc<Membership>,
    /// The membership has been in effect since this entry or an earlier one.
    membership_at: LogIndex,
    /// No entry after this one is a membership change.
    last_change_max: LogIndex,

    log: Log,
    writes: Writes,
    delivery: Delivery,
    next_fetch: FetchId,

    /// Whether [`Raft::ready`] may find work. It is false from the call that returned `None` to the next input.
    is_changed: bool,
    /// The next [`Ready`].
    out: Output,
    /// See [`Input::WriteCommit`].
    commit_to_write: LogIndex,
    /// Messages that become part of the next write.
    messages_after_write: Vec<Message>,
    /// A snapshot that becomes part of the next write.
    accepted_snapshot: Option<Box<SnapshotMeta>>,
    stopped: Option<Stopped>,
}

impl Raft {
    /// Starts a replica, for the first time or after a restart. It is a follower.
    ///
    /// # Errors
    /// If the settings are unusable, if `restored` belongs to another replica, or if it is inconsistent. The latter
    /// means that the log or the state of the application was corrupt.
    pub fn new(now: Duration, config: Config, restored: Restored) -> Result<Self, RestoreError> {
        let seed = config.seed;
        Self::with_shared_config(now, Arc::new(config), seed, restored)
    }

    /// See [`Hosted::with_shared_config`](crate::multi::Hosted::with_shared_config).
    pub(crate) fn with_shared_config(
        now: Duration,
        config: Arc<Config>,
        seed: u64,
        restored: Restored,
    ) -> Result<Self, RestoreError> {
        config.check().map_err(RestoreError::Config)?;
        if let Some(written_by) = restored.written_by.filter(|&id| id != config.id) {
            return Err(RestoreError::OtherReplica { written_by, started: config.id });
        }
        restored.membership.check().map_err(RestoreError::Membership)?;
        if restored.membership.voters.is_empty() && restored.applied > LogIndex::ZERO {
            return Err(RestoreError::NoVoters { applied: restored.applied });
        }
        let hard_state = restored.hard_state;
        let mut raft = Self {
            config,
            now,
            pcg: Pcg::new(seed),
            term: hard_state.term,
            vote: hard_state.vote,
            role: Role::Follower(Follower::of(
                hard_state.leader_support.map(|leader_support| leader_support.leader),
            )),
            election_deadline: now,
            requested_campaign: None,
            pre_vote_refused: false,
            refused_campaigns: 0,
            support: Support::restored(hard_state.leader_support),
            releases: None,
            membership: Arc::new(restored.membership.clone()),
            membership_at: restored.applied,
            last_change_max: last_change_max(&restored),
            writes: Writes::new(hard_state),
            delivery: Delivery::default(),
            next_fetch: FetchId(1),
            is_changed: true,
            out: Output::default(),
            commit_to_write: LogIndex::ZERO,
            messages_after_write: Vec::new(),
            accepted_snapshot: None,
            stopped: None,
            log: Log::restore(restored)?,
        };
        raft.reset_election_deadline();
        Ok(raft)
    }

    /// Processes an input.
    ///
    /// # Errors
    /// [`Stopped`] if this input or an earlier one proved that safety is broken.
    ///
    /// # Panics
    /// If an input that does not come from a peer is impossible, for example a write that was never requested.
    pub fn step(&mut self, now: Duration, input: Input) -> Result<(), Stopped> {
        if let Some(stopped) = self.stopped {
            return Err(stopped);
        }
        self.advance_to(now);
        let result = match input {
            Input::Receive(message) => self.receive(message),
            Input::Fetched { id, entries } => self.on_fetched(id, entries),
            other => {
                self.step_local(other);
                Ok(())
            }
        };
        if let Err(stopped) = result {
            self.stopped = Some(stopped);
            self.out = Output::default();
            self.messages_after_write.clear();
        }
        result
    }

    /// Processes an input that cannot prove that safety is broken.
    fn step_local(&mut self, input: Input) {
        match input {
            Input::Timeout => self.on_timeout(),
            Input::LogWritten(token) => self.on_log_written(token),
            Input::Applied(index) => self.on_applied(index),
            Input::SnapshotSent { to, outcome } => self.on_snapshot_sent(to, outcome),
            Input::Campaign => self.on_campaign_input(),
            Input::TransferLeadership { to } => self.on_transfer(to),
            Input::ReadIndex(ctx) => self.on_read_index(ctx),
            Input::Truncate(position) => self.log.truncate_to(position),
            Input::WriteCommit => self.commit_to_write = self.log.committed(),
            Input::PeerUnreachable(id) => self.on_peer_unreachable(id),
            Input::Support(input) => match input {
                SupportInput::Supported { term, leader, epoch } => {
                    self.on_supported(term, leader, epoch)
                }
                SupportInput::SupportWithdrawn { epoch } => self.on_support_withdrawn(epoch),
                SupportInput::PeerAbsent(id) => self.on_peer_absent(id),
                SupportInput::PeerStarted(id) => self.on_peer_started(id),
                SupportInput::PeerLate { id, epoch } => self.on_peer_late(id, epoch),
                SupportInput::PeerPresent { id, epoch } => self.on_peer_present(id, epoch),
            },
            Input::Receive(_) | Input::Fetched { .. } => unreachable!("`step` processes these"),
        }
    }

    fn on_timeout(&mut self) {
        self.resend_releases(self.now);
        match &self.role {
            Role::Leader(_) => self.on_leader_timeout(),
            _ if self.supports_leader() => self.on_support_timeout(),
            _ if self.now >= self.election_deadline => self.on_election_timeout(),
            _ => {}
        }
    }

    fn on_fetched(&mut self, id: FetchId, entries: Vec<Entry>) -> Result<(), Stopped> {
        if self.delivery.is_waiting_for(id) {
            return self.on_fetched_for_delivery(entries);
        }
        self.on_fetched_for_peer(id, entries);
        Ok(())
    }

    /// The time at which the driver should step [`Input::Timeout`], or `None` if the replica does not wait for a time.
    /// It can change with every call of [`Raft::step`], [`Raft::propose`] and [`Raft::ready`].
    pub fn next_deadline(&self) -> Option<Duration> {
        if self.stopped.is_some() {
            return None;
        }
        let role_deadline = match &self.role {
            Role::Leader(leader) => leader.next_deadline(),
            _ if self.supports_leader() => self.support_deadline(),
            _ => self.campaign_deadline(),
        };
        role_deadline.into_iter().chain(self.release_deadline()).min()
    }

    /// See [`Hosted::campaign_deadline`](crate::multi::Hosted::campaign_deadline).
    pub(crate) fn campaign_deadline(&self) -> Option<Duration> {
        let can_campaign = self.stopped.is_none()
            && !self.is_leader()
            && !self.supports_leader()
            && self.membership.is_voter(self.config.id);
        can_campaign.then_some(self.election_deadline)
    }

    /// Returns work for the driver, or `None` if there is none. One call may return only a part of the work, so the
    /// driver must call this method until it returns `None`.
    pub fn ready(&mut self) -> Option<Ready> {
        if self.stopped.is_some() {
            return None;
        }
        if !self.is_changed {
            debug_assert!(self.has_no_work(), "work has appeared without an input");
            return None;
        }
        let ready = self.collect_work();
        self.is_changed = ready.is_some();
        if self.is_changed {
            self.assert_invariants();
        }
        ready
    }

    /// Collects the work again, to check that there is none and that the deadline stays the same. Only for debug
    /// builds, because this is the cost that `is_changed` saves.
    fn has_no_work(&mut self) -> bool {
        let deadline = self.next_deadline();
        self.collect_work().is_none() && self.next_deadline() == deadline
    }

    /// Does everything that was postponed until the driver calls [`Raft::ready`].
    fn collect_work(&mut self) -> Option<Ready> {
        self.deliver();
        self.end_support_of_removed_leader();
        self.start_requested_campaign();
        self.flush_leader();
        self.flush_acknowledgement();
        self.flush_write();
        self.evict();
        self.out.take()
    }

    fn evict(&mut self) {
        self.log.evict(self.config.recent_bytes_max);
        if !self.config.caches_for_elections {
            let slowest = match &self.role {
                Role::Leader(leader) => leader.peers.iter().map(|(_, peer)| peer.matched).min(),
                _ => None,
            };
            self.log.evict_up_to(slowest.unwrap_or(self.log.last_index()));
        }
    }

    /// Every method that takes an input or the time begins with this call.
    fn advance_to(&mut self, now: Duration) {
        self.now = self.now.max(now);
        self.is_changed = true;
    }

    /// Changes term, vote and role. Every change of the term or the role goes through this method. The vote can also
    /// change elsewhere, but only from `None`.
    fn enter(&mut self, term: Term, vote: Option<ReplicaId>, role: Role) {
        assert!(term >= self.term, "the term never decreases");
        if term > self.term {
            // These messages belong to the previous term.
            self.messages_after_write.clear();
            self.support = Support::default();
        } else {
            let keeps_vote = self.vote.is_none() || self.vote == vote;
            assert!(keeps_vote, "a replica votes at most once in a term");
        }
        self.term = term;
        self.vote = vote;
        let previous = std::mem::replace(&mut self.role, role);
        if let Role::Leader(leader) = previous {
            self.on_leadership_ended(*leader);
        }
        if self.leader().is_some() {
            self.refused_campaigns = 0;
        }
        self.report_role();
    }

    fn report_role(&mut self) {
        let (role, term, leader) = (self.role.kind(), self.term, self.leader());
        self.out.events.push(Event::Role { role, term, leader });
    }
}

/// The last entry that can be a membership change, among those that are not applied.
fn last_change_max(restored: &Restored) -> LogIndex {
    let first = restored.entries.first().map(|entry| entry.index);
    if first.is_none_or(|first| first > restored.applied.next()) {
        // Some of the entries are only on disk.
        return restored.last_index;
    }
    let is_change = |entry: &&Entry| matches!(entry.payload, Payload::Membership(_));
    let last_change = restored.entries.iter().rev().find(is_change);
    last_change.map_or(restored.applied, |entry| entry.index)
}
