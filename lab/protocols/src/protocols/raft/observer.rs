//! The observer of a run: creates the replicas and checks the rules.

use std::rc::Rc;
use std::time::Duration;

use raft::{Body, LogIndex, Membership, Restored};

use super::adapter::{
    Command, Disk, Output, Packet, Replica, Settings, data, disk_view, replica, value,
};
use super::rules::{self, Memory};
use crate::process::NodeId;
use crate::protocol::{About, Acknowledged, Node, Protocol, Seen, Setup, TooLow, Verdict};
use crate::rng::Rng;
use crate::script::{Action, Script};
use crate::swarm;
use crate::view::View;

#[derive(Debug)]
pub(crate) struct Observer {
    settings: Rc<Settings>,
    n: usize,
    memory: Memory,
}

impl Protocol for Observer {
    type Process = Replica;

    const ABOUT: About = super::ABOUT;

    fn new(setup: &Setup) -> Self {
        let settings = Rc::new(Settings::new(setup));
        Self { settings, n: setup.n, memory: Memory::default() }
    }

    fn disk(&self, node: NodeId) -> Disk {
        if node.0 >= self.settings.initial_members {
            return Disk::new(Restored::uninitialized());
        }
        let initial_members = NodeId::all(self.settings.initial_members).map(replica);
        Disk::new(Restored::bootstrap(Membership::of_voters(initial_members)))
    }

    fn process(&self, node: NodeId, disk: &Disk) -> Replica {
        Replica::new(Rc::clone(&self.settings), node, disk)
    }

    fn request(&self, op: &str, args: &[u64]) -> Option<Command> {
        let node =
            |place: u64| usize::try_from(place).ok().filter(|&place| place < self.n).map(NodeId);
        match (op, args) {
            ("write", &[value]) => Some(Command::Write(value)),
            ("read", &[]) => Some(Command::Read),
            ("add", &[place]) => node(place).map(Command::Add),
            ("remove", &[place]) => node(place).map(Command::Remove),
            ("transfer", &[place]) => node(place).map(Command::Transfer),
            _ => None,
        }
    }

    /// Several elections can fail. Then each server writes what it has missed, in the worst case entry by entry.
    fn recovery(setup: &Setup) -> Duration {
        let election = Duration::from_millis(setup.knob("election_ms"));
        let write = Duration::from_micros(setup.knob("write_us"));
        40 * election + 200 * write
    }

    fn too_low(setup: &Setup) -> Option<TooLow> {
        let min = (2 * setup.knob("write_us")).div_ceil(1000);
        let reason =
            "twice write_us, because the candidate and the voter each write the vote to disk";
        (setup.knob("election_ms") < min).then_some(TooLow { knob: "election_ms", min, reason })
    }

    fn check(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        self.memory.check(seen, verdict);
    }

    fn at_end(&mut self, seen: &Seen<'_, Self>, verdict: &mut Verdict) {
        if self.settings.is_stable() {
            rules::at_end(seen, verdict);
        }
    }

    /// A traitor grants every vote, acknowledges entries that it rejected, and sends different values to different
    /// replicas.
    fn forge(&self, _: NodeId, to: NodeId, packet: &Packet, _choice: u64) -> Vec<Packet> {
        let Packet::Raft(message, state) = packet else { return vec![packet.clone()] };
        let mut lie = message.clone();
        match &mut lie.body {
            Body::VoteResponse { granted, .. } | Body::PreVoteResponse { granted, .. } => {
                *granted = true;
            }
            &mut Body::AppendRejected { session, rejected, .. } => {
                lie.body = Body::AppendAccepted { session, matched: rejected };
            }
            Body::Append { entries, .. } if to.0 % 2 == 1 => {
                for entry in entries {
                    if let Some(value) = value(entry) {
                        entry.payload = data(value + 1_000);
                    }
                }
            }
            _ => {}
        }
        vec![Packet::Raft(lie, state.clone())]
    }

    /// Counts the acknowledged writes that are missing in the most up-to-date log on any disk (§5.4.1). Every future
    /// leader has at least the committed entries of that log.
    fn lost(&self, acknowledged: &[Acknowledged<Self>], nodes: &[Node<Self>]) -> Option<u64> {
        let disks = nodes.iter().filter(|node| !node.traitor).map(|node| &node.disk);
        let newest = disks.max_by_key(|disk| (disk.last().term, disk.last().index))?;
        let lost = acknowledged.iter().filter(|response| {
            let (&Command::Write(wanted), &Output::Done(index)) =
                (&response.request, &response.output)
            else {
                return false;
            };
            let (index, base) = (LogIndex(index), &newest.base);
            let in_snapshot = index <= base.applied.index && base.values.contains(&wanted);
            let entry = newest.entries.get(&index);
            !in_snapshot && entry.and_then(value) != Some(wanted)
        });
        Some(lost.count() as u64)
    }

    fn view(&self, _node: NodeId, process: Option<&Replica>, disk: &Disk) -> View {
        process.map_or_else(|| disk_view(disk), |process| process.view(disk))
    }

    fn script(setup: &Setup, rng: &mut Rng) -> Script {
        swarm::script_with_leaders::<Self>(setup, rng)
    }

    fn random_request(setup: &Setup, rng: &mut Rng, nth: u64) -> Action {
        let node = NodeId(rng.index(setup.n));
        let place = rng.index(setup.n) as u64;
        let changes = setup.knob("changes");
        let (op, args) = match rng.below(100) {
            draw if draw < changes / 2 => ("add", vec![place]),
            draw if draw < changes => ("remove", vec![place]),
            draw if draw < changes + 10 => ("read", vec![]),
            draw if draw < changes + 14 => ("transfer", vec![place]),
            _ => ("write", vec![nth + 1]),
        };
        Action::Client { node, op: op.to_owned(), args }
    }
}
