//! Formats problems, events and the settings of placement.

use std::time::{Duration, UNIX_EPOCH};

use proto::quorate::v1::{Event, Keyspace, Margin, NodeListResponse, Observer, Outdated, Problem};

use super::json::{Json, Object, list};
use super::node::{name_of, node_object, write_all};
use super::{Format, Show, Style, clocks, shards, text};

/// The output of `quorate status`. Its text has only what concerns this cluster.
pub(crate) struct Status(pub(crate) NodeListResponse);

/// The output of `quorate status --all`.
pub(crate) struct FullStatus(pub(crate) Status);

/// The status shows the load of the core threads if one of them is this busy.
const BUSY_PERCENT: u32 = 50;

/// Events, one on each line.
pub(crate) struct EventList(pub(crate) Vec<Event>);

/// For example `2026-05-01T12:00:00Z`.
pub(super) fn date(time_s: u64) -> String {
    net::tls::date(UNIX_EPOCH + Duration::from_secs(time_s.min(1 << 40)))
}

pub(super) fn seconds(seconds: u64) -> String {
    text::duration(Duration::from_secs(seconds))
}

pub(crate) fn problem_object(problem: &Problem) -> Object {
    Object::default()
        .with("kind", problem.kind.as_str())
        .with("subject", problem.subject.as_str())
        .with("keyspaces", list(problem.keyspaces.iter().map(String::as_str)))
        .with("is_critical", problem.is_critical)
        .with("text", problem.text.as_str())
        .with("remedy", problem.remedy.as_str())
        .with("since", date(problem.since_s).as_str())
}

/// A sentence if the copy of the catalog on this node may be outdated.
pub(crate) fn outdated(observer: &Observer) -> Option<String> {
    Some(outdated_sentence(&observer.name, observer.catalog_age_s?))
}

fn outdated_sentence(name: &str, age_s: u64) -> String {
    let age = seconds(age_s);
    format!(
        "{name} has had no leader of the catalog for {age}, so its list of nodes and keyspaces is that old."
    )
}

/// Says on stderr if a node without a quorum has described some of these keyspaces or ranges. JSON has a field instead.
pub(crate) fn warn_if_outdated(keyspaces: &[Keyspace], style: Style) {
    if style.format == Format::Json {
        return;
    }
    if let Some(Outdated { node, age_s }) = keyspaces.iter().find_map(|one| one.outdated.as_ref()) {
        let sentence = outdated_sentence(node, *age_s);
        eprintln!("Warning: {sentence} The numbers come from the nodes that it reaches.");
    }
}

fn margin_object(margin: &Margin) -> Object {
    Object::default()
        .with("nodes", margin.nodes)
        .with("tiers", list(margin.tiers.iter().map(String::as_str)))
        .with("text", margin.text.as_str())
}

/// The problems with their start and their remedy, and what may be missing in the list.
pub(super) fn write_problems(cluster: &NodeListResponse, out: &mut String) {
    let observer = cluster.observer.clone().unwrap_or_default();
    for Problem { text, remedy, since_s, is_critical, .. } in &cluster.problems {
        let (level, since) = (if *is_critical { "CRITICAL" } else { "warning " }, date(*since_s));
        let lasts = seconds(observer.time_s.saturating_sub(*since_s));
        out.push_str(&format!(
            "{level}  {text}\n          since {since} ({lasts})\n          to do: {remedy}\n\n"
        ));
    }
    let silent = cluster.nodes.iter().filter(|node| node.version.is_empty());
    let silent: Vec<_> = silent.map(|node| name_of(&cluster.nodes, node.id)).collect();
    if !silent.is_empty() {
        out.push_str(&format!(
            "No report from {}: the disks, links and quotas there are unknown.\n",
            silent.join(", ")
        ));
    }
    if let Some(sentence) = outdated(&observer) {
        out.push_str(&format!("{sentence}\n"));
    }
}

/// The age of a backup.
pub(super) fn backup_age(age_ms: u64) -> String {
    if age_ms == 0 {
        "current".to_owned()
    } else {
        format!("{} behind", seconds(age_ms.div_ceil(1000)))
    }
}

fn backups(cluster: &NodeListResponse) -> String {
    let NodeListResponse { keyspaces, backed_up, oldest_backups, observer, .. } = cluster;
    if *backed_up == 0 {
        // Only leaders report backups. An operator who has lost the quorum must not conclude that there are none.
        let has_no_quorum = observer.as_ref().is_some_and(|one| one.catalog_age_s.is_some());
        let sentence = if cluster.problems.iter().any(|one| one.kind == "awaits_restore") {
            "The backups begin when this wait has ended."
        } else if !cluster.has_backup_target {
            "No backup is set up: see `quorate backup enable --help`."
        } else if has_no_quorum {
            "Without a quorum, the backups are unknown: `quorate backup list --from URL` needs no cluster."
        } else {
            "No keyspace reports a backup: see `quorate backup status`."
        };
        return format!("{sentence}\n\n");
    }
    let ages: Vec<_> = oldest_backups
        .iter()
        .map(|one| format!("{} ({})", one.keyspace, backup_age(one.age_ms)))
        .collect();
    let rest =
        if (ages.len() as u64) < *keyspaces { ". `quorate backup status` lists all" } else { "" };
    format!(
        "Backups of {backed_up} of {keyspaces} keyspaces, the oldest first: {}{rest}.\n\n",
        ages.join(", ")
    )
}

impl Status {
    pub(crate) fn object(&self) -> Object {
        let (cluster, observer) = (&self.0, self.0.observer.clone().unwrap_or_default());
        Object::default()
            .with("observer", observer.name.as_str())
            .with("time", date(observer.time_s).as_str())
            .with("catalog_is_current", observer.catalog_age_s.is_none())
            .with("catalog_age_s", observer.catalog_age_s.unwrap_or(0))
            .with("keyspaces", cluster.keyspaces)
            .with("moving", cluster.moving)
            .with("backed_up", cluster.backed_up)
            .with(
                "oldest_backups",
                list(cluster.oldest_backups.iter().map(|one| {
                    Object::default()
                        .with("keyspace", one.keyspace.as_str())
                        .with("age_ms", one.age_ms)
                })),
            )
            .with(
                "margin",
                cluster.margin.as_ref().map_or(Json::Null, |one| margin_object(one).into()),
            )
            .with("problems", list(cluster.problems.iter().map(problem_object)))
            .with("nodes", list(cluster.nodes.iter().map(node_object)))
    }

    /// Whether most nodes are missing, but the one that answers has not declared a problem yet.
    pub(crate) fn precedes_outage(&self) -> bool {
        let up = self.0.nodes.iter().filter(|node| node.health == "up").count();
        self.0.problems.is_empty() && 2 * up < self.0.nodes.len()
    }

    fn write_text(&self, shows_all: bool, out: &mut String) {
        let NodeListResponse { nodes, keyspaces, moving, problems, observer, margin, .. } = &self.0;
        let up = nodes.iter().filter(|node| node.health == "up").count();
        out.push_str(&format!("nodes up: {up} of {}  keyspaces: {keyspaces}", nodes.len()));
        if nodes.len() > 1 {
            let Observer { name, time_s, .. } = observer.clone().unwrap_or_default();
            out.push_str(&format!("  moving: {moving}  (seen by {name} at {})", date(time_s)));
        }
        *out += "\n\n";
        if self.precedes_outage() {
            *out += "Most nodes do not answer. In a few seconds, this command will say what that stops.\n";
        } else if problems.is_empty() {
            let is_outdated = observer.as_ref().is_some_and(|one| one.catalog_age_s.is_some());
            let lacks_report = nodes.iter().any(|node| node.version.is_empty());
            *out +=
                if is_outdated || lacks_report { "No known problems.\n" } else { "No problems.\n" };
        }
        write_problems(&self.0, out);
        if let Some(margin) = margin {
            out.push_str(&format!("{}\n", margin.text));
        }
        *out += &backups(&self.0);
        let has_wrong_clock = problems.iter().any(|one| one.kind == "wrong_clock")
            || nodes.iter().filter_map(|node| node.clock).any(|clock| clock.exceeds_clock_offset);
        if shows_all || self.0.has_commit_wait || has_wrong_clock {
            *out += &clocks::table(nodes);
        }
        let mut threads = nodes.iter().flat_map(|node| &node.core_threads);
        if shows_all || threads.any(|load| load.is_stalled || load.busy_percent >= BUSY_PERCENT) {
            *out += &shards::table(nodes);
        }
        out.truncate(out.trim_end().len());
        out.push('\n');
    }
}

impl Show for FullStatus {
    fn simple(&self, _: Style, out: &mut String) {
        self.0.write_text(true, out);
    }

    fn fields(&self, style: Style, out: &mut String) {
        self.0.fields(style, out);
    }

    fn json(&self, style: Style) -> Json {
        self.0.json(style)
    }
}

impl Show for Status {
    fn simple(&self, _: Style, out: &mut String) {
        self.write_text(false, out);
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.0.problems.iter().map(problem_object), out);
    }

    fn json(&self, _: Style) -> Json {
        self.object().into()
    }
}

pub(crate) fn event_object(event: &Event) -> Object {
    Object::default()
        .with("id", event.id)
        .with("time", date(event.time_s).as_str())
        .with("kind", event.kind.as_str())
        .with("text", event.text.as_str())
        .with("observer", event.observer.as_str())
}

impl Show for EventList {
    fn simple(&self, _: Style, out: &mut String) {
        for Event { time_s, kind, text, observer, .. } in &self.0 {
            let seen =
                if observer.is_empty() { String::new() } else { format!(" (seen by {observer})") };
            out.push_str(&format!("{}  {kind:8}  {text}{seen}\n", date(*time_s)));
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.0.iter().map(event_object), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("events", list(self.0.iter().map(event_object))).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_and_threads_appear_only_if_they_matter() {
        use proto::quorate::v1::{CoreThreadLoad, Node};
        let text = |has_commit_wait, busy_percent, shows_all| {
            let core_threads = vec![CoreThreadLoad { busy_percent, ..CoreThreadLoad::default() }];
            let node =
                Node { version: "1".into(), health: "up".into(), core_threads, ..Node::default() };
            let cluster = NodeListResponse {
                nodes: vec![node],
                keyspaces: 1,
                has_commit_wait,
                ..NodeListResponse::default()
            };
            let mut out = String::new();
            Status(cluster).write_text(shows_all, &mut out);
            out
        };
        assert_eq!(
            text(false, 3, false),
            "nodes up: 1 of 1  keyspaces: 1\n\nNo problems.\nNo backup is set up: see `quorate backup enable --help`.\n"
        );
        let shown = |text: String| (text.contains("clock"), text.contains("THREAD 0"));
        assert_eq!(shown(text(true, 3, false)), (true, false));
        assert_eq!(shown(text(false, BUSY_PERCENT, false)), (false, true));
        assert_eq!(shown(text(false, 3, true)), (true, true));
    }

    #[test]
    fn a_node_without_a_quorum_does_not_deny_the_backups() {
        let cluster = |catalog_age_s| NodeListResponse {
            observer: Some(Observer { catalog_age_s, ..Observer::default() }),
            has_backup_target: true,
            ..NodeListResponse::default()
        };
        assert!(backups(&cluster(None)).starts_with("No keyspace reports a backup"));
        assert!(backups(&cluster(Some(5))).contains("the backups are unknown"));
    }
}
