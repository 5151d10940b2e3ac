//! Opens and manages keyspaces.

use std::sync::Arc;
use std::time::{Duration, Instant};

use catalog::{
    Catalog as _, KeyspaceAction, KeyspaceChange, KeyspaceId, KeyspacePhase, Placed,
    RangeDescriptor,
};
use keyspace::{Caller, Command, Error};
use multiraft::RangeId;
use mvcc::View;
use node_core::Input;

use super::{Handle, NodeResources};
use crate::runtime::Reply;

/// The longest time between two checks whether a new keyspace has a leader.
const POLL: Duration = Duration::from_millis(20);

/// The number of election timeouts between two changes of a leader that the clients of a keyspace cause at one node.
const LEADER_PAUSE_TIMEOUTS: u32 = 3;

impl NodeResources {
    /// The name of the keyspace of a range, for the log. `None` if the catalog of this node does not have the range.
    pub(crate) fn keyspace_name(&self, range: RangeId) -> Option<String> {
        if range == self.catalog.range {
            return Some(catalog::SYSTEM_KEYSPACE.to_owned());
        }
        Some(self.catalog.view().placed(range).ok()??.keyspace.name)
    }
}

impl Handle {
    /// The name of the keyspace that this handle uses.
    #[must_use]
    pub fn keyspace_name(&self) -> &str {
        &self.name
    }

    /// The id of that keyspace. No other keyspace of the cluster ever has it.
    #[must_use]
    pub fn keyspace_id(&self) -> KeyspaceId {
        self.id
    }

    /// The range that has its keys.
    #[must_use]
    pub fn range(&self) -> RangeId {
        self.served.range
    }

    /// Why this handle no longer works, if it does not: [`Error::KeyspaceNotFound`] after a deletion, and
    /// [`Error::NoReplica`] if the replica moves to another node. Its subscriptions end then.
    #[must_use]
    pub fn ended(&self) -> Option<Error> {
        self.served.ended()
    }

    /// A handle for the catalog.
    #[must_use]
    pub fn catalog(&self) -> Handle {
        Handle::new(Arc::clone(&self.shared), &self.inbox)
    }

    /// A handle for another keyspace. The keyspace needs more memory as long as the handle exists.
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`] and [`Error::KeyspaceNotReady`]. [`Error::NoReplica`] if other nodes serve it: see
    /// [`Handle::placement`]. Errors of a linearizable read, if this member does not know the keyspace, or uses it for the first
    /// time since its start.
    pub async fn keyspace(&self, name: &str) -> Result<Handle, Error> {
        let catalog = self.catalog();
        if name == catalog::SYSTEM_KEYSPACE {
            return Ok(catalog);
        }
        let find = |view: View| match view.keyspace_named(name)? {
            Some(found) if found.phase() == KeyspacePhase::Ready => {
                view.first_range(&found)?.ok_or(Error::KeyspaceNotReady)
            }
            Some(_) => Err(Error::KeyspaceNotReady),
            None => Err(Error::KeyspaceNotFound),
        };
        let known = find(catalog.view());
        let found = match known {
            Ok(found) => found,
            Err(_) => find(catalog.read_index().await?)?,
        };
        self.open(name, &found).await
    }

    /// A handle for one data range of this keyspace, for the requests that concern a single range, such as a corruption check.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if this member does not serve such a range. Errors of a linearizable read, if it uses the range for the
    /// first time since its start.
    pub async fn data_range(&self, range: RangeId) -> Result<Handle, Error> {
        let found = self.shared.catalog.view().descriptor(range)?;
        let found = found.filter(|found| found.sequencer() == Some(self.range()));
        self.open(&self.name, &found.ok_or(Error::NoReplica)?).await
    }

    async fn open(&self, name: &str, found: &RangeDescriptor) -> Result<Handle, Error> {
        if !found.placement.serving().any(|replica| replica.node == self.member_id()) {
            return Err(Error::NoReplica);
        }
        let reply = |sender| Reply::Open(found.id(), sender);
        let inbox = self.inbox.of(self.inbox.shards().of_descriptor(found));
        let seen = self.shared.catalog.view().applied().index;
        let opening = Handle { inbox, name: name.into(), id: found.keyspace(), ..self.clone() };
        let served = opening
            .ask(reply, |token| Input::After(seen, Input::Open(found.id(), token).into()))
            .await?;
        Ok(Handle { served, ..opening })
    }

    /// While the result exists, a crash of the calling thread counts against the range of this handle. Never hold it across an `await`.
    #[must_use]
    pub fn blame(&self) -> node_core::Blame {
        self.shared.crash_file.watch_this_thread();
        node_core::Blame::on(self.range())
    }

    /// Changes or deletes a keyspace, if the caller is an administrator of the cluster.
    ///
    /// # Errors
    /// Those of the change, and of [`Handle::execute`].
    pub async fn change_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
    ) -> Result<(), Error> {
        self.catalog().submit(Command::new(caller, change.into())).await.map(drop)
    }

    /// Changes where keyspaces are backed up.
    ///
    /// # Errors
    /// Those of the change, and of [`Handle::execute`].
    pub async fn change_backups(
        &self,
        caller: Caller,
        change: catalog::BackupChange,
    ) -> Result<(), Error> {
        self.catalog().submit(Command::new(caller, change.into())).await.map(drop)
    }

    /// The clients with which this node reaches object stores.
    #[must_use]
    pub fn stores(&self) -> std::sync::Arc<dyn backup::store::Stores> {
        self.shared.stores.clone()
    }

    /// Stores in the catalog which node should lead this keyspace, and returns true. Returns false if the keyspace is replicated on all
    /// members, because its placement names no leader. All nodes must write this change, and no quota limits it. So the next change has to
    /// wait for a pause.
    pub(super) async fn name_leader(&self, node: u64) -> Result<bool, Error> {
        let mut next_at = self.served.next_leader_at.lock().await;
        let found = self.shared.catalog.view().placed(self.range())?;
        let Some(Placed { range, .. }) =
            found.filter(|one| !one.keyspace.rules.replicated_on_all_members)
        else {
            return Ok(false);
        };
        if !range.placement.serving().any(|replica| replica.node == node) {
            return Err(Error::BadLeaderTransferee);
        }
        if range.placement.leader == node {
            return Ok(true);
        }
        tokio::time::sleep_until(*next_at).await;
        if self.range_status().leader != Some(self.shared.node) {
            return Err(Error::NotLeader);
        }
        *next_at = tokio::time::Instant::now() + LEADER_PAUSE_TIMEOUTS * self.election_timeout();
        let change = KeyspaceChange::new(KeyspaceAction::SetLeader, &self.name);
        let change = KeyspaceChange { id: self.id.0, node, ..change };
        self.change_keyspace(Caller::Node, change).await.map(|()| true)
    }

    /// Creates an empty keyspace with the name and the settings of `change`. If this member has a replica, waits until it
    /// has a leader. The keyspace begins at the first revision, because only [a job](Handle::load_keyspace) can bump it.
    ///
    /// # Errors
    /// Those of [`Handle::change_keyspace`]. After [`Error::Timeout`], the keyspace may exist.
    pub async fn create_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
    ) -> Result<Placed, Error> {
        let name = change.name.clone();
        self.change_keyspace(
            caller,
            KeyspaceChange {
                action: KeyspaceAction::Create.into(),
                load: None,
                bump_revision: Some(0),
                ..change
            },
        )
        .await?;
        // A node with a full disk receives the response without applying the entry.
        let keyspace = self.created(&name).await?.ok_or(Error::Timeout)?;
        let began = Instant::now();
        let range = keyspace.range.id();
        // The controller may move the replica away at any time. This member never hears of a leader after that.
        while self.has_replica(range)? {
            // A read would wake the range.
            let report = self.describe(vec![range]).await.unwrap_or_default();
            if report.iter().any(|report| report.leader.is_some()) {
                break;
            }
            if began.elapsed() >= self.shared.request_timeout {
                return Err(Error::Timeout);
            }
            tokio::time::sleep(POLL.min(began.elapsed() / 2)).await;
        }
        Ok(keyspace)
    }

    /// Whether the latest catalog of this member lets it serve a range.
    fn has_replica(&self, range: RangeId) -> Result<bool, Error> {
        let Some(placed) = self.shared.catalog.view().placed(range)? else { return Ok(false) };
        Ok(placed.range.placement.serving().any(|replica| replica.node == self.member_id()))
    }

    /// The records of a new keyspace.
    pub(super) async fn created(&self, name: &str) -> Result<Option<Placed>, Error> {
        let Some(keyspace) = self.shared.catalog.view().keyspace_named(name)? else {
            return Ok(None);
        };
        self.wait_for_voters(&keyspace.rules.survive).await;
        // Replicas may have moved in the meantime.
        self.shared.catalog.view().placed_keyspace(keyspace.id())
    }
}
