//! Formats the results of what an administrator does inside a keyspace.

use proto::etcdserverpb::AlarmMember;
use proto::quorate::v1 as pb;

use super::clients::{Listing, renewer};
use super::json::{Json, Object, list};
use super::{Show, Style, text};

/// A result that is one sentence, or one object.
pub(crate) struct Outcome {
    sentence: String,
    object: Object,
}

impl Show for Outcome {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &self.sentence;
        out.push('\n');
    }

    fn fields(&self, _: Style, out: &mut String) {
        self.object.write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        self.object.clone().into()
    }
}

pub(crate) fn compacted(name: &str, response: pb::KeyspaceCompactResponse) -> Outcome {
    let pb::KeyspaceCompactResponse { revision, was_compacted } = response;
    let already = if was_compacted { " was already" } else { "" };
    Outcome {
        sentence: format!("Keyspace {name}{already} compacted up to revision {revision}"),
        object: Object::default()
            .with("keyspace", name)
            .with("revision", revision)
            .with("was_compacted", was_compacted),
    }
}

pub(crate) fn disarmed(name: &str, response: &pb::KeyspaceDisarmResponse) -> Outcome {
    let object = |alarm: &AlarmMember| {
        Object::default()
            .with("alarm", alarm.alarm().as_str_name())
            .with("member", format!("{:x}", alarm.member_id))
    };
    let mut kinds = Vec::from_iter(response.cleared.iter().map(|one| one.alarm().as_str_name()));
    kinds.dedup();
    let cleared = if kinds.is_empty() { "no alarm".to_owned() } else { kinds.join(" and ") };
    Outcome {
        sentence: format!("Cleared {cleared} in keyspace {name}"),
        object: Object::default()
            .with("keyspace", name)
            .with("cleared", list(response.cleared.iter().map(object)))
            .with("remaining", list(response.remaining.iter().map(object))),
    }
}

pub(crate) fn root_reset(name: &str) -> Outcome {
    Outcome {
        sentence: format!("The user root of keyspace {name} has the new password"),
        object: Object::default().with("keyspace", name).with("user", "root"),
    }
}

pub(crate) fn token_key_rotated(name: &str, had_key: bool) -> Outcome {
    let what = if had_key { "a new key for tokens" } else { "no authentication, and so no key" };
    Outcome {
        sentence: format!("Keyspace {name} has {what}"),
        object: Object::default().with("keyspace", name).with("had_key", had_key),
    }
}

pub(crate) fn locks(locks: &[pb::LockQueue], renewals: &pb::RenewalListResponse) -> Listing {
    const HEADINGS: &[&str] = &["LOCK", "STATE", "TOKEN", "LEASE", "USER", "ADDRESS", "LAST SEEN"];
    let mut listing = Listing::new("entries", HEADINGS);
    for lock in locks {
        for (place, &pb::LockEntry { lease, fencing_token }) in lock.entries.iter().enumerate() {
            let state = if place == 0 { "holds" } else { "waits" };
            let id = format!("{lease:016x}");
            let (cells, renewer) = renewer(renewals, lease);
            let object = Object::default()
                .with("lock", &lock.name)
                .with("state", state)
                .with("fencing_token", fencing_token)
                .with("lease", id.as_str())
                .with("queue_length", lock.total);
            let own = [text::quoted(&lock.name), state.to_owned(), fencing_token.to_string(), id];
            listing.push(&[&own, &cells], object.and(&renewer));
        }
    }
    listing
}
