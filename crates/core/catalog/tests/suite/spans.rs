//! Boundaries, rules for prefixes, and moves by an operator.

use catalog::{BOUNDARY_BYTES_MAX, Dependents, KEYSPACE_RANGES_MAX, PrefixRules, RangeMove};
use placement::{Node, Rules};

use super::*;

fn split(name: &str, boundaries: &str) -> KeyspaceChange {
    let split_at = boundaries.split(',').map(|key| key.to_owned().into()).collect();
    KeyspaceChange { split_at, ..KeyspaceChange::new(KeyspaceAction::Create, name) }
}

fn prefix(prefix: &'static [u8], replicas: Option<u32>) -> PrefixRules {
    let rules = replicas.map(|replicas| Rules { replicas, ..Rules::default() });
    PrefixRules { prefix: prefix.into(), rules }
}

#[test]
fn boundaries_are_checked_and_a_deletion_frees_all_ranges() {
    let mut leader = cluster(&THREE, Limits::default());
    let many = |count| {
        (0..count).map(|nth| format!("{nth:0BOUNDARY_BYTES_MAX$}")).collect::<Vec<_>>().join(",")
    };
    for wrong in
        ["n,g", "g,g", ",g", &"g".repeat(BOUNDARY_BYTES_MAX + 1), &many(KEYSPACE_RANGES_MAX)]
    {
        assert!(matches!(leader.request(split("a", wrong)), Err(Error::Unsafe(_))), "{wrong}");
    }
    assert_eq!(leader.request(split("default", "g")), Err(Error::KeyspaceExists));
    leader.request(split("a", &many(KEYSPACE_RANGES_MAX - 1))).unwrap();
    let counts =
        |view: View| (view.counts().unwrap().data_ranges, view.all_placed().unwrap().len());
    assert_eq!(counts(leader.view()), (KEYSPACE_RANGES_MAX as u64, KEYSPACE_RANGES_MAX + 2));
    leader.change(KeyspaceAction::Delete, "a").unwrap();
    assert_eq!(counts(leader.view()), (0, 1));
}

#[test]
fn a_range_has_the_rules_of_the_longest_prefix() {
    let mut leader = cluster(&THREE, Limits::default());
    let prefix_rules = vec![prefix(b"eu", Some(1)), prefix(b"e", Some(2))];
    leader.request(KeyspaceChange { prefix_rules, ..split("a", "e,eu,ev,f") }).unwrap();
    let all = |leader: &Leader| leader.view().all_placed().unwrap().into_iter().skip(1);
    assert!(all(&leader).map(|one| one.range.placement.initial_members).eq([3, 3, 2, 1, 2, 3]));
    let update = |one| KeyspaceChange {
        prefix_rules: vec![one],
        ..KeyspaceChange::new(KeyspaceAction::Update, "a")
    };
    for wrong in [prefix(b"", Some(1)), prefix(b"f", None)] {
        assert!(matches!(leader.request(update(wrong)), Err(Error::Unsafe(_))));
    }
    leader.request(update(prefix(b"eu", None))).unwrap();
    assert!(all(&leader).map(|one| one.rules().target()).eq([3, 3, 2, 2, 2, 3]));
    leader.request(update(prefix(b"x", Some(1)))).unwrap();
    assert!(
        all(&leader)
            .next()
            .unwrap()
            .keyspace
            .splits_and_merges
            .queue
            .iter()
            .map(|one| &one.key)
            .eq(["x", "y"])
    );
    assert!(prefix(b"a\xff", None).boundaries().eq([&b"a\xff"[..], b"b"]));
    assert_eq!(prefix(b"\xff", None).boundaries().count(), 1);
}

#[test]
fn a_keyspace_counts_once_and_names_the_ranges_that_need_a_node() {
    let mut leader = cluster(&THREE, Limits::default());
    let prefix_rules = vec![prefix(b"e", Some(1)), prefix(b"f", Some(2))];
    leader.request(KeyspaceChange { prefix_rules, ..split("a", "e,f,g") }).unwrap();
    let (view, mut dependents) = (leader.view(), Dependents::default());
    view.all_placed().unwrap().iter().for_each(|placed| dependents.add(placed));
    let losing = dependents.losing_quorum(
        &view.nodes().unwrap(),
        leader.range("a").placement.leader,
        Node::is_up,
    );
    assert_eq!(losing.to_string(), "keyspace a (ranges 5, 6)");
}

#[test]
fn a_plan_from_before_a_manual_move_has_no_effect() {
    let mut leader = cluster(&THREE, Limits::default());
    leader.request(split("a", "g")).unwrap();
    let before = leader.range("a");
    let (range, to) = (before.id().0, before.placement.replicas[1].node);
    leader.request(RangeMove { range, from: 0, to }).unwrap();
    leader.step(&before, RangeStep::Plan(before.placement.clone()));
    let after = leader.range("a").placement;
    assert_eq!((after.leader, after.is_manual), (to, true));
    for (range, from, to) in
        [(1, 0, to), (2, 0, to), (range, to, to), (range, to, 0), (range, 0, 1)]
    {
        leader.request(RangeMove { range, from, to }).unwrap_err();
    }
}
