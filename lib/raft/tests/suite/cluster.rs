//! A cluster that a test controls step by step.
//!
//! Messages wait until the test delivers or drops them, and writes wait until it completes them. The cluster also
//! records everything that the replicas output as lines of text, for the golden scripts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_raft::multi::LeaderSupport;
use quorate_raft::{
    Body, Config, Entry, Event, FetchRequest, HardState, Input, LogIndex, LogPosition, Membership,
    MembershipChange, MembershipStep, Message, Payload, Persist, Raft, ReadReady, Ready, ReplicaId,
    Restored, RoleKind, SendSnapshot, Stopped, Synced, Term, Transition,
};

pub(crate) fn id(n: u64) -> ReplicaId {
    ReplicaId::new(n).expect("not zero")
}

pub(crate) fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(index, term)
}

pub(crate) fn data(text: &str) -> Payload {
    Payload::Data(text.to_owned().into_bytes().into())
}

pub(crate) fn entry(index: u64, term: u64) -> Entry {
    Entry { index: LogIndex(index), term: Term(term), payload: data("x") }
}

/// A replica, its disk, and its output so far.
pub(crate) struct Member {
    pub(crate) raft: Raft,
    /// Writes that are not complete.
    pub(crate) writes: VecDeque<Persist>,
    /// The entries on disk.
    pub(crate) stored: Vec<Entry>,
    /// The hard state on disk.
    pub(crate) hard_state: HardState,
    pub(crate) applied: Vec<Entry>,
    pub(crate) reads: Vec<ReadReady>,
    pub(crate) failed_reads: Vec<u64>,
    pub(crate) fetches: Vec<FetchRequest>,
    pub(crate) snapshots: Vec<SendSnapshot>,
    pub(crate) events: Vec<Event>,
}

pub(crate) struct Cluster {
    pub(crate) now: Duration,
    pub(crate) members: BTreeMap<ReplicaId, Member>,
    /// Messages that are not delivered.
    pub(crate) network: VecDeque<Message>,
    /// The output of all replicas as text.
    pub(crate) trace: Vec<String>,
}

/// Starting a cluster.
impl Cluster {
    /// A new group with the voters `1..=voters`.
    pub(crate) fn of(voters: u64) -> Self {
        Self::with(voters, |_| ())
    }

    /// A new group with other settings.
    pub(crate) fn with(voters: u64, configure: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::empty();
        let initial_members = Membership::of_voters((1..=voters).map(id));
        for n in 1..=voters {
            cluster.start(n, Restored::bootstrap(initial_members.clone()), &configure);
        }
        cluster
    }

    /// A group whose voters have these logs and are in this term. A log is given by the terms of its entries, beginning
    /// with index 2.
    pub(crate) fn with_logs(logs: &[&[u64]], term: u64, configure: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::empty();
        let initial_members = Membership::of_voters((1..=logs.len() as u64).map(id));
        for (n, terms) in (1..).zip(logs) {
            let mut restored = Restored::bootstrap(initial_members.clone());
            restored.hard_state.term = Term(term);
            restored.entries = (2..).zip(*terms).map(|(index, &term)| entry(index, term)).collect();
            for entry in &restored.entries {
                restored.last_index = entry.index;
                if restored.terms.last().is_none_or(|&(_, term)| term != entry.term) {
                    restored.terms.push((entry.index, entry.term));
                }
            }
            cluster.start(n, restored, &configure);
        }
        cluster
    }

    /// No replicas.
    pub(crate) fn empty() -> Self {
        Self {
            now: Duration::ZERO,
            members: BTreeMap::new(),
            network: VecDeque::new(),
            trace: Vec::new(),
        }
    }

    /// Starts or restarts a replica.
    pub(crate) fn start(&mut self, n: u64, restored: Restored, configure: impl Fn(&mut Config)) {
        let mut config = Config::new(id(n), n);
        configure(&mut config);
        let (stored, hard_state) = (restored.entries.clone(), restored.hard_state);
        let member = Member {
            raft: Raft::new(self.now, config, restored).expect("a consistent state"),
            writes: VecDeque::new(),
            stored,
            hard_state,
            applied: Vec::new(),
            reads: Vec::new(),
            failed_reads: Vec::new(),
            fetches: Vec::new(),
            snapshots: Vec::new(),
            events: Vec::new(),
        };
        self.members.insert(id(n), member);
    }
}

/// The state of a replica.
impl Cluster {
    pub(crate) fn member(&self, n: u64) -> &Member {
        &self.members[&id(n)]
    }

    pub(crate) fn raft(&self, n: u64) -> &Raft {
        &self.member(n).raft
    }

    fn member_mut(&mut self, n: u64) -> &mut Member {
        self.members.get_mut(&id(n)).expect("the replica was started")
    }

    pub(crate) fn raft_mut(&mut self, n: u64) -> &mut Raft {
        &mut self.member_mut(n).raft
    }

    /// The terms of the entries in a replica's log.
    pub(crate) fn terms(&self, n: u64) -> Vec<u64> {
        let raft = self.raft(n);
        let indexes = raft.truncated().index.0 + 1..=raft.last().index.0;
        indexes.map(|index| raft.term_at(LogIndex(index)).expect("in the log").0).collect()
    }

    /// The terms of the entries on a replica's disk.
    pub(crate) fn stored_terms(&self, n: u64) -> Vec<u64> {
        self.member(n).stored.iter().map(|entry| entry.term.0).collect()
    }
}

/// Single steps.
impl Cluster {
    pub(crate) fn try_step(&mut self, n: u64, input: Input) -> Result<(), Stopped> {
        let now = self.now;
        let result = self.raft_mut(n).step(now, input);
        self.collect(n);
        result
    }

    pub(crate) fn step(&mut self, n: u64, input: Input) {
        self.try_step(n, input).expect("the replica has not stopped");
    }

    /// Steps all inputs before the replica outputs anything, as a busy driver does.
    pub(crate) fn step_all(&mut self, n: u64, inputs: impl IntoIterator<Item = Input>) {
        let now = self.now;
        for input in inputs {
            self.raft_mut(n).step(now, input).expect("the replica has not stopped");
        }
        self.collect(n);
    }

    /// Returns the position of the first proposal.
    pub(crate) fn propose(
        &mut self,
        n: u64,
        payloads: Vec<Payload>,
    ) -> Result<LogPosition, quorate_raft::Refused> {
        let now = self.now;
        let result = self.raft_mut(n).propose(now, payloads);
        self.collect(n);
        result.map(|proposed| LogPosition { index: proposed.first_index, term: proposed.term })
    }

    /// Collects the output of a replica. Committed entries are applied immediately.
    fn collect(&mut self, n: u64) {
        while let Some(ready) = self.raft_mut(n).ready() {
            self.trace.extend(describe(n, &ready));
            self.network.extend(ready.messages);
            let now = self.now;
            let member = self.member_mut(n);
            member.writes.extend(ready.persist);
            member.reads.extend(ready.reads);
            member.failed_reads.extend(ready.failed_reads.iter().map(|failed| failed.ctx));
            member.fetches.extend(ready.fetch);
            member.snapshots.extend(ready.snapshots);
            member.events.extend(ready.events);
            if let Some(last) = ready.committed.last().map(|entry| entry.index) {
                member.applied.extend(ready.committed);
                member.raft.step(now, Input::Applied(last)).expect("the replica has not stopped");
            }
        }
    }

    /// Completes the oldest write of a replica. Returns false if there is none.
    pub(crate) fn sync_one(&mut self, n: u64) -> bool {
        let member = self.member_mut(n);
        let Some(persist) = member.writes.pop_front() else { return false };
        member.hard_state = persist.hard_state.unwrap_or(member.hard_state);
        if let Some(first) = persist.entries.first() {
            member.stored.retain(|entry| entry.index < first.index);
            member.stored.extend(persist.entries);
        }
        let messages = persist.then.release(&Synced::in_memory());
        if !messages.is_empty() {
            let then: Vec<String> = messages.iter().map(message).collect();
            self.trace.push(format!("{n} has synced: {}", then.join("; ")));
        }
        self.network.extend(messages);
        self.step(n, Input::LogWritten(persist.token));
        true
    }

    /// Completes all writes of a replica.
    pub(crate) fn sync(&mut self, n: u64) {
        while self.sync_one(n) {}
    }

    /// Delivers a message that the test has written.
    pub(crate) fn inject(&mut self, from: u64, to: u64, term: u64, body: Body) {
        let message = Message { from: id(from), to: id(to), term: Term(term), body };
        self.step(to, Input::Receive(message));
    }

    /// Removes the messages from one replica to another from the network, and returns them.
    pub(crate) fn take(&mut self, from: u64, to: u64) -> Vec<Message> {
        let is_taken = |message: &Message| (message.from, message.to) == (id(from), id(to));
        let taken = self.network.iter().filter(|message| is_taken(message)).cloned().collect();
        self.network.retain(|message| !is_taken(message));
        taken
    }

    /// Delivers the messages from one replica to another.
    pub(crate) fn deliver(&mut self, from: u64, to: u64) {
        for message in self.take(from, to) {
            self.step(to, Input::Receive(message));
        }
    }
}

/// Many steps at once.
impl Cluster {
    /// Completes all writes and delivers all messages among these replicas, until nothing is left to do. Messages to
    /// and from other replicas are lost.
    pub(crate) fn settle_among(&mut self, among: &[u64]) {
        for _ in 0..10_000 {
            let mut is_busy = false;
            for &n in among {
                is_busy |= self.sync_one(n);
            }
            if let Some(message) = self.network.pop_front() {
                is_busy = true;
                let is_reachable =
                    |id: ReplicaId| among.contains(&id.get()) && self.members.contains_key(&id);
                if is_reachable(message.from) && is_reachable(message.to) {
                    self.step(message.to.get(), Input::Receive(message));
                }
            }
            if !is_busy {
                return;
            }
        }
        panic!("the replicas do not stop sending messages");
    }

    pub(crate) fn settle(&mut self) {
        let all: Vec<u64> = self.members.keys().map(|id| id.get()).collect();
        self.settle_among(&all);
    }

    /// Makes a replica campaign and win.
    pub(crate) fn elect(&mut self, n: u64) {
        self.step(n, Input::Campaign);
        self.settle();
        assert!(self.raft(n).is_leader(), "{n} was not elected");
    }

    /// Advances the time, and steps a timeout on every replica.
    pub(crate) fn pass(&mut self, milliseconds: u64) {
        self.now += Duration::from_millis(milliseconds);
        for n in self.members.keys().map(|id| id.get()).collect::<Vec<_>>() {
            self.step(n, Input::Timeout);
        }
    }
}

/// The output of a replica, one line for each part.
fn describe(n: u64, ready: &Ready) -> Vec<String> {
    let mut lines = Vec::new();
    for event in &ready.events {
        lines.push(format!("{n} {}", self::event(event)));
    }
    if let Some(persist) = &ready.persist {
        lines.push(format!("{n} writes {}", write(persist)));
    }
    lines.extend(ready.messages.iter().map(message));
    if !ready.committed.is_empty() {
        lines.push(format!("{n} applies {}", entries(&ready.committed)));
    }
    for read in &ready.reads {
        lines.push(format!("{n} confirms read {} at {}", read.ctx, read.index));
    }
    for failed in &ready.failed_reads {
        lines.push(format!("{n} fails read {}: {}", failed.ctx, failed.reason));
    }
    for fetch in &ready.fetch {
        lines.push(format!("{n} fetches {}..={} for {:?}", fetch.first, fetch.last, fetch.peer));
    }
    for snapshot in &ready.snapshots {
        lines.push(format!(
            "{n} requests a snapshot for {} that includes {}",
            snapshot.to, snapshot.at_least
        ));
    }
    lines
}

fn write(persist: &Persist) -> String {
    let mut parts = Vec::new();
    if let Some(HardState { term, vote, commit, leader_support }) = persist.hard_state {
        let vote = vote.map_or("none".to_owned(), |vote| vote.to_string());
        parts.push(format!("term {term} vote {vote} commit {commit}"));
        if let Some(LeaderSupport { leader, epoch }) = leader_support {
            parts.push(format!("support for {leader} in epoch {epoch}"));
        }
    }
    if let Some(snapshot) = &persist.snapshot {
        parts.push(format!("snapshot {}", snapshot.position));
    }
    if !persist.entries.is_empty() {
        parts.push(entries(&persist.entries));
    }
    // The trace shows the messages, but nothing sends this copy.
    let messages = persist.then.clone().release(&Synced::in_memory());
    if !messages.is_empty() {
        let then: Vec<String> = messages.iter().map(message).collect();
        parts.push(format!("then {}", then.join("; ")));
    }
    parts.join(" ")
}

fn event(event: &Event) -> String {
    match event {
        Event::Role { role, term, leader } => {
            let role = match role {
                RoleKind::Follower => "follower",
                RoleKind::PreCandidate => "pre-candidate",
                RoleKind::Candidate => "candidate",
                RoleKind::Leader => "leader",
            };
            match leader.filter(|_| role != "leader") {
                Some(leader) => format!("is {role} in term {term}, leader {leader}"),
                None => format!("is {role} in term {term}"),
            }
        }
        Event::TermCommitted { term } => format!("has committed an entry of term {term}"),
        Event::Membership { index, membership } => {
            format!("changes the membership at {index}: {membership}")
        }
        Event::EntriesLost { peer, acknowledged } => {
            format!("reports that {peer} has lost entry {acknowledged}, which it had acknowledged")
        }
        Event::SupportRequested { leader, .. } => format!("is asked to support {leader}"),
        Event::TransferEnded { to, outcome } => format!("ends the transfer to {to}: {outcome:?}"),
        other => format!("{other:?}"),
    }
}

fn entries(entries: &[Entry]) -> String {
    let one = |entry: &Entry| match &entry.payload {
        Payload::Empty => entry.position().to_string(),
        Payload::Data(data) => {
            format!("{}={}", entry.position(), String::from_utf8_lossy(data))
        }
        Payload::Membership(change) => format!("{}={}", entry.position(), self::change(change)),
    };
    format!("[{}]", entries.iter().map(one).collect::<Vec<_>>().join(" "))
}

/// A membership change as in the scripts.
fn change(change: &MembershipChange) -> String {
    let transition = match change.transition {
        Transition::Auto => "change",
        Transition::JointImplicit => "change implicit",
        Transition::JointExplicit => "change explicit",
        Transition::LeaveJoint => "leave",
    };
    let steps = change.steps.iter().map(|step| match step {
        MembershipStep::AddVoter(id) => format!(" +{id}"),
        MembershipStep::AddLearner(id) => format!(" ~{id}"),
        MembershipStep::Remove(id) => format!(" -{id}"),
    });
    format!("({transition}{})", steps.collect::<String>())
}

fn verdict(granted: bool) -> &'static str {
    if granted { "granted" } else { "refused" }
}

fn message(message: &Message) -> String {
    let Message { from, to, term, body } = message;
    let body = match body {
        Body::PreVote { campaign_term, last } => {
            format!("pre-vote for term {campaign_term}? last {last}")
        }
        Body::PreVoteResponse { granted, .. } => format!("pre-vote {}", verdict(*granted)),
        Body::Vote { last, transfer } => {
            format!("vote? last {last}{}", if *transfer { " for a transfer" } else { "" })
        }
        Body::VoteResponse { granted, .. } => format!("vote {}", verdict(*granted)),
        Body::Append { prev, entries, commit, .. } => {
            format!("append after {prev} {} commit {commit}", self::entries(entries))
        }
        Body::AppendAccepted { matched, .. } => format!("accepted {matched}"),
        Body::AppendRejected { rejected, hint, .. } => format!("rejected {rejected} hint {hint}"),
        Body::Heartbeat { commit, round } => format!("heartbeat commit {commit} round {round}"),
        Body::HeartbeatResponse { round, .. } => format!("heartbeat response round {round}"),
        Body::Commit { commit } => format!("commit {commit}"),
        Body::InstallSnapshot { snapshot, .. } => format!("snapshot {}", snapshot.position),
        Body::TimeoutNow => "timeout now".to_owned(),
        Body::StaleTerm => "stale term".to_owned(),
        Body::Fortify => "fortify".to_owned(),
        Body::Fortified { epoch } => format!("fortified in epoch {epoch}"),
        Body::Counted { epoch, commit } => format!("counted in epoch {epoch} commit {commit}"),
        Body::Release => "release".to_owned(),
        Body::Released => "released".to_owned(),
    };
    format!("{from}->{to} t{term} {body}")
}
