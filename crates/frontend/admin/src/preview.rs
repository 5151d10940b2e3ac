//! Monitor.Preview: evaluates a change as the leader of the catalog would, describes the result, and discards it.

use std::rc::Rc;
use std::sync::Arc;

use api::monitor::unix_time;
use api::pool::run_blocking;
use api::{Context, Failure};
use bytes::Bytes;
use catalog::{Catalog as _, Dependents, Facts, Placed, RangeMove, SplitMergeRequest, Survey};
use keyspace::{Code, Error, Request, Transaction};
use node::{Access, Handle, RangeId};
use placement::{Node, Reason};
use proto::quorate::v1::{self as pb, preview_request::Change};

use crate::census::{Census, RangeFigures};
use crate::keyspaces::{self, administer, find};
use crate::state::Admin;
use crate::{nodes, overview};

pub(crate) async fn preview(
    admin: Arc<Admin>,
    context: Rc<Context>,
    request: pb::PreviewRequest,
) -> Result<pb::PreviewResponse, Failure> {
    let (handle, _) = administer(&context, None).await?;
    let invalid = |text| Failure::new(Code::InvalidArgument, text);
    let change = request.change.ok_or(invalid("quorate: the request has no change"))?;
    let request: Request = match &change {
        Change::Create(create) if !create.copy_of.is_empty() => {
            return Err(invalid("quorate: a copy has no preview"));
        }
        Change::Create(create) => {
            if matches!(keyspaces::access(&context, create).await?, Access::Protected) {
                return Err(invalid(
                    "quorate: the cluster has users, so enter a password, or allow an empty one",
                ));
            }
            let mut change = keyspaces::settings(create)?;
            keyspaces::complete_boundaries(&mut change)?;
            change.into()
        }
        Change::Update(update) => keyspaces::new_settings(update)?.into(),
        Change::Drain(drain) => nodes::drain_change(*drain).into(),
        &Change::Move(pb::RangeMoveRequest { range, from, to }) => {
            RangeMove { range, from, to }.into()
        }
        Change::Split(pb::BoundaryRequest { name, key }) => {
            let keyspace = find(&handle, name)?.keyspace.id().0;
            SplitMergeRequest { keyspace, key: key.clone(), ..Default::default() }.into()
        }
    };
    let census = overview::census(admin, &context.api, &handle).await?;
    let has_password = matches!(&change, Change::Create(new) if !new.root_password.is_empty());
    let mut preview = run_blocking(move || evaluate(&handle, &census, &request, &change)).await??;
    if has_password && !context.keyspace.is_auth_enabled()? {
        let text =
            "The cluster has no users, so any client can administer it, and copy these keys.";
        preview.warnings.push(text.to_owned());
    }
    Ok(preview)
}

fn evaluate(
    handle: &Handle,
    census: &Census,
    request: &Request,
    change: &Change,
) -> Result<pb::PreviewResponse, Error> {
    let view = handle.view();
    let nodes = handle.nodes();
    let dependents = Dependents::of(&census.ranges);
    let facts = Facts {
        unix_time_s: unix_time().as_secs(),
        conditions: nodes.iter().map(|node| (node.id, (node.health, node.disk))).collect(),
        lagging: nodes.iter().filter(|node| node.is_lagging).map(|node| node.id).collect(),
        unheard: nodes.iter().map(|node| (node.id, node.unheard.clone())).collect(),
        smallest_disk_bytes: handle.status().smallest_disk_bytes,
        survey: Survey {
            revision: census.revision,
            dependents: dependents.into(),
            ..Survey::default()
        },
        ..Facts::default()
    };
    let before = overview::select(handle, census, |_| true);
    let mut preview = Preview { nodes: &nodes, before: &before, response: Default::default() };
    keyspace::transact_alone(&view, view.applied().term, |after| {
        catalog::evaluate(after, request, &facts, &handle.catalog_limits())?;
        match change {
            Change::Create(create) => preview.create(after, create)?,
            Change::Update(update) => preview.update(after, update)?,
            Change::Drain(drain) => preview.drain(drain),
            Change::Move(request) => preview.move_range(request),
            Change::Split(pb::BoundaryRequest { name, key }) => preview.split(after, name, key)?,
        }
        Ok(())
    })?;
    Ok(preview.response)
}

/// Collects the consequences and warnings of a preview. The parameter `after` of its methods is the catalog with the change applied.
struct Preview<'a> {
    nodes: &'a [Node],
    before: &'a [(&'a Placed, RangeFigures)],
    response: pb::PreviewResponse,
}

fn ranges_of(catalog: &Transaction<'_>, name: &str) -> Result<Vec<Placed>, Error> {
    let keyspace = catalog.keyspace_named(name)?.ok_or(Error::KeyspaceNotFound)?;
    let ranges = catalog.ranges_of(&keyspace)?.into_iter();
    Ok(ranges.map(|range| Placed { keyspace: keyspace.clone(), range }).collect())
}

fn ranges(count: usize) -> String {
    format!("{count} range{}", if count == 1 { "" } else { "s" })
}

impl Preview<'_> {
    fn say(&mut self, sentence: impl Into<String>) {
        self.response.consequences.push(sentence.into());
    }

    fn warn(&mut self, sentence: impl Into<String>) {
        self.response.warnings.push(sentence.into());
    }

    fn name(&self, id: u64) -> String {
        self.nodes.iter().find(|node| node.id == id).map(Node::label).unwrap_or_default()
    }

    fn figures(&self, range: RangeId) -> RangeFigures {
        self.before
            .iter()
            .find(|(one, _)| one.range.id() == range)
            .map(|one| one.1)
            .unwrap_or_default()
    }

    /// Warns if even the best nodes violate the rules of a range.
    fn check_rules(&mut self, placed: &Placed) {
        let Some(best) =
            placement::first_placement(placed.range.id().0, placed.rules(), self.nodes)
        else {
            return self
                .warn("No node passes the constraints, so the replicas stay where they are.");
        };
        for problem in placement::problems(placed.rules(), &best, best.leader, self.nodes) {
            self.warn(format!("With the present nodes, this problem remains: {problem}."));
        }
    }

    fn create(
        &mut self,
        after: &Transaction<'_>,
        request: &pb::KeyspaceCreateRequest,
    ) -> Result<(), Error> {
        let all = ranges_of(after, &request.name)?;
        let first = all.first().ok_or(Error::KeyspaceNotReady)?;
        let names: Vec<_> = first.range.placement.wanted().map(|one| self.name(one.node)).collect();
        self.say(format!(
            "Keyspace {} begins empty, probably on {}.",
            request.name,
            names.join(", ")
        ));
        if request.root_password.is_empty() {
            self.warn("Any client that reaches a node can read and change its keys.")
        } else {
            self.say("Clients must log in. Its only user is root.")
        }
        match (request.settings().quota_bytes, first.keyspace.settings.quota_bytes()) {
            (_, 0) => self.say("It has no quota, so it can fill the disks of its nodes."),
            (None, bytes) => self.say(format!("It gets the default quota of {} MiB.", bytes >> 20)),
            (Some(_), _) => {}
        }
        self.check_rules(first);
        Ok(())
    }

    fn update(
        &mut self,
        after: &Transaction<'_>,
        request: &pb::KeyspaceUpdateRequest,
    ) -> Result<(), Error> {
        let all = ranges_of(after, &request.name)?;
        let first = all.first().ok_or(Error::KeyspaceNotReady)?;
        let size = self.figures(first.range.id()).newest.size_bytes;
        match request
            .settings()
            .quota_bytes
            .map(|quota| size.saturating_mul(100).checked_div(quota))
        {
            None => {}
            Some(None) => self.say("The keyspace has no quota of its own any more."),
            Some(Some(percent @ ..100)) => {
                self.say(format!("The keyspace uses {percent} % of the new quota."))
            }
            Some(Some(_)) => {
                self.warn("The keyspace exceeds the new quota. All writes that add data will fail.")
            }
        }
        if request.rules.is_none() && request.prefix_rules.is_empty() {
            self.say("No replica moves.");
            return Ok(());
        }
        let mut planned: Vec<_> = all.iter().map(Placed::for_planner).collect();
        let changed = placement::plan(self.nodes, &mut planned);
        let changed = changed.iter().map(|&at| &planned[at].placement);
        match changed.filter(|one| one.is_moving() && one.reason() != Reason::Balance).count() {
            0 => self.say("No replica moves. Leaders follow the preferences."),
            count => self
                .say(format!("The replicas of {} change, while clients continue.", ranges(count))),
        }
        let old = first.ruled().wanted().count();
        let new = first.rules().target();
        if new < old {
            self.warn(format!(
                "The number of replicas falls from {old} to {new}, of which {} may fail.",
                (new - 1) / 2
            ));
        }
        if after.settings()?.is_paused {
            self.warn(
                "Moves are paused, and begin after `quorate cluster update --placement running`.",
            );
        }
        self.check_rules(first);
        Ok(())
    }

    fn drain(&mut self, request: &pb::NodeDrainRequest) {
        let name = self.name(request.id);
        if request.resume {
            return self
                .say(format!("Node {name} stays in the cluster, and receives leaders again."));
        }
        let led = self.before.iter().filter(|(_, figures)| figures.leader == request.id).count();
        self.say(format!(
            "Node {name} hands over the leadership of {}, and keeps its replicas.",
            ranges(led)
        ));
        self.say("It receives no leaders until you resume it, even after a restart.");
        if request.force {
            self.warn("Keyspaces may lose their quorum when it stops.")
        } else {
            self.say("All keyspaces keep their quorum if it stops afterwards.")
        }
    }

    fn move_range(&mut self, &pb::RangeMoveRequest { range, from, to }: &pb::RangeMoveRequest) {
        let old = self.name(from);
        let new = self.name(to);
        match (from, to) {
            (_, 0) => return self.say(format!("Range {range} moves for balance again.")),
            (0, _) => self
                .say(format!("Node {new} leads range {range}. Its writes wait for one election.")),
            _ => self.say(format!(
                "Node {new} receives a replica of range {range}, and then {old} loses its own."
            )),
        }
        self.say(format!("Range {range} is then pinned: it no longer moves for balance."));
    }

    fn split(&mut self, after: &Transaction<'_>, name: &str, key: &Bytes) -> Result<(), Error> {
        let all = ranges_of(after, name)?;
        let Placed { keyspace, range } =
            all.iter().rfind(|one| one.range.start <= key).ok_or(Error::KeyspaceNotReady)?;
        let id = range.id().0;
        let shown = mvcc::shown_key(key);
        if range.start == key {
            self.say(format!("Range {id} already begins at {shown}."));
        } else {
            self.say(format!(
                "The keys of range {id} from {shown} on become a new range on the same nodes."
            ));
            let keys = self.figures(range.id()).newest.keys;
            self.say(format!(
                "The range has {keys} keys. Its writes pause for about a second per million."
            ));
        }
        self.say("No automatic merge removes this boundary.");
        if !keyspace.is_split() {
            self.warn("After its first split, each write of a keyspace needs two commits. A merge does not undo that.");
        }
        let is_down = |node: &&Node| !node.is_up() && range.placement.on(node.id).is_some();
        if let Some(node) = self.nodes.iter().find(is_down) {
            self.warn(format!("The split waits while node {} is down.", node.label()));
        }
        Ok(())
    }
}
