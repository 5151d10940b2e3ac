//! A connection over a TCP or unix socket, with or without TLS.

use std::io;
use std::os::fd::AsFd as _;
use std::os::fd::AsRawFd as _;

use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::tls::Certificate;
use crate::url::{Host, Url};

/// A connected TCP or unix socket.
pub type Socket = Either<TcpStream, UnixStream>;

/// A connection to another process, with or without TLS. After writing, flush it: TLS keeps data in a buffer.
pub type Stream = Either<Socket, Box<TlsStream<Socket>>>;

/// Opens a socket to the address of a URL. Does not use TLS, even if the URL requires it.
///
/// # Errors
/// Those of the operating system.
pub async fn dial(url: &Url) -> io::Result<Socket> {
    match &url.host {
        Host::Tcp { name, port } => {
            let stream = TcpStream::connect((name.as_str(), *port)).await?;
            // Without this option a small message may wait until the peer acknowledges the previous one.
            stream.set_nodelay(true)?;
            Ok(Either::Left(stream))
        }
        Host::Unix(path) => Ok(Either::Right(UnixStream::connect(path).await?)),
    }
}

/// The TCP socket of a connection, for options of the operating system. `None` for a unix socket.
#[must_use]
pub fn tcp_of(stream: &Stream) -> Option<&TcpStream> {
    match socket_of(stream) {
        Either::Left(stream) => Some(stream),
        Either::Right(_) => None,
    }
}

/// Moves a connection to the runtime of this thread. Otherwise the thread that has accepted it would still wait for its events.
///
/// # Errors
/// Those of the operating system, for example if too many files are open.
pub fn adopt(stream: &mut Stream) -> io::Result<()> {
    let socket = match stream {
        Either::Left(socket) => socket,
        Either::Right(tls) => tls.get_mut().0,
    };
    *socket = match socket {
        Either::Left(old) => {
            Either::Left(TcpStream::from_std(old.as_fd().try_clone_to_owned()?.into())?)
        }
        Either::Right(old) => {
            Either::Right(UnixStream::from_std(old.as_fd().try_clone_to_owned()?.into())?)
        }
    };
    Ok(())
}

/// The number of the file descriptor. All lower ones were in use when the connection was opened.
#[must_use]
pub fn descriptor_of(stream: &Stream) -> u64 {
    let descriptor = match socket_of(stream) {
        Either::Left(stream) => stream.as_raw_fd(),
        Either::Right(stream) => stream.as_raw_fd(),
    };
    descriptor.unsigned_abs().into()
}

fn socket_of(stream: &Stream) -> &Socket {
    match stream {
        Either::Left(socket) => socket,
        Either::Right(stream) => stream.get_ref().0,
    }
}

/// The host name that a client has sent in its handshake (server name indication, RFC 6066 §3).
#[must_use]
pub fn server_name_of(stream: &Stream) -> Option<&str> {
    match stream {
        Either::Right(stream) => match &**stream {
            tokio_rustls::TlsStream::Server(stream) => stream.get_ref().1.server_name(),
            tokio_rustls::TlsStream::Client(_) => None,
        },
        Either::Left(_) => None,
    }
}

/// The verified certificate of the process at the other end, if it has presented one.
#[must_use]
pub fn certificate_of(stream: &Stream) -> Option<Certificate> {
    let Either::Right(stream) = stream else { return None };
    let chain = stream.get_ref().1.peer_certificates()?;
    Certificate::parse(chain.first()?).ok()
}
