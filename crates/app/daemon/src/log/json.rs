//! The JSON format of the log. Its fields have the names that etcd uses: `level`, `ts`, `caller` and `msg`.

use std::fmt::{self, Debug};

use serde::ser::{SerializeMap, Serializer as _};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Writes each message as a JSON object in one line.
pub(super) struct Json;

impl<S, N> FormatEvent<S, N> for Json
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let line = line(event).map_err(|_| fmt::Error)?;
        writeln!(out, "{line}")
    }
}

pub(super) fn line(event: &Event<'_>) -> serde_json::Result<String> {
    let mut line = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut line);
    let mut object = serializer.serialize_map(None)?;
    object.serialize_entry("level", level(*event.metadata().level()))?;
    object.serialize_entry("ts", &now())?;
    object.serialize_entry("caller", &caller(event))?;
    object.serialize_entry("msg", &message(event))?;
    let mut fields = Fields { object, result: Ok(()) };
    event.record(&mut fields);
    fields.result?;
    fields.object.end()?;
    Ok(String::from_utf8_lossy(&line).into_owned())
}

fn level(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// The current time in UTC, with microseconds.
pub(super) fn now() -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _strings_never_fail = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

/// The place in the sources, relative to the directory that contains the crate.
fn caller(event: &Event<'_>) -> String {
    let (file, line) = (event.metadata().file().unwrap_or("?"), event.metadata().line());
    let krate = file.rfind("/src/").and_then(|src| file[..src].rfind('/'));
    let file = krate.map_or(file, |slash| &file[slash + 1..]);
    format!("{file}:{}", line.unwrap_or(0))
}

/// The text of a message without its other fields.
pub(super) fn message(event: &Event<'_>) -> String {
    struct Text(String);
    impl Visit for Text {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            if field.name() == MESSAGE {
                self.0 = format!("{value:?}");
            }
        }
    }
    let mut text = Text(String::new());
    event.record(&mut text);
    text.0
}

/// The name that `tracing` gives the text of a message.
const MESSAGE: &str = "message";

/// Adds all fields except the text.
struct Fields<M: SerializeMap> {
    object: M,
    result: Result<(), M::Error>,
}

impl<M: SerializeMap> Fields<M> {
    fn add(&mut self, field: &Field, value: &(impl serde::Serialize + ?Sized)) {
        if self.result.is_ok() && field.name() != MESSAGE {
            self.result = self.object.serialize_entry(field.name(), value);
        }
    }
}

impl<M: SerializeMap> Visit for Fields<M> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, &value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, &value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, &value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, &value);
    }
}
