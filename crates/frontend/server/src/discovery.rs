//! Passes a request on the port for Consul's clients to the crate `consul`.

use std::rc::Rc;

use api::{Client, Failure};
use bytes::{Bytes, BytesMut};
use consul::Consul;
use http::request::Parts;
use http::{Response, StatusCode};

use crate::grpc::frame::Source;
use crate::http::error_page;

/// The server reads and discards up to this multiple of the body limit before it refuses a body. Most clients only read the refusal after
/// they have sent the whole body.
const DISCARDED_FACTOR: usize = 16;

pub(crate) async fn serve(
    consul: &Rc<Consul>,
    client: &Rc<Client>,
    head: &Parts,
    body: impl Source,
) -> Response<Bytes> {
    match read(client, body, consul.body_bytes_max()).await {
        Ok(body) => consul.serve(client, head, body).await,
        Err(failure) => error_page(StatusCode::BAD_REQUEST, &failure.message),
    }
}

/// Reads the whole body. Returns `None` if it is too large.
async fn read(
    client: &Client,
    mut body: impl Source,
    bytes_max: usize,
) -> Result<Option<Bytes>, Failure> {
    let mut whole = BytesMut::new();
    let mut received = 0;
    let mut charge = client.account.charge(0);
    while received <= DISCARDED_FACTOR * bytes_max
        && let Some(part) = body.chunk().await.transpose()?
    {
        received += part.len();
        if received <= bytes_max {
            whole.extend_from_slice(&part);
            charge.set(whole.capacity());
        }
    }
    Ok((received <= bytes_max).then(|| client.account.hold(whole.freeze())))
}
