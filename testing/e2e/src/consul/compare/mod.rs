//! Sends the same calls to a real Consul and to the server under test, and compares the answers.
//!
//! Each sequence starts without data, and ends with reads of all data. Its latest read also waits as a blocking query,
//! which must return when a write changes its result. A sequence that shows a difference is reduced to a few calls.
//!
//! Caveats: the calls are sequential, no TTL expires, and no active check has a result. Other tests cover these.

mod calls;
mod indexes;
mod normal;
mod side;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use self::calls::Call;
use self::indexes::Reading;
pub use self::side::Side;
use super::Client;
use crate::server::POLL;

/// The node of `agent/` calls.
const AGENT: &str = "127.0.0.1";
const SEQUENCE_LENGTH: usize = 50;
/// The shortest lock-delay is 15 s. After this time, it may have ended on only one side.
const SEQUENCE_TIME_MAX: Duration = Duration::from_secs(14);
/// How long a read with `stale` may show old data.
const STALENESS_MAX: Duration = Duration::from_secs(5);
const REDUCTION_TIME_MAX: Duration = Duration::from_secs(15);
/// A run ends after this many kinds of differences.
const DIFFERENCES_MAX: usize = 8;

/// What a run has checked.
#[derive(Debug, Default)]
pub struct Coverage {
    /// The number of equal answers with each status.
    pub statuses: BTreeMap<u16, u64>,
    /// Blocking queries that returned after a change.
    pub woken: u64,
    /// Blocking queries that waited for their whole time.
    pub timed_out: u64,
}

/// A blocking query that waits for an index above `index`.
struct Waiter {
    read: Call,
    index: u64,
    client: Client,
}

/// Two servers that get the same calls.
pub struct Comparison<'a> {
    reference: Side<'a>,
    subject: Side<'a>,
    /// The latest answers for each path in this sequence.
    readings: BTreeMap<String, Reading>,
    waiter: Option<Waiter>,
    /// What was checked so far.
    pub coverage: Coverage,
}

impl<'a> Comparison<'a> {
    /// `reference` provides the expected answers.
    #[must_use]
    pub fn new(reference: Side<'a>, subject: Side<'a>) -> Self {
        Self {
            reference,
            subject,
            readings: BTreeMap::new(),
            waiter: None,
            coverage: Coverage::default(),
        }
    }

    /// Sends the sequence of each seed. Fails with the differences.
    pub fn random_calls(&mut self, seeds: Range<u64>) -> Result<()> {
        self.all(seeds.map(|seed| (format!("seed {seed}"), calls::sequence(seed, SEQUENCE_LENGTH))))
    }

    /// Sends each invalid or unusual call once. Fails with the differences.
    pub fn odd_calls(&mut self) -> Result<()> {
        self.all(calls::odd_calls().into_iter().map(|call| ("odd call".to_owned(), vec![call])))
    }

    fn all(&mut self, sequences: impl Iterator<Item = (String, Vec<Call>)>) -> Result<()> {
        let mut reports = Vec::new();
        let mut kinds = BTreeSet::new();
        for (name, calls) in sequences {
            let Some(difference) = self.run(&calls)? else { continue };
            println!("{name} differs {difference}");
            let kind = difference.lines().next().and_then(|line| line.rsplit(": ").next());
            if kinds.insert(kind.map(str::to_owned)) {
                reports.push(format!("{name}:\n{}", self.reduce(calls, difference)?));
            }
            if reports.len() == DIFFERENCES_MAX {
                break;
            }
        }
        ensure!(reports.is_empty(), "the answers differ\n\n{}", reports.join("\n\n"));
        Ok(())
    }

    /// Removes calls as long as a difference remains. Returns the remaining calls with their difference.
    fn reduce(&mut self, mut calls: Vec<Call>, mut difference: String) -> Result<String> {
        let deadline = Instant::now() + REDUCTION_TIME_MAX;
        let mut step = calls.len() / 2;
        while step > 0 {
            for start in (0..calls.len()).step_by(step).rev() {
                let mut fewer = calls.clone();
                fewer.drain(start..calls.len().min(start + step));
                if Instant::now() < deadline
                    && let Some(remaining) = self.run(&fewer)?
                {
                    calls = fewer;
                    difference = remaining;
                }
            }
            step /= 2;
        }
        let mut report = String::new();
        for call in calls {
            writeln!(report, "  {call}")?;
        }
        Ok(report + &difference)
    }

    /// Returns the first difference.
    fn run(&mut self, calls: &[Call]) -> Result<Option<String>> {
        self.waiter = None;
        self.readings.clear();
        self.reference.reset()?;
        self.subject.reset()?;
        let start = Instant::now();
        for call in calls.iter().chain(&calls::final_reads()) {
            let may_lock = call.path.contains("acquire=") || call.body.contains("\"lock\"");
            let outcome = match self.compare(call) {
                Err(_) if may_lock && start.elapsed() > SEQUENCE_TIME_MAX => return Ok(None),
                Err(error) => Err(error),
                Ok(index) if call.is_read() => self.begin_waiting(call, index),
                Ok(_) => self.check_waiter(),
            };
            if let Err(error) = outcome {
                return Ok(Some(format!("at {} {}: {error:#}", call.method, call.path)));
            }
        }
        Ok(None)
    }

    /// Sends a call to both servers. Returns the index of the subject's answer, unless it may be stale.
    fn compare(&mut self, call: &Call) -> Result<Option<u64>> {
        let may_be_stale = call.is_read() && call.path.contains("stale");
        let reference = self.reference.call(call)?;
        let expected = normal::normalize(&call.path, &reference, &self.reference.sessions);
        let start = Instant::now();
        let subject = loop {
            let answer = self.subject.call(call)?;
            let found = normal::normalize(&call.path, &answer, &self.subject.sessions);
            let Some(difference) = normal::difference(&expected, &found) else { break answer };
            if !may_be_stale || start.elapsed() > STALENESS_MAX {
                let errors =
                    [&reference, &answer].into_iter().filter(|answer| answer.status != 200);
                let texts: Vec<&str> = errors.map(|answer| answer.text.as_str()).collect();
                bail!("answer{difference}\n  errors   {texts:?}");
            }
            std::thread::sleep(POLL);
        };
        *self.coverage.statuses.entry(subject.status).or_default() += 1;
        if !call.is_read() || may_be_stale {
            return Ok(None);
        }
        let reading = Reading { reference, subject };
        reading.check()?;
        if let Some(earlier) =
            self.readings.insert(self.subject.resolve(&call.path)?, reading.clone())
        {
            reading.check_after(&earlier, &call.path)?;
        }
        Ok(reading.subject.index)
    }

    fn begin_waiting(&mut self, read: &Call, index: Option<u64>) -> Result<()> {
        // The placeholder of a session changes its meaning with each new session.
        if let Some(index) = index
            && !read.path.contains("<session")
            && !read.path.contains("index=")
        {
            let query = read.clone().with_option(&format!("index={index}&wait=10m"));
            self.waiter =
                Some(Waiter { read: read.clone(), index, client: self.subject.begin(&query)? });
        }
        Ok(())
    }

    /// After a write, the blocking query must return if its index has moved. The next one must block again.
    fn check_waiter(&mut self) -> Result<()> {
        const WAIT: Duration = Duration::from_millis(20);
        let Some(mut waiter) = self.waiter.take() else { return Ok(()) };
        let read = waiter.read.clone();
        let index =
            self.compare(&read).with_context(|| format!("then {read}"))?.context("no index")?;
        if index == waiter.index {
            self.waiter = Some(waiter);
            return Ok(());
        }
        let woken = waiter.client.receive().with_context(|| format!("{read} still blocks"))?;
        ensure!(woken.index > Some(waiter.index), "{read} has returned without a new index");
        let current = &self.readings[&self.subject.resolve(&read.path)?].subject;
        ensure!(
            woken.index < current.index || woken.text == current.text,
            "{read} has returned {}",
            woken.text
        );
        self.coverage.woken += 1;

        let start = Instant::now();
        self.subject.call(&read.clone().with_option(&format!("index={index}&wait={WAIT:?}")))?;
        ensure!(start.elapsed() >= WAIT, "{read} does not block");
        self.coverage.timed_out += 1;
        self.begin_waiting(&read, Some(index))
    }
}
