//! The call `FencingTokenCheck`, with which a resource outside of the store validates a fencing token. The other calls of the service are
//! requests to the state machine.

use std::rc::Rc;

use catalog::Catalog as _;
use keyspace::{Error, Request, Response};
use mvcc::Record;
use proto::etcdserverpb::RangeRequest;
use proto::quorate::v1 as pb;

use super::requests::{self, wrong_response_type};
use super::session;
use crate::context::Context;
use crate::failure::Failure;

/// Applies the rules G1 and G4 of [`keyspace::guards`] to a linearizable read.
pub(crate) async fn check_token(
    context: Rc<Context>,
    request: pb::FencingTokenCheckRequest,
) -> Result<pb::FencingTokenCheckResponse, Failure> {
    if request.lock.is_empty() {
        return Err(Error::EmptyKey.into());
    }
    let node = &context.keyspace.node;
    let oldest = RangeRequest { keys_only: true, ..session::oldest(&request.lock) };
    let Response::Range(found) = requests::execute(&context, Request::Range(oldest)).await? else {
        return Err(wrong_response_type());
    };

    // Refuse while the keyspace follows a source. The local copy lags behind, so it may show a former holder of the lock.
    let catalog = node.catalog().view();
    let keyspace = catalog.keyspace(node.keyspace_id())?.unwrap_or_default();
    if keyspace.follow_job != 0 {
        let text = "the keyspace follows a source, which decides on its locks: ask that, or promote it first";
        return Err(Error::Unsafe(text.to_owned()).into());
    }
    let mut response = pb::FencingTokenCheckResponse { header: found.header, ..Default::default() };
    let Some(encoded) = found.kvs.into_iter().next() else { return Ok(response) };
    let oldest = Record::decode(encoded).map_err(|error| Failure::internal(error.to_string()))?;

    // A key that a restore or a recovery may have brought back does not hold the lock. So no token is current while a bump of the revision
    // is pending, or if the key is not newer than the token floor.
    let sequencer = node.view();
    let mut recoveries = keyspace.recoveries;
    if catalog.counts()?.recovery != 0 {
        for range in catalog.ranges_of(&keyspace)? {
            recoveries = recoveries.max(keyspace.recoveries_with(&range));
        }
    }
    let awaits_bump = node.is_split(&sequencer)
        && keyspace::split::Totals::of(&sequencer)?.bumped_recoveries() < recoveries;
    if !awaits_bump && oldest.create_revision > keyspace::guards::token_floor(&sequencer)? {
        response.current_token = oldest.create_revision.0;
        response.is_current = response.current_token == request.token;
        response.holder_key = oldest.key();
    }
    Ok(response)
}

/// Converts the error of a request for the leader, and records it if a guard has caused it.
pub(super) fn count_refusal(context: &Context, error: Error) -> Failure {
    if let Error::Fenced(reason) = &error {
        context.keyspace.metrics.fenced_writes.inc();
        // Only at the level debug, because any client can cause this as often as it likes.
        tracing::debug!(
            keyspace = context.keyspace.node.keyspace_name(),
            reason,
            "refused a write"
        );
    }
    error.into()
}
