//! Shrinks a sequence of steps that ends with a difference. Delta debugging first removes steps, and then parts of
//! the remaining steps.
//!
//! Each attempt sends a candidate to new servers. The candidate replaces the best sequence if *any* response differs.
//! This may be another difference than the first one, which is just as useful. Steps after the difference are
//! removed.

use std::time::{Duration, Instant};

use anyhow::Result;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request;

use super::pair::{Difference, Pair};
use super::{Plan, RequestStep};
use crate::tools::Program;

/// The smallest sequence that was found.
#[derive(Debug, Clone)]
pub struct Shrunk {
    /// The steps, with their numbers in the original sequence.
    pub steps: Vec<(u64, RequestStep)>,
    /// The difference in the last step.
    pub difference: Difference,
}

struct Shrinker<'a> {
    oracle: &'a Program,
    subject: &'a Program,
    plan: &'a Plan,
    end: Instant,
    best: Shrunk,
}

/// Shrinks a sequence until nothing more can be removed, or until the time limit of the plan.
pub async fn shrink(
    oracle: &Program,
    subject: &Program,
    plan: &Plan,
    steps: Vec<(u64, RequestStep)>,
    difference: Difference,
) -> Result<Shrunk> {
    let end = Instant::now() + plan.shrink.max(Duration::from_secs(1));
    let mut shrinker = Shrinker { oracle, subject, plan, end, best: Shrunk { steps, difference } };
    shrinker.drop_steps().await?;
    shrinker.drop_parts().await?;
    Ok(shrinker.best)
}

impl Shrinker<'_> {
    /// Tries a candidate. Returns whether it has reproduced a difference.
    async fn attempt(&mut self, candidate: Vec<(u64, RequestStep)>) -> Result<bool> {
        let mut pair = Pair::start(self.oracle, self.subject, self.plan).await?;
        for (position, (_, step)) in candidate.iter().enumerate() {
            if let Some(difference) = pair.compare(step, None).await? {
                let mut steps = candidate;
                steps.truncate(position + 1);
                self.best = Shrunk { steps, difference };
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn out_of_time(&self) -> bool {
        Instant::now() >= self.end
    }

    /// Removes as many steps as possible.
    async fn drop_steps(&mut self) -> Result<()> {
        // Most differences need only a few steps. So try the last ones first, before halving the sequence.
        for keep in [1, 3, 10, 30, 100] {
            let steps = &self.best.steps;
            if keep < steps.len() {
                let candidate = steps[steps.len() - keep..].to_vec();
                if self.out_of_time() || self.attempt(candidate).await? {
                    break;
                }
            }
        }
        let mut chunk = self.best.steps.len().div_ceil(2);
        while chunk > 0 && !self.out_of_time() {
            let mut from = 0;
            let mut dropped = false;
            while from + 1 < self.best.steps.len() && !self.out_of_time() {
                let steps = &self.best.steps;
                let until = (from + chunk).min(steps.len() - 1);
                let candidate = [&steps[..from], &steps[until..]].concat();
                if self.attempt(candidate).await? {
                    dropped = true;
                } else {
                    from = until;
                }
            }
            if chunk == 1 && !dropped {
                break;
            }
            chunk = if chunk == 1 { 1 } else { chunk / 2 };
        }
        Ok(())
    }

    /// Removes operations and comparisons from transactions, and options from requests.
    async fn drop_parts(&mut self) -> Result<()> {
        let mut position = 0;
        while position < self.best.steps.len() {
            let mut index = 0;
            while let Some(simpler) =
                simplified(&self.best.steps[position].1).into_iter().nth(index)
            {
                if self.out_of_time() {
                    return Ok(());
                }
                let mut candidate = self.best.steps.clone();
                candidate[position].1 = simpler;
                if self.attempt(candidate).await? {
                    if position >= self.best.steps.len() {
                        return Ok(());
                    }
                } else {
                    index += 1;
                }
            }
            position += 1;
        }
        Ok(())
    }
}

/// Returns all steps that result from removing one part of this step.
fn simplified(step: &RequestStep) -> Vec<RequestStep> {
    match step {
        RequestStep::Txn(txn) => simpler_txns(txn).into_iter().map(RequestStep::Txn).collect(),
        RequestStep::Range(range) => {
            simpler_ranges(range).into_iter().map(RequestStep::Range).collect()
        }
        RequestStep::Put(put) => simpler_puts(put).into_iter().map(RequestStep::Put).collect(),
        RequestStep::Json(inner) => vec![RequestStep::clone(inner)],
        RequestStep::As(caller, inner) => simplified(inner)
            .into_iter()
            .map(|step| RequestStep::As(*caller, Box::new(step)))
            .collect(),
        _ => Vec::new(),
    }
}

fn simpler_txns(txn: &pb::TxnRequest) -> Vec<pb::TxnRequest> {
    let mut simpler = Vec::new();
    for index in 0..txn.compare.len() {
        let mut less = txn.clone();
        less.compare.remove(index);
        simpler.push(less);
    }
    for index in 0..txn.success.len() {
        let mut less = txn.clone();
        less.success.remove(index);
        simpler.push(less);
        for op in simpler_ops(&txn.success[index]) {
            let mut less = txn.clone();
            less.success[index] = op;
            simpler.push(less);
        }
    }
    for index in 0..txn.failure.len() {
        let mut less = txn.clone();
        less.failure.remove(index);
        simpler.push(less);
        for op in simpler_ops(&txn.failure[index]) {
            let mut less = txn.clone();
            less.failure[index] = op;
            simpler.push(less);
        }
    }
    simpler
}

fn simpler_ops(op: &pb::RequestOp) -> Vec<pb::RequestOp> {
    let simpler: Vec<Request> = match &op.request {
        Some(Request::RequestTxn(txn)) => {
            simpler_txns(txn).into_iter().map(Request::RequestTxn).collect()
        }
        Some(Request::RequestRange(range)) => {
            simpler_ranges(range).into_iter().map(Request::RequestRange).collect()
        }
        Some(Request::RequestPut(put)) => {
            simpler_puts(put).into_iter().map(Request::RequestPut).collect()
        }
        _ => Vec::new(),
    };
    simpler.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect()
}

fn simpler_ranges(range: &pb::RangeRequest) -> Vec<pb::RangeRequest> {
    let plain = pb::RangeRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        ..Default::default()
    };
    let simpler = [
        plain,
        pb::RangeRequest { limit: 0, ..range.clone() },
        pb::RangeRequest { revision: 0, ..range.clone() },
        pb::RangeRequest { sort_order: 0, ..range.clone() },
        pb::RangeRequest { sort_target: 0, ..range.clone() },
        pb::RangeRequest { serializable: false, ..range.clone() },
        pb::RangeRequest { keys_only: false, ..range.clone() },
        pb::RangeRequest { count_only: false, ..range.clone() },
        pb::RangeRequest { min_mod_revision: 0, ..range.clone() },
        pb::RangeRequest { max_mod_revision: 0, ..range.clone() },
        pb::RangeRequest { min_create_revision: 0, ..range.clone() },
        pb::RangeRequest { max_create_revision: 0, ..range.clone() },
    ];
    simpler.into_iter().filter(|one| one != range).collect()
}

fn simpler_puts(put: &pb::PutRequest) -> Vec<pb::PutRequest> {
    let simpler = [
        pb::PutRequest { key: put.key.clone(), value: put.value.clone(), ..Default::default() },
        pb::PutRequest { lease: 0, ..put.clone() },
        pb::PutRequest { prev_kv: false, ..put.clone() },
        pb::PutRequest { ignore_value: false, ..put.clone() },
        pb::PutRequest { ignore_lease: false, ..put.clone() },
        pb::PutRequest { value: put.value.slice(..put.value.len().min(1)), ..put.clone() },
    ];
    simpler.into_iter().filter(|one| one != put).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::differential::generate;

    #[test]
    fn repeated_simplification_ends() {
        for number in 0..2_000 {
            let mut step = generate::step(3, number);
            let mut count = 0;
            while let Some(next) = simplified(&step).into_iter().next() {
                step = next;
                count += 1;
                assert!(count < 2_000, "no end: {step:?}");
            }
        }
    }
}
