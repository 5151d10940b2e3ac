//! Formats jobs.

use proto::quorate::v1::{FollowStatus, Job, Node};

use super::json::{self, Json, Object, list};
use super::node::{name_of, or_dash, write_all};
use super::{Show, Style, text};

const HEADINGS: &[&str] = &["ID", "KIND", "KEYSPACE", "NODE", "STATE", "PROGRESS", "STATUS"];

/// Jobs, one in each row, and the nodes that they refer to.
pub(crate) struct JobList(pub(crate) Vec<Job>, pub(crate) Vec<Node>);

/// For example `40%`. `None` if the amount of work is unknown.
fn progress(job: &Job) -> Option<String> {
    // A job that follows a source has no end to reach.
    if job.follow.is_some() {
        return None;
    }
    let percent = job.done.saturating_mul(100).checked_div(job.total)?;
    Some(format!("{}%", percent.min(100)))
}

/// One line for a command that waits for the job.
pub(crate) fn describe(job: &Job) -> String {
    let status = Some(job.status.clone()).filter(|status| !status.is_empty());
    let parts: Vec<String> =
        [Some(job.state.clone()), progress(job), status].into_iter().flatten().collect();
    format!("Job {} ({}): {}", job.id, job.kind, parts.join(", "))
}

fn row(job: &Job, nodes: &[Node]) -> Vec<String> {
    let cells = [
        job.id.to_string(),
        job.kind.clone(),
        job.keyspace.clone(),
        if job.node == 0 { String::new() } else { name_of(nodes, job.node) },
        job.state.clone(),
        progress(job).unwrap_or_default(),
        job.status.clone(),
    ];
    cells.map(or_dash).to_vec()
}

fn object(job: &Job) -> Object {
    Object::default()
        .with("id", job.id)
        .with("kind", job.kind.as_str())
        .with("keyspace", job.keyspace.as_str())
        .with("state", job.state.as_str())
        .with("status", job.status.as_str())
        .with("done", job.done)
        .with("total", job.total)
        .with("began_s", job.began_s)
        .with("ended_s", job.ended_s)
        .with("node", json::id(job.node))
        .with_nonzero("follow", job.follow.as_ref().map(follow_object))
}

fn follow_object(status: &FollowStatus) -> Object {
    Object::default()
        .with("stage", status.stage.as_str())
        .with("source", status.source.as_str())
        .with("trouble", status.trouble.as_str())
        .with("failure", status.failure.as_str())
        .with("may_be_frozen", status.may_be_frozen)
}

impl Show for JobList {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &text::columns(
            HEADINGS,
            self.0.iter().map(|job| row(job, &self.1)).collect::<Vec<_>>(),
        );
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.0.iter().map(object), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("jobs", list(self.0.iter().map(object))).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((HEADINGS, self.0.iter().map(|job| row(job, &self.1)).collect()))
    }
}
