//! Formats keyspaces.

use std::fmt::Write as _;

use proto::etcdserverpb::Member;
use proto::quoratepb::Keyspace;

use super::json::{Json, Object, list};
use super::{Show, Style, text};

const HEADINGS: &[&str] =
    &["NAME", "STATE", "KEYS", "REVISION", "SIZE", "QUOTA", "LEADER", "VOTERS"];

/// Several keyspaces, one in each row.
pub(crate) struct KeyspaceList(pub(crate) Vec<Keyspace>);

/// One keyspace, with the members that its replicas refer to.
pub(crate) struct KeyspaceDetails {
    pub(crate) keyspace: Keyspace,
    pub(crate) members: Vec<Member>,
}

/// The cells for [`HEADINGS`].
fn row(keyspace: &Keyspace) -> Vec<String> {
    let unless_zero = |number: u64, text: String| if number == 0 { "-".to_owned() } else { text };
    let state = match keyspace {
        Keyspace { is_ready: false, .. } => "incomplete",
        Keyspace { leader: 0, .. } => "no leader",
        _ => "ready",
    };
    vec![
        keyspace.name.clone(),
        state.to_owned(),
        keyspace.keys.to_string(),
        keyspace.revision.to_string(),
        text::size(keyspace.size_bytes),
        unless_zero(keyspace.quota_bytes, text::size(keyspace.quota_bytes)),
        unless_zero(keyspace.leader, format!("{:x}", keyspace.leader)),
        keyspace.voters.len().to_string(),
    ]
}

fn object(keyspace: &Keyspace) -> Object {
    Object::default()
        .with("name", keyspace.name.as_str())
        .with("id", keyspace.id)
        .with("is_ready", keyspace.is_ready)
        .with("keys", keyspace.keys)
        .with("revision", keyspace.revision)
        .with("size_bytes", keyspace.size_bytes)
        .with("quota_bytes", keyspace.quota_bytes)
        .with("leader", keyspace.leader)
        .with("voters", list(keyspace.voters.iter().copied()))
        .with("learners", list(keyspace.learners.iter().copied()))
}

impl Show for KeyspaceList {
    fn simple(&self, _: Style, out: &mut String) {
        let mut rows = vec![HEADINGS.iter().map(|&heading| heading.to_owned()).collect()];
        rows.extend(self.0.iter().map(row));
        let width = |column: usize| rows.iter().map(|row: &Vec<String>| row[column].len()).max();
        let widths: Vec<usize> = (0..HEADINGS.len()).filter_map(width).collect();
        for row in &rows {
            let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
            *out += cells.collect::<Vec<_>>().join("  ").trim_end();
            out.push('\n');
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        for keyspace in &self.0 {
            object(keyspace).write_fields(out);
            out.push('\n');
        }
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("keyspaces", list(self.0.iter().map(object))).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((HEADINGS, self.0.iter().map(row).collect()))
    }
}

impl Show for KeyspaceDetails {
    fn simple(&self, _: Style, out: &mut String) {
        let Self { keyspace, members } = self;
        let general = HEADINGS.iter().zip(row(keyspace)).take_while(|(name, _)| **name != "LEADER");
        for (heading, cell) in general {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "{:10}{cell}", heading.to_lowercase());
        }
        let voter = |&id| (id, if id == keyspace.leader { "leader" } else { "voter" });
        let learners = keyspace.learners.iter().map(|&id| (id, "learner"));
        for (id, role) in keyspace.voters.iter().map(voter).chain(learners) {
            let name = members.iter().find(|member| member.id == id).map_or("", |one| &one.name);
            let _ = writeln!(out, "{role:10}{id:x} {name}");
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        object(&self.keyspace).write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        object(&self.keyspace).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((HEADINGS, vec![row(&self.keyspace)]))
    }
}
