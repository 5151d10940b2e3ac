//! Formats log levels, profiles, and the logs and charts of a bundle.

use std::path::Path;

use proto::quorate::v1 as pb;

use super::clients::Listing;
use super::json::{Json, Object, list};
use super::status::date;
use super::{Show, Style};

pub(crate) fn log_levels(nodes: &[pb::NodeLogLevel]) -> Listing {
    let mut listing = Listing::new("nodes", &["NODE", "LEVEL", "ERROR"]);
    for pb::NodeLogLevel { id, name, level, error } in nodes {
        let object = Object::default()
            .with("name", name.as_str())
            .with("id", format!("{id:x}"))
            .with_nonzero("level", level.as_str())
            .with_nonzero("error", error.as_str());
        listing.push(&[&[name.clone(), level.clone(), error.clone()]], object);
    }
    listing
}

/// A CPU profile that was written to a file.
pub(crate) struct SavedProfile<'a> {
    pub(crate) file: &'a Path,
    pub(crate) node: &'a pb::Node,
    pub(crate) samples: u64,
}

impl SavedProfile<'_> {
    fn object(&self) -> Object {
        Object::default()
            .with("file", self.file.display().to_string())
            .with("node", self.node.name.as_str())
            .with("samples", self.samples)
    }
}

impl Show for SavedProfile<'_> {
    fn simple(&self, _: Style, out: &mut String) {
        let Self { file, node, samples } = self;
        let file = file.display();
        *out += &format!("Profile of {} with {samples} samples saved at {file}\n", node.name);
    }

    fn fields(&self, _: Style, out: &mut String) {
        self.object().write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        self.object().into()
    }
}

/// The lines of a log, which are JSON already.
pub(crate) fn log(lines: &[String]) -> Json {
    list(lines.iter().map(|line| serde_json::from_str(line).map_or(Json::Null, Json::Any)))
}

pub(crate) fn chart(chart: &pb::NodeChart) -> Json {
    let number = |number: f64| Json::Any(number.into());
    list(chart.points.iter().map(|point| {
        Object::default()
            .with("time", date(point.time_s))
            .with("calls_per_s", number(point.calls_per_s))
            .with("failures_per_s", number(point.failures_per_s))
            .with("p50_us", number(point.p50_us))
            .with("p99_us", number(point.p99_us))
            .with("disk_used_bytes", point.disk_used_bytes)
    }))
}
