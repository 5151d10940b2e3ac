//! A check with the health service of gRPC (`grpc.health.v1`). It is one unary call, so it needs only HTTP/2.

use bytes::Bytes;
use http::HeaderMap;
use percent_encoding::percent_decode;
use prost::Message as _;
use proto::health::health_check_response::ServingStatus;
use proto::health::{HealthCheckRequest, HealthCheckResponse};
use tokio::io::{AsyncRead, AsyncWrite};

use super::dial::{Dialer, Failure, HEAD_BYTES_MAX, drive};
use super::http::USER_AGENT;
use super::target::{Target, split_service};

/// A message begins with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;

/// Why a response does not let its check pass.
#[derive(Debug, PartialEq, thiserror::Error)]
enum Unhealthy {
    #[error("the server does not speak gRPC")]
    NoGrpc,
    #[error("rpc error: code = {code} desc = {message}")]
    Rpc { code: String, message: String },
    #[error("the response of gRPC is malformed")]
    Malformed,
    #[error("gRPC serving status: {}", .0.as_str_name())]
    NotServing(ServingStatus),
}

/// Returns the output of a check that passes.
pub(super) async fn check(dialer: &Dialer<'_>) -> Result<String, Failure> {
    let probe = dialer.job.probe();
    let target = Target::of(probe).map_err(Failure::critical)?;
    let (authority, service) = split_service(&probe.target);
    let scheme = if probe.uses_tls { "https" } else { "http" };
    let implied_host = if authority.starts_with(':') { "localhost" } else { "" };
    let request = http::Request::post(format!(
        "{scheme}://{implied_host}{authority}/grpc.health.v1.Health/Check"
    ))
    .header("content-type", "application/grpc")
    .header("te", "trailers")
    .header("user-agent", USER_AGENT)
    .body(())
    .map_err(Failure::critical)?;
    let message = HealthCheckRequest { service: service.to_owned() }.encode_to_vec();
    let length = u32::try_from(message.len()).map_err(Failure::critical)?;
    let body = [&[0][..], &length.to_be_bytes(), &message].concat();

    let stream = dialer.open(&target, probe.uses_tls.then_some("h2")).await?;
    let (body, trailers) =
        dialer.in_time("the response", call(stream, request, body.into())).await?;
    judge(&body, &trailers).map_err(Failure::critical)?;
    Ok(format!("gRPC check {}: success", probe.target))
}

/// Returns the body and the trailers. An error of gRPC may come with headers only, which then stand for the trailers.
async fn call(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: http::Request<()>,
    body: Bytes,
) -> Result<(Vec<u8>, HeaderMap), h2::Error> {
    let mut builder = h2::client::Builder::new();
    builder.enable_push(false).max_header_list_size(HEAD_BYTES_MAX.into());
    let (sender, connection) = builder.handshake(stream).await?;
    let exchange = async {
        let mut sender = sender.ready().await?;
        let (response, mut upload) = sender.send_request(request, false)?;
        upload.send_data(body, true)?;
        let (head, mut download) = response.await?.into_parts();
        let mut bytes = Vec::new();
        if download.is_end_stream() {
            return Ok((bytes, head.headers));
        }
        while let Some(data) = download.data().await {
            bytes.extend_from_slice(&data?);
        }
        Ok((bytes, download.trailers().await?.unwrap_or_default()))
    };
    drive(connection, exchange).await
}

fn judge(body: &[u8], trailers: &HeaderMap) -> Result<(), Unhealthy> {
    let text =
        |name| trailers.get(name).map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy());
    let code = text("grpc-status").ok_or(Unhealthy::NoGrpc)?;
    if code != "0" {
        let name = match &*code {
            "5" => "NotFound",
            "7" => "PermissionDenied",
            "12" => "Unimplemented",
            "13" => "Internal",
            "14" => "Unavailable",
            "16" => "Unauthenticated",
            number => number,
        };
        let message = text("grpc-message").unwrap_or_default().into_owned();
        return Err(Unhealthy::Rpc { code: name.to_owned(), message });
    }
    let response =
        body.get(PREFIX_BYTES..).and_then(|message| HealthCheckResponse::decode(message).ok());
    match response.ok_or(Unhealthy::Malformed)?.status() {
        ServingStatus::Serving => Ok(()),
        status => Err(Unhealthy::NotServing(status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_serving_server_passes() {
        let success = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        let response = |status| [0, 0, 0, 0, 2, 8, status];
        assert_eq!(judge(&response(1), &success), Ok(()));
        assert!(judge(&response(2), &success).unwrap_err().to_string().ends_with("NOT_SERVING"));
        assert!(judge(&response(1), &HeaderMap::new()).is_err());
        assert!(judge(&[0], &success).is_err());
    }
}
