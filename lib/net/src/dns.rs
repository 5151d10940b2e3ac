//! Finds the servers of a service in DNS (SRV records, RFC 2782).
//!
//! The operating system has no portable function for these records. So this module asks the name servers that
//! `/etc/resolv.conf` lists. It blocks the thread until it has the response.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher as _;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};

/// The port of name servers.
const DNS_PORT: u16 = 53;
/// The maximum length of a response over UDP, in bytes. Name servers send longer ones over TCP.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// A server of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    /// Clients should use the servers with the lowest number.
    pub priority: u16,
    /// The host name, without a dot at its end.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// The name servers, and how to ask them.
#[derive(Clone, Debug)]
pub struct Resolver {
    /// The name servers. The first one is asked first.
    pub name_servers: Vec<SocketAddr>,
    /// How long to wait for a response.
    pub timeout: Duration,
    /// How often to ask each name server.
    pub attempts: u32,
}

impl Resolver {
    /// Reads `/etc/resolv.conf`.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid.
    pub fn of_system() -> io::Result<Self> {
        let file = resolv_conf::Config::parse(std::fs::read("/etc/resolv.conf")?)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let name_servers = file.get_nameservers_or_local();
        Ok(Self {
            name_servers: name_servers
                .iter()
                .map(|address| SocketAddr::new(IpAddr::from(address), DNS_PORT))
                .collect(),
            timeout: Duration::from_secs(file.timeout.into()),
            attempts: file.attempts,
        })
    }

    /// Returns the servers of a service such as `_etcd-server._tcp.example.com`, ordered by their priority. The list is
    /// empty if the name does not exist.
    ///
    /// # Errors
    /// If no name server gives a valid response in time.
    pub fn servers(&self, service: &str) -> io::Result<Vec<Server>> {
        let mut result = Err(io::Error::new(io::ErrorKind::NotFound, "there is no name server"));
        for _attempt in 0..self.attempts.max(1) {
            for name_server in &self.name_servers {
                result = self.ask(*name_server, service);
                if result.is_ok() {
                    return result;
                }
            }
        }
        result
    }

    fn ask(&self, name_server: SocketAddr, service: &str) -> io::Result<Vec<Server>> {
        // An attacker who cannot read the request must not guess its number.
        let bytes = RandomState::new().hash_one(service).to_le_bytes();
        let id = u16::from_le_bytes([bytes[0], bytes[1]]);
        let request = request(id, service).map_err(io::Error::other)?;
        let local: IpAddr = match name_server {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((local, 0))?;
        socket.connect(name_server)?;
        socket.set_read_timeout(Some(self.timeout))?;
        socket.send(&request)?;
        let mut response = vec![0; DATAGRAM_BYTES_MAX];
        let len = socket.recv(&mut response)?;
        match read(id, &response[..len])? {
            Some(servers) => Ok(servers),
            None => read(id, &self.ask_over_tcp(name_server, &request)?)?
                .ok_or_else(|| bad("the response is incomplete")),
        }
    }

    fn ask_over_tcp(&self, name_server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect_timeout(&name_server, self.timeout)?;
        stream.set_read_timeout(Some(self.timeout))?;
        let len = u16::try_from(request.len()).map_err(io::Error::other)?;
        stream.write_all(&[&len.to_be_bytes(), request].concat())?;
        let mut len = [0; 2];
        stream.read_exact(&mut len)?;
        let mut response = vec![0; u16::from_be_bytes(len).into()];
        stream.read_exact(&mut response)?;
        Ok(response)
    }
}

fn request(id: u16, service: &str) -> simple_dns::Result<Vec<u8>> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let (kind, class) = (QTYPE::TYPE(TYPE::SRV), QCLASS::CLASS(CLASS::IN));
    packet.questions.push(Question::new(Name::new(service)?, kind, class, false));
    packet.build_bytes_vec()
}

/// Reads a response. Returns `None` if it is too long for UDP.
fn read(id: u16, response: &[u8]) -> io::Result<Option<Vec<Server>>> {
    let packet = Packet::parse(response).map_err(|error| bad(error.to_string()))?;
    if packet.id() != id {
        return Err(bad("the response belongs to another request"));
    }
    match packet.rcode() {
        RCODE::NoError | RCODE::NameError => {}
        code => return Err(bad(format!("the name server responds with {code:?}"))),
    }
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return Ok(None);
    }
    let mut servers = Vec::new();
    for record in &packet.answers {
        if let RData::SRV(server) = &record.rdata {
            let host = server.target.to_string().trim_end_matches('.').to_owned();
            servers.push(Server { priority: server.priority, host, port: server.port });
        }
    }
    servers.sort();
    Ok(Some(servers))
}

fn bad(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;

    use super::*;

    /// Responds to a request with these servers.
    fn response(request: &[u8], servers: &[(u16, &str, u16)], flags: PacketFlag) -> Vec<u8> {
        let request = Packet::parse(request).unwrap();
        let mut packet = Packet::new_reply(request.id());
        packet.set_flags(flags);
        let name = request.questions[0].qname.clone();
        assert_eq!(name.to_string(), "_etcd-server._tcp.example.com");
        for (priority, host, port) in servers {
            let target = Name::new(host).unwrap();
            let data = SRV { priority: *priority, weight: 0, port: *port, target };
            let record = ResourceRecord::new(name.clone(), CLASS::IN, 60, RData::SRV(data));
            packet.answers.push(record);
        }
        packet.build_bytes_vec().unwrap()
    }

    /// A port that is free for one protocol can be in use for the other, so this tries several.
    fn sockets_on_one_port() -> (TcpListener, UdpSocket) {
        let attempt = |_| {
            let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
            let udp = UdpSocket::bind(tcp.local_addr().unwrap()).ok()?;
            Some((tcp, udp))
        };
        (0..100).find_map(attempt).expect("no port is free for both TCP and UDP")
    }

    #[test]
    fn a_long_response_is_requested_again_over_tcp() {
        let (tcp, udp) = sockets_on_one_port();
        let name_server = udp.local_addr().unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let resolver = Resolver {
            name_servers: vec![silent.local_addr().unwrap(), name_server],
            timeout: Duration::from_millis(500),
            attempts: 20,
        };
        let asked = std::thread::spawn(move || resolver.servers("_etcd-server._tcp.example.com"));
        let mut buffer = [0; 512];
        let (len, client) = udp.recv_from(&mut buffer).unwrap();
        let short = response(&buffer[..len], &[], PacketFlag::TRUNCATION);
        udp.send_to(&short, client).unwrap();
        let (mut stream, _) = tcp.accept().unwrap();
        let mut request = vec![0; len + 2];
        stream.read_exact(&mut request).unwrap();
        let all = [(20, "b.example.com", 2380), (10, "a.example.com", 2380)];
        let long = response(&request[2..], &all, PacketFlag::empty());
        let len = u16::try_from(long.len()).unwrap().to_be_bytes();
        stream.write_all(&[&len, &long[..]].concat()).unwrap();
        let server = |priority, host: &str| Server { priority, host: host.to_owned(), port: 2380 };
        let expected = [server(10, "a.example.com"), server(20, "b.example.com")];
        assert_eq!(asked.join().unwrap().unwrap(), expected);
    }

    #[test]
    fn only_a_valid_response_to_the_own_request_counts() {
        let request = request(7, "_etcd-server._tcp.example.com").unwrap();
        let response = response(&request, &[(0, "a.", 1)], PacketFlag::empty());
        assert_eq!(read(7, &response).unwrap().unwrap()[0].host, "a");
        assert!(read(8, &response).is_err());
        assert!(read(7, &response[..response.len() - 1]).is_err());
        assert!(read(7, b"").is_err());
    }
}
