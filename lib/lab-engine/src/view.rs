//! The state of a process, as the page and the story show it.

use serde::{Deserialize, Serialize};

/// The displayed state of a process. Every part may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The current role: `leader`, `proposer of 3.1`.
    pub role: String,
    /// The term, ballot, view or epoch, with the name that the paper uses: `ballot 3.1`.
    pub term: String,
    /// The final result, such as a decided value.
    pub decided: Option<String>,
    /// The log, the oldest entry first.
    pub log: Vec<Cell>,
    /// Other values.
    pub fields: Vec<Field>,
    /// The replicas of a process that belongs to several Raft groups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<ReplicaView>,
}

/// The displayed state of the replica of one range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    /// The name of the range.
    pub range: String,
    /// Its keys, in words.
    pub keys: String,
    /// `leader`, `follower`, or `learner` if it does not vote.
    pub role: String,
}

/// An entry of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    /// The index of the entry.
    pub at: u64,
    /// The contents.
    pub text: String,
    /// The progress.
    pub state: CellState,
}

/// The progress of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CellState {
    /// The entry is only in memory.
    #[default]
    Tentative,
    /// The entry is on disk, but may still be replaced.
    Durable,
    /// The entry is final.
    Committed,
}

/// A named value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// The name.
    pub name: String,
    /// The value.
    pub value: String,
}

impl View {
    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.fields.push(Field { name: name.to_owned(), value: value.to_string() });
        self
    }

    /// The state as one line of text.
    #[must_use]
    pub fn line(&self) -> String {
        let mut parts: Vec<String> = Vec::new();
        parts.extend([&self.role, &self.term].into_iter().filter(|part| !part.is_empty()).cloned());
        if !self.log.is_empty() {
            let cells: Vec<String> = self.log.iter().map(|cell| cell.text.clone()).collect();
            parts.push(format!("[{}]", cells.join(" ")));
        }
        let fields = self.fields.iter().filter(|field| !field.value.is_empty());
        parts.extend(fields.map(|field| format!("{} {}", field.name, field.value)));
        parts.extend(self.replicas.iter().map(|one| format!("{} of {}", one.role, one.range)));
        parts.extend(self.decided.iter().map(|decided| format!("decided {decided}")));
        parts.join(", ")
    }
}
