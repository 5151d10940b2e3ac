//! DNS for the services of published keyspaces. `docs/reference/dns.md` has the names and their records.
//!
//! This module has the listeners. They give each message to the `responder`, which has no I/O: `message` parses the query, `names`
//! tells what it asks for, and `roster` selects the instances. `budget` keeps UDP from amplifying an attack.
//!
//! A reply never waits for the cluster. It comes from the last known mirror, however old that is: during an outage, most instances
//! are still where they were.

mod budget;
mod datagrams;
#[cfg(any(test, feature = "fuzzing"))]
mod fixture;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod message;
mod names;
mod responder;
mod roster;
#[cfg(test)]
mod tests;

use std::cell::{Ref, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::rc::Rc;
use std::time::Duration;

use discovery::State;
use net::{Listener, Reserved, Socket};
use node::retry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use simple_dns::RCODE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::{JoinHandle, spawn_local, yield_now};

use self::budget::Budgets;
use self::datagrams::Datagrams;
use self::message::{PLAIN_BYTES_MAX, Reply, Transport};
use self::responder::{Arrival, Responder, Zone, ZoneData, Zones};
use crate::Consul;
use crate::mirror::Mirror;

/// The time in which a TCP client must send its next query and read the reply (RFC 7766 §6.2.3).
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(10);

/// After this time, a busy UDP socket lets the other tasks of the thread run.
const TURN: Duration = Duration::from_millis(1);

/// One address for DNS, over UDP and TCP.
#[derive(Debug)]
pub struct DnsPort {
    udp: UdpSocket,
    tcp: Reserved,
}

impl DnsPort {
    /// Reserves an address for [`Consul::serve_dns`].
    ///
    /// # Errors
    /// Those of the operating system. For example, the port is in use.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let tcp = Reserved::tcp(address)?;
        Ok(Self { udp: datagrams::bind(tcp.address().unwrap_or(address))?, tcp })
    }

    fn open(self) -> io::Result<(Datagrams, Listener)> {
        self.tcp.listen()?;
        Ok((Datagrams::open(self.udp)?, self.tcp.open()?))
    }
}

#[derive(Clone, Default)]
pub(crate) struct DnsMetrics {
    queries: Family<[(&'static str, &'static str); 1], Counter>,
    displaced_connections: Counter,
}

impl DnsMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("dns_queries", "DNS messages, by their result", self.queries.clone());
        let help = "DNS connections that were closed because of dns_connections_max";
        registry.register("dns_displaced_connections", help, self.displaced_connections.clone());
    }

    fn count(&self, reply: Option<&Reply>) {
        let result = reply.map_or("dropped", |reply| match reply.code {
            RCODE::NoError if reply.is_truncated => "truncated",
            RCODE::NoError => "noerror",
            RCODE::NameError => "nxdomain",
            RCODE::ServerFailure => "servfail",
            RCODE::Refused => "refused",
            _ => "invalid",
        });
        self.queries.get_or_create(&[("result", result)]).inc();
    }
}

impl ZoneData for Mirror {
    fn state(&self) -> Ref<'_, State> {
        Mirror::state(self)
    }
}

impl Zones for Rc<Consul> {
    fn find(&self, datacenter: Option<&str>) -> Result<Zone, RCODE> {
        let name = datacenter.unwrap_or(&self.config.keyspace);
        // After SERVFAIL a resolver asks another node. After NXDOMAIN it would not.
        if self.node().awaits_restore() {
            return Err(RCODE::ServerFailure);
        }
        let datacenter = self.datacenters.published(name).ok_or(RCODE::NameError)?;
        let mirror = datacenter.last_known().ok_or(RCODE::ServerFailure)?;
        Ok(Zone { name: name.into(), data: mirror })
    }
}

impl Consul {
    /// Answers DNS queries on these ports, until the runtime ends. `seed` determines the order of records.
    pub fn serve_dns(self: &Rc<Self>, ports: Vec<DnsPort>, seed: u64) {
        let limits = &self.config.limits;
        let server = Rc::new(DnsServer {
            consul: Rc::clone(self),
            responder: RefCell::new(Responder::new(
                Rc::clone(self),
                limits,
                self.config.truncates_dns,
                seed,
            )),
            budgets: RefCell::new(Budgets::new(limits, seed)),
            tcp_turn: tokio::sync::Mutex::default(),
        });
        for port in ports {
            match port.open() {
                Ok((udp, tcp)) => {
                    spawn_local(Rc::clone(&server).serve_udp(udp));
                    spawn_local(Rc::clone(&server).serve_tcp(tcp));
                }
                Err(error) => {
                    tracing::error!(%error, "cannot serve an address of --listen-dns: restart this node")
                }
            }
        }
    }
}

struct DnsServer {
    consul: Rc<Consul>,
    responder: RefCell<Responder<Rc<Consul>>>,
    budgets: RefCell<Budgets>,
    /// All connections together get one reply in each turn of the thread, so that many of them cannot delay other tasks.
    tcp_turn: tokio::sync::Mutex<()>,
}

impl DnsServer {
    async fn serve_udp(self: Rc<Self>, mut socket: Datagrams) {
        // The buffer has one extra byte, to detect a query that is too long.
        let mut buffer = [0; PLAIN_BYTES_MAX as usize + 1];
        let mut busy = Duration::ZERO;
        loop {
            let received = socket.receive(&mut buffer).await;
            let now = self.consul.node().now();
            let sent = received.ok().and_then(|query| {
                let reply = self.respond_within_budget(
                    now,
                    &buffer[..query.len],
                    query.source.ip(),
                    query.local(),
                )?;
                socket.reply(&query, &reply.bytes).ok()?;
                Some(reply)
            });
            self.consul.metrics.dns.count(sent.as_ref());
            busy += self.consul.node().now().saturating_sub(now);
            if busy >= TURN {
                busy = Duration::ZERO;
                yield_now().await;
            }
        }
    }

    fn respond_within_budget(
        &self,
        now: Duration,
        query: &[u8],
        source: IpAddr,
        local: IpAddr,
    ) -> Option<Reply> {
        let mut budgets = self.budgets.borrow_mut();
        let bucket = budgets.of(source);
        let transport = match &bucket {
            Some(bucket) if bucket.is_empty(now) => Transport::UdpOverBudget,
            _ => Transport::Udp,
        };
        let reply =
            self.responder.borrow_mut().respond(query, Arrival { now, transport, local })?;
        if let Some(bucket) = bucket {
            bucket.take(now, reply.bytes.len().saturating_sub(query.len()));
        }
        Some(reply)
    }

    /// At the limit, a new connection closes the oldest. If it were refused instead, idle connections could lock out all clients.
    async fn serve_tcp(self: Rc<Self>, listener: Listener) {
        let mut connections = VecDeque::<JoinHandle<()>>::new();
        loop {
            let (accepted, _) = retry::forever(retry::ACCEPT, || listener.accept(), drop).await;
            connections.retain(|task| !task.is_finished());
            let lacks_files = accepted.descriptor() >= node::client_descriptors_max();
            if (lacks_files || connections.len() >= self.consul.config.limits.dns_connections_max)
                && let Some(oldest) = connections.pop_front()
            {
                self.consul.metrics.dns.displaced_connections.inc();
                oldest.abort();
                let _is_closed = oldest.await;
            }
            if let Ok(Socket::Left(stream)) = accepted.open() {
                connections.push_back(spawn_local(Rc::clone(&self).serve_connection(stream)));
            }
        }
    }

    async fn serve_connection(self: Rc<Self>, mut stream: TcpStream) {
        // The kernel would otherwise keep megabytes of replies for a client that reads none.
        let _has_ended = socket2::SockRef::from(&stream).set_send_buffer_size(u16::MAX.into());
        while let Ok(Ok(())) =
            tokio::time::timeout(EXCHANGE_TIME_MAX, self.exchange(&mut stream)).await
        {}
    }

    async fn exchange(&self, stream: &mut TcpStream) -> io::Result<()> {
        let mut query = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut query).await?;
        let local = stream.local_addr()?.ip().to_canonical();

        let turn = self.tcp_turn.lock().await;
        yield_now().await;
        let arrival = Arrival { now: self.consul.node().now(), transport: Transport::Tcp, local };
        let reply = self.responder.borrow_mut().respond(&query, arrival);
        drop(turn);

        self.consul.metrics.dns.count(reply.as_ref());
        let mut bytes = reply.ok_or(io::ErrorKind::InvalidData)?.bytes;
        let len = u16::try_from(bytes.len()).expect("a reply fits its transport");
        bytes.splice(..0, len.to_be_bytes());
        stream.write_all(&bytes).await
    }
}
