//! Formats services and their instances. Users and checked servers choose all texts, so none may reach a terminal unescaped.

use std::collections::BTreeSet;

use discovery::records::{Check, CheckKind, Service, Status};
use discovery::{Instance, Limits, State, duration};

use super::clients::Listing;
use super::json::{Json, Object, list};
use super::node::{or_dash, write_all};
use super::{Show, Style, text};

const HEADINGS: &[&str] = &["NODE", "ID", "ADDRESS", "STATUS", "CHECKS", "TAGS"];

/// One long text would widen all rows. JSON has the whole texts.
const TEXT_CHARS_MAX: usize = 300;
const OUTPUT_LINES_MAX: usize = 10;

/// An instance, with all that it inherits from its node.
pub(crate) struct ShownInstance {
    pub(crate) node: String,
    pub(crate) service: Service,
    checks: Vec<Check>,
}

impl ShownInstance {
    /// All instances of a state, ordered by service, node and id.
    pub(crate) fn all(state: &State) -> Vec<Self> {
        state.directory().instances(None).map(|instance| Self::new(state, instance)).collect()
    }

    fn new(state: &State, instance: Instance<'_>) -> Self {
        let mut checks = Vec::new();
        for record in [instance.node, instance.record] {
            for mut check in record.checks.iter().cloned() {
                // Only a node that serves Consul's clients writes this result, and there may be none.
                if state.is_overdue(&record.key(), &check) {
                    check.expire(&Limits::default());
                }
                checks.push(check);
            }
        }
        let service =
            Service { address: instance.address().to_owned(), ..instance.service.clone() };
        Self { node: instance.record.node.name.clone(), service, checks }
    }

    /// For example `web-8080 on 10.0.0.5`.
    pub(crate) fn title(&self) -> String {
        format!("{} on {}", printable(&self.service.id), printable(&self.node))
    }

    pub(crate) fn has_active_check(&self) -> bool {
        self.checks.iter().any(is_active)
    }

    /// Whether no check would notice the failure of its host. It then stays in DNS.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.checks
            .iter()
            .all(|check| matches!(check.kind, CheckKind::Manual | CheckKind::Maintenance))
    }

    /// Whether an active check has never run.
    pub(crate) fn lacks_result(&self) -> bool {
        self.checks.iter().any(lacks_result)
    }

    /// A paragraph for each check that does not pass.
    pub(crate) fn failures(&self) -> String {
        let mut out = String::new();
        for check in self.checks.iter().filter(|check| check.status != Status::Passing) {
            let id = printable(&check.id);
            out += &format!("\n{}: check {id} is {}\n", self.title(), check.status.name());
            let mut lines = reason(check).lines();
            for line in lines.by_ref().take(OUTPUT_LINES_MAX) {
                out += &format!("  {}\n", printable(line));
            }
            if lines.next().is_some() {
                out += "  …\n";
            }
        }
        out
    }

    fn status(&self) -> Status {
        self.checks.iter().map(|check| check.status).max().unwrap_or(Status::Passing)
    }

    fn row(&self) -> Vec<String> {
        let Service { id, address, port, tags, .. } = &self.service;
        let kinds: Vec<_> = self.checks.iter().map(kind).collect();
        let cells: [&str; 6] = [
            &self.node,
            id,
            &host_and_port(address, *port),
            self.status().name(),
            &kinds.join(","),
            &tags.join(","),
        ];
        cells.map(|cell| or_dash(printable(cell))).into()
    }

    fn object(&self) -> Object {
        let service = &self.service;
        Object::default()
            .with("service", service.name.as_str())
            .with("node", self.node.as_str())
            .with("id", service.id.as_str())
            .with("address", service.address.as_str())
            .with("port", u32::from(service.port))
            .with("status", self.status().name())
            .with("tags", list(service.tags.clone()))
            .with("meta", Json::Labels(service.meta.clone()))
            .with("checks", list(self.checks.iter().map(check_object)))
    }
}

/// One short line without control characters.
pub(crate) fn printable(bytes: impl AsRef<[u8]>) -> String {
    let shown = ::text::printable(bytes);
    match shown.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &shown[..end]),
        None => shown,
    }
}

/// An instance without a port has the port 0.
pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    match port {
        0 => host.to_owned(),
        _ if host.contains(':') => format!("[{host}]:{port}"),
        _ => format!("{host}:{port}"),
    }
}

fn is_active(check: &Check) -> bool {
    matches!(check.kind, CheckKind::Active(_))
}

/// A request that fails always has an output.
fn lacks_result(check: &Check) -> bool {
    is_active(check) && check.status == Status::Critical && check.output.is_empty()
}

fn kind(check: &Check) -> &'static str {
    if check.kind == CheckKind::Manual { "manual" } else { check.kind.name() }
}

fn check_object(check: &Check) -> Object {
    let object = Object::default()
        .with("id", check.id.as_str())
        .with("kind", kind(check))
        .with("status", check.status.name())
        .with("output", check.output.as_str())
        .with_nonzero("notes", check.notes.as_str());
    match &check.kind {
        CheckKind::Manual | CheckKind::Maintenance => object,
        CheckKind::Ttl(ttl) => object.with("ttl", duration::format(*ttl)),
        CheckKind::Active(probe) => object
            .with("target", probe.target.as_str())
            .with("interval", duration::format(probe.interval)),
    }
}

/// Why a check does not pass.
fn reason(check: &Check) -> &str {
    match check.kind {
        _ if !check.output.is_empty() => &check.output,
        _ if lacks_result(check) => "It has no result yet.",
        CheckKind::Ttl(_) => {
            "It passes when the instance reports that, as with `register --status passing`."
        }
        _ => &check.notes,
    }
}

/// One row for each service. The instances must be ordered by service.
pub(crate) fn services(instances: &[ShownInstance]) -> Listing {
    let mut listing = Listing::new(
        "services",
        &["SERVICE", "PASSING", "WARNING", "CRITICAL", "UNCHECKED", "TAGS"],
    );
    for group in instances.chunk_by(|a, b| a.service.name.eq_ignore_ascii_case(&b.service.name)) {
        let name = group[0].service.name.as_str();
        let mut cells = vec![printable(name)];
        let mut object = Object::default().with("name", name);
        for status in Status::ALL {
            let count = group.iter().filter(|one| one.status() == status).count();
            cells.push(count.to_string());
            object = object.with(status.name(), count as u64);
        }
        let unchecked = group.iter().filter(|one| one.is_unchecked()).count();
        cells.push(unchecked.to_string());
        object = object.with("unchecked", unchecked as u64);
        let tags: BTreeSet<_> = group.iter().flat_map(|one| &one.service.tags).collect();
        let tags: Vec<_> = tags.into_iter().map(String::as_str).collect();
        cells.push(printable(tags.join(",")));
        listing.push(&[&cells], object.with("tags", list(tags)));
    }
    listing
}

/// Instances, one in each row. The simple format adds the checks that do not pass.
pub(crate) struct InstanceList<'a>(pub(crate) &'a [ShownInstance]);

impl Show for InstanceList<'_> {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &text::columns(HEADINGS, self.0.iter().map(ShownInstance::row).collect());
        for instance in self.0 {
            *out += &instance.failures();
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.0.iter().map(ShownInstance::object), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("instances", list(self.0.iter().map(ShownInstance::object))).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((HEADINGS, self.0.iter().map(ShownInstance::row).collect()))
    }
}
