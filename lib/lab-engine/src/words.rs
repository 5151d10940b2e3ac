//! Helpers for sentences with numbers and names.
//!
//! A process has the same name everywhere: the name of its [`NodeId`], such as `n0`. Texts must not contain a
//! protocol's own numbers for its processes.

use crate::process::NodeId;

/// A number with a noun: `1 vote`, `2 votes`.
#[must_use]
pub fn count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// Names for a sentence: `n0`, `n0 and n2`, `n0, n2 and n3`. For an empty list: `no process`.
#[must_use]
pub fn names(nodes: impl IntoIterator<Item = NodeId>) -> String {
    listed(nodes.into_iter().map(|node| node.to_string()).collect())
        .unwrap_or_else(|| "no process".to_owned())
}

/// Joins items for a sentence: `a, b and c`. `None` if there are none.
#[must_use]
pub fn listed(mut all: Vec<String>) -> Option<String> {
    let last = all.pop()?;
    Some(if all.is_empty() { last } else { format!("{} and {last}", all.join(", ")) })
}

/// The words in which two sentences differ: everything between their common beginning and their common end. If one of
/// them has no words there, the result includes the word before the difference.
#[must_use]
pub fn difference(one: &str, other: &str) -> (String, String) {
    let words = [one, other].map(|text| text.split(' ').collect::<Vec<_>>());
    let shorter = words[0].len().min(words[1].len());
    let alike = |pairs: &mut dyn Iterator<Item = (&&str, &&str)>| {
        pairs.take_while(|(one, other)| one == other).count()
    };
    let end = alike(&mut words[0].iter().rev().zip(words[1].iter().rev()));
    let begin = alike(&mut words[0].iter().zip(&words[1]));
    let end = end.min(shorter - begin);
    let begin = if begin + end == shorter { begin.saturating_sub(1) } else { begin };
    let between = |words: &[&str]| words[begin..words.len() - end].join(" ");
    let (one, other) = (between(&words[0]), between(&words[1]));
    // If both parts end with a comma, it belongs to the common end.
    match (one.strip_suffix(','), other.strip_suffix(',')) {
        (Some(one), Some(other)) => (one.to_owned(), other.to_owned()),
        _ => (one, other),
    }
}
