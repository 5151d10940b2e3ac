//! Checks that no recovery makes an old fencing token valid again (G4 in `keyspace::guards`).
//!
//! Before a [disaster](super::disaster), a client holds a guarded lock in each keyspace. It loses the lock while one node is down. If that
//! node survives, its replica still has the key. The client writes with its old token throughout the recovery, and must never succeed.
//! Afterwards its key must not block the lock.

use std::collections::BTreeMap;

use keyspace::{Error, Request, Response};
use multiraft::{NodeId, RangeId};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::quorate::v1::Guard;
use raft::LogIndex;

use super::catalog::Keyspace;
use super::clients::op;
use super::ranges::placed_replicas;
use super::{Action, CONVERGE_WITHIN, Cluster};
use crate::check::Finding;

const CLIENT: u64 = u64::MAX - 3;

/// No other request writes these keys, and the judge has ended. The lock is in the first range, and so is one of the prefixes.
const LOCK: &str = "a-lock";
const LOCK_KEY: &str = "a-lock/holder";
const PREFIXES: [&str; 2] = ["b-guarded", "z-guarded"];

#[derive(Default)]
pub(super) struct FormerHolders {
    tokens: BTreeMap<Keyspace, i64>,
    /// The numbers of their writes.
    writes: Vec<u64>,
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

/// Writes in both branches, so that only the guard can stop it.
fn write_with(token: i64, key: &'static str) -> Request {
    let is_owner = pb::Compare {
        key: LOCK_KEY.into(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(token)),
        ..Default::default()
    };
    let write = vec![op(Op::RequestPut(put(key)))];
    Request::Txn(pb::TxnRequest { compare: vec![is_owner], success: write.clone(), failure: write })
}

impl Cluster {
    pub(super) fn acquire_guarded_locks(&mut self, keyspaces: &[Keyspace]) -> Result<(), Finding> {
        if !self.plan.profile.has_former_holders {
            return Ok(());
        }
        for &keyspace in keyspaces {
            if let Some(token) = self.acquire_guarded_lock(keyspace)? {
                self.former_holders.tokens.insert(keyspace, token);
            }
        }
        // A recovery may lose a guard like any other write, and `quorate cluster recover` says so. So all replicas must have it.
        self.converge()?;
        self.wait_until_applied_is_durable()
    }

    /// A replica applies what a quorum has stored, even if its own disk lags. It forgets these entries in a crash.
    fn wait_until_applied_is_durable(&mut self) -> Result<(), Finding> {
        let deadline = self.now + CONVERGE_WITHIN;
        for id in self.running() {
            let replicas = self.core(id).into_iter().flat_map(placed_replicas);
            let applied: Vec<_> =
                replicas.map(|(range, own)| (range, own.raft().applied())).collect();
            for (range, applied) in applied {
                while let Some(durable) = self.durable_index(id, range)
                    && durable < applied
                {
                    let lag =
                        format!("n{:x}, {range:?}: applied {applied}, durable {durable}", id.0);
                    if self.now > deadline {
                        return Err(("applied entries become durable", lag));
                    }
                    self.trace.story(self.now, format_args!("the disaster waits for {lag}"));
                    self.run_for(self.plan.profile.election())?;
                }
            }
        }
        Ok(())
    }

    fn durable_index(&self, id: NodeId, range: RangeId) -> Option<LogIndex> {
        let (_, own) = placed_replicas(self.core(id)?).find(|(other, _)| *other == range)?;
        Some(own.raft().durable())
    }

    /// Returns `None` if a request has failed, for example because of the quota.
    fn acquire_guarded_lock(&mut self, keyspace: Keyspace) -> Result<Option<i64>, Finding> {
        let Some(Ok(Response::Put(created))) = self.ask(keyspace, Request::Put(put(LOCK_KEY)))?
        else {
            return Ok(None);
        };
        let token = created.header.unwrap_or_default().revision;
        for prefix in PREFIXES {
            let guard = Guard { prefix: prefix.into(), lock: LOCK.into() };
            for request in [Request::GuardAdd(guard), write_with(token, prefix)] {
                match self.ask(keyspace, request)? {
                    Some(Ok(_)) => {}
                    Some(Err(Error::Fenced(text))) => {
                        return Err(("a guard accepts the holder", text));
                    }
                    _ => return Ok(None),
                }
            }
        }
        Ok(Some(token))
    }

    pub(super) fn release_guarded_locks(&mut self) -> Result<(), Finding> {
        for (keyspace, token) in std::mem::take(&mut self.former_holders.tokens) {
            let release = pb::DeleteRangeRequest { key: LOCK_KEY.into(), ..Default::default() };
            if let Some(Ok(_)) = self.ask(keyspace, Request::DeleteRange(release))? {
                self.former_holders.tokens.insert(keyspace, token);
            }
        }
        Ok(())
    }

    /// Sends one write of each former holder, and schedules the next ones.
    pub(super) fn use_old_tokens(&mut self) -> Result<(), Finding> {
        if self.former_holders.tokens.is_empty() {
            return Ok(());
        }
        for (keyspace, token) in self.former_holders.tokens.clone() {
            let key = PREFIXES[self.pick(PREFIXES.len())];
            let number = self.send_to_any(keyspace, write_with(token, key))?;
            self.former_holders.writes.extend(number);
        }
        let pause = self.draw_us(2 * self.plan.profile.election_us);
        self.post(self.now + pause, Action::UseOldTokens);
        Ok(())
    }

    pub(super) fn check_former_holders(&mut self) -> Result<(), Finding> {
        let FormerHolders { tokens, writes } = std::mem::take(&mut self.former_holders);
        let deadline = self.now + CONVERGE_WITHIN;
        for &keyspace in tokens.keys() {
            while !self.is_lock_free(keyspace)? {
                if self.now > deadline {
                    return Err(("a recovery frees guarded locks", format!("{keyspace:?}")));
                }
                self.run_for(self.plan.profile.election())?;
            }
        }
        for number in writes {
            match self.wait_for_reply(number)? {
                Some(Ok(_)) => {
                    return Err((
                        "an old fencing token stays invalid",
                        format!("request #{number}"),
                    ));
                }
                Some(Err(Error::Fenced(_))) => self.tally.count("guards: old token refused"),
                _ => {}
            }
        }
        Ok(())
    }

    fn is_lock_free(&mut self, keyspace: Keyspace) -> Result<bool, Finding> {
        let catalog = self.leader().and_then(|id| self.catalog(id));
        if catalog.is_some_and(|catalog| catalog.was_deleted(keyspace.range)) {
            return Ok(true);
        }
        let get = pb::RangeRequest { key: LOCK_KEY.into(), ..Default::default() };
        let reply = self.ask(keyspace, Request::Range(get))?;
        Ok(matches!(reply, Some(Ok(Response::Range(found))) if found.count == 0))
    }

    fn send_to_any(
        &mut self,
        keyspace: Keyspace,
        request: Request,
    ) -> Result<Option<u64>, Finding> {
        let running = self.running();
        let Some(&at) = running.get(self.pick(running.len())) else { return Ok(None) };
        self.invoke(CLIENT, at, Some(keyspace), request).map(Some)
    }

    /// Returns `None` if the outcome is unknown.
    fn ask(
        &mut self,
        keyspace: Keyspace,
        request: Request,
    ) -> Result<Option<Result<Response, Error>>, Finding> {
        let Some(number) = self.send_to_any(keyspace, request)? else { return Ok(None) };
        self.wait_for_reply(number)
    }

    fn wait_for_reply(&mut self, number: u64) -> Result<Option<Result<Response, Error>>, Finding> {
        while !self.clients.is_over(number) {
            self.next_event()?;
        }
        Ok(self.clients.op(number).and_then(|op| op.outcome.clone()?.1))
    }
}
