//! Formats the settings of a cluster.

use std::fmt::Write as _;
use std::time::Duration;

use proto::quorate::v1::{KeyspaceDefaultsResponse, PlacementSettings};

use super::json::{Json, Object};
use super::{Show, Style, text};

/// The output of `quorate cluster show`.
pub(crate) struct ClusterSettings {
    pub(crate) placement: PlacementSettings,
    pub(crate) defaults: KeyspaceDefaultsResponse,
    /// The least free disk space of a node that has answered.
    pub(crate) free_bytes_min: Option<u64>,
}

pub(crate) fn placement_object(settings: &PlacementSettings) -> Object {
    Object::default()
        .with("placement", placement_state(settings))
        .with("dead_after_ms", settings.dead_after_ms())
        .with("endangered_after_ms", settings.endangered_after_ms())
        .with("stalled_after_ms", settings.stalled_after_ms())
        .with("expected_nodes", settings.expected_nodes())
}

fn placement_state(settings: &PlacementSettings) -> &'static str {
    if settings.is_paused() { "paused" } else { "running" }
}

impl ClusterSettings {
    fn object(&self) -> Object {
        placement_object(&self.placement)
            .with("default_quota_bytes", self.defaults.quota_bytes)
            .with("is_default_quota_derived", self.defaults.is_quota_derived)
            .with("default_auto_compaction", self.defaults.auto_compaction.as_str())
            .with("is_default_auto_compaction_of_node", self.defaults.is_auto_compaction_of_node)
    }

    fn default_auto_compaction(&self) -> String {
        let kept = &self.defaults.auto_compaction;
        if self.defaults.is_auto_compaction_of_node {
            format!("default: {kept}, the option of this node")
        } else {
            kept.clone()
        }
    }

    fn default_quota(&self) -> String {
        match self.defaults.quota_bytes {
            bytes if self.defaults.is_quota_derived => {
                format!("auto: {}, half of the smallest disk", text::size(bytes))
            }
            0 => "none".to_owned(),
            bytes => text::exact_size(bytes),
        }
    }
}

impl Show for ClusterSettings {
    /// Each line has the name of an option of `quorate cluster update`, and its value.
    fn simple(&self, _: Style, out: &mut String) {
        let time = |ms| text::exact_duration(Duration::from_millis(ms));
        let placement = &self.placement;
        let lines = [
            ("default-quota", self.default_quota()),
            ("default-auto-compaction", self.default_auto_compaction()),
            ("placement", placement_state(placement).to_owned()),
            ("dead-after", time(placement.dead_after_ms())),
            ("endangered-after", time(placement.endangered_after_ms())),
            ("stalled-after", time(placement.stalled_after_ms())),
            ("expected-nodes", placement.expected_nodes().to_string()),
        ];
        let width = lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, value) in lines {
            let _infallible = writeln!(out, "{name:width$}  {value}");
        }
        // The derived quota does not shrink while a disk fills, so that it does not change from one keyspace to the next.
        if let Some(free) = self.free_bytes_min.filter(|&free| free < self.defaults.quota_bytes) {
            let _infallible = writeln!(
                out,
                "\nWarning: a node has only {} free, so a new keyspace can fill it within its quota. Set a lower one with \
                 `quorate cluster update --default-quota SIZE`",
                text::size(free)
            );
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        self.object().write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        self.object().into()
    }
}
