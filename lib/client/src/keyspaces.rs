//! Manages the keyspaces of a Quorate cluster. These calls need a client of the keyspace `default`, and the role `root` if
//! it has authentication.

use std::time::Duration;

use bytes::Bytes;
use proto::method::keyspaces as method;
use proto::quorate::v1 as pb;

use crate::error::{Error, Failure};
use crate::grpc::{Requests, Responses};
use crate::maintenance::Snapshot;
use crate::pool::{Client, Safety, call_error};

/// The time limit for a keyspace whose replicas must receive data. It is only there because every call has one.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// What a description of keyspaces or ranges needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// It includes all earlier changes, so the catalog needs a quorum.
    Current,
    /// A node without a leader of the catalog answers from what it knows, and sets [`pb::Keyspace::outdated`].
    MayBeOutdated,
}

impl Client {
    /// Creates an empty keyspace, or a copy of another one. It can be used when this call returns.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the name is invalid or in use.
    pub async fn keyspace_create(
        &self,
        request: &pb::KeyspaceCreateRequest,
    ) -> crate::Result<pb::Keyspace> {
        let is_quick =
            request.copy_of.is_empty() && request.root_password.is_empty() && !request.reuse_name;
        let limit = if is_quick { self.config().request_timeout } else { COPY_TIMEOUT };
        self.call_within(Safety::Write, method::CREATE, request, limit).await
    }

    /// Begins to create a keyspace from an exported state. `first` has its settings and the first chunk.
    ///
    /// # Errors
    /// If no member accepts the call.
    pub async fn keyspace_import(
        &self,
        first: &pb::KeyspaceImportRequest,
    ) -> crate::Result<Import> {
        let opened = self.open_stream(method::IMPORT, first).await;
        let (requests, responses) = opened.map_err(|failure| call_error(failure, Safety::Write))?;
        Ok(Import { requests, responses })
    }

    /// Describes a keyspace.
    ///
    /// # Errors
    /// The errors of a read. The call is rejected if the keyspace does not exist.
    pub async fn keyspace(&self, name: &str) -> crate::Result<pb::Keyspace> {
        self.keyspace_with(name, Freshness::Current).await
    }

    /// Like [`Client::keyspace`], with a choice of what happens without a quorum.
    ///
    /// # Errors
    /// Those of that method.
    pub async fn keyspace_with(
        &self,
        name: &str,
        freshness: Freshness,
    ) -> crate::Result<pb::Keyspace> {
        let allow_outdated = freshness == Freshness::MayBeOutdated;
        let request = pb::KeyspaceGetRequest { name: name.to_owned(), allow_outdated };
        self.call(Safety::Read, method::GET, &request).await
    }

    /// Describes all keyspaces: `default`, and then the others in the order of their names. A long list needs several
    /// calls, so it may lack keyspaces that are created meanwhile.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn keyspaces(&self) -> crate::Result<Vec<pb::Keyspace>> {
        self.keyspaces_with(Freshness::Current).await
    }

    /// Like [`Client::keyspaces`], with a choice of what happens without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn keyspaces_with(&self, freshness: Freshness) -> crate::Result<Vec<pb::Keyspace>> {
        let allow_outdated = freshness == Freshness::MayBeOutdated;
        let mut request = pb::KeyspaceListRequest { after: String::new(), allow_outdated };
        let mut all = Vec::new();
        loop {
            let page: pb::KeyspaceListResponse =
                self.call(Safety::Read, method::LIST, &request).await?;
            all.extend(page.keyspaces);
            if page.next.is_empty() {
                return Ok(all);
            }
            request.after = page.next;
        }
    }

    /// Changes the quota or the rules of a keyspace. Its replicas move afterwards.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn keyspace_update(
        &self,
        request: &pb::KeyspaceUpdateRequest,
    ) -> crate::Result<pb::Keyspace> {
        self.call(Safety::Write, method::UPDATE, request).await
    }

    /// Begins to download a snapshot of any keyspace. It contains all writes before the call.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn keyspace_snapshot(&self, name: &str) -> crate::Result<Snapshot> {
        let request = pb::KeyspaceSnapshotRequest { name: name.to_owned(), as_pages: false };
        Ok(Snapshot::new(self.server_stream(method::SNAPSHOT, &request).await?))
    }

    /// Like [`Client::keyspace_snapshot`], in an internal format for which the node needs no disk space.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn keyspace_pages(&self, name: &str) -> crate::Result<Snapshot> {
        let request = pb::KeyspaceSnapshotRequest { name: name.to_owned(), as_pages: true };
        Ok(Snapshot::new(self.server_stream(method::SNAPSHOT, &request).await?))
    }

    /// Describes the ranges of a keyspace, beginning with its sequencer if it is split. With a `key`, only the range of this key.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn ranges(&self, name: &str, key: Option<Bytes>) -> crate::Result<Vec<pb::Keyspace>> {
        self.ranges_with(name, key, Freshness::Current).await
    }

    /// Like [`Client::ranges`], with a choice of what happens without a quorum.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn ranges_with(
        &self,
        name: &str,
        key: Option<Bytes>,
        freshness: Freshness,
    ) -> crate::Result<Vec<pb::Keyspace>> {
        let mut request = pb::RangeListRequest {
            name: name.to_owned(),
            key: key.unwrap_or_default(),
            skip: 0,
            allow_outdated: freshness == Freshness::MayBeOutdated,
        };
        let mut all = Vec::new();
        loop {
            let page: pb::RangeListResponse =
                self.call(Safety::Read, method::RANGE_LIST, &request).await?;
            all.extend(page.ranges);
            if page.next <= request.skip {
                return Ok(all);
            }
            request.skip = page.next;
        }
    }

    /// Begins to move a replica or the leader of a range, and describes the range.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the move would violate a rule.
    pub async fn range_move(&self, request: &pb::RangeMoveRequest) -> crate::Result<pb::Keyspace> {
        self.call(Safety::Write, method::RANGE_MOVE, request).await
    }

    /// Asks the nodes to start the replicas of a keyspace that they have quarantined after crashes. It does not wait for them.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the keyspace has no quarantined replica.
    pub async fn keyspace_retry(&self, name: &str) -> crate::Result<pb::Keyspace> {
        self.call(Safety::Write, method::RETRY, &pb::KeyspaceRequest { name: name.to_owned() })
            .await
    }

    /// Replaces a data range that has lost all its replicas by an empty one. The keyspace bumps its revision soon afterwards.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the range still has a replica.
    pub async fn range_refill(&self, name: &str, range: u64) -> crate::Result<pb::Keyspace> {
        let request = pb::RangeRefillRequest { name: name.to_owned(), range };
        self.call(Safety::Write, method::RANGE_REFILL, &request).await
    }

    /// Changes the settings that new keyspaces get, and returns them. An empty request changes nothing.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn keyspace_defaults(
        &self,
        request: &pb::KeyspaceDefaultsRequest,
    ) -> crate::Result<pb::KeyspaceDefaultsResponse> {
        let is_read = *request == pb::KeyspaceDefaultsRequest::default();
        self.call(if is_read { Safety::Read } else { Safety::Write }, method::DEFAULTS, request)
            .await
    }

    /// Discards the history of a keyspace before `revision`, or with 0 before its newest one. This needs no user in that keyspace.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the keyspace follows a source.
    pub async fn keyspace_compact(
        &self,
        name: &str,
        revision: i64,
    ) -> crate::Result<pb::KeyspaceCompactResponse> {
        let request = pb::KeyspaceCompactRequest { name: name.to_owned(), revision };
        self.call(Safety::Write, method::COMPACT, &request).await
    }

    /// Clears the alarms of a keyspace, but `CORRUPT` only on request. This needs no user in that keyspace.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the keyspace follows a source.
    pub async fn keyspace_disarm(
        &self,
        name: &str,
        corrupt: bool,
    ) -> crate::Result<pb::KeyspaceDisarmResponse> {
        let request = pb::KeyspaceDisarmRequest { name: name.to_owned(), corrupt };
        self.call(Safety::Write, method::DISARM, &request).await
    }

    /// Lists the locks and elections of a keyspace, or only `lock` unless that is empty. This needs no user in that keyspace.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn keyspace_locks(
        &self,
        name: &str,
        lock: Bytes,
    ) -> crate::Result<pb::KeyspaceLocksResponse> {
        let request = pb::KeyspaceLocksRequest { name: name.to_owned(), lock };
        // A search may take longer than one attempt of a read. But unlike a write, it never has an effect.
        self.call(Safety::Write, method::LOCKS, &request).await.map_err(|error| match error {
            crate::Error::Unknown(last) => crate::Error::Unavailable { attempts: 1, last },
            other => other,
        })
    }

    /// Gives the user `root` of a keyspace a new password. The cluster records an event.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the keyspace has no authentication, or its root has no password.
    pub async fn keyspace_reset_root(&self, name: &str, password: String) -> crate::Result<()> {
        let request = pb::KeyspaceResetRootRequest { name: name.to_owned(), password };
        let pb::KeyspaceResetRootResponse {} =
            self.call(Safety::Write, method::RESET_ROOT, &request).await?;
        Ok(())
    }

    /// Replaces the key with which a keyspace signs simple tokens, and ends all of them. Returns false if it has no authentication.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the nodes issue JSON Web Tokens.
    pub async fn keyspace_rotate_token_key(&self, name: &str) -> crate::Result<bool> {
        let request = pb::KeyspaceRequest { name: name.to_owned() };
        let response: pb::KeyspaceRotateTokenKeyResponse =
            self.call(Safety::Write, method::ROTATE_TOKEN_KEY, &request).await?;
        Ok(response.had_key)
    }

    /// Queues a split at `key`. It is complete when [`Client::keyspace`] no longer lists the key as queued.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the key is empty or too long, or if there are too many ranges.
    pub async fn range_split(&self, name: &str, key: bytes::Bytes) -> crate::Result<pb::Keyspace> {
        self.call(
            Safety::Write,
            method::RANGE_SPLIT,
            &pb::BoundaryRequest { name: name.to_owned(), key },
        )
        .await
    }

    /// Queues the merge of the range that begins at `key` into the one before it. The boundary remains unless that range is small
    /// and idle.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if no range begins there, or if a rule needs the boundary.
    pub async fn range_merge(&self, name: &str, key: bytes::Bytes) -> crate::Result<pb::Keyspace> {
        self.call(
            Safety::Write,
            method::RANGE_MERGE,
            &pb::BoundaryRequest { name: name.to_owned(), key },
        )
        .await
    }

    /// Deletes a keyspace with all its data.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn keyspace_delete(&self, name: &str) -> crate::Result<()> {
        let request = pb::KeyspaceRequest { name: name.to_owned() };
        let deleted = self.call(Safety::Write, method::DELETE, &request).await;
        deleted.map(|pb::KeyspaceDeleteResponse {}| ())
    }
}

/// A running import. If it is dropped before its last chunk, the cluster deletes the keyspace.
#[derive(Debug)]
pub struct Import {
    requests: Requests<pb::KeyspaceImportRequest>,
    responses: Responses<pb::Keyspace>,
}

impl Import {
    /// Sends the next chunk. Returns false if the call has ended: [`Import::finish`] then returns the reason.
    pub async fn send(&self, chunk: Bytes) -> bool {
        self.requests.send(&pb::KeyspaceImportRequest { chunk, ..Default::default() }).await
    }

    /// Ends the state, and waits until the keyspace is ready.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if the name is in use, or the state is invalid.
    pub async fn finish(mut self) -> crate::Result<pb::Keyspace> {
        self.send(Bytes::new()).await;
        let created = self.responses.message().await;
        let created = created.map_err(|failure| call_error(failure, Safety::Write))?;
        created.ok_or_else(|| Error::Unknown(Failure::Lost("the call has ended early".to_owned())))
    }
}
