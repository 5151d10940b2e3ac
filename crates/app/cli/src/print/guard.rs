//! Formats guards, and the answers about fencing tokens.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use proto::quorate::v1 as pb;

use super::clients::Listing;
use super::json::{Json, Object};
use super::{Show, Style, text};

/// A row shows this much of the value of a leader.
const PROPOSAL_BYTES_MAX: usize = 40;

/// What a user can see of a lock.
pub(crate) enum LockState {
    /// The user may not read its keys.
    Hidden,
    Free,
    Held {
        holder: KeyValue,
        waiters: i64,
    },
}

/// A sentence for users, and its facts for programs.
pub(crate) struct Statement {
    sentence: String,
    facts: Object,
}

impl Show for Statement {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &self.sentence;
        out.push('\n');
    }

    fn fields(&self, _: Style, out: &mut String) {
        self.facts.write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        self.facts.clone().into()
    }
}

/// A key in the form that `guard remove` accepts.
fn escaped(key: &[u8]) -> String {
    let mut out = String::new();
    for &byte in key {
        if byte.is_ascii_graphic() && byte != b'\\' {
            out.push(char::from(byte));
        } else {
            out += &text::hex(&[byte]);
        }
    }
    out
}

pub(crate) fn added(prefix: &[u8], lock: &[u8]) -> Statement {
    let prefix = escaped(prefix);
    let lock = escaped(lock);
    Statement {
        sentence: format!("Writes to {prefix} now need the fencing token of {lock}"),
        facts: Object::default().with("prefix", prefix).with("lock", lock),
    }
}

pub(crate) fn removed(prefix: &[u8]) -> Statement {
    let prefix = escaped(prefix);
    Statement {
        sentence: format!("Writes to {prefix} no longer need a fencing token"),
        facts: Object::default().with("prefix", prefix),
    }
}

pub(crate) fn checked(answer: &pb::FencingTokenCheckResponse) -> Statement {
    let verdict = if answer.is_current { "current" } else { "stale" };
    let sentence = match answer.current_token {
        0 => format!("{verdict}: the lock is free"),
        token => format!("{verdict}: the holder has the fencing token {token}"),
    };
    let facts = Object::default()
        .with("is_current", answer.is_current)
        .with_nonzero("current_token", answer.current_token)
        .with_nonzero("holder_key", escaped(&answer.holder_key));
    Statement { sentence, facts }
}

/// `locks` has the lock of each guard.
pub(crate) fn listing(guards: &[pb::Guard], locks: &BTreeMap<Bytes, LockState>) -> Listing {
    const HEADINGS: &[&str] = &["PREFIX", "LOCK", "STATE", "HOLDER", "FENCING TOKEN", "WAITERS"];
    let mut listing = Listing::new("guards", HEADINGS);
    for guard in guards {
        let (state, (cells, facts)) = match &locks[&guard.lock] {
            LockState::Hidden => ("hidden", Default::default()),
            LockState::Free => ("free", Default::default()),
            LockState::Held { holder, waiters } => ("held", held(holder, *waiters)),
        };
        let prefix = escaped(&guard.prefix);
        let lock = escaped(&guard.lock);
        let object = Object::default()
            .with("prefix", prefix.as_str())
            .with("lock", lock.as_str())
            .with("state", state)
            .and(&facts);
        listing.push(&[&[prefix, lock, state.to_owned()], &cells], object);
    }
    listing
}

fn held(holder: &KeyValue, waiters: i64) -> ([String; 3], Object) {
    let name = match holder.value.len() {
        0 => format!("{:016x}", holder.lease),
        1..=PROPOSAL_BYTES_MAX => escaped(&holder.value),
        _ => format!("{}...", escaped(&holder.value[..PROPOSAL_BYTES_MAX])),
    };
    let object = Object::default()
        .with("holder_key", escaped(&holder.key))
        .with_nonzero("proposal", escaped(&holder.value))
        .with("fencing_token", holder.create_revision)
        .with("waiters", waiters);
    ([name, holder.create_revision.to_string(), waiters.to_string()], object)
}
