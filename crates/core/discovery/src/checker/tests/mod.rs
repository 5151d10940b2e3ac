//! Runs the checkers of several nodes from a seed. `world` judges each write, and [`settle`] the state after each fault.

mod store;
mod world;

use rand::RngExt as _;

use self::world::{DEAD, FAILING, Health, Member, UP, World, host_of};
use super::connectivity_probe::SAMPLE_CHECKS;
use super::{Share, Verdict};
use crate::records::Status;
use crate::{Limits, layout};

/// A takeover, two failed runs, two connectivity probes with their indirect probes, and a confirmation.
const SETTLE_S: u64 = 45;

fn started(seed: u64, members: usize, hosts: usize, limits: Limits) -> World {
    let mut world = World::new(seed, members, hosts, limits);
    for host in 0..hosts {
        world.register(host, host);
    }
    world.run(5);
    world
}

/// Each status must become true within a bounded time, with one checking node.
fn settle(world: &mut World, seconds: u64) {
    world.run(seconds);
    for check in world.checks() {
        // A check that may not be sent keeps its last status (L6).
        if let Health::Steady(verdict) = world.hosts[host_of(check.probe().unwrap())]
            && verdict != Verdict::Forbidden
        {
            assert_eq!(check.status, verdict.status(), "a status stays wrong");
        }
    }
    assert_eq!(world.checking().len(), 1, "exactly one node checks");
    world.failed.retain(|&host| world.hosts[host] != UP);
}

fn change_host(world: &mut World) {
    let others = [Verdict::Forbidden, Verdict::Found(Status::Warning)].map(Health::Steady);
    let health = [UP, UP, FAILING, DEAD, others[0], others[1]][world.rng.random_range(0..6)];
    let host = world.rng.random_range(0..world.hosts.len());
    world.set_health(host, health);
}

/// Hosts and registrations change, and a tenant tampers with the key.
fn churn(world: &mut World) {
    world.loses_responses = true;
    for _ in 0..300 {
        let number = world.rng.random_range(0..world.hosts.len());
        let host = world.rng.random_range(0..world.hosts.len());
        match world.rng.random_range(0..100) {
            0..10 => change_host(world),
            10..20 => world.register(number, host),
            20..23 if number > 0 => world.store.delete(&layout::node(&number.to_string())),
            23 => world.store.delete(layout::CHECKER.as_bytes()),
            24 => world.store.leases.clear(),
            25 => {
                let copy = world.store.claim().map(|claim| claim.value.clone());
                world.store.put(layout::CHECKER.into(), copy.unwrap_or_default(), 0);
            }
            _ => {}
        }
        world.tick();
    }
    world.loses_responses = false;
}

fn inject_fault(world: &mut World) {
    let checking = world.checking()[0];
    let count = world.members.len();
    match world.rng.random_range(0..if count == 1 { 4 } else { 8 }) {
        0 => churn(world),
        1 => world.members[checking] = Member::new(checking, world.limits),
        kind @ (2 | 3) => {
            for host in 0..world.hosts.len() {
                world.set_health(host, if kind == 2 { DEAD } else { UP });
            }
        }
        4 => {
            world.members[checking].reaches_cluster = false;
            world.members[checking].reaches_hosts = world.rng.random();
        }
        5 => {
            world.members[checking].reaches_hosts = false;
            let seconds = world.rng.random_range(1..15);
            world.run(seconds);
            world.members[checking].reaches_hosts = true;
        }
        _ => {
            for offset in 0..world.rng.random_range(1..count) {
                world.members[(checking + offset) % count].reaches_hosts = false;
            }
            // No connectivity probe finds a single host that returns among more dead ones than its sample has.
            if world.hosts.len() <= SAMPLE_CHECKS {
                change_host(world);
            } else {
                world.set_health(0, DEAD);
            }
            // If all checks are critical, only a repeated connectivity probe finds a host that has returned.
            world.run(30);
        }
    }
}

fn simulate(seed: u64) {
    let position = usize::try_from(seed).unwrap();
    let limits = Limits { check_output_interval_s: 100_000, ..Limits::default() };
    let mut world = started(seed, [3, 1, 2, 5][position % 4], [6, 1, 24][position % 3], limits);
    world.hosts[0] = Health::Flaky;
    world.run(20);
    world.hosts[0] = UP;
    world.run(5);
    for _ in 0..5 {
        inject_fault(&mut world);
        settle(&mut world, SETTLE_S);
        for member in &mut world.members {
            member.reaches_cluster = true;
            member.reaches_hosts = true;
        }
        world.run(2);
    }
    world.run(SETTLE_S);
    let revision = world.store.revision();
    world.run(70);
    assert_eq!(world.store.revision(), revision, "repeated results have caused a write");

    for number in 0..world.hosts.len() {
        world.store.delete(&layout::node(&number.to_string()));
    }
    world.run(3);
    assert!(
        world.store.keys.is_empty() && world.store.leases.is_empty(),
        "the key outlives the checks"
    );
}

#[test]
fn statuses_follow_the_hosts_under_faults() {
    let seeds = std::env::var("QUORATE_ROUNDS").map_or(24, |count| count.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        simulate(seed);
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("checker");
    for name in [
        "ChecksWithoutRenewal",
        "CountsScatteredFailures",
        "ForgetsLateUnreachableChecks",
        "KeepsResultOfOldTarget",
        "NeverRequestsIndirectProbe",
        "ReplacedCheckerWrites",
        "ResultOverwritesRegistration",
        "TakesKeyAtEachIndirectProbe",
        "TrustsClaimWithoutLease",
        "TrustsFirstSilence",
        "WritesEachOutput",
    ] {
        search.variant(name, None, 0..200, |seed| {
            simulate(seed);
            Ok(())
        });
    }
    search.end();
}

#[test]
fn the_limits_delay_checks_but_starve_none() {
    let limits = Limits { checks_per_s_max: 20, running_checks_max: 8, ..Limits::default() };
    let mut world = started(1, 1, 100, limits);
    world.requests = 0;
    world.run(20);
    assert!((150..=202).contains(&world.requests), "{}", world.requests);
    for host in 0..100 {
        world.set_health(host, DEAD);
    }
    settle(&mut world, 300);
}

#[test]
fn checks_above_the_limit_run_when_others_are_removed() {
    let mut world = started(1, 1, 3, Limits { active_checks_max: 2, ..Limits::default() });
    world.set_health(2, FAILING);
    world.run(SETTLE_S);
    assert_eq!(world.members[0].checker.summary(world.now).skipped, 1);
    assert_eq!(world.checks()[2].status, Status::Passing);
    world.store.delete(&layout::node("0"));
    settle(&mut world, SETTLE_S);
}

#[test]
fn a_changing_output_is_written_every_five_minutes() {
    let mut world = started(1, 1, 1, Limits::default());
    let revision = world.store.revision();
    world.run(1000);
    assert_eq!(world.store.revision(), revision + 3);
}

#[test]
fn scattered_successes_do_not_end_a_failure() {
    let mut world = started(1, 1, 1, Limits::default());
    world.set_health(0, FAILING);
    settle(&mut world, SETTLE_S);
    let revision = world.store.revision();
    world.set_health(0, Health::Flaky);
    world.run(SETTLE_S);
    assert_eq!(world.store.revision(), revision);
}

/// The first failures are written while the next indirect probe is under way, which changes what a new sample would be.
#[test]
fn real_failures_cause_no_takeover() {
    for seed in 0..8 {
        let mut world = started(seed, 3, 40, Limits::default());
        let lease = world.store.claim().unwrap().lease;
        for host in 0..24 {
            world.set_health(host, DEAD);
        }
        settle(&mut world, SETTLE_S);
        assert_eq!(world.store.claim().unwrap().lease, lease, "seed {seed}");
    }
}

#[test]
fn keyspaces_share_a_node_equally() {
    let limits = Limits { running_checks_max: 100, ..Limits::default() };
    assert_eq!(
        [1, 2, 10, 1000].map(|count| Share::among(count, &limits).running_max),
        [50, 50, 10, 1]
    );
}
