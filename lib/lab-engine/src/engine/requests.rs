//! Client requests, and the messages and time that it takes to answer them.

use std::collections::BTreeMap;

use super::{Request, Simulation};
use crate::process::{NodeId, Process, RequestId};
use crate::protocol::{Acknowledged, Protocol};

/// A chain of messages: each was sent because the previous one had arrived. When a timer expires, the chain in which it
/// was set continues.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Chain {
    /// The number of messages in the chain.
    pub(super) messages: u64,
    /// The client's request that started the chain, if there was one.
    pub(super) of: Option<RequestId>,
}

/// A request without a response so far.
#[derive(Debug)]
pub(super) struct OpenRequest<P: Protocol> {
    pub(super) request: Request<P>,
    /// The process that got the request from the client.
    pub(super) asked: NodeId,
    /// For each process, the length of the longest chain that this request started and that reached the process.
    pub(super) reached: BTreeMap<NodeId, u64>,
}

impl<P: Protocol> Simulation<P> {
    /// Records that a chain has reached a process.
    pub(super) fn record_chain(&mut self, node: NodeId, chain: Chain) {
        if let Some(open) = chain.of.and_then(|id| self.open.get_mut(&id)) {
            let longest = open.reached.entry(node).or_default();
            *longest = chain.messages.max(*longest);
        }
    }

    /// Responds to a client. Only the first response counts. The client is at the process to which it sent the request.
    /// If another process responds, the response must first return to that one.
    pub(super) fn answer(
        &mut self,
        by: NodeId,
        id: RequestId,
        output: &<P::Process as Process>::Output,
        chain: Chain,
    ) {
        let Some(OpenRequest { request, asked, reached }) = self.open.remove(&id) else { return };
        if by != asked && (self.network.is_cut(by, asked) || self.nodes[asked.0].process.is_none())
        {
            return;
        }
        if P::Process::is_done(&request, output) {
            let (back_us, back) =
                if by == asked { (0, 0) } else { (self.network.mean_delay_us(by, asked), 1) };
            // The response may have waited for a longer chain than the one that triggered it.
            let messages = reached.get(&by).copied().unwrap_or(0).max(chain.messages) + back;
            self.tally.replied(id, self.now_us.saturating_add(back_us), messages);
        } else {
            self.tally.refused += 1;
        }
        if !self.nodes[by.0].traitor {
            self.acknowledged.push(Acknowledged { id, request, by, output: output.clone() });
        }
    }
}
