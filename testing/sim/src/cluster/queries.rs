//! Lets the simulated frontends ask the data ranges of a split keyspace.

use etcd::Error;
use etcd::split::{Answer, Query};
use multiraft::{NodeId, RangeId};
use node::core::{Input, Token};

use super::Cluster;
use crate::check::Finding;

/// What a frontend does with the result of a query.
pub(crate) type Continuation =
    Box<dyn FnOnce(&mut Cluster, Result<Answer, Error>) -> Result<(), Finding>>;

impl Cluster {
    /// Passes a query to the core of a node. `then` runs with its result, unless the process ends before.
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
        self.step(id, Input::Query(range, token, query))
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
