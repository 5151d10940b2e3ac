//! What a keyspace has beside its state. A snapshot in the format of etcd has no place for it.

use proto::quorate::v1 as pb;
use serde_json::{Value, json};

/// Names the settings, rules and boundaries in which a keyspace differs from a new one. Each text can follow "cannot contain".
#[must_use]
pub fn omissions(keyspace: &pb::KeyspaceCreateRequest, is_split: bool) -> Vec<String> {
    let mut found = Vec::new();
    // The JSON form has all settings, so a new one needs no code here.
    let defaults = catalog::Keyspace::default().effective_settings(&keyspace::Limits::default());
    let defaults = json!(defaults);
    for (name, value) in json!(keyspace.settings()).as_object().into_iter().flatten() {
        let shown = name.replace('_', "-");
        match value {
            _ if *value == defaults[name] => {}
            Value::Null => {}
            Value::Bool(true) => found.push(format!("the setting {shown}")),
            _ => found.push(format!("the setting {shown}: {value}")),
        }
    }
    let rules = keyspace.rules.clone().unwrap_or_default();
    if !rules.replicated_on_all_members && rules != pb::Rules::default() {
        found.push("the rules for its replicas".to_owned());
    }
    if !keyspace.prefix_rules.is_empty() {
        found.push("the rules of its prefixes".to_owned());
    }
    if is_split {
        found.push("the boundaries of its ranges".to_owned());
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_from_a_new_keyspace_are_named() {
        let mut keyspace = pb::KeyspaceCreateRequest::default();
        assert_eq!(omissions(&keyspace, false), [""; 0]);
        keyspace.settings = Some(pb::KeyspaceSettings {
            rate_limit: Some(9),
            commit_wait: Some(true),
            publish_dns: Some(false),
            ..Default::default()
        });
        keyspace.rules = Some(pb::Rules { replicas: 5, ..Default::default() });
        let mut found = omissions(&keyspace, true);
        found.sort();
        let expected = [
            "the boundaries of its ranges",
            "the rules for its replicas",
            "the setting commit-wait",
            "the setting rate-limit: 9",
        ];
        assert_eq!(found, expected);
    }
}
