//! Refuses commit-wait unless the nodes know the errors of their clocks. Otherwise the keyspace might accept no writes.
//!
//! Safety does not depend on this check, because a leader checks its own clock for each write. So nodes that do not answer are ignored.

use std::rc::Rc;
use std::time::Duration;

use api::{Call, Context, Failure};
use keyspace::Code;
use node::CLOCK_ERROR_MAX;
use placement::Duty;
use proto::quorate::v1 as pb;

use crate::peer::{self, REPORT_TIMEOUT};

/// Peer.PeerClock
pub(crate) async fn report(context: Rc<Context>, _: pb::Done) -> Result<pb::NodeClock, Failure> {
    Ok(peer::node_of(&context)?.wall_clock())
}

/// Checks each running node that may lead, if a change switches commit-wait on.
pub(crate) async fn check(
    context: &Context,
    change: &catalog::KeyspaceChange,
) -> Result<(), Failure> {
    if !change.settings.commit_wait() {
        return Ok(());
    }
    let handle = &context.keyspace.node;
    let nodes = handle.nodes();
    let serving = nodes.iter().filter(|node| node.duty == Duty::Serving);
    let requests = serving.clone().filter(|node| node.is_up()).map(|node| (node.id, pb::Done {}));
    let mut clocks = peer::ask(&context.api, (Call::PeerClock, REPORT_TIMEOUT), requests).await;
    clocks.insert(handle.member_id(), Ok(handle.wall_clock()));
    for node in serving {
        if let Some(Ok(clock)) = clocks.get(&node.id)
            && let Some(problem) = problem(*clock)
        {
            let text = format!(
                "quorate: keyspace {} needs commit-wait, but the clock of node {} {problem}. Synchronize it with chrony, or declare a \
                 bound with `quorate start --clock-error`. `quorate status --all` shows all clocks",
                api::audit::short(&change.name),
                node.label()
            );
            return Err(Failure::new(Code::FailedPrecondition, text));
        }
    }
    Ok(())
}

fn problem(clock: pb::NodeClock) -> Option<String> {
    match clock.error_us.map(Duration::from_micros) {
        None => Some("has no bound for its error".to_owned()),
        Some(error) if error >= CLOCK_ERROR_MAX => {
            Some(format!("may be wrong by {error:?}, and the limit is {CLOCK_ERROR_MAX:?}"))
        }
        Some(_) if clock.exceeds_clock_offset => Some("contradicts those of its peers".to_owned()),
        Some(_) => None,
    }
}
