//! Quorate answers the calls of Consul's API as a real Consul does.
//!
//! `QUORATE_SEED` sets the first seed, and `QUORATE_ROUNDS` the number of sequences.

use std::ops::Range;

use anyhow::{Result, ensure};
use e2e::consul::compare::{Comparison, Side};
use e2e::consul::{Reference, Site};
use e2e::shell::{check, refused};

/// These divide the keys, the instances of one service, and the sessions from their locks.
const BOUNDARIES: [&str; 5] =
    ["kv/ab", "nodes/", "services/web/", "services/web/n1", "sessions/locks/"];

fn seeds(first: u64, count: u64) -> Range<u64> {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = variable("QUORATE_SEED").unwrap_or(first);
    first..first + variable("QUORATE_ROUNDS").unwrap_or(count)
}

fn start(nodes: usize) -> Result<Site> {
    let site = Site::start(nodes, &[])?;
    site.run("keyspace update default --check-networks=127.0.0.0/8")?;
    Ok(site)
}

fn compare(subject: Side<'_>, seeds: Range<u64>) -> Result<()> {
    let consul = Reference::start()?;
    let mut comparison = Comparison::new(Side::new(1, |_| consul.client()), subject);
    comparison.random_calls(seeds)?;
    let coverage = &comparison.coverage;
    println!("{coverage:?}");
    ensure!(coverage.woken > 0, "no blocking query was checked");
    Ok(())
}

fn one_range(seeds: Range<u64>) -> Result<()> {
    let site = start(3)?;
    compare(Side::new(3, |node| site.client(node)), seeds)
}

fn split_with_user(seeds: Range<u64>) -> Result<()> {
    let mut site = start(3)?;
    for key in BOUNDARIES {
        site.run(&format!("range split --yes /consul/{key}"))?;
    }
    site.enable_users()?;
    let token = site.add_user("ann", &["readwrite /consul/"])?;
    compare(Side::new(3, |node| site.client(node).with_token(&token)), seeds)
}

#[test]
#[ignore = "ci: needs a real Consul"]
fn invalid_and_unusual_calls() {
    let consul = Reference::start().unwrap();
    let site = start(1).unwrap();
    let subject = Side::new(1, |node| site.client(node));
    check(Comparison::new(Side::new(1, |_| consul.client()), subject).odd_calls());
}

#[test]
#[ignore = "ci: needs a real Consul"]
fn random_calls_in_one_range() {
    check(one_range(seeds(0, 18)));
}

#[test]
#[ignore = "ci: needs a real Consul"]
fn random_calls_of_a_user_in_a_split_keyspace() {
    check(split_with_user(seeds(18, 12)));
}

#[test]
#[ignore = "night: needs a real Consul"]
fn many_calls_in_one_range() {
    check(one_range(seeds(1000, 400)));
}

#[test]
#[ignore = "night: needs a real Consul"]
fn many_calls_of_a_user_in_a_split_keyspace() {
    check(split_with_user(seeds(2000, 200)));
}

/// Two servers that share no data pose as the nodes of one cluster.
#[test]
#[ignore = "night: needs a real Consul"]
fn the_comparison_notices_nodes_that_miss_writes() {
    let servers = [Reference::start().unwrap(), Reference::start().unwrap()];
    let outcome = compare(Side::new(2, |node| servers[node].client()), 0..1);
    check(refused(outcome.map(|()| String::new()), ": answer"));
}
