//! The addresses that the clients of a keyspace find in the list of members.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::follow::{KEYSPACE, Side, eventually, fails};
use e2e::shell::{etcdctl, json, output, run};
use e2e::tools::quorate;

/// The client URLs of all members, in their alphabetical order, as a node lists them for a request with this header.
fn listed(endpoint: &str, header: &str) -> Result<Vec<String>> {
    let url = format!("{endpoint}/v3/cluster/member/list");
    let arguments = ["-s", "-H", header, "-d", r#"{"linearizable": true}"#, &url];
    let list = json(output(Command::new("curl").args(arguments)))?;
    let members = list["members"].as_array().with_context(|| list.to_string())?;
    let urls = members.iter().filter_map(|member| member["clientURLs"].as_array()).flatten();
    let mut urls = Vec::from_iter(urls.filter_map(|url| url.as_str().map(str::to_owned)));
    urls.sort();
    Ok(urls)
}

fn urls(endpoints: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut urls = Vec::from_iter(endpoints.into_iter().map(|one| format!("http://{one}")));
    urls.sort();
    urls
}

#[test]
#[ignore = "ci: needs etcdctl and curl"]
fn each_member_has_its_own_address_for_a_keyspace() -> Result<()> {
    let program = quorate()?.with(&["--keyspace-domain=etcd.example"]);
    let mut side = Side::of_release(&program, 3, None)?;
    // Two of the nodes forward the calls.
    side.administer(&format!("keyspace create {KEYSPACE} --replicas=1{}", side.port_option()))?;
    side.administer("keyspace create named --replicas=1")?;
    let main = Vec::from_iter(side.cluster.servers.iter().map(|node| node.settings.endpoint()));
    let with_name = |endpoint: &String| {
        format!("named.etcd.example:{}", endpoint.rsplit(':').next().unwrap_or_default())
    };
    for (own, main_endpoint) in side.endpoints.iter().zip(&main) {
        // Some versions of etcd's client send their host without its port.
        ensure!(listed(own, "Host: localhost")? == urls(side.endpoints.clone()));
        ensure!(listed(main_endpoint, "Host: prod.etcd.example")? == urls(side.endpoints.clone()));
        ensure!(listed(main_endpoint, "quorate-keyspace: prod")? == urls(main.clone()));
        ensure!(
            listed(main_endpoint, "Host: named.etcd.example")? == urls(main.iter().map(with_name))
        );
    }

    let update = format!("keyspace update {KEYSPACE} --advertise-client-urls=");
    fails(side.administer(&format!("{update}balancer:2379")), "is no URL")?;
    side.administer(&format!("{update}https://balancer.example"))?;
    ensure!(listed(&side.endpoints[0], "a: b")? == ["https://balancer.example:443"; 3]);
    side.administer(&update)?;

    side.administer(&format!("keyspace update {KEYSPACE} --replicas=3"))?;
    e2e::shell::converged(&side.urls(), |_| true)?;
    let first = side.endpoints[0].clone();
    let health = "endpoint health --cluster";
    let healthy = eventually("three healthy nodes", || etcdctl(&first, health))?;
    ensure!(side.endpoints.iter().all(|one| healthy.contains(one)), "{healthy}");
    side.cluster.servers[2].terminate()?;
    eventually("the others", || run(&first, "put k v"))?;
    let down = format!("{} is unhealthy", side.endpoints[2]);
    fails(run(&first, &format!("{health} --command-timeout=2s")), &down)
}
