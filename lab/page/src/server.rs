//! The HTTP server of the page.

#![expect(clippy::disallowed_methods, reason = "the server uses all processors")]

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use lab::cancel;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinError;

use crate::api::{self, BODY_BYTES_MAX};
use crate::{HostNames, Trace, assets};

/// The header with the file name of a trace.
const TRACE_NAME: HeaderName = HeaderName::from_static("x-trace-name");

/// The maximum time in which a client must send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of open connections. A browser opens six.
const CONNECTIONS_MAX: usize = 64;

/// The page may only load resources from its own server. The hash is that of its import map.
const POLICY: &str = "default-src 'self'; script-src 'self' 'sha256-AHL8HmUbz9+a1chbgRHA4rwCeHOgPisxUbsuTE0aeYY='; \
                      style-src 'self' 'unsafe-inline'; img-src 'self' data:; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

/// The state that all connections share.
struct PageState {
    /// Limits the number of concurrent computations to the number of cores.
    computations: Arc<Semaphore>,
    host_names: HostNames,
    trace: Option<Trace>,
}

impl PageState {
    fn new(host_names: HostNames, trace: Option<Trace>) -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Self { computations: Arc::new(Semaphore::new(cores)), host_names, trace })
    }
}

/// Serves the page until the future is dropped. If there is a trace, it is available at `/trace`.
///
/// # Errors
/// If the socket cannot be used.
pub async fn serve(
    listener: std::net::TcpListener,
    host_names: HostNames,
    trace: Option<Trace>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let shared = PageState::new(host_names, trace);
    loop {
        let Ok(permit) = Arc::clone(&connections).acquire_owned().await else { return Ok(()) };
        match listener.accept().await {
            Ok((stream, _)) => {
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    if let Err(error) = connection(stream, shared).await {
                        tracing::debug!(%error, "connection failed");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn connection(stream: TcpStream, shared: Arc<PageState>) -> Result<(), hyper::Error> {
    let _reported_by_first_read = stream.set_nodelay(true);
    let service = service_fn(move |request| {
        let shared = Arc::clone(&shared);
        async move { Ok::<_, Infallible>(handle(request, &shared).await) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder.serve_connection(TokioIo::new(stream), service).await
}

async fn handle(request: Request<Incoming>, shared: &PageState) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    let method = path
        .strip_prefix("/api/")
        .or_else(|| path.strip_prefix('/').filter(|path| path.starts_with("recordings/")));
    let checked = shared.host_names.check_host(&head.headers).and_then(|host| {
        // Other web pages may link to the page, but not use the API or read the trace.
        let is_open = method.is_none() && path != "/trace";
        if is_open { Ok(()) } else { shared.host_names.check_origin(&host, &head.headers) }
    });
    if let Err(error) = checked {
        return refuse(StatusCode::FORBIDDEN, &error.to_string());
    }
    if let Some(method) = method {
        if !matches!(head.method, Method::GET | Method::POST) {
            return refuse(StatusCode::METHOD_NOT_ALLOWED, "only GET and POST are allowed");
        }
        let Ok(body) = Limited::new(body, BODY_BYTES_MAX).collect().await else {
            return refuse(StatusCode::PAYLOAD_TOO_LARGE, "the request is too long or incomplete");
        };
        return handle_api(method.to_owned(), body.to_bytes(), &shared.computations).await;
    }
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return refuse(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed");
    }
    if path == "/trace" {
        return shared.trace.as_ref().map_or_else(no_trace, trace_response);
    }
    match assets::find(path) {
        Some((kind, bytes)) => reply(StatusCode::OK, kind, Bytes::from_static(bytes)),
        None => refuse(StatusCode::NOT_FOUND, "there is no such page; the lab is at /"),
    }
}

fn trace_response(trace: &Trace) -> Response<Full<Bytes>> {
    let mut response = reply(StatusCode::OK, "application/json", trace.bytes());
    if let Ok(name) = HeaderValue::from_str(trace.name()) {
        response.headers_mut().insert(TRACE_NAME, name);
    }
    response
}

/// The page requests a trace whenever its URL refers to one, even if the server has none.
fn no_trace() -> Response<Full<Bytes>> {
    reply(StatusCode::NO_CONTENT, "application/json", Bytes::new())
}

async fn handle_api(
    method: String,
    body: Bytes,
    computations: &Arc<Semaphore>,
) -> Response<Full<Bytes>> {
    match compute(computations, move || api::handle(&method, &body)).await {
        Ok(Ok(response)) => reply(StatusCode::OK, response.kind, response.body),
        Ok(Err(api::ApiError::Unknown)) => {
            refuse(StatusCode::NOT_FOUND, "the API has no such method")
        }
        Ok(Err(error)) => refuse(StatusCode::BAD_REQUEST, &error.to_string()),
        Err(error) => refuse(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// Executes a computation on a blocking thread, because it can take seconds.
///
/// When a client disconnects, hyper drops this future. That cancels the computation. The computation counts against the
/// limit until its thread has really finished.
async fn compute<T: Send + 'static>(
    computations: &Arc<Semaphore>,
    computation: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    struct CancelOnDrop(cancel::Token);
    impl Drop for CancelOnDrop {
        fn drop(&mut self) {
            self.0.cancel();
        }
    }
    let permit = Arc::clone(computations).acquire_owned().await;
    let permit = permit.expect("the server never closes the semaphore");
    let client = CancelOnDrop(cancel::Token::default());
    let token = client.0.clone();
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let _watching = token.watch();
        computation()
    });
    thread.await
}

fn refuse(status: StatusCode, why: &str) -> Response<Full<Bytes>> {
    let body = serde_json::json!({ "error": why }).to_string();
    reply(status, "application/json", body.into())
}

fn reply(status: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn block_on<T>(test: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test)
    }

    /// Sends a request and returns the connection.
    async fn send(shared: &Arc<PageState>, request: &str) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        tokio::spawn(connection(stream, Arc::clone(shared)));
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    async fn response(shared: &Arc<PageState>, path: &str, headers: &str) -> String {
        let request = format!("GET {path} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n");
        let mut text = String::new();
        send(shared, &request).await.read_to_string(&mut text).await.unwrap();
        text
    }

    #[test]
    fn other_web_pages_have_no_access() {
        let shared = PageState::new(HostNames::default(), None);
        let status = |path: &'static str, headers: &'static str| {
            let text = block_on(response(&shared, path, headers));
            text.split(' ').nth(1).unwrap().to_owned()
        };
        let own = "Host: localhost\r\nOrigin: http://localhost\r\n";
        assert_eq!(
            ["200", "200", "204"],
            ["/", "/api/protocols", "/trace"].map(|path| status(path, own))
        );
        let rebound = "Host: evil.example\r\n";
        assert_eq!(["403"; 3], ["/", "/api/protocols", "/trace"].map(|path| status(path, rebound)));
        let other = "Host: localhost\r\nOrigin: http://evil.example\r\n";
        assert_eq!(
            ["200", "403", "403"],
            ["/", "/api/protocols", "/trace"].map(|path| status(path, other))
        );
    }

    /// The computation goes on after its client has gone, until it notices the cancellation. It must count until then.
    #[test]
    fn a_cancelled_computation_counts_until_it_has_ended() {
        block_on(async {
            let computations = Arc::new(Semaphore::new(1));
            let (cancelled, is_cancelled) = tokio::sync::oneshot::channel();
            let (finish, finished) = mpsc::channel::<()>();
            let (begin, begun) = tokio::sync::oneshot::channel();
            let computation = compute(&computations, move || {
                begin.send(()).unwrap();
                while cancel::check().is_ok() {
                    std::thread::yield_now();
                }
                cancelled.send(()).unwrap();
                finished.recv().unwrap();
            });
            // The client disconnects after the computation has begun.
            tokio::select! {
                _ = computation => panic!("the computation has ended"),
                begun = begun => begun.unwrap(),
            }
            is_cancelled.await.unwrap();
            assert_eq!(0, computations.available_permits());
            finish.send(()).unwrap();
            drop(computations.acquire().await.unwrap());
        });
    }

    /// A comparison of a hundred long runs would take minutes. The server stops it when the connection is closed.
    #[test]
    fn a_search_ends_when_its_client_disconnects() {
        block_on(async {
            let shared = PageState::new(HostNames::default(), None);
            let all = shared.computations.available_permits();
            let network = lab::script::Network::calm();
            let end = lab::script::End { events: 1_000_000, at_us: u64::MAX };
            let script = lab::script::Script { network, acts: Vec::new(), end, calm_from_us: None };
            let body = serde_json::json!({ "protocols": vec!["raft"; 100], "script": script, "n": 9, "seed": 1 });
            let body = body.to_string();
            let length = body.len();
            let head = format!(
                "POST /api/compare HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n"
            );
            let client = send(&shared, &(head + &body)).await;
            while shared.computations.available_permits() == all {
                tokio::task::yield_now().await;
            }
            drop(client);
            let all = u32::try_from(all).unwrap();
            drop(shared.computations.acquire_many(all).await.unwrap());
        });
    }
}
