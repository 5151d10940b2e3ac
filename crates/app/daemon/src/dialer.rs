//! Connects a node to the source of a keyspace, with the gRPC of the crate `client`.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::error::{Failure, Status};
use client::grpc::{self, CallOptions, HeaderValue, Method, Outgoing};
use migration::source::{
    CallError, Connection, Credentials, Dialer, Head, LocalBoxFuture, Requests, Responses,
};
use net::tls::{Connector, Identity, Settings};
use proto::quorate::v1::Source;

/// A member that hangs is given up after this interval plus `PING_TIMEOUT`. etcd allows one ping in 5 s.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of requests that wait on a stream.
const STREAM_QUEUE_MAX: usize = 1;

/// bcrypt uses 72 bytes. A longer file is no password, and must not leave the node.
const PASSWORD_FILE_BYTES_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct RealDialer;

fn unusable(error: impl ToString) -> CallError {
    CallError::Unusable(error.to_string())
}

fn converted(failure: Failure) -> CallError {
    match failure {
        Failure::NotSent(reason) => CallError::NotSent(reason),
        Failure::Status(Status { code, message, is_without_effect }) => {
            CallError::Status { code: keyspace::Code::of(code as u8), message, is_without_effect }
        }
        other => CallError::Lost(other.to_string()),
    }
}

/// Accepts only a regular file, because reading a pipe or a device could block the thread for ever.
fn regular_file(path: &str) -> Result<Option<PathBuf>, CallError> {
    match std::fs::metadata(path) {
        _ if path.is_empty() => Ok(None),
        Ok(found) if found.is_file() => Ok(Some(path.into())),
        Ok(_) => Err(unusable(format!("{path} is not a regular file"))),
        Err(error) => Err(unusable(format!("cannot read {path}: {error}"))),
    }
}

fn connector(source: &Source, endpoint: &str) -> Result<Option<Arc<Connector>>, CallError> {
    let trusted_ca_file = regular_file(&source.ca_file)?;
    let files = regular_file(&source.cert_file)?.zip(regular_file(&source.key_file)?);
    let identity = files.map(|(cert_file, key_file)| Identity { cert_file, key_file });
    if trusted_ca_file.is_none() && identity.is_none() && !endpoint.starts_with("https://") {
        return Ok(None);
    }
    let settings = Settings { identity, trusted_ca_file, ..Settings::default() };
    Ok(Some(Arc::new(Connector::new(&settings).map_err(unusable)?)))
}

impl Dialer for RealDialer {
    fn connect<'a>(
        &'a self,
        source: &'a Source,
        endpoint: &'a str,
        window_bytes: u32,
    ) -> LocalBoxFuture<'a, Result<Rc<dyn Connection>, CallError>> {
        Box::pin(async move {
            let config = client::Config {
                tls: connector(source, endpoint)?,
                keep_alive_interval: PING_INTERVAL,
                keep_alive_timeout: PING_TIMEOUT,
                window_bytes,
                // A client that does not read must not stop the others on this connection.
                connection_window_bytes: i32::MAX.cast_unsigned(),
                ..client::Config::new([endpoint]).map_err(unusable)?
            };
            let keyspace = match &source.keyspace[..] {
                "" => None,
                name => Some(HeaderValue::from_str(name).map_err(unusable)?),
            };
            let connection =
                grpc::Connection::open(&config.endpoints[0], &config).await.map_err(converted)?;
            Ok(Rc::new(RealConnection { connection, keyspace }) as Rc<dyn Connection>)
        })
    }

    fn password(&self, source: &Source) -> Result<String, CallError> {
        let path = &source.password_file;
        let text = text::file::read(regular_file(path)?.unwrap_or_default())
            .map_err(|error| unusable(format!("cannot read {path}: {error}")))?;
        match text.trim_end_matches(['\r', '\n']).lines().collect::<Vec<_>>()[..] {
            [password] if text.len() < PASSWORD_FILE_BYTES_MAX => Ok(password.to_owned()),
            _ => Err(unusable(format!("{path} must contain one line with a password"))),
        }
    }
}

struct RealConnection {
    connection: grpc::Connection,
    keyspace: Option<HeaderValue>,
}

impl RealConnection {
    fn begin(&self, head: Head, outgoing: Outgoing) -> Box<dyn Responses> {
        let connection = self.connection.clone();
        let mut options = CallOptions {
            timeout: head.timeout,
            require_leader: head.requires_leader,
            keyspace: self.keyspace.clone(),
            ignores_certificate: head.credentials == Credentials::Anonymous,
            ..CallOptions::default()
        };
        let tokens: Vec<_> = head.fencing_tokens.as_slice().iter().map(i64::to_string).collect();
        if !tokens.is_empty() {
            options.fencing_tokens = Some(tokens.join(",").parse().expect("numbers are printable"));
        }
        Box::new(RealResponses::Opening(Box::pin(async move {
            if let Credentials::Token(token) = head.credentials {
                options.token = Some(
                    HeaderValue::from_maybe_shared(token)
                        .map_err(|_| keyspace::Error::InvalidAuthToken)?,
                );
            }
            connection.streaming(Method(head.path), outgoing, options).await.map_err(converted)
        })))
    }
}

impl Connection for RealConnection {
    fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    fn call(&self, head: Head, request: Bytes) -> Box<dyn Responses> {
        self.begin(head, Outgoing::one(grpc::frame_encoded(&request)))
    }

    fn stream(&self, head: Head) -> (Box<dyn Requests>, Box<dyn Responses>) {
        let (requests, outgoing) = Outgoing::many(STREAM_QUEUE_MAX);
        (Box::new(RealRequests(requests)), self.begin(head, outgoing))
    }
}

struct RealRequests(grpc::Requests<()>);

impl Requests for RealRequests {
    fn send(&self, request: Bytes) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let _responses_have_the_reason = self.0.send_encoded(&request).await;
        })
    }
}

enum RealResponses {
    /// etcd sends the headers of a stream only with its first response.
    Opening(LocalBoxFuture<'static, Result<grpc::Responses<()>, CallError>>),
    Opened(Result<grpc::Responses<()>, CallError>),
}

impl RealResponses {
    async fn opened(&mut self) -> Result<&mut grpc::Responses<()>, CallError> {
        loop {
            match self {
                Self::Opening(opening) => *self = Self::Opened(opening.await),
                Self::Opened(outcome) => return outcome.as_mut().map_err(|error| error.clone()),
            }
        }
    }
}

impl Responses for RealResponses {
    fn next_len(&mut self) -> LocalBoxFuture<'_, Result<Option<usize>, CallError>> {
        Box::pin(async { self.opened().await?.next_len().await.map_err(converted) })
    }

    fn next(&mut self) -> LocalBoxFuture<'_, Result<Option<Bytes>, CallError>> {
        Box::pin(async { self.opened().await?.next_frame().await.map_err(converted) })
    }
}
