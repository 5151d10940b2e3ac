//! Runs plans against a model in which every move succeeds at once.

use std::collections::BTreeSet;

use super::*;

mod split;

fn texts(list: &str) -> Vec<String> {
    list.split(',').filter(|text| !text.is_empty()).map(str::to_owned).collect()
}

fn node(id: u64, locality: &str) -> Node {
    Node { id, name: format!("n{id}"), locality: texts(locality), ..Node::default() }
}

/// Three regions with three zones each.
fn world() -> Vec<Node> {
    let locality = |id: usize| format!("region={},zone={}", ["eu", "us", "ap"][id / 3], id % 3);
    (0..9).map(|id| node(id as u64 + 1, &locality(id))).collect()
}

struct Model {
    nodes: Vec<Node>,
    ranges: Vec<Range>,
}

impl Model {
    fn new(nodes: Vec<Node>, count: u64, rules: &Rules) -> Self {
        let range = |id| {
            let placement = first_placement(id, rules, &nodes).unwrap();
            Range { id, rules: rules.clone(), placement, ..Range::default() }
        };
        let ranges = (0..count).map(range).collect();
        let mut model = Self { nodes, ranges };
        model.rest();
        model
    }

    fn plain(nodes: u64, count: u64) -> Self {
        Self::new((1..=nodes).map(|id| node(id, "")).collect(), count, &Rules::default())
    }

    /// Executes plans until one is empty. Returns the number of replicas that were created.
    fn rest(&mut self) -> u64 {
        let created =
            |ranges: &[Range]| ranges.iter().map(|one| one.placement.created).sum::<u64>();
        let before = created(&self.ranges);
        for _ in 0..500 {
            if plan(&self.nodes, &mut self.ranges).is_empty() {
                return created(&self.ranges) - before;
            }
            for Range { placement, .. } in &mut self.ranges {
                placement.converge(&[]);
                placement.replicas.retain(Replica::is_wanted);
            }
        }
        panic!("the moves do not end");
    }

    fn replicas(&self, node: u64) -> usize {
        self.ranges.iter().filter(|range| range.placement.on(node).is_some()).count()
    }

    fn leaders(&self, node: u64) -> usize {
        self.ranges.iter().filter(|range| range.placement.leader == node).count()
    }

    fn assert_even(&self, count: impl Fn(&Self, u64) -> usize) {
        let up = self.nodes.iter().filter(|node| node.is_up());
        let counts: Vec<usize> = up.map(|node| count(self, node.id)).collect();
        let mean = counts.iter().sum::<usize>() / counts.len();
        assert!(counts.iter().all(|count| count.abs_diff(mean) <= mean / 10), "{counts:?}");
    }

    fn problems(&self) -> Vec<Problem> {
        let of =
            |one: &Range| problems(&one.rules, &one.placement, one.placement.leader, &self.nodes);
        self.ranges.iter().flat_map(of).collect()
    }
}

#[test]
fn a_new_node_receives_its_share_and_nothing_else_moves() {
    let mut model = Model::plain(4, 1000);
    model.nodes.push(node(5, ""));
    assert_eq!(model.rest(), model.replicas(5) as u64);
    model.assert_even(Model::replicas);
    model.assert_even(Model::leaders);
}

#[test]
fn a_failed_node_loses_its_leaders_first_and_its_replicas_later() {
    for (replicas, replaced_when) in [(3, Health::Overdue), (5, Health::Dead)] {
        let nodes = (1..=6).map(|id| node(id, "")).collect();
        let mut model = Model::new(nodes, 600, &Rules { replicas, ..Rules::default() });
        for health in [Health::Down, Health::Overdue, Health::Dead] {
            model.nodes[0].health = health;
            model.rest();
            assert_eq!((model.leaders(1), model.replicas(1) == 0), (0, health >= replaced_when));
            model.assert_even(Model::leaders);
        }
        assert_eq!(model.problems(), []);
    }
}

#[test]
fn a_drained_node_keeps_its_replicas_and_a_leaving_one_does_not() {
    let mut model = Model::plain(3, 30);
    model.nodes[0].duty = Duty::Draining;
    assert_eq!((model.rest(), model.leaders(1), model.replicas(1)), (0, 0, 30));
    model.nodes[0].duty = Duty::Leaving;
    assert_eq!((model.rest(), model.replicas(1), model.replicas(2)), (0, 0, 30));
}

/// An operator adds a member, starts it, and removes an old one before the new one has stored its name.
#[test]
fn a_leaving_node_keeps_its_replicas_for_a_member_that_is_starting() {
    let replaced_by = |new: Node| {
        let mut model = Model::plain(3, 30);
        model.nodes[0].duty = Duty::Leaving;
        model.nodes.push(new);
        model.rest();
        model
    };
    let starting = Node { id: 4, duty: Duty::Waiting, health: Health::Returned, ..Node::default() };
    let mut model = replaced_by(starting.clone());
    assert_eq!(model.replicas(1), 30);
    model.nodes[3] = node(4, "");
    model.rest();
    assert_eq!((model.replicas(1), model.replicas(4)), (0, 30));

    // As in etcd, a learner does not block the removal. Neither does a new member that stays down.
    assert_eq!(replaced_by(Node { is_learner: true, ..starting.clone() }).replicas(1), 0);
    assert_eq!(replaced_by(Node { health: Health::Down, ..starting }).replicas(1), 0);
}

#[test]
fn a_move_to_a_failed_node_is_taken_back() {
    let mut model = Model::plain(3, 4);
    model.nodes.push(node(4, ""));
    assert!(!plan(&model.nodes, &mut model.ranges).is_empty());
    model.nodes[3].health = Health::Down;
    assert_eq!((model.rest(), model.replicas(4)), (0, 0));
    assert_eq!(model.problems(), []);
}

/// A replica was leaving when the two others were lost. The range must not wait for a quorum of those.
#[test]
fn a_recovered_range_continues_from_a_leaving_replica() {
    let mut model = Model::plain(3, 1);
    model.nodes = vec![node(1, ""), node(4, ""), node(5, "")];
    model.ranges[0].placement.remove(1);
    model.ranges[0].placement.add(4);
    while !plan(&model.nodes, &mut model.ranges).is_empty() {}
    let wanted = model.ranges[0].placement.wanted().map(|replica| replica.node);
    assert_eq!(wanted.collect::<BTreeSet<_>>(), [1, 4, 5].into());
}

#[test]
fn a_recovered_range_continues_on_the_node_that_it_was_leaving() {
    let allowed = node(1, "zone=b");
    for survivor in [
        Node { duty: Duty::Draining, ..allowed.clone() },
        Node { disk: Disk::Full, ..allowed },
        node(1, "zone=a"),
    ] {
        let mut model = Model::plain(3, 1);
        model.nodes = vec![survivor];
        model.ranges[0].rules.constraints = texts("zone!=a");
        model.ranges[0].placement.remove(1);
        model.ranges[0].placement.add(4);
        assert!((0..10).any(|_| plan(&model.nodes, &mut model.ranges).is_empty()));
        let wanted = model.ranges[0].placement.wanted().map(|replica| replica.node);
        assert_eq!(wanted.collect::<Vec<_>>(), [1], "{:?}", model.nodes);
        model.rest();
        model.nodes.extend((5..8).map(|id| node(id, "zone=b")));
        model.rest();
        assert_eq!(model.ranges[0].placement.wanted().count(), 3);
        assert!(model.nodes[0].locality != ["zone=a"] || model.replicas(1) == 0);
    }
}

#[test]
fn a_drained_node_does_not_keep_replicas_from_a_new_one() {
    let mut model = Model::plain(3, 100);
    model.nodes[0].duty = Duty::Draining;
    model.nodes.push(node(4, ""));
    model.rest();
    model.assert_even(Model::replicas);
}

#[test]
fn changed_rules_move_replicas_and_leaders() {
    let mut model =
        Model::new(world(), 60, &Rules { constraints: texts("region=eu"), ..Rules::default() });
    assert_eq!((1..=3).map(|id| model.replicas(id)).sum::<usize>(), 180);
    let (constraints, leader_preferences) = (texts("zone!=0"), texts("region=mars,region=us"));
    let survive = "region".into();
    let rules = Rules { replicas: 5, constraints, leader_preferences, survive, ..Rules::default() };
    model.ranges.iter_mut().for_each(|range| range.rules = rules.clone());
    assert!(model.problems().contains(&Problem::Constraint("n1".into())));
    model.rest();
    assert_eq!(model.problems(), vec![Problem::LeaderPreference("region=mars".into()); 60]);
    assert_eq!(model.leaders(5) + model.leaders(6), 60);
}

#[test]
fn rules_that_cannot_be_satisfied_say_what_is_missing() {
    let rules = Rules {
        replicas: 5,
        constraints: texts("region=eu"),
        survive: "region".into(),
        ..Rules::default()
    };
    let survival = Problem::Survival { tier: "region".into(), needs: 3, found: 1 };
    let expected = [Problem::TooFew { has: 3, needs: 5, nodes: 3 }, survival];
    assert_eq!(Model::new(world(), 1, &rules).problems(), expected);
    let nowhere = Rules { constraints: texts("region=mars"), ..Rules::default() };
    assert_eq!(first_placement(1, &nowhere, &world()), None);
}

#[test]
fn replicas_leave_a_full_disk_and_do_not_return_to_a_scarce_one() {
    let mut model = Model::plain(4, 40);
    model.nodes[0].disk = Disk::AlmostFull;
    model.rest();
    model.nodes[0].disk = Disk::Scarce;
    assert_eq!((model.rest(), model.replicas(1)), (0, 0));
}

#[test]
fn busy_ranges_get_different_leaders() {
    let mut model = Model::plain(3, 30);
    let on_first = model.ranges.iter_mut().filter(|range| range.placement.leader == 1);
    on_first.take(3).for_each(|range| range.load = 1000);
    model.rest();
    let busy = model.ranges.iter().filter(|range| range.load > 0);
    let mut leaders: Vec<u64> = busy.map(|range| range.placement.leader).collect();
    leaders.sort_unstable();
    assert_eq!(leaders, [1, 2, 3]);
    model.assert_even(Model::leaders);
}

fn choose_voters(nodes: &mut [Node], leader: u64, tiers: &str) {
    for _ in 0..20 {
        let (id, votes) = match plan_voters(nodes, leader, &texts(tiers).into_iter().collect()) {
            Some(VoterChange::Promote(id)) => (id, true),
            Some(VoterChange::Demote(id)) => (id, false),
            None => return,
        };
        nodes[usize::try_from(id).unwrap() - 1].is_voter = votes;
    }
    panic!("the changes do not end");
}

#[test]
fn the_system_range_has_fewer_voters_if_only_that_survives_a_region() {
    for (initial_members, leader) in [(1, 1), (3, 2), (5, 3), (5, 4)] {
        let one = |(id, region)| Node {
            is_voter: id <= initial_members,
            has_joined: id > initial_members,
            ..node(id, &format!("region={region}"))
        };
        let mut nodes: Vec<Node> = (1..).zip(["eu", "eu", "eu", "us", "ap"]).map(one).collect();
        // Only one node has a rack, and none has a zone.
        nodes[0].locality.push("rack=1".to_owned());
        for tiers in ["region", "rack,region,zone"] {
            choose_voters(&mut nodes, leader, tiers);
            let voters = |part: &[Node]| part.iter().filter(|node| node.is_voter).count();
            assert_eq!(
                (voters(&nodes[..3]), voters(&nodes[3..])),
                (1, 2),
                "{initial_members}, {tiers}"
            );
        }
    }
}

#[test]
fn a_placement_on_all_members_has_their_roles() {
    let Model { mut nodes, mut ranges } = Model::plain(3, 1);
    let placement = &mut ranges[0].placement;
    let on = |all: &Placement, node| all.on(node).map(|one| (one.state(), one.is_learner));
    nodes.push(node(4, ""));
    for is_learner in [true, false] {
        nodes[3].is_learner = is_learner;
        placement.replicate_on_all_members(&nodes);
        assert_eq!(on(placement, 4), Some((ReplicaState::Joining, is_learner)));
        placement.converge(&[]);
        assert_eq!(on(placement, 4), Some((ReplicaState::Active, is_learner)));
    }
    placement.replicate_on_all_members(&nodes[1..]);
    assert_eq!(on(placement, 1), Some((ReplicaState::Leaving, false)));
}

#[test]
fn a_corrupt_replica_is_replaced_unless_it_is_the_only_one() {
    assert_eq!(Model::plain(1, 1).ranges[0].placement.mark_corrupt(FIRST_REPLICA_ID), None);
    let mut model = Model::plain(3, 1);
    let placement = &mut model.ranges[0].placement;
    let id = placement.on(2).unwrap().id;
    assert_eq!([placement.mark_corrupt(id), placement.mark_corrupt(id)], [Some(2), None]);
    assert!(placement.serving().all(|replica| replica.id != id));
    // In the model, only a change of the plan completes a move.
    placement.converge(&[]);
    placement.replicas.retain(Replica::is_wanted);
    assert_eq!((model.rest(), model.replicas(2)), (1, 1));
    assert_eq!(model.problems(), []);
}

#[test]
fn the_system_range_has_five_voters_that_survive_a_region() {
    let mut nodes = world();
    nodes[..3].iter_mut().for_each(|node| node.is_voter = true);
    assert_eq!(plan_voters(&nodes[..3], 1, &BTreeSet::new()), None);
    nodes[3..].iter_mut().for_each(|node| node.has_joined = true);
    for dead in [None, Some(3)] {
        dead.into_iter().for_each(|at: usize| nodes[at].health = Health::Dead);
        choose_voters(&mut nodes, 1, "");
        let voters =
            |region: &[Node]| region.iter().filter(|one| one.is_voter && one.is_up()).count();
        let mut counts: Vec<usize> = nodes.chunks(3).map(voters).collect();
        counts.sort_unstable();
        assert_eq!(counts, [1, 2, 2]);
    }
}

#[test]
fn malformed_rules_and_localities_are_refused() {
    for list in ["region", "=eu", "region=", "a=b=c", "a b=c"] {
        assert!(check_locality(&texts(list)).is_err(), "{list}");
        assert!(Rules { constraints: texts(list), ..Rules::default() }.check().is_err(), "{list}");
    }
    assert!(check_locality(&texts("zone=a,zone=b")).is_err());
    assert!(Rules { replicas: 2, survive: "zone".into(), ..Rules::default() }.check().is_err());
}

#[test]
fn a_suspect_node_loses_its_leaders_unless_it_is_the_last_one() {
    let mut model = Model::plain(3, 30);
    model.nodes[0].health = Health::Suspect;
    assert_eq!((model.rest(), model.leaders(1), model.replicas(1)), (0, 0, 30));
    (model.nodes[1].duty, model.nodes[2].duty) = (Duty::Draining, Duty::Draining);
    assert_eq!((model.rest(), model.leaders(1)), (0, 30));
}

#[test]
fn large_ranges_are_balanced_by_their_bytes() {
    let mut model = Model::plain(6, 120);
    model.rest();
    let on_first = model.ranges.iter_mut().filter(|range| range.placement.on(1).is_some());
    on_first.take(24).for_each(|range| range.bytes = 1 << 30);
    model.rest();
    let large = |node| {
        model.ranges.iter().filter(|one| one.bytes > 0 && one.placement.on(node).is_some()).count()
    };
    assert!(
        (1..=6).all(|node| (10..=14).contains(&large(node))),
        "{:?}",
        [1, 2, 3, 4, 5, 6].map(large)
    );
    model.assert_even(Model::replicas);
}

#[test]
fn a_stalled_move_is_cancelled_if_another_node_can_take_it() {
    for (nodes, duty, is_cancelled) in
        [(4, Duty::Serving, true), (4, Duty::Leaving, false), (5, Duty::Leaving, true)]
    {
        let placement = Placement::bootstrapped(&[1, 2, 3]);
        let mut ranges = [Range { placement, ..Range::default() }];
        let mut nodes: Vec<_> = (1..=nodes).map(|id| node(id, "")).collect();
        nodes[0].duty = duty;
        ranges[0].placement.remove(1);
        ranges[0].placement.add(4);
        assert!(ranges[0].placement.mark_stalled(FIRST_REPLICA_ID + 3));
        plan(&nodes, &mut ranges);
        let wanted: Vec<_> = ranges[0].placement.wanted().map(|replica| replica.node).collect();
        assert_eq!((wanted.len(), wanted.contains(&4)), (3, !is_cancelled));
    }
}
