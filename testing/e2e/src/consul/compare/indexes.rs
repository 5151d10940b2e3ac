//! The rules for indexes. Their values differ between the servers, so the rules compare two answers to the same read.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::consul::Answer;

/// The index of other reads also moves with related data, such as the node of a check or an instance that a filter hides.
/// This only wakes a query early.
fn has_exact_index(path: &str) -> bool {
    let is_filtered =
        ["passing", "tag=", "node-meta=", "filter="].iter().any(|option| path.contains(option));
    !is_filtered
        && ["kv/", "session/", "health/service/"].iter().any(|prefix| path.starts_with(prefix))
}

/// The answers of both servers to one read.
#[derive(Clone)]
pub(super) struct Reading {
    pub(super) reference: Answer,
    pub(super) subject: Answer,
}

impl Reading {
    /// Checks the indexes within the answer.
    pub(super) fn check(&self) -> Result<()> {
        let Some(index) = self.subject.index else { return Ok(()) };
        ensure!(index > 0, "an index is positive, because a query with 0 does not block");
        check_records(&self.subject.json, index)
    }

    /// Checks how the indexes have moved since an earlier answer.
    pub(super) fn check_after(&self, earlier: &Self, path: &str) -> Result<()> {
        let (Some(old), Some(new)) = (earlier.subject.index, self.subject.index) else {
            return Ok(());
        };
        ensure!(new >= old, "an index never decreases\n  from {old} to {new}");
        if self.subject.text != earlier.subject.text
            || self.subject.status != earlier.subject.status
        {
            ensure!(new > old, "another result has a higher index\n  {old} for both");
        }
        // An empty list moves with all entries. In Consul, it only does so while it has no recent deletion.
        let is_empty_list =
            self.reference.status == 404 && (path.contains("recurse") || path.contains("keys"));
        if has_exact_index(path)
            && !is_empty_list
            && self.reference.index == earlier.reference.index
            && self.reference.json == earlier.reference.json
        {
            ensure!(new == old, "an index stays if Consul's does\n  from {old} to {new}");
        }
        for field in ["CreateIndex", "ModifyIndex"] {
            let expected = unchanged_keys(&earlier.reference, &self.reference, field);
            let mut found = unchanged_keys(&earlier.subject, &self.subject, field);
            // In Quorate, a key that one transaction deletes and writes is not created again.
            found.retain(|key| field == "ModifyIndex" || expected.contains(key));
            ensure!(
                expected == found,
                "a key keeps its {field} as in Consul\n  {found:?} instead of {expected:?}"
            );
        }
        Ok(())
    }
}

fn check_records(value: &Value, index: u64) -> Result<()> {
    if let (Some(created), Some(modified)) =
        (value["CreateIndex"].as_u64(), value["ModifyIndex"].as_u64())
    {
        ensure!(
            0 < created && created <= modified && modified <= index,
            "0 < CreateIndex <= ModifyIndex <= X-Consul-Index\n  {index} for {value}"
        );
    }
    match value {
        Value::Array(list) => list.iter().try_for_each(|value| check_records(value, index)),
        Value::Object(fields) => fields.values().try_for_each(|value| check_records(value, index)),
        _ => Ok(()),
    }
}

fn unchanged_keys<'a>(old: &'a Answer, new: &'a Answer, field: &str) -> Vec<&'a str> {
    let entries = |answer: &'a Answer| answer.json.as_array().into_iter().flatten();
    entries(new)
        .filter(|new| entries(old).any(|old| old["Key"] == new["Key"] && old[field] == new[field]))
        .filter_map(|entry| entry["Key"].as_str())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn answer(index: u64, modified: u64, value: &str) -> Answer {
        let json = json!([{"Key": "a", "Value": value, "CreateIndex": 2, "ModifyIndex": modified}]);
        Answer { status: 200, index: Some(index), headers: [].into(), text: json.to_string(), json }
    }

    #[test]
    fn each_rule_notices_its_violation() {
        let same = answer(5, 3, "x");
        let changed = answer(6, 6, "y");
        let earlier = Reading { reference: same.clone(), subject: same.clone() };
        let judge = |reference: &Answer, subject| {
            let reading = Reading { reference: reference.clone(), subject };
            reading.check().and_then(|()| reading.check_after(&earlier, "kv/a"))
        };
        judge(&changed, answer(9, 8, "y")).unwrap();
        for (reference, subject, rule) in [
            (&same, answer(0, 3, "x"), "is positive"),
            (&same, answer(4, 3, "x"), "never decreases"),
            (&same, answer(6, 3, "x"), "stays"),
            (&changed, answer(5, 4, "y"), "higher index"),
            (&changed, answer(6, 7, "y"), "<= X-Consul-Index"),
            (&changed, answer(6, 3, "y"), "keeps its ModifyIndex"),
        ] {
            let error = judge(reference, subject).unwrap_err().to_string();
            assert!(error.contains(rule), "{rule}: {error}");
        }
    }
}
