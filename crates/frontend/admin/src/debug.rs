//! quorate.v1.Debug: the log level and the CPU profile of a running node. Neither needs a quorum.

use std::rc::Rc;
use std::time::Duration;

use api::audit::{member, short};
use api::{Call, Context, Failure};
use keyspace::{Code, Error};
use node::Handle;
use proto::quorate::v1 as pb;
use serde_json::json;
use tracing::Level;

use crate::keyspaces::administer_locally;
use crate::peer::{REPORT_TIMEOUT, ask, node_of};

const LEVELS: [(&str, Level); 4] = [
    ("debug", Level::DEBUG),
    ("info", Level::INFO),
    ("warn", Level::WARN),
    ("error", Level::ERROR),
];

/// The maximum duration of a profile.
const PROFILE_DURATION_MAX: Duration = Duration::from_secs(300);

/// How long a node may take to look up the names of the functions in its profile.
const PROFILE_ENCODING_TIMEOUT: Duration = Duration::from_secs(60);

const NODE_DOWN: &str = "the node is down";

/// Returns the level that a request sets, if any.
fn new_level(request: &pb::LogLevelRequest) -> Result<Option<Level>, Failure> {
    match LEVELS.iter().find(|(name, _)| *name == request.level) {
        Some(&(_, level)) => Ok(Some(level)),
        None if request.level.is_empty() => Ok(None),
        None => Err(Failure::new(
            Code::InvalidArgument,
            "quorate: the log level must be debug, info, warn or error",
        )),
    }
}

fn find_node(handle: &Handle, id: u64) -> Result<placement::Node, Failure> {
    let found = handle.nodes().iter().find(|node| node.id == id).cloned();
    Ok(found.ok_or(Error::MemberNotFound)?)
}

pub(crate) async fn log_level(
    context: Rc<Context>,
    request: pb::LogLevelRequest,
) -> Result<pb::LogLevelResponse, Failure> {
    let only = (request.node != 0).then_some(request.node);
    let arguments = json!({ "member": only.map(member), "level": short(&request.level) });
    let is_change = !request.level.is_empty();
    let handle = administer_locally(&context, is_change.then_some(arguments)).await?;
    new_level(&request)?;
    let mut nodes = match only {
        Some(id) => vec![find_node(&handle, id)?],
        None => handle.nodes().to_vec(),
    };
    nodes.sort_by(|left, right| left.name.cmp(&right.name));
    let requests = nodes.iter().filter(|node| node.is_up()).map(|node| (node.id, request.clone()));
    let mut answers = ask(&context.api, (Call::PeerLogLevel, REPORT_TIMEOUT), requests).await;
    let describe = |node: placement::Node| {
        let missing = |error: &str| pb::NodeLogLevel { error: error.into(), ..Default::default() };
        let answer = match answers.remove(&node.id) {
            Some(answer) => answer.unwrap_or_else(|failure| missing(&failure.message)),
            None => missing(NODE_DOWN),
        };
        pb::NodeLogLevel { id: node.id, name: node.name, ..answer }
    };
    Ok(pb::LogLevelResponse { nodes: nodes.into_iter().map(describe).collect() })
}

pub(crate) async fn own_log_level(
    context: Rc<Context>,
    request: pb::LogLevelRequest,
) -> Result<pb::NodeLogLevel, Failure> {
    node_of(&context)?;
    let log = context.api.config.log.as_ref().ok_or(Error::NotCapable)?;
    if let Some(level) = new_level(&request)? {
        log.set_level(level);
    }
    Ok(pb::NodeLogLevel { level: log.level().as_str().to_lowercase(), ..Default::default() })
}

fn duration_of(request: pb::ProfileRequest) -> Result<Duration, Failure> {
    let duration = Duration::from_millis(request.duration_ms);
    if duration.is_zero() || duration > PROFILE_DURATION_MAX {
        let seconds = PROFILE_DURATION_MAX.as_secs();
        let text = format!("quorate: the duration of a profile must be from 1ms to {seconds}s");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    Ok(duration)
}

pub(crate) async fn profile(
    context: Rc<Context>,
    request: pb::ProfileRequest,
) -> Result<pb::ProfileResponse, Failure> {
    let arguments = json!({ "member": member(request.node), "duration_ms": request.duration_ms });
    let handle = administer_locally(&context, Some(arguments)).await?;
    let timeout = duration_of(request)? + PROFILE_ENCODING_TIMEOUT;
    let node = find_node(&handle, request.node)?;
    if !node.is_up() {
        return Err(Failure::new(Code::FailedPrecondition, format!("quorate: {NODE_DOWN}")));
    }
    let mut answers = ask(&context.api, (Call::PeerProfile, timeout), [(node.id, request)]).await;
    answers.remove(&node.id).expect("each node that was asked has an outcome")
}

pub(crate) async fn own_profile(
    context: Rc<Context>,
    request: pb::ProfileRequest,
) -> Result<pb::ProfileResponse, Failure> {
    node_of(&context)?;
    measure(duration_of(request)?).await
}

#[cfg(target_os = "linux")]
use crate::profile::measure;

#[cfg(not(target_os = "linux"))]
async fn measure(_: Duration) -> Result<pb::ProfileResponse, Failure> {
    Err(Failure::unimplemented("quorate: only a node on Linux can measure a CPU profile"))
}
