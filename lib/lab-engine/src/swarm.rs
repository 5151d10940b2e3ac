//! Generates scripts from seeds.
//!
//! The generator follows the idea of swarm testing (Groce and others, *Swarm Testing*, 2012). Each seed leaves out most
//! kinds of faults, and has many faults of the others. A little of everything would find less, because some mistakes
//! only show when one kind of fault is frequent. A script contains only faults that the protocol tolerates.

use crate::process::NodeId;
use crate::protocol::{About, Clocks, FaultModel, Protocol, Setup};
use crate::rng::Rng;
use crate::script::{Act, Action, Conduct, End, Network, Script, When};

/// The maximum number of events in a generated run.
const EVENTS: u64 = 20_000;
/// The maximum delay of a message, in microseconds: the maximum of `delay_us_max` for a slow message.
const DELAY_US_MAX: u64 = 400_000;

/// Generates a script for a setup. About half of the scripts end with a part without faults, in which the protocol must
/// recover ([`Protocol::recovery`]).
#[must_use]
pub fn script<P: Protocol>(setup: &Setup, rng: &mut Rng) -> Script {
    let fault_model = P::ABOUT.fault_model;
    let length_us = fault_model.length_us;
    let calm = rng.coin();
    // Most acts fall into one part of the run, so that they affect each other.
    let width_us = length_us >> rng.below(7);
    let begins_us = rng.below(length_us - width_us + 1);
    let all = setup.n + P::extra_processes(setup);
    let focus_us = (begins_us, begins_us + width_us);
    let mut generator =
        Generator { fault_model, setup, all, calm, focus_us, acts: Vec::new(), rng };
    for nth in 0..fault_model.requests {
        let what = P::random_request(setup, generator.rng, nth);
        let at_us = generator.moment();
        generator.push(at_us, what);
    }
    generator.crashes();
    generator.pauses();
    generator.cuts();
    generator.clocks();
    generator.traitors();
    let network = generator.network();
    let Generator { mut acts, .. } = generator;
    if calm {
        acts.push(Act { when: When::Us(length_us), what: Action::Heal });
        acts.push(Act {
            when: When::Us(length_us),
            what: Action::Network(Network { in_order: network.in_order, ..Network::calm() }),
        });
    }
    let recovery_us = u64::try_from(P::recovery(setup).as_micros()).unwrap_or(u64::MAX / 2);
    // Messages from before the last fault can still arrive for a while.
    let at_us = length_us + if calm { DELAY_US_MAX + recovery_us } else { length_us };
    Script {
        network,
        acts,
        end: End { events: EVENTS, at_us },
        calm_from_us: calm.then_some(length_us),
    }
}

/// Generates a script for a protocol with leaders: half of the scripts have [`add_leader_changes`], a quarter have
/// [`short_terms`].
#[must_use]
pub fn script_with_leaders<P: Protocol>(setup: &Setup, rng: &mut Rng) -> Script {
    let mut script = script::<P>(setup, rng);
    match rng.below(4) {
        0 => {}
        1 => short_terms::<P>(&mut script, setup, rng),
        _ => add_leader_changes::<P>(&mut script, setup, rng),
    }
    script
}

/// Replaces a script with one in which leaders change quickly, as in figure 8 of the Raft paper.
///
/// Two or three processes take turns as leader. Each leader can send messages only to few processes, then to none, and
/// crashes before the others have caught up. So different processes have different entries on their disks when the next
/// leader is elected. There are no other faults, and every message takes one millisecond.
pub fn short_terms<P: Protocol>(script: &mut Script, setup: &Setup, rng: &mut Rng) {
    let mut rivals: Vec<NodeId> = NodeId::all(setup.n).collect();
    while rivals.len() > 2 + usize::from(rng.chance(300)) {
        rivals.swap_remove(rng.index(rivals.len()));
    }
    let length_us = rng.within(8_000, 20_000);
    // The moment at which the links are cut determines which entries spread. It is similar for all leaders.
    let beat_us = rng.within(1_000, 12_000);
    let mut at_us = rng.below(5_000);
    let mut acts = Vec::new();
    let mut down = None;
    for nth in 0..rng.within(3, 8) {
        let leader = rivals[usize::try_from(nth).unwrap_or(0) % rivals.len()];
        acts.push((at_us, Action::Heal));
        acts.extend(down.take().map(|node| (at_us, Action::Restart(node))));
        let mut leadership = Leadership {
            leader,
            n: setup.n,
            at_us,
            ends_us: at_us + length_us - 1,
            acts: &mut acts,
        };
        if setup.n > 1 && rng.chance(200) {
            let rival = rivals[usize::try_from(nth + 1).unwrap_or(0) % rivals.len()];
            leadership.contested(rival, P::ABOUT.fault_model.crashes, rng);
        } else {
            leadership.cut_short(beat_us + 1_000 * rng.below(3), rng);
        }
        if rng.coin() {
            let asked_us = at_us + rng.within(1_000, length_us);
            if let Action::Client { op, args, .. } =
                P::random_request(setup, rng, P::ABOUT.fault_model.requests + nth)
            {
                acts.push((asked_us, Action::Client { node: leader, op, args }));
            }
        }
        if P::ABOUT.fault_model.crashes && rng.chance(800) {
            acts.push((at_us + length_us - 1, Action::Crash(leader)));
            down = Some(leader);
        }
        at_us += length_us;
    }
    acts.push((at_us, Action::Heal));
    acts.extend(down.map(|node| (at_us, Action::Restart(node))));
    let in_order = !P::ABOUT.fault_model.disorder || rng.coin();
    *script = Script {
        network: Network { in_order, ..Network::lockstep() },
        acts: acts.into_iter().map(|(at_us, what)| Act { when: When::Us(at_us), what }).collect(),
        end: End { events: EVENTS, at_us: at_us + P::ABOUT.fault_model.length_us / 8 },
        calm_from_us: None,
    };
}

/// The time in which one process leads: see [`short_terms`].
struct Leadership<'a> {
    leader: NodeId,
    n: usize,
    at_us: u64,
    ends_us: u64,
    acts: &'a mut Vec<(u64, Action)>,
}

impl Leadership<'_> {
    fn push(&mut self, after_us: u64, what: Action) {
        self.acts.push(((self.at_us + after_us).min(self.ends_us - 1), what));
    }

    fn expires(&mut self, node: NodeId, rng: &mut Rng) {
        self.push(500, Action::Expire(node));
        if rng.coin() {
            // A process that was disconnected first learns the current term, and then has to try again.
            self.push(4_500, Action::Expire(node));
        }
    }

    /// Cuts the links from the leader to all but at most two processes, and a little later to these, too.
    fn cut_short(&mut self, after_us: u64, rng: &mut Rng) {
        let leader = self.leader;
        self.expires(leader, rng);
        let mut others: Vec<NodeId> = NodeId::all(self.n).filter(|&it| it != leader).collect();
        let all = others.clone();
        for _ in 0..rng.below(3).min(others.len() as u64) {
            others.swap_remove(rng.index(others.len()));
        }
        let again_us = after_us + rng.within(1_000, 6_000);
        for (us, those) in [(after_us, others), (again_us, all)] {
            for to in those {
                self.push(us, Action::Cut { from: leader, to });
            }
        }
    }

    /// A rival tries to become leader, too. The two are disconnected from each other, and another process may restart.
    fn contested(&mut self, rival: NodeId, crashes: bool, rng: &mut Rng) {
        let leader = self.leader;
        self.push(0, Action::Cut { from: leader, to: rival });
        self.push(0, Action::Cut { from: rival, to: leader });
        self.expires(leader, rng);
        self.push(rng.within(500, 4_000), Action::Expire(rival));
        let others: Vec<NodeId> =
            NodeId::all(self.n).filter(|&it| it != leader && it != rival).collect();
        if let Some(&other) = rng.pick(&others).filter(|_| crashes) {
            self.push(rng.within(1_000, 6_000), Action::Restart(other));
        }
    }
}

/// Adds a phase to a script in which leaders change often: processes restart, time out too early and are disconnected
/// for short times, while clients continue to send requests. Mistakes of protocols with leaders often show only in such
/// phases.
pub fn add_leader_changes<P: Protocol>(script: &mut Script, setup: &Setup, rng: &mut Rng) {
    let length_us = P::ABOUT.fault_model.length_us;
    let step_us = rng.within(1_000, 30_000);
    let [restarts, expiries, cuts] = [(); 3].map(|()| rng.within(0, 4));
    let mut at_us = rng.below(length_us / 4);
    let mut nth = P::ABOUT.fault_model.requests;
    let acts = &mut script.acts;
    for _ in 0..rng.within(10, 80) {
        at_us += rng.within(step_us / 10, step_us * 2);
        if at_us >= length_us {
            break;
        }
        let node = NodeId(rng.index(setup.n));
        let when = When::Us(at_us);
        let mut push = |what| acts.push(Act { when, what });
        match rng.below(restarts + expiries + 3 * cuts + 3) {
            draw if draw < restarts => push(Action::Restart(node)),
            draw if draw < restarts + expiries => push(Action::Expire(node)),
            draw if draw < restarts + expiries + cuts => push(Action::Heal),
            draw if draw < restarts + expiries + 2 * cuts => push(Action::Split(vec![node])),
            draw if draw < restarts + expiries + 3 * cuts => {
                push(Action::Split(NodeId::all(setup.n).filter(|_| rng.coin()).collect()));
            }
            _ => {
                push(P::random_request(setup, rng, nth));
                nth += 1;
            }
        }
    }
}

/// A random operation. Its first argument is different in each request, the others are small numbers.
#[must_use]
pub fn random_request(about: &About, setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
    let node = NodeId(rng.index(setup.n));
    let operation = rng.pick(about.operations);
    let (op, count) = operation.map_or(("", 0), |op| (op.name, op.args.len()));
    let args = (0..count).map(|place| if place == 0 { nth + 1 } else { rng.below(10) }).collect();
    Action::Client { node, op: op.to_owned(), args }
}

struct Generator<'a> {
    fault_model: FaultModel,
    setup: &'a Setup,
    all: usize,
    calm: bool,
    focus_us: (u64, u64),
    acts: Vec<Act>,
    rng: &'a mut Rng,
}

impl Generator<'_> {
    /// How often a kind of fault happens. Mostly 0.
    fn times(&mut self, tolerated: bool) -> u64 {
        let wanted = self.rng.chance(400);
        let times = self.rng.within(1, 5);
        if tolerated && wanted { times } else { 0 }
    }

    fn moment(&mut self) -> u64 {
        let (from_us, to_us) = self.focus_us;
        let focused = self.rng.within(from_us, to_us);
        let anywhere = self.rng.below(self.fault_model.length_us);
        if self.rng.chance(800) { focused } else { anywhere }
    }

    /// The beginning and the end of a fault. Short and long faults are equally likely.
    fn span(&mut self) -> (u64, u64) {
        let from_us = self.moment();
        let most_us = (self.fault_model.length_us / 2) >> self.rng.below(12);
        let lasts_us = self.rng.within(1, most_us);
        (from_us, (from_us + lasts_us).min(self.fault_model.length_us))
    }

    fn node(&mut self) -> NodeId {
        NodeId(self.rng.index(self.setup.n))
    }

    fn any(&mut self) -> NodeId {
        NodeId(self.rng.index(self.all))
    }

    fn push(&mut self, at_us: u64, what: Action) {
        self.acts.push(Act { when: When::Us(at_us), what });
    }

    fn crashes(&mut self) {
        for _ in 0..self.times(self.fault_model.crashes || self.fault_model.lost_disks) {
            let (from_us, to_us) = self.span();
            let node = self.node();
            self.push(from_us, Action::Crash(node));
            let uninitialized = self.fault_model.lost_disks && self.rng.coin();
            if self.calm || self.rng.chance(800) {
                let again = if uninitialized {
                    Action::RestartUninitialized(node)
                } else {
                    Action::Restart(node)
                };
                self.push(to_us, again);
            }
        }
    }

    fn pauses(&mut self) {
        for _ in 0..self.times(self.fault_model.pauses) {
            let (from_us, to_us) = self.span();
            let node = self.any();
            self.push(from_us, Action::Pause(node));
            self.push(to_us, Action::Resume(node));
        }
    }

    fn cuts(&mut self) {
        for _ in 0..self.times(self.fault_model.cuts) {
            let (from_us, to_us) = self.span();
            let (from, to) = (self.any(), self.any());
            self.push(from_us, Action::Cut { from, to });
            self.push(to_us, Action::Mend { from, to });
        }
        for _ in 0..self.times(self.fault_model.cuts) {
            let (from_us, to_us) = self.span();
            let some = NodeId::all(self.all).filter(|_| self.rng.coin()).collect();
            self.push(from_us, Action::Split(some));
            self.push(to_us, Action::Heal);
        }
    }

    fn clocks(&mut self) {
        for _ in 0..self.times(self.fault_model.clocks != Clocks::Right) {
            let (from_us, _) = self.span();
            let node = self.any();
            let offset_us = self.rng.below(200_000).cast_signed() - 100_000;
            let drift_ppm = self.rng.below(400_000).cast_signed() - 200_000;
            self.push(from_us, Action::Clock { node, offset_us, drift_ppm });
            if self.calm {
                let what = Action::Clock { node, offset_us: 0, drift_ppm: 0 };
                self.push(self.fault_model.length_us, what);
            }
        }
    }

    fn traitors(&mut self) {
        let most = self.fault_model.traitors.most(self.setup);
        let mut left: Vec<NodeId> = NodeId::all(self.setup.n).collect();
        for _ in 0..self.rng.within(most / 2, most) {
            if left.is_empty() {
                break;
            }
            let node = left.swap_remove(self.rng.index(left.len()));
            let conduct = match self.rng.below(4) {
                0 => Conduct::Silent,
                1 => Conduct::Lies { per_mille: 100 },
                _ => Conduct::Lies { per_mille: self.rng.within(200, 1000) },
            };
            self.push(0, Action::Traitor { node, conduct });
        }
    }

    fn network(&mut self) -> Network {
        let rng = &mut *self.rng;
        let delay_us_min = rng.within(100, 2_000);
        let spread = rng.within(1, 20);
        let amount = |rng: &mut Rng, tolerated: bool, most: u64| {
            let wanted = rng.chance(400);
            let amount = rng.within(1, most);
            if tolerated && wanted { amount } else { 0 }
        };
        let slow_per_mille = amount(rng, self.fault_model.disorder, 300);
        let drop_per_mille = amount(rng, self.fault_model.loss, 300);
        let duplicate_per_mille = amount(rng, self.fault_model.duplicates, 300);
        Network {
            delay_us_min,
            delay_us_max: delay_us_min * spread,
            slow_per_mille,
            drop_per_mille,
            duplicate_per_mille,
            in_order: !self.fault_model.disorder,
            map: crate::script::Map::Room,
        }
    }
}
