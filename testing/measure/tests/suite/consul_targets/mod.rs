//! Prints the speed and the CPU time of blocking queries, writes and DNS, for three nodes and for three servers of Consul.
//!
//! `QUORATE_INSTANCES` and `QUORATE_WAITERS` set the scale. HTTP clients are spread over all servers, and DNS asks one. Blocking queries
//! are stale, like those of Prometheus, which saves Consul the forwarding to its leader. The figures depend on the machine, so the test
//! fails only if a call fails.

mod connection;
mod servers;

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::consul::Client;
use e2e::follow::variable;
use e2e::shell::TIMEOUT;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use simple_dns::{TYPE, header_buffer};

use self::connection::Connection;
use self::servers::Servers;

const INSTANCES_PER_SERVICE: usize = 20;
const INSTANCES_PER_NODE: usize = 10;
/// The writes or DNS queries in flight.
const CONCURRENCY: usize = 64;
const LOAD_TIME: Duration = Duration::from_secs(5);

struct Measurement<'a> {
    servers: &'a Servers,
    services: usize,
    figures: Vec<(String, f64)>,
}

impl Measurement<'_> {
    fn connect(&self, count: usize) -> Result<Vec<Connection>> {
        self.servers
            .listeners
            .iter()
            .cycle()
            .take(count)
            .map(|one| Connection::open(one.http))
            .collect()
    }

    /// Consecutive instances belong to different services.
    fn registration(&self, instance: usize, output: &str) -> String {
        let node = instance / INSTANCES_PER_NODE;
        let id = format!("i{instance}");
        let body = json!({
            "Node": format!("n{node}"),
            "Address": format!("10.0.{}.{}", node / 256, node % 256),
            "Service": {"ID": id, "Service": format!("s{}", instance % self.services), "Port": 8000 + instance % INSTANCES_PER_NODE},
            "Check": {"Name": id, "ServiceID": id, "Status": "passing", "Output": output},
        });
        body.to_string()
    }

    /// Records the rate of a load that returns the number of its operations.
    fn rate(&mut self, what: &str, load: impl FnOnce(&Self) -> Result<usize>) -> Result<()> {
        let cpu_before = self.servers.cpu_when_idle()?;
        let start = Instant::now();
        let count = load(self)? as f64;
        self.figures.push((format!("{what} per second"), count / start.elapsed().as_secs_f64()));
        let cpu = self.servers.cpu()? - cpu_before;
        self.figures.push((format!("{what}: CPU µs for each"), cpu.as_secs_f64() * 1e6 / count));
        Ok(())
    }

    /// Sends puts with these paths and bodies.
    fn put_all(&self, requests: impl Iterator<Item = (String, String)>) -> Result<usize> {
        let mut connections = self.connect(CONCURRENCY)?;
        let mut sent = 0;
        for (path, body) in requests {
            let connection = &mut connections[sent % CONCURRENCY];
            if sent >= CONCURRENCY {
                connection.receive()?;
            }
            connection.send("PUT", &path, &body)?;
            sent += 1;
        }
        connections.iter_mut().take(sent).try_for_each(Connection::receive)?;
        Ok(sent)
    }

    fn register(&self) -> Result<usize> {
        let instances = 0..self.services * INSTANCES_PER_SERVICE;
        self.put_all(
            instances
                .map(|instance| ("catalog/register".to_owned(), self.registration(instance, ""))),
        )
    }

    /// Each value is new, because neither server stores an equal one.
    fn write_keys(&self) -> Result<usize> {
        let start = Instant::now();
        let padding = "v".repeat(92);
        let numbers = (0..).take_while(|_| start.elapsed() < LOAD_TIME);
        self.put_all(
            numbers.map(|number| {
                (format!("kv/k{}", number % 10_000), format!("{number:08}{padding}"))
            }),
        )
    }

    fn resolve(&self, kind: TYPE) -> Result<usize> {
        let query = |service| e2e::consul::query(&format!("s{service}.service"), kind, None);
        let queries = (0..self.services).map(query).collect::<Result<Vec<_>>>()?;
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect(self.servers.listeners[0].dns)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let start = Instant::now();
        let mut reply = [0; 512];
        let mut sent = 0;
        while start.elapsed() < LOAD_TIME {
            if sent >= CONCURRENCY {
                socket.recv(&mut reply)?;
                ensure!(header_buffer::answers(&reply)? == 3, "{reply:?}");
            }
            socket.send(&queries[sent % queries.len()])?;
            sent += 1;
        }
        Ok(sent.saturating_sub(CONCURRENCY))
    }

    /// Divides the waiters among some services, and changes one service at a time. The time runs from the start of the write to the
    /// end of the last answer. The CPU time includes the next query of each waiter.
    fn wake(&mut self, waiters: usize, services: usize, changes: usize) -> Result<()> {
        let block = |connection: &mut Connection, service| {
            connection.send(
                "GET",
                &format!("health/service/s{service}?stale&index={}", connection.index),
                "",
            )
        };
        let mut clients: Vec<_> =
            self.servers.listeners.iter().map(|one| Client::new(one.http)).collect();
        let mut groups = Vec::new();
        for service in 0..services {
            let mut index = 0;
            for client in &mut clients {
                index = index
                    .max(client.get(&format!("health/service/s{service}"))?.index.unwrap_or(0));
            }
            let mut group = Vec::new();
            for listeners in self.servers.listeners.iter().cycle().take(waiters / services) {
                let mut connection = Connection::open(listeners.http)?;
                connection.index = index;
                block(&mut connection, service)?;
                group.push(connection);
            }
            groups.push(group);
        }

        let cpu_before = self.servers.cpu_when_idle()?;
        let mut times = Vec::new();
        for change in 0..changes {
            let service = change % services;
            if service == 0 && change > 0 {
                self.servers.cpu_when_idle()?;
            }
            let group = &mut groups[service];
            for connection in group.iter() {
                ensure!(!connection.has_answer()?, "a query has returned before its change");
            }
            let start = Instant::now();
            clients[0].write(
                "catalog/register",
                self.registration(service, &format!("{services} {change}")),
            )?;
            group.iter_mut().try_for_each(Connection::receive)?;
            times.push(start.elapsed());
            group.iter_mut().try_for_each(|connection| block(connection, service))?;
        }
        let cpu = (self.servers.cpu_when_idle()? - cpu_before) / u32::try_from(changes)?;
        times.sort();
        for (name, time) in
            [("median", times[changes / 2]), ("longest", times[changes - 1]), ("CPU", cpu)]
        {
            let what =
                format!("a change for {} of {waiters} waiters: {name} ms", waiters / services);
            self.figures.push((what, time.as_secs_f64() * 1e3));
        }
        Ok(())
    }
}

fn measure(servers: &Servers) -> Result<Vec<(String, f64)>> {
    let services = usize::try_from(variable("QUORATE_INSTANCES", 5000)?)? / INSTANCES_PER_SERVICE;
    let waiters = usize::try_from(variable("QUORATE_WAITERS", 10_000)?)?;
    let figures =
        vec![("idle: CPU ms per second".to_owned(), servers.idle_cpu.as_secs_f64() * 1e3)];
    let mut measurement = Measurement { servers, services, figures };
    measurement.rate("registrations", Measurement::register)?;
    measurement.rate("DNS answers (A)", |measurement| measurement.resolve(TYPE::A))?;
    measurement.rate("DNS answers (SRV)", |measurement| measurement.resolve(TYPE::SRV))?;
    measurement.rate("key writes", Measurement::write_keys)?;
    // Consul may keep the queries of closed connections until their service changes. So the service with all waiters comes last.
    measurement.wake(waiters, services, services.min(100))?;
    measurement.wake(waiters, 1, 3)?;
    Ok(measurement.figures)
}

#[test]
#[ignore = "night, alone: measures time"]
fn blocking_queries_writes_and_dns_beside_consul() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let ours = Servers::with_quorate(measure)?;
    let theirs = Servers::with_consul(measure)?;
    println!("| | Quorate | Consul | ratio |\n|---|---|---|---|");
    for ((what, ours), (_, theirs)) in ours.iter().zip(theirs) {
        println!("| {what} | {ours:.1} | {theirs:.1} | {:.2} |", ours / theirs);
    }
    Ok(())
}
