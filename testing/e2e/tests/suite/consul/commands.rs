//! `quorate service`, alone and together with the HTTP API.

use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::consul::Site;
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, check, json, refused, run};
use e2e::tools::quorate;
use serde_json::json;

/// Waits until a command prints a text. Any white space counts as one space.
fn prints(command: impl Fn() -> Result<String>, text: &str) -> Result<()> {
    let has_text = |all: &String| Vec::from_iter(all.split_whitespace()).join(" ").contains(text);
    let found = wait_for(text, TIMEOUT, || command().ok().filter(has_text));
    found.map(drop).with_context(|| format!("{:?}", command()))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn instances_are_registered_replaced_and_removed_in_a_split_keyspace() {
    check((|| {
        let site = Site::start(1, &[])?;
        site.run("keyspace create shop --split-at=/consul/o,/consul/services/web/b")?;
        let service = |line: &str| site.run(&format!("--keyspace=shop service {line}"));
        let register = "register web --address=::1 --port=80 --node=box";
        service(&format!("{register} --tag=a --meta=k=v=w --http=/up --tcp --grpc=/Cart"))?;
        service("register Web --address=10.0.0.2 --port=80 --tag=b")?;
        prints(|| service("list"), "UNCHECKED TAGS Web 1 0 1 1 a,b")?;
        for target in ["http://[::1]:80/up", "[::1]:80", "[::1]:80/Cart"] {
            prints(|| service("show web -w json"), &format!(r#""target":"{target}""#))?;
        }
        let served = site.client(0).read("catalog/node/box?dc=shop")?;
        ensure!(served["Node"]["Address"] == "::1", "{served}");
        ensure!(served["Services"]["web-80"]["Meta"] == json!({ "k": "v=w" }), "{served}");

        let replaced = json(service(&format!("{register} --meta=new=1 -w json")))?;
        let expected = json!({
            "service": "web", "node": "box", "id": "web-80", "address": "::1", "port": 80,
            "status": "passing", "tags": [], "meta": { "new": "1" }, "checks": [],
        });
        ensure!(replaced["instances"] == json!([expected]), "{replaced}");
        for (line, reason) in [
            ("register db --address=10.0.0.2 --id=Web-80", "the service web has an instance"),
            ("register db --address=10.0.0.2:80", "the port belongs in --port"),
            ("register db --address=10.0.0.2 --tcp", "--tcp needs --port"),
            ("register db --address=10.0.0.2 --http=up", "must begin with /"),
            ("deregister web", "2 instances match"),
            ("deregister web --node=box --id=Web-80", "no instance matches"),
        ] {
            refused(service(line), reason)?;
        }
        service("register web --address=::1 --port=8 --node=box")?;
        ensure!(service("deregister web --id=web-8")? == "Deregistered web-8 on box");
        ensure!(service("deregister web --all")?.lines().count() == 2);
        refused(service("show web"), "has no service web")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_user_of_one_service_manages_it_and_sees_its_checks_run() {
    check((|| {
        let mut site = Site::start(1, &[])?;
        site.run("keyspace update default --check-networks=127.0.0.1")?;
        site.enable_users()?;
        let user =
            site.add_user("ann", &["read /consul/nodes/", "readwrite /consul/services/web/"])?;
        let service =
            |line: &str| run(&site.cluster.endpoints(), &format!("--user={user} service {line}"));
        let listener = TcpListener::bind(("127.0.0.1", e2e::ports::free()?))?;
        let port = listener.local_addr()?.port();
        let register =
            format!("register web --address=127.0.0.1 --port={port} --tcp --interval=1s --ttl=1h");
        for status in ["warning", "passing"] {
            service(&format!("{register} --status={status}"))?;
            prints(|| service("show web"), &format!("{status} tcp,ttl"))?;
        }
        ensure!(!site.run("service list")?.contains("Warning:"));
        drop(listener);
        prints(|| service("show web"), "refused")?;
        let outside = || service("register web --address=10.0.0.1 --port=1 --tcp");
        prints(outside, "quorate keyspace update")?;

        refused(service("list"), "`quorate service show NAME` needs only")?;
        refused(service("register db --address=10.0.0.1"), "/consul/services/db/")?;
        refused(service("register web --address=box"), "pass --node with an IP address")?;
        service("deregister web --all")?;
        ensure!(site.run("get /consul/services/ --prefix")?.is_empty());
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn without_listeners_a_ttl_expires_and_the_commands_say_why_no_check_runs() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let quorate = |line: &str| run(&cluster.endpoints(), line);
        quorate("service register job --address=10.0.0.1 --ttl=1s --status=passing")?;
        prints(|| quorate("service show job"), "check service:job is critical TTL expired")?;
        ensure!(quorate("get /consul/services/job/10.0.0.1/job")?.contains("passing"));

        let register = || quorate("service register db --address=10.0.0.1 --port=1 --tcp");
        prints(register, "`quorate keyspace update default --check-networks CIDR`")?;
        quorate("keyspace update default --check-networks=10.0.0.0/8")?;
        prints(|| quorate("service show db"), "no result yet. Warning: no node runs")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn no_record_controls_the_terminal() {
    check((|| {
        let site = Site::start(1, &[])?;
        let text = "\u{1b}[2J\u{9b}\u{202e}\r";
        let registration = json!({
            "Node": text, "Address": text,
            "Service": { "Service": "web", "ID": text, "Tags": [text] },
            "Check": { "Name": text, "Output": text },
        });
        site.client(0).write("catalog/register", registration)?;
        site.run(&format!("put /consul/services/web/{text} broken"))?;
        for line in ["list", "show web", "deregister web"] {
            let printed = site.run(&format!("service {line}"))?;
            ensure!(printed.contains("invalid records are left out (1)"), "{printed}");
            ensure!(printed.chars().all(|one| matches!(one, ' '..='~' | '\n')), "{printed:?}");
        }
        Ok(())
    })());
}
