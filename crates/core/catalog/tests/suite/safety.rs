//! The checks of drains, removals and rules, and the events that they leave.

use std::sync::Arc;

use catalog::{
    Catalog as _, Dependents, Event, EventReport, KeyspaceAction, KeyspaceChange, Limits,
    NodeAction, NodeChange,
};
use keyspace::Error;
use placement::Rules;

use super::{LEADER, Leader, cluster, observe};

/// Takes a survey while these nodes are up.
fn survey(leader: &mut Leader, up: &[u64]) {
    observe(leader, up);
    let mut dependents = Dependents::default();
    leader.view().all_placed().unwrap().iter().for_each(|placed| dependents.add(placed));
    leader.facts.survey.dependents = Arc::new(dependents);
    leader.facts.survey.last_event = leader.view().counts().unwrap().last_event;
}

fn with_keyspaces(nodes: &[u64]) -> Leader {
    let mut leader = cluster(nodes, Limits::default());
    (0..20)
        .for_each(|number| leader.change(KeyspaceAction::Create, &format!("k{number}")).unwrap());
    leader
}

fn ask(leader: &mut Leader, action: NodeAction, id: u64, force: bool) -> Result<(), String> {
    let change = NodeChange { force, ..NodeChange::new(action, id) };
    leader.request(change).map(drop).map_err(|error| error.to_string())
}

fn events(leader: &Leader) -> Vec<String> {
    leader
        .view()
        .recent_events(0, usize::MAX)
        .unwrap()
        .into_iter()
        .map(|event| event.text)
        .collect()
}

#[test]
fn the_second_of_two_decommissions_needs_force_although_the_survey_is_the_same() {
    let nodes = [LEADER, 8, 9, 10];
    let mut leader = with_keyspaces(&nodes);
    survey(&mut leader, &nodes);
    assert_eq!(ask(&mut leader, NodeAction::Decommission, 9, false), Ok(()));
    let refused = ask(&mut leader, NodeAction::Decommission, 10, false).unwrap_err();
    assert!(refused.contains("no node can take the replicas of 21 keyspaces"), "{refused}");
    assert_eq!(ask(&mut leader, NodeAction::Decommission, 10, true), Ok(()));
}

#[test]
fn a_drain_waits_for_a_survey_with_the_keyspace_that_its_caller_has_created() {
    let nodes = [LEADER, 8, 9];
    let mut leader = cluster(&nodes, Limits::default());
    survey(&mut leader, &nodes);
    leader.change(KeyspaceAction::Create, "new").unwrap();
    let seen_revision = leader.view().revision().0;
    let change = |action| NodeChange { seen_revision, ..NodeChange::new(action, 9) };
    for action in [NodeAction::Drain, NodeAction::Decommission] {
        assert!(leader.attempt(change(action)).unwrap().is_none());
    }
    // The survey need not catch up with later changes, or a busy catalog would delay the drain for ever.
    survey(&mut leader, &nodes);
    leader.change(KeyspaceAction::Create, "later").unwrap();
    assert!(leader.attempt(change(NodeAction::Drain)).unwrap().is_some());
}

#[test]
fn the_relay_of_a_broken_link_is_needed_and_so_is_the_last_replica() {
    let mut dependents = catalog::Dependents::default();
    let placed = with_keyspaces(&[LEADER, 8, 9]).view().all_placed().unwrap();
    placed.iter().for_each(|placed| dependents.add(placed));
    let node = |id| placement::Node { id, is_voter: true, ..Default::default() };
    let mut nodes = [LEADER, 8, 9].map(node);
    let needed = |nodes: &[placement::Node]| {
        [LEADER, 8, 9]
            .map(|id| dependents.losing_quorum(nodes, id, placement::Node::is_up))
            .map(|losing| !losing.is_empty())
    };
    assert_eq!(needed(&nodes), [false; 3]);
    nodes[1].unheard = vec![9];
    assert_eq!(needed(&nodes), [true, false, false]);
    (nodes[1].health, nodes[2].health) = (placement::Health::Down, placement::Health::Down);
    assert_eq!(needed(&nodes), [true, false, false]);
}

#[test]
fn the_margin_promises_one_node_exactly_if_each_can_stop() {
    let ids = [LEADER, 8, 9, 10, 11];
    let dependents = Dependents::of(&with_keyspaces(&ids).view().all_placed().unwrap());
    let links: Vec<_> = (0..5).flat_map(|one| (0..one).map(move |other| (one, other))).collect();
    let mut promises = 0;
    for (lagging, broken) in (0..6).flat_map(|lagging| (0..1 << 10).map(move |all| (lagging, all)))
    {
        let mut nodes = ids.map(|id| placement::Node { id, is_voter: true, ..Default::default() });
        if let Some(node) = nodes.get_mut(lagging) {
            node.is_lagging = true;
        }
        for (_, &(one, other)) in links.iter().enumerate().filter(|(at, _)| broken >> at & 1 == 1) {
            nodes[one].unheard.push(ids[other]);
        }
        let is_promised = dependents.margin(&nodes).unwrap().nodes > 0;
        let can_stop = ids.iter().all(|&id| dependents.needing(&nodes, id).is_empty());
        assert_eq!(is_promised, can_stop, "{nodes:?}");
        promises += u32::from(is_promised);
    }
    assert!(promises > 10, "{promises}");
}

#[test]
fn the_margin_is_that_of_the_weakest_range_and_the_catalog_is_no_keyspace() {
    let view = cluster(&[LEADER, 8, 9], Limits::default()).view();
    let mut dependents = Dependents::default();
    view.all_placed().unwrap().iter().for_each(|placed| dependents.add(placed));
    // `default` is on the first three nodes, and all five vote in the catalog.
    let nodes = |regions: &str| -> Vec<_> {
        let node = |(id, region)| placement::Node {
            id,
            name: format!("m{id}"),
            locality: vec![format!("region={region}"), format!("zone={id}")],
            is_voter: true,
            ..Default::default()
        };
        (LEADER..).zip(regions.chars()).map(node).collect()
    };
    let text = |nodes: &[placement::Node]| dependents.margin(nodes).map(|one| one.to_string());
    let survives = "The cluster survives the loss of any one node, or of any one";
    assert_eq!(text(&nodes("abcab")), Some(format!("{survives} region.")));
    assert_eq!(text(&nodes("aaaaa")), Some(format!("{survives} zone.")));
    for (regions, stopped) in [("abcaa", "the catalog"), ("aabbc", "keyspace default")] {
        let end = format!("The loss of one region can stop {stopped}.");
        assert!(text(&nodes(regions)).unwrap().ends_with(&end));
    }

    let mut nodes = nodes("abcab");
    nodes[0].health = placement::Health::Down;
    assert_eq!(text(&nodes).unwrap(), "The loss of one node can stop keyspace default.");
    nodes[4].health = placement::Health::Down;
    let both = "the catalog and keyspace default";
    assert_eq!(text(&nodes), Some(format!("The loss of one node can stop {both}.")));
    assert_eq!(dependents.losing_quorum(&nodes, 8, placement::Node::is_up).to_string(), both);
    assert_eq!(
        dependents.losing_quorum(&nodes, 10, placement::Node::is_up).to_string(),
        "the catalog"
    );
    nodes[1].health = placement::Health::Down;
    assert_eq!(text(&nodes), None);
}

#[test]
fn only_the_removal_of_a_running_node_lowers_the_expected_nodes() {
    let nodes = [LEADER, 8, 9, 10, 11];
    let mut leader = cluster(&nodes, Limits::default());
    let expected = |leader: &Leader| leader.view().counts().unwrap().expected_nodes;
    assert_eq!(expected(&leader), 5);
    survey(&mut leader, &nodes);
    ask(&mut leader, NodeAction::Decommission, 11, true).unwrap();
    assert_eq!(expected(&leader), 4);
    ask(&mut leader, NodeAction::Resume, 11, false).unwrap();
    assert_eq!(expected(&leader), 5);

    survey(&mut leader, &nodes[..4]);
    ask(&mut leader, NodeAction::Decommission, 11, true).unwrap();
    assert_eq!(expected(&leader), 5);
    ask(&mut leader, NodeAction::Decommission, 10, true).unwrap();
    assert_eq!(expected(&leader), 5, "the lost node is still missing");
    leader
        .request(catalog::SettingsChange { expected_nodes: Some(0), ..Default::default() })
        .unwrap();
    assert_eq!(expected(&leader), 3);
}

#[test]
fn a_drain_counts_the_nodes_that_are_down_or_drained() {
    let nodes = [LEADER, 8, 9, 10, 11];
    let mut leader = with_keyspaces(&nodes);
    survey(&mut leader, &nodes[..4]);
    let refused = ask(&mut leader, NodeAction::Drain, 10, false).unwrap_err();
    assert!(
        refused.contains("would have no quorum") && refused.contains("m11 is down"),
        "{refused}"
    );
    survey(&mut leader, &nodes);
    assert_eq!(ask(&mut leader, NodeAction::Drain, 10, false), Ok(()));
    assert!(ask(&mut leader, NodeAction::Drain, 9, false).unwrap_err().contains("m10 is drained"));
    assert_eq!(ask(&mut leader, NodeAction::Drain, 9, true), Ok(()));
}

#[test]
fn the_survey_of_a_cancelled_removal_does_not_complete_the_next_one() {
    let nodes = [LEADER, 8, 9, 10];
    let mut leader = with_keyspaces(&nodes);
    survey(&mut leader, &nodes);
    ask(&mut leader, NodeAction::Decommission, 10, false).unwrap();
    survey(&mut leader, &nodes);
    leader.facts.survey.empty.insert(10);
    for action in
        [NodeAction::Resume, NodeAction::Remove, NodeAction::Decommission, NodeAction::Remove]
    {
        ask(&mut leader, action, 10, false).unwrap();
    }
    assert_eq!(leader.view().nodes().unwrap().len(), 4);
    leader.facts.survey.last_event += 2;
    ask(&mut leader, NodeAction::Remove, 10, false).unwrap();
    let last = events(&leader).split_off(5);
    let leaving = "node m10 is leaving: its replicas move to other nodes";
    assert_eq!(last, ["node m10 stays: its removal is cancelled", leaving, "node m10 is removed"]);
}

#[test]
fn constraints_must_name_a_tier_that_exists() {
    let mut leader = with_keyspaces(&[LEADER]);
    for constraint in ["regoin=eu", "regoin!=eu"] {
        let rules = Some(Rules { constraints: vec![constraint.to_owned()], ..Rules::default() });
        let refused = leader
            .request(KeyspaceChange { rules, ..KeyspaceChange::new(KeyspaceAction::Update, "k1") });
        assert!(
            matches!(refused, Err(Error::Unsafe(text)) if text.contains("no node has a tier regoin"))
        );
    }
}

#[test]
fn the_catalog_keeps_the_last_events_and_counts_a_report_of_two_nodes_once() {
    let mut leader = cluster(&[LEADER], Limits { events_max: 3, ..Limits::default() });
    for (observer, text) in [("a", "1"), ("a", "2"), ("b", "2"), ("a", "3"), ("a", "3")] {
        let event =
            Event { observer: observer.to_owned(), text: text.to_owned(), ..Event::default() };
        leader.request(EventReport { events: vec![event] }).unwrap();
    }
    assert_eq!(events(&leader), ["2", "3", "3"]);
}
