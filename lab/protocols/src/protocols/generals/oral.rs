//! OM(m): the algorithm for oral messages.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use super::{
    COMMANDER, FAULT_MODEL, M, Memory, OPERATIONS, Order, ROUND, RULES, TRAITORS, all_decide,
};
use crate::facade::Run;
use crate::process::{Input, InputOf, NodeId, Now, Out, Process};
use crate::protocol::{About, Clients, Example, Nodes, Protocol, Seen, Setup, Variant, Verdict};
use crate::rng::Rng;
use crate::script::{Act, Action, Conduct, End, Network, Script};
use crate::swarm;
use crate::view::View;
use crate::words::count;

/// The generals through which a message passed: the commander first, the sender last.
pub type Path = Vec<NodeId>;

/// A report of the commander's order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Message {
    /// The path of the report.
    pub path: Path,
    /// The reported order.
    pub order: Order,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path: Vec<String> = self.path.iter().rev().map(ToString::to_string).collect();
        write!(f, "{} says: {}", path.join(" says that "), self.order)
    }
}

/// The settings of a run, and the broken variants that are switched on.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Settings {
    n: usize,
    m: usize,
    obey_at_once: bool,
    last_word: bool,
}

/// A general.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct General {
    settings: Rc<Settings>,
    id: NodeId,
    /// The commander's order. Lieutenants do not use this field.
    order: Order,
    received: BTreeMap<Path, Order>,
    decided: Option<Order>,
}

/// The end of a round, numbered from 0. The messages of the next round are sent then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timer(usize);

impl Process for General {
    type Message = Message;
    type Timer = Timer;
    type Request = Order;
    type Output = Order;
    type Disk = ();

    fn step(&mut self, _now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        match input {
            Input::Start => out.set(Timer(0), ROUND),
            Input::Restart => {}
            Input::Request { request, .. } => {
                self.order = request;
                out.note(|| format!("the order is to {request}"));
            }
            Input::Message { from, message } => self.receive(from, message),
            Input::Timer(Timer(round)) => self.end_round(round, out),
        }
    }

    fn timer(timer: &Timer) -> String {
        format!("the end of round {}", timer.0)
    }

    fn kind(_message: &Message) -> &'static str {
        "Oral"
    }
}

impl General {
    /// The order that this general obeys, once it has decided.
    #[must_use]
    pub fn decided(&self) -> Option<Order> {
        self.decided
    }

    /// Stores a message if its path is valid: it begins with the commander, ends with the sender, contains no general
    /// twice, does not contain this general, and is not longer than the recursion is deep.
    fn receive(&mut self, from: NodeId, message: Message) {
        let path = &message.path;
        let repeated = (1..path.len()).any(|place| path[..place].contains(&path[place]));
        let valid = path.first() == Some(&COMMANDER)
            && path.last() == Some(&from)
            && path.len() <= self.settings.m + 1
            && !repeated
            && !path.contains(&self.id);
        if valid {
            self.received.entry(message.path).or_insert(message.order);
        }
    }

    /// The order that arrived by this path, or *retreat* if no message arrived.
    fn value(&self, path: &Path) -> Order {
        self.received.get(path).copied().unwrap_or_default()
    }

    fn others(&self, path: &Path) -> impl Iterator<Item = NodeId> + use<> {
        let (id, path) = (self.id, path.clone());
        NodeId::all(self.settings.n).filter(move |&other| other != id && !path.contains(&other))
    }

    fn end_round(&mut self, round: usize, out: &mut Out<'_, Self>) {
        if round == 0 {
            if self.id == COMMANDER {
                let message = Message { path: vec![COMMANDER], order: self.order };
                out.send_all(self.others(&vec![]), &message);
            }
        } else if self.id != COMMANDER && round <= self.settings.m {
            // This general acts as the commander of OM(m - round): it passes on the value of every path of this length.
            for path in self.paths(round) {
                let order = self.value(&path);
                let others = self.others(&path);
                let path = path.iter().copied().chain([self.id]).collect();
                out.send_all(others, &Message { path, order });
            }
        }
        if round <= self.settings.m {
            out.set(Timer(round + 1), ROUND);
        } else if self.id != COMMANDER {
            let order = self.resolve(&vec![COMMANDER]);
            let Settings { m, obey_at_once, last_word, .. } = *self.settings;
            let counts = m > 0 && !obey_at_once && !last_word;
            if counts && self.majority(&vec![COMMANDER]).is_none() {
                out.note(|| "no majority for either order".to_owned());
            }
            self.decided = Some(order);
            out.decide(order);
        }
    }

    /// All valid paths of this length.
    fn paths(&self, length: usize) -> Vec<Path> {
        let mut paths = vec![vec![COMMANDER]];
        for _ in 1..length {
            let longer = |path: &Path| {
                let path = path.clone();
                self.others(&path).map(move |other| path.iter().copied().chain([other]).collect())
            };
            paths = paths.iter().flat_map(longer).collect();
        }
        paths
    }

    /// The result of OM(m - length + 1), in which the last general of the path is the commander.
    fn resolve(&self, path: &Path) -> Order {
        let own = self.value(path);
        if path.len() > self.settings.m || self.settings.obey_at_once {
            return own;
        }
        if self.settings.last_word {
            return self.relayed(path).last().copied().unwrap_or(own);
        }
        self.majority(path).unwrap_or_default()
    }

    /// The values that the other generals report for the last general of this path.
    fn relayed(&self, path: &Path) -> Vec<Order> {
        let said = self.others(path).map(|other| {
            let path = path.iter().copied().chain([other]).collect();
            self.resolve(&path)
        });
        said.collect()
    }

    /// The majority of these reports and of the value that this general received itself, or `None` if there is a tie.
    fn majority(&self, path: &Path) -> Option<Order> {
        let mut all = self.relayed(path);
        all.push(self.value(path));
        let attack = all.iter().filter(|&&order| order == Order::Attack).count();
        match (2 * attack).cmp(&all.len()) {
            Ordering::Greater => Some(Order::Attack),
            Ordering::Less => Some(Order::Retreat),
            Ordering::Equal => None,
        }
    }
}

/// The observer of a run of OM(m).
#[derive(Debug)]
pub struct Oral {
    settings: Rc<Settings>,
    memory: Memory,
}

impl Protocol for Oral {
    type Process = General;

    const ABOUT: About = About {
        name: "generals-oral",
        title: "Byzantine generals, oral messages: OM(m)",
        paper: "L. Lamport, R. Shostak, M. Pease, The Byzantine Generals Problem, ACM TOPLAS 1982",
        essay: include_str!("essay.md"),
        rules: RULES,
        variants: &[
            Variant::new(
                "obey-at-once",
                "A lieutenant obeys the order from the commander without comparing it with the \
                 others.",
                200,
            ),
            Variant::new(
                "last-word",
                "A lieutenant uses the report of the last other general instead of the majority.",
                200,
            ),
        ],
        knobs: &[M, TRAITORS],
        operations: OPERATIONS,
        nodes: Nodes { min: 2, default: 4, max: 10 },
        fault_model: FAULT_MODEL,
        examples: EXAMPLES,
    };

    fn new(setup: &Setup) -> Self {
        let settings = Settings {
            n: setup.n,
            m: usize::try_from(setup.knob("m")).unwrap_or(0),
            obey_at_once: setup.has_variant("obey-at-once"),
            last_word: setup.has_variant("last-word"),
        };
        Self { settings: Rc::new(settings), memory: Memory::default() }
    }

    fn clients(_setup: &Setup) -> Clients {
        Clients { nodes: vec![COMMANDER], once: false }
    }

    fn disk(&self, _node: NodeId) {}

    fn process(&self, node: NodeId, _disk: &()) -> General {
        General {
            settings: Rc::clone(&self.settings),
            id: node,
            order: Order::default(),
            received: BTreeMap::new(),
            decided: None,
        }
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Order> {
        Order::of(op, args)
    }

    /// An odd choice replaces the order by the opposite one. An even choice sends nothing.
    fn forge(&self, _: NodeId, _: NodeId, message: &Message, choice: u64) -> Vec<Message> {
        let lie = Message { path: message.path.clone(), order: message.order.other() };
        if choice % 2 == 1 { vec![lie] } else { vec![] }
    }

    fn recovery(setup: &Setup) -> Duration {
        super::recovery(setup)
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.act(seen.act);
        for (node, order) in seen.decided() {
            self.memory.obeys(node, *order, verdict);
        }
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        all_decide(seen, |general| general.decided.is_some(), verdict);
    }

    fn view(&self, node: NodeId, process: Option<&General>, _disk: &()) -> View {
        let role = if node == COMMANDER { "commander" } else { "lieutenant" };
        let view = View { role: role.to_owned(), ..View::default() };
        let Some(general) = process else { return view };
        let decided = general.decided.map(|order| order.to_string());
        let view = View { decided, ..view };
        match general.received.get(&vec![COMMANDER]) {
            Some(order) => {
                let more = match general.received.len() - 1 {
                    0 => String::new(),
                    more => format!(", and {}", count(more, "relayed order", "relayed orders")),
                };
                view.with("received", format!("{order}{more}"))
            }
            None => view,
        }
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        let mut script = swarm::script::<Self>(setup, rng);
        super::synchronous(&mut script, rng);
        script
    }
}

const EXAMPLES: &[Example] = &[
    Example {
        name: "four-and-one-lieutenant",
        description: "n3 is a traitor and reports the opposite of the order that it received. The \
                      majority of the three values is still the commander's order.",
        run: || traitor(4, 3),
    },
    Example {
        name: "four-and-the-commander",
        description: "The commander is the traitor and sends different orders. The lieutenants \
                      exchange the orders that they received, so all of them see the same three \
                      values.",
        run: || traitor(4, 0),
    },
    Example {
        name: "three-and-one",
        description: "There are only three generals. n1 receives \"attack\" from the commander and \
                      a report of \"retreat\" from n2, and cannot find out which of them lies. \
                      There is no majority, so n1 retreats. The commander was loyal, so this \
                      breaks obey-loyal-commander.",
        run: || traitor(3, 2),
    },
];

/// The commander orders to attack. One general is a traitor and lies in its first and third message.
fn traitor(n: usize, general: usize) -> Run {
    let conduct = Conduct::Script(vec![1, 0, 1]);
    let order = Action::Client { node: COMMANDER, op: "order".to_owned(), args: vec![1] };
    let acts = vec![
        Act::at_ms(0, Action::Traitor { node: NodeId(general), conduct }),
        Act::at_ms(0, order),
    ];
    let end = End { events: 20_000, at_us: 100_000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: Some(0) };
    Run::by_hand("generals-oral", n, script)
}
