//! Creates, renews and destroys sessions.
//!
//! A session ends when its key is deleted: by its client, by the expiry of its lease, or by the [reconciliation](crate::reconciliation)
//! after a check has failed. It can acquire nothing from then on. The reconciliation releases its locks afterwards, because they may be
//! more than one transaction can change. Until then no other session gets them, so the delay is safe.

use std::time::Duration;

use crate::ErrorKind::{NotFound, Rejected, Unavailable};
use crate::ops::{self, Span};
use crate::records::{Session, Status, to_json};
use crate::{Consistency, Directory, Error, Host, Limits, authorize, duration, layout};

/// The lock-delay of a session that names none.
pub(crate) const LOCK_DELAY: Duration = Duration::from_secs(15);

/// A longer lock-delay is shortened to this time, as in Consul.
pub(crate) const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// A session lives this many times its TTL. Clients rely on that: Patroni halves its TTL.
const TTL_FACTOR: u32 = 2;

/// Writes a number in the form of a UUID.
#[must_use]
pub fn uuid(number: u128) -> String {
    let hex = format!("{number:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

pub(crate) fn check_id(id: &str) -> Result<(), Error> {
    if id.len() == 36 && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-') {
        return Ok(());
    }
    Err(Rejected.because("failed session lookup: index error: UUID must be 36 characters"))
}

/// Fails if the node or a check of the session is missing, or a check is critical.
pub(crate) fn check_health(session: &Session, directory: &Directory) -> Result<(), Error> {
    if !directory.accepts_node(&session.node) {
        return Err(Rejected.because("Missing node registration"));
    }
    for id in session.vital_checks() {
        let original =
            session.check_records.get(id).and_then(|key| directory.record(key.as_bytes()));
        let mut records = original.into_iter().chain(directory.with_check(&session.node, id));
        let check = records.find_map(|record| record.check(id));
        let missing = || Rejected.because(format!("Missing check '{id}' registration"));
        if check.ok_or_else(missing)?.status == Status::Critical {
            return Err(Rejected.because(format!("Check '{id}' is in critical state")));
        }
    }
    Ok(())
}

fn ttl_of(Session { ttl: text, .. }: &Session, limits: &Limits) -> Result<Option<Duration>, Error> {
    let least = duration::of_seconds(limits.session_ttl_s_min);
    let message = match duration::parse(text) {
        None if text.is_empty() => return Ok(None),
        Some(Duration::ZERO) => return Ok(None),
        Some(ttl) if (least..=TTL_MAX).contains(&ttl) => return Ok(Some(ttl)),
        None => format!("Session TTL '{text}' invalid: time: invalid duration {text}"),
        Some(ttl) => {
            let [least, most] = [least, TTL_MAX].map(duration::format);
            format!("Invalid Session TTL '{}', must be between [{least}={most}]", ttl.as_nanos())
        }
    };
    Err(Rejected.because(message))
}

/// Stores a session, whose id must be a new random [`uuid`].
///
/// # Errors
/// If its TTL is invalid, its node is unknown, one of its checks is missing or critical, or the keyspace is full.
pub async fn create(host: &impl Host, session: &Session) -> Result<(), Error> {
    session.check_limits(host.limits())?;
    let ttl = ttl_of(session, host.limits())?;
    let key = layout::session(&session.id);
    let revision = authorize(host, vec![Span::key(key.clone())], Consistency::Linearizable).await?;
    host.catch_up(revision).await?;
    // If a check fails from here on, the reconciliation ends the session.
    check_health(session, host.state().directory())?;
    host.state().check_space()?;
    let record_of = |id: &String| {
        let key = host.state().directory().with_check(&session.node, id).next()?.key();
        Some((id.clone(), String::from_utf8_lossy(&key).into_owned()))
    };
    let session = &Session {
        check_records: session.vital_checks().filter_map(record_of).collect(),
        ..session.clone()
    };
    let lease = match ttl {
        Some(ttl) => Some(host.grant(duration::lease_ttl_s(ttl * TTL_FACTOR)).await?),
        None => None,
    };
    let stored = host.txn(ops::txn(Vec::new(), vec![ops::put(key, to_json(session), lease)])).await;
    if let (Err(error), Some(lease)) = (&stored, lease)
        && error.kind != Unavailable
    {
        host.revoke(lease).await;
    }
    stored.map(drop)
}

/// Restarts the TTL of a session. This is no write.
///
/// # Errors
/// [`NotFound`] if the session has ended.
pub async fn renew(host: &impl Host, id: &str) -> Result<Session, Error> {
    check_id(id)?;
    let ended = || NotFound.because(format!("Session id '{id}' not found"));
    let read = ops::get(Span::key(layout::session(id)).range());
    let response = host.txn(ops::txn(Vec::new(), vec![read])).await?;
    let stored = ops::found(response).flatten().next().ok_or_else(ended)?;
    if let Some(lease) = ops::lease_of(&stored)
        && !host.renew(lease).await?
    {
        return Err(ended());
    }
    Session::decode(id, &stored, host.limits()).map_err(|_| ended())
}

/// Ends a session, if it exists. Afterwards [`State::has_locks_of`](crate::State::has_locks_of) tells when its locks are released.
///
/// # Errors
/// Those of the host.
pub async fn destroy(host: &impl Host, id: &str) -> Result<(), Error> {
    check_id(id)?;
    let span = Span::key(layout::session(id));
    let operations = vec![ops::get(span.clone().range()), ops::delete(span)];
    let response = host.txn(ops::txn(Vec::new(), operations)).await?;
    let revision = ops::revision(&response);
    if let Some(lease) = ops::found(response).flatten().find_map(|stored| ops::lease_of(&stored)) {
        host.revoke(lease).await;
    }
    host.catch_up(revision).await.map_err(|error| error.after("the session has ended"))
}
