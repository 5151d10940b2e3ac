//! grpc.health.v1: the health of this node.
//!
//! The known services are those that the server implements, and the empty name, which stands for the whole server.
//! Their status is always "serving" while the server runs. etcd reports the same, except during a defragmentation,
//! which does not interrupt this server.

use std::rc::Rc;

use keyspace::Code;
use proto::health::health_check_response::ServingStatus;
use proto::health::{HealthCheckRequest, HealthCheckResponse};

use crate::context::Context;
use crate::failure::Failure;
use crate::protocol::ResponseStream;

fn is_known(service: &str) -> bool {
    service.is_empty() || proto::method::ALL.iter().any(|(known, _)| *known == service)
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

pub(crate) async fn check(
    _: Rc<Context>,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Failure> {
    if is_known(&request.service) {
        Ok(response(ServingStatus::Serving))
    } else {
        Err(Failure::new(Code::NotFound, "unknown service"))
    }
}

/// Sends the status once. It does not change until the server stops.
pub(crate) async fn watch(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    request: HealthCheckRequest,
) -> Result<(), Failure> {
    let status = if is_known(&request.service) {
        ServingStatus::Serving
    } else {
        ServingStatus::ServiceUnknown
    };
    responses.send(context.encode(&response(status))?).await;
    std::future::pending().await
}
