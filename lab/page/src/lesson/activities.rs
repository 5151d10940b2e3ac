//! Runs the store's Raft for every choice that an activity offers, so that the activity also works in a recording.

use std::collections::BTreeMap;

use serde::Serialize;

use super::file::{Activity, Region, RunFile};
use super::runs::Recorded;

/// The time of the write, in milliseconds. The election is over by then.
const WRITE_MS: u64 = 1_500;

/// What one write has cost.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Write {
    /// `None` if it was not committed.
    pub(super) latency_us: Option<u64>,
    /// The messages that have carried or acknowledged it.
    pub(super) messages: usize,
}

/// The names of the choices are `SERVERS CRASHED`, or the regions of the leader and its two followers.
pub(super) fn results(activity: Activity) -> Result<BTreeMap<String, Write>, String> {
    let mut results = BTreeMap::new();
    match activity {
        Activity::Adversary => {}
        Activity::Failures => {
            for (n, crashed) in
                [3, 5, 7].into_iter().flat_map(|n| (0..=n).map(move |crashed| (n, crashed)))
            {
                results
                    .insert(format!("{n} {crashed}"), write(vec![Region::Virginia; n], crashed)?);
            }
        }
        Activity::Placement => {
            let all = [Region::Virginia, Region::Ireland, Region::Tokyo, Region::Oregon];
            for [a, b, c] in
                all.map(|a| all.map(|b| all.map(|c| [a, b, c]))).into_iter().flatten().flatten()
            {
                results.insert(format!("{a:?} {b:?} {c:?}"), write(vec![a, b, c], 0)?);
            }
        }
    }
    Ok(results)
}

fn write(regions: Vec<Region>, crashed: usize) -> Result<Write, String> {
    let n = regions.len();
    let mut acts: Vec<String> = (n - crashed..n).map(|node| format!("0 crash n{node}")).collect();
    acts.extend(["1 timeout n0".to_owned(), format!("{WRITE_MS} write n0 1")]);
    let settings = [("election_ms".to_owned(), 10_000), ("write_us".to_owned(), 0)].into();
    let file = RunFile {
        protocol: "raft".to_owned(),
        n: Some(n),
        settings,
        delay_ms: Some([0.5; 2]),
        regions,
        acts,
        end_ms: Some(2_000.0),
        ..RunFile::default()
    };
    let Recorded { trace, tally, .. } = Recorded::of(file)?;
    let messages = trace
        .messages
        .iter()
        .filter(|one| one.sent_us >= 1000 * WRITE_MS && one.kind.starts_with("AppendEntries"));
    Ok(Write {
        latency_us: tally.replied.values().next().map(|replied| replied.after_us),
        messages: messages.count(),
    })
}
