//! The audit log: who has made which administrative call, and with which result.
//!
//! It covers logins, changes of users, roles, guards, members, keyspaces and alarms, compactions, snapshots, defragmentation, and transfers
//! of leadership. It also covers refused calls. It never contains passwords, hashes, tokens or values.
//!
//! People put secrets into other arguments by mistake. Each record therefore passes `AuditRecord::ended`, before it reaches the audit log
//! or the events.

use std::fmt::Debug;

use keyspace::{Error, Request};
use proto::authpb::permission;
use proto::etcdserverpb::alarm_request::AlarmAction;
use serde_json::{Value, json};
use text::secrets::{self, HIDDEN};

use crate::failure::{Failure, code_name};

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

impl AuditRecord {
    /// Adds the result of the call, and hides what may be a secret.
    ///
    /// A key or a password in place of its path has no recognizable form. So an argument whose name ends with `_file` is shown only if the
    /// call has succeeded, which shows that it is a path. Otherwise the text of the error is hidden, too, unless it is a fixed one.
    pub(crate) fn ended(mut self, failed: Option<&Failure>) -> Self {
        let has_hidden_files = hide_secrets(&mut self.arguments, failed.is_none());
        self.code = code_name(failed.map(|failure| failure.code));
        self.error = failed.map(|Failure { message, .. }| {
            let is_fixed = || Error::TABLE.iter().any(|error| *message == error.to_string());
            if has_hidden_files && !is_fixed() {
                HIDDEN.into()
            } else {
                secrets::hide(message).into()
            }
        });
        self
    }
}

/// Returns whether it has hidden the name of a file.
fn hide_secrets(arguments: &mut Value, has_succeeded: bool) -> bool {
    let mut has_hidden_files = false;
    match arguments {
        Value::String(text) => *text = secrets::hide(text).into_owned(),
        Value::Array(items) => {
            for item in items {
                has_hidden_files |= hide_secrets(item, has_succeeded);
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                let file =
                    value.as_str().filter(|file| name.ends_with("_file") && !file.is_empty());
                if file.is_some_and(|file| !has_succeeded || !file.starts_with('/')) {
                    *value = HIDDEN.into();
                    has_hidden_files = true;
                }
                has_hidden_files |= hide_secrets(value, has_succeeded);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    has_hidden_files
}

/// The arguments of a login. A name that no user has may be a password in the wrong field, so `user` must exist.
pub(crate) fn login(user: Option<&str>) -> Value {
    json!({ "user": user.map_or_else(|| HIDDEN.to_owned(), short) })
}

/// Texts in a record are truncated to this length, because a client can send very long ones, even without credentials.
const TEXT_CHARACTERS_MAX: usize = 256;
const URLS_MAX: usize = 8;

/// Truncates a text to the maximum length for the audit log. It hides secrets first, because the cut could remove what reveals one.
pub fn short(text: &str) -> String {
    secrets::hide(text).chars().take(TEXT_CHARACTERS_MAX).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(file: &str, failed: Option<Error>) -> AuditRecord {
        let arguments = json!({ "location": { "key_file": file, "credentials_file": "" } });
        AuditRecord { arguments, ..AuditRecord::default() }
            .ended(failed.map(Failure::from).as_ref())
    }

    #[test]
    fn only_a_call_that_has_succeeded_shows_its_files() {
        let shown = |record: AuditRecord| record.arguments["location"]["key_file"].clone();
        assert_eq!(shown(ended("/etc/key", None)), "/etc/key");
        assert_eq!(shown(ended("hunter2", None)), HIDDEN);
        let refused = ended("/hunter2", Some(Error::Unsafe("cannot read /hunter2".into())));
        assert!(!format!("{refused:?}").contains("hunter2"), "{refused:?}");
        let denied = ended("/hunter2", Some(Error::PermissionDenied));
        assert_eq!(denied.error, Some(Error::PermissionDenied.to_string()));
        let without_files = ended("", Some(Error::Unsafe("the store is down".into())));
        assert!(without_files.error.unwrap().ends_with("the store is down"));
    }

    #[test]
    fn a_long_password_is_hidden_although_the_text_is_cut() {
        assert_eq!(short(&format!("http://a:{}@b:1", "x".repeat(300))), "http://(hidden)@b:1");
    }
}
