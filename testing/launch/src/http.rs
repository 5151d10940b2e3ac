//! The HTTP/1.1 client of all tests and measurements: hyper, on a connection that the caller controls.
//!
//! It connects straight to the given address, whatever proxy the environment names. It sends paths and headers as they are, follows no
//! redirect, and never retries a request.
//!
//! [`call`] and [`Connection`] block. A thread of this module does their work, so they also work inside of an asynchronous task.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{HeaderMap, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{AbortHandle, JoinHandle};

/// A request with its body.
pub type Request = hyper::Request<Full<Bytes>>;
/// The head of a response. The client reads only the first piece of the body, until the caller asks for more.
pub type UnreadResponse = hyper::Response<Incoming>;

type Sender = SendRequest<Full<Bytes>>;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread can start")
});

/// Builds a request. The headers must include `host`; this function adds `content-length`.
pub fn request(method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<Request> {
    let mut request = hyper::Request::builder().method(method).uri(path);
    for &(name, value) in headers {
        request = request.header(name, value);
    }
    let request = request.header("content-length", body.len());
    Ok(request.body(Full::new(Bytes::copy_from_slice(body)))?)
}

/// A complete response. It prints as a status line, the headers, an empty line and the body.
#[derive(Debug, Clone)]
pub struct Response {
    version: Version,
    /// The status code.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body, without the framing of chunks.
    pub body: Bytes,
}

impl Response {
    /// Reads the body of a response.
    pub async fn read(response: UnreadResponse) -> Result<Self> {
        let (head, body) = response.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(Self { version: head.version, status: head.status, headers: head.headers, body })
    }
}

impl fmt::Display for Response {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} {}\r\n", self.version, self.status)?;
        for (name, value) in &self.headers {
            write!(formatter, "{name}: {}\r\n", String::from_utf8_lossy(value.as_bytes()))?;
        }
        write!(formatter, "\r\n{}", String::from_utf8_lossy(&self.body))
    }
}

/// Opens a TCP connection that sends small requests at once.
pub async fn connect(address: SocketAddr) -> Result<TcpStream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Sends a request on a new connection, in the caller's runtime and without a timeout. Dropping the response closes the connection.
pub async fn send(address: SocketAddr, mut request: Request) -> Result<UnreadResponse> {
    request.headers_mut().insert("connection", "close".parse()?);
    let (mut sender, _) = handshake(connect(address).await?).await?;
    Ok(sender.send_request(request).await?)
}

/// Sends a request on a new connection, and waits for the whole response.
pub fn call(address: SocketAddr, request: Request, timeout: Duration) -> Result<Response> {
    wait(timeout, async move { Response::read(send(address, request).await?).await })
}

/// A connection for several requests, one after the other. Dropping it closes the connection.
#[derive(Debug)]
pub struct Connection {
    /// It is absent while a request is pending, and after an error.
    sender: Option<Sender>,
    pending: Option<JoinHandle<Result<(Sender, UnreadResponse)>>>,
    driver: AbortHandle,
    timeout: Duration,
}

impl Connection {
    /// Uses the stream that `open` returns, for example [`connect`]. The timeout applies to this, and to each [`Connection::receive`].
    pub fn open<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        open: impl Future<Output = Result<S>> + Send + 'static,
        timeout: Duration,
    ) -> Result<Self> {
        let (sender, driver) = wait(timeout, async { handshake(open.await?).await })?;
        Ok(Self { sender: Some(sender), pending: None, driver, timeout })
    }

    /// Begins to send a request, and does not wait. The body of the response stays unread until [`Connection::receive`].
    pub fn send(&mut self, request: Request) -> Result<()> {
        let mut sender = self.sender.take().context("the previous request has no response")?;
        self.pending = Some(RUNTIME.spawn(async move {
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            Ok((sender, response))
        }));
        Ok(())
    }

    /// Waits for the whole response to the pending request.
    pub fn receive(&mut self) -> Result<Response> {
        let pending = self.pending.take().context("no request was sent")?;
        let (sender, response) = wait(self.timeout, async {
            let (sender, response) = pending.await??;
            Ok((sender, Response::read(response).await?))
        })?;
        self.sender = Some(sender);
        Ok(response)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Runs `work` on the thread of this module, and blocks until it ends.
fn wait<T: Send + 'static>(
    timeout: Duration,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    RUNTIME.spawn(async move {
        let _the_caller_waits = sender.send(tokio::time::timeout(timeout, work).await);
    });
    receiver.recv()?.with_context(|| format!("no response within {timeout:?}"))?
}

/// Starts the task that reads and writes the stream.
async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<(Sender, AbortHandle)> {
    let (sender, driver) = http1::handshake(TokioIo::new(IgnoresWriteErrors(stream))).await?;
    Ok((sender, tokio::spawn(driver).abort_handle()))
}

/// A server may refuse a long body before it has read it, and close the connection. After the failed write, hyper would not read
/// that response. If there is none, the next read fails.
struct IgnoresWriteErrors<S>(S);

impl<S: AsyncRead + Unpin> AsyncRead for IgnoresWriteErrors<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for IgnoresWriteErrors<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(context, bytes);
        written.map(|written| Ok(written.unwrap_or(bytes.len())))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context).map(|_| Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Accepts one connection. After the head of each request, it sends the next response. It reads no body.
    fn serve(responses: &'static [&'static str]) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut socket = BufReader::new(listener.accept().unwrap().0);
            for response in responses {
                while socket.read_line(&mut String::new()).unwrap() > 2 {}
                socket.get_mut().write_all(response.as_bytes()).unwrap();
            }
        });
        address
    }

    fn put(body: &[u8]) -> Request {
        request("PUT", "/", &[("host", "h")], body).unwrap()
    }

    #[test]
    fn a_connection_serves_several_requests_and_retries_none() {
        const PLAIN: &str = "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\na";
        const CHUNKED: &str =
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nb\r\n0\r\n\r\n";
        let mut connection = Connection::open(connect(serve(&[PLAIN, CHUNKED])), TIMEOUT).unwrap();
        let mut exchange = || connection.send(put(b"")).and_then(|()| connection.receive());
        assert_eq!(exchange().unwrap().to_string(), PLAIN);
        assert_eq!(exchange().unwrap().body, "b");
        assert!(exchange().is_err());
    }

    /// Other systems may discard the response when the server resets the connection.
    #[test]
    #[cfg(target_os = "linux")]
    fn the_refusal_of_a_long_body_arrives() {
        let address = serve(&["HTTP/1.1 413 Too Long\r\ncontent-length: 0\r\n\r\n"]);
        assert_eq!(call(address, put(&vec![0; 16 << 20]), TIMEOUT).unwrap().status, 413);
    }

    #[test]
    fn a_silent_server_causes_a_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let outcome = call(listener.local_addr().unwrap(), put(b""), Duration::from_millis(20));
        assert!(outcome.unwrap_err().to_string().contains("no response within"));
    }
}
