//! The audit log: who has made which administrative call, and with which result.
//!
//! It covers logins, changes of users, roles, guards, members, keyspaces and alarms, compactions, snapshots, defragmentation, and transfers
//! of leadership. It also covers refused calls. It never contains passwords, hashes, tokens or values.

use std::fmt::Debug;

use keyspace::Request;
use proto::authpb::permission;
use proto::etcdserverpb::alarm_request::AlarmAction;
use serde_json::{Value, json};

/// Receives a record at the end of each administrative call.
pub trait AuditLog: Debug + Send + Sync {
    /// Stores a record. A frontend thread calls this, so it must not block.
    fn record(&self, record: AuditRecord);
}

/// One administrative call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditRecord {
    /// The keyspace that has served the call, and to which the user belongs.
    pub keyspace: String,
    /// The name of the method, such as `UserAdd`.
    pub method: &'static str,
    /// The arguments, as a JSON object.
    pub arguments: Value,
    /// The user whose credentials were valid, if any.
    pub user: Option<String>,
    /// The address of the client.
    pub peer: String,
    /// The name of the status code: `OK` for success. After `Canceled`, `DeadlineExceeded` and `Unavailable`, the call
    /// may have had an effect.
    pub code: &'static str,
    /// The error message, if any.
    pub error: Option<String>,
}

/// Texts in a record are truncated to this length, because a client can send very long ones, even without credentials.
const TEXT_CHARACTERS_MAX: usize = 256;
const URLS_MAX: usize = 8;

/// Truncates a text to the maximum length for the audit log.
pub fn short(text: &str) -> String {
    text.chars().take(TEXT_CHARACTERS_MAX).collect()
}

fn key(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(TEXT_CHARACTERS_MAX)].escape_ascii().to_string()
}

fn urls(urls: &[String]) -> Vec<String> {
    urls.iter().take(URLS_MAX).map(|url| short(url)).collect()
}

/// The id of a member, as `member list` prints it.
pub fn member(id: u64) -> String {
    format!("{id:x}")
}

/// The arguments to record, or `None` if the request is not administrative.
pub(crate) fn arguments(request: &Request) -> Option<Value> {
    Some(match request {
        Request::Compact(r) => json!({ "revision": r.revision }),
        Request::MemberAdd(r) => {
            json!({ "peer_urls": urls(&r.peer_urls), "learner": r.is_learner })
        }
        Request::MemberRemove(r) => json!({ "member": member(r.id) }),
        Request::MemberPromote(r) => json!({ "member": member(r.id) }),
        Request::MemberUpdate(r) => {
            json!({ "member": member(r.id), "peer_urls": urls(&r.peer_urls) })
        }
        Request::Alarm(r) if r.action() != AlarmAction::Get => json!({
            "action": r.action().as_str_name(),
            "alarm": r.alarm().as_str_name(),
            "member": member(r.member_id),
        }),
        Request::AuthEnable(_) | Request::AuthDisable(_) => json!({}),
        Request::UserAdd(r) => json!({ "user": short(&r.name) }),
        Request::UserDelete(r) => json!({ "user": short(&r.name) }),
        Request::UserChangePassword(r) => json!({ "user": short(&r.name) }),
        Request::UserGrantRole(r) => json!({ "user": short(&r.user), "role": short(&r.role) }),
        Request::UserRevokeRole(r) => json!({ "user": short(&r.name), "role": short(&r.role) }),
        Request::RoleAdd(r) => json!({ "role": short(&r.name) }),
        Request::RoleDelete(r) => json!({ "role": short(&r.role) }),
        Request::RoleGrantPermission(r) => {
            let new = r.perm.clone().unwrap_or_default();
            let kind = permission::Type::try_from(new.perm_type).ok();
            json!({
                "role": short(&r.name),
                "type": kind.map(|kind| kind.as_str_name()),
                "key": key(&new.key),
                "range_end": key(&new.range_end),
            })
        }
        Request::RoleRevokePermission(r) => {
            json!({ "role": short(&r.role), "key": key(&r.key), "range_end": key(&r.range_end) })
        }
        Request::GuardAdd(r) => json!({ "prefix": key(&r.prefix), "lock": key(&r.lock) }),
        Request::GuardRemove(r) => json!({ "prefix": key(&r.prefix) }),
        _ => return None,
    })
}
