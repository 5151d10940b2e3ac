//! The interface between a protocol and the lab: its description, its rules, and how the lab runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::process::{Effect, EffectOf, InputOf, NodeId, Process, RequestId};
use crate::rng::Rng;
use crate::script::{Action, Script};
use crate::swarm;
use crate::view::View;

/// A protocol: it creates the processes of a run, interprets the requests of clients, and checks the rules.
///
/// The value of this type is the observer of one run. After each event it can read the state of all processes, and it
/// remembers what its rules need, for example every value that was ever accepted. It does not influence the run.
/// `lab/protocols/README.md` explains how to add a protocol.
pub trait Protocol: fmt::Debug + Sized + 'static {
    /// The processes of the protocol.
    type Process: Process;

    /// The description that the page and the command line show.
    const ABOUT: About;

    /// Creates the observer of a run. The setup has been checked against [`Protocol::ABOUT`].
    fn new(setup: &Setup) -> Self;

    /// The number of processes in addition to the `n` of the setup, such as clients or a configuration service. Their
    /// ids follow those of the `n`.
    fn extra_processes(_setup: &Setup) -> usize {
        0
    }

    /// The processes that take requests from clients. By default, all of them do: a follower forwards a request to the
    /// leader or refuses it.
    fn clients(setup: &Setup) -> Clients {
        Clients { nodes: NodeId::all(setup.n).collect(), once: false }
    }

    /// The initial contents of a process's disk. Also used when a process restarts after it has lost its disk.
    fn disk(&self, node: NodeId) -> DiskOf<Self>;

    /// Creates a process when it starts or restarts. Its first step follows.
    fn process(&self, node: NodeId, disk: &DiskOf<Self>) -> Self::Process;

    /// Converts an operation of a script into a request. Returns `None` if the operation or its arguments are invalid.
    fn request(&self, op: &str, args: &[u64]) -> Option<<Self::Process as Process>::Request>;

    /// Returns what a traitor sends instead of `message`: no message, another one, or several.
    ///
    /// `choice` selects the lie. Every number greater than 0 must be valid. A traitor may lie, but it cannot forge
    /// the signature of another process.
    ///
    /// A protocol that does not tolerate traitors ([`Traitors::None`]) does not have to implement this method. The
    /// engine then withholds and repeats messages. The rules apply only to the loyal processes, and generated scripts
    /// contain no traitors. If a user adds a traitor and a rule breaks, that is not a bug of the protocol.
    fn forge(
        &self,
        _from: NodeId,
        _to: NodeId,
        _message: &<Self::Process as Process>::Message,
        _choice: u64,
    ) -> Vec<<Self::Process as Process>::Message> {
        Vec::new()
    }

    /// Checks all rules after an event.
    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict);

    /// Checks what must have happened at the end of a run, for example that there is a leader.
    ///
    /// It is called only if nothing failed between [`Script::calm_from_us`] and [`crate::script::End::at_us`], and if
    /// all processes are running and connected at the end. Processes may be down if the protocol's generated scripts
    /// never restart them ([`FaultModel::crashes`]).
    fn at_end(&mut self, _seen: &Seen<'_, Self>, _verdict: &mut Verdict) {}

    /// The time from the last fault until everything that [`Protocol::at_end`] requires has happened, with the settings
    /// of a complete setup.
    ///
    /// Messages take one to two milliseconds in this time. An election or a retry can fail, so this is a multiple of
    /// the timeouts in which even an unlucky run recovers.
    fn recovery(setup: &Setup) -> Duration;

    /// A setting that is too low for the other settings, so that the protocol would never make progress.
    fn too_low(_setup: &Setup) -> Option<TooLow> {
        None
    }

    /// Counts the acknowledged requests whose effect is lost or contradicted at the end of the run.
    ///
    /// The result is computed from the disks and states of the processes, and not from what [`Protocol::check`] has
    /// remembered. So it confirms the rules independently. `None` if the protocol does not respond to clients.
    fn lost(&self, _acknowledged: &[Acknowledged<Self>], _nodes: &[Node<Self>]) -> Option<u64> {
        None
    }

    /// The state of a process for display. `process` is `None` if it is down: then only its disk can be shown.
    fn view(&self, node: NodeId, process: Option<&Self::Process>, disk: &DiskOf<Self>) -> View;

    /// Generates a script from random numbers, with faults. The default is suitable for most protocols.
    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        swarm::script::<Self>(setup, rng)
    }

    /// Generates a client's request for a script. `nth` counts from 0.
    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        swarm::random_request(&Self::ABOUT, setup, rng, nth)
    }
}

/// The disk of a protocol's processes.
pub type DiskOf<P> = <<P as Protocol>::Process as Process>::Disk;

/// The description of a protocol that the page and the command line show.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct About {
    /// The name for command lines and URLs.
    pub name: &'static str,
    /// The name for headings.
    pub title: &'static str,
    /// The publication that describes the protocol.
    pub paper: &'static str,
    /// An introduction for readers who do not know the protocol, in Markdown.
    pub essay: &'static str,
    /// The rules that are checked in every run.
    pub rules: &'static [Rule],
    /// The known mistakes that a run can contain.
    pub variants: &'static [Variant],
    /// The settings.
    pub knobs: &'static [Knob],
    /// The operations that clients can request.
    pub operations: &'static [Operation],
    /// The allowed number of processes.
    pub nodes: Nodes,
    /// The faults that the protocol tolerates. Generated scripts contain no others.
    #[serde(rename = "bears")]
    pub fault_model: FaultModel,
    /// Prepared runs that explain the protocol, in the order in which to read them.
    pub examples: &'static [Example],
}

/// A property that the lab checks.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Rule {
    /// A short name for lists: `chosen-once`.
    pub name: &'static str,
    /// The property, in the words of the paper if possible.
    #[serde(rename = "says")]
    pub description: &'static str,
    /// Whether users rely on the property, or only the protocol itself.
    pub kind: RuleKind,
    /// Whether this is a liveness property (something good happens eventually) instead of a safety property (nothing
    /// bad happens).
    pub eventual: bool,
}

/// Whether users rely on a property, or only the protocol itself.
///
/// A mistake in a protocol usually breaks a rule of its mechanism first. A reader learns more from a run that goes on
/// until a promise breaks, because that shows the consequences of the mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RuleKind {
    /// A rule about how the protocol works, such as a step that it must take or an invariant of its proof. If it
    /// breaks, there is a mistake, but perhaps no harm yet.
    Mechanism,
    /// A guarantee to the users of the protocol. If it breaks, harm is done: a committed entry is lost, two processes
    /// decide different values, or a client gets a wrong response or none.
    Promise,
}

impl Rule {
    /// A rule about how the protocol works.
    #[must_use]
    pub const fn mechanism(name: &'static str, description: &'static str) -> Self {
        Self { name, description, kind: RuleKind::Mechanism, eventual: false }
    }

    /// A safety property that users rely on.
    #[must_use]
    pub const fn promise(name: &'static str, description: &'static str) -> Self {
        Self { name, description, kind: RuleKind::Promise, eventual: false }
    }

    /// A liveness property that users rely on.
    #[must_use]
    pub const fn eventual(name: &'static str, description: &'static str) -> Self {
        Self { name, description, kind: RuleKind::Promise, eventual: true }
    }

    /// The severity of a violation, the most severe first: a safety promise, a liveness promise, a mechanism rule.
    fn rank(&self) -> u8 {
        match (self.kind, self.eventual) {
            (RuleKind::Promise, false) => 0,
            (RuleKind::Promise, true) => 1,
            (RuleKind::Mechanism, _) => 2,
        }
    }
}

impl About {
    /// The kind of a rule. `None` for [`crate::facade::ASSERTION`], which is not a rule.
    #[must_use]
    pub fn kind_of(&self, rule: &str) -> Option<RuleKind> {
        self.rules.iter().find(|known| known.name == rule).map(|known| known.kind)
    }

    /// Whether the rule is a safety promise.
    #[must_use]
    pub fn is_safety(&self, rule: &str) -> bool {
        self.rules.iter().any(|known| known.name == rule && known.rank() == 0)
    }

    /// Whether the rule is a liveness promise.
    #[must_use]
    pub fn is_eventual(&self, rule: &str) -> bool {
        self.rules.iter().any(|known| known.name == rule && known.eventual)
    }

    /// The names of the rules that are promises.
    pub fn promises(&self) -> impl Iterator<Item = &'static str> + use<> {
        let promises = self.rules.iter().filter(|rule| rule.kind == RuleKind::Promise);
        promises.map(|rule| rule.name)
    }
}

/// A variant of the protocol that contains a known mistake.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Variant {
    /// A short name for a checkbox: `forget-promise`.
    pub name: &'static str,
    /// What the variant does wrong.
    #[serde(rename = "says")]
    pub description: &'static str,
    /// The number of seeds within which `check` must find a violation.
    pub seeds_max: u64,
    /// The settings that reveal the mistake, if they are not the defaults.
    pub with: &'static [(&'static str, u64)],
    /// The number of processes that reveals the mistake, if it is not the default.
    pub n: Option<usize>,
}

impl Variant {
    /// A variant whose mistake shows with the default settings.
    #[must_use]
    pub const fn new(name: &'static str, description: &'static str, seeds_max: u64) -> Self {
        Self { name, description, seeds_max, with: &[], n: None }
    }
}

/// A setting of a protocol.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Knob {
    /// The name of the setting.
    pub name: &'static str,
    /// Its effect and its unit.
    #[serde(rename = "says")]
    pub description: &'static str,
    /// The value if the setup does not contain the setting.
    pub default: u64,
    /// The minimum.
    pub min: u64,
    /// The maximum.
    pub max: u64,
}

/// A setting that is too low for the other settings: see [`Protocol::too_low`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLow {
    /// The name of the setting.
    pub knob: &'static str,
    /// The minimum with the other settings.
    pub min: u64,
    /// Where the minimum comes from.
    pub reason: &'static str,
}

/// An operation that clients can request.
///
/// Every protocol with a log or a register has an operation `write` with one value, so that one script can run on all
/// of them.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Operation {
    /// The name of the operation.
    pub name: &'static str,
    /// The names of its arguments.
    pub args: &'static [&'static str],
    /// The effect, and when the client gets a response.
    #[serde(rename = "says")]
    pub description: &'static str,
}

/// The processes that take requests from clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Clients {
    /// These processes. If clients are processes themselves, it is the clients.
    #[serde(rename = "ask")]
    pub nodes: Vec<NodeId>,
    /// Whether each process takes only one request, which is its input.
    pub once: bool,
}

impl Clients {
    /// Selects the process for a request that is meant for `node`. `asked` are the processes of the previous requests.
    /// If `node` does not take the request, the process with the fewest requests gets it.
    #[must_use]
    pub fn select(&self, node: NodeId, asked: &[NodeId]) -> NodeId {
        let takes = self.nodes.contains(&node) && !(self.once && asked.contains(&node));
        let times = |of: &&NodeId| asked.iter().filter(|it| it == of).count();
        let least = self.nodes.iter().min_by_key(times).filter(|_| !takes);
        least.copied().unwrap_or(node)
    }
}

/// The allowed number of processes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Nodes {
    /// The minimum.
    pub min: usize,
    /// The default.
    pub default: usize,
    /// The maximum.
    pub max: usize,
}

impl Nodes {
    /// The allowed number that is nearest to `n`. 0 stands for the default and stays 0.
    #[must_use]
    pub fn nearest(self, n: usize) -> usize {
        if n == 0 { 0 } else { n.clamp(self.min, self.max) }
    }
}

/// The faults that a protocol tolerates, and the size of generated scripts.
#[derive(Clone, Copy, Debug, Serialize)]
#[expect(clippy::struct_excessive_bools, reason = "a list of kinds of faults")]
pub struct FaultModel {
    /// Messages are lost.
    pub loss: bool,
    /// Messages are delivered twice.
    pub duplicates: bool,
    /// Messages are delivered out of order.
    pub disorder: bool,
    /// Links are cut.
    pub cuts: bool,
    /// Processes crash, and restart with their disk.
    pub crashes: bool,
    /// Processes restart without their disk.
    pub lost_disks: bool,
    /// Processes pause.
    pub pauses: bool,
    /// Timers expire too early.
    pub early_timers: bool,
    /// The clock errors.
    pub clocks: Clocks,
    /// The number of traitors.
    pub traitors: Traitors,
    /// The duration of the part of a generated run that has faults, in microseconds.
    pub length_us: u64,
    /// The number of client requests in a generated script.
    #[serde(rename = "wishes")]
    pub requests: u64,
}

impl FaultModel {
    /// All faults of an asynchronous network and of processes with disks, but no traitors.
    pub const CRASHES: Self = Self {
        loss: true,
        duplicates: true,
        disorder: true,
        cuts: true,
        crashes: true,
        lost_disks: false,
        pauses: true,
        early_timers: true,
        clocks: Clocks::Wrong,
        traitors: Traitors::None,
        length_us: 1_000_000,
        requests: 6,
    };
}

/// The clock errors that a protocol tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Clocks {
    /// None.
    Right,
    /// Any offset and any drift.
    Wrong,
    /// No drift, and an offset of at most this setting, in microseconds.
    Within(&'static str),
}

/// The number of traitors that a protocol tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Traitors {
    /// None.
    None,
    /// At most `(n - 1) / 3`.
    BelowThird,
    /// The value of this setting.
    Knob(&'static str),
}

impl Traitors {
    /// The number for a complete setup.
    #[must_use]
    pub fn most(self, setup: &Setup) -> u64 {
        match self {
            Self::None => 0,
            Self::BelowThird => (setup.n - 1) as u64 / 3,
            Self::Knob(name) => setup.knob(name),
        }
    }
}

/// A prepared run that explains one property of the protocol.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Example {
    /// The name of the example.
    pub name: &'static str,
    /// What happens in the run, and why.
    #[serde(rename = "says")]
    pub description: &'static str,
    /// Creates the run.
    #[serde(skip)]
    pub run: fn() -> crate::facade::Run,
}

/// The parameters of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// The number of processes. 0 stands for the default.
    pub n: usize,
    /// The seed of all random numbers.
    pub seed: u64,
    /// The broken variants that are active.
    #[serde(default)]
    pub variants: BTreeSet<String>,
    /// The settings. Those that are missing have their defaults.
    #[serde(default)]
    pub knobs: BTreeMap<String, u64>,
    /// The rules that end the run when they break. If the set is empty, every rule does. Other rules are checked, too,
    /// but the run continues.
    #[serde(default)]
    pub watched: BTreeSet<String>,
}

impl Setup {
    /// If the setup names no rules, makes a run end only when a promise breaks. Then a run continues after a violation
    /// of a mechanism rule, and shows the consequences.
    #[must_use]
    pub fn until_promise_breaks(mut self, about: &About) -> Self {
        if self.watched.is_empty() {
            self.watched = about.promises().map(str::to_owned).collect();
        }
        self
    }

    /// Whether a broken variant is active.
    #[must_use]
    pub fn has_variant(&self, variant: &str) -> bool {
        self.variants.contains(variant)
    }

    /// The value of a setting. After [`crate::facade::Subject::setup`], the setup contains all of them.
    ///
    /// # Panics
    /// If the protocol does not have this setting.
    #[must_use]
    pub fn knob(&self, name: &str) -> u64 {
        *self.knobs.get(name).expect("the protocol has this setting")
    }
}

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Broken {
    /// The name of the rule.
    pub rule: String,
    /// What happened, as a sentence for readers who do not know the code.
    pub what: String,
}

/// Collects the violations of a run.
///
/// The observer checks all rules after every event, even if some are already broken, because it must keep its own
/// memory up to date. The run ends with the first violation of a watched rule. If one event violates several of them,
/// the most severe violation counts: safety promises before liveness promises before mechanism rules.
#[derive(Debug)]
pub struct Verdict {
    rules: &'static [Rule],
    watched: BTreeSet<String>,
    broken: Option<BrokenAt>,
    /// The number of events before the current one.
    event: u64,
    /// The first violation of each rule, watched or not.
    first: Vec<BrokenAt>,
}

/// The first violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenAt {
    /// The number of events before the one that violated the rule.
    pub event: u64,
    /// The violation.
    pub broken: Broken,
    /// The kind of the rule. `None` for [`crate::facade::ASSERTION`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<RuleKind>,
}

impl Verdict {
    /// A verdict without violations.
    #[must_use]
    pub fn new(about: &'static About, setup: &Setup) -> Self {
        Self {
            rules: about.rules,
            watched: setup.watched.clone(),
            broken: None,
            event: 0,
            first: Vec::new(),
        }
    }

    /// Records a violation of `rule` unless `holds` is true. `how` describes it.
    ///
    /// # Panics
    /// If the protocol does not have this rule.
    pub fn require(&mut self, rule: &'static str, holds: bool, how: impl FnOnce() -> String) {
        if holds {
            return;
        }
        let known = |name: &str| self.rules.iter().find(|known| known.name == name);
        let kind = known(rule).unwrap_or_else(|| panic!("the protocol has no rule {rule}")).kind;
        if self.first.iter().any(|first| first.broken.rule == rule) {
            return;
        }
        let broken = Broken { rule: rule.to_owned(), what: how() };
        let at = BrokenAt { event: self.event, broken, kind: Some(kind) };
        let rank = |name: &str| known(name).map(Rule::rank);
        let worse = self
            .broken
            .as_ref()
            .is_none_or(|named| named.event == self.event && rank(rule) < rank(&named.broken.rule));
        if worse && (self.watched.is_empty() || self.watched.contains(rule)) {
            self.broken = Some(at.clone());
        }
        self.first.push(at);
    }

    /// Sets the number of the event that is checked next.
    pub(crate) fn at(&mut self, event: u64) {
        self.event = event;
    }

    /// The first violation of each rule, watched or not, in the order in which they happened.
    #[must_use]
    pub fn all(&self) -> &[BrokenAt] {
        &self.first
    }

    /// The violation that ends the run.
    #[must_use]
    pub fn broken(&self) -> Option<&Broken> {
        self.broken.as_ref().map(|at| &at.broken)
    }
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

/// The state of a run after an event, as the observer sees it.
#[derive(Debug)]
pub struct Seen<'a, P: Protocol> {
    /// The number of events before this one.
    pub event: u64,
    /// The true time.
    pub now: Duration,
    /// The step of a process, if this event was one.
    pub stepped: Option<Stepped<'a, P>>,
    /// The act of the script, if this event was one.
    pub act: Option<&'a Action>,
    /// All processes after the event.
    pub nodes: &'a [Node<P>],
}

/// A step of a process.
#[derive(Debug)]
pub struct Stepped<'a, P: Protocol> {
    /// The process that took the step.
    pub node: NodeId,
    /// The input of the step.
    pub input: &'a InputOf<P::Process>,
    /// The effects that the process returned. If it is a traitor, it may have sent other messages.
    pub effects: &'a [EffectOf<P::Process>],
}

impl<P: Protocol> Clone for Stepped<'_, P> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<P: Protocol> Copy for Stepped<'_, P> {}

impl<'a, P: Protocol> Seen<'a, P> {
    /// The decisions of this event, with the process that decided.
    pub fn decided(
        &self,
    ) -> impl Iterator<Item = (NodeId, &'a <P::Process as Process>::Output)> + use<'a, P> {
        let steps = self.stepped.into_iter();
        steps
            .flat_map(|step| step.effects.iter().map(move |effect| (step.node, effect)))
            .filter_map(|(node, effect)| match effect {
                Effect::Decide(output) => Some((node, output)),
                _ => None,
            })
    }

    /// The messages that a loyal process sent in this event: sender, receiver, message.
    pub fn sent(
        &self,
    ) -> impl Iterator<Item = (NodeId, NodeId, &'a <P::Process as Process>::Message)> + use<'a, P>
    {
        let loyal = |step: &Stepped<'a, P>| !self.nodes[step.node.0].traitor;
        let step = self.stepped.filter(loyal);
        step.into_iter().flat_map(|step| {
            step.effects.iter().filter_map(move |effect| match effect {
                Effect::Send { to, message } => Some((step.node, *to, message)),
                _ => None,
            })
        })
    }

    /// A process, if it is up.
    #[must_use]
    pub fn process(&self, node: NodeId) -> Option<&'a P::Process> {
        self.nodes[node.0].process.as_ref()
    }
}

/// The first response of a loyal process to a client's request.
#[derive(Debug)]
pub struct Acknowledged<P: Protocol> {
    /// The id of the request.
    pub id: RequestId,
    /// The request.
    pub request: <P::Process as Process>::Request,
    /// The process that responded.
    pub by: NodeId,
    /// The response.
    pub output: <P::Process as Process>::Output,
}

/// The state of a process, as the observer sees it.
#[derive(Debug)]
pub struct Node<P: Protocol> {
    /// The process. `None` while it is down.
    pub process: Option<P::Process>,
    /// Its disk.
    pub disk: DiskOf<P>,
    /// Whether it is paused.
    pub paused: bool,
    /// Whether it is or was a traitor. The rules do not apply to traitors.
    pub traitor: bool,
}
