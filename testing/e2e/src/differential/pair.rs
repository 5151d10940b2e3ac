//! A real etcd and the server under test, which receive the same requests.

use std::fmt;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request;
use proto::method::{kv, lease};
use tonic::Code;

use super::Ranges;
use super::gateway::Gateway;
use super::normalize::{Response, ServerIds, equal, normalize_ties};
use super::operator::Operator;
use super::services::{self, Known};
use super::users::{self, Logins};
use super::variants::Faulty;
use super::{COMPACTED, CURRENT, NEAR, Plan, RequestStep, Tally, tls};
use crate::certificates::Files;
use crate::cluster::Cluster;
use crate::ports;
use crate::rpc::{Client, RpcError};
use crate::tools::Program;

/// The boundaries of a split keyspace. Some are keys of the steps and some are not. The last one divides the queue of a lock.
const BOUNDARIES: &str = "a/10,a/25,b,b/1,d,of2/1";
/// Only ranges without recent writes merge, so some of these have few keys between them, or none.
const CHANGING_BOUNDARIES: &str = "a/10,a/10+,a/11,a/25,a/25+,a/26,b,b+,b/1,d,of2/1";

/// Two responses to the same request that should be equal.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    /// The request.
    pub step: RequestStep,
    /// The response of the real etcd.
    pub oracle: Response,
    /// The response of the server under test.
    pub subject: Response,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cut = |text: String| -> String { text.chars().take(4_000).collect() };
        writeln!(f, "request: {}", super::describe(&self.step))?;
        writeln!(f, "etcd:    {}", cut(format!("{:?}", self.oracle)))?;
        write!(f, "subject: {}", cut(format!("{:?}", self.subject)))
    }
}

/// One of the two servers.
struct Side {
    /// It ends before the cluster.
    _operator: Option<Operator>,
    cluster: Cluster,
    client: Client,
    gateway: Gateway,
    ids: ServerIds,
    known: Known,
    logins: Logins,
    /// The certificates for `tls_port`.
    files: Arc<Files>,
    /// The port for clients with TLS.
    tls_port: u16,
}

impl Side {
    fn start(program: &Program, files: &Arc<Files>, plan: &Plan, ranges: Ranges) -> Result<Self> {
        let has_own_keyspace = ranges != Ranges::One && !plan.splits_default;
        let (default_tls_port, split_port) = (ports::free()?, ports::free()?);
        let tls_port = if has_own_keyspace { split_port } else { default_tls_port };
        let mut cluster = Cluster::spawn_with(program, 1, |settings| {
            settings.program.extra.extend(tls::flags(
                files,
                settings.client_port,
                default_tls_port,
            ));
            settings.program.extra.extend(plan.tokens.iter().flat_map(|kind| kind.flags(files)));
        })?;
        cluster.wait_ready()?;
        let mut endpoint = cluster.endpoints();
        let operator = match ranges {
            Ranges::One => None,
            Ranges::Many if plan.splits_default => {
                for key in BOUNDARIES.split(',') {
                    crate::shell::run(&endpoint, &format!("range split --yes {key}"))?;
                }
                None
            }
            Ranges::Many => crate::shell::run(
                &endpoint,
                &format!("keyspace create split --accept-unscoped-certificates --port={split_port} --split-at={BOUNDARIES}"),
            )
            .map(|_| None)?,
            Ranges::Changing => {
                let (name, commands) = if plan.splits_default {
                    let update = "keyspace update default --replicas=1";
                    ("default", format!("{update}; range move 2 --leader=m1"))
                } else {
                    let create = format!("keyspace create split --accept-unscoped-certificates --port={split_port} --replicas=1");
                    ("split", format!("{create}; range move 3 --leader=m1"))
                };
                crate::shell::run(&endpoint, &commands)?;
                let token = format!("--join-token={}", crate::shell::run(&endpoint, "node token")?);
                let mut second = cluster.joining_node("m2", &[&token])?;
                // The first node has the port of the keyspace on the first two hosts.
                second.use_host(3);
                second
                    .program
                    .extra
                    .retain(|flag| !cluster.servers[0].settings.program.extra.contains(flag));
                cluster.join(second)?.wait_ready()?;
                Some(Operator::start(endpoint.clone(), name, CHANGING_BOUNDARIES, plan.seed)?)
            }
        };
        if has_own_keyspace {
            endpoint = format!("127.0.0.1:{split_port}");
        }
        let client = Client::new(&endpoint)?;
        let gateway = Gateway::new(&endpoint);
        let ids = ServerIds::of(&pb::ResponseHeader::default());
        Ok(Self {
            _operator: operator,
            cluster,
            client,
            gateway,
            ids,
            known: Known::default(),
            logins: Logins::default(),
            files: Arc::clone(files),
            tls_port,
        })
    }

    /// Reads the IDs that the server puts into its headers.
    async fn read_ids(&mut self) -> Result<()> {
        let request = pb::RangeRequest { key: b"x"[..].into(), ..Default::default() };
        let response: pb::RangeResponse =
            self.client.call(kv::RANGE, &request).await.map_err(|error| {
                anyhow::anyhow!(
                    "the first request has failed: {error:?}\n{}",
                    self.cluster.servers[0].log_end()
                )
            })?;
        self.ids = ServerIds::of(&response.header.context("the response has no header")?);
        Ok(())
    }

    /// Sends a step. `current` is the current revision.
    async fn send(&mut self, step: &RequestStep, current: i64) -> Result<Response> {
        let (token, step) = match step {
            RequestStep::As(caller, step) => {
                (self.logins.token(&self.client.with_token(None), *caller).await, &**step)
            }
            step => (None, step),
        };
        self.client = self.client.with_token(token.as_deref());
        self.gateway.token = token;
        let response = match step {
            RequestStep::Auth(request) => {
                let response = self.logins.send(&self.client, self.ids, request).await;
                response.map_or_else(Response::Error, Response::Other)
            }
            RequestStep::Other(request) => {
                services::send(&self.client, self.ids, &mut self.known, request, current)
                    .await
                    .map_or_else(Response::Error, Response::Other)
            }
            RequestStep::Tls(connection) => tls::send(&self.files, self.tls_port, connection)
                .await?
                .map_or_else(Response::Error, Response::Other),
            _ => self.call(step).await,
        };
        if let Response::Error(RpcError { code, message }) = &response {
            self.cluster
                .check_alive()
                .with_context(|| format!("after the request {}", super::describe(step)))?;
            if *code == Code::Unavailable {
                bail!("no response to {}: {message}", super::describe(step));
            }
        }
        Ok(self.ids.apply(response))
    }
}

impl Side {
    /// Sends a request to `KV` or `Lease`.
    async fn call(&self, step: &RequestStep) -> Response {
        let is_json = matches!(step, RequestStep::Json(_));
        match step.request() {
            RequestStep::Range(one) => self.unary(is_json, kv::RANGE, one, Response::Range).await,
            RequestStep::Put(one) => self.unary(is_json, kv::PUT, one, Response::Put).await,
            RequestStep::DeleteRange(one) => {
                self.unary(is_json, kv::DELETE_RANGE, one, Response::DeleteRange).await
            }
            RequestStep::Txn(one) => self.unary(is_json, kv::TXN, one, Response::Txn).await,
            RequestStep::Compact(one) => {
                self.unary(is_json, kv::COMPACT, one, Response::Compact).await
            }
            RequestStep::Grant(one) | RequestStep::BriefGrant(one) => {
                self.unary(is_json, lease::GRANT, one, Response::Grant).await
            }
            RequestStep::Revoke(one) => {
                self.unary(is_json, lease::REVOKE, one, Response::Revoke).await
            }
            RequestStep::TimeToLive(one) => {
                self.unary(is_json, lease::TIME_TO_LIVE, one, Response::TimeToLive).await
            }
            RequestStep::Leases(one) => {
                self.unary(is_json, lease::LEASES, one, Response::Leases).await
            }
            RequestStep::KeepAlive(one) => {
                self.client.keep_alive(one).await.map_or_else(Response::Error, Response::KeepAlive)
            }
            RequestStep::Other(_)
            | RequestStep::Tls(_)
            | RequestStep::Json(_)
            | RequestStep::Auth(_)
            | RequestStep::As(..) => Response::Other("sent elsewhere".to_owned()),
        }
    }

    async fn unary<Q: Message, A: Message + Default>(
        &self,
        is_json: bool,
        method: &'static str,
        request: &Q,
        wrap: impl FnOnce(A) -> Response,
    ) -> Response {
        let response = match is_json {
            true => self.gateway.call(method, request).await,
            false => self.client.call(method, request).await,
        };
        response.map_or_else(Response::Error, wrap)
    }
}

/// The two servers. Both start with an empty store.
pub struct Pair {
    oracle: Side,
    subject: Side,
    faulty: Option<Faulty>,
    /// The current revision of the real etcd.
    current: i64,
    /// The compact revision of the real etcd.
    compacted: i64,
}

impl Pair {
    /// Starts both servers, and creates the first users if the plan has any.
    pub async fn start(oracle: &Program, subject: &Program, plan: &Plan) -> Result<Self> {
        let files = Arc::new(Files::new()?);
        let mut pair = Self {
            oracle: Side::start(oracle, &files, plan, Ranges::One)?,
            subject: Side::start(subject, &files, plan, plan.ranges)?,
            faulty: plan.variant.map(Faulty::new),
            current: 1,
            compacted: 0,
        };
        pair.oracle.read_ids().await?;
        pair.subject.read_ids().await?;
        for step in plan.tokens.iter().flat_map(|_| users::first_steps()) {
            if let Some(difference) = pair.compare(&step, None).await? {
                bail!("the responses differ before the first step\n{difference}");
            }
        }
        Ok(pair)
    }

    /// Sends a step to both servers. Returns the responses if they differ.
    pub async fn compare(
        &mut self,
        step: &RequestStep,
        tally: Option<&mut Tally>,
    ) -> Result<Option<Difference>> {
        let step = self.resolve(step.clone());
        let difference = self.exchange(&step, tally).await?;
        if difference.is_none()
            && let RequestStep::BriefGrant(grant) = step.request()
        {
            let revoke = RequestStep::Revoke(pb::LeaseRevokeRequest { id: grant.id });
            let revoke = RequestStep::As(users::Caller::Current("root"), Box::new(revoke));
            return self.exchange(&revoke, None).await;
        }
        Ok(difference)
    }

    async fn exchange(
        &mut self,
        step: &RequestStep,
        tally: Option<&mut Tally>,
    ) -> Result<Option<Difference>> {
        let (oracle, subject) = tokio::join!(
            self.oracle.send(step, self.current),
            self.subject.send(step, self.current)
        );
        let (oracle, mut subject) =
            (oracle.context("the real etcd")?, subject.context("the server under test")?);
        if let Some(faulty) = &mut self.faulty {
            subject = faulty.change(step, subject);
        }
        if let Some(revision) = oracle.revision() {
            self.current = self.current.max(revision);
        }
        if let (RequestStep::Compact(request), Response::Compact(_)) = (step.request(), &oracle) {
            self.compacted = request.revision;
        }
        if let Some(tally) = tally {
            count(tally, step, &oracle, self.current);
        }
        if equal(&normalize_ties(step, oracle.clone()), &normalize_ties(step, subject.clone())) {
            return Ok(None);
        }
        Ok(Some(Difference { step: step.clone(), oracle, subject }))
    }

    /// Replaces relative revisions by absolute ones.
    fn resolve(&self, mut step: RequestStep) -> RequestStep {
        match &mut step {
            RequestStep::Json(inner) | RequestStep::As(_, inner) => {
                **inner = self.resolve(RequestStep::clone(inner))
            }
            RequestStep::Range(range) => self.resolve_range(range),
            RequestStep::Txn(txn) => self.resolve_txn(txn),
            RequestStep::Compact(compact) => self.resolve_revision(&mut compact.revision),
            RequestStep::Other(services::Request::Watch(watch)) => {
                self.resolve_revision(&mut watch.start_revision);
            }
            _ => {}
        }
        step
    }

    fn resolve_revision(&self, revision: &mut i64) {
        for (mark, base) in [(CURRENT, self.current), (COMPACTED, self.compacted)] {
            let offset = revision.saturating_sub(mark);
            if offset.unsigned_abs() < NEAR.unsigned_abs() {
                *revision = base + offset;
                return;
            }
        }
    }

    fn resolve_range(&self, range: &mut pb::RangeRequest) {
        self.resolve_revision(&mut range.revision);
        self.resolve_revision(&mut range.min_mod_revision);
        self.resolve_revision(&mut range.max_mod_revision);
        self.resolve_revision(&mut range.min_create_revision);
        self.resolve_revision(&mut range.max_create_revision);
    }

    fn resolve_txn(&self, txn: &mut pb::TxnRequest) {
        for compare in &mut txn.compare {
            if let Some(
                TargetUnion::ModRevision(revision) | TargetUnion::CreateRevision(revision),
            ) = &mut compare.target_union
            {
                self.resolve_revision(revision);
            }
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => self.resolve_range(range),
                Some(Request::RequestTxn(inner)) => self.resolve_txn(inner),
                _ => {}
            }
        }
    }
}

fn count(tally: &mut Tally, step: &RequestStep, response: &Response, current: i64) {
    let kind = match step {
        RequestStep::Range(_) => "range",
        RequestStep::Put(_) => "put",
        RequestStep::DeleteRange(_) => "delete",
        RequestStep::Txn(_) => "txn",
        RequestStep::Compact(_) => "compact",
        RequestStep::Grant(_) => "grant",
        RequestStep::BriefGrant(_) => "brief grant",
        RequestStep::Revoke(_) => "revoke",
        RequestStep::TimeToLive(_) => "time to live",
        RequestStep::Leases(_) => "leases",
        RequestStep::KeepAlive(_) => "keep alive",
        RequestStep::Json(_) => "json",
        RequestStep::Tls(_) => "tls",
        RequestStep::Auth(request) => request.method(),
        RequestStep::As(_, inner) => return count(tally, inner, response, current),
        RequestStep::Other(request) => match request {
            services::Request::Watch(_) => "watch",
            services::Request::Lock(_) | services::Request::Unlock(_) => "lock",
            services::Request::Campaign(..)
            | services::Request::Proclaim(..)
            | services::Request::Leader(_)
            | services::Request::Resign(_) => "election",
            services::Request::Alarm(_) => "alarm",
            _ => "member",
        },
    };
    *tally.steps.entry(kind).or_default() += 1;
    if let Response::Error(error) = response {
        *tally.errors.entry(error.message.clone()).or_default() += 1;
    }
    tally.revision_max = tally.revision_max.max(current);
}
