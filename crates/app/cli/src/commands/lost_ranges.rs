//! `backup restore --lost-ranges` and `range discard-lost` let a split keyspace continue after some of its data ranges have lost all replicas.

use std::path::Path;
use std::time::Duration;

use client::Client;
use keyspace::split::DataSpan;
use proto::quorate::v1::{self as pb, KeyspaceState};

use super::confirm::Confirmation;
use super::keyspace::{allowed_endpoints, send};
use super::{Cluster, backup, restore, waiting};
use crate::exit::{Exit, Result};
use crate::print::json::Object;
use crate::print::{node::span, print_outcome};

/// How long, and how often, the command checks whether the keyspace serves its clients again.
const SERVES_WITHIN: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);

/// The data ranges of a keyspace that have no replica left. After any error, the command can be retried.
pub(super) struct LostRanges<'a> {
    cluster: &'a Cluster,
    sequencer: pb::Keyspace,
    /// At least one.
    lost: Vec<pb::Keyspace>,
}

impl<'a> LostRanges<'a> {
    /// # Errors
    /// If the keyspace has no such range, or has lost its sequencer, too.
    pub(super) async fn find(cluster: &'a Cluster, name: &str) -> Result<Self> {
        let mut lost = cluster.client.ranges(name, None).await?;
        let sequencer = lost.first().cloned().unwrap_or_default();
        if sequencer.state() == KeyspaceState::Lost {
            return Err(Exit::failed(format!(
                "keyspace {name} has no replica left, so there is nothing to keep. Restore it: see `quorate backup restore --help`"
            )));
        }
        lost.retain(|range| range.state() == KeyspaceState::Lost);
        if lost.is_empty() {
            return Err(Exit::failed(format!(
                "keyspace {name} has no lost range. If the nodes of a range are lost for ever, remove them first: see `quorate cluster recover`"
            )));
        }
        Ok(Self { cluster, sequencer, lost })
    }

    /// Replaces the ranges by empty ones.
    pub(super) async fn discard(self, confirmation: Confirmation) -> Result<()> {
        confirmation.ask(&format!("{} become empty", self.title()))?;
        for range in &self.lost {
            self.cluster.client.range_refill(&range.name, range.range).await?;
            eprintln!("The keys {} are empty now.", span(range));
        }
        self.finish(self.sequencer.revision).await
    }

    /// Replaces the ranges by the keys that a snapshot has in their spans.
    pub(super) async fn restore(self, file: &Path, confirmation: Confirmation) -> Result<()> {
        let scratch = tempfile::tempdir().map_err(Exit::io)?;
        let snapshot = read(file, &self.sequencer.name, scratch.path()).await?;
        // Such a snapshot is probably that of another keyspace.
        if !has_keys(&snapshot, &self.lost)? {
            return Err(Exit::failed(format!(
                "the backup has no key of the lost ranges. If that is correct, use `quorate range discard-lost --keyspace {}`",
                self.sequencer.name
            )));
        }
        confirmation.ask(&format!(
            "{} return to revision {}, without those that have a lease",
            self.title(),
            snapshot.revision().0
        ))?;
        let mut highest = self.sequencer.revision;
        for range in &self.lost {
            highest = highest.max(fill(&self.cluster.client, range, &snapshot).await?);
        }
        self.finish(highest).await
    }

    fn title(&self) -> String {
        let spans: Vec<String> = self.lost.iter().map(span).collect();
        format!("In keyspace {}, the keys {}", self.sequencer.name, spans.join(" and "))
    }

    /// Waits until the keyspace serves all keys, at a revision above `highest`.
    async fn finish(&self, highest: i64) -> Result<()> {
        let Cluster { client, style } = self.cluster;
        let name = self.sequencer.name.as_str();
        let serves = tokio::time::timeout(SERVES_WITHIN, until_served(client, name, highest));
        let Ok(revision) = waiting("waiting for the keyspace", serves).await else {
            return Err(Exit::failed(format!(
                "the lost ranges are replaced, but keyspace {name} does not serve all keys yet: see `quorate status`"
            )));
        };
        for range in client.ranges(name, None).await? {
            let is_new = self.lost.iter().any(|old| old.span == range.span);
            if is_new && !(range.problems.is_empty() && range.joining.is_empty()) {
                eprintln!(
                    "Range {} does not have all its replicas yet. `quorate range list` shows when it has.",
                    range.range
                );
            }
        }
        let text = format!(
            "Keyspace {name} continues at revision {revision}. Its watches have ended, so clients list again\n"
        );
        let object = Object::default().with("keyspace", name).with("revision", revision);
        print_outcome(text, object, *style)
    }
}

/// Converts a snapshot to a state without a history. Another thread does that, so that the connections stay alive.
async fn read(path: &Path, name: &str, scratch: &Path) -> Result<mvcc::View> {
    let file = path.to_owned();
    // With a corrupt manifest, the keyspace of the file would be unknown.
    backup::guards_of(&file)?;
    if let Some(other) = backup::keyspace_of(&file)
        && other != name
    {
        return Err(Exit::failed(format!(
            "{} is the backup of keyspace {other}. If the users of {name} may read its keys, copy it out of its directory first",
            file.display()
        )));
    }
    let scratch = scratch.to_owned();
    let convert = move || restore::without_history(&file, &scratch);
    tokio::task::spawn_blocking(convert).await.map_err(Exit::failed)?
}

/// Whether a snapshot has a key in the span of any of these ranges.
fn has_keys(snapshot: &mvcc::View, ranges: &[pb::Keyspace]) -> Result<bool> {
    for range in ranges {
        let pb::Span { start, end } = range.span.clone().unwrap_or_default();
        let keys = DataSpan { start, end, ..DataSpan::default() }.keys();
        if snapshot.count(&keys, snapshot.revision()).map_err(Exit::failed)? > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Replaces one range by the keys that a snapshot has in its span. Returns the revision of the new range.
async fn fill(client: &Client, range: &pb::Keyspace, snapshot: &mvcc::View) -> Result<i64> {
    let pb::Span { start, end } = range.span.clone().unwrap_or_default();
    let scratch = tempfile::tempdir().map_err(Exit::io)?;
    let dir = scratch.path().to_owned();
    let snapshot = snapshot.clone();
    let build = move || {
        node::refill_temporarily(&dir, &snapshot, &DataSpan { start, end, ..DataSpan::default() })
    };
    let (view, leased) = tokio::task::spawn_blocking(build).await.map_err(Exit::failed)??;
    let create = pb::KeyspaceCreateRequest {
        name: range.name.clone(),
        rules: range.rules.clone(),
        ..Default::default()
    };
    let client = allowed_endpoints(client, &create).await?;
    let first = pb::KeyspaceImportRequest {
        create: Some(create),
        refill: range.range,
        ..Default::default()
    };
    send(&client, first, &view).await?;
    eprintln!(
        "The keys {} are those of the snapshot now: {}.",
        span(range),
        crate::print::text::counted(view.live_keys(), "key")
    );
    if leased > 0 {
        eprintln!("Left out {leased} keys with a lease, which may have ended since.");
    }
    Ok(view.revision().0)
}

/// Waits until the sequencer has taken over the new ranges, which bumps its revision. Returns that revision.
async fn until_served(client: &Client, name: &str, before: i64) -> i64 {
    // Each node updates its problems at intervals. Until then, `quorate status` would advise this command again.
    let is_loss = |problem: &pb::Problem| {
        problem.kind == "lost_range" && problem.keyspaces.iter().any(|one| one == name)
    };
    loop {
        let ranges = client.ranges(name, None).await.unwrap_or_default();
        // While other ranges were lost, the sequencer may have bumped alone. The new ranges serve only after its last bump.
        if let Some(sequencer) = ranges.first()
            && sequencer.revision > before
            && !sequencer.problems.iter().any(|problem| problem == catalog::OWES_BUMP)
            && ranges.iter().all(|range| range.leader != 0)
            && super::node::list(client).await.is_ok_and(|list| !list.problems.iter().any(is_loss))
        {
            return sequencer.revision;
        }
        tokio::time::sleep(POLL).await;
    }
}
