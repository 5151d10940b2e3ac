//! A UDP socket that replies from the address to which a query was sent.
//!
//! For a socket on `0.0.0.0`, the kernel would choose the source by its routes. On a host with several addresses, the client would
//! then discard some replies. So the socket asks for the destination of each datagram (RFC 3542 §6).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Queries wait here while the thread does other work. The kernel may grant less.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

#[derive(Clone, Copy)]
enum Destination {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

/// The length and the addresses of a received datagram.
pub(super) struct Datagram {
    pub(super) len: usize,
    pub(super) source: SocketAddr,
    destination: Destination,
}

impl Datagram {
    pub(super) fn local(&self) -> IpAddr {
        match self.destination {
            Destination::V4(info) => info.ipi_addr.s_addr.to_ne_bytes().into(),
            Destination::V6(info) => IpAddr::from(info.ipi6_addr.s6_addr).to_canonical(),
        }
    }
}

pub(super) fn bind(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
    }
    let _default_remains = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

pub(super) struct Datagrams {
    socket: UdpSocket,
    control: Vec<u8>,
}

impl Datagrams {
    /// Uses the result of [`bind`] in the present runtime.
    pub(super) fn open(socket: std::net::UdpSocket) -> io::Result<Self> {
        Ok(Self {
            socket: UdpSocket::from_std(socket)?,
            control: nix::cmsg_space!(in6_pktinfo, in_pktinfo),
        })
    }

    /// Waits for a datagram. The end of one that is longer than the buffer is lost.
    pub(super) async fn receive(&mut self, buffer: &mut [u8]) -> io::Result<Datagram> {
        let Self { socket, control } = self;
        let attempt = || {
            let mut parts = [IoSliceMut::new(buffer)];
            let message = recvmsg::<SockaddrStorage>(
                socket.as_raw_fd(),
                &mut parts,
                Some(control),
                MsgFlags::empty(),
            )?;
            // A reply may leave through another interface than that of its query.
            let destination = message.cmsgs()?.find_map(|control| match control {
                ControlMessageOwned::Ipv4PacketInfo(info) => Some(Destination::V4(in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: info.ipi_addr,
                    ..info
                })),
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    Some(Destination::V6(in6_pktinfo { ipi6_ifindex: 0, ..info }))
                }
                _ => None,
            });
            let source = message.address.and_then(|address| match address.as_sockaddr_in() {
                Some(address) => Some(SocketAddr::from(*address)),
                None => address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)),
            });
            let (source, destination) =
                source.zip(destination).ok_or(io::ErrorKind::InvalidData)?;
            Ok(Datagram { len: message.bytes, source, destination })
        };
        socket.async_io(Interest::READABLE, attempt).await
    }

    /// Fails if the buffer of the socket is full. It also fails for a broadcast, whose destination cannot be a source.
    pub(super) fn reply(&self, query: &Datagram, bytes: &[u8]) -> io::Result<()> {
        let from = match &query.destination {
            Destination::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            Destination::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        };
        let to = SockaddrStorage::from(query.source);
        sendmsg(
            self.socket.as_raw_fd(),
            &[IoSlice::new(bytes)],
            &[from],
            MsgFlags::empty(),
            Some(&to),
        )?;
        Ok(())
    }
}
