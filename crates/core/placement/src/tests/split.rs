//! Split keyspaces, and moves by an operator. The first range of each model is the sequencer.

use super::*;
use crate::fit::mixed;

fn bootstrapped(nodes: Vec<Node>, data_ranges: u64) -> Model {
    let placement = first_placement(0, &Rules::default(), &nodes).unwrap();
    let role = |id| if id == 0 { Role::Sequencer } else { Role::Data { sequencer: 0 } };
    let range = |id| Range { id, role: role(id), placement: placement.clone(), ..Range::default() };
    Model { nodes, ranges: (0..=data_ranges).map(range).collect() }
}

fn rested(nodes: u64, data_ranges: u64) -> Model {
    let mut model = bootstrapped((1..=nodes).map(|id| node(id, "")).collect(), data_ranges);
    model.rest();
    model
}

impl Model {
    fn sequencer(&self) -> &Placement {
        &self.ranges[0].placement
    }

    fn make_busy(&mut self) {
        self.ranges[0].placement.saturated_at_per_s = Some(1);
    }

    fn assert_sequencer_follows(&self) {
        for node in &self.nodes {
            let has_data = self.ranges[1..].iter().any(|one| one.placement.on(node.id).is_some());
            match self.sequencer().wanted().find(|one| one.node == node.id) {
                Some(own) => assert!(has_data || !own.is_learner, "{:?}", self.ranges),
                None => assert!(!has_data, "{:?}", self.ranges),
            }
        }
        assert_eq!(self.sequencer().voting().wanted().count(), 3);
    }

    fn move_manually(&mut self, at: usize, from: u64, to: u64) -> Result<(), String> {
        let node = |id| self.nodes.iter().find(|node| node.id == id);
        self.ranges[at].placement =
            move_manually(&self.ranges[at], node(from), node(to).unwrap(), &self.nodes)?;
        Ok(())
    }
}

#[test]
fn the_sequencer_has_a_learner_from_the_first_step_of_a_move_until_the_last() {
    let mut model = rested(3, 1);
    model.nodes.extend([node(4, ""), node(5, "")]);
    for (from, to) in [(3, 4), (4, 5)] {
        model.move_manually(1, from, to).unwrap();
        plan_leaders(&model.nodes, &mut model.ranges);
        model.assert_sequencer_follows();
        model.ranges.iter_mut().for_each(|range| range.placement.converge(&[]));
        model.rest();
    }
    assert_eq!((model.replicas(4), model.replicas(5)), (0, 2));
}

#[test]
fn a_thousand_ranges_spread_over_all_nodes() {
    let model = rested(9, 1000);
    model.assert_even(Model::replicas);
    model.assert_sequencer_follows();
}

#[test]
fn replicas_of_the_sequencer_serve_while_they_change_roles() {
    let mut model = rested(6, 12);
    let (before, old) = (model.sequencer().clone(), model.sequencer().leader);
    let new = before.wanted().find(|one| one.is_learner).unwrap().node;
    model.move_manually(0, old, new).unwrap();
    assert!(model.sequencer().is_moving());
    assert_eq!(model.sequencer().serving().count(), 6);
    model.rest();
    assert_eq!(model.sequencer().created, before.created);
    assert_eq!([old, new].map(|id| model.sequencer().on(id).unwrap().is_learner), [true, false]);
}

#[test]
fn a_node_with_a_corrupt_sequencer_leads_nothing_until_it_has_a_new_one() {
    let mut model = rested(6, 12);
    for old in model.sequencer().replicas.clone() {
        model.ranges[0].placement.mark_corrupt(old.id).unwrap();
        plan(&model.nodes, &mut model.ranges);
        assert_eq!(model.leaders(old.node), 0);
        model.ranges[0].placement.converge(&[]);
        model.ranges[0].placement.replicas.retain(Replica::is_wanted);
        model.rest();
        model.assert_sequencer_follows();
        assert_ne!(model.sequencer().on(old.node).unwrap().id, old.id);
    }
}

#[test]
fn the_learners_of_a_sequencer_replace_its_lost_voters() {
    let mut model = rested(6, 12);
    let voters = model.sequencer().voting();
    model.nodes.retain(|node| voters.on(node.id).is_none());
    model.rest();
    assert!(model.nodes.iter().all(|node| model.sequencer().voting().is_active_on(node.id)));
}

#[test]
fn data_leaders_stay_with_the_sequencer_until_the_keyspace_is_busy() {
    let mut model = rested(3, 10);
    let home = model.sequencer().leader;
    model.ranges[0].load = 200;
    model.ranges[1..].iter_mut().for_each(|one| one.load = 100_000);
    for is_busy in [false, true, false] {
        model.ranges[0].placement.saturated_at_per_s = is_busy.then_some(1);
        model.rest();
        assert_eq!((model.sequencer().leader, model.leaders(home) == 11), (home, !is_busy));
    }
}

#[test]
fn nine_busy_ranges_spread_evenly_over_nine_nodes_and_stay() {
    let mut uneven = 0;
    for seed in 0..100_u64 {
        let mut model = rested(3, 9);
        model.make_busy();
        model.nodes.extend((4..=9).map(|id| node(id, "")));
        let measure = |model: &mut Model, round: u64| {
            for range in &mut model.ranges[1..] {
                range.load = 90 + mixed(10 * seed + round, range.id) % 20;
            }
        };
        measure(&mut model, 0);
        assert!(model.rest() <= 18 + 6 + 2, "the data replicas, the learners, and few detours");
        let data = &model.ranges[1..];
        for id in 1..=9 {
            assert_eq!(data.iter().filter(|one| one.placement.on(id).is_some()).count(), 3);
        }
        let leaders: BTreeSet<_> = data.iter().map(|one| one.placement.leader).collect();
        if leaders.len() < 9 {
            uneven += 1;
            continue;
        }
        for round in 1..10 {
            measure(&mut model, round);
            assert_eq!(plan(&model.nodes, &mut model.ranges), [], "seed {seed}");
        }
    }
    assert!(uneven <= 5, "in {uneven} layouts, a node leads two ranges");
}

#[test]
fn an_only_range_with_most_of_the_load_stays_when_nodes_join() {
    let mut model = Model::plain(3, 2);
    model.ranges[0].load = 100;
    model.nodes.extend((4..=9).map(|id| node(id, "")));
    assert!(model.rest() > 0);
    assert_eq!(model.ranges[0].placement.created, 3);
}

#[test]
fn a_range_splits_before_it_moves_for_balance() {
    let mut model = rested(3, 4);
    model.ranges[1..].iter_mut().for_each(|one| one.awaits_split = true);
    model.nodes.push(node(4, ""));
    assert_eq!(model.rest(), 0);
    model.nodes[0].duty = Duty::Leaving;
    model.rest();
    assert_eq!(model.replicas(1), 0);
}

#[test]
fn busy_or_large_data_ranges_move_apart() {
    for (load, bytes) in [(100, 0), (0, 1 << 30)] {
        let mut model = rested(9, 30);
        model.make_busy();
        let together = model.ranges[1..].iter_mut().filter(|one| one.placement.on(1).is_some());
        together.take(3).for_each(|one| (one.load, one.bytes) = (load, bytes));
        model.rest();
        let heavy = model.ranges.iter().filter(|one| one.load + one.bytes > 0);
        let nodes = heavy.flat_map(|one| one.placement.wanted()).map(|one| one.node);
        assert_eq!(nodes.collect::<BTreeSet<_>>().len(), 9);
    }
}

#[test]
fn busy_data_ranges_that_grow_stay_where_their_load_has_put_them() {
    let mut model = rested(9, 12);
    model.make_busy();
    model.ranges[1..].iter_mut().for_each(|one| one.load = 100);
    model.rest();
    let together = model.ranges[1..].iter_mut().filter(|one| one.placement.on(1).is_some());
    together.for_each(|one| one.bytes = 64 << 20);
    assert!(crate::plan(&model.nodes, &mut model.ranges).is_empty());
}

#[test]
fn a_manual_move_remains_but_cannot_violate_rules() {
    let mut model = bootstrapped(world(), 4);
    model.ranges[1].rules.constraints = texts("region=eu");
    model.ranges[2].rules.survive = "region".to_owned();
    model.rest();
    assert!(model.move_manually(1, 1, 4).unwrap_err().contains("constraints"));
    for (at, is_allowed) in [(2, false), (3, true)] {
        let has = |id: &u64| model.ranges[at].placement.on(*id).is_some();
        let (from, to) = ((1..=3).find(has).unwrap(), (4..=6).find(|id| !has(id)).unwrap());
        assert_eq!(model.move_manually(at, from, to).is_ok(), is_allowed);
        model.ranges[at].placement.converge(&[]);
        model.rest();
        assert_eq!(model.move_manually(at, 0, to).is_ok(), is_allowed);
        model.rest();
        assert_eq!(model.ranges[at].placement.leader == to, is_allowed);
    }
}

#[test]
fn the_moves_of_several_split_keyspaces_end_with_any_load() {
    for seed in 0..200 {
        let mut model = rested(4 + seed % 5, 19);
        for range in &mut model.ranges {
            let (sequencer, drawn) = (range.id / 5 * 5, mixed(seed, range.id));
            range.role = match range.id {
                15.. => Role::Whole,
                id if id == sequencer => Role::Sequencer,
                _ => Role::Data { sequencer },
            };
            range.load = drawn % 3 * (drawn % (100 + 5 * seed));
            range.placement.saturated_at_per_s = (drawn % 5 < 3).then_some(1);
            range.bytes = u64::from(drawn % 7 == 0) << 30;
        }
        model.rest();
        model.nodes[0].duty = Duty::Leaving;
        model.rest();
        assert_eq!(model.replicas(1), 0);
    }
}

/// A recovery keeps one replica of a data range, and marks the other survivors as corrupt. They are erased only when the range has
/// converged, which it cannot do with voters on removed nodes.
#[test]
fn lost_replicas_leave_although_the_only_other_node_has_a_corrupt_one() {
    let mut model = rested(3, 1);
    let corrupt = model.ranges[1].placement.on(2).unwrap().id;
    model.ranges[1].placement.mark_corrupt(corrupt);
    model.nodes.pop();
    plan(&model.nodes, &mut model.ranges);
    assert!(model.ranges[1].placement.wanted().map(|one| one.node).eq([1]));
    model.rest();
    assert_eq!(model.replicas(2), 2);
}
