//! Traitors: processes that execute the protocol's code, but send other messages.
//!
//! If a protocol tolerates traitors, it defines their lies itself ([`Protocol::forge`]). In all other protocols, a
//! traitor withholds a message, sends it twice, or sends an earlier message again, possibly to another receiver. If
//! such a protocol implements `forge` nevertheless, half of the lies come from there.
//!
//! Every difference from the correct messages is recorded ([`super::EventRecord`]), so that readers can see it.

use std::collections::VecDeque;

use super::{Chain, Lie, Message, Simulation};
use crate::process::NodeId;
use crate::protocol::{Protocol, Traitors};
use crate::rng::Rng;
use crate::script::Conduct;

/// The number of its latest messages that a traitor can send again.
const RECENT_MAX: usize = 32;
/// The number of choices in [`Simulation::generic_lie`].
const CHOICES: u64 = 6;

/// The behaviour of a process: loyal, or one of the ways to lie.
#[derive(Debug)]
pub(super) struct Behaviour<P: Protocol> {
    conduct: Conduct,
    rng: Rng,
    /// The number of messages since the conduct was set.
    sent: usize,
    /// The latest correct messages since the conduct was set, to any receiver.
    recent: VecDeque<Message<P>>,
}

impl<P: Protocol> Behaviour<P> {
    pub(super) fn new(rng: Rng) -> Self {
        Self { conduct: Conduct::Loyal, rng, sent: 0, recent: VecDeque::new() }
    }

    pub(super) fn set(&mut self, conduct: Conduct) {
        self.conduct = conduct;
        self.sent = 0;
        self.recent.clear();
    }

    pub(super) fn is_loyal(&self) -> bool {
        self.conduct == Conduct::Loyal
    }

    /// Selects the lie for the next message. 0 stands for the correct message, and `None` for no message.
    fn lie(&mut self) -> Option<u64> {
        self.sent += 1;
        match &self.conduct {
            Conduct::Loyal => Some(0),
            Conduct::Silent => None,
            Conduct::Lies { per_mille } => {
                let lies = self.rng.chance(*per_mille);
                let choice = self.rng.within(1, u64::from(u32::MAX));
                Some(if lies { choice } else { 0 })
            }
            Conduct::Script(lies) => Some(lies.get(self.sent - 1).copied().unwrap_or(0)),
        }
    }

    fn remember(&mut self, message: &Message<P>) {
        if !self.is_loyal() {
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.push_front(message.clone());
        }
    }

    /// One of the latest messages. `None` if there are none.
    fn earlier(&self, choice: u64) -> Option<Message<P>> {
        let place = usize::try_from(choice).ok()?.checked_rem(self.recent.len())?;
        self.recent.get(place).cloned()
    }
}

impl<P: Protocol> Simulation<P> {
    /// Sends a message of a process. If the process is a traitor, something else may be sent.
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, message: &Message<P>, chain: Chain) {
        assert!(to.0 < self.nodes.len(), "{from} sends a message to {to}, which does not exist");
        let tolerates_traitors = P::ABOUT.fault_model.traitors != Traitors::None;
        // A traitor lies to itself only if the protocol defines that.
        if from == to && !tolerates_traitors {
            return self.transmit(from, to, message.clone(), chain, None);
        }
        match self.behaviour(from).lie() {
            Some(0) => self.transmit(from, to, message.clone(), chain, None),
            Some(choice) => {
                let messages = if tolerates_traitors {
                    self.protocol.forge(from, to, message, choice)
                } else {
                    self.generic_lie(from, to, message, choice)
                };
                if messages.is_empty() {
                    self.note_kept_back(to, message);
                }
                let mut is_sent = false;
                for sent in messages {
                    let lie = match sent == *message {
                        true if is_sent => Some(Lie::Again),
                        true => None,
                        false => Some(Lie::Instead(message.clone())),
                    };
                    is_sent |= sent == *message;
                    self.transmit(from, to, sent, chain, lie);
                }
            }
            None => self.note_kept_back(to, message),
        }
        if !tolerates_traitors {
            self.behaviour(from).remember(message);
        }
    }

    /// Whether a process is a traitor now.
    #[must_use]
    pub fn lies(&self, node: NodeId) -> bool {
        !self.hosts[node.0].behaviour.is_loyal()
    }

    fn note_kept_back(&mut self, to: NodeId, message: &Message<P>) {
        if self.with_notes
            && let Some(happened) = &mut self.happened
        {
            happened.kept_back.push((to, message.clone()));
        }
    }

    fn behaviour(&mut self, node: NodeId) -> &mut Behaviour<P> {
        &mut self.hosts[node.0].behaviour
    }

    /// The messages of a traitor in a protocol that does not tolerate traitors.
    fn generic_lie(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message<P>,
        choice: u64,
    ) -> Vec<Message<P>> {
        let (lie, choice) = (choice % CHOICES, choice / CHOICES);
        match lie {
            0 => Vec::new(),
            1 => vec![message.clone(), message.clone()],
            2 => self.behaviour(from).earlier(choice).into_iter().collect(),
            _ => {
                let own = self.protocol.forge(from, to, message, choice.max(1));
                if own.is_empty() {
                    self.behaviour(from).earlier(choice).into_iter().collect()
                } else {
                    own
                }
            }
        }
    }
}
