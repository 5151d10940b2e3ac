//! Measures the speed of the lab's page in a browser.
//!
//! The server computes two runs. In the first, seven nodes gossip over slow links, so that hundreds of messages are
//! always in flight. The page plays this run, and for each frame the measurement records its time, how long the page
//! worked, how long it drew, and how many messages it drew. The second is a long run of Raft. The timeline jumps to
//! random moments, which follow from the seed. A jump ends when the first frame after it has been painted. Each jump
//! must show the same state as all steps up to that moment.
//!
//! Caveats: a headless browser has no display and usually no graphics card. A timer triggers its frames, and the
//! processor paints them. Its clock has a resolution of 0.1 ms. On a busy machine, frames also wait for the
//! processor, so the load of the machine is printed.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use browser::Browser;
use lab_page_tests::{Lab, jumps_match_steps, load, load_long, script};
use serde_json::{Value, json};

/// The number of processes in both runs.
const PROCESSES: u64 = 7;
/// The required median of messages in flight.
pub(super) const MESSAGES_MIN: f64 = 500.0;
/// The required median of frames per second.
pub(super) const FRAMES_MIN: f64 = 55.0;
/// The maximum 99th percentile of the duration of a jump.
pub(super) const JUMP_MS_MAX: f64 = 100.0;
/// The maximum duration of the measurement of frames. It must end before the driver's timeout.
const SECONDS_MAX: u32 = 25;
/// The range of message delays in the first run. It determines how many messages are in flight.
const DELAY_US: (u64, u64) = (200_000, 400_000);
/// From this time of the first run on, the number of messages in flight is stable.
const FILLED_US: u64 = 1_000_000;
/// How much longer the first run is than the part that is played.
const SPARE_US: u64 = 500_000;
/// The maximum number of events in the first run.
const PLAYED_EVENTS_MAX: u64 = 90_000;
/// The number of jumps in one request to the browser.
const JUMPS_AT_ONCE: usize = 50;

/// The options of a measurement.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    /// How long frames are recorded.
    pub(super) seconds: u32,
    /// The run is played this many times slower than its own clock. The page must offer this speed.
    pub(super) slower: u32,
    /// The number of events in the long run.
    pub(super) events: u64,
    /// The number of jumps on its timeline.
    pub(super) jumps: usize,
    /// Determines the moments of the jumps.
    pub(super) seed: u64,
}

impl Default for Plan {
    fn default() -> Self {
        Self { seconds: 10, slower: 10, events: 100_000, jumps: 300, seed: 1 }
    }
}

/// The distribution of some values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Spread {
    /// The median.
    pub(super) median: f64,
    /// The 99th percentile by the nearest rank.
    pub(super) p99: f64,
    /// The maximum.
    pub(super) max: f64,
    /// The minimum.
    pub(super) min: f64,
}

impl Spread {
    /// Computes the distribution of at least one value.
    pub(super) fn of(mut figures: Vec<f64>) -> Result<Self> {
        ensure!(!figures.is_empty(), "there are no values");
        figures.sort_by(f64::total_cmp);
        let at = |percent: usize| figures[(figures.len() * percent).div_ceil(100).max(1) - 1];
        Ok(Self { median: at(50), p99: at(99), max: at(100), min: at(0) })
    }
}

/// The results of a measurement. All times are in ms.
#[derive(Debug, Clone)]
pub(super) struct Figures {
    /// The number of recorded frames.
    pub(super) frames: usize,
    /// The number of frames per second.
    pub(super) per_second: Spread,
    /// The time between two frames.
    pub(super) between_ms: Spread,
    /// How long the page works for a frame.
    pub(super) frame_ms: Spread,
    /// The part of this time in which the page draws the board.
    pub(super) draw_ms: Spread,
    /// The mean of the same time. It is more precise than the clock of the browser.
    pub(super) draw_ms_mean: f64,
    /// The number of messages in flight.
    pub(super) messages: Spread,
    /// The number of events in the long run.
    pub(super) events: u64,
    /// The time to compute and load the long run.
    pub(super) load_ms: f64,
    /// The time from the change of the timeline until the next frame has been painted.
    pub(super) jump_ms: Spread,
    /// The part of this time in which the page works.
    pub(super) jump_script_ms: Spread,
    /// The number of jumps.
    pub(super) jumps: usize,
}

impl Figures {
    /// Checks that the page is fast enough.
    pub(super) fn check(&self, frames_min: f64, jump_ms_max: f64) -> Result<()> {
        let (frames, messages, jump) =
            (self.per_second.median, self.messages.median, self.jump_ms.p99);
        ensure!(
            messages >= MESSAGES_MIN,
            "only {messages} messages were in flight, which is too few for a measurement"
        );
        ensure!(
            frames >= frames_min,
            "the median of frames per second is {frames}, less than {frames_min}"
        );
        ensure!(
            jump <= jump_ms_max,
            "the 99th percentile of jumps is {jump:.1} ms, more than {jump_ms_max}"
        );
        Ok(())
    }

    /// Returns the results as a table.
    #[must_use]
    pub(super) fn table(&self) -> String {
        let mut text = format!(
            "{PROCESSES} processes, {} frames\n{:>34} {:>8} {:>8} {:>8} {:>8}\n",
            self.frames, "", "median", "p99", "max", "min"
        );
        let mut row = |what: &str, of: Spread| {
            let Spread { median, p99, max, min } = of;
            let _infallible =
                writeln!(text, "{what:>34} {median:>8.1} {p99:>8.1} {max:>8.1} {min:>8.1}");
        };
        row("messages in flight", self.messages);
        row("frames per second", self.per_second);
        row("time between frames, ms", self.between_ms);
        row("work of the page per frame, ms", self.frame_ms);
        row("drawing the board, ms", self.draw_ms);
        row(&format!("jump among {} events, ms", self.events), self.jump_ms);
        row("work of the page per jump, ms", self.jump_script_ms);
        let _infallible = writeln!(
            text,
            "mean time to draw the board: {:.2} ms; {} events computed and loaded in {:.2} s; {} jumps, all correct",
            self.draw_ms_mean,
            self.events,
            self.load_ms / 1e3,
            self.jumps
        );
        text
    }

    /// Returns the results as JSON.
    #[must_use]
    pub(super) fn json(&self) -> Value {
        // More digits would only be noise of the browser's clock.
        let short = |figure: f64| (figure * 1e3).round() / 1e3;
        let spread = |of: Spread| json!({ "median": short(of.median), "p99": short(of.p99), "max": short(of.max), "min": short(of.min) });
        json!({
            "processes": PROCESSES,
            "frames": self.frames,
            "frames_per_second": spread(self.per_second),
            "between_frames_ms": spread(self.between_ms),
            "frame_script_ms": spread(self.frame_ms),
            "draw_ms": spread(self.draw_ms),
            "draw_ms_mean": short(self.draw_ms_mean),
            "messages": spread(self.messages),
            "events": self.events,
            "load_ms": short(self.load_ms),
            "jumps": self.jumps,
            "jump_ms": spread(self.jump_ms),
            "jump_script_ms": spread(self.jump_script_ms),
        })
    }
}

/// Measures the speed in a new browser. Fails if a jump shows a wrong state, or if the page writes warnings.
pub(super) fn measure(plan: &Plan) -> Result<Figures> {
    ensure!((1..=SECONDS_MAX).contains(&plan.seconds), "--seconds must be from 1 to {SECONDS_MAX}");
    ensure!(plan.jumps > 0 && plan.events > 0, "--jumps and --events must not be 0");
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let frames = play(&browser, plan)?;
    let load_ms = load_long(&browser, PROCESSES, plan.events)?;
    let moments = moments(plan);
    ensure!(jumps_match_steps(&browser, &moments)?, "a jump does not show the same state as steps");
    let mut jumps = Vec::new();
    for some in moments.chunks(JUMPS_AT_ONCE) {
        jumps.extend(rows(&browser.eval(&jump(some))?)?);
    }
    let warnings = browser.console()?;
    ensure!(warnings.is_empty(), "warnings in the browser's console: {warnings:?}");
    let [between, frame, draw, messages] = columns(&frames);
    let [jump, jump_script] = columns(&jumps);
    Ok(Figures {
        frames: frames.len(),
        per_second: Spread::of(per_second(&between, plan.seconds))?,
        between_ms: Spread::of(between)?,
        frame_ms: Spread::of(frame)?,
        draw_ms_mean: mean(&draw),
        draw_ms: Spread::of(draw)?,
        messages: Spread::of(messages)?,
        events: plan.events,
        load_ms,
        jump_ms: Spread::of(jump)?,
        jump_script_ms: Spread::of(jump_script)?,
        jumps: jumps.len(),
    })
}

/// Plays the first run. Returns for each frame: the time since the previous frame, how long the page worked, how long
/// it drew the board (all in ms), and the number of messages in flight.
fn play(browser: &Browser, plan: &Plan) -> Result<Vec<[f64; 4]>> {
    let (seconds, slower) = (plan.seconds, plan.slower);
    ensure!(slower > 0, "--speed must not be 0");
    let end_us = FILLED_US + u64::from(seconds) * 1_000_000 / u64::from(slower) + SPARE_US;
    let run = json!({
        "protocol": "gossip",
        "setup": { "n": PROCESSES, "seed": 1, "variants": [], "knobs": {}, "watched": [] },
        "script": script(DELAY_US, PLAYED_EVENTS_MAX, end_us),
    });
    load(browser, &run)?;
    let speed = format!(
        "(s => {{ s.value = '{slower}'; return s.value === '{slower}'; }})(document.getElementById('speed'))"
    );
    ensure!(
        browser.eval(&speed)? == Value::Bool(true),
        "the page does not offer the speed 1:{slower}"
    );
    let frames: Vec<[f64; 4]> = rows(&browser.eval(&format!(
        "(async () => {{ \
         const stage = lab.stage, draw = stage.draw, play = document.getElementById('play'); \
         let drawMs = 0; \
         stage.draw = (...of) => {{ const began = performance.now(); draw.apply(stage, of); drawMs = performance.now() - began; }}; \
         lab.seek(lab.recording.countAt({FILLED_US})); play.click(); \
         const rows = []; let began, before; \
         await new Promise(done => {{ const look = () => {{ \
         const now = performance.now(), state = lab.recording.at(lab.k); \
         const flying = [...state.flying].filter(id => lab.recording.messages[id].from !== lab.recording.messages[id].to); \
         if (before === undefined) began = now; else rows.push([now - before, lab.frameMs, drawMs, flying.length]); \
         before = now; \
         if (lab.playing && now - began < {seconds} * 1000) requestAnimationFrame(look); else done(); }}; \
         requestAnimationFrame(look); }}); \
         delete stage.draw; if (lab.playing) play.click(); \
         return rows; }})()"
    ))?)?;
    let watched_ms: f64 = frames.iter().map(|frame| frame[0]).sum();
    ensure!(watched_ms >= f64::from(seconds) * 1e3, "the run ended after only {watched_ms} ms");
    Ok(frames)
}

/// Returns a script that jumps to all of these moments. The script returns for each jump the time until the next
/// frame has been painted, and how long the page worked, both in ms.
fn jump(moments: &[u64]) -> String {
    let moments = json!(moments);
    // The page receives a message that it posts in a frame after this frame has been painted.
    format!(
        "(async () => {{ const time = document.getElementById('time'), channel = new MessageChannel(); \
         const painted = () => new Promise(done => requestAnimationFrame(() => {{ \
         channel.port1.onmessage = done; channel.port2.postMessage(0); }})); \
         const rows = []; \
         for (const k of {moments}) {{ \
         await painted(); \
         const began = performance.now(); \
         time.value = k; time.dispatchEvent(new Event('input')); \
         const set = performance.now() - began; \
         await painted(); \
         rows.push([performance.now() - began, set + lab.frameMs]); \
         if (lab.k !== k || lab.recording.state.k !== k) throw new Error(`at ${{lab.k}} instead of ${{k}}`); }} \
         return rows; }})()"
    )
}

/// Returns random moments of the long run, from Knuth's linear congruential generator.
fn moments(plan: &Plan) -> Vec<u64> {
    let mut state = plan.seed;
    let draw = |_| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % (plan.events + 1)
    };
    (0..plan.jumps).map(draw).collect()
}

/// Returns the number of frames in each whole second.
fn per_second(between_ms: &[f64], seconds: u32) -> Vec<f64> {
    let mut counts = vec![0.0; seconds as usize];
    let (mut at_ms, mut second) = (0.0, 0_usize);
    for between in between_ms {
        at_ms += between;
        while at_ms >= f64::from(u32::try_from(second).unwrap_or(u32::MAX)) * 1e3 + 1e3 {
            second += 1;
        }
        if let Some(count) = counts.get_mut(second) {
            *count += 1.0;
        }
    }
    counts
}

fn rows<const N: usize>(response: &Value) -> Result<Vec<[f64; N]>> {
    let row = |row: &Value| {
        let figures: Option<Vec<f64>> = row.as_array()?.iter().map(Value::as_f64).collect();
        <[f64; N]>::try_from(figures?).ok()
    };
    let rows: Option<Vec<_>> = response.as_array().and_then(|all| all.iter().map(row).collect());
    rows.with_context(|| format!("expected rows of {N} numbers: {response}"))
}

fn columns<const N: usize>(rows: &[[f64; N]]) -> [Vec<f64>; N] {
    std::array::from_fn(|nth| rows.iter().map(|row| row[nth]).collect())
}

#[expect(clippy::cast_precision_loss, reason = "the number of frames is small")]
fn mean(figures: &[f64]) -> f64 {
    figures.iter().sum::<f64>() / figures.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let spread = Spread::of((1..=200).rev().map(f64::from).collect()).unwrap();
        assert_eq!(spread, Spread { median: 100.0, p99: 198.0, max: 200.0, min: 1.0 });
        assert!(Spread::of(Vec::new()).is_err());
    }

    #[test]
    fn frames_are_counted_per_second() {
        // Ten frames in the first second, and one in the second one. The third second is incomplete.
        let mut between = vec![99.0; 10];
        between.extend([500.0, 600.0, 50.0]);
        assert_eq!(per_second(&between, 2), [10.0, 1.0]);
    }

    #[test]
    fn the_error_names_what_is_too_slow() {
        let spread = |median, p99| Spread { median, p99, max: p99, min: 0.0 };
        let figures = |messages, frames, jump| Figures {
            frames: 1,
            per_second: spread(frames, frames),
            between_ms: spread(16.7, 17.0),
            frame_ms: spread(1.0, 2.0),
            draw_ms: spread(0.4, 1.0),
            draw_ms_mean: 0.4,
            messages: spread(messages, messages),
            events: 100,
            load_ms: 1.0,
            jump_ms: spread(16.0, jump),
            jump_script_ms: spread(1.0, 2.0),
            jumps: 1,
        };
        let check = |of: Figures| of.check(FRAMES_MIN, JUMP_MS_MAX).map_err(|e| e.to_string());
        assert_eq!(check(figures(600.0, 60.0, 40.0)), Ok(()));
        assert!(check(figures(499.0, 60.0, 40.0)).unwrap_err().contains("messages"));
        assert!(check(figures(600.0, 54.0, 40.0)).unwrap_err().contains("frames per second"));
        assert!(check(figures(600.0, 60.0, 101.0)).unwrap_err().contains("jumps"));
    }

    /// Runs `cargo xtask lab-speed` for a second. Only checks that there are results, because the machine may be busy.
    #[test]
    #[ignore = "night: needs Chromium"]
    fn the_speed_can_be_measured() -> Result<()> {
        let plan = Plan { seconds: 1, events: 5_000, jumps: 20, ..Plan::default() };
        let figures = measure(&plan)?;
        assert!(figures.messages.median >= MESSAGES_MIN, "{}", figures.table());
        assert_eq!((figures.jumps, figures.events), (20, 5_000));
        assert!(figures.frames > 0 && figures.per_second.max > 0.0, "{}", figures.table());
        assert!(figures.jump_ms.min > 0.0, "{}", figures.table());
        assert_eq!(figures.json()["jumps"], 20);
        Ok(())
    }
}
