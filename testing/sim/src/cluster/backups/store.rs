//! The object stores. A request travels, takes effect, and returns. It may fail before or after its effect, and it may take effect long
//! after it has failed, or after its process has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backup::store::{StoreError, StoreRequest, StoreResult};
use backup::{ChainId, MemoryStore};
use multiraft::{NodeId, RangeId};
use node_core::{ShardId, StoreCall};

use crate::check::Finding;
use crate::cluster::{Action, Cluster, ProcessAction};

/// The maximum time after which a failed request takes effect.
const LATE_US: u64 = 5_000_000;

/// The maximum time for one direction after the faults have ended.
const HEALED_DELAY_US: u64 = 2_000;

#[derive(Default)]
pub(super) struct Stores {
    pub(super) by_url: BTreeMap<String, MemoryStore>,
    pub(super) down_until: Duration,
    /// The last request of a node, and its time.
    pub(super) last_call: Option<(Duration, StoreCall)>,
    /// All chains that have ever had an object, with the name of the newest base.
    pub(super) chains: BTreeMap<ChainId, Option<String>>,
    /// The chains that have got a base after a later one, or after the deletion of their keyspace. The retention of a simulation can
    /// be shorter than a request, so the segments of such a base may have expired.
    pub(super) with_late_base: BTreeSet<ChainId>,
}

/// A request on its way to a store.
pub(crate) struct StoreVisit {
    call: StoreCall,
    /// The node, the process and the shard, if they still wait for the result.
    caller: Option<(NodeId, u64, ShardId)>,
}

impl Cluster {
    fn after_store_delay(&mut self) -> Duration {
        let most_us = if self.healed { HEALED_DELAY_US } else { self.backups.profile.delay_us };
        self.now + Duration::from_micros(self.backups.rng.below(most_us + 1))
    }

    pub(in crate::cluster) fn call_store(&mut self, id: NodeId, shard: ShardId, call: StoreCall) {
        self.tally.count("backup: request");
        self.backups.stores.last_call = Some((self.now, call.clone()));
        let caller = Some((id, self.hosts[&id].incarnation, shard));
        let at = self.after_store_delay();
        self.post(at, Action::VisitStore(Box::new(StoreVisit { call, caller })));
    }

    pub(in crate::cluster) fn visit_store(&mut self, visit: StoreVisit) -> Result<(), Finding> {
        let StoreVisit { call, caller } = visit;
        let Some((id, incarnation, shard)) = caller else {
            self.tally.count("backup: request takes effect late");
            return self.execute_in_store(call).map(drop);
        };
        let token = call.token;
        let mut result = Err(StoreError::Failed("the store is down".to_owned()));
        if self.now < self.backups.stores.down_until {
            self.tally.count("backup: request during an outage");
        } else if self.healed || !self.backups.one_in(self.backups.profile.failure_one_in) {
            result = self.execute_in_store(call)?;
        } else if self.backups.one_in(3) {
            self.tally.count("backup: request fails after its effect");
            let _lost = self.execute_in_store(call)?;
        } else if self.backups.one_in(2) {
            let at = self.now + Duration::from_micros(self.backups.rng.below(LATE_US));
            self.post(at, Action::VisitStore(Box::new(StoreVisit { call, caller: None })));
        }
        let at = self.after_store_delay();
        let answer = ProcessAction::StoreAnswered(shard, token, result);
        self.post(at, Action::Within(id, incarnation, answer));
        Ok(())
    }

    fn execute_in_store(&mut self, call: StoreCall) -> Result<StoreResult, Finding> {
        let url = &call.location.url;
        let store = self.backups.stores.by_url.entry(url.clone()).or_default();
        let result = store.execute(call.request.clone());
        match call.request {
            StoreRequest::Create(name, _) if result.is_ok() => self.object_created(url, name)?,
            StoreRequest::Create(..) => self.tally.count("backup: object exists already"),
            StoreRequest::Delete(names) => {
                self.trace.story(self.now, format_args!("{url} deletes {names:?}"));
                self.tally.add("backup: object expired", names.len() as u64);
            }
            _ => {}
        }
        Ok(result)
    }

    fn object_created(&mut self, url: &str, name: String) -> Result<(), Finding> {
        self.trace.story(self.now, format_args!("{url} creates {name}"));
        self.tally.add("backup: pack", name.contains("/packs/").into());
        let Some(Ok(chain)) = name.split('/').nth(3).map(str::parse::<ChainId>) else {
            return Ok(());
        };
        let range = RangeId(chain.range);
        if !self.backups.listed.get(&range).is_some_and(|listed| listed.urls.contains(url)) {
            return Err(("a keyspace reaches only its permitted targets", format!("{url}/{name}")));
        }
        let is_deleted = self.backups.is_deleted(range);
        let stores = &mut self.backups.stores;
        stores.chains.entry(chain).or_default();
        if name.contains("/bases/") {
            self.tally.count("backup: base");
            let base = Some(name);
            let is_later = |(&other, newest): (&ChainId, &Option<String>)| {
                other.range == range.0 && newest.is_some() && (other, newest) > (chain, &base)
            };
            if is_deleted || stores.chains.iter().any(is_later) {
                stores.with_late_base.insert(chain);
            } else {
                stores.chains.insert(chain, base);
            }
        } else if name.contains("-summary-") {
            self.tally.count("backup: summary");
        } else if name.contains("-copied-") {
            self.tally.count("backup: pieces copied");
        } else if !name.contains("-part-") {
            self.tally.count("backup: segment");
        }
        Ok(())
    }
}
