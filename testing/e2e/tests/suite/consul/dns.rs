//! DNS for services: the comparison with Consul, publishing, outages, and abuse of the port.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Instant;

use anyhow::{Result, ensure};
use e2e::consul::{Client, Reference, Site, ask_over_udp, free_address, query};
use e2e::server::{http_get, wait_for};
use e2e::shell::TIMEOUT;
use serde_json::{Value, json};
use simple_dns::TYPE::{A, AAAA, SRV};
use simple_dns::{Packet, PacketFlag, RCODE, ResourceRecord};

fn udp_from(source: &str, server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    ask_over_udp(source, server, query, TIMEOUT)
}

fn udp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    udp_from("127.0.0.1", server, query)
}

fn tcp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    exchange(&TcpStream::connect(server)?, query)
}

fn exchange(mut stream: &TcpStream, query: &[u8]) -> Result<Vec<u8>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), query].concat())?;
    let mut len = [0; 2];
    stream.read_exact(&mut len)?;
    let mut reply = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut reply)?;
    Ok(reply)
}

fn wait_for_reply(server: SocketAddr, name: &str, code: RCODE, answers: usize) -> Result<()> {
    let query = query(name, A, None)?;
    wait_for(&format!("{code:?} with {answers} answers for {name}"), TIMEOUT, || {
        let reply = tcp(server, &query).ok()?;
        let reply = Packet::parse(&reply).ok()?;
        (reply.rcode() == code && reply.answers.len() == answers).then_some(())
    })
}

fn register(client: &mut Client, service: &Value, status: &str) -> Result<()> {
    let check = json!({"Name": service["ID"], "ServiceID": service["ID"], "Status": status});
    client.write(
        "catalog/register",
        json!({"Node": "a.B", "Address": "10.0.0.1", "Service": service, "Check": check}),
    )?;
    Ok(())
}

fn register_many(client: &mut Client, count: usize) -> Result<()> {
    for number in 0..count {
        let service = json!({"ID": format!("m{number}"), "Service": "many", "Address": format!("10.3.0.{number}")});
        register(client, &service, "passing")?;
    }
    Ok(())
}

/// The flags and the sorted records of a reply, without the section that has the SOA record.
fn comparable(reply: &[u8]) -> Result<String> {
    let packet = Packet::parse(reply)?;
    let text = |one: &ResourceRecord<'_>| format!("{} {} {:?}", one.name, one.ttl, one.rdata);
    let mut answers: Vec<_> = packet.answers.iter().map(text).collect();
    answers.sort();
    // Consul repeats an address for each of its ports.
    let additional: std::collections::BTreeSet<_> =
        packet.additional_records.iter().map(text).collect();
    Ok(format!("{:?} {} {answers:?} {additional:?}", &reply[..6], packet.opt().is_some()))
}

#[test]
#[ignore = "ci: needs a real Consul"]
fn the_answers_are_those_of_consul() -> Result<()> {
    let site = Site::start(1, &[])?;
    site.run("keyspace update default --publish-dns")?;
    let reference = Reference::start()?;
    for mut client in [site.client(0), reference.client()] {
        for (id, (name, address, port, tag, status)) in (0..).zip([
            ("Web", "10.1.0.1", 1, "V1", "passing"),
            ("Web", "10.1.0.1", 2, "a.b", "warning"),
            ("Web", "10.1.0.2", 1, "failed", "critical"),
            ("Web", "fd00::1", 1, "six", "passing"),
            ("host", "db.example.com", 1, "t", "passing"),
            ("alias", "v1.web.service.consul", 1, "t", "passing"),
            ("bare", "", 1, "t", "passing"),
        ]) {
            let weights = json!({"Passing": 7, "Warning": 3});
            let service = json!({"ID": format!("i{id}"), "Service": name, "Address": address, "Port": port, "Tags": [tag], "Weights": weights});
            register(&mut client, &service, status)?;
        }
        register_many(&mut client, 40)?;
    }
    let ours = site.listeners[0].dns;
    let theirs = reference.listeners.dns;
    wait_for_reply(ours, "many.service", RCODE::NoError, 40)?;

    let names = "wEB.Service web.service.default v1.web.service a.b.web.service six.web.service failed.web.service \
                 tcp.web.service _web._tcp.service _web._udp.service _web._v1.service.default host.service no.service \
                 A.b.node a.b.node.default x.y.z";
    let mut questions: Vec<_> =
        names.split(' ').flat_map(|name| [A, AAAA, SRV].map(|kind| (name, kind))).collect();
    questions.extend(
        ["alias.service", "bare.service", "no.node", "0a010001.addr.default"].map(|name| (name, A)),
    );
    questions.extend([("_web._tcp", SRV), ("_web._v1.default", SRV)]);
    for (name, kind) in questions {
        for send in [udp, tcp] {
            let query = query(name, kind, None)?;
            assert_eq!(
                comparable(&send(ours, &query)?)?,
                comparable(&send(theirs, &query)?)?,
                "{name} {kind:?}"
            );
        }
    }
    for kind in [A, SRV] {
        let all = query("many.service", kind, Some(8192))?;
        assert_eq!(comparable(&udp(ours, &all)?)?, comparable(&udp(theirs, &all)?)?);
    }
    // These replies have a random selection, so only their flags and counts are equal.
    for (kind, edns_bytes) in [(A, None), (SRV, None), (A, Some(600))] {
        let some = query("many.service", kind, edns_bytes)?;
        assert_eq!(udp(ours, &some)?[..12], udp(theirs, &some)?[..12], "{kind:?} {edns_bytes:?}");
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_node_serves_a_keyspace_only_while_it_is_published() -> Result<()> {
    let site = Site::start(3, &[])?;
    let name = "web.service.shop";
    let query = query(name, A, None)?;
    wait_for_reply(site.listeners[0].dns, name, RCODE::NameError, 0)?;
    let missing = udp(site.listeners[0].dns, &query)?;
    site.run("keyspace create shop --replicas=1 --split-at=/consul/s --root-password=secret --check-networks=10.0.0.0/8")?;
    let mut client = site.client(0).with_token("root:secret");
    client.write("agent/service/register?dc=shop", json!({"Name": "web"}))?;
    assert_eq!(udp(site.listeners[0].dns, &query)?, missing);

    let everywhere = |code, answers| {
        site.listeners.iter().try_for_each(|one| wait_for_reply(one.dns, name, code, answers))
    };
    site.run("keyspace update shop --publish-dns")?;
    everywhere(RCODE::NoError, 1)?;
    client.write("agent/service/maintenance/web?dc=shop&enable=true", "")?;
    everywhere(RCODE::NameError, 0)?;
    client.write("agent/service/maintenance/web?dc=shop&enable=false", "")?;
    everywhere(RCODE::NoError, 1)?;
    site.run("keyspace update shop --publish-dns=false")?;
    everywhere(RCODE::NameError, 0)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_last_known_data_is_served_without_a_quorum() -> Result<()> {
    let mut site = Site::start(3, &[])?;
    let last = &mut site.cluster.servers[2];
    last.kill()?;
    last.settings.program.extra.push("--locality=node=m3".to_owned());
    last.restart()?;
    wait_for("the locality", TIMEOUT, || {
        site.run("node list").ok().filter(|list| list.contains("node=m3"))
    })?;
    site.run("keyspace update default --publish-dns; keyspace create far --replicas=1 --constraint=node=m3 --publish-dns")?;
    let dns = site.listeners[0].dns;
    let names = ["web.service.default", "web.service.far"];
    for (datacenter, name) in ["default", "far"].into_iter().zip(names) {
        site.client(0)
            .write(&format!("agent/service/register?dc={datacenter}"), json!({"Name": "web"}))?;
        wait_for_reply(dns, name, RCODE::NoError, 1)?;
    }
    for server in &mut site.cluster.servers[1..] {
        server.kill()?;
    }
    ensure!(site.client(0).write("kv/k", "v").is_err(), "a write without a quorum");
    for name in names {
        assert_eq!(Packet::parse(&udp(dns, &query(name, A, None)?)?)?.answers.len(), 1, "{name}");
    }

    // After a restart the node has no data of `far`. It must not claim that the service is gone.
    site.cluster.servers[0].kill()?;
    for server in &mut site.cluster.servers[..2] {
        server.restart()?;
    }
    let far = query(names[1], A, None)?;
    let first = wait_for("the first reply", TIMEOUT, || tcp(dns, &far).ok())?;
    assert_eq!(Packet::parse(&first)?.rcode(), RCODE::ServerFailure);
    site.cluster.servers[2].restart()?;
    names.into_iter().try_for_each(|name| wait_for_reply(dns, name, RCODE::NoError, 1))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn floods_are_not_amplified_and_lock_out_no_other_client() -> Result<()> {
    let site = Site::start(
        1,
        &["--limit=consul.dns_private_bytes_per_s=100,consul.dns_connections_max=4"],
    )?;
    site.run("keyspace update default --publish-dns")?;
    register_many(&mut site.client(0), 10)?;
    let dns = site.listeners[0].dns;
    wait_for_reply(dns, "many.service", RCODE::NoError, 10)?;
    let query = query("many.service", SRV, Some(4096))?;
    let whole = udp(dns, &query)?.len();

    let start = Instant::now();
    let mut excess = 0;
    for host in 1..=200 {
        let reply = udp_from(&format!("127.0.1.{host}"), dns, &query)?;
        ensure!(reply.len() == whole || Packet::parse(&reply)?.has_flags(PacketFlag::TRUNCATION));
        excess += reply.len() - query.len();
    }
    let allowed = whole + 100 * (2 + usize::try_from(start.elapsed().as_secs())?);
    ensure!((1..=allowed).contains(&excess), "an excess of {excess} bytes");
    assert_eq!(udp(dns, &query)?.len(), whole);
    let metrics = http_get(site.cluster.servers[0].settings.client_port, "/metrics", TIMEOUT)?;
    let truncated =
        metrics.lines().find(|line| line.contains(r#"dns_queries_total{result="truncated"}"#));
    ensure!(truncated.is_some_and(|line| !line.ends_with(" 0")), "{truncated:?}");

    let idle = (0..8).map(|_| TcpStream::connect(dns)).collect::<Result<Vec<_>, _>>()?;
    let newest = TcpStream::connect(dns)?;
    for _ in 0..2 {
        assert_eq!(exchange(&newest, &query)?.len(), whole);
    }
    ensure!(exchange(&idle[0], &query).is_err(), "the oldest connection is still open");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_wildcard_port_must_be_free_and_replies_from_the_address_of_the_query() -> Result<()> {
    let port = free_address()?.port();
    let program = e2e::tools::quorate()?.with(&[&format!("--listen-dns=0.0.0.0:{port}")]);
    let occupied = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    let mut cluster = e2e::cluster::Cluster::spawn(&program, 1)?;
    let server = &mut cluster.servers[0];
    ensure!(!server.wait_exit(TIMEOUT)?.success());
    ensure!(server.log_end().contains("--listen-dns"), "{}", server.log_end());
    drop(occupied);
    server.restart()?;
    server.wait_ready()?;
    for send in [udp, tcp] {
        let reply = send(([127, 0, 0, 9], port).into(), &query("ns", A, None)?)?;
        ensure!(reply.ends_with(&[127, 0, 0, 9]), "{reply:?}");
    }
    Ok(())
}
