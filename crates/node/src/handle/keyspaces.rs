//! Opens and manages keyspaces.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd::{
    Caller, Command, Error, Keyspace, KeyspaceAction, KeyspaceChange, KeyspacePhase, Keyspaces,
    Origin, Request,
};
use mvcc::View;
use placement::{Disk, Duty, Node};
use proto::etcdserverpb as pb;
use store::RangeId;
use tokio::sync::oneshot;

use super::Handle;
use crate::core::{Input, RangeReport};
use crate::runtime::{Event, LoadError, Reply, load};

/// The longest time between two checks whether a new keyspace has a leader, or all its replicas.
const POLL: Duration = Duration::from_millis(20);

/// The number of election timeouts between two changes of a leader that the clients of a keyspace cause at one node.
const LEADER_PAUSE_TIMEOUTS: u32 = 3;

/// The data of a new keyspace.
pub enum Content {
    /// None.
    Empty,
    /// The state of another keyspace.
    Copy(View),
    /// The chunks of an [exported](View::export) state. The iterator may block.
    Chunks(Box<dyn Iterator<Item = Result<Bytes, Error>> + Send>),
}

/// Who may use a new keyspace.
pub enum Access {
    /// The keyspace keeps the users of its data. If authentication is disabled there, it serves all clients.
    Unchanged,
    /// Like `Unchanged`, but the member refuses data in which authentication is disabled.
    Protected,
    /// Authentication is enabled, and the user `root` has the password with this hash.
    Root(String),
}

impl Handle {
    /// The name of the keyspace that this handle uses.
    #[must_use]
    pub fn keyspace_name(&self) -> &str {
        &self.name
    }

    /// The id of that keyspace. No other keyspace of the cluster ever has it.
    #[must_use]
    pub fn keyspace_id(&self) -> u64 {
        self.served.range.0
    }

    /// Why this handle no longer works, if it does not: [`Error::KeyspaceNotFound`] after a deletion, and
    /// [`Error::NoReplica`] if the replica moves to another node. Its subscriptions end then.
    #[must_use]
    pub fn ended(&self) -> Option<Error> {
        self.served.ended()
    }

    /// A handle for the keyspace `default`. Its state also contains the members and the list of keyspaces.
    #[must_use]
    pub fn default_keyspace(&self) -> Handle {
        let (served, name) = (Arc::clone(&self.shared.default), etcd::DEFAULT_KEYSPACE.into());
        Handle { served, name, ..self.clone() }
    }

    /// A handle for another keyspace. The keyspace needs more memory as long as the handle exists.
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`] and [`Error::KeyspaceNotReady`]. [`Error::NoReplica`] if other nodes serve it: see
    /// [`Handle::route`]. Errors of a linearizable read, if this member does not know the keyspace, or uses it for the first
    /// time since its start.
    pub async fn keyspace(&self, name: &str) -> Result<Handle, Error> {
        let cluster = self.default_keyspace();
        if name == etcd::DEFAULT_KEYSPACE {
            return Ok(cluster);
        }
        let find = |view: View| match Keyspaces(&view).by_name(name)? {
            Some(found) if found.phase() == KeyspacePhase::Ready => Ok(found),
            Some(_) => Err(Error::KeyspaceNotReady),
            None => Err(Error::KeyspaceNotFound),
        };
        let known = find(cluster.view());
        let found = match known {
            Ok(found) => found,
            Err(_) => find(cluster.read_index().await?)?,
        };
        if !found.placement.serving().any(|replica| replica.node == self.member_id()) {
            return Err(Error::NoReplica);
        }
        self.open(RangeId(found.id), name).await
    }

    async fn open(&self, range: RangeId, name: &str) -> Result<Handle, Error> {
        let reply = |sender| Reply::Open(range, sender);
        let served = self.ask(reply, |token| Input::Open(range, token)).await?;
        Ok(Handle { served, name: name.into(), ..self.clone() })
    }

    /// Changes the list of keyspaces, if the caller has the role `root` in the keyspace `default`.
    ///
    /// # Errors
    /// Those of the change, and of [`Handle::execute`].
    pub async fn change_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
    ) -> Result<(), Error> {
        let command = Command { caller, request: Request::Keyspace(Box::new(change)) };
        self.default_keyspace().execute_as(command).await.map(drop)
    }

    /// Stores the node that should lead this keyspace, unless the list names it already. All nodes must write this change,
    /// and no quota limits it. So the next one has to wait.
    pub(super) async fn name_leader(&self, node: u64) -> Result<(), Error> {
        let mut next_at = self.served.next_leader_at.lock().await;
        let found = Keyspaces(&self.shared.default.view()).by_id(self.keyspace_id())?;
        let placement = found.ok_or(Error::KeyspaceNotFound)?.placement;
        if !placement.serving().any(|replica| replica.node == node) {
            return Err(Error::BadLeaderTransferee);
        }
        if placement.leader == node {
            return Ok(());
        }
        tokio::time::sleep_until(*next_at).await;
        if self.range_status().leader != Some(self.shared.node) {
            return Err(Error::NotLeader);
        }
        *next_at = tokio::time::Instant::now() + LEADER_PAUSE_TIMEOUTS * self.election_timeout();
        let change = KeyspaceChange::new(KeyspaceAction::SetLeader, &self.name);
        let change = KeyspaceChange { id: self.keyspace_id(), node, ..change };
        self.change_keyspace(Caller::Member, change).await
    }

    /// Creates an empty keyspace with the name and the settings of `change`. If this member has a replica, waits until it
    /// has a leader.
    ///
    /// # Errors
    /// Those of [`Handle::change_keyspace`]. After [`Error::Timeout`], the keyspace may exist.
    pub async fn create_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
    ) -> Result<Keyspace, Error> {
        let change = KeyspaceChange { action: KeyspaceAction::Create.into(), ..change };
        let keyspace = self.add_keyspace(caller, change).await?;
        if keyspace.placement.on(self.member_id()).is_none() {
            return Ok(keyspace);
        }
        // A read would wake the range.
        let (began, range) = (Instant::now(), RangeId(keyspace.id));
        loop {
            let report = self.describe(vec![range]).await.unwrap_or_default();
            if report.iter().any(|report| report.leader.is_some()) {
                return Ok(keyspace);
            }
            if began.elapsed() >= self.shared.request_timeout {
                return Err(Error::Timeout);
            }
            tokio::time::sleep(POLL.min(began.elapsed() / 2)).await;
        }
    }

    async fn add_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
    ) -> Result<Keyspace, Error> {
        let name = change.name.clone();
        self.change_keyspace(caller, change).await?;
        // A member with a full disk receives the response without applying the entry.
        Keyspaces(&self.shared.default.view()).by_name(&name)?.ok_or(Error::Timeout)
    }

    /// Creates a keyspace with data or with a user. This member writes the data and sends it to the others. Clients can
    /// use the keyspace when it has its replicas.
    ///
    /// # Errors
    /// After an error, the member tries to delete the keyspace. If that fails, or if the future is dropped, the keyspace
    /// remains in the list, but never becomes ready. After an error in the last step it may be ready.
    pub async fn load_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
        (content, access): (Content, Access),
    ) -> Result<Keyspace, LoadError> {
        let (action, node) = (KeyspaceAction::Begin.into(), self.member_id());
        let keyspace = self.add_keyspace(caller, KeyspaceChange { action, node, ..change }).await?;
        let name = &keyspace.name;
        if keyspace.phase() != KeyspacePhase::Loading || keyspace.placement.on(node).is_none() {
            // Another administrator has replaced it meanwhile.
            return Err(Error::KeyspaceExists.into());
        }
        let range = RangeId(keyspace.id);
        let change = |action| {
            let change = KeyspaceChange { id: keyspace.id, ..KeyspaceChange::new(action, name) };
            self.change_keyspace(Caller::Member, change)
        };
        let steps = async {
            if !matches!(content, Content::Empty) {
                self.load(range, content).await?;
            }
            change(KeyspaceAction::Advance).await?;
            let loaded = self.open(range, name).await?;
            loaded.set_access(access).await?;
            let cost_max = self.limits().bcrypt_cost_max;
            if let Some(user) = etcd::user_with_costly_password(&loaded.view(), cost_max)? {
                let (user, error) = (mvcc::shown_key(&user), Error::PasswordCostTooHigh);
                return Err(LoadError::Invalid(format!("user {user}: {error}")));
            }
            change(KeyspaceAction::Advance).await?;
            self.wait_for_replicas(range).await?;
            Ok::<_, LoadError>(change(KeyspaceAction::Advance).await?)
        };
        if let Err(error) = steps.await {
            let _ = change(KeyspaceAction::Abort).await;
            return Err(error);
        }
        Ok(Keyspaces(&self.shared.default.view()).by_id(range.0)?.ok_or(Error::KeyspaceNotFound)?)
    }

    async fn set_access(&self, access: Access) -> Result<(), Error> {
        let hashed_password = match access {
            Access::Protected if !etcd::Permissions::default().is_enabled(&self.view())? => {
                return Err(Error::KeyspaceUnprotected);
            }
            Access::Unchanged | Access::Protected => return Ok(()),
            Access::Root(hash) => hash,
        };
        let execute = |request| self.execute_as(Command { caller: Caller::Member, request });
        // etcd's calls cannot give a password to a user that was created without one, so a new user replaces it.
        execute(Request::AuthDisable(pb::AuthDisableRequest {})).await?;
        match execute(Request::UserDelete(pb::AuthUserDeleteRequest { name: "root".into() })).await
        {
            Ok(_) | Err(Error::UserNotFound) => {}
            Err(error) => return Err(error),
        }
        let name = "root".into();
        let add = pb::AuthUserAddRequest { name, hashed_password, ..Default::default() };
        execute(Request::UserAdd(add)).await?;
        let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        execute(Request::UserGrantRole(grant)).await?;
        execute(Request::AuthEnable(pb::AuthEnableRequest {})).await.map(drop)
    }

    async fn load(&self, range: RangeId, content: Content) -> Result<(), LoadError> {
        let (inbox, pacer) = (self.inbox.clone(), self.pacer());
        let (sender, result) = oneshot::channel();
        let work = move || {
            let target = inbox.ask(Reply::Import, |token| Input::LoadBegins(range, token));
            let target = target.blocking_recv().ok().flatten().ok_or(Error::KeyspaceNotFound)?;
            let loaded = match content {
                Content::Empty => unreachable!("an empty keyspace has nothing to load"),
                Content::Chunks(mut chunks) => load(target, &mut chunks, Origin::Outside, &*pacer),
                Content::Copy(view) => {
                    let failed = |error: mvcc::ReadError| Error::Storage(error.to_string());
                    let mut chunks = view.export().map(|chunk| chunk.map_err(failed));
                    load(target, &mut chunks, Origin::Cluster, &*pacer)
                }
            };
            inbox.input(Input::LoadEnded(range));
            loaded
        };
        let thread = std::thread::Builder::new().name("load".to_owned());
        thread.spawn(move || sender.send(work())).map_err(|e| Error::Storage(e.to_string()))?;
        result.await.unwrap_or(Err(Error::Stopped.into()))
    }

    /// Waits until a range has as many replicas as the reachable nodes permit, and all pass its constraints.
    async fn wait_for_replicas(&self, range: RangeId) -> Result<(), Error> {
        loop {
            let found = Keyspaces(&self.shared.default.view()).by_id(range.0)?;
            let Keyspace { rules, placement, .. } = found.ok_or(Error::KeyspaceNotFound)?;
            let nodes = self.nodes();
            let allowed = nodes.iter().filter(|node| rules.allow(&node.locality));
            let is_usable = |node: &&Node| {
                node.is_up() && node.duty == Duty::Serving && node.disk != Disk::Full
            };
            let needed = allowed.clone().filter(is_usable).count().min(rules.target());
            let has = |node: &&Node| placement.serving().any(|replica| replica.node == node.id);
            let count = allowed.filter(has).count();
            if !placement.is_moving() && count >= needed && count == placement.serving().count() {
                return Ok(());
            }
            if needed == 0 {
                return Err(Error::NoSuitableNode);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Reports on the replicas of this member. The report is empty for a range that has none.
    ///
    /// # Errors
    /// If the member has stopped, or cannot read a state.
    pub async fn describe(&self, ranges: Vec<RangeId>) -> Result<Vec<RangeReport>, Error> {
        let permits = self.shared.in_flight.acquire_shared(&self.served.in_flight, 1);
        let permits = permits.ok_or(Error::TooManyRequests)?;
        let (sender, reports) = oneshot::channel();
        self.inbox.send(Event::Describe(ranges, sender, permits));
        reports.await.unwrap_or(Err(Error::Stopped))
    }
}
