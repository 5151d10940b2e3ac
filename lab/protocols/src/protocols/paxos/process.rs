//! A process is a proposer, an acceptor and a learner.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use crate::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};
use crate::protocol::Setup;
use crate::view::View;

/// A ballot number. Two proposers never use the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// Compared first.
    pub round: u64,
    /// The process that begins the ballot.
    pub proposer: NodeId,
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.proposer.0)
    }
}

/// A proposed value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(pub u64);

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.0)
    }
}

/// A proposal: a value in a ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Proposal {
    /// The ballot.
    pub ballot: Ballot,
    /// The value.
    pub value: Value,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (ballot {})", self.value, self.ballot)
    }
}

/// The messages of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    /// Phase 1a: a proposer requests promises for a ballot.
    Prepare(Ballot),
    /// Phase 1b: an acceptor promises not to accept any lower ballot.
    Promise {
        /// The ballot promised.
        ballot: Ballot,
        /// The proposal of the highest ballot that the acceptor has accepted.
        accepted: Option<Proposal>,
    },
    /// Phase 2a: a proposer sends a proposal to the acceptors.
    Accept(Proposal),
    /// Phase 2b: an acceptor has accepted the proposal. It sends this to all learners.
    Accepted(Proposal),
    /// An acceptor rejects a request because it has promised a higher ballot.
    Reject {
        /// The ballot of the request.
        ballot: Ballot,
        /// The promised ballot.
        promised: Ballot,
    },
    /// A process has learned that this value is chosen.
    Chosen(Value),
    /// A process forwards a value to the distinguished proposer.
    Propose(Value),
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prepare(ballot) => write!(f, "Prepare {ballot}"),
            Self::Promise { ballot, accepted: None } => write!(f, "Promise {ballot}"),
            Self::Promise { ballot, accepted: Some(accepted) } => {
                write!(f, "Promise {ballot}, accepted {accepted}")
            }
            Self::Accept(proposal) => write!(f, "Accept {proposal}"),
            Self::Accepted(proposal) => write!(f, "Accepted {proposal}"),
            Self::Reject { ballot, promised } => write!(f, "Reject {ballot}, promised {promised}"),
            Self::Chosen(value) => write!(f, "Chosen {value}"),
            Self::Propose(value) => write!(f, "Propose {value}"),
        }
    }
}

/// The only timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Begin the next ballot.
    NextBallot,
}

/// What survives a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    /// The round of the last ballot that this process began.
    pub round: u64,
    /// The highest ballot promised.
    pub promised: Option<Ballot>,
    /// The proposal of the highest ballot accepted.
    pub accepted: Option<Proposal>,
}

/// The settings of a run, and the broken variants that are switched on.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "one switch per broken variant")]
pub(super) struct Settings {
    n: usize,
    patience_ms: u64,
    /// After this time, a proposer gives up a ballot and begins the next one.
    timeout: Duration,
    leader: Option<NodeId>,
    commonest_value: bool,
    own_value: bool,
    forget_promise: bool,
    forget_accepted: bool,
    accept_without_promising: bool,
    accept_anything: bool,
    reuse_ballot: bool,
    shared_ballots: bool,
    minority_chooses: bool,
    mixed_ballots: bool,
}

impl Settings {
    pub(super) fn of(setup: &Setup) -> Self {
        let leader = usize::try_from(setup.knob("leader")).unwrap_or(0);
        Self {
            n: setup.n,
            patience_ms: setup.knob("patience_ms"),
            timeout: Duration::from_millis(setup.knob("timeout_ms")),
            leader: leader.checked_sub(1).filter(|&leader| leader < setup.n).map(NodeId),
            commonest_value: setup.has_variant("commonest-value"),
            own_value: setup.has_variant("own-value"),
            forget_promise: setup.has_variant("forget-promise"),
            forget_accepted: setup.has_variant("forget-accepted"),
            accept_without_promising: setup.has_variant("accept-without-promising"),
            accept_anything: setup.has_variant("accept-anything"),
            reuse_ballot: setup.has_variant("reuse-ballot"),
            shared_ballots: setup.has_variant("shared-ballots"),
            minority_chooses: setup.has_variant("minority-chooses"),
            mixed_ballots: setup.has_variant("mixed-ballots"),
        }
    }

    /// How many acceptors must accept a value to choose it.
    fn enough_to_choose(&self) -> usize {
        let majority = self.n / 2 + 1;
        if self.minority_chooses { (majority - 1).max(1) } else { majority }
    }
}

/// A ballot that this process has begun.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Campaign {
    ballot: Ballot,
    /// The acceptors that promised, with the proposal that each had accepted before.
    promises: BTreeMap<NodeId, Option<Proposal>>,
    /// Whether phase 2 has begun.
    proposed: bool,
}

/// A process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Paxos {
    settings: Rc<Settings>,
    id: NodeId,
    // The proposer.
    round: u64,
    /// The value that this process proposes, until it learns the chosen value.
    proposing: Option<Value>,
    campaign: Option<Campaign>,
    unanswered: Vec<RequestId>,
    // The acceptor. These fields are a copy of the disk, except in some broken variants.
    promised: Option<Ballot>,
    accepted: Option<Proposal>,
    // The learner.
    /// The latest proposal that each acceptor is known to have accepted.
    accepted_by: BTreeMap<NodeId, Proposal>,
    chosen: Option<Value>,
}

impl Process for Paxos {
    type Message = Message;
    type Timer = Timer;
    type Request = Value;
    type Output = Value;
    type Disk = Disk;

    fn step(&mut self, _now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        match input {
            Input::Start | Input::Restart => {}
            Input::Request { id, request } => self.on_request(id, request, out),
            Input::Timer(Timer::NextBallot) => self.begin_ballot(out),
            Input::Message { from, message } => match message {
                Message::Prepare(ballot) => self.on_prepare(from, ballot, out),
                Message::Promise { ballot, accepted } => {
                    self.on_promise(from, ballot, accepted, out);
                }
                Message::Accept(proposal) => self.on_accept(from, proposal, out),
                Message::Accepted(proposal) => self.on_accepted(from, proposal, out),
                Message::Reject { ballot, promised } => self.on_reject(ballot, promised, out),
                Message::Chosen(value) => self.learn(value, out),
                Message::Propose(value) => self.propose(value, out),
            },
        }
    }

    fn timer(timer: &Timer) -> String {
        let Timer::NextBallot = timer;
        "time for the next ballot".to_owned()
    }

    /// The request is done only if its own value was chosen: there is one decree.
    fn is_done(wanted: &Value, chosen: &Value) -> bool {
        wanted == chosen
    }

    fn kind(message: &Message) -> &'static str {
        match message {
            Message::Prepare(_) => "Prepare",
            Message::Promise { .. } => "Promise",
            Message::Accept(_) => "Accept",
            Message::Accepted(_) => "Accepted",
            Message::Reject { .. } => "Reject",
            Message::Chosen(_) => "Chosen",
            Message::Propose(_) => "Propose",
        }
    }
}

impl Paxos {
    pub(super) fn new(settings: Rc<Settings>, id: NodeId, disk: &Disk) -> Self {
        Self {
            settings,
            id,
            round: disk.round,
            proposing: None,
            campaign: None,
            unanswered: Vec::new(),
            promised: disk.promised,
            accepted: disk.accepted,
            accepted_by: BTreeMap::new(),
            chosen: None,
        }
    }

    /// The chosen value, if this process has learned it.
    #[must_use]
    pub fn chosen(&self) -> Option<Value> {
        self.chosen
    }

    /// The value that this process proposes, until it learns the chosen value.
    #[must_use]
    pub fn proposing(&self) -> Option<Value> {
        self.proposing
    }

    fn all_processes(&self) -> impl Iterator<Item = NodeId> + use<> {
        NodeId::all(self.settings.n)
    }

    // The proposer.

    fn on_request(&mut self, id: RequestId, value: Value, out: &mut Out<'_, Self>) {
        if let Some(chosen) = self.chosen {
            out.reply(id, chosen);
            return;
        }
        self.unanswered.push(id);
        match self.settings.leader {
            Some(leader) if leader != self.id => out.send(leader, Message::Propose(value)),
            _ => self.propose(value, out),
        }
    }

    fn propose(&mut self, value: Value, out: &mut Out<'_, Self>) {
        if self.chosen.is_none() && self.proposing.is_none() {
            self.proposing = Some(value);
            self.begin_ballot(out);
        }
    }

    /// Phase 1a.
    fn begin_ballot(&mut self, out: &mut Out<'_, Self>) {
        if self.proposing.is_none() {
            return;
        }
        self.round += 1;
        let round = self.round;
        if !self.settings.reuse_ballot {
            // Store the round before the ballot is used, so that a restart does not use it again.
            out.persist(|disk| disk.round = round);
        }
        let proposer = if self.settings.shared_ballots { NodeId(0) } else { self.id };
        let ballot = Ballot { round, proposer };
        self.campaign = Some(Campaign { ballot, promises: BTreeMap::new(), proposed: false });
        out.send_all(self.all_processes(), &Message::Prepare(ballot));
        let jitter = out.rng().below(self.settings.patience_ms + 1);
        out.set(Timer::NextBallot, self.settings.timeout + Duration::from_millis(jitter));
    }

    /// Phase 2a, when a majority has promised.
    fn on_promise(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        accepted: Option<Proposal>,
        out: &mut Out<'_, Self>,
    ) {
        let Some(campaign) = self.campaign.as_mut().filter(|it| it.ballot == ballot) else {
            return; // An earlier ballot.
        };
        campaign.promises.insert(from, accepted);
        if campaign.proposed || campaign.promises.len() <= self.settings.n / 2 {
            return;
        }
        campaign.proposed = true;
        let Some(own) = self.proposing else { return };
        let value = value_to_propose(&self.settings, &campaign.promises).unwrap_or(own);
        out.note(|| {
            format!("a majority promised {ballot}: proposes {value}, its own value is {own}")
        });
        out.send_all(self.all_processes(), &Message::Accept(Proposal { ballot, value }));
    }

    fn on_reject(&mut self, ballot: Ballot, promised: Ballot, out: &mut Out<'_, Self>) {
        self.overtaken_by(promised, Some(ballot), out);
    }

    /// Gives up the current ballot if there is a higher one, and begins a new ballot later.
    fn overtaken_by(&mut self, higher: Ballot, rejected: Option<Ballot>, out: &mut Out<'_, Self>) {
        self.round = self.round.max(higher.round);
        let current = self.campaign.as_ref().map(|campaign| campaign.ballot);
        let is_affected =
            current.is_some_and(|it| it < higher && rejected.is_none_or(|rejected| rejected == it));
        if !is_affected {
            return;
        }
        self.campaign = None;
        let wait_ms = out.rng().below(self.settings.patience_ms + 1);
        out.set(Timer::NextBallot, Duration::from_millis(wait_ms));
        out.note(|| format!("overtaken by {higher}: the next ballot begins in {wait_ms} ms"));
    }

    // The acceptor.

    /// Phase 1b.
    fn on_prepare(&mut self, from: NodeId, ballot: Ballot, out: &mut Out<'_, Self>) {
        if let Some(chosen) = self.chosen {
            out.send(from, Message::Chosen(chosen));
            return;
        }
        if let Some(promised) = self.promised.filter(|&promised| promised > ballot) {
            out.send(from, Message::Reject { ballot, promised });
            return;
        }
        self.promised = Some(ballot);
        if !self.settings.forget_promise {
            out.persist(|disk| disk.promised = Some(ballot));
        }
        out.send(from, Message::Promise { ballot, accepted: self.accepted });
        self.overtaken_by(ballot, None, out);
    }

    /// Phase 2b.
    fn on_accept(&mut self, from: NodeId, proposal: Proposal, out: &mut Out<'_, Self>) {
        let ballot = proposal.ballot;
        let higher = self.promised.filter(|&promised| promised > ballot);
        if let Some(promised) = higher.filter(|_| !self.settings.accept_anything) {
            out.send(from, Message::Reject { ballot, promised });
            return;
        }
        if !self.settings.accept_without_promising {
            // Accepting a ballot also promises it, even if the prepare request never arrived.
            self.promised = Some(ballot);
            out.persist(|disk| disk.promised = Some(ballot));
        }
        self.accepted = Some(proposal);
        if !self.settings.forget_accepted {
            out.persist(|disk| disk.accepted = Some(proposal));
        }
        out.send_all(self.all_processes(), &Message::Accepted(proposal));
        self.overtaken_by(ballot, None, out);
    }

    // The learner.

    fn on_accepted(&mut self, from: NodeId, proposal: Proposal, out: &mut Out<'_, Self>) {
        let latest = self.accepted_by.entry(from).or_insert(proposal);
        *latest = (*latest).max(proposal);
        let counts = |other: &&Proposal| {
            other.ballot == proposal.ballot
                || self.settings.mixed_ballots && other.value == proposal.value
        };
        if self.accepted_by.values().filter(counts).count() >= self.settings.enough_to_choose() {
            self.learn(proposal.value, out);
        }
    }

    fn learn(&mut self, value: Value, out: &mut Out<'_, Self>) {
        if self.chosen.is_some() {
            return;
        }
        self.chosen = Some(value);
        self.proposing = None;
        self.campaign = None;
        out.cancel(Timer::NextBallot);
        out.decide(value);
        for id in self.unanswered.drain(..) {
            out.reply(id, value);
        }
    }

    pub(super) fn view(&self) -> View {
        let role = match &self.campaign {
            _ if self.chosen.is_some() => "learned".to_owned(),
            Some(campaign) if campaign.proposed => format!("proposes in {}", campaign.ballot),
            Some(campaign) => format!("prepares {}", campaign.ballot),
            None if self.proposing.is_some() => "waits".to_owned(),
            None => "acceptor".to_owned(),
        };
        let view = View {
            role,
            term: self.promised.map(|ballot| format!("promised {ballot}")).unwrap_or_default(),
            decided: self.chosen.map(|value| value.to_string()),
            ..View::default()
        };
        match self.proposing {
            Some(value) => view.with("own value", value),
            None => view,
        }
    }
}

/// The value that the promises force the proposer to use, if there is one.
fn value_to_propose(
    settings: &Settings,
    promises: &BTreeMap<NodeId, Option<Proposal>>,
) -> Option<Value> {
    let accepted: Vec<Proposal> = promises.values().copied().flatten().collect();
    if settings.own_value {
        return None;
    }
    if settings.commonest_value {
        let votes = |value| accepted.iter().filter(|proposal| proposal.value == value).count();
        return accepted
            .iter()
            .map(|proposal| proposal.value)
            .max_by_key(|&value| (votes(value), value));
    }
    accepted.iter().max_by_key(|proposal| proposal.ballot).map(|proposal| proposal.value)
}
