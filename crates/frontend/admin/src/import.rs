//! `KeyspaceImport`: creates a keyspace from states that a client sends, or refills a lost range with one.
//!
//! The node of the client stores the first state: the whole keyspace, or its sequencer. The job assigns each data range to a node that
//! its rules allow. The node of the client passes the chunks on to that node, in a call of its own, and stores none of them.

use std::rc::Rc;

use api::forward::{Outgoing, Received, Route, Target};
use api::{Call, Context, Failure, RequestStream, ResponseStream, with_name};
use bytes::Bytes;
use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceAction, KeyspaceChange, KeyspacePhase};
use keyspace::{Caller, Code, Error};
use node::Handle;
use prost::Message as _;
use proto::quorate::v1 as pb;
use tokio::sync::mpsc;

use crate::backups::{give_target, use_of_default};
use crate::keyspaces::{
    access, administer, arguments, complete_boundaries, describe_loaded, find, settings,
};

/// The number of received chunks that wait for the disk.
const CHUNKS_QUEUE_LEN: usize = 4;

/// The requests of one call.
struct Incoming<'a> {
    context: &'a Context,
    messages: Box<dyn RequestStream>,
    /// The chunk of the first request, until it is used.
    first: Option<Bytes>,
}

pub(crate) async fn import(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    mut messages: Box<dyn RequestStream>,
) -> Result<(), Failure> {
    let first: pb::KeyspaceImportRequest = context.next(&mut *messages).await?.unwrap_or_default();
    let mut incoming = Incoming {
        context: &context,
        messages,
        first: if first.job == 0 { Some(first.chunk) } else { None },
    };
    if first.job != 0 && context.client().is_node {
        let handle = &context.keyspace.node;
        return incoming.store_range(handle, first.job, first.place).await;
    }
    let request = first.create.unwrap_or_default();
    let mut arguments = arguments(&request);
    arguments["refill"] = first.refill.into();
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    // In an import, `copy_of` names the keyspace of which the state is an earlier one.
    let mut protected = None;
    if !request.copy_of.is_empty() && first.refill == 0 {
        let backups = catalog::Backups::of(&handle.view())?;
        let target = backups.encrypted_target_of(&handle.view(), &request.copy_of)?;
        protected = target.map(|target| target.location.clone());
    }
    let mut change = settings(&request)?;
    complete_boundaries(&mut change)?;
    let own = handle
        .nodes()
        .iter()
        .find(|node| node.id == handle.member_id())
        .cloned()
        .unwrap_or_default();
    if change.rules.as_ref().is_some_and(|rules| !rules.allow(&own.locality)) {
        let text = "quorate: this node would store the data, but violates the constraints: use the endpoint of another one";
        return Err(Failure::new(Code::FailedPrecondition, text));
    }
    let mut access = access(&context, &request).await?;
    if first.refill != 0 {
        let refill = KeyspaceChange::new(KeyspaceAction::Refill, &request.name);
        change = KeyspaceChange { range: first.refill, ..refill };
        access = node::Access::Unchanged;
    }
    crate::clocks::check(&context, &change).await?;
    if first.replace_incomplete {
        remove_incomplete(&handle, caller.clone(), &request.name).await?;
        replace_unused_default(&context, &mut change).await?;
    }
    // Run this in a task of its own, so that it is not cancelled if the client disconnects: the job needs this node to begin the load.
    let node = handle.clone();
    let administrator = caller.clone();
    let (sender, chunks) = queue();
    let begun = tokio::task::spawn_local(async move {
        node.begin_restore(caller, change, chunks, access).await
    });
    let job = begun.await.map_err(|error| Failure::internal(error.to_string()))?;
    let job = job.map_err(|error| with_name(error, &request.name))?;
    // The keyspace cannot become ready, and so is not backed up, before this call has passed on its data.
    if let Some(location) = protected {
        give_target(&handle, administrator, location, &request.name).await?;
    }
    let receive = async {
        incoming.pass_to(sender).await?;
        incoming.data_ranges(&handle, job).await
    };
    let loading = async {
        describe_loaded(&context.api, &handle, &request.name, handle.loaded(job).await).await
    };
    let ((), created) = tokio::try_join!(receive, loading)?;
    crate::ports::wait_until_open(&context.api, &handle, &request.name, request.settings().port())
        .await?;
    responses.send(context.encode(&created)?).await;
    Ok(())
}

/// Lets the import of `default` replace one that has never had keys or users, as in a new cluster.
async fn replace_unused_default(
    context: &Context,
    change: &mut KeyspaceChange,
) -> Result<(), Failure> {
    if change.name != DEFAULT_KEYSPACE {
        return Ok(());
    }
    let handle = &context.keyspace.node;
    let catalog::Placed { keyspace, range } = find(handle, DEFAULT_KEYSPACE)?;
    // The catalog replaces an incomplete or a lost one anyway, and those do not answer.
    let can_answer =
        keyspace.phase() == KeyspacePhase::Ready && !range.placement.is_lost(&handle.nodes());
    if !can_answer || use_of_default(context).await.is_some() {
        return Ok(());
    }
    change.replaces = range.id().0;
    if change.rules.as_ref().is_none_or(|rules| *rules == placement::Rules::default()) {
        change.rules = Some(catalog::rules_like_members(&handle.view())?);
    }
    Ok(())
}

fn queue() -> (mpsc::Sender<Bytes>, node::Chunks) {
    let (sender, mut chunks) = mpsc::channel(CHUNKS_QUEUE_LEN);
    (sender, Box::new(std::iter::from_fn(move || chunks.blocking_recv().map(Ok))))
}

impl Incoming<'_> {
    /// The next chunk. It is empty at the end of a state.
    async fn next(&mut self) -> Result<Bytes, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let next: Option<pb::KeyspaceImportRequest> =
            self.context.next(&mut *self.messages).await?;
        Ok(next.unwrap_or_default().chunk)
    }

    /// Passes the chunks of one state to a loader. A failure of the loader is not returned here, because the job reports it.
    async fn pass_to(&mut self, loader: mpsc::Sender<Bytes>) -> Result<(), Failure> {
        loop {
            let chunk = self.next().await?;
            if chunk.is_empty() || loader.send(chunk).await.is_err() {
                return Ok(());
            }
        }
    }

    async fn data_ranges(&mut self, handle: &Handle, job: u64) -> Result<(), Failure> {
        for place in 1.. {
            match handle.loader_of(job, place).await? {
                None => break,
                Some(node) if node == handle.member_id() => {
                    self.store_range(handle, job, place).await?
                }
                Some(node) => self.forward_range(node, job, place).await?,
            }
        }
        Ok(())
    }

    async fn store_range(&mut self, handle: &Handle, job: u64, place: u32) -> Result<(), Failure> {
        if handle.loader_of(job, place).await? != Some(handle.member_id()) {
            return Ok(());
        }
        let (sender, chunks) = queue();
        handle.restore_range(job, chunks)?;
        self.pass_to(sender).await
    }

    async fn forward_range(&mut self, node: u64, job: u64, place: u32) -> Result<(), Failure> {
        let api = &self.context.api;
        let first = pb::KeyspaceImportRequest { job, place, ..Default::default() };
        let client = api.own_client();
        let outgoing = Outgoing::new(&client, Target::Node(node), Call::KeyspaceImport);
        let (_, call) = Route::new(api, &outgoing).send(&first.encode_to_vec().into()).await?;
        let send = async {
            loop {
                let request =
                    pb::KeyspaceImportRequest { chunk: self.next().await?, ..Default::default() };
                call.writable().await;
                call.send(request.encode_to_vec().into());
                if request.chunk.is_empty() {
                    return std::future::pending().await;
                }
            }
        };
        let end = async {
            loop {
                match call.receive().await? {
                    Received::Accepted | Received::Message(_) => {}
                    Received::Done(_) => return Ok(()),
                    Received::Refused(_) => return Err(Error::LoadInterrupted.into()),
                }
            }
        };
        tokio::select! {
            outcome = end => outcome,
            failure = send => failure,
        }
    }
}

/// Deletes the keyspace with this name, unless it is ready by the time that the leader decides.
async fn remove_incomplete(handle: &Handle, caller: Caller, name: &str) -> Result<(), Failure> {
    let found = handle.view().keyspace_named(name)?;
    let Some(found) = found.filter(|found| found.phase() != KeyspacePhase::Ready) else {
        return Ok(());
    };
    let abort =
        KeyspaceChange { id: found.id().0, ..KeyspaceChange::new(KeyspaceAction::Abort, name) };
    match handle.change_keyspace(caller, abort).await {
        Ok(()) | Err(Error::KeyspaceNotFound) => Ok(()),
        Err(error) => Err(with_name(error, name)),
    }
}
