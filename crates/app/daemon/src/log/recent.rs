//! Keeps the last lines of the log in memory for a bug report, wherever the outputs go.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The maximum size of all lines together.
const BYTES_MAX: usize = 256 << 10;
/// A longer line is not kept, because it would displace many others.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The last lines, as JSON. Those of the level `debug` are left out: they would displace all others, and libraries write them, too.
#[derive(Clone, Debug, Default)]
pub(super) struct Recent(Arc<Mutex<Lines>>);

#[derive(Debug, Default)]
struct Lines {
    all: VecDeque<String>,
    bytes: usize,
}

impl Recent {
    /// The oldest first.
    pub(super) fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).all.iter().cloned().collect()
    }

    fn add(&self, line: String) {
        if line.len() > LINE_BYTES_MAX {
            return;
        }
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.bytes += line.len();
        lines.all.push_back(line);
        while lines.bytes > BYTES_MAX
            && let Some(oldest) = lines.all.pop_front()
        {
            lines.bytes -= oldest.len();
        }
    }
}

impl<S: Subscriber> Layer<S> for Recent {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() <= Level::INFO
            && let Ok(line) = super::json::line(event)
        {
            self.add(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_lines_are_kept() {
        let recent = Recent::default();
        for number in 0..1000 {
            recent.add(format!("{number:1024}"));
        }
        recent.add("x".repeat(LINE_BYTES_MAX + 1));
        let lines = recent.lines();
        assert_eq!(lines.concat().len(), BYTES_MAX);
        assert_eq!(lines.last().map(|line| line.trim()), Some("999"));
    }
}
