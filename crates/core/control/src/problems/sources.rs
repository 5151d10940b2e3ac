//! The problems of keyspaces that follow a source, or have taken over from one. Their jobs have recorded them.

use catalog::{Catalog as _, Job, Keyspace, KeyspaceId};
use keyspace::Error;
use migration::Stage;
use mvcc::View;

use super::{Problem, ProblemKind};

const RUNBOOK: &str = "\"A keyspace has trouble with its source\" in docs/guides/runbooks.md";

pub(super) fn find(catalog: &View) -> Result<Vec<Problem>, Error> {
    if catalog.counts()?.running_jobs == 0 {
        return Ok(Vec::new());
    }
    let jobs = catalog.running_jobs()?;
    let mut found = Vec::from_iter(jobs.iter().filter_map(problem));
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

fn problem(job: &Job) -> Option<Problem> {
    let record = &job.follow()?.record;
    // A pause has its own problem. But only this one tells that the source may be frozen.
    if record.trouble.is_empty() || job.pause().is_some() {
        return None;
    }
    let name = &job.keyspace;
    let source = record.shown_source();
    let trouble = &record.trouble;
    let (text, remedy) = if record.stage() == Stage::Retiring {
        let stop = "stop the members of an etcd, or delete the keyspace in the other cluster";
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
