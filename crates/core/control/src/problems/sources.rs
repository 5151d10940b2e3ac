//! The problems of keyspaces that follow a source, or have taken over from one. Their jobs have recorded them.

use catalog::{Catalog as _, Job, Keyspace, KeyspaceId};
use keyspace::Error;
use migration::{Follow, Stage};
use mvcc::View;

use super::{Problem, ProblemKind};

const RUNBOOK: &str = "\"A keyspace has trouble with its source\" in docs/guides/runbooks.md";

pub(super) fn find(catalog: &View) -> Result<Vec<Problem>, Error> {
    if catalog.counts()?.running_jobs == 0 {
        return Ok(Vec::new());
    }
    let jobs = catalog.running_jobs()?;
    let mut found = Vec::from_iter(jobs.iter().filter_map(problem));
    let own = catalog.version_record()?.active().get();
    found.extend(jobs.iter().filter_map(|job| later_source(job, own)));
    for follow in jobs.iter().filter_map(Job::follow) {
        let Some(Keyspace { name, settings, .. }) =
            catalog.keyspace(KeyspaceId(follow.keyspace))?
        else {
            continue;
        };
        let Some(options) = follow.inheritance().undecided(&settings) else { continue };
        let text = format!("keyspace {name} lacks settings of its source: {options}");
        let remedy = format!(
            "pass these options to `quorate keyspace update {name}`, with the same values or with others"
        );
        found.push(
            Problem::new(ProblemKind::Source, &format!("{name}/settings"), text, remedy)
                .of([&name]),
        );
    }
    Ok(found)
}

/// A standby keeps following such a source, because an outdated copy would be worse than one that lacks a new option.
fn later_source(job: &Job, own: u32) -> Option<Problem> {
    let record = &job.follow()?.record;
    let name = &job.keyspace;
    (record.source_version > own && record.stage() < Stage::Promoted).then(|| {
        let text = format!(
            "the source of keyspace {name} has cluster version {}, but this cluster only {own}, so the copy may lack what that version adds",
            record.source_version
        );
        let remedy = "upgrade this cluster, and run `quorate upgrade finalize`. Next time, finalize the standby first";
        Problem::new(ProblemKind::Source, &format!("{name}/version"), text, remedy).of([name])
    })
}

fn problem(job: &Job) -> Option<Problem> {
    problem_of_record(&job.keyspace, &job.follow()?.record, job.pause().is_some())
}

fn problem_of_record(name: &str, record: &Follow, is_paused: bool) -> Option<Problem> {
    // A pause has its own problem, and overwrites `trouble`. But that problem does not explain why the keyspace refuses reads (M10).
    // A job that must still lift its own freeze never counts as paused.
    let trouble = if !is_paused {
        record.trouble.as_str()
    } else if record.position.is_superseded && record.stage() < Stage::Promoted {
        "the source may be frozen, so another keyspace may have taken over. Reads fail, and the paused job does not check the source"
    } else {
        return None;
    };
    if trouble.is_empty() {
        return None;
    }
    let source = record.shown_source();
    let (text, remedy) = if record.stage() == Stage::Retiring {
        let stop = format!(
            "stop the members of an etcd, or delete the keyspace in the other cluster. If it is gone for ever, run `quorate keyspace unfollow {name}`"
        );
        (
            format!("keyspace {name} has taken over from {source}: {trouble}"),
            format!("{stop}. See {RUNBOOK}"),
        )
    } else if record.position.may_be_frozen {
        (format!("keyspace {name} may have frozen {source}: {trouble}"), format!("see {RUNBOOK}"))
    } else {
        (format!("keyspace {name} follows {source}: {trouble}"), format!("see {RUNBOOK}"))
    };
    Some(Problem::new(ProblemKind::Source, name, text, remedy).of([name]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_does_not_hide_that_the_source_may_be_frozen() {
        let text = |record: &Follow, is_paused| {
            problem_of_record("shop", record, is_paused).map(|problem| problem.text)
        };
        let mut record = Follow::default();
        record.position.stage = Stage::Following.into();
        assert_eq!(text(&record, false), None);

        "the job is paused".clone_into(&mut record.trouble);
        assert_eq!(text(&record, true), None, "the pause has its own problem");

        record.position.is_superseded = true;
        assert!(text(&record, true).unwrap().contains("the source may be frozen"));

        record.position.stage = Stage::Retiring.into();
        assert_eq!(text(&record, true), None, "the keyspace serves its reads itself");

        record.position.stage = Stage::Comparing.into();
        record.position.is_superseded = false;
        record.position.may_be_frozen = true;
        assert!(text(&record, false).unwrap().contains("may have frozen"));
    }
}
