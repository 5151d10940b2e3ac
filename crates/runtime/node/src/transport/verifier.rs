//! Shares the [`Identities`] among all connections, and stores the verdict that this node's own disk was rolled back.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use control::{Identities, Objection, Process};
use net::Url;
use tokio::sync::watch;

use super::incarnations::Incarnations;
use crate::NodeId;
use crate::side_files::{ROLLED_BACK, SideFiles};

/// What a running member knows about itself and its peers.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(super) own: Process,
    files: SideFiles,
    /// How far the log is durable. It covers each frame that is queued.
    pub(super) synced: Arc<AtomicU64>,
    incarnations: Arc<Incarnations>,
    identities: Mutex<Identities>,
    /// Lets all connections check whether their process still counts. The value says whether this node was rolled back.
    revocations: watch::Sender<bool>,
    /// Notified when a new process of any member has answered, so that connections need not wait for their next attempt.
    pub(super) new_process: tokio::sync::Notify,
    /// A node calls the address of one member only once at a time, however many processes claim it.
    turns: Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<()>>>>,
}

impl Verifier {
    /// `random` becomes the id of this process, and the incarnation of a new directory. The log ends at `synced`.
    pub(crate) fn open(
        files: SideFiles,
        node: NodeId,
        random: u64,
        synced: u64,
    ) -> io::Result<Self> {
        let incarnations = Arc::new(Incarnations::open(files.clone(), node, random)?);
        let incarnation = incarnations.own();
        Ok(Self {
            own: Process { member: node.0, id: random, synced_at_start: synced, incarnation },
            files,
            synced: Arc::new(synced.into()),
            incarnations,
            identities: Mutex::default(),
            revocations: watch::Sender::new(false),
            new_process: tokio::sync::Notify::new(),
            turns: Mutex::default(),
        })
    }

    pub(crate) fn identities(&self) -> MutexGuard<'_, Identities> {
        self.identities.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The listed URLs of a member, or `None` if it is unknown.
    pub(super) fn urls(&self, member: NodeId) -> Option<Vec<Url>> {
        self.identities().address(member).map(|address| crate::transport::parse_urls(&address.urls))
    }

    /// Waits until no other task verifies this listed member.
    pub(super) async fn turn(&self, member: NodeId) -> tokio::sync::OwnedMutexGuard<()> {
        let turn = self
            .turns
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(member)
            .or_default()
            .clone();
        turn.lock_owned().await
    }

    /// See [`Identities::reached`].
    pub(super) fn reached(&self, process: &Process) {
        let is_new = !self.identities().is_verified(process);
        if self.identities().reached(process) {
            self.revocations.send_modify(|_| {});
        }
        if is_new && self.identities().is_verified(process) {
            self.new_process.notify_waiters();
        }
    }

    /// Makes a change after which some connections must end.
    pub(super) fn revoke(&self, change: impl FnOnce(&mut Identities)) {
        change(&mut self.identities());
        self.revocations.send_modify(|_| {});
    }

    /// Returns why the data directory of a verified process is not accepted, or `None` if it is.
    pub(super) async fn objection(&self, process: Process) -> io::Result<Option<Objection>> {
        let all = Arc::clone(&self.incarnations);
        let admit = move || all.admit(NodeId(process.member), process.incarnation);
        // Check the incarnation first, because the log positions of two different directories cannot be compared.
        if !tokio::task::spawn_blocking(admit).await? {
            return Ok(Some(Objection::NewDirectory));
        }
        Ok(self.identities().is_rolled_back(&process).then_some(Objection::RolledBack))
    }

    /// Returns when this node must exchange no more messages with a process that it has accepted.
    pub(super) async fn revoked(&self, process: Process) {
        let mut revocations = self.revocations.subscribe();
        let counts = |all: &Identities| all.is_verified(&process) && !all.is_rolled_back(&process);
        while !*revocations.borrow() && counts(&self.identities()) {
            let _self_has_the_sender = revocations.changed().await;
        }
    }

    /// Returns the id of a member's latest process, if this node has found that its disk was rolled back.
    pub(super) fn accused(&self, member: NodeId) -> Option<u64> {
        let all = self.identities();
        let process = all.process(member).filter(|process| all.is_rolled_back(process))?;
        drop(all);
        (self.incarnations.of(member)? == process.incarnation).then_some(process.id)
    }

    /// Returns the id of a member's latest process, if this node knows that member with another data directory.
    pub(super) fn with_new_directory(&self, member: NodeId) -> Option<u64> {
        let process = self.identities().process(member)?;
        (self.incarnations.of(member)? != process.incarnation).then_some(process.id)
    }

    /// Whether this node knows no other data directory of a process's member.
    pub(super) fn accepts_directory(&self, process: &Process) -> bool {
        self.incarnations
            .of(NodeId(process.member))
            .is_none_or(|known| known == process.incarnation)
    }

    /// Stores that a peer has found this node's disk rolled back, and ends all connections. Blocks for a sync.
    pub(super) fn set_rolled_back(&self) {
        if let Err(error) = self.files.mark(ROLLED_BACK) {
            tracing::error!(%error, "cannot store that this disk was rolled back");
        }
        self.revocations.send_replace(true);
    }

    /// Waits until a peer has found this node's disk rolled back.
    pub(super) async fn rolled_back(&self) {
        let _self_has_the_sender =
            self.revocations.subscribe().wait_for(|&is_set| is_set).await.map(drop);
    }
}
