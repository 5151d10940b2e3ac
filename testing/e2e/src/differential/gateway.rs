//! Sends requests through a server's JSON gateway.

use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Request;
use http::header::{ACCEPT, AUTHORIZATION, HOST};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use proto::method::{kv, lease};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tonic::Code;

use crate::rpc::RpcError;

static TYPES: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("valid descriptors"));

const PATHS: &[(&str, &str)] = &[
    (kv::RANGE, "/v3/kv/range"),
    (kv::PUT, "/v3/kv/put"),
    (kv::DELETE_RANGE, "/v3/kv/deleterange"),
    (kv::TXN, "/v3/kv/txn"),
    (kv::COMPACT, "/v3/kv/compaction"),
    (lease::GRANT, "/v3/lease/grant"),
    (lease::REVOKE, "/v3/lease/revoke"),
    (lease::TIME_TO_LIVE, "/v3/lease/timetolive"),
    (lease::LEASES, "/v3/lease/leases"),
];

/// Quorate stops reading a longer body. So its error has the status and code of etcd's, but cannot name the size of the message.
const BODY_BYTES_MAX: usize = 4 << 20;

/// An HTTP/1.1 connection to the gateway of one server.
#[derive(Debug)]
pub struct Gateway {
    address: String,
    /// The token for the following calls.
    pub token: Option<String>,
    connection: Mutex<Option<SendRequest<Full<Bytes>>>>,
}

impl Gateway {
    /// Creates a client. The first call connects.
    #[must_use]
    pub fn new(address: &str) -> Self {
        Self { address: address.to_owned(), token: None, connection: Mutex::new(None) }
    }

    /// Sends a request as JSON. The response must be the JSON form of a message, without fields that have default values.
    /// An error contains the HTTP status and the whole body.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        method: &'static str,
        request: &Q,
    ) -> Result<A, RpcError> {
        let exchange = async {
            let types = types(method)?;
            let request =
                DynamicMessage::decode(types.input(), request.encode_to_vec().as_slice())?;
            let sent = to_json(&request)?.to_string();
            let is_read_to_end = sent.len() <= BODY_BYTES_MAX;
            let (status, body) = self.post(method, sent).await?;
            let value: Value = serde_json::from_slice(&body)
                .with_context(|| format!("{status} {}", String::from_utf8_lossy(&body)))?;
            if status != 200 {
                let code = value["code"].as_i64().and_then(|code| i32::try_from(code).ok());
                let code = code.map_or(Code::Unknown, Code::from);
                let message =
                    if is_read_to_end { format!("{status} {value}") } else { status.to_string() };
                return Ok(Err(RpcError { code, message }));
            }
            let response = DynamicMessage::deserialize(types.output(), &value)?;
            ensure!(to_json(&response)? == value, "an unusual form of JSON: {value}");
            Ok(Ok(A::decode(response.encode_to_vec().as_slice())?))
        };
        exchange.await.unwrap_or_else(|error: anyhow::Error| {
            Err(RpcError { code: Code::DataLoss, message: format!("{error:#}") })
        })
    }

    async fn post(&self, method: &str, body: String) -> Result<(u16, Bytes)> {
        let path = PATHS.iter().find(|(known, _)| *known == method).context("no path")?.1;
        let mut connection = self.connection.lock().await;
        let mut open = match connection.take().filter(|open| !open.is_closed()) {
            Some(open) => open,
            None => self.connect().await?,
        };
        open.ready().await?;
        // Without `Accept`, etcd may treat a client without a token as the user in the certificate of its gateway.
        let mut request = Request::post(path).header(HOST, &self.address).header(ACCEPT, "*/*");
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token);
        }
        let response = open.send_request(request.body(Full::from(body))?).await?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await?.to_bytes();
        *connection = Some(open);
        Ok((status, body))
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>> {
        let socket = TcpStream::connect(&self.address).await?;
        socket.set_nodelay(true)?;
        let (open, driver) = http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(driver);
        Ok(open)
    }
}

fn types(method: &str) -> Result<MethodDescriptor> {
    let (service, name) = method.trim_start_matches('/').split_once('/').context("no service")?;
    let service = TYPES.get_service_by_name(service).context("an unknown service")?;
    service.methods().find(|method| method.name() == name).context("an unknown method")
}

fn to_json(message: &DynamicMessage) -> Result<Value> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    Ok(message.serialize_with_options(serde_json::value::Serializer, &options)?)
}
