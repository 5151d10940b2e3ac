//! The commands and outputs of a script, in a form that does not depend on the server.
//!
//! Names replace the addresses of members, IDs (numbered in the order in which they first occur), paths in the
//! directory of the cluster, and times. The values of some JSON fields are also removed. Everything else stays as it
//! was printed, in particular revisions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// The JSON fields whose numbers may differ between two correct servers.
const VOLATILE: &[&str] = &[
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "raft_index",
    "raft_applied_index",
    "dbSize",
    "dbSizeInUse",
    "db_size",
    "hash",
    "totalSize",
    "remaining-ttl",
    "ttl",
];

/// The number of digits of a hexadecimal ID. Leading zeros may be missing.
const HEX_DIGITS: std::ops::RangeInclusive<usize> = 13..=16;
/// The number of digits of a decimal ID with 64 bits.
const DECIMAL_DIGITS: std::ops::RangeInclusive<usize> = 16..=20;

/// The names that replace addresses, IDs and other texts.
#[derive(Debug, Default, Clone)]
pub struct Names {
    replacements: Vec<(String, String)>,
    ids: BTreeMap<u64, String>,
}

impl Names {
    /// Replaces `text` by `name` from now on.
    pub fn replace(&mut self, text: &str, name: &str) {
        self.replacements.retain(|(known, _)| known != text);
        self.replacements.push((text.to_owned(), name.to_owned()));
        // Longer texts are replaced first, because one address may be the beginning of another.
        self.replacements.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
    }

    /// Replaces an ID by a name, whether it is printed in hexadecimal or decimal.
    pub fn id(&mut self, id: u64, name: &str) {
        self.ids.insert(id, format!("<{name}>"));
    }

    /// Returns the text with all replacements.
    pub fn apply(&mut self, text: &str) -> String {
        let mut text = text.to_owned();
        for (from, to) in &self.replacements {
            text = text.replace(from, to);
        }
        let mut out = String::with_capacity(text.len());
        let mut word = String::new();
        let mut field = String::new();
        for c in text.chars().chain(['\n']) {
            if c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | 'µ') {
                word.push(c);
                continue;
            }
            if !word.is_empty() {
                let named = self.word(&word, &field);
                // Some tools align a short ID with spaces.
                let padding =
                    if named == word { 0 } else { HEX_DIGITS.end().saturating_sub(word.len()) };
                for _ in 0..padding {
                    if out.ends_with("  ") {
                        out.pop();
                    }
                }
                out.push_str(&named);
                if c == '"' || c == ':' {
                    field.clone_from(&word);
                } else {
                    field.clear();
                }
                word.clear();
            } else if !matches!(c, '"' | ':') {
                field.clear();
            }
            out.push(c);
        }
        out.pop();
        out
    }

    fn word(&mut self, word: &str, field: &str) -> String {
        let digits = word.chars().all(|c| c.is_ascii_digit());
        if digits && VOLATILE.contains(&field) {
            return "<volatile>".to_owned();
        }
        if let Some(time) = duration(word) {
            return time.to_owned();
        }
        // A word of 16 digits may be either, so both its values get the name.
        let decimal = word.parse().ok().filter(|_| digits && DECIMAL_DIGITS.contains(&word.len()));
        let is_hex = HEX_DIGITS.contains(&word.len())
            && word.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f'));
        let ids = decimal.into_iter().chain(u64::from_str_radix(word, 16).ok().filter(|_| is_hex));
        self.name_of(&ids.collect::<Vec<_>>()).unwrap_or_else(|| word.to_owned())
    }

    fn name_of(&mut self, ids: &[u64]) -> Option<String> {
        if !ids.iter().any(|id| self.ids.contains_key(id)) {
            let next = self.ids.values().collect::<BTreeSet<_>>().len() + 1;
            self.ids.extend(ids.iter().map(|&id| (id, format!("<id {next}>"))));
        }
        ids.iter().find_map(|id| self.ids.get(id)).cloned()
    }
}

/// Recognizes durations such as `12.34ms`. Whole seconds stay, because they are often part of the contract.
fn duration(word: &str) -> Option<&'static str> {
    let number = word.trim_end_matches(char::is_alphabetic);
    let unit = &word[number.len()..];
    let is_number = number.contains('.') && number.chars().all(|c| c.is_ascii_digit() || c == '.');
    (is_number && matches!(unit, "s" | "ms" | "us" | "µs" | "ns" | "m" | "h")).then_some("<time>")
}

/// One command of a script and its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The command, after all replacements.
    pub command: String,
    /// The exit code, or `None` if a signal has ended the command.
    pub code: Option<i32>,
    /// The output, after all replacements.
    pub output: String,
}

/// All recorded commands of a script.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transcript {
    /// The entries in the order of their execution.
    pub entries: Vec<Entry>,
}

impl Transcript {
    /// Returns the first entry that differs, after the entries before it, or `None` if the transcripts are equal.
    #[must_use]
    pub fn difference(&self, subject: &Self) -> Option<String> {
        let longer = self.entries.len().max(subject.entries.len());
        let at = (0..longer).find(|i| self.entries.get(*i) != subject.entries.get(*i))?;
        let mut text = String::new();
        for entry in &self.entries[at.saturating_sub(4)..at.min(self.entries.len())] {
            let _infallible = writeln!(text, "  {}", show(Some(entry)).replace('\n', "\n  "));
        }
        let _infallible = writeln!(text, "- {}", show(self.entries.get(at)).replace('\n', "\n- "));
        let _infallible =
            writeln!(text, "+ {}", show(subject.entries.get(at)).replace('\n', "\n+ "));
        Some(text)
    }
}

fn show(entry: Option<&Entry>) -> String {
    let Some(entry) = entry else { return "(nothing)".to_owned() };
    let code = entry.code.map_or_else(|| "by a signal".to_owned(), |code| code.to_string());
    let text = format!("$ {}\n{}[{code}]", entry.command, entry.output);
    text.chars().take(3_000).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_numbered_in_the_order_of_their_first_occurrence() {
        let mut names = Names::default();
        let text = "lease 694d8f5c0e3b7a10 granted with TTL(100s)\n{\"ID\":7587886000000000016}";
        assert_eq!(names.apply(text), "lease <id 1> granted with TTL(100s)\n{\"ID\":<id 2>}");
        assert_eq!(names.apply("694d8f5c0e3b7a10"), "<id 1>");
        let decimal = 0x694d_8f5c_0e3b_7a10_u64.to_string();
        assert_eq!(names.apply(&decimal), "<id 1>");
    }

    #[test]
    fn an_id_of_16_digits_may_be_decimal_or_hexadecimal() {
        for id in [0x1234_5678_9012_3456_u64, 1_234_567_890_123_456] {
            let text = format!("{id:016x} {id} 694d8f5c0e3b7a10");
            assert_eq!(Names::default().apply(&text), "<id 1> <id 1> <id 2>");
        }
    }

    #[test]
    fn spaces_before_a_short_id_are_removed() {
        assert_eq!(Names::default().apply("cluster  94d8f5c0e3b7a10"), "cluster <id 1>");
        assert_eq!(Names::default().apply("cluster 694d8f5c0e3b7a10"), "cluster <id 1>");
    }

    #[test]
    fn volatile_fields_are_removed_and_revisions_stay() {
        let mut names = Names::default();
        let text = r#"{"header":{"cluster_id":14841639068965178418,"revision":7,"raft_term":2},"ttl":99,"count":1}"#;
        let expected = r#"{"header":{"cluster_id":<id 1>,"revision":7,"raft_term":<volatile>},"ttl":<volatile>,"count":1}"#;
        assert_eq!(names.apply(text), expected);
    }

    #[test]
    fn addresses_and_durations_are_replaced() {
        let mut names = Names::default();
        names.replace("127.0.0.1:1248", "<a>");
        names.replace("127.0.0.1:12481", "<b>");
        assert_eq!(
            names.apply("127.0.0.1:12481 is healthy: took = 2.5ms"),
            "<b> is healthy: took = <time>"
        );
        assert_eq!(names.apply("took = 980.418µs"), "took = <time>");
        assert_eq!(names.apply("remaining(9s)"), "remaining(9s)");
    }

    #[test]
    fn the_first_difference_is_reported() {
        let entry =
            |output: &str| Entry { command: "get a".into(), code: Some(0), output: output.into() };
        let a = Transcript { entries: vec![entry("1\n"), entry("2\n")] };
        let b = Transcript { entries: vec![entry("1\n"), entry("3\n")] };
        assert_eq!(a.difference(&a), None);
        assert!(a.difference(&b).unwrap().contains("- 2\n"));
        let shorter = Transcript { entries: vec![entry("1\n")] };
        assert!(shorter.difference(&a).is_some());
        assert!(a.difference(&shorter).is_some());
    }
}
