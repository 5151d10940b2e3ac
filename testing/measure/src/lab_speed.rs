//! `lab-speed`: the frames per second of the lab's page, and the duration of its jumps.

mod figures;

use anyhow::{Context as _, Result, bail};

use self::figures::{FRAMES_MIN, JUMP_MS_MAX, Plan, measure};

const HELP: &str = "\
Usage: cargo xtask lab-speed [--seconds N] [--speed N] [--events N] [--jumps N] [--seed S]
                             [--frames-min N] [--jump-ms-max N] [--format text|json]

Measures the page of `quorate-lab` in headless Chromium. First the page plays a run with more than 500 messages in
flight. Then the timeline of a long run jumps to random moments. Fails if there are too few frames per second, or if
jumps take too long.

  --seconds N      how long frames are recorded, at most 25 [default: 10]
  --speed N        play the run at 1:N, which the page must offer [default: 10]
  --events N       events in the long run, at most 200000 [default: 100000]
  --jumps N        number of jumps [default: 300]
  --seed S         determines the moments of the jumps [default: 1]
  --frames-min N   required median of frames per second [default: 55]
  --jump-ms-max N  maximum 99th percentile of jumps, until the next frame has been painted [default: 100]

Needs Debian's packages chromium and chromium-driver.
";

struct Options {
    plan: Plan,
    frames_min: f64,
    jump_ms_max: f64,
    json: bool,
}

pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| matches!(arg.as_str(), "--help" | "-h" | "help")) {
        print!("{HELP}");
        return Ok(());
    }
    let options = options(args)?;
    let before = load();
    let figures = measure(&options.plan)?;
    if options.json {
        println!("{}", figures.json());
    } else {
        print!("{}", figures.table());
        println!("load of the machine: {before} before, {} after", load());
    }
    figures.check(options.frames_min, options.jump_ms_max)
}

/// Returns the average load of the machine in the last 1, 5 and 15 minutes.
fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').take(3).collect::<Vec<_>>().join(" ")
}

fn options(args: &[String]) -> Result<Options> {
    let mut options = Options {
        plan: Plan::default(),
        frames_min: FRAMES_MIN,
        jump_ms_max: JUMP_MS_MAX,
        json: false,
    };
    let mut args = args.iter();
    while let Some(name) = args.next() {
        let value = args.next().with_context(|| format!("{name} needs a value\n\n{HELP}"))?;
        let plan = &mut options.plan;
        match name.as_str() {
            "--seconds" => plan.seconds = value.parse().context("--seconds")?,
            "--speed" => plan.slower = value.parse().context("--speed")?,
            "--events" => plan.events = value.parse().context("--events")?,
            "--jumps" => plan.jumps = value.parse().context("--jumps")?,
            "--seed" => plan.seed = value.parse().context("--seed")?,
            "--frames-min" => options.frames_min = value.parse().context("--frames-min")?,
            "--jump-ms-max" => options.jump_ms_max = value.parse().context("--jump-ms-max")?,
            "--format" => {
                options.json = match value.as_str() {
                    "json" => true,
                    "text" => false,
                    other => bail!("--format must be text or json, not {other:?}"),
                }
            }
            _ => bail!("there is no option {name:?}\n\n{HELP}"),
        }
    }
    Ok(options)
}
