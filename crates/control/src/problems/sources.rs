//! The problems of keyspaces that follow a source, or have taken over from one. Their jobs have recorded them.

use catalog::{Catalog as _, Job};
use etcd::Error;
use migration::Stage;
use mvcc::View;

use super::{Problem, ProblemKind};

const RUNBOOK: &str = "\"A keyspace has trouble with its source\" in docs/guides/runbooks.md";

pub(super) fn find(catalog: &View) -> Result<Vec<Problem>, Error> {
    if catalog.counts()?.running_jobs == 0 {
        return Ok(Vec::new());
    }
    Ok(catalog.running_jobs()?.iter().filter_map(problem).collect())
}

fn problem(job: &Job) -> Option<Problem> {
    let record = &job.follow()?.record;
    if record.trouble.is_empty() {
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
