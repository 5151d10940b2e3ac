//! The problems of backups. One store can fail for thousands of keyspaces, so those with the same trouble share a problem.

use std::collections::BTreeMap;
use std::time::Duration;

use backup::{Assignment, Status};
use control::{Problem, ProblemKind};

/// Shorter failures and delays are no problem.
pub(super) const FAILING_AFTER: Duration = Duration::from_secs(20);

/// For how long a gap is shown. The log and `quorate backup list` show it for longer.
const GAP_SHOWN_MS: u64 = 3_600_000;

const RUNBOOK: &str = "see \"A backup is behind\" in docs/guides/runbooks.md";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    Behind,
    Unreadable,
    NoBase,
    FutureTimes,
    Gap,
}

/// The keyspaces with one trouble at one target, and the error of one of them.
#[derive(Default)]
struct Affected<'a> {
    names: Vec<&'a str>,
    error: Option<String>,
}

fn trouble(time_ms: u64, wanted: &Assignment, status: &Status) -> Option<Trouble> {
    let age = Duration::from_millis(status.age_ms);
    if status.revision.is_none() {
        (age >= FAILING_AFTER).then_some(Trouble::NoBase)
    } else if age >= FAILING_AFTER + wanted.target.interval
        || Duration::from_millis(status.upload_ms) >= FAILING_AFTER
        || status.is_failing
    {
        Some(Trouble::Behind)
    } else if status.unreadable.is_some() {
        Some(Trouble::Unreadable)
    } else if status.has_future_times {
        Some(Trouble::FutureTimes)
    } else {
        (time_ms.saturating_sub(status.gap_ms?) < GAP_SHOWN_MS).then_some(Trouble::Gap)
    }
}

fn shown(names: &[&str]) -> String {
    match names {
        [first, others @ ..] if !others.is_empty() => {
            format!("keyspace {first} and {} more", others.len())
        }
        _ => format!("keyspace {}", names.concat()),
    }
}

pub(super) fn of_streams<'a>(
    time_ms: u64,
    statuses: impl Iterator<Item = (&'a Assignment, Status)>,
) -> Vec<Problem> {
    let mut groups = BTreeMap::<_, Affected<'_>>::new();
    for (wanted, status) in statuses {
        if let Some(trouble) = trouble(time_ms, wanted, &status) {
            let affected = groups.entry((trouble, &wanted.target.location.url)).or_default();
            affected.names.push(&wanted.keyspace);
            affected.error = affected.error.take().or(status.error);
        }
    }
    let mut found = Vec::new();
    for ((trouble, url), Affected { names, error }) in groups {
        let reason = error.as_deref().unwrap_or("the upload takes long");
        let what = match trouble {
            Trouble::Behind => format!("is behind: {reason}"),
            Trouble::Unreadable => {
                format!("cannot be read back, so a restore would fail: {reason}")
            }
            Trouble::NoBase => format!("has no current full backup yet: {reason}"),
            Trouble::FutureTimes => {
                "has times in the future, so it can be restored only by revision".to_owned()
            }
            Trouble::Gap => {
                "is complete again, but has a gap, so some recent moments cannot be restored"
                    .to_owned()
            }
        };
        let text = format!("the backup of {} to {url} {what}", shown(&names));
        // A problem keeps its start while its subject stays. A gap remains for long after its cause.
        let subject = format!("{}{}", names[0], if trouble == Trouble::Gap { "/gap" } else { "" });
        found.push(Problem::new(ProblemKind::Backup, &subject, text, RUNBOOK).of(names));
    }
    found
}

pub(super) fn of_constraints<'a>(names: impl Iterator<Item = &'a String>) -> Option<Problem> {
    let names: Vec<&str> = names.map(String::as_str).collect();
    let first = *names.first()?;
    let text = format!(
        "there is no backup of {}, because constraints say where its data may be",
        shown(&names)
    );
    let remedy = format!(
        "run `quorate backup enable URL --keyspace {first}` with a permitted store, or `quorate backup disable --keyspace {first}`, or enable the \
         cluster's target with --allow-constrained"
    );
    Some(Problem::new(ProblemKind::Backup, first, text, remedy).of(names))
}

pub(super) fn of_index((url, error): (&str, &str)) -> Problem {
    let text =
        format!("the backups at {url} cannot be indexed or expired, or lack an object: {error}");
    Problem::new(ProblemKind::Backup, url, text, RUNBOOK)
}
