//! Changes the catalog, and waits for the consequences.

use std::time::Duration;

use catalog::{Catalog as _, CopiedAdministrators, KeyspaceId, Publish};
use keyspace::{Administrators, Caller, Command, Error, Permissions, Request, Response};
use mvcc::View;
use node_core::NodeInput;
use placement::ReplicaState;
use proto::etcdserverpb as pb;

use super::Handle;
use crate::retry::{self, Backoff};

impl Handle {
    /// Waits until `find` returns a value for this node's catalog, however long that takes.
    ///
    /// # Errors
    /// That of `find`, or [`Error::Stopped`].
    pub async fn wait_for_catalog<T>(
        &self,
        mut find: impl FnMut(&View) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        let mut feed = self.shared.catalog.subscribe();
        loop {
            if let Some(found) = find(&self.shared.catalog.view())? {
                return Ok(found);
            }
            if self.inbox.is_closed() {
                return Err(Error::Stopped);
            }
            if let Ok(None) = tokio::time::timeout(self.election_timeout(), feed.recv()).await {
                feed = self.shared.catalog.subscribe();
            }
            while feed.try_recv().is_ok() {}
        }
    }

    /// Waits until `holds` is true for this node's catalog, but at most for the request timeout.
    async fn wait_briefly(
        &self,
        mut holds: impl FnMut(&View) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let found = self.wait_for_catalog(|catalog| Ok(holds(catalog)?.then_some(())));
        tokio::time::timeout(self.shared.request_timeout, found)
            .await
            .unwrap_or(Err(Error::Timeout))
    }

    /// Executes a request in the catalog. As in etcd, the users of `default` may call the service Cluster.
    pub(super) async fn change_cluster(&self, mut command: Command) -> Result<Response, Error> {
        match self.id {
            KeyspaceId::SYSTEM => {}
            KeyspaceId::DEFAULT => {
                let view = if self.status().is_learner
                    || command.caller == Caller::Node
                    || matches!(command.request, Request::MemberList(_))
                {
                    self.view()
                } else {
                    self.read_index().await?
                };
                Permissions::default().authorize(&view, &command, self.limits())?;
                command.caller = Caller::Node;
            }
            _ => return Err(Error::ConcernsCluster),
        }
        let catalog = self.catalog();
        match command.request {
            Request::MemberList(pb::MemberListRequest { linearizable }) => {
                let view = if linearizable { catalog.read_index().await? } else { catalog.view() };
                Permissions::default().authorize(&view, &command, self.limits())?;
                let header = Some(pb::ResponseHeader::default());
                let members = view.members()?;
                Ok(Response::MemberList(pb::MemberListResponse { header, members }))
            }
            Request::MemberPromote(pb::MemberPromoteRequest { id }) => {
                let response = catalog.submit(command).await?;
                // The caller may rely on the new vote, for example by stopping another member.
                let votes = self.wait_briefly(|catalog| {
                    let default = catalog.placed_keyspace(KeyspaceId::DEFAULT)?;
                    let on_all_members =
                        default.filter(|default| default.keyspace.rules.replicated_on_all_members);
                    let replica =
                        on_all_members.and_then(|default| default.range.placement.on(id).copied());
                    Ok(replica.is_none_or(|replica| replica.state() != ReplicaState::Joining))
                });
                votes.await.map(|()| response)
            }
            _ => catalog.submit(command).await,
        }
    }

    /// Executes a request for the users of `default`. Succeeds only when the catalog has the resulting administrators.
    pub(super) async fn change_administrators(&self, command: Command) -> Result<Response, Error> {
        let before = Administrators::version_of(&self.view())?;
        // A retry of this request changes nothing, but its first attempt may not have reached the catalog.
        let enables = matches!(command.request, Request::AuthEnable(_));
        let response = self.submit(command).await?;
        let version = Administrators::version_of(&self.view())?;
        if version != before || enables {
            let state = CopiedAdministrators::new(self.range(), self.served.generation(), version);
            self.wait_briefly(|catalog| Ok(catalog.administrators()?.includes(&state))).await?;
        }
        Ok(response)
    }

    /// Gives the controller some time to choose voters for the catalog that survive the loss of this tier.
    pub(super) async fn wait_for_voters(&self, tier: &str) {
        let are_chosen = |catalog: &View| {
            let observed = self.nodes();
            let mut nodes = catalog.nodes()?;
            for node in &mut nodes {
                let is_up = observed.iter().any(|other| other.id == node.id && other.is_up());
                node.health =
                    if is_up { placement::Health::Steady } else { placement::Health::Silent };
            }
            Ok(tier.is_empty()
                || placement::plan_voters(&nodes, 0, &[tier.to_owned()].into()).is_none())
        };
        let _remains_the_goal_of_the_controller = self.wait_briefly(are_chosen).await;
    }

    /// The quota of a keyspace, or 0: see [`catalog::Keyspace::quota_in`]. A node that cannot read its catalog stops, and shows its own
    /// quota until then.
    #[must_use]
    pub fn quota_of(&self, keyspace: &catalog::Keyspace) -> u64 {
        let shared = keyspace.quota_in(&self.catalog().view(), self.limits());
        shared.unwrap_or_else(|_| keyspace.effective_quota(self.limits()))
    }

    /// Why this node cannot use the present files for connections with other members. Reads the files that have changed.
    #[must_use]
    pub fn peer_tls_failures(&self) -> Vec<net::tls::ReloadFailure> {
        self.shared.member.links.tls_failures()
    }

    /// Lets the core store this description of its node in the catalog, and waits until a current catalog contains it.
    ///
    /// # Errors
    /// [`Error::Stopped`], or if the catalog cannot be read.
    pub async fn publish(&self, description: Publish) -> Result<(), Error> {
        self.inbox.node_input(NodeInput::Publish(Box::new(description.clone())));
        let backoff = Backoff::constant(self.election_timeout() / 10);
        let read_index = || async { self.catalog().read_index().await };
        retry::within(backoff, Duration::MAX, read_index, |error| !matches!(error, Error::Stopped))
            .await?;
        let includes = |record: &catalog::NodeRecord| record.includes(&description);
        self.wait_for_catalog(|catalog| Ok(catalog.node_record(description.node)?.filter(includes)))
            .await
            .map(drop)
    }
}
