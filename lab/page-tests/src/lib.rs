//! Runs `quorate-lab` and provides functions for tests and measurements of its page in a browser.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use browser::Browser;
use serde_json::{Value, json};

/// The maximum time for actions that the page executes at once.
pub const SOON: Duration = Duration::from_secs(60);
/// The maximum time for long actions, such as a search.
pub const LATER: Duration = Duration::from_secs(600);

/// Returns the lab under test, from `QUORATE_LAB_BIN`.
pub fn program() -> Result<PathBuf> {
    program_in("QUORATE_LAB_BIN")
}

/// Returns the simulator that writes traces for the page, from `QUORATE_SIM_BIN`.
pub fn simulator() -> Result<PathBuf> {
    program_in("QUORATE_SIM_BIN")
}

fn program_in(variable: &str) -> Result<PathBuf> {
    let path = std::env::var_os(variable).filter(|path| !path.is_empty());
    path.map(PathBuf::from).with_context(|| {
        format!("{variable} is not set: `cargo xtask e2e` builds the program and sets it")
    })
}

/// A process of `quorate-lab`. Dropping it ends the process.
#[derive(Debug)]
pub struct Lab {
    process: Child,
    /// The address that it has printed.
    pub url: String,
}

impl Lab {
    /// Starts the lab.
    pub fn open() -> Result<Lab> {
        Lab::with(&[])
    }

    /// Starts the lab with a trace of the simulator.
    pub fn open_on(trace: &Path) -> Result<Lab> {
        Lab::with(&["--trace".as_ref(), trace.as_os_str()])
    }

    fn with(args: &[&OsStr]) -> Result<Lab> {
        let process = Command::new(program()?)
            .args(["--listen", "127.0.0.1:0"])
            .args(args)
            .stdout(Stdio::piped())
            .spawn()?;
        let mut lab = Lab { process, url: String::new() };
        let mut line = String::new();
        let stdout = lab.process.stdout.take().context("the output is not piped")?;
        BufReader::new(stdout).read_line(&mut line)?;
        let url = line.split_whitespace().find(|word| word.starts_with("http"));
        url.with_context(|| format!("no address in {line:?}"))?.clone_into(&mut lab.url);
        Ok(lab)
    }

    /// Opens the page with all controls, and waits until it is ready.
    pub fn visit(&self, browser: &Browser) -> Result<()> {
        browser.open(&if self.url.ends_with('/') {
            format!("{}lab.html", self.url)
        } else {
            self.url.clone()
        })?;
        ready(browser)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let _may_be_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

/// Waits until the open page is ready.
pub fn ready(browser: &Browser) -> Result<()> {
    browser.wait("the page is ready", SOON, "document.body.dataset.ready === 'yes'")
}

/// Waits until the address of the page contains everything that the page shows.
pub fn saved(browser: &Browser) -> Result<()> {
    browser.wait("the address contains the run", SOON, "document.body.dataset.saved === 'yes'")
}

/// Returns the value of an expression, which must be a number.
pub fn number(browser: &Browser, expression: &str) -> Result<u64> {
    let value = browser.eval(expression)?;
    value.as_u64().with_context(|| format!("{expression}: {value}"))
}

/// Loads a run of Raft without faults that ends after `events` events. Returns how long this took, in milliseconds.
pub fn load_long(browser: &Browser, processes: u64, events: u64) -> Result<f64> {
    let run = json!({
        "protocol": "raft",
        "setup": { "n": processes, "seed": 1, "variants": [], "knobs": {}, "watched": [] },
        "script": script((1_000, 2_000), events, 600_000_000),
    });
    let took = load(browser, &run)?;
    let length = number(browser, "lab.recording.length")?;
    ensure!(length == events, "the run has {length} events instead of {events}");
    Ok(took)
}

/// Returns a script without faults and client requests. Messages take a random time within `delay_us`. The run ends
/// after `events` events or at the time `at_us`.
#[must_use]
pub fn script(delay_us: (u64, u64), events: u64, at_us: u64) -> Value {
    let network = json!({
        "delay_us_min": delay_us.0, "delay_us_max": delay_us.1, "slow_per_mille": 0, "drop_per_mille": 0,
        "duplicate_per_mille": 0, "in_order": false, "map": "room",
    });
    let end = json!({ "events": events, "at_us": at_us });
    json!({ "network": network, "acts": [], "end": end, "calm_from_us": null })
}

/// Lets the server compute a run, and shows it. Returns how long this took, in milliseconds.
pub fn load(browser: &Browser, run: &Value) -> Result<f64> {
    let took = browser.eval(&format!(
        "(async () => {{ const began = performance.now(); await lab.load({run}, {{ push: 'replace' }}); \
         return performance.now() - began; }})()"
    ))?;
    took.as_f64().with_context(|| format!("the time to load: {took}"))
}

/// Returns whether a jump to each of these moments shows the same state as all steps up to there.
pub fn jumps_match_steps(browser: &Browser, moments: &[u64]) -> Result<bool> {
    let moments = json!(moments);
    let same = format!(
        "(() => {{ const r = lab.recording, moments = {moments}.sort((a, b) => a - b); \
         const state = () => JSON.stringify([r.state.k, r.state.nodes, [...r.state.cut].sort(), \
         [...r.state.flying].sort((a, b) => a - b)]); \
         r.load(0); \
         const stepped = moments.map(k => {{ while (r.state.k < k) r.step(r.state, r.events[r.state.k]); return state(); }}); \
         const same = moments.map((k, i) => [k, i]).reverse() \
         .every(([k, i]) => {{ r.state = null; r.at(k); return r.state.k === k && state() === stepped[i]; }}); \
         r.at(lab.k); return same; }})()"
    );
    Ok(browser.eval(&same)? == Value::Bool(true))
}
