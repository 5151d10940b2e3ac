//! Listening sockets.

use std::fmt;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, SockRef, TcpKeepalive, Type};
use tokio::net::{TcpListener, UnixListener};
use tokio_util::either::Either;

use crate::stream::Socket;
use crate::url::{Host, Url};

/// The maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 4096;

/// Ends the idle connections of machines that have failed.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(60));

/// An address that is reserved for this process. Clients are refused until [`Reserved::listen`] is called.
#[derive(Debug)]
pub struct Reserved {
    socket: socket2::Socket,
    /// The file of a unix socket.
    path: Option<PathBuf>,
}

/// Accepts connections. The file of a unix socket is deleted with the listener.
#[derive(Debug)]
pub struct Listener {
    listener: Either<TcpListener, UnixListener>,
    path: Option<PathBuf>,
}

/// A connection that is not used by an async runtime yet, so that it can be sent to another one.
#[derive(Debug)]
pub struct Accepted(socket2::Socket);

/// The address of the process at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remote {
    /// An IP address and a port.
    Tcp(SocketAddr),
    /// A process on this machine that uses a unix socket.
    Unix,
}

impl Reserved {
    /// Reserves all addresses of a URL. A host name can have several, and some may not exist on this machine.
    ///
    /// # Errors
    /// If an address is in use, or if there is no usable one.
    pub fn all(url: &Url) -> io::Result<Vec<Self>> {
        let (name, port) = match &url.host {
            Host::Tcp { name, port } => (name.as_str(), *port),
            Host::Unix(path) => return Ok(vec![Self::unix(path.clone())?]),
        };
        let mut reserved = Vec::new();
        let mut failure = io::Error::from(io::ErrorKind::NotFound);
        for address in (name, port).to_socket_addrs()? {
            match Self::tcp(address) {
                Ok(one) => reserved.push(one),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
                Err(error) => failure = error,
            }
        }
        if reserved.is_empty() { Err(failure) } else { Ok(reserved) }
    }

    /// Like in etcd, `0.0.0.0` includes the addresses of IPv6, if the machine supports it.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn tcp(address: SocketAddr) -> io::Result<Self> {
        if address.ip().is_unspecified()
            && let Ok(both) = Self::bind((Ipv6Addr::UNSPECIFIED, address.port()).into())
        {
            return Ok(both);
        }
        Self::bind(address)
    }

    fn bind(address: SocketAddr) -> io::Result<Self> {
        let domain = Domain::for_address(address);
        let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // Allows to listen while connections of a previous process are still in TIME_WAIT, but not while another
        // process listens.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        if address.port() != 0 {
            exclude_others(&socket)?;
        }
        Ok(Self { socket, path: None })
    }

    fn unix(path: PathBuf) -> io::Result<Self> {
        // A process that was killed leaves its file behind. If nothing accepts connections there, replace it. Any other file fails the bind.
        let is_socket =
            std::fs::symlink_metadata(&path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(&path).is_err_and(is_refused) {
            std::fs::remove_file(&path)?;
        }
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(&path)?)?;
        Ok(Self { socket, path: Some(path) })
    }

    /// The address, or `None` for a unix socket. If the URL had port 0, this is the port that the system has chosen.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.socket.local_addr().ok()?.as_socket()
    }

    /// A second handle for the same socket. `None` for a unix socket, because its listener deletes the file.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn duplicate_tcp(&self) -> io::Result<Option<Self>> {
        if self.path.is_some() {
            return Ok(None);
        }
        Ok(Some(Self { socket: self.socket.try_clone()?, path: None }))
    }

    /// Starts to listen. Connections wait until [`Listener::accept`] is called.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn listen(&self) -> io::Result<()> {
        if self.path.is_none() {
            self.socket.set_reuse_address(true)?;
        }
        self.socket.listen(BACKLOG)
    }

    /// Uses the socket in the present async runtime.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn open(self) -> io::Result<Listener> {
        let Self { socket, path } = self;
        socket.set_nonblocking(true)?;
        let listener = match path {
            None => Either::Left(TcpListener::from_std(socket.into())?),
            Some(_) => Either::Right(UnixListener::from_std(socket.into())?),
        };
        Ok(Listener { listener, path })
    }
}

/// Prevents other processes from binding the same address before this one listens.
///
/// Linux binds several sockets with `SO_REUSEADDR` to one address while none of them listens. So two members that start at
/// the same time would both continue, and one of them would only fail after it has created its data. A socket that has
/// listened before, and no longer has this option, excludes all others.
fn exclude_others(socket: &socket2::Socket) -> io::Result<()> {
    socket.listen(1)?;
    socket.set_reuse_address(false)?;
    // Some systems refuse this. Then clients wait until the member is ready, instead of being refused.
    let _listens_already = socket.shutdown(std::net::Shutdown::Both);
    Ok(())
}

impl Listener {
    /// Accepts a connection.
    ///
    /// # Errors
    /// Those of the operating system. The listener can still be used.
    pub async fn accept(&self) -> io::Result<(Accepted, Remote)> {
        match &self.listener {
            Either::Left(listener) => {
                let (stream, address) = listener.accept().await?;
                // These fail only if the connection has ended already, which its first read reports.
                let _reported_by_first_read = stream.set_nodelay(true);
                let _reported_by_first_read = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                Ok((Accepted(stream.into_std()?.into()), Remote::Tcp(address)))
            }
            Either::Right(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Accepted(stream.into_std()?.into()), Remote::Unix))
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _or_removed_at_next_start = std::fs::remove_file(path);
        }
    }
}

impl Accepted {
    /// The number of the file descriptor. All lower ones were in use when the connection was accepted.
    #[must_use]
    pub fn descriptor(&self) -> u64 {
        std::os::fd::AsRawFd::as_raw_fd(&self.0).unsigned_abs().into()
    }

    /// Uses the connection in the present async runtime.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn open(self) -> io::Result<Socket> {
        if self.0.local_addr()?.is_unix() {
            Ok(Either::Right(tokio::net::UnixStream::from_std(self.0.into())?))
        } else {
            Ok(Either::Left(tokio::net::TcpStream::from_std(self.0.into())?))
        }
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix => f.write_str("unix socket"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};

    use super::*;

    #[test]
    fn the_unspecified_address_includes_ipv6() {
        let reserved = Reserved::tcp((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        reserved.listen().unwrap();
        let port = reserved.address().unwrap().port();
        assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok());
        let has_ipv6 = std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok(), has_ipv6);
    }

    #[test]
    fn a_unix_socket_replaces_only_an_abandoned_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let error = || Reserved::unix(path.clone()).unwrap_err().kind();
        std::fs::write(&path, "notes").unwrap();
        assert_eq!(error(), io::ErrorKind::AddrInUse);
        std::fs::remove_file(&path).unwrap();
        let other = std::os::unix::net::UnixListener::bind(&path).unwrap();
        assert_eq!(error(), io::ErrorKind::AddrInUse);
        drop(other);
        Reserved::unix(path).unwrap();
    }

    #[test]
    fn an_address_is_reserved_only_once() {
        let free = Reserved::tcp((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = free.address().unwrap();
        drop(free);
        let first = Reserved::tcp(address).unwrap();
        assert_eq!(Reserved::tcp(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(TcpStream::connect(address).is_err());
        first.listen().unwrap();
        assert!(TcpStream::connect(address).is_ok());
        assert_eq!(first.address(), Some(address));
    }
}
