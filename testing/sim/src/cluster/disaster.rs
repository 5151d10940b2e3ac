//! Ends some simulations with the loss of most nodes, and with a recovery.
//!
//! A recovery may lose acknowledged writes, so this happens after the judge has seen the histories. The remaining nodes
//! crash during the recovery. Afterwards, each keyspace must have everything that a remaining replica had applied, and the
//! cluster must converge again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{
    Catalog as _, JobAction, JobChange, KeyspaceAction, KeyspaceChange, KeyspaceState, Placed,
};
use keyspace::timelines::{CLOCK_ORIGIN_MS, Lineage, TimelineCause};
use multiraft::{NodeId, RangeId};
use node_core::NodeInput;

use super::ranges::{placed_replicas, view_of};
use super::{Action, CONVERGE_WITHIN, Cluster, PROBES, ProcessAction};
use crate::check::{Finding, unreadable};
use crate::plan::ClientRequest;

/// One in this many simulations with several keyspaces has a disaster.
const DISASTER_ONE_IN: u64 = 3;

/// The number of crashes during a recovery.
const CRASHES: u64 = 2;

impl Cluster {
    pub(super) fn end_with_disaster(&mut self) -> Result<(), Finding> {
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(()) };
        let mut lost: Vec<NodeId> = catalog.nodes()?.iter().map(|node| NodeId(node.id)).collect();
        // A member has no machine if the response to its addition was lost.
        lost.retain(|id| self.hosts.contains_key(id));
        if self.plan.profile.ranges == 0 || lost.len() < 3 || self.net.draw(DISASTER_ONE_IN) != 0 {
            return Ok(());
        }
        let mut remaining = vec![lost.swap_remove(self.pick(lost.len()))];
        if lost.len() >= 3 {
            remaining.push(lost.swap_remove(self.pick(lost.len())));
        }
        self.acquire_guarded_locks(&catalog.keyspaces()?)?;
        self.finalize_before_disaster()?;
        // One remaining node misses the last writes.
        let behind = remaining[self.pick(remaining.len())];
        self.crash(behind, false, None);
        for keyspace in catalog.keyspaces()? {
            self.run_for(3 * self.plan.profile.election())?;
            self.probe(keyspace, PROBES[0])?;
        }
        self.run_for(self.plan.profile.election())?;
        self.release_guarded_locks()?;
        self.delay_backups();
        if self.plan.profile.boundaries > 0 {
            self.write_until_disaster(&catalog.keyspaces()?, &remaining)?;
        }
        self.trace.story(self.now, format_args!("DISASTER: {lost:?} are lost"));
        for &id in &lost {
            self.crash(id, true, None);
            self.hosts.entry(id).and_modify(|host| host.corrupt = true);
        }
        self.is_after_disaster = true;
        self.update_oracles()?;
        self.rules.clear();
        self.jobs.forget_sources();
        let applied = self.revisions(&remaining)?;
        self.post(self.now + Duration::from_secs(1), Action::Restart(behind));
        self.use_old_tokens()?;
        self.recover(&lost, &remaining)?;
        self.check_former_holders()?;
        self.converge()?;
        self.check_bumps(&remaining)?;
        let recovered = self.revisions(&remaining)?;
        match recovered.iter().find(|(range, revision)| applied.get(range) > Some(revision)) {
            Some(found) => Err((
                "a recovery keeps what a remaining replica has applied",
                format!("{found:?} of {applied:?}"),
            )),
            None => self.settle_backups(),
        }
    }

    /// A keyspace that a recovery has changed must not use its lost revisions again.
    fn check_bumps(&self, nodes: &[NodeId]) -> Result<(), Finding> {
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(()) };
        for Placed { keyspace, range } in catalog.placed()? {
            let views = nodes.iter().filter_map(|&id| self.view(id, range.id()));
            let Some(view) = views.max_by_key(mvcc::View::compacted) else { continue };
            let timeline = Lineage::of(&view).map_err(unreadable)?.current().unwrap_or_default();
            // The simulator has no other cluster. But one that has forked a moment earlier would have begun here.
            let of_sibling = timeline.time_ms.saturating_sub(CLOCK_ORIGIN_MS + 1) * 100;
            let has_forked = timeline.cause() == TimelineCause::ByRecovery
                && timeline.first_revision > timeline.parent_revision.max(of_sibling.cast_signed())
                && view.compacted().0 >= timeline.first_revision;
            if keyspace.recoveries > 0 && range.sequencer().is_none() && !has_forked {
                return Err((
                    "a recovery bumps the revision",
                    format!("keyspace {}: {timeline:?}", keyspace.name),
                ));
            }
        }
        Ok(())
    }

    /// Whether a node has the sequencer of a lost range, and this sequencer has not bumped the revision since the last recovery.
    fn owes_bump(&self, id: NodeId, lost: &Placed) -> Result<bool, Finding> {
        let Some(sequencer) = lost.range.sequencer().and_then(|sequencer| self.view(id, sequencer))
        else {
            return Ok(false);
        };
        if keyspace::split::Layout::of(&sequencer).map_err(unreadable)?.is_none() {
            return Ok(false);
        }
        let totals = keyspace::split::Totals::of(&sequencer).map_err(unreadable)?;
        Ok(totals.bumped_recoveries() < lost.keyspace.recoveries)
    }

    /// Keeps writes in flight, so that ranges and their sequencers lose different parts of them.
    fn write_until_disaster(
        &mut self,
        keyspaces: &[super::catalog::Keyspace],
        remaining: &[NodeId],
    ) -> Result<(), Finding> {
        if self.net.draw(2) == 0 {
            remaining.iter().try_for_each(|&id| self.restart(id))?;
            self.run_for(3 * self.plan.profile.election())?;
        }
        self.plan.profile.loss_one_in = 4;
        for round in 0..self.net.draw(40) {
            let (key, other) = (self.net.draw(5), self.net.draw(5));
            let request = match round % 4 {
                0 => ClientRequest::DeleteRange { from: key, to: Some(other), prev: false },
                _ => ClientRequest::Put { key, lease: None, prev: false, bytes: 0 },
            };
            keyspaces.iter().try_for_each(|&keyspace| self.probe(keyspace, request).map(drop))?;
            if let Some(id) =
                self.leader().filter(|_| self.plan.profile.splits_and_merges && round % 4 == 0)
            {
                keyspaces.iter().try_for_each(|&keyspace| self.split_or_merge(id, keyspace))?;
            }
            let pause = self.draw_us(self.plan.profile.election_us / 10);
            self.run_for(pause)?;
        }
        self.plan.profile.loss_one_in = 0;
        Ok(())
    }

    pub(super) fn run_for(&mut self, time: Duration) -> Result<(), Finding> {
        let end = self.now + time;
        while self.now < end {
            self.next_event()?;
        }
        Ok(())
    }

    /// The highest revision of each range on these nodes, without what they have applied ahead of their own logs.
    fn revisions(&self, nodes: &[NodeId]) -> Result<BTreeMap<RangeId, i64>, Finding> {
        let mut highest = BTreeMap::new();
        for core in nodes.iter().filter_map(|&id| self.core(id)) {
            for (range, _) in placed_replicas(core)
                .filter(|(_, own)| own.raft().applied() <= own.raft().durable())
            {
                let known = highest.entry(range).or_default();
                *known = view_of(core, range)?.revision().0.max(*known);
            }
        }
        Ok(highest)
    }

    /// Sends one request for a range without a replica. A lost sequencer comes before its data ranges.
    fn replace_lost(
        &mut self,
        id: NodeId,
        Placed { keyspace, range }: &Placed,
    ) -> Result<(), Finding> {
        let change = |action| KeyspaceChange::new(action, &keyspace.name);
        let nodes = self.catalog(id).expect("the node is running").nodes()?;
        if range.sequencer().is_some()
            && !nodes.iter().any(|node| keyspace.rules_of(range).allow(&node.locality))
        {
            // The catalog would refuse the refill, so the operator drops the constraints.
            let rules = Some(placement::Rules::default());
            let mut update = KeyspaceChange { rules, ..change(KeyspaceAction::Update) };
            update.prefix_rules.clone_from(&keyspace.prefix_rules);
            update.prefix_rules.iter_mut().for_each(|prefix| prefix.rules = None);
            return self.change_catalog(id, update.into());
        }
        if range.sequencer().is_some() {
            self.tally.count("split: lost range refilled");
            let refill = KeyspaceChange { range: range.id().0, ..change(KeyspaceAction::Refill) };
            return self.refill(id, refill, &range.span());
        }
        let is_default = keyspace.id() == catalog::KeyspaceId::DEFAULT;
        let action = if is_default { KeyspaceAction::Create } else { KeyspaceAction::Delete };
        self.change_catalog(id, change(action).into())
    }

    /// The node whose log of the catalog is most up to date (Raft §5.4.1). `None` while one of these nodes is down.
    fn most_recent_catalog(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let mut logs = Vec::new();
        for id in nodes {
            let last = self.hosts[id].raft()?.last();
            logs.push((last.term, last.index, *id));
        }
        logs.into_iter().max().map(|(.., id)| id)
    }

    /// Does what `quorate cluster recover` does, again and again. Then refills the lost data ranges, deletes the keyspaces that
    /// have no data any more, or creates `default` again.
    fn recover(&mut self, lost: &[NodeId], remaining: &[NodeId]) -> Result<(), Finding> {
        let (deadline, mut crashes) = (self.now + CONVERGE_WITHIN, 0);
        let mut refilled = BTreeSet::new();
        while self.now < deadline {
            for (&id, &peer) in
                remaining.iter().flat_map(|id| lost.iter().map(move |peer| (id, peer)))
            {
                self.post_within(id, self.now, ProcessAction::Unreachable(peer));
            }
            let pause = self.draw_us(1_000_000);
            self.run_for(pause)?;
            let Some(best) = self.most_recent_catalog(remaining) else { continue };
            let catalog = self.catalog(best).expect("the node is running");
            let (nodes, is_running) =
                (catalog.nodes()?, catalog.records().counts().map_err(unreadable)?.recovery != 0);
            if nodes.len() > remaining.len() && !is_running {
                let token = self.process(best).expect("the node is running").next_token();
                self.step(best, NodeInput::Recover(token, lost.to_vec()))?;
                let change = JobChange {
                    lost: lost.iter().map(|id| id.0).collect(),
                    ..JobChange::new(JobAction::Recover, 0)
                };
                self.change_catalog(best, change.into())?;
            } else if !is_running {
                let placed = catalog.placed()?;
                let is_lost = |one: &&Placed| one.state(&nodes) == KeyspaceState::Lost;
                let Some(gone) = placed.iter().find(is_lost) else {
                    // Like `quorate cluster recover --refill`, the operator waits for the bump that follows a refill.
                    let awaits_bump = |Placed { keyspace, .. }: &Placed| {
                        refilled.contains(&keyspace.id()) && keyspace.owes_bump()
                    };
                    if placed.iter().any(awaits_bump) {
                        continue;
                    }
                    return Ok(());
                };
                // In half of the runs, the operator is slow. The other ranges serve meanwhile, so the bump must not wait.
                if self.plan.seed.is_multiple_of(2) && self.owes_bump(best, gone)? {
                    continue;
                }
                refilled.insert(gone.keyspace.id());
                self.replace_lost(best, gone)?;
            }
            if crashes < CRASHES && self.net.draw(2) == 0 {
                crashes += 1;
                let (id, pause) = (
                    remaining[self.pick(remaining.len())],
                    self.draw_us(2 * self.plan.profile.election_us),
                );
                self.run_for(pause)?;
                self.crash(id, true, None);
                self.rules.values_mut().for_each(|rules| rules.forget_membership_entries(id));
                self.post(self.now + pause, Action::Restart(id));
            }
        }
        Err(("a recovery ends", self.statuses()))
    }
}
