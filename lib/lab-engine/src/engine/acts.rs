//! Executes the acts of a script.

use std::collections::{BTreeMap, VecDeque};

use super::{EventKind, LossReason, OpenRequest, Simulation};
use crate::process::{Input, NodeId, RequestId};
use crate::protocol::Protocol;
use crate::script::{Act, Action, Conduct, When};

/// The acts that have not happened yet, sorted by time or number of events. Ties keep the order of the script.
#[derive(Debug)]
pub(super) struct Acts {
    by_time: VecDeque<(u64, usize)>,
    by_events: VecDeque<(u64, usize)>,
}

impl Acts {
    pub(super) fn new(acts: &[Act]) -> Self {
        let mut by_time = Vec::new();
        let mut by_events = Vec::new();
        for (index, act) in acts.iter().enumerate() {
            match act.when {
                When::Us(at_us) => by_time.push((at_us, index)),
                When::Event(events) => by_events.push((events, index)),
            }
        }
        by_time.sort_unstable();
        by_events.sort_unstable();
        Self { by_time: by_time.into(), by_events: by_events.into() }
    }

    /// The next act, if it is due: its index in the script, and its time if it has one. `next_us` is the time of the
    /// next other event. If there is none, acts that wait for a number of events happen immediately.
    pub(super) fn due(&self, events: u64, next_us: Option<u64>) -> Option<(usize, Option<u64>)> {
        let timed = self.by_time.front().copied();
        let timed = timed.filter(|&(at_us, _)| next_us.is_none_or(|next_us| at_us <= next_us));
        let counted = self.by_events.front().copied();
        let counted = counted.filter(|&(after, _)| after <= events);
        let idle = next_us.is_none() && timed.is_none() && counted.is_none();
        let counted = if idle { self.by_events.front().copied() } else { counted };
        match (timed, counted) {
            (_, Some((_, index))) => Some((index, None)),
            (Some((at_us, index)), None) => Some((index, Some(at_us))),
            (None, None) => None,
        }
    }

    pub(super) fn done(&mut self, index: usize) {
        for acts in [&mut self.by_time, &mut self.by_events] {
            if acts.front().is_some_and(|&(_, first)| first == index) {
                acts.pop_front();
            }
        }
    }
}

impl<P: Protocol> Simulation<P> {
    /// Executes an act.
    pub(super) fn act(&mut self, what: Action) {
        let node = match &what {
            Action::Client { node, .. }
            | Action::Clock { node, .. }
            | Action::Traitor { node, .. } => Some(*node),
            Action::Crash(node)
            | Action::Restart(node)
            | Action::RestartUninitialized(node)
            | Action::Pause(node)
            | Action::Resume(node)
            | Action::Expire(node) => Some(*node),
            _ => None,
        };
        self.open_event(EventKind::Act(what.clone()), node);
        match what {
            Action::Client { node, op, args } => self.client(node, &op, &args),
            Action::Cut { from, to } => self.network.set_cut(from, to, true),
            Action::Mend { from, to } => self.network.set_cut(from, to, false),
            Action::Split(some) => self.set_links_around(&some, true),
            Action::Join(some) => self.set_links_around(&some, false),
            Action::Heal => self.network.heal(),
            Action::Crash(node) => self.crash(node),
            Action::Restart(node) => self.restart(node, false),
            Action::RestartUninitialized(node) => self.restart(node, true),
            Action::Pause(node) => {
                let node = &mut self.nodes[node.0];
                node.paused = node.process.is_some();
            }
            Action::Resume(node) => self.resume(node),
            Action::Clock { node, offset_us, drift_ppm } => {
                self.hosts[node.0].set_clock(self.now_us, offset_us, drift_ppm);
            }
            Action::Traitor { node, conduct } => {
                self.nodes[node.0].traitor |= conduct != Conduct::Loyal;
                self.hosts[node.0].behaviour.set(conduct);
            }
            Action::Network(conditions) => self.network.conditions = conditions,
            Action::Expire(node) => self.expire(node),
            Action::Deliver(id) => self.deliver_now(id),
            Action::Lose(id) => self.lose(id, LossReason::Act),
            Action::Hold(id) => self.hold(id),
        }
    }

    fn client(&mut self, node: NodeId, op: &str, args: &[u64]) {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.tally.asked(id, self.now_us);
        if let Some(request) = self.protocol.request(op, args) {
            let open =
                OpenRequest { request: request.clone(), asked: node, reached: BTreeMap::new() };
            self.open.insert(id, open);
            self.ask(node, id, request);
        }
    }

    /// Cuts or restores all links between these processes and the others.
    fn set_links_around(&mut self, some: &[NodeId], cut: bool) {
        let all = self.nodes.len();
        for from in NodeId::all(all) {
            for to in NodeId::all(all) {
                if some.contains(&from) != some.contains(&to) {
                    self.network.set_cut(from, to, cut);
                }
            }
        }
    }

    /// Starts a process again. If it is running, it crashes first.
    fn restart(&mut self, node: NodeId, uninitialized: bool) {
        self.crash(node);
        if uninitialized {
            self.nodes[node.0].disk = self.protocol.disk(node);
        }
        self.begin(node, Input::Restart);
    }

    /// Makes the next timer of a process expire immediately. Has no effect if the process is paused.
    fn expire(&mut self, node: NodeId) {
        let next = self.hosts[node.0].timers.iter().min_by_key(|(_, key)| **key);
        let Some((&timer, &key)) = next else { return };
        if self.nodes[node.0].paused {
            return;
        }
        self.hosts[node.0].timers.remove(&timer);
        if let Some(super::Due::Timer { chain, .. }) = self.queue.remove(&key) {
            self.step_process(node, Input::Timer(timer), chain);
        }
    }
}
