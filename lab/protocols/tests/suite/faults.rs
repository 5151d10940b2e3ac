//! The faults that the engine injects, tested with a process that records everything that happens to it.

use std::fmt;
use std::time::Duration;

use lab::engine::Simulation;
use lab::facade::{ASSERTION, Detail, Run, Subject as _, TypedSubject};
use lab::process::{Input, InputOf, NodeId, Now, Out, Process};
use lab::protocol::{
    About, FaultModel, Nodes, Operation, Protocol, Seen, Setup, Traitors, Verdict,
};
use lab::script::{Act, Action, Conduct, End, Map, Network, Script, When};
use lab::view::View;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Number(u64);

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Records its inputs in a list that the tests read. The request `say` sends a number to all processes, `keep` counts
/// in memory and on disk, and `wait` sets a timer of ten milliseconds.
#[derive(Debug, Default)]
struct Recorder {
    counted: u64,
    inputs: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Request {
    Say(u64),
    Keep,
    Wait,
    Trip,
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl Process for Recorder {
    type Message = Number;
    type Timer = u8;
    type Request = Request;
    type Output = Number;
    type Disk = u64;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        match input {
            Input::Start => {}
            Input::Restart => {
                self.inputs.push(format!("memory {}, disk {}", self.counted, out.disk()))
            }
            Input::Message { from, message } => self.inputs.push(format!("{message} from {from}")),
            Input::Timer(_) => {
                let (local, wall) = (now.local.as_millis(), now.wall.as_millis());
                self.inputs.push(format!("timer at {local}, wall {wall}"));
            }
            Input::Request { request: Request::Trip, .. } => panic!("{} trips", 7),
            Input::Request { request: Request::Wait, .. } => out.set(0, Duration::from_millis(10)),
            Input::Request { request: Request::Say(n), .. } => {
                out.send_all(NodeId::all(3), &Number(n));
            }
            Input::Request { request: Request::Keep, .. } => {
                self.counted += 1;
                out.persist(|disk| *disk += 1);
            }
        }
    }

    fn timer(_timer: &u8) -> String {
        String::new()
    }

    fn kind(_message: &Number) -> &'static str {
        "Number"
    }
}

#[derive(Debug)]
struct Recording;

impl Protocol for Recording {
    type Process = Recorder;

    const ABOUT: About = About {
        name: "recording",
        title: "",
        paper: "",
        essay: "",
        rules: &[],
        variants: &[],
        knobs: &[],
        operations: &[Operation { name: "say", args: &["number"], description: "" }],
        nodes: Nodes { min: 3, default: 3, max: 3 },
        fault_model: FaultModel { traitors: Traitors::BelowThird, ..FaultModel::CRASHES },
        examples: &[],
    };

    fn new(_setup: &Setup) -> Self {
        Self
    }

    fn disk(&self, _node: NodeId) -> u64 {
        0
    }

    fn process(&self, _node: NodeId, _disk: &u64) -> Recorder {
        Recorder::default()
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Request> {
        match (op, args) {
            ("say", &[number]) => Some(Request::Say(number)),
            ("keep", _) => Some(Request::Keep),
            ("wait", _) => Some(Request::Wait),
            ("trip", _) => Some(Request::Trip),
            _ => None,
        }
    }

    fn forge(&self, _: NodeId, _: NodeId, message: &Number, choice: u64) -> Vec<Number> {
        (0..choice - 1).map(|_| Number(message.0 + 100 * choice)).collect()
    }

    fn recovery(_setup: &Setup) -> Duration {
        Duration::ZERO
    }

    fn check(&mut self, _seen: &Seen<'_, Self>, _verdict: &mut Verdict) {}

    fn view(&self, _node: NodeId, _process: Option<&Recorder>, _disk: &u64) -> View {
        View::default()
    }
}

fn request(node: usize, op: &str) -> Action {
    Action::Client { node: NodeId(node), op: op.to_owned(), args: vec![] }
}

fn say(node: usize, number: u64) -> Action {
    Action::Client { node: NodeId(node), op: "say".to_owned(), args: vec![number] }
}

/// The inputs of each of the three processes at the end. Every message takes one millisecond.
fn inputs(acts: Vec<Act>) -> Vec<Vec<String>> {
    inputs_in(Network::lockstep(), acts)
}

fn inputs_in(network: Network, acts: Vec<Act>) -> Vec<Vec<String>> {
    let end = End { events: 10_000, at_us: 1_000_000 };
    let script = Script { network, acts, end, calm_from_us: None };
    let setup = Setup { n: 3, ..Setup::default() };
    let mut simulation: Simulation<Recording> = Simulation::new(setup, script, false);
    simulation.run();
    let inputs =
        |node: &lab::protocol::Node<Recording>| node.process.as_ref().map(|it| it.inputs.clone());
    simulation.nodes().iter().map(|node| inputs(node).unwrap_or_default()).collect()
}

const N0: NodeId = NodeId(0);
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

#[test]
fn a_crash_loses_the_memory_and_a_lost_disk_loses_everything() {
    let acts = vec![
        Act::at_ms(0, request(0, "keep")),
        Act::at_ms(1, request(0, "keep")),
        Act::at_ms(2, Action::Crash(N0)),
        Act::at_ms(3, request(0, "keep")),
        Act::at_ms(4, Action::Restart(N0)),
    ];
    assert_eq!(vec!["memory 0, disk 2"], inputs(acts.clone())[0]);
    let mut acts = acts;
    acts[4].what = Action::RestartUninitialized(N0);
    assert_eq!(vec!["memory 0, disk 0"], inputs(acts)[0]);
}

#[test]
fn a_link_can_be_cut_in_one_direction() {
    let acts = vec![
        Act::at_ms(0, Action::Cut { from: N0, to: N1 }),
        Act::at_ms(1, say(0, 1)),
        Act::at_ms(1, say(1, 2)),
        Act::at_ms(5, Action::Mend { from: N0, to: N1 }),
        Act::at_ms(6, say(0, 3)),
        // This message is in transit when the network splits, so it is lost.
        Act::at_ms(10, say(0, 4)),
        Act { when: When::Us(10_500), what: Action::Split(vec![N2]) },
    ];
    let inputs = inputs(acts);
    assert_eq!(vec!["1 from n0", "2 from n1", "3 from n0", "4 from n0"], inputs[0]);
    assert_eq!(vec!["2 from n1", "3 from n0", "4 from n0"], inputs[1]);
    assert_eq!(vec!["1 from n0", "2 from n1", "3 from n0"], inputs[2]);
}

/// Rejoining an isolated process restores all its links. Other links stay cut.
#[test]
fn rejoining_restores_all_links_of_a_process() {
    let acts = vec![
        Act::at_ms(0, Action::Split(vec![N0])),
        Act::at_ms(0, Action::Cut { from: N1, to: N2 }),
        Act::at_ms(1, say(0, 1)),
        Act::at_ms(5, Action::Join(vec![N0])),
        Act::at_ms(6, say(0, 2)),
        Act::at_ms(6, say(1, 3)),
    ];
    let inputs = inputs(acts);
    assert_eq!(vec!["1 from n0", "2 from n0", "3 from n1"], inputs[0]);
    assert_eq!(vec!["3 from n1", "2 from n0"], inputs[1]);
    assert_eq!(vec!["2 from n0"], inputs[2]);
}

#[test]
fn a_paused_process_receives_its_inputs_when_it_resumes() {
    let acts = vec![
        Act::at_ms(0, request(1, "wait")),
        Act::at_ms(1, Action::Pause(N1)),
        Act::at_ms(2, say(0, 1)),
        Act::at_ms(30, say(0, 2)),
        Act::at_ms(40, Action::Resume(N1)),
    ];
    let inputs = inputs(acts);
    assert_eq!(vec!["1 from n0", "timer at 40, wall 40", "2 from n0"], inputs[1]);
}

#[test]
fn clocks_can_drift_and_have_an_offset() {
    let clock = |node, drift_ppm| Action::Clock { node, offset_us: 5_000, drift_ppm };
    let acts = vec![
        Act::at_ms(0, clock(N0, 0)),
        Act::at_ms(0, clock(N1, 250_000)),
        Act::at_ms(0, clock(N2, -500_000)),
        Act::at_ms(0, request(0, "wait")),
        Act::at_ms(0, request(1, "wait")),
        Act::at_ms(0, request(2, "wait")),
        // By this time, the timer of the fast clock has run out, but not those of the others.
        Act::at_ms(9, Action::Crash(N0)),
        Act::at_ms(9, Action::Crash(N2)),
    ];
    assert_eq!(vec!["timer at 10, wall 15"], inputs(acts[..6].to_vec())[2]);
    assert_eq!(vec![vec![], vec!["timer at 10, wall 15".to_owned()], vec![]], inputs(acts));
}

#[test]
fn the_network_loses_duplicates_and_reorders_messages() {
    let says: Vec<Act> = (0..50).map(|n| Act::at_ms(0, say(0, n))).collect();
    let count = |network: Network| inputs_in(network, says.clone())[1].len();
    let calm = Network::calm();
    assert_eq!(50, count(calm.clone()));
    assert_eq!(0, count(Network { drop_per_mille: 1000, ..calm.clone() }));
    assert_eq!(100, count(Network { duplicate_per_mille: 1000, ..calm.clone() }));
    let in_order: Vec<String> = (0..50).map(|n| format!("{n} from n0")).collect();
    assert_ne!(in_order, inputs_in(calm.clone(), says.clone())[1]);
    assert_eq!(in_order, inputs_in(Network { in_order: true, ..calm }, says.clone())[1]);
}

#[test]
fn a_script_can_control_single_messages_and_timers() {
    // Messages 0, 1 and 2 are sent to n0, n1 and n2.
    let acts = vec![
        Act::at_ms(0, say(0, 7)),
        Act::at_ms(0, Action::Hold(1)),
        Act::at_ms(0, Action::Lose(2)),
        Act::at_ms(20, Action::Deliver(1)),
        Act::at_ms(20, request(1, "wait")),
        Act::at_ms(22, Action::Expire(N1)),
    ];
    let inputs = inputs(acts);
    assert_eq!(vec!["7 from n0"], inputs[0]);
    assert_eq!(vec!["7 from n0", "timer at 22, wall 22"], inputs[1]);
    assert!(inputs[2].is_empty());
}

#[test]
fn a_traitor_follows_its_script_of_lies() {
    // The first three messages: the truth to itself, nothing to n1, and two lies to n2. All later messages are true.
    let conduct = Conduct::Script(vec![0, 1, 3]);
    let acts = vec![
        Act::at_ms(0, Action::Traitor { node: N0, conduct }),
        Act::at_ms(1, say(0, 1)),
        Act::at_ms(5, say(0, 2)),
        Act::at_ms(9, Action::Traitor { node: N0, conduct: Conduct::Silent }),
        Act::at_ms(10, say(0, 3)),
    ];
    let inputs = inputs(acts);
    assert_eq!(vec!["2 from n0"], inputs[1]);
    assert_eq!(vec!["301 from n0", "301 from n0", "2 from n0"], inputs[2]);
}

#[test]
fn an_act_can_wait_for_an_event_and_always_happens() {
    let acts = vec![
        Act::after_event(4, say(0, 2)),
        Act::at_ms(0, say(0, 1)),
        // The run has fewer events, so this act happens when there are no more.
        Act::after_event(9_999, say(0, 3)),
    ];
    assert_eq!(vec!["1 from n0", "2 from n0", "3 from n0"], inputs(acts)[1]);
}

#[test]
fn a_map_adds_the_distance_between_two_processes() {
    let map = Map::RoundTripsMs(vec![vec![0, 80, 0], vec![80, 0, 0], vec![0, 0, 0]]);
    let network = Network { map, ..Network::lockstep() };
    let acts = vec![
        Act::at_ms(0, say(0, 1)),
        Act::at_ms(30, Action::Crash(N1)),
        Act::at_ms(31, Action::Restart(N1)),
    ];
    // A message to n2 takes one millisecond. A message to n1 takes forty more and arrives after the restart.
    let inputs = inputs_in(network, acts);
    assert_eq!((1, 2), (inputs[2].len(), inputs[1].len()));
    for map in [Map::Region, Map::Continent, Map::Globe] {
        for (from, to) in [(N0, N1), (N1, N2), (N0, NodeId(6))] {
            assert_eq!(map.one_way_us(from, to), map.one_way_us(to, from), "{map:?}");
        }
    }
}

#[test]
fn a_failed_assertion_in_a_process_ends_only_its_run() {
    let end = End { events: 10_000, at_us: 1_000_000 };
    let acts = vec![Act::at_ms(0, say(0, 1)), Act::at_ms(9, request(1, "trip"))];
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    let run = Run::by_hand("recording", 3, script);
    let outcome = TypedSubject::<Recording>::new().run(&run, Detail::Trace).unwrap();
    let broken = outcome.broken.unwrap();
    assert_eq!((ASSERTION, "7 trips"), (broken.rule.as_str(), broken.what.as_str()));
    assert_eq!(outcome.events, u64::try_from(outcome.trace.unwrap().events.len()).unwrap());
}
