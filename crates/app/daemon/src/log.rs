//! The log of a node: its level, its outputs, and the limit for repeated messages.
//!
//! Clients and other nodes can cause messages, for example with slow requests. Without a limit, they could fill the
//! disk. So [`Repeats`] counts the messages of each log call. It writes the first [`REPEATS_MAX`] of them, and then one
//! per [`REPEATS_INTERVAL`]. At the end of each interval, it writes how many were suppressed. The limit applies to all
//! levels except `debug`, which an operator enables to see every message.
//!
//! Each output [hides](text::secrets::hide) the secrets that a message quotes.

pub(crate) mod audit;
mod json;
mod recent;
pub(crate) mod rotation;

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber, span};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Registry, reload};

use self::json::Json;
use self::recent::Recent;
use self::rotation::Rotation;
use super::config::{LogLevel, LogOutput, Logging};
use crate::error::{DaemonError, Result};

/// How many messages of one log call are written before the limit applies: the default of `--limit log_repeats_max`.
pub(crate) const REPEATS_MAX: u32 = 50;
/// The interval in which a repeated message is written once.
const REPEATS_INTERVAL: Duration = Duration::from_secs(60);
/// The longest text that names a suppressed message, in characters.
const TEXT_CHARS_MAX: usize = 200;
/// The target of the lines that report suppressed messages. The limit does not apply to them.
const SUPPRESSED: &str = "suppressed";

/// Starts the log of this process.
pub(crate) fn start(logging: &Logging) -> Result<(Repeats, Log)> {
    for output in &logging.outputs {
        if let LogOutput::File(path) = output {
            rotation::open(path).map_err(|error| {
                DaemonError::failed(format!(
                    "--log-outputs: cannot write to {}: {error}",
                    path.display()
                ))
            })?;
        }
    }
    let repeats = Repeats::new(logging.repeats_max);
    let journal = logging.outputs.contains(&LogOutput::Journal).then(tracing_journald::layer);
    let journal = journal.transpose().map_err(|error| {
        DaemonError::failed(format!("--log-outputs=systemd/journal: systemd's journal: {error}"))
    })?;
    let (subscriber, log) = subscriber(logging, journal, repeats.clone());
    tracing::subscriber::set_global_default(subscriber).map_err(DaemonError::failed)?;
    Ok((repeats, log))
}

fn subscriber(
    logging: &Logging,
    journal: Option<tracing_journald::Layer>,
    repeats: Repeats,
) -> (impl Subscriber + Send + Sync + use<>, Log) {
    let level = match logging.level {
        LogLevel::Debug => Level::DEBUG,
        LogLevel::Info => Level::INFO,
        LogLevel::Warn => Level::WARN,
        LogLevel::Error => Level::ERROR,
    };
    let (filter, level) = reload::Layer::new(LevelFilter::from_level(level));
    let recent = Recent::default();
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        // Otherwise a failed write would be reported to stderr, and panic if stderr is closed.
        .log_internal_errors(false)
        .with_writer(Outputs {
            outputs: logging.outputs.clone(),
            rotation: logging.rotation.clone().map(Rotation::new),
        });
    let lines = if logging.json { lines.event_format(Json).boxed() } else { lines.boxed() };
    let outputs = Registry::default()
        .with(filter)
        .with(lines)
        .with(journal.map(Journal))
        .with(recent.clone());
    (outputs.with(repeats), Log { level, recent })
}

/// systemd's journal, which takes the fields of a message unchanged. So a message with a secret goes to the standard error instead, which
/// systemd adds to the journal.
struct Journal(tracing_journald::Layer);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Journal {
    fn on_new_span(
        &self,
        attributes: &span::Attributes<'_>,
        id: &span::Id,
        context: Context<'_, S>,
    ) {
        self.0.on_new_span(attributes, id, context);
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, context: Context<'_, S>) {
        self.0.on_record(id, values, context);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        match text::secrets::hide(&json::line(event).unwrap_or_default()) {
            Cow::Borrowed(_) => self.0.on_event(event, context),
            Cow::Owned(line) => drop(writeln!(io::stderr(), "{line}")),
        }
    }
}

/// The running log.
#[derive(Debug)]
pub(crate) struct Log {
    level: reload::Handle<LevelFilter, Registry>,
    recent: Recent,
}

impl server::ProcessLog for Log {
    fn level(&self) -> Level {
        self.level.clone_current().and_then(LevelFilter::into_level).unwrap_or(Level::ERROR)
    }

    fn set_level(&self, level: Level) {
        let old = self.level();
        let announce = || tracing::warn!(from = %old, to = %level, "the log level has changed");
        // Write the message while the more verbose of both levels applies.
        if level < old {
            announce();
        }
        let _fails_only_without_a_log = self.level.reload(level);
        if level > old {
            announce();
        }
    }

    fn recent_lines(&self) -> Vec<String> {
        self.recent.lines()
    }
}

/// Limits how often each log call writes a message.
#[derive(Clone)]
pub(crate) struct Repeats(Arc<RepeatCounts>);

struct RepeatCounts {
    /// 0 for no limit.
    max: u32,
    began: Instant,
    kinds: Mutex<HashMap<Identifier, Kind>>,
}

/// The messages of one log call.
struct Kind {
    /// How many messages may still be written, and the time of the last increase.
    left: u32,
    increased: Duration,
    /// The number of suppressed messages since the last report, and the level and text of the first.
    suppressed: u64,
    first: (Level, String),
}

impl Repeats {
    fn new(max: u32) -> Self {
        Self(Arc::new(RepeatCounts { max, began: Instant::now(), kinds: Mutex::default() }))
    }

    /// Reports suppressed messages after each interval. Never returns.
    pub(crate) async fn report_regularly(self) {
        loop {
            tokio::time::sleep(REPEATS_INTERVAL).await;
            self.report();
        }
    }

    /// Writes a line for each log call whose messages were suppressed since the last report.
    pub(crate) fn report(&self) {
        let mut reports = Vec::new();
        for kind in self.0.kinds.lock().unwrap_or_else(PoisonError::into_inner).values_mut() {
            if kind.suppressed > 0 {
                let (level, text) =
                    std::mem::replace(&mut kind.first, (Level::INFO, String::new()));
                reports.push((level, text, std::mem::take(&mut kind.suppressed)));
            }
        }
        reports.sort();
        for (level, text, count) in reports {
            match level {
                Level::ERROR => {
                    tracing::error!(target: SUPPRESSED, count, text, "repeated messages were not written")
                }
                Level::WARN => {
                    tracing::warn!(target: SUPPRESSED, count, text, "repeated messages were not written")
                }
                _ => {
                    tracing::info!(target: SUPPRESSED, count, text, "repeated messages were not written")
                }
            }
        }
    }
}

impl<S: Subscriber> Layer<S> for Repeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let max = self.0.max;
        if max == 0 || *metadata.level() > Level::INFO || metadata.target() == SUPPRESSED {
            return true;
        }
        let now = self.0.began.elapsed();
        let mut kinds = self.0.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        let kind = kinds.entry(metadata.callsite()).or_insert_with(|| Kind::new(now, max));
        let is_written = kind.is_written(now, max);
        if !is_written && kind.suppressed == 1 {
            let text = json::message(event).chars().take(TEXT_CHARS_MAX).collect();
            kind.first = (*metadata.level(), text);
        }
        is_written
    }
}

impl Kind {
    fn new(now: Duration, max: u32) -> Self {
        Self { left: max, increased: now, suppressed: 0, first: (Level::INFO, String::new()) }
    }

    /// Decides whether to write a message. Otherwise counts it.
    fn is_written(&mut self, now: Duration, max: u32) -> bool {
        while self.left < max && now >= self.increased + REPEATS_INTERVAL {
            self.left += 1;
            self.increased += REPEATS_INTERVAL;
        }
        if self.left == max {
            self.increased = now;
        }
        let is_written = self.left > 0;
        self.left = self.left.saturating_sub(1);
        self.suppressed += u64::from(!is_written);
        is_written
    }
}

/// Writes each line of the log to all outputs.
///
/// A file is opened for each line. So a tool can rename it at any time, and the next line creates a new file.
#[derive(Clone)]
struct Outputs {
    outputs: Vec<LogOutput>,
    /// For the file among the outputs.
    rotation: Option<Rotation>,
}

impl Write for Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut written = Ok(line.len());
        let line = String::from_utf8_lossy(line);
        let line = text::secrets::hide(&line);
        let line = line.as_bytes();
        let write = |output: &LogOutput| match output {
            LogOutput::Stderr => io::stderr().write_all(line),
            LogOutput::Stdout => io::stdout().write_all(line),
            // The journal is a separate layer.
            LogOutput::Journal => Ok(()),
            LogOutput::File(path) => match &self.rotation {
                Some(rotation) => rotation.append(path, line),
                None => rotation::open(path)?.write_all(line),
            },
        };
        // If one output fails, the others must still receive the line.
        for output in &self.outputs {
            if let Err(error) = write(output) {
                written = Err(error);
            }
        }
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Outputs {
    type Writer = Outputs;

    fn make_writer(&'a self) -> Outputs {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `write` with a log that writes to a file, and returns the lines.
    fn lines(repeats_max: u32, write: impl FnOnce(&Repeats, &Log)) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let outputs = vec![LogOutput::File(path.clone())];
        let logging =
            Logging { level: LogLevel::Info, outputs, json: true, repeats_max, rotation: None };
        let repeats = Repeats::new(repeats_max);
        let (subscriber, log) = subscriber(&logging, None, repeats.clone());
        tracing::subscriber::with_default(subscriber, || write(&repeats, &log));
        std::fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn repeated_messages_are_counted_instead_of_written() {
        let flood = |repeats: &Repeats, _: &Log| {
            for number in 0..10_000 {
                tracing::warn!(number, "a client is slow");
            }
            tracing::info!("another message");
            repeats.report();
            repeats.report();
        };
        let limited = lines(5, flood);
        assert_eq!(limited.len(), 7, "{limited:#?}");
        assert!(limited[4].contains("\"number\":4"), "{}", limited[4]);
        assert!(limited[5].contains("another message"), "{}", limited[5]);
        assert!(
            limited[6].contains("\"count\":9995,\"text\":\"a client is slow\""),
            "{}",
            limited[6]
        );
        assert_eq!(lines(0, flood).len(), 10_001, "without a limit");
    }

    #[test]
    fn the_level_changes_while_the_log_runs() {
        use server::ProcessLog as _;
        let written = lines(0, |_, log| {
            for level in [Level::INFO, Level::DEBUG, Level::ERROR, Level::INFO] {
                log.set_level(level);
                assert_eq!(log.level(), level);
                tracing::debug!("detail");
                tracing::info!("news");
            }
            let recent = log.recent_lines().concat();
            assert!(recent.contains("news") && !recent.contains("detail"), "{recent}");
        });
        let message = |line: &String| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            line["to"].as_str().or(line["msg"].as_str()).unwrap().to_owned()
        };
        let messages: Vec<_> = written.iter().map(message).collect();
        assert_eq!(messages, ["news", "DEBUG", "detail", "news", "ERROR", "INFO", "news"]);
    }

    #[test]
    fn a_line_hides_secrets_and_remains_json() {
        let written = lines(0, |_, _| {
            tracing::warn!(url = ?"https://a:hunter2@b/c?sig=hunter2", "cannot reach {}", "s3://a:hunter2@b");
        });
        let line: serde_json::Value = serde_json::from_str(&written[0]).unwrap();
        assert_eq!(line["msg"], "cannot reach s3://(hidden)@b");
        assert_eq!(line["url"], "\"https://(hidden)@b/c?sig=(hidden)\"");
    }

    #[test]
    fn the_fields_have_the_names_of_etcd() {
        let written = lines(0, |_, _| {
            tracing::warn!(count = 3, took = ?Duration::from_millis(5), ok = true, "slow \"call\"");
        });
        let line: serde_json::Value = serde_json::from_str(&written[0]).unwrap();
        assert!(written[0].starts_with(r#"{"level":"warn","ts":"2"#), "{}", written[0]);
        assert!(line["caller"].as_str().unwrap().starts_with("daemon/src/log.rs:"), "{line}");
        assert_eq!(line["msg"], "slow \"call\"");
        assert_eq!(
            (&line["count"], &line["took"], &line["ok"]),
            (&3.into(), &"5ms".into(), &true.into())
        );
    }

    #[test]
    fn one_message_per_interval_is_written_after_the_first_ones() {
        let mut kind = Kind::new(Duration::ZERO, 3);
        let mut written = |seconds: u64| kind.is_written(Duration::from_secs(seconds), 3);
        // One message per second.
        let of_minute = |minute: u64, written: &mut dyn FnMut(u64) -> bool| {
            (60 * minute..60 * minute + 60).filter(|&second| written(second)).count()
        };
        assert_eq!(of_minute(0, &mut written), 3);
        assert_eq!(of_minute(1, &mut written), 1);
        assert_eq!(of_minute(2, &mut written), 1);
        assert_eq!(of_minute(100, &mut written), 3, "after a long silence");
    }

    #[test]
    fn an_output_that_fails_does_not_affect_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let (missing, good) = (dir.path().join("missing/log"), dir.path().join("log"));
        let outputs = vec![LogOutput::File(missing), LogOutput::File(good.clone())];
        let mut outputs = Outputs { outputs, rotation: None };
        assert!(outputs.write(b"line\n").is_err());
        assert_eq!(std::fs::read(good).unwrap(), b"line\n");
    }
}
