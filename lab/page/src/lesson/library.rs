//! The lessons in the binary, and the terms that all lessons may use.

use std::collections::BTreeMap;

use super::file::File;

macro_rules! lessons {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../../lessons/", $name, ".toml"))),)*] };
}

/// The name and the text of each lesson, in reading order.
pub(crate) const LESSONS: &[(&str, &str)] = lessons! {
    "cut-off" "problem" "generals" "paxos" "flp" "multi-paxos" "election" "replication" "figure-8"
    "linearizability" "members" "fencing" "multi-raft" "sequencer" "split" "distance" "clocks"
    "too-much" "bank"
};

/// The name and the title of each lesson.
pub(crate) fn titles() -> Vec<(String, String)> {
    let title = |text| File::parse(text).expect("a test records every lesson").title;
    LESSONS.iter().map(|&(name, text)| (name.to_owned(), title(text))).collect()
}

pub(super) fn terms() -> BTreeMap<String, String> {
    toml::from_str(include_str!("../../lessons/terms.toml")).expect("a test records every lesson")
}
