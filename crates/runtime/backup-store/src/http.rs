//! The HTTP client below `object_store`.
//!
//! Unlike the default client, it records progress, limits the size of responses, and follows no redirect. Of an error response it keeps
//! only the status and the code: the body may repeat credentials, or come from a server that the user may not read.

use std::convert::Infallible;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, Certificate, Client, Response, StatusCode};
use tokio::time::Instant;

use crate::error::LocationError;
use crate::progress::{CURRENT, Progress};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Below the 20 seconds after which S3 closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The size of the chunks of an upload. Each chunk that the connection accepts counts as progress.
const CHUNK_BYTES: usize = 16 << 10;
const ERROR_BYTES_MAX: usize = 64 << 10;
const CODE_BYTES_MAX: usize = 48;
const CAUSE_CHARS_MAX: usize = 160;
/// The metadata services from which cloud machines get credentials. `object_store` tries them last, so an error there means that it has
/// found no credentials.
const METADATA_HOSTS: [&str; 2] = ["169.254.169.254", "metadata.google.internal"];

/// The maximum size of a response other than an object. It suffices for a page of the longest names.
pub(crate) const REPLY_BYTES_MAX: usize = 2 << 20;

tokio::task_local! {
    /// Replaces [`REPLY_BYTES_MAX`] while this task reads an object.
    pub(crate) static BODY_BYTES_MAX: usize;
}

/// Why an HTTP request has failed.
#[derive(Debug)]
pub(crate) struct Failure {
    host: String,
    pub(crate) cause: Cause,
}

#[derive(Debug)]
pub(crate) enum Cause {
    Connection(String),
    TooLarge,
    NotAStore,
    Refused { status: StatusCode, code: Option<String> },
}

impl From<reqwest::Error> for Cause {
    fn from(error: reqwest::Error) -> Self {
        // A URL may contain a token.
        let error = error.without_url();
        let root = causes(&error).last().unwrap_or(&error).to_string();
        Self::Connection(
            root.replace(char::is_control, " ").chars().take(CAUSE_CHARS_MAX).collect(),
        )
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.host.as_str();
        if METADATA_HOSTS.contains(&host) {
            write!(f, "found no credentials (give a credentials file): ")?;
        }
        match &self.cause {
            Cause::Connection(cause) => write!(f, "the connection to {host} has failed: {cause}"),
            Cause::NotAStore => write!(f, "{host} is not an object store: check the endpoint"),
            Cause::TooLarge => write!(f, "the response of {host} is too large"),
            Cause::Refused { status, code } => {
                write!(f, "{host} responds with {status}")?;
                if let Some(code) = code {
                    write!(f, " ({code})")?;
                }
                f.write_str(match (status.as_u16(), code.as_deref()) {
                    (_, Some("RequestTimeTooSkewed")) => ": check the clock",
                    (_, Some("InvalidObjectState" | "BlobArchived")) => {
                        ": the object is in an archive tier, so exclude backups from that lifecycle rule"
                    }
                    (300..=399, _) | (_, Some("AuthorizationHeaderMalformed")) => {
                        ": check the region and the endpoint"
                    }
                    (401 | 403, _) => ": check the credentials and their permissions",
                    (404, _) => ": check the URL, or create the bucket",
                    _ => "",
                })
            }
        }
    }
}

impl Error for Failure {}

/// An error and its sources.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the text between two marks if it looks like an error code, such as `NoSuchKey`.
pub(crate) fn code_between(text: &str, open: &str, close: &str) -> Option<String> {
    let (_, rest) = text.split_once(open)?;
    let (code, _) = rest.split_once(close)?;
    let is_code =
        code.len() <= CODE_BYTES_MAX && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_code.then(|| code.to_owned())
}

#[derive(Clone, Debug)]
pub(crate) struct Transport(Client);

impl Transport {
    /// Trusts the authorities of the system, and those in `ca_pem`. Blocks.
    pub(crate) fn new(ca_pem: Option<&[u8]>) -> Result<Self, LocationError> {
        #[expect(
            deprecated,
            reason = "the alternative to ring is aws-lc, which compiles much longer"
        )]
        let _installed_before = rustls::crypto::ring::default_provider().install_default();
        let authorities = Certificate::from_pem_bundle(ca_pem.unwrap_or_default())
            .map_err(|_| LocationError::InvalidAuthorities)?;
        if ca_pem.is_some() && authorities.is_empty() {
            return Err(LocationError::InvalidAuthorities);
        }
        let builder = || {
            Client::builder()
                .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .pool_idle_timeout(IDLE_TIMEOUT)
                .http1_only()
        };
        let client = builder().tls_certs_merge(authorities.clone()).build();
        // Fall back to the given authorities alone. A minimal container has no system authorities, and needs none for `http://`.
        let client = client.or_else(|_| builder().tls_certs_only(authorities).build());
        client.map(Self).map_err(|_| LocationError::InvalidAuthorities)
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Cause> {
        let progress =
            CURRENT.try_with(Arc::clone).unwrap_or_else(|_| Progress::new(Instant::now(), None));
        let (mut head, body) = request.into_parts();
        let bytes = HttpResponseBody::new(body).bytes().await.expect("the body is in memory");
        let body = if bytes.len() <= CHUNK_BYTES {
            Body::from(bytes)
        } else {
            head.headers.insert(CONTENT_LENGTH, bytes.len().into());
            let progress = Arc::clone(&progress);
            let upload_start = Instant::now();
            let chunks = (0..bytes.len()).step_by(CHUNK_BYTES).map(move |start| {
                progress.record_sent(upload_start);
                Ok::<_, Infallible>(bytes.slice(start..bytes.len().min(start + CHUNK_BYTES)))
            });
            Body::wrap_stream(futures_util::stream::iter(chunks))
        };
        let request = self.0.request(head.method, head.uri.to_string());
        let mut response = request.headers(head.headers).body(body).send().await?;
        progress.record();
        let status = response.status();
        if !status.is_success() {
            let body =
                read_body(&mut response, ERROR_BYTES_MAX, &progress).await.unwrap_or_default();
            let code = code_between(&String::from_utf8_lossy(&body), "<Code>", "</Code>");
            return Err(Cause::Refused { status, code });
        }
        let bytes_max = BODY_BYTES_MAX.try_with(|bytes| *bytes).unwrap_or(REPLY_BYTES_MAX);
        let body = read_body(&mut response, bytes_max, &progress).await?;
        // `object_store` would take any web page for an empty listing.
        let is_listing = head.uri.query().is_some_and(|query| query.contains("list-type=2"));
        if is_listing && !String::from_utf8_lossy(&body).contains("<List") {
            return Err(Cause::NotAStore);
        }
        let mut complete = HttpResponse::new(body.into());
        *complete.status_mut() = status;
        *complete.headers_mut() = std::mem::take(response.headers_mut());
        Ok(complete)
    }
}

async fn read_body(
    response: &mut Response,
    bytes_max: usize,
    progress: &Progress,
) -> Result<Vec<u8>, Cause> {
    if response.content_length().is_some_and(|length| length > bytes_max as u64) {
        return Err(Cause::TooLarge);
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > bytes_max {
            return Err(Cause::TooLarge);
        }
        body.extend_from_slice(&chunk);
        progress.record();
    }
    Ok(body)
}

impl HttpService for Transport {
    // This is the signature that the macro `async_trait` generates.
    fn call<'this, 'future>(
        &'this self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'this: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            let mut host = request.uri().host().unwrap_or_default().to_owned();
            if let Some(port) = request.uri().port() {
                host = format!("{host}:{port}");
            }
            let result = self.send(request).await;
            result.map_err(|cause| HttpError::new(HttpErrorKind::Unknown, Failure { host, cause }))
        })
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
