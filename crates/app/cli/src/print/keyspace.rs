//! Formats keyspaces.

use proto::quorate::v1::{
    BackupCoverage, BackupStatus, Keyspace, Node, PrefixRules, Rules, Span, Timeline,
};
use proto::quorate::v1::{KeyspaceState, SplitMode};

use super::json::{self, Json, Object, list};
use super::node::{name_of, running_move};
use super::{Show, Style, shards, text};

const HEADINGS: &[&str] =
    &["NAME", "STATE", "KEYS", "REVISION", "SIZE", "QUOTA", "LEADER", "VOTERS"];

/// Several keyspaces, one in each row. A leader that is not among the `nodes` is shown by its id.
pub(crate) struct KeyspaceList {
    pub(crate) keyspaces: Vec<Keyspace>,
    pub(crate) nodes: Vec<Node>,
}

/// One keyspace, with the nodes that its replicas refer to.
pub(crate) struct KeyspaceDetails {
    pub(crate) keyspace: Keyspace,
    pub(crate) nodes: Vec<Node>,
}

fn state_name(state: KeyspaceState) -> String {
    state.as_str_name().to_lowercase()
}

fn shown_state(keyspace: &Keyspace) -> String {
    match keyspace.state() {
        KeyspaceState::Ready if !keyspace.follows.is_empty() => "following".to_owned(),
        state => state_name(state).replace('_', " "),
    }
}

/// Whether the clients of all keys can read, and write.
fn serves(state: KeyspaceState) -> (bool, bool) {
    use KeyspaceState::{Corrupt, NoCommitTime, NoSpace, OverQuota, RateLimited, Ready};
    let writes = matches!(state, Ready | RateLimited);
    (writes || matches!(state, Corrupt | NoCommitTime | NoSpace | OverQuota), writes)
}

/// What fails because of the state of a keyspace. Empty if nothing does.
pub(crate) fn effect(keyspace: &Keyspace) -> String {
    let what = match keyspace.state() {
        KeyspaceState::Ready => return String::new(),
        KeyspaceState::Incomplete if !keyspace.follows.is_empty() => {
            "it has no copy of its source until a snapshot is loaded"
        }
        KeyspaceState::Incomplete => "all calls fail until its copy or restore has ended",
        KeyspaceState::Lost => "reads and writes fail, because no replica is left",
        KeyspaceState::Quarantined => "reads and writes fail, because its replicas are quarantined",
        KeyspaceState::NoQuorum => "reads and writes fail, because too few replicas run",
        KeyspaceState::Corrupt => "writes fail, because of the alarm CORRUPT",
        KeyspaceState::NoCommitTime => "writes fail, because commit-wait finds no time for them",
        KeyspaceState::NoSpace => {
            "puts fail, because the disks of its nodes have no free space for it"
        }
        KeyspaceState::RateLimited => "some calls fail, because it exceeds its rate limit",
        KeyspaceState::OverQuota => "puts fail, because it has reached its quota",
    };
    let ranges: Vec<_> = keyspace.failing_ranges.iter().map(u64::to_string).collect();
    match &ranges[..] {
        [] => what.to_owned(),
        [one] => format!("in range {one}, {what}"),
        many => format!("in the ranges {}, {what}", many.join(", ")),
    }
}

/// The cells for [`HEADINGS`].
fn row(keyspace: &Keyspace, nodes: &[Node]) -> Vec<String> {
    let unless_zero = |number: u64, text: String| if number == 0 { "-".to_owned() } else { text };
    // Without a replica that responds, zeros would look like a loss of data.
    let reported = |text: String| if keyspace.revision == 0 { "-".to_owned() } else { text };
    let quota_bytes = keyspace.settings().quota_bytes();
    vec![
        keyspace.name.clone(),
        shown_state(keyspace),
        reported(keyspace.keys.to_string()),
        reported(keyspace.revision.to_string()),
        reported(text::size(keyspace.size_bytes)),
        unless_zero(quota_bytes, text::exact_size(quota_bytes)),
        unless_zero(keyspace.leader, name_of(nodes, keyspace.leader)),
        reported(keyspace.voters.len().to_string()),
    ]
}

fn cause_name(timeline: &Timeline) -> String {
    timeline.cause().as_str_name().trim_start_matches("BY_").to_lowercase()
}

fn timeline_text(timeline: &Timeline) -> String {
    let &Timeline { id, parent_revision, first_revision, time_ms, is_bump_random, .. } = timeline;
    if time_ms == 0 {
        return format!("{id:016x}");
    }
    format!(
        "{id:016x}: {} at {}, from revision {parent_revision} to {first_revision}{}",
        cause_name(timeline),
        crate::commands::time::format_time(time_ms),
        if is_bump_random { " (random)" } else { "" }
    )
}

fn timeline_object(timeline: &Timeline) -> Object {
    Object::default()
        .with("id", format!("{:016x}", timeline.id).as_str())
        .with("cause", cause_name(timeline).as_str())
        .with("time_ms", timeline.time_ms)
        .with("parent_revision", timeline.parent_revision)
        .with("first_revision", timeline.first_revision)
        .with("is_bump_random", timeline.is_bump_random)
}

fn texts(texts: &[String]) -> Json {
    list(texts.iter().map(String::as_str))
}

fn rules_object(rules: Option<Rules>) -> Object {
    let rules = rules.unwrap_or_default();
    Object::default()
        .with("replicas", u64::from(rules.replicas))
        .with("constraints", texts(&rules.constraints))
        .with("leader_preferences", texts(&rules.leader_preferences))
        .with("survive", rules.survive.as_str())
}

/// The rules of a prefix, with the options that set them.
fn rule(PrefixRules { prefix, rules }: &PrefixRules) -> String {
    let rules = rules.clone().unwrap_or_default();
    let options = [
        ("replicas", if rules.replicas == 0 { String::new() } else { rules.replicas.to_string() }),
        ("constraint", rules.constraints.join(",")),
        ("prefer-leader", rules.leader_preferences.join(",")),
        ("survive", rules.survive),
    ];
    let given = options.into_iter().filter(|(_, value)| !value.is_empty());
    given.fold(text::quoted(prefix), |all, (name, value)| format!("{all} --{name} {value}"))
}

pub(crate) fn object(keyspace: &Keyspace) -> Object {
    let span = |span: &Span| Object::default().with("start", &span.start).with("end", &span.end);
    let of_prefix = |one: &PrefixRules| rules_object(one.rules.clone()).with("prefix", &one.prefix);
    Object::default()
        .with("name", keyspace.name.as_str())
        .with("id", keyspace.id)
        .with("is_ready", keyspace.is_ready)
        .with("state", state_name(keyspace.state()).as_str())
        .with("serves_reads", serves(keyspace.state()).0)
        .with("serves_writes", serves(keyspace.state()).1)
        .with("failing_ranges", list(keyspace.failing_ranges.iter().copied()))
        .with("keys", keyspace.keys)
        .with("revision", keyspace.revision)
        .with("size_bytes", keyspace.size_bytes)
        .with("quota_bytes", keyspace.settings().quota_bytes())
        .with("rate_limit", u64::from(keyspace.settings().rate_limit()))
        .with("port", u64::from(keyspace.settings().port()))
        .with("commit_wait", keyspace.settings().commit_wait())
        .with("auto_compaction", keyspace.settings().auto_compaction())
        .with_nonzero("effective_auto_compaction", keyspace.effective_auto_compaction.as_str())
        .with("publish_dns", keyspace.settings().publish_dns())
        .with("check_networks", keyspace.settings().check_networks())
        .with("shared_consul_node", keyspace.settings().shared_consul_node())
        .with(
            "accept_unscoped_certificates",
            keyspace.name == catalog::DEFAULT_KEYSPACE
                || keyspace.settings().accept_unscoped_certificates(),
        )
        .with("advertise_client_urls", keyspace.settings().advertise_client_urls())
        .with("leader", json::id(keyspace.leader))
        .with("voters", json::ids(&keyspace.voters))
        .with("learners", json::ids(&keyspace.learners))
        .with("calls_per_s", keyspace.calls_per_s)
        .with("lag_entries", keyspace.lag_entries)
        .with("rules", rules_object(keyspace.rules.clone()))
        .with("prefix_rules", list(keyspace.prefix_rules.iter().map(of_prefix)))
        .with("range", keyspace.range)
        .with("data_ranges", u64::from(keyspace.data_ranges))
        .with("split", split_mode(keyspace))
        .with("range_bytes", keyspace.settings().range_bytes())
        .with_nonzero("span", keyspace.span.as_ref().map(span))
        .with_nonzero(
            "backup",
            keyspace.backup.as_ref().filter(|backup| !backup.url.is_empty()).map(backup_object),
        )
        .with_nonzero("follows", keyspace.follows.as_str())
        .with_nonzero("is_outdated", keyspace.outdated.is_some())
        .with("is_manual", keyspace.is_manual)
        .with("joining", json::ids(&keyspace.joining))
        .with("leaving", json::ids(&keyspace.leaving))
        .with("move_reason", keyspace.move_reason.as_str())
        .with("problems", texts(&keyspace.problems))
}

pub(super) fn backup_object(backup: &BackupStatus) -> Object {
    let object = Object::default()
        .with("url", backup.url.as_str())
        .with("revision", backup.revision)
        .with("checked_ms", backup.checked_ms)
        .with("error", backup.error.as_str());
    match backup.age_ms {
        Some(age_ms) => object.with("age_ms", age_ms),
        None => object,
    }
}

/// Empty if the keyspace should have no backup.
fn backup_text(backup: &BackupStatus) -> String {
    let BackupStatus { url, age_ms, revision, error, .. } = backup;
    let progress = match (backup.coverage(), age_ms) {
        (BackupCoverage::BackupOff, _) => return String::new(),
        (BackupCoverage::BackupConstrained, _) => {
            return "none, because of its constraints".to_owned();
        }
        (_, None) => "unknown without a leader".to_owned(),
        _ if *revision == 0 => "waiting for its base".to_owned(),
        (_, Some(age_ms)) => {
            format!("{}, up to revision {revision}", super::status::backup_age(*age_ms))
        }
    };
    let separator = if error.is_empty() { "" } else { ": " };
    format!("{progress}, at {url}{separator}{error}")
}

impl KeyspaceList {
    fn rows(&self) -> Vec<Vec<String>> {
        self.keyspaces.iter().map(|keyspace| row(keyspace, &self.nodes)).collect()
    }
}

impl Show for KeyspaceList {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &text::columns(HEADINGS, self.rows());
    }

    fn fields(&self, _: Style, out: &mut String) {
        for keyspace in &self.keyspaces {
            object(keyspace).write_fields(out);
            out.push('\n');
        }
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("keyspaces", list(self.keyspaces.iter().map(object))).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((HEADINGS, self.rows()))
    }
}

impl Show for KeyspaceDetails {
    fn simple(&self, _: Style, out: &mut String) {
        let Self { keyspace, nodes } = self;
        let general =
            HEADINGS.iter().zip(row(keyspace, nodes)).take_while(|(name, _)| **name != "LEADER");
        for (heading, cell) in general {
            out.push_str(&format!("{:10}{cell}\n", heading.to_lowercase()));
        }
        let rules = keyspace.rules.clone().unwrap_or_default();
        let unless_zero =
            |number: u32, unit| if number == 0 { String::new() } else { format!("{number}{unit}") };
        let settings = [
            ("clients", effect(keyspace)),
            ("limit", unless_zero(keyspace.settings().rate_limit(), " calls/s at each replica")),
            ("port", unless_zero(keyspace.settings().port(), "")),
            ("urls", keyspace.settings().advertise_client_urls().to_owned()),
            (
                "accepts",
                if keyspace.settings().accept_unscoped_certificates() {
                    "certificates that name no keyspace"
                } else {
                    ""
                }
                .to_owned(),
            ),
            (
                "times",
                if keyspace.settings().commit_wait() { "commit-wait" } else { "" }.to_owned(),
            ),
            ("history", history(keyspace)),
            ("dns", if keyspace.settings().publish_dns() { "published" } else { "" }.to_owned()),
            (
                "callers",
                if keyspace.settings().shared_consul_node() { "one node of Consul" } else { "" }
                    .to_owned(),
            ),
            ("checks", keyspace.settings().check_networks().to_owned()),
            ("ranges", unless_zero(keyspace.data_ranges, ", and a sequencer on the nodes below")),
            ("split", splitting(keyspace)),
            ("queued", queued(keyspace)),
            ("replicas", unless_zero(rules.replicas, "")),
            ("only in", rules.constraints.join(",")),
            ("leader in", rules.leader_preferences.join(", or else ")),
            ("survives", rules.survive),
            ("backup", keyspace.backup.as_ref().map(backup_text).unwrap_or_default()),
            ("follows", keyspace.follows.clone()),
            ("core thread", shards::homes_text(keyspace, nodes)),
            ("move", running_move(keyspace, nodes)),
        ];
        let places = keyspace.prefix_rules.iter().map(|one| ("rule", rule(one)));
        let headings = std::iter::once("timeline").chain(std::iter::repeat("ancestor"));
        let timelines = headings.zip(keyspace.timelines.iter().map(timeline_text));
        let problems = keyspace.problems.iter().map(|problem| ("problem", problem.clone()));
        for (heading, text) in settings
            .into_iter()
            .chain(places)
            .chain(timelines)
            .chain(problems)
            .filter(|(_, text)| !text.is_empty())
        {
            out.push_str(&format!("{heading:9} {text}\n"));
        }
        let voter = |&id| (id, if id == keyspace.leader { "leader" } else { "voter" });
        let learners = keyspace.learners.iter().map(|&id| (id, "learner"));
        for (id, role) in keyspace.voters.iter().map(voter).chain(learners) {
            let locality =
                nodes.iter().find(|node| node.id == id).map(|node| node.locality.join(","));
            let line =
                format!("{role:10}{id:x} {} {}", name_of(nodes, id), locality.unwrap_or_default());
            out.push_str(&format!("{}\n", line.trim_end()));
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        object(&self.keyspace).write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        object(&self.keyspace)
            .with("timelines", list(self.keyspace.timelines.iter().map(timeline_object)))
            .with("core_threads", shards::homes_json(&self.keyspace, &self.nodes))
            .into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((HEADINGS, vec![row(&self.keyspace, &self.nodes)]))
    }
}

/// The automatic compaction of a keyspace. Empty if neither the keyspace nor anything else has chosen one.
fn history(keyspace: &Keyspace) -> String {
    match (keyspace.settings().auto_compaction(), keyspace.effective_auto_compaction.as_str()) {
        ("" | "default", "" | "off") => String::new(),
        ("default", kept) => format!("keeps {kept}, by default"),
        ("off", _) => "keeps all".to_owned(),
        (kept, _) => format!("keeps {kept}"),
    }
}

fn split_mode(keyspace: &Keyspace) -> &'static str {
    match keyspace.settings().split() {
        SplitMode::OnDemand => "on-demand",
        SplitMode::Never => "never",
        SplitMode::Always => "always",
    }
}

/// Empty for the default settings.
fn splitting(keyspace: &Keyspace) -> String {
    match (keyspace.settings().split(), keyspace.settings().range_bytes()) {
        (SplitMode::OnDemand, 0 | catalog::DEFAULT_RANGE_BYTES) => String::new(),
        (SplitMode::Never, _) => split_mode(keyspace).to_owned(),
        _ if keyspace.rules.as_ref().is_some_and(|rules| rules.replicated_on_all_members) => {
            "not by itself, while it has a replica on each member".to_owned()
        }
        (_, bytes) => format!("{}, at {}", split_mode(keyspace), text::exact_size(bytes)),
    }
}

fn queued(keyspace: &Keyspace) -> String {
    let change = |key: &bytes::Bytes| {
        let kind = if keyspace.split_at.contains(key) { "merge" } else { "split" };
        format!("{kind} at {}", mvcc::shown_key(key))
    };
    let all = keyspace.queued_boundaries.iter().map(change).collect::<Vec<_>>().join(", ");
    if keyspace.queue_waits_for.is_empty() {
        all
    } else {
        format!("{all}; waiting for {}", keyspace.queue_waits_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_heading_is_separated_from_its_text() {
        let node = Node {
            id: 1,
            name: "a".to_owned(),
            core_threads: vec![proto::quorate::v1::CoreThreadLoad::default()],
            ..Node::default()
        };
        let keyspace = Keyspace { voters: vec![1], leader: 1, ..Keyspace::default() };
        let mut out = String::new();
        KeyspaceDetails { keyspace, nodes: vec![node] }.simple(Style::default(), &mut out);
        assert!(out.contains("\ncore thread 0 on a\nleader    1 a\n"), "{out}");
    }
}
