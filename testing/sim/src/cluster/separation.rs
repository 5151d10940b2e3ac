//! Ends some simulations as a copy of their cluster (N3). All nodes lose power, and start with a [`Relocation`].
//!
//! The copy never calls the object store of its original. Each keyspace has a new timeline before any node would serve clients.

use std::collections::BTreeMap;

use catalog::{Catalog as _, KeyspaceId, KeyspacePhase, Placed, Relocation};
use keyspace::timelines::{Lineage, Timeline, TimelineCause};
use multiraft::NodeId;

use super::{Action, CONVERGE_WITHIN, Cluster};
use crate::check::{Finding, unreadable};

/// One in this many simulations with several keyspaces and no disaster ends like this.
const COPY_ONE_IN: u64 = 3;

/// The number of crashes during the separation.
const CRASHES: u64 = 2;

impl Cluster {
    pub(super) fn end_as_copy(&mut self) -> Result<(), Finding> {
        if self.plan.profile.ranges == 0
            || self.is_after_disaster
            || self.net.draw(COPY_ONE_IN) != 0
        {
            return Ok(());
        }
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(()) };
        let mut nodes = Vec::from_iter(catalog.nodes()?.iter().map(|node| NodeId(node.id)));
        // A member has no machine if the response to its addition was lost.
        nodes.retain(|id| self.hosts.contains_key(id));
        let before = self.timelines(&catalog.placed()?, &nodes)?;
        self.trace.story(self.now, format_args!("all disks are COPIED"));
        self.tally.count("cluster copied");
        let copy = Relocation { copy: Some(1), ..Relocation::default() };
        for &id in &nodes {
            let relocation = Relocation { nonce: id.0, ..copy.clone() };
            node_core::boot::write_relocation(&self.hosts[&id].side_files(), &relocation)
                .map_err(unreadable)?;
            self.cut_power_briefly(id);
        }
        self.is_after_disaster = true;
        self.update_oracles()?;
        self.rules.clear();
        self.jobs.forget_sources();
        let deadline = self.now + CONVERGE_WITHIN;
        let mut crashes = 0;
        let separated = loop {
            let pause = self.draw_us(self.plan.profile.election_us);
            self.run_for(pause)?;
            let id = nodes[self.pick(nodes.len())];
            let Some(view) = self.view(id, catalog::SYSTEM_RANGE) else { continue };
            let Some(obstacle) = copy.obstacle(&view).map_err(unreadable)? else { break view };
            if self.now > deadline {
                return Err((
                    "a copy separates from its original",
                    format!("{obstacle}{}", self.describe_keyspaces()),
                ));
            }
            if crashes < CRASHES
                && !copy.is_of_original(&view).map_err(unreadable)?
                && self.net.draw(4) == 0
            {
                crashes += 1;
                self.cut_power_briefly(id);
            }
        };
        let placed = separated.all_placed().map_err(unreadable)?;
        if let Some(late) = placed.iter().find(|one| one.keyspace.copy_nonce.is_some()) {
            return Err(("a copy serves only its own timelines", late.keyspace.name.clone()));
        }
        self.converge()?;
        for (id, new) in self.timelines(&placed, &nodes)? {
            let has_forked =
                new.cause() == TimelineCause::ByCopy && new.first_revision > new.parent_revision;
            if before.get(&id).is_some_and(|old| old.id == new.id || !has_forked) {
                return Err(("a copy serves only its own timelines", format!("{id:?}: {new:?}")));
            }
        }
        Ok(())
    }

    pub(super) fn check_may_call_store(&self, id: NodeId) -> Result<(), Finding> {
        match self.hosts[&id].relocation.copy {
            Some(_) => {
                Err(("a copy leaves the backups of its original alone", format!("n{:x}", id.0)))
            }
            None => Ok(()),
        }
    }

    pub(super) fn cut_power_briefly(&mut self, id: NodeId) {
        self.crash(id, true, None);
        let pause = self.draw_us(self.plan.profile.election_us);
        self.post(self.now + pause, Action::Restart(id));
    }

    /// The current timeline of each of these keyspaces that is ready.
    fn timelines(
        &self,
        all: &[Placed],
        nodes: &[NodeId],
    ) -> Result<BTreeMap<KeyspaceId, Timeline>, Finding> {
        let mut found = BTreeMap::new();
        for Placed { keyspace, range } in all.iter().filter(|one| one.range.sequencer().is_none()) {
            let latest = nodes
                .iter()
                .filter_map(|&id| self.view(id, range.id()))
                .max_by_key(mvcc::View::applied);
            if let Some(view) = latest.filter(|_| keyspace.phase() == KeyspacePhase::Ready) {
                found.insert(
                    keyspace.id(),
                    Lineage::of(&view).map_err(unreadable)?.current().unwrap_or_default(),
                );
            }
        }
        Ok(found)
    }
}
