//! The differential test. It sends the same random requests to a real etcd and to the server under test, and compares
//! the complete responses, including revisions, error codes and error texts.
//!
//! - A step follows from the seed and its number ([`generate::step`]). So two numbers repeat a run, and a list of
//!   numbers repeats a part of it.
//! - Requests contain revisions relative to the latest response of etcd ([`CURRENT`], [`COMPACTED`]). So a sequence
//!   still makes sense after some steps have been removed. [`shrink`] relies on this.
//! - Values that may differ between correct servers are normalized first: see [`normalize`].
//!
//! The reference is etcd 3.7, the newest version. There is no list of accepted differences.
//!
//! A run consists of episodes. Each starts with new servers, so that shrinking can start from an empty store. The
//! method is differential testing (McKeeman 1998) with delta debugging (Zeller and Hildebrandt 2002).
//!
//! Caveat: requests are sent one at a time. [`crate::blackbox`] tests concurrent requests.

pub mod gateway;
pub mod generate;
pub mod normalize;
mod operator;
pub mod pair;
pub mod services;
pub mod shrink;
pub mod tls;
pub mod users;
pub mod variants;

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use proto::etcdserverpb as pb;

use crate::random::Rng;
use crate::tools::Program;
use pair::{Difference, Pair};
use variants::Variant;

/// A revision near this value, by less than [`NEAR`], is relative to the current revision of the reference etcd.
pub const CURRENT: i64 = 1 << 40;
/// A revision near this value, by less than [`NEAR`], is relative to the compact revision of the reference etcd.
pub const COMPACTED: i64 = 1 << 41;
/// The limit for the offset of a relative revision.
pub const NEAR: i64 = 1 << 20;

/// A request.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestStep {
    /// `KV.Range`
    Range(pb::RangeRequest),
    /// `KV.Put`
    Put(pb::PutRequest),
    /// `KV.DeleteRange`
    DeleteRange(pb::DeleteRangeRequest),
    /// `KV.Txn`
    Txn(pb::TxnRequest),
    /// `KV.Compact`
    Compact(pb::CompactionRequest),
    /// `Lease.LeaseGrant`. The request contains the ID, because two servers would choose different ones.
    Grant(pb::LeaseGrantRequest),
    /// A grant with a very short TTL, followed by a revocation, so that the lease cannot expire between two steps.
    BriefGrant(pb::LeaseGrantRequest),
    /// `Lease.LeaseRevoke`
    Revoke(pb::LeaseRevokeRequest),
    /// `Lease.LeaseTimeToLive`
    TimeToLive(pb::LeaseTimeToLiveRequest),
    /// `Lease.LeaseLeases`
    Leases(pb::LeaseLeasesRequest),
    /// `Lease.LeaseKeepAlive`
    KeepAlive(pb::LeaseKeepAliveRequest),
    /// A request to another service.
    Other(services::Request),
    /// A read on a new connection with TLS.
    Tls(tls::Connection),
    /// One of the requests to `KV` or `Lease`, through the JSON gateway.
    Json(Box<Self>),
    /// A request to `Auth`, or another one that only steps with users contain.
    Auth(users::Request),
    /// A request with credentials.
    As(users::Caller, Box<Self>),
}

impl RequestStep {
    /// Whether only the keyspace `default` answers like an etcd.
    fn concerns_cluster(&self) -> bool {
        use proto::method::maintenance::{DEFRAGMENT, DOWNGRADE};
        use services::Request::{
            AddMember, AddMemberAgain, ListMembers, PromoteMember, RemoveMember, UpdateMember,
        };
        match self.request() {
            Self::Other(
                AddMember(_) | AddMemberAgain | RemoveMember(_) | UpdateMember(..)
                | PromoteMember(_) | ListMembers,
            ) => true,
            Self::Auth(request) => {
                [DEFRAGMENT, DOWNGRADE].iter().any(|path| path.ends_with(request.method()))
            }
            _ => false,
        }
    }

    /// The request without its form of transport and its credentials.
    #[must_use]
    pub fn request(&self) -> &Self {
        if let Self::Json(inner) | Self::As(_, inner) = self { inner.request() } else { self }
    }
}

/// The options of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The number of steps.
    pub requests: u64,
    /// Determines the steps.
    pub seed: u64,
    /// The maximum time to shrink a sequence that ends with a difference.
    pub shrink: Duration,
    /// A mistake to make in the responses of the server under test. This is for the tests of this test.
    pub variant: Option<Variant>,
    /// If set, the servers have [`users`], and issue this kind of tokens.
    pub tokens: Option<users::Tokens>,
    /// The ranges of the server under test.
    pub ranges: Ranges,
    /// Whether several ranges belong to `default`, instead of a keyspace of their own.
    pub splits_default: bool,
}

/// Which ranges the keyspace under test has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ranges {
    /// The only range of `default`.
    One,
    /// Ranges with fixed boundaries.
    Many,
    /// Ranges that split, merge, and move between two nodes. At first there is one.
    Changing,
}

impl Plan {
    /// Whether the server under test is like a whole etcd: it has one member, and its clients use `default`.
    fn compares_cluster(&self) -> bool {
        self.ranges == Ranges::One || (self.ranges == Ranges::Many && self.splits_default)
    }

    fn step(&self, number: u64) -> RequestStep {
        if self.ranges != Ranges::One && Rng::new(!self.seed, number).one_in(40) {
            // Few of the other watches receive the events of one transaction from several ranges.
            let (key, range_end, start_revision) = ("\0".into(), "\0".into(), CURRENT - 8);
            let all = pb::WatchCreateRequest {
                key,
                range_end,
                start_revision,
                prev_kv: true,
                ..Default::default()
            };
            return RequestStep::As(
                users::Caller::Current("root"),
                Box::new(RequestStep::Other(services::Request::Watch(all))),
            );
        }
        let draw = if self.tokens.is_some() { users::step } else { generate::step };
        let mut steps = (0..u64::MAX).map(|attempt| draw(self.seed ^ (attempt << 48), number));
        steps
            .find(|step| self.compares_cluster() || !step.concerns_cluster())
            .expect("few steps concern the cluster")
    }
}

/// The statistics of a run without differences. They show whether the run has covered all kinds of steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of steps of each kind.
    pub steps: std::collections::BTreeMap<&'static str, u64>,
    /// The number of errors with each text.
    pub errors: std::collections::BTreeMap<String, u64>,
    /// The highest revision of any episode.
    pub revision_max: i64,
}

/// The possible lengths of an episode. Long ones build up a history, short ones can be shrunk quickly.
const EPISODE_STEPS: [u64; 4] = [500, 1_500, 3_000, 5_000];

/// Runs the test. If a response differs, the error contains a shrunk sequence of steps.
pub async fn run(oracle: &Program, subject: &Program, plan: &Plan) -> Result<Tally> {
    let mut tally = Tally::default();
    let (mut done, mut episode) = (0, 0_u64);
    while done < plan.requests {
        let length =
            EPISODE_STEPS[Rng::new(plan.seed, u64::MAX - episode).index(EPISODE_STEPS.len())];
        let steps: Vec<u64> = (done..plan.requests.min(done + length)).collect();
        let mut pair = Pair::start(oracle, subject, plan).await?;
        for number in &steps {
            let step = plan.step(*number);
            if let Some(difference) = pair.compare(&step, Some(&mut tally)).await? {
                drop(pair);
                let before: Vec<u64> =
                    steps.iter().copied().filter(|earlier| earlier <= number).collect();
                let found = report(oracle, subject, plan, before, difference).await?;
                bail!("{found}");
            }
        }
        done += length;
        episode += 1;
        println!(
            "differential: {} of {} responses are equal",
            done.min(plan.requests),
            plan.requests
        );
    }
    Ok(tally)
}

/// Runs some steps of a seed on new servers.
pub async fn replay(
    oracle: &Program,
    subject: &Program,
    plan: &Plan,
    numbers: &[u64],
) -> Result<()> {
    let mut pair = Pair::start(oracle, subject, plan).await?;
    for number in numbers {
        let step = plan.step(*number);
        println!("{number}: {step:?}");
        if let Some(difference) = pair.compare(&step, None).await? {
            bail!("step {number}\n{difference}");
        }
    }
    Ok(())
}

/// Shrinks a sequence of steps and describes the result.
async fn report(
    oracle: &Program,
    subject: &Program,
    plan: &Plan,
    before: Vec<u64>,
    first: Difference,
) -> Result<String> {
    let last = *before.last().context("there is no step")?;
    println!("differential: step {last} differs; shrinking {} steps\n{first}", before.len());
    let steps: Vec<(u64, RequestStep)> =
        before.iter().map(|number| (*number, plan.step(*number))).collect();
    let shrunk = shrink::shrink(oracle, subject, plan, steps, first).await?;
    let mut text = format!("seed {}, step {last}: the responses differ\n", plan.seed);
    let numbers: Vec<String> = shrunk.steps.iter().map(|(number, _)| number.to_string()).collect();
    let _infallible = writeln!(text, "{} steps reproduce a difference:", shrunk.steps.len());
    for (number, step) in &shrunk.steps {
        let _infallible = writeln!(text, "  {number}: {}", describe(step));
    }
    let _infallible = writeln!(text, "{}", shrunk.difference);
    let users = plan.tokens.map(|tokens| format!(" --users {tokens:?}").to_lowercase());
    let _infallible = writeln!(
        text,
        "to repeat them: cargo xtask differential{}{}{} --replay {}:{}",
        match plan.ranges {
            Ranges::One => "",
            Ranges::Many => " --ranges many",
            Ranges::Changing => " --ranges changing",
        },
        if plan.splits_default { " --split default" } else { "" },
        users.unwrap_or_default(),
        plan.seed,
        numbers.join(",")
    );
    Ok(text)
}

/// Describes a step on one line. Long values are truncated.
#[must_use]
pub fn describe(step: &RequestStep) -> String {
    let text = format!("{step:?}")
        .replace(&CURRENT.to_string(), "<current>")
        .replace(&COMPACTED.to_string(), "<compacted>");
    if text.chars().count() > 2_000 {
        format!("{} ... ({} characters)", text.chars().take(2_000).collect::<String>(), text.len())
    } else {
        text
    }
}
