//! What the operator must know after a command has begun a new [timeline](keyspace::timelines) of a keyspace.

use std::collections::BTreeMap;
use std::time::Duration;

use client::Client;
use proto::quorate::v1::{self as pb, backup_event::Kind};

/// The warning after writes were lost. No remaining node knows of a lost write, so only the operator can make it again.
pub(super) const LOST_PROTECTION: &str = "The lost writes may include new guards, and changes of users and roles. A prefix whose guard is lost \
                                          accepts old fencing tokens. Check `quorate guard list`, the users and the roles. With --auth-token jwt, replace the key.";

/// A recovery has succeeded even if the object store does not answer.
const LIST_PATIENCE: Duration = Duration::from_secs(30);

/// Warns if a keyspace could not take its new revision from the clock.
pub(super) async fn warn_of_random_bump(client: &Client, name: &str) {
    let timelines = match client.keyspace(name).await {
        Ok(keyspace) => keyspace.timelines,
        Err(error) => {
            eprintln!(
                "Warning: the new timeline of {name} is unknown ({error}). `quorate keyspace show {name}` shows it"
            );
            return;
        }
    };
    if timelines.first().is_some_and(|timeline| timeline.is_bump_random) {
        eprintln!(
            "Warning: the revisions of {name} do not fit the clock, so they were raised by a random number. If another restore, recovery \
             or promotion has continued the same data, its revisions may be higher: restart the clients that have used it."
        );
    }
}

/// Names the keyspaces whose backups have writes that these recovered ranges lack. The recovery has begun at `began_ms`, if at all.
pub(super) async fn compare_with_backups(
    client: &Client,
    ranges: &[pb::Recovery],
    began_ms: Option<u64>,
) {
    match tokio::time::timeout(LIST_PATIENCE, newer_backups(client, ranges, began_ms)).await {
        Ok(Ok(())) => {}
        _ => eprintln!(
            "Warning: the backups cannot be read now. They may have lost writes: see `quorate backup list`."
        ),
    }
}

async fn newer_backups(
    client: &Client,
    ranges: &[pb::Recovery],
    began_ms: Option<u64>,
) -> client::Result<()> {
    if client.backup_targets(None).await?.is_empty() {
        return Ok(());
    }
    // The chains of a keyspace come in order.
    let mut latest = BTreeMap::new();
    let mut events = client.backup_list(None).await?;
    while let Some(event) = events.next().await? {
        if let Kind::Chain(chain) = event
            && began_ms.is_none_or(|began_ms| chain.first_ms < began_ms)
        {
            latest.insert(chain.keyspace.clone(), chain);
        }
    }
    // A data range has only the revision of its own last write.
    let mut survived = BTreeMap::<&str, i64>::new();
    for range in ranges {
        let revision = survived.entry(&range.keyspace).or_default();
        *revision = range.revision.max(*revision);
    }
    for (name, pb::BackupChain { id, last_revision, deleted_ms, .. }) in latest {
        match survived.get(name.as_str()) {
            // Without any replica, the command advises a restore under the same name.
            Some(&own) if 0 < own && own < last_revision => eprintln!(
                "The backup of {name} is newer than its survivor: revision {last_revision} instead of {own}. \
                 `quorate backup restore {name} --chain {id} --as NEW` restores it after the recovery."
            ),
            None if began_ms
                .is_some_and(|began_ms| deleted_ms.is_none_or(|time_ms| time_ms >= began_ms))
                && client.keyspace(&name).await.is_err() =>
            {
                eprintln!(
                    "Keyspace {name} has a backup, but the survivor does not know it. Run `quorate backup restore {name}` before that expires."
                )
            }
            _ => {}
        }
    }
    Ok(())
}
