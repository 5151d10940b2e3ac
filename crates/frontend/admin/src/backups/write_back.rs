//! `BackupWriteBack`: executes the steps of a [`WriteBack`]. This node is the client, so the administrator needs no user in the keyspace.

use api::{CallOptions, Context, Dispatcher, Failure, with_name};
use backup::{StateReader, WriteBack, WriteBackStep};
use keyspace::Error;
use mvcc::{KeySpan, Record};
use proto::quorate::v1::{self as pb, backup_event::Kind};
use tokio::sync::mpsc;

use super::{audited_selection, open};
use crate::archives::{Events, restored};
use crate::keyspaces::{administer, find};

pub(super) async fn run(
    context: &Context,
    request: pb::BackupWriteBackRequest,
    events: Events,
) -> Result<(), Failure> {
    let selection = request.selection.unwrap_or_default();
    let mut arguments = audited_selection(&selection);
    arguments["prefix"] = mvcc::shown_key(&request.prefix).into();
    arguments["delete_newer"] = request.delete_newer.into();
    let (handle, _) = administer(context, Some(arguments)).await?;
    let keyspace = find(&handle, selection.keyspace())?.keyspace;
    if keyspace.follow_job != 0 {
        let text =
            format!("keyspace {} follows a source, which decides on its writes", keyspace.name);
        return Err(keyspace::Error::Unsafe(text).into());
    }
    let open = open(context, &selection).await?;
    let resolved = open.resolve(&keyspace.name, &selection).await?;
    crate::archives::check_time(&resolved, &selection)?;
    let mut result = restored(&keyspace.name, &resolved);

    let span = KeySpan::prefix(&request.prefix);
    let mut work = WriteBack::new(
        span.clone(),
        request.delete_newer,
        &discovery::layout::OF_OWNERS,
        &context.api.config.limits,
    );
    let (sender, pages) = mpsc::channel(1);
    let limits = open.store.limits;
    let read = open.store.run(async move |io| {
        let mut reader = StateReader::open(&io, &resolved.point, span, &limits).await?;
        loop {
            let page = reader.next_page(&io).await?;
            let is_last = page.is_empty();
            if sender.blocking_send(page).is_err() || is_last {
                return Ok(());
            }
        }
    });
    if let Err(failure) =
        tokio::try_join!(read, write(context, &keyspace, &mut work, pages, &events))
    {
        let text = format!(
            "the restore has stopped after {}. To continue, retry it with --rev {}",
            describe(&work),
            result.revision
        );
        events.send(Kind::Warning(text)).await;
        return Err(failure);
    }
    result.written_back = Some(work.counts().clone());
    events.send(Kind::Restored(result)).await;
    Ok(())
}

async fn write(
    context: &Context,
    keyspace: &catalog::Keyspace,
    work: &mut WriteBack,
    mut pages: mpsc::Receiver<Vec<Record>>,
    events: &Events,
) -> Result<(), Failure> {
    let name = &keyspace.name;
    // Pass on the caller's fencing tokens, because guards also apply to the writes of a node.
    let fencing_tokens = context.options.fencing_tokens.clone();
    let options = CallOptions { fencing_tokens, ..CallOptions::default() };
    loop {
        // Stop if the keyspace was deleted and created again, because the new one may have another owner.
        if find(&context.keyspace.node, name)?.keyspace.id() != keyspace.id() {
            return Err(with_name(Error::KeyspaceNotFound, name));
        }
        let dispatcher = Dispatcher::of_node(&context.api, name).with_options(options.clone());
        match work.step() {
            WriteBackStep::ReadOld => match pages.recv().await {
                Some(page) => work.add_old(page),
                // The reader has failed, and reports that itself. Do not treat this as the end of the old state: all remaining keys would
                // then seem newer than the backup.
                None => return Ok(()),
            },
            WriteBackStep::ReadCurrent(range) => work.compare(dispatcher.range(&range).await?),
            WriteBackStep::Put(put) => note(work, dispatcher.put(&put).await.map(drop))?,
            WriteBackStep::Txn(txn) => note(work, dispatcher.txn(&txn).await.map(drop))?,
            WriteBackStep::Done => return Ok(()),
        }
        events.progress(|| describe(work));
        // Yield, because local reads may complete without waiting, and other clients share this thread.
        tokio::task::yield_now().await;
    }
}

fn note(work: &mut WriteBack, written: Result<(), Failure>) -> Result<(), Failure> {
    match written {
        Ok(()) => work.written(),
        Err(failure) if failure.is(Error::LeaseNotFound) => work.lease_has_ended(),
        Err(failure) => return Err(failure),
    }
    Ok(())
}

fn describe(work: &WriteBack) -> String {
    let pb::BackupWrittenBack { written, unchanged, deleted, skipped, .. } = work.counts();
    format!(
        "{written} written, {unchanged} unchanged, {deleted} deleted and {skipped} skipped keys"
    )
}
