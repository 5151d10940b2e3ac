//! Workers increment a counter under a guard. One of them pauses until another has written, so its write must be refused.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use proto::{etcdserverpb as pb, method};

use super::progress::{FENCED, INCREMENTS};
use super::site::{APPS, NO_USER, Site, url};
use crate::counter::increment;
use crate::follow::RUNTIME;
use crate::rpc::Client;

/// How often the slow worker pauses in a round.
const PAUSES: usize = 5;
/// The time between two increments of a worker.
const PACE: Duration = Duration::from_millis(400);
/// An increment that takes longer has an unknown outcome.
const INCREMENT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Acknowledged,
    Fenced,
    Unknown,
}

#[derive(Debug, Clone)]
struct Increment {
    id: String,
    /// Whether the worker has waited until another holder of the lock had written.
    is_stale: bool,
    outcome: Outcome,
}

/// Each round has a new counter with a new guard.
pub fn work(site: &Site) -> Result<()> {
    let connect = |slot| Ok(site.connect_as(NO_USER, &url(slot), APPS)?.client);
    let members = site.slots().map(connect).collect::<Result<Vec<_>>>()?;
    for round in (0_u64..).take_while(|_| !site.is_over()) {
        let counter = format!("{round:06}");
        let key = format!("counter/{counter}");
        create(site, &key)?;
        site.ensure(
            &format!("guard add {key} --lock=lock/{counter} --keyspace={APPS}"),
            &["already"],
        )?;
        let increments = RUNTIME.block_on(increment_together(&members, &counter));
        let read = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
        let found: pb::RangeResponse =
            site.at_any_member("a read of the counter", APPS, |member| {
                member.call(method::kv::RANGE, &read)
            })?;
        let value = &found.kvs.first().with_context(|| format!("VIOLATION: {key} is lost"))?.value;
        judge(&increments, &String::from_utf8_lossy(value)).with_context(|| key.clone())?;

        let count = |is_stale, outcome| {
            increments
                .iter()
                .filter(|one| one.is_stale == is_stale && one.outcome == outcome)
                .count() as u64
        };
        site.progress.add(INCREMENTS, count(false, Outcome::Acknowledged));
        site.progress.add(FENCED, count(true, Outcome::Fenced));
        site.ensure(&format!("guard remove {key} --keyspace={APPS}"), &["no guard"])?;
        site.ensure(&format!("del {key} --keyspace={APPS}"), &[])?;
    }
    Ok(())
}

/// Creates an empty counter. An attempt that arrives late does not overwrite it.
fn create(site: &Site, key: &str) -> Result<()> {
    let is_missing = pb::Compare {
        key: key.to_owned().into(),
        target: pb::compare::CompareTarget::Version.into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let put = pb::request_op::Request::RequestPut(pb::PutRequest {
        key: key.to_owned().into(),
        ..Default::default()
    });
    let txn = pb::TxnRequest {
        compare: vec![is_missing],
        success: vec![pb::RequestOp { request: Some(put) }],
        failure: Vec::new(),
    };
    site.at_any_member("a new counter", APPS, |member| member.call(method::kv::TXN, &txn))
}

/// Runs the slow worker and two others, until the slow one has paused often enough.
async fn increment_together(members: &[Client], counter: &str) -> Vec<Increment> {
    let is_over = AtomicBool::new(false);
    let work = async |worker: usize| {
        let is_stale = worker == 0;
        let mut increments = Vec::new();
        for (number, member) in members.iter().cycle().skip(worker).enumerate() {
            if is_stale && number == PAUSES {
                is_over.store(true, Ordering::SeqCst);
            }
            if is_over.load(Ordering::SeqCst) {
                break;
            }
            let id = format!("{worker}.{number}");
            let outcome = match tokio::time::timeout(
                INCREMENT_MAX,
                increment(member, counter, &id, is_stale),
            )
            .await
            {
                Ok(Ok(())) => Outcome::Acknowledged,
                Ok(Err(error)) if error.to_string().contains("quorate: fenced:") => Outcome::Fenced,
                _ => Outcome::Unknown,
            };
            increments.push(Increment { id, is_stale, outcome });
            // The others make progress only between two pauses.
            tokio::time::sleep(if is_stale { 5 * PACE } else { PACE }).await;
        }
        increments
    };
    let (slow, first, second) = tokio::join!(work(0), work(1), work(2));
    [slow, first, second].concat()
}

/// Compares the outcomes with the last value of the counter.
fn judge(increments: &[Increment], value: &str) -> Result<()> {
    let kept: BTreeSet<&str> = value.split(' ').collect();
    for Increment { id, is_stale, outcome } in increments {
        let is_kept = kept.contains(id.as_str());
        let is_acknowledged = *outcome == Outcome::Acknowledged;
        ensure!(
            !(*is_stale && (is_kept || is_acknowledged)),
            "VIOLATION: a stale holder has written {id}: {value}"
        );
        ensure!(is_kept || !is_acknowledged, "VIOLATION: the increment {id} is lost: {value}");
        ensure!(
            !is_kept || *outcome != Outcome::Fenced,
            "VIOLATION: the refused increment {id} had an effect: {value}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Acknowledged, Fenced, Unknown};
    use super::*;

    #[test]
    fn stale_writes_and_lost_increments_are_violations() {
        let passes = |is_stale, outcome, value| {
            judge(&[Increment { id: "1.1".into(), is_stale, outcome }], value).is_ok()
        };
        let (with, without) = (" 1.1 1.10", " 1.10");
        assert!(passes(false, Acknowledged, with) && !passes(false, Acknowledged, without));
        assert!(passes(false, Unknown, with) && passes(false, Unknown, without));
        assert!(passes(false, Fenced, without) && !passes(false, Fenced, with));
        assert!(passes(true, Fenced, without) && passes(true, Unknown, without));
        assert!(!passes(true, Unknown, with) && !passes(true, Acknowledged, without));
    }
}
