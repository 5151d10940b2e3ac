//! The members of a new cluster find each other without `--initial-cluster`.

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::{Server, Settings};
use e2e::tools::{Program, oracle, subject};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::method;
use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, ResourceRecord};

/// The settings of members that know nothing about each other.
fn new_members<const N: usize>(
    near: &Cluster,
    program: &Program,
    names: [&str; N],
) -> Vec<Settings> {
    let settings = names.map(|name| near.joining(name).expect("ports"));
    let settings = settings.into_iter().map(|settings| Settings {
        program: program.clone(),
        initial_cluster: String::new(),
        existing: false,
        ..settings
    });
    settings.collect()
}

/// Starts the members, and checks that they form one cluster.
fn form_a_cluster(settings: Vec<Settings>) -> Result<()> {
    let mut members = settings.into_iter().map(Server::start).collect::<Result<Vec<_>>>()?;
    for member in &mut members {
        member.wait_ready()?;
    }
    for member in &members {
        let endpoint = member.settings.endpoint();
        let list: pb::MemberListResponse = block_on(async {
            let request = pb::MemberListRequest::default();
            let list = Client::new(&endpoint)?.call(method::cluster::LIST, &request).await;
            list.map_err(|error| anyhow::anyhow!("{error:?}"))
        })?;
        let mut names: Vec<&str> = list.members.iter().map(|member| &*member.name).collect();
        names.sort_unstable();
        ensure!(names == ["a", "b"], "{names:?}\n{}", member.log_end());
    }
    Ok(())
}

/// Calls a server, which must not reject the request.
fn call<Q: Message, R: Message + Default>(endpoint: &str, path: &'static str, request: &Q) -> R {
    let answer = block_on(async {
        let answer = Client::new(endpoint)?.call(path, request).await;
        answer.map_err(|error| anyhow::anyhow!("{path}: {error:?}"))
    });
    answer.expect("a response")
}

/// Stores the number of members that will register with the discovery token `new`.
fn put_size(endpoint: &str) {
    let size = pb::PutRequest {
        key: "/_etcd/registry/new/_config/size".into(),
        value: "2".into(),
        ..Default::default()
    };
    let _: pb::PutResponse = call(endpoint, method::kv::PUT, &size);
}

#[test]
#[ignore = "night: needs the server's binary and etcd 3.7"]
fn members_register_with_a_password() {
    let registry = Cluster::start(&oracle().expect("etcd"), 1).expect("a member");
    let endpoint = registry.servers[0].settings.endpoint();
    put_size(&endpoint);
    let (name, password) = ("root".to_owned(), "secret".to_owned());
    let user = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    let _: pb::AuthUserAddResponse = call(&endpoint, method::auth::USER_ADD, &user);
    let role = pb::AuthRoleAddRequest { name: name.clone() };
    let _: pb::AuthRoleAddResponse = call(&endpoint, method::auth::ROLE_ADD, &role);
    let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
    let _: pb::AuthUserGrantRoleResponse = call(&endpoint, method::auth::USER_GRANT_ROLE, &grant);
    let _: pb::AuthEnableResponse =
        call(&endpoint, method::auth::ENABLE, &pb::AuthEnableRequest {});
    let program = subject().expect("the server under test");
    let program = program.with(&["--discovery-token", "new", "--discovery-endpoints", &endpoint]);
    let known = program.clone().with(&["--discovery-user", "root:secret"]);
    form_a_cluster(new_members(&registry, &known, ["a", "b"])).expect("a cluster");
}

#[test]
#[ignore = "night: needs the server's binary"]
fn members_register_in_another_cluster() {
    let mut program = subject().expect("the server under test");
    let registry = Cluster::start(&program, 1).expect("a member");
    let endpoint = registry.servers[0].settings.endpoint();
    put_size(&endpoint);
    program.extra.extend(["--discovery-token", "new", "--discovery-endpoints"].map(str::to_owned));
    program.extra.push(endpoint);
    form_a_cluster(new_members(&registry, &program, ["a", "b"])).expect("a cluster");
    // A third member comes too late.
    let late = new_members(&registry, &program, ["c"]).remove(0);
    let mut late = Server::start(late).expect("the process starts");
    let status = late.wait_exit(std::time::Duration::from_secs(30)).expect("it ends");
    assert!(!status.success(), "{}", late.log_end());
}

/// A name server for the domain `example.com`. It has a loopback address of its own, because name servers always use
/// port 53.
const NAME_SERVER: &str = "127.53.0.1";

/// Answers each request for `_etcd-server._tcp.example.com` with these ports of localhost.
fn serve_names(socket: &UdpSocket, ports: &[u16]) {
    let mut buffer = [0; 512];
    while let Ok((len, client)) = socket.recv_from(&mut buffer) {
        let Ok(request) = Packet::parse(&buffer[..len]) else { continue };
        let mut response = request.clone().into_reply();
        let name = request.questions[0].qname.clone();
        if name.to_string().starts_with("_etcd-server._tcp.example.com") {
            for port in ports {
                let target = Name::new_unchecked("localhost");
                let data = RData::SRV(SRV { priority: 0, weight: 0, port: *port, target });
                response.answers.push(ResourceRecord::new(name.clone(), CLASS::IN, 60, data));
            }
        }
        let response = response.build_bytes_vec().expect("a message");
        let _the_client_may_be_gone = socket.send_to(&response, client);
    }
}

/// A program that runs the server with another `/etc/resolv.conf`.
fn with_name_server(program: &Program, dir: &Path) -> Result<Program> {
    let (config, script) = (dir.join("resolv.conf"), dir.join("server"));
    std::fs::write(&config, format!("nameserver {NAME_SERVER}\n"))?;
    let text = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind {} /etc/resolv.conf && exec {} \"$@\"' sh \"$@\"\n",
        config.display(),
        program.path.display()
    );
    std::fs::write(&script, text)?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
    Ok(Program { path: script, ..program.clone() })
}

#[test]
#[ignore = "night: needs the server's binary and root"]
fn a_domain_lists_the_members() {
    let program = subject().expect("the server under test");
    let near = Cluster::start(&program, 1).expect("a member");
    let dir = tempfile::tempdir().expect("a directory");
    let mut program = with_name_server(&program, dir.path()).expect("a script");
    program.extra.extend(["--discovery-srv", "example.com"].map(str::to_owned));
    let members = new_members(&near, &program, ["a", "b"]);
    let ports: Vec<u16> = members.iter().map(|member| member.peer_port).collect();
    let socket = UdpSocket::bind((NAME_SERVER, 53)).expect("needs root");
    std::thread::spawn(move || serve_names(&socket, &ports));
    form_a_cluster(members).expect("a cluster");
}
