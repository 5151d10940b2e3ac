//! Pauses a job or a mirror that harms its nodes, in the whole cluster.
//!
//! A replica stays on its node, so that node can quarantine it on its own. But a job moves to another node when its node dies, and every
//! node keeps a mirror of the services of a keyspace. So either could crash all nodes in turn. The nodes therefore report each
//! [`Incident`], and the catalog pauses the job or the mirrors after the second incident in a day.

use keyspace::Error;
use prost::Message;

use crate::change::Editor;
use crate::{Catalog as _, JobState, Keyspace, KeyspaceId, events, jobs, keyspaces};

/// A second incident within this time pauses its owner.
const WINDOW_S: u64 = 24 * 3600;

/// The work that has caused an incident. It belongs to a keyspace, but to none of its ranges.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub enum Owner {
    /// The job with this id.
    #[prost(uint64, tag = "1")]
    Job(u64),
    /// The mirrors of service discovery for the keyspace with this id.
    #[prost(uint64, tag = "2")]
    Mirror(u64),
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Job(id) => write!(f, "job {id}"),
            Self::Mirror(id) => write!(f, "mirror {id}"),
        }
    }
}

/// An owner has crashed a node, or has stalled one of its shared threads.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Incident {
    /// The job or mirror that the thread was working for.
    #[prost(oneof = "Owner", tags = "1, 2")]
    pub owner: Option<Owner>,
    /// A random number, so that a retried report counts once.
    #[prost(fixed64, tag = "3")]
    pub id: u64,
    /// Whether it is a stall, and not a crash.
    #[prost(bool, tag = "4")]
    pub is_stall: bool,
    /// The node.
    #[prost(fixed64, tag = "5")]
    pub node: u64,
}

/// What the catalog knows of the incidents of one owner.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct IncidentRecord {
    /// The last incident.
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    time_s: u64,
    /// What has happened.
    #[prost(string, tag = "3")]
    text: String,
    #[prost(bool, tag = "4")]
    is_paused: bool,
}

impl IncidentRecord {
    /// Pauses an owner at once.
    pub(crate) fn because(text: String) -> Box<Self> {
        Box::new(Self { text, is_paused: true, ..Self::default() })
    }

    pub(crate) fn pause(&self) -> Option<&str> {
        self.is_paused.then_some(&self.text)
    }

    /// Returns the record after an incident. `None` if nothing changes, because the owner is already paused or the report is a duplicate.
    fn after(old: Option<&Self>, id: u64, time_s: u64, what: &str) -> Option<Box<Self>> {
        let first = Self { id, time_s, text: format!("it has {what}"), is_paused: false };
        Some(Box::new(match old {
            Some(old) if old.is_paused || old.id == id => return None,
            Some(old) if time_s.abs_diff(old.time_s) < WINDOW_S => {
                Self { text: format!("{}, and then {what}", old.text), is_paused: true, ..first }
            }
            _ => first,
        }))
    }
}

pub(crate) fn report(editor: &mut Editor<'_, '_>, incident: Incident) -> Result<(), Error> {
    let verb = if incident.is_stall { "stalled" } else { "crashed" };
    let what = format!("{verb} node {}", jobs::name_of(&editor.nodes()?, incident.node));
    let time_s = editor.facts.unix_time_s;
    let after =
        |old: Option<&IncidentRecord>| IncidentRecord::after(old, incident.id, time_s, &what);
    match incident.owner.ok_or(Error::NotCapable)? {
        Owner::Job(id) => {
            if let Some(job) = editor.txn.job(id)?.filter(|job| job.state() == JobState::Running)
                && let Some(new) = after(job.incidents.as_deref())
            {
                jobs::record(editor, &job, &format!("has {what}"))?;
                jobs::set_incidents(editor, job, Some(new))?;
            }
        }
        Owner::Mirror(id) => {
            if let Some(keyspace) = editor.txn.keyspace(KeyspaceId(id))?
                && let Some(new) = after(keyspace.mirror_incidents.as_deref())
            {
                let text = format!("service discovery for keyspace {} has {what}", keyspace.name);
                events::record(editor, "keyspace", text)?;
                keyspaces::put(editor.txn, &Keyspace { mirror_incidents: Some(new), ..keyspace })?;
            }
        }
    }
    Ok(())
}

/// Lets the paused owners of a keyspace continue. Returns whether it had any.
pub(crate) fn release(editor: &mut Editor<'_, '_>, keyspace: &Keyspace) -> Result<bool, Error> {
    let mut had_any = keyspace.mirror_pause().is_some();
    if had_any {
        keyspaces::put(editor.txn, &Keyspace { mirror_incidents: None, ..keyspace.clone() })?;
    }
    for job in editor.txn.running_jobs()? {
        if job.keyspace == keyspace.name && job.pause().is_some() {
            had_any = true;
            jobs::set_incidents(editor, job, None)?;
        }
    }
    if had_any {
        events::record(
            editor,
            "keyspace",
            format!("the paused work of keyspace {} continues", keyspace.name),
        )?;
    }
    Ok(had_any)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_incident_within_a_day_pauses() {
        let first = IncidentRecord::after(None, 1, 100, "crashed node a").unwrap();
        assert_eq!(first.pause(), None);
        let next = |id, time_s| IncidentRecord::after(Some(&first), id, time_s, "stalled node b");
        assert_eq!(next(1, 101), None);
        assert_eq!(next(2, 100 + WINDOW_S).unwrap().pause(), None);
        let paused = next(2, 101).unwrap();
        assert_eq!(paused.pause(), Some("it has crashed node a, and then stalled node b"));
        assert_eq!(IncidentRecord::after(Some(&paused), 3, 9 * WINDOW_S, ""), None);
    }
}
