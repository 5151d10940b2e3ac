//! A hostile tenant cannot stop a node or another tenant. See [`e2e::hostile`].

use anyhow::{Context, Result};
use e2e::hostile::{Abuse, Action, Call, Data, Flood, Forgery, Leases, Plan, Testbed, Watches};
use e2e::shell::check;

fn run(plans: impl IntoIterator<Item = (String, Plan)>) -> Result<()> {
    run_on(Testbed::start(setting("QUORATE_FORWARDED", 0)? != 0)?, plans)
}

fn run_on(mut testbed: Testbed, plans: impl IntoIterator<Item = (String, Plan)>) -> Result<()> {
    plans.into_iter().try_for_each(|(name, plan)| {
        println!("{name}: {plan:?}");
        testbed.run(&plan).with_context(|| format!("{name}: {plan:#?}"))
    })
}

fn example(data: Data, actions: &[Action]) -> Plan {
    Plan { data, actions: actions.to_vec(), ..Plan::default() }
}

fn setting(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().context(name.to_owned()))
}

/// The seeds of a test, which has `count` of them by default.
fn rounds(count: u64) -> Result<std::ops::Range<u64>> {
    let first = setting("QUORATE_HOSTILE_SEED", 1)?;
    Ok(first..first + setting("QUORATE_ROUNDS", count)?)
}

/// Random plans that have the `given` factors, and those in `QUORATE_FACTORS`.
fn seeds(count: u64, given: &[&str], data_mib: u64) -> Result<Vec<(String, Plan)>> {
    let data_bytes = usize::try_from(setting("QUORATE_DATA_MIB", data_mib)? << 20)?;
    let more = std::env::var("QUORATE_FACTORS").unwrap_or_default();
    let given: Vec<&str> = given.iter().copied().chain(more.split_terminator(',')).collect();
    Ok(rounds(count)?
        .map(|seed| (format!("seed {seed}"), Plan::draw(seed, &given, data_bytes)))
        .collect())
}

const LONG_KEYS: Data = Data {
    keys: 150,
    key_bytes: 1_400_000,
    value_bytes: 0,
    has_zeros: false,
    leases: Leases::None,
    ranges: 0,
    boundary_bytes: 0,
};

#[test]
#[ignore = "night, alone: takes minutes"]
fn long_keys_are_deleted_in_one_call() {
    let plan = example(LONG_KEYS, &[Action::once(Call::DeleteAll { prev_kv: false })]);
    check(run([("long keys".into(), plan)]));
}

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn many_watches_receive_large_values() {
    let watches =
        Watches { count: 1_500, are_distinct: true, are_read: true, ..Watches::default() };
    let plan = Plan { watches, ..example(Data::default(), &[Action::once(Call::PutLarge)]) };
    check(run([("many watches".into(), plan)]));
}

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn a_long_check_of_permissions_skips_no_other_check() {
    let keep = Action { is_root: false, ..Action::once(Call::KeepLarge) };
    let actions =
        [Action { calls: 16, is_nested: true, ..keep }, Action { operations: 3_000, ..keep }];
    let plan = Plan { is_near_quota: true, ..example(Data::default(), &actions) };
    check(run([("kept values".into(), plan)]));
}

#[test]
#[ignore = "night, alone: opens 3,000 connections with TLS"]
fn more_connections_than_descriptors() {
    let connect = Action { calls: 3_000, ..Action::once(Call::Connect) };
    check(run([("connections".into(), example(Data::default(), &[connect]))]));
}

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn a_few_random_plans() {
    check(seeds(2, &[], 20).and_then(run));
}

/// Runs `QUORATE_ROUNDS` seeds (default: 1) from `QUORATE_HOSTILE_SEED` on, with `QUORATE_DATA_MIB` of keys and values (default: 150).
#[test]
#[ignore = "night, alone: takes minutes"]
fn many_random_plans() {
    check(seeds(1, &[], 150).and_then(run));
}

/// Watches read the old events of 72 ranges, whose keys are mostly zeros. A core thread once tried all their queries in one step.
#[test]
#[ignore = "night, alone: takes minutes"]
fn watches_read_long_keys_from_many_ranges() {
    check(run([("old events".into(), Plan::draw(443_610_300_000, &[], 150 << 20))]));
}

/// A key counts three times for the quota, and more often with zeros or a lease.
///
/// Each of the three plans takes five minutes, so the seed selects one. `QUORATE_ROUNDS=3` runs all.
#[test]
#[ignore = "night, alone: takes minutes"]
fn a_whole_quota_is_deleted() {
    let zeros = Data { keys: 200, has_zeros: true, leases: Leases::One, ..LONG_KEYS };
    let short = Data { keys: 3_000_000, key_bytes: 100, leases: Leases::Many(300), ..LONG_KEYS };
    let all = Call::DeleteAll { prev_kv: false };
    let plans = [(Data { keys: 450, ..LONG_KEYS }, all), (zeros, Call::Revoke), (short, all)];
    let plan = |seed: u64| {
        let (data, call) = plans[(seed % 3) as usize];
        let watches = Watches { count: 2, fragment: true, are_read: true, ..Watches::default() };
        // The puts fill the memtables while the flush of the deletion runs.
        let flood = Action { calls: 300, ..Action::once(Call::PutLarge) };
        let [first, hash, compact] = [call, Call::Hash, Call::Compact].map(Action::once);
        let actions = [first, flood, flood, hash, compact];
        (format!("{} keys", data.keys), Plan { watches, ..example(data, &actions) })
    };
    check(rounds(1).and_then(|seeds| run(seeds.map(plan))));
}

/// Each read keeps the memtables of its beginning in memory. They are only large in a large state.
#[test]
#[ignore = "night, alone: takes minutes"]
fn long_reads_outlast_many_memtable_flushes() {
    let data = Data { keys: 6_000, value_bytes: 100_000, ..Data::default() };
    let patience = std::time::Duration::from_secs(90);
    let outlast = Action { calls: 24, operations: 30, patience, ..Action::once(Call::Outlast) };
    check((|| run_on(Testbed::start(true)?, [("old views".into(), example(data, &[outlast]))]))());
}

#[test]
#[ignore = "night, alone: takes minutes"]
fn random_plans_through_nodes_without_a_replica() {
    check((|| run_on(Testbed::start(true)?, seeds(2, &[], 16)?))());
}

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn a_random_plan_against_many_ranges() {
    check(seeds(1, &["ranges"], 8).and_then(run));
}

#[test]
#[ignore = "night, alone: takes minutes"]
fn random_plans_against_many_ranges() {
    check(seeds(1, &["ranges"], 50).and_then(run));
}

/// Each range returns less than the limit, and all together return 2 GB.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn many_ranges_share_the_limit_of_a_response() {
    let data = Data { keys: 24, key_bytes: 700_000, ranges: 24, ..LONG_KEYS };
    let lists = Action { operations: 127, ..Action::once(Call::ListKeys) };
    check(run([("responses".into(), example(data, &[lists]))]));
}

/// Each lease has keys in every second range. With all their boundaries, the sequencer's entry would have 36 MB.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn the_sequencer_decides_a_transaction_with_a_thousand_leases() {
    let leases = Leases::Many(1_000);
    let data = Data { keys: 36_000, leases, ranges: 72, boundary_bytes: 512, ..Data::default() };
    let attach = Action { operations: 1_000, is_nested: true, ..Action::once(Call::Attach) };
    check(run([("ranges with leased keys".into(), example(data, &[attach]))]));
}

/// Each plan fills a keyspace in one way, and then reads it. The seed selects the first plan.
#[test]
#[ignore = "night, alone: takes minutes"]
fn service_discovery_is_abused() {
    use Abuse::*;
    let plans = [
        [Checks, RawChecks, CheckerKey],
        [RawRecords, Lists, Tokens],
        [Values, Lists, Trees],
        [Instances, Sessions, Lists],
        [Entries, Trees, Waits],
        [Duplicates, Wipe, Sessions],
    ];
    let action = |abuse| Action {
        calls: if matches!(abuse, Lists | Trees | Waits | Tokens) { 600 } else { 16 },
        operations: 120,
        patience: std::time::Duration::from_secs(10),
        ..Action::once(Call::Discovery(abuse))
    };
    let plan = |seed: u64| {
        let abuses = plans[(seed % 6) as usize];
        (format!("{abuses:?}"), example(Data::default(), &abuses.map(action)))
    };
    check(rounds(6).and_then(|seeds| run(seeds.map(plan))));
}

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn no_call_bypasses_the_most_guards_with_long_queues() {
    let attack = Action { calls: 170, operations: 120, ..Action::once(Call::Guards) };
    let plan = |ranges| example(Data { keys: 100, ranges, ..Data::default() }, &[attack]);
    check(run([("one range".into(), plan(0)), ("split".into(), plan(24))]));
}

fn discovery(abuse: Abuse, calls: usize, operations: usize) -> Result<()> {
    let patience = std::time::Duration::from_secs(900);
    let action = Action { calls, operations, patience, ..Action::once(Call::Discovery(abuse)) };
    run([(format!("{abuse:?}"), example(Data::default(), &[action]))])
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn registrations_with_long_names_wait_for_wrong_logins() {
    check(discovery(Abuse::LongNames, 90, 10));
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn sessions_repeat_a_long_node_name_for_each_check() {
    check(discovery(Abuse::RawSessions, 4, 100));
}

#[test]
#[ignore = "night, alone: needs the server's binary"]
fn one_revision_deletes_thousands_of_keys_below_thousands_of_prefixes() {
    check(discovery(Abuse::Prefixes, 1, 1));
}

#[test]
#[ignore = "night, alone: sends gigabytes"]
fn an_unauthenticated_client_fills_each_list_of_each_method() {
    let action = Action { calls: 1_800, ..Action::once(Call::Unauthenticated) };
    check(run([("unauthenticated clients".into(), example(Data::default(), &[action]))]));
}

#[test]
#[ignore = "night, alone: takes minutes"]
fn a_source_answers_with_millions_of_empty_items() {
    let plan = |flood| ("a source".into(), Plan { flood: Some(flood), ..Plan::default() });
    check(run([Flood::Events, Flood::Leases, Flood::Alarms, Flood::Keys].map(plan)));
}

#[test]
#[ignore = "night, alone: takes minutes"]
fn many_keyspaces_follow_a_source_that_never_finishes_a_response() {
    let plan = |flood| ("a source".into(), Plan { flood: Some(flood), ..Plan::default() });
    check(run(
        [Flood::UnfinishedEvents, Flood::UnfinishedLeases, Flood::UnfinishedRevision].map(plan)
    ));
}

#[test]
#[ignore = "night, alone: takes minutes"]
fn a_small_forged_backup_expands() {
    let plan = |forgery| ("a forgery".into(), Plan { forgery: Some(forgery), ..Plan::default() });
    check(
        run([Forgery::Rows, Forgery::Description, Forgery::Role, Forgery::LargeObject].map(plan)),
    );
}
