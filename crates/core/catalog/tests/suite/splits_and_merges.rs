//! The queue of splits and merges.

use catalog::{
    Catalog as _, Keyspace, KeyspaceAction, KeyspaceChange, Limits, RangeMove, RangeStep,
    SplitMergeReason, SplitMergeReport, SplitMergeRequest, SplitMode,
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
    fn split_or_merge(
        &mut self,
        key: &'static str,
        is_merge: bool,
        reason: SplitMergeReason,
    ) -> Result<bool, Error> {
        let span_version =
            self.view().locate(&self.keyspace(), key.as_bytes())?.unwrap().span_version;
        self.request(SplitMergeRequest {
            keyspace: self.keyspace().id().0,
            key: key.into(),
            is_merge,
            reason: reason.into(),
            span_version,
            ..SplitMergeRequest::default()
        })?;
        Ok(self.keyspace().splits_and_merges.running.is_some())
    }

    fn report_prepared(&mut self, prepared: u64) {
        let report = SplitMergeReport {
            number: self.keyspace().splits_and_merges.last_begun,
            prepared,
            ..SplitMergeReport::default()
        };
        self.step(&self.range("a"), RangeStep::SplitOrMerge(report));
    }

    /// Reports all steps of all queued changes, and returns the boundaries.
    fn complete_splits_and_merges(&mut self) -> Vec<bytes::Bytes> {
        while !self.keyspace().splits_and_merges.queue.is_empty() {
            self.report_prepared(self.keyspace().splits_and_merges.unprepared.pop().unwrap_or(0));
        }
        self.view().boundaries(&self.keyspace()).unwrap()
    }
}

#[test]
fn a_change_is_cancelled_only_before_all_nodes_are_prepared() {
    let mut leader = with_keyspace(&THREE, SplitMode::Never);
    assert_eq!(leader.split_or_merge("g", false, SplitMergeReason::Operator), Ok(true));
    leader.request(RangeMove { range: leader.range("a").id().0, from: 0, to: 8 }).unwrap_err();
    observe(&mut leader, &[LEADER, 8]);
    leader.report_prepared(8);
    assert_eq!(
        (leader.keyspace().splits_and_merges.running, leader.view().counts().unwrap().data_ranges),
        (None, 0)
    );
    observe(&mut leader, &THREE);
    [0].into_iter().chain(THREE).for_each(|node| leader.report_prepared(node));
    observe(&mut leader, &[LEADER, 8]);
    leader.report_prepared(8);
    assert!(leader.keyspace().splits_and_merges.permitted().is_some());
    leader.change(KeyspaceAction::Delete, "a").unwrap();
    assert_eq!(
        (leader.view().counts().unwrap().data_ranges, leader.view().all_placed().unwrap().len()),
        (0, 1)
    );
}

#[test]
fn the_progress_of_a_merge_is_shown_and_does_not_end_it() {
    let mut leader = with_keyspace(&THREE, SplitMode::Never);
    leader.split_or_merge("g", false, SplitMergeReason::Operator).unwrap();
    leader.complete_splits_and_merges();
    leader.split_or_merge("g", true, SplitMergeReason::Operator).unwrap();
    for node in THREE {
        leader.report_prepared(node);
    }
    // The second report is late.
    for copied_percent in [Some(40), Some(20)] {
        let number = leader.keyspace().splits_and_merges.last_begun;
        let report = SplitMergeReport { number, copied_percent, ..SplitMergeReport::default() };
        leader.step(&leader.range("a"), RangeStep::SplitOrMerge(report));
    }
    let reason = leader.keyspace().split_or_merge_waits_for(&leader.view(), &[]).unwrap().unwrap();
    assert!(reason.ends_with("which have copied 40 % of the keys"), "{reason}");
    assert!(leader.complete_splits_and_merges().is_empty());
    assert_eq!(leader.keyspace().splits_and_merges.copied_percent, 0);
}

#[test]
fn the_rules_of_a_new_prefix_wait_for_the_split_at_its_end() {
    let mut leader = with_keyspace(&THREE, SplitMode::Never);
    leader.split_or_merge("eu/5", false, SplitMergeReason::Operator).unwrap();
    leader.complete_splits_and_merges();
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
    leader.complete_splits_and_merges();
    assert_eq!(replicas(&leader), [1, 3]);
}

#[test]
fn automatic_merges_remove_only_automatic_boundaries() {
    let mut leader = with_keyspace(&THREE, SplitMode::Always);
    for (key, reason) in [
        ("g", SplitMergeReason::Size),
        ("n", SplitMergeReason::Size),
        ("n", SplitMergeReason::Operator),
    ] {
        leader.split_or_merge(key, false, reason).unwrap();
        leader.complete_splits_and_merges();
    }
    leader.split_or_merge("n", true, SplitMergeReason::Idle).unwrap_err();
    leader.split_or_merge("g", true, SplitMergeReason::Idle).unwrap();
    assert_eq!(leader.complete_splits_and_merges(), ["n"]);
    leader.split_or_merge("n", true, SplitMergeReason::Operator).unwrap();
    assert!(leader.complete_splits_and_merges().is_empty() && leader.keyspace().is_split());
    let sequencer = leader.view().placed(leader.range("a").id()).unwrap().unwrap();
    assert_eq!(
        leader.view().bootstrap_row(&sequencer),
        Ok(None),
        "a late initial member begins as the only range"
    );
}

#[test]
fn automatic_splits_need_a_mode_and_nodes_that_make_them_useful() {
    let six = [LEADER, 8, 9, 10, 11, 12];
    for (nodes, mode, reason, expected) in [
        (6, SplitMode::Never, SplitMergeReason::Size, false),
        (5, SplitMode::OnDemand, SplitMergeReason::Size, false),
        (6, SplitMode::OnDemand, SplitMergeReason::Size, true),
        (3, SplitMode::Always, SplitMergeReason::Load, false),
        (4, SplitMode::Always, SplitMergeReason::Load, true),
        (5, SplitMode::OnDemand, SplitMergeReason::Load, false),
        (6, SplitMode::OnDemand, SplitMergeReason::Load, true),
        (6, SplitMode::Never, SplitMergeReason::Load, false),
    ] {
        let mut leader = with_keyspace(&six[..nodes], mode);
        leader.facts.survey.loads =
            leader.range("a").placement.wanted().map(|one| (one.node, 5000)).collect();
        assert_eq!(
            leader.split_or_merge("g", false, reason),
            Ok(expected),
            "{nodes} {mode:?} {reason}"
        );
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
        let request = SplitMergeRequest {
            keyspace: leader.keyspace().id().0,
            key: "n".into(),
            further_keys: vec!["g".into(), "t".into()],
            reason: SplitMergeReason::Load.into(),
            ..SplitMergeRequest::default()
        };
        leader.request(request).unwrap();
        assert_eq!(leader.complete_splits_and_merges(), expected);
    }
}

#[test]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("splits and merges");
    search.variant("BootstrapsWithLatestSpan", None, 0..1, |_| {
        automatic_merges_remove_only_automatic_boundaries();
        Ok(())
    });
    search.end();
}
