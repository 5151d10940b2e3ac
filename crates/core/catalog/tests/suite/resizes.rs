//! The queue of splits and merges.

use catalog::{
    Catalog as _, Keyspace, KeyspaceAction, KeyspaceChange, Limits, RangeMove, RangeStep,
    ResizeReason, ResizeReport, ResizeRequest, SplitMode,
};
use keyspace::Error;

use crate::{LEADER, Leader, THREE, cluster, observe};

fn with_keyspace(nodes: &[u64], mode: SplitMode) -> Leader {
    let mut leader = cluster(nodes, Limits::default());
    leader
        .request(KeyspaceChange {
            settings: catalog::KeyspaceSettings { split: Some(mode.into()), ..Default::default() },
            ..KeyspaceChange::new(KeyspaceAction::Create, "a")
        })
        .unwrap();
    leader
}

impl Leader {
    fn keyspace(&self) -> Keyspace {
        self.view().keyspace_named("a").unwrap().unwrap()
    }

    /// Returns whether a change is running afterwards.
    fn resize(
        &mut self,
        key: &'static str,
        is_merge: bool,
        reason: ResizeReason,
    ) -> Result<bool, Error> {
        let span_version =
            self.view().locate(&self.keyspace(), key.as_bytes())?.unwrap().span_version;
        self.request(ResizeRequest {
            keyspace: self.keyspace().id().0,
            key: key.into(),
            is_merge,
            reason: reason.into(),
            span_version,
            ..ResizeRequest::default()
        })?;
        Ok(self.keyspace().resizes.running.is_some())
    }

    fn report_prepared(&mut self, prepared: u64) {
        let report = ResizeReport {
            number: self.keyspace().resizes.last_begun,
            prepared,
            ..ResizeReport::default()
        };
        self.step(&self.range("a"), RangeStep::Resize(report));
    }

    /// Reports all steps of all queued changes, and returns the boundaries.
    fn complete_resizes(&mut self) -> Vec<bytes::Bytes> {
        while !self.keyspace().resizes.queue.is_empty() {
            self.report_prepared(self.keyspace().resizes.unprepared.pop().unwrap_or(0));
        }
        self.view().boundaries(&self.keyspace()).unwrap()
    }
}

#[test]
fn a_change_is_cancelled_only_before_all_nodes_are_prepared() {
    let mut leader = with_keyspace(&THREE, SplitMode::Never);
    assert_eq!(leader.resize("g", false, ResizeReason::Operator), Ok(true));
    leader.request(RangeMove { range: leader.range("a").id().0, from: 0, to: 8 }).unwrap_err();
    observe(&mut leader, &[LEADER, 8]);
    leader.report_prepared(8);
    assert_eq!(
        (leader.keyspace().resizes.running, leader.view().counts().unwrap().data_ranges),
        (None, 0)
    );
    observe(&mut leader, &THREE);
    [0].into_iter().chain(THREE).for_each(|node| leader.report_prepared(node));
    observe(&mut leader, &[LEADER, 8]);
    leader.report_prepared(8);
    assert!(leader.keyspace().resizes.permitted().is_some());
    leader.change(KeyspaceAction::Delete, "a").unwrap();
    assert_eq!(
        (leader.view().counts().unwrap().data_ranges, leader.view().all_placed().unwrap().len()),
        (0, 1)
    );
}

#[test]
fn the_progress_of_a_merge_is_shown_and_does_not_end_it() {
    let mut leader = with_keyspace(&THREE, SplitMode::Never);
    leader.resize("g", false, ResizeReason::Operator).unwrap();
    leader.complete_resizes();
    leader.resize("g", true, ResizeReason::Operator).unwrap();
    for node in THREE {
        leader.report_prepared(node);
    }
    // The second report is late.
    for copied_percent in [Some(40), Some(20)] {
        let number = leader.keyspace().resizes.last_begun;
        let report = ResizeReport { number, copied_percent, ..ResizeReport::default() };
        leader.step(&leader.range("a"), RangeStep::Resize(report));
    }
    let reason = leader.keyspace().resize_waits_for(&leader.view(), &[]).unwrap().unwrap();
    assert!(reason.ends_with("which have copied 40 % of the keys"), "{reason}");
    assert!(leader.complete_resizes().is_empty());
    assert_eq!(leader.keyspace().resizes.copied_percent, 0);
}

#[test]
fn the_rules_of_a_new_prefix_wait_for_the_split_at_its_end() {
    let mut leader = with_keyspace(&THREE, SplitMode::Never);
    leader.resize("eu/5", false, ResizeReason::Operator).unwrap();
    leader.complete_resizes();
    let rules = Some(placement::Rules { replicas: 1, ..Default::default() });
    let prefix_rules = vec![catalog::PrefixRules { prefix: "eu/".into(), rules }];
    leader
        .request(KeyspaceChange {
            prefix_rules,
            ..KeyspaceChange::new(KeyspaceAction::Update, "a")
        })
        .unwrap();
    let replicas = |leader: &Leader| {
        ["eu/7", "us/1"].map(|key| {
            let range = leader.view().locate(&leader.keyspace(), key.as_bytes()).unwrap().unwrap();
            leader.keyspace().rules_of(&range).target()
        })
    };
    assert_eq!(replicas(&leader), [3, 3]);
    leader.complete_resizes();
    assert_eq!(replicas(&leader), [1, 3]);
}

#[test]
fn automatic_merges_remove_only_automatic_boundaries() {
    let mut leader = with_keyspace(&THREE, SplitMode::Always);
    for (key, reason) in
        [("g", ResizeReason::Size), ("n", ResizeReason::Size), ("n", ResizeReason::Operator)]
    {
        leader.resize(key, false, reason).unwrap();
        leader.complete_resizes();
    }
    leader.resize("n", true, ResizeReason::Idle).unwrap_err();
    leader.resize("g", true, ResizeReason::Idle).unwrap();
    assert_eq!(leader.complete_resizes(), ["n"]);
    leader.resize("n", true, ResizeReason::Operator).unwrap();
    assert!(leader.complete_resizes().is_empty() && leader.keyspace().is_split());
    let root = leader.view().placed(leader.range("a").id()).unwrap().unwrap();
    assert_eq!(
        leader.view().founding_row(&root),
        Ok(None),
        "a late founder begins as the only range"
    );
}

#[test]
fn automatic_splits_need_a_mode_and_nodes_that_make_them_useful() {
    let six = [LEADER, 8, 9, 10, 11, 12];
    for (nodes, mode, reason, expected) in [
        (6, SplitMode::Never, ResizeReason::Size, false),
        (5, SplitMode::OnDemand, ResizeReason::Size, false),
        (6, SplitMode::OnDemand, ResizeReason::Size, true),
        (3, SplitMode::Always, ResizeReason::Load, false),
        (4, SplitMode::Always, ResizeReason::Load, true),
        (5, SplitMode::OnDemand, ResizeReason::Load, false),
        (6, SplitMode::OnDemand, ResizeReason::Load, true),
        (6, SplitMode::Never, ResizeReason::Load, false),
    ] {
        let mut leader = with_keyspace(&six[..nodes], mode);
        leader.facts.survey.loads =
            leader.range("a").placement.wanted().map(|one| (one.node, 5000)).collect();
        assert_eq!(leader.resize("g", false, reason), Ok(expected), "{nodes} {mode:?} {reason}");
    }
}

#[test]
fn a_first_split_for_load_adds_all_its_boundaries_if_enough_nodes_have_little_load() {
    let six = [LEADER, 8, 9, 10, 11, 12];
    for (loaded_nodes, expected) in [(3, &["g", "n", "t"][..]), (4, &[])] {
        let mut leader = with_keyspace(&six, SplitMode::OnDemand);
        let mut nodes = six;
        nodes.sort_by_key(|&node| leader.range("a").placement.on(node).is_none());
        leader.facts.survey.loads = nodes[..loaded_nodes].iter().map(|&node| (node, 50)).collect();
        let request = ResizeRequest {
            keyspace: leader.keyspace().id().0,
            key: "n".into(),
            further_keys: vec!["g".into(), "t".into()],
            reason: ResizeReason::Load.into(),
            ..ResizeRequest::default()
        };
        leader.request(request).unwrap();
        assert_eq!(leader.complete_resizes(), expected);
    }
}

#[test]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("resizes");
    search.variant("FoundsWithLatestSpan", None, 0..1, |_| {
        automatic_merges_remove_only_automatic_boundaries();
        Ok(())
    });
    search.end();
}
