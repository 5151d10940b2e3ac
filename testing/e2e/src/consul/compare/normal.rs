//! Removes from an answer what may differ. `docs/reference/consul-api.md` lists the same differences.

use serde_json::{Map, Value, json};

use super::AGENT;
use crate::consul::Answer;

/// Clients look for these texts in errors. The remaining words may differ.
const MATCHED_TEXTS: &[&str] =
    &["Invalid Session TTL", "invalid session", "too large", "No path to datacenter"];
/// Clients parse these headers.
const HEADERS: &[&str] = &["x-consul-index", "x-consul-knownleader", "x-consul-lastcontact"];

/// Returns what must be equal. `sessions` are the IDs that the server has chosen, the oldest first.
pub(super) fn normalize(path: &str, answer: &Answer, sessions: &[String]) -> Value {
    let mut text = answer.text.clone();
    for (number, id) in sessions.iter().enumerate() {
        text = text.replace(id, &format!("session {number}"));
    }
    // Reads of `agent/` have an index only in Quorate.
    let is_missing_key =
        answer.status == 404 && answer.index.is_some() && !path.starts_with("agent/");
    if !matches!(answer.status, 200 | 409) && !is_missing_key {
        return json!({"status": answer.status, "error": matched_texts(&text)});
    }
    let mut body = serde_json::from_str(&text).unwrap_or(Value::String(text));
    visit(&mut body);
    let endpoint = path.split('?').next().unwrap_or_default();
    match &mut body {
        found if endpoint == "agent/self" => {
            *found = json!(["Datacenter", "NodeName"].map(|name| &found["Config"][name]));
        }
        Value::String(address) if endpoint == "status/leader" => body = json!(is_address(address)),
        Value::Array(peers) if endpoint == "status/peers" => {
            body = json!(peers.iter().filter_map(Value::as_str).any(is_address));
        }
        // The order follows from the IDs.
        Value::Array(list) if endpoint.starts_with("session/") => {
            list.sort_by_key(|session| session["ID"].to_string())
        }
        // This filter of Consul changes the order.
        Value::Array(list)
            if endpoint.starts_with("health/service/") && path.contains("passing") =>
        {
            list.sort_by_key(|one| format!("{}{}", one["Node"]["Node"], one["Service"]["ID"]));
        }
        // Without an agent, the caller's node exists only while something is registered for it.
        Value::Array(nodes) if endpoint == "catalog/nodes" => {
            nodes.retain(|node| node["Node"] != AGENT)
        }
        found if found["Node"]["Node"] == AGENT && found["Services"] == json!({}) => {
            *found = Value::Null
        }
        // Consul returns these tags in a random order.
        Value::Object(services) if endpoint == "catalog/services" => {
            for tags in services.values_mut().filter_map(Value::as_array_mut) {
                tags.sort_by_key(Value::to_string);
            }
        }
        _ => {}
    }
    // Quorate's answers to these calls have an index, although Consul's have none.
    let compared = match endpoint {
        "txn" => &HEADERS[1..],
        _ if endpoint.starts_with("agent/") => &[],
        _ => HEADERS,
    };
    let headers: Vec<_> =
        compared.iter().filter(|name| answer.headers.contains_key(**name)).collect();
    json!({"status": answer.status, "headers": headers, "body": body})
}

fn is_address(text: &str) -> bool {
    text.parse::<std::net::SocketAddr>().is_ok()
}

fn matched_texts(error: &str) -> Value {
    MATCHED_TEXTS.iter().copied().filter(|text| error.contains(text)).collect()
}

fn visit(value: &mut Value) {
    match value {
        Value::Array(list) => {
            list.retain(|element| element["CheckID"] != "serfHealth");
            // If a lock-delay prevents a transaction, Consul reports no other reasons.
            let is_delay = |error: &Value| {
                error["What"].as_str().is_some_and(|text| text.contains("lock delay"))
            };
            if list.iter().any(is_delay) {
                list.retain(is_delay);
            }
            list.iter_mut().for_each(visit);
        }
        Value::Object(fields) => visit_object(fields),
        _ => {}
    }
}

fn visit_object(fields: &mut Map<String, Value>) {
    // The service of Consul's own servers.
    fields.remove("consul");
    fields.remove("ContentHash");
    let is_active =
        matches!(fields.get("Type").and_then(Value::as_str), Some("http" | "tcp" | "grpc"));
    let is_of_agent =
        fields.get("Node").is_some_and(|node| node == AGENT) && fields.contains_key("Address");
    for (name, value) in fields {
        match name.as_str() {
            "CreateIndex" | "ModifyIndex" if value.is_u64() => *value = json!("an index"),
            "ID" | "TaggedAddresses" | "Meta" | "NodeMeta" if is_of_agent => {
                *value = json!("set by an agent")
            }
            "Meta" if value.is_null() => *value = json!({}),
            "Output" if is_active => *value = json!("a text, once the check has run"),
            "Notes" if value.to_string().to_lowercase().contains("no reason") => {
                *value = json!("no reason")
            }
            "What" => *value = matched_texts(value.as_str().unwrap_or_default()),
            _ => visit(value),
        }
    }
}

/// Describes the first place where two values differ.
pub(super) fn difference(expected: &Value, found: &Value) -> Option<String> {
    match (expected, found) {
        _ if expected == found => None,
        (Value::Object(left), Value::Object(right)) if left.keys().eq(right.keys()) => left
            .iter()
            .find_map(|(name, value)| Some(format!(".{name}{}", difference(value, &right[name])?))),
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => left
            .iter()
            .zip(right)
            .find_map(|(left, right)| Some(format!("[]{}", difference(left, right)?))),
        _ => Some(format!(
            "\n  expected {:.900}\n  found    {:.900}",
            expected.to_string(),
            found.to_string()
        )),
    }
}
