//! Lets the simulated frontends ask the data ranges of a split keyspace.

use std::collections::BTreeMap;
use std::time::Duration;

use keyspace::Error;
use keyspace::split::{Answer, Query};
use multiraft::{NodeId, RangeId};
use node_core::{Input, Token};

use super::{Cluster, ProcessAction};
use crate::check::Finding;

/// What a frontend does with the result of a query.
pub(crate) type Continuation =
    Box<dyn FnOnce(&mut Cluster, Result<Answer, Error>) -> Result<(), Finding>>;

impl Cluster {
    /// Passes a query to another frontend, or to the core of the node. `then` runs with its result, unless the process ends before.
    pub(super) fn query(
        &mut self,
        id: NodeId,
        range: RangeId,
        query: Query,
        then: impl FnOnce(&mut Cluster, Result<Answer, Error>) -> Result<(), Finding> + 'static,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        process.queries.insert(token, Box::new(then));
        let Some(answer) = self.answer_directly(id, range, &query) else {
            return self.step(id, Input::Query(range, token, query));
        };
        self.tally.count("query answered directly");
        let at = self.now + Duration::from_micros(1) + self.draw_us(2_000);
        self.post_within(id, at, ProcessAction::DirectAnswer(token, answer.into()));
        Ok(())
    }

    /// Real frontends ask a peer only for a few seconds after their core has named it. These also do so much later.
    fn answer_directly(&mut self, id: NodeId, range: RangeId, query: &Query) -> Option<Answer> {
        let peer = self.process(id)?.answerers.get(&range).copied().unwrap_or(id);
        if self.net.draw(2) == 0
            || (peer != id && !self.connects(id, peer))
            || self.hosts.get(&peer)?.paused_until > self.now
        {
            return None;
        }
        let core = self.core(peer)?;
        query.answer_directly(
            &core.with(range).sound_view(range)?,
            &core.as_first().machine().config().limits,
        )
    }

    pub(super) fn queries_answered(
        &mut self,
        id: NodeId,
        answerers: BTreeMap<RangeId, NodeId>,
        answers: Vec<(Token, Result<Answer, Error>)>,
    ) -> Result<(), Finding> {
        if let Some(process) = self.process(id) {
            process.answerers.extend(answerers);
        }
        answers.into_iter().try_for_each(|(token, answer)| self.query_answered(id, token, answer))
    }

    pub(super) fn query_answered(
        &mut self,
        id: NodeId,
        token: Token,
        answer: Result<Answer, Error>,
    ) -> Result<(), Finding> {
        self.tally.count(if answer.is_ok() { "query answered" } else { "query failed" });
        let then = self.process(id).and_then(|process| process.queries.remove(&token));
        then.map_or(Ok(()), |then| then(self, answer))
    }
}
