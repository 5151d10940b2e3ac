//! Watches, and the frontends that serve them.
//!
//! The frontend of an open range uses the watch hub in the same way as a real frontend thread. It processes commits some
//! time after they were applied, with a view that may be newer. It reads the history for watches that are behind, one
//! window at a time. If too many commits are waiting, the hub continues from the history. In a split keyspace, the frontend
//! passes the queries of the hub to the core.
//!
//! A watch belongs to a client, which receives messages at its own speed. If the client loses its connection, it
//! connects to another member and resumes after the last revision that it has received. All messages are recorded for
//! the check of the history.
//!
//! Every other watch is *forwarded*: its client keeps one connection, and [`Bookmarks`] continue the stream at the next hub.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use history::record::{
    Connection, Filters, Incarnation, Revision, Span, Watch, WatchContent, WatchMessage,
};
use keyspace::split::{Answer, EventsQuery};
use keyspace::watch::{Bookmarks, Hub, QueryId, StreamId};
use multiraft::{NodeId, RangeId};
use node_core::{Input, Lag, Queue};
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::wire;

use super::catalog::Keyspace;
use super::clients::{end, key};
use super::frontends::Opener;
use super::{Action, Cluster, ProcessAction};
use crate::check::{Finding, Rules};
use crate::judge::record;
use crate::plan::{MemberIndex, WatchRequest};
use crate::profile::Profile;

/// The maximum number of commits that wait for a frontend. If there are more, they are dropped, and the hub continues
/// from the history.
const NOTIFICATIONS_MAX: usize = 8;
/// The interval of progress requests at the end of a simulation.
const PROGRESS_REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// A notification that the frontend has not processed yet.
enum Notification {
    Commit(Arc<mvcc::Commit>),
    Missed,
}

/// The frontend of a range on one node.
pub(crate) struct Frontend {
    /// When the last request or watch has arrived.
    pub(super) used_at: Duration,
    hub: Hub,
    /// Differs from that of earlier frontends of the process, whose queries may still be answered.
    seed: u64,
    notifications: VecDeque<Notification>,
    /// The time of its next turn.
    turn_at: Option<Duration>,
    /// The streams of the hub, with the indices of their watches.
    streams: Vec<(StreamId, usize)>,
}

impl Frontend {
    pub(crate) fn new(
        profile: &Profile,
        member: NodeId,
        seed: u64,
        revision: mvcc::Revision,
    ) -> Self {
        let frontend = &profile.frontend;
        let mut limits = keyspace::watch::Limits {
            stream_bytes_max: frontend.stream_bytes,
            window_commits_max: frontend.window_commits,
            fragment_bytes: frontend.fragment_bytes,
            progress_interval: Duration::from_micros(frontend.progress_us.max(1)),
            silence: profile.election() / 2,
            ..keyspace::watch::Limits::default()
        };
        if profile.boundaries > 0 {
            // Each window takes a round trip. Small pages end within revisions.
            limits.window_commits_max *= 16;
            limits.window_bytes_max >>= seed % 2 * 8;
        }
        let config =
            keyspace::watch::WatchConfig { cluster_id: 1, member_id: member.0, limits, seed };
        Self {
            used_at: Duration::ZERO,
            hub: Hub::new(config, revision, 0),
            seed,
            notifications: VecDeque::new(),
            turn_at: None,
            streams: Vec::new(),
        }
    }

    pub(super) fn has_watches(&self) -> bool {
        !self.streams.is_empty()
    }

    fn notify(&mut self, notification: Notification) -> bool {
        let much = self.notifications.len() >= NOTIFICATIONS_MAX;
        if much || matches!(notification, Notification::Missed) {
            self.notifications.clear();
            self.notifications.push_back(Notification::Missed);
        } else {
            self.notifications.push_back(notification);
        }
        much
    }
}

/// The connection of a watch.
#[derive(Clone, Copy)]
struct Line {
    node: NodeId,
    incarnation: u64,
    stream: StreamId,
}

/// A watch of a client.
pub(crate) struct Watcher {
    keyspace: Keyspace,
    request: WatchRequest,
    record: Watch,
    line: Option<Line>,
    /// `None` unless the watch is forwarded.
    bookmarks: Option<Bookmarks>,
    /// The revision from which the watch resumes. `None` if it has not received any revision.
    next: Option<i64>,
    reading: bool,
    /// Whether the watch has ended.
    over: bool,
}

/// All watches.
#[derive(Default)]
pub(crate) struct Watchers(Vec<Watcher>);

impl Watchers {
    pub(super) fn keyspaces(&self) -> impl Iterator<Item = Keyspace> {
        self.0.iter().map(|watcher| watcher.keyspace)
    }

    /// Whether all watches have received this revision.
    pub(super) fn have_received(&self, revision: i64) -> bool {
        self.0.iter().all(|watcher| watcher.next > Some(revision))
    }

    pub(crate) fn records(&self, keyspace: Keyspace) -> Vec<Watch> {
        let watchers = self.0.iter().filter(|watcher| watcher.keyspace == keyspace);
        watchers.map(|watcher| watcher.record.clone()).collect()
    }
}

fn small(wide: u64) -> u32 {
    u32::try_from(wide & 0xffff_ffff).unwrap_or(u32::MAX)
}

fn broken(error: impl std::error::Error) -> Finding {
    ("the watch hub can read", error.to_string())
}

impl Cluster {
    /// A client of the plan creates a watch.
    pub(super) fn watch(&mut self, at: MemberIndex, request: WatchRequest) -> Result<(), Finding> {
        let at = self.member_at(at);
        let keyspace = self.draw_keyspace(at)?;
        self.watch_keyspace(at, keyspace, request)
    }

    pub(super) fn watch_keyspace(
        &mut self,
        at: NodeId,
        keyspace: Keyspace,
        request: WatchRequest,
    ) -> Result<(), Finding> {
        let range_end = if request.single { bytes::Bytes::new() } else { end(request.to) };
        let number = self.watchers.0.len();
        let next = request.back.map(|back| (self.clients.newest(keyspace) - back).max(1));
        let is_forwarded = number % 2 == 1;
        if is_forwarded {
            self.post(self.now, Action::ReconcileWatch(number));
        }
        self.watchers.0.push(Watcher {
            keyspace,
            request,
            record: Watch {
                client: history::record::ClientId(1_000 + small(number as u64)),
                span: Span::decode(key(request.from), range_end),
                prev_kv: request.prev,
                progress_notify: request.progress,
                filters: Filters { no_put: request.no_put, no_delete: request.no_delete },
                ..Watch::default()
            },
            line: None,
            bookmarks: is_forwarded.then(Bookmarks::default),
            next,
            reading: false,
            over: false,
        });
        self.connect(number, at)
    }

    /// Connects a watch to another member, if it is running.
    pub(super) fn connect_watch(&mut self, number: usize) -> Result<(), Finding> {
        let at = self.net.draw(self.hosts.len() as u64);
        let at = self.member_at(at);
        self.connect(number, at)
    }

    fn connect(&mut self, number: usize, at: NodeId) -> Result<(), Finding> {
        let watcher = &self.watchers.0[number];
        if watcher.over || watcher.line.is_some() {
            return Ok(());
        }
        let range = watcher.keyspace.range;
        if self.catalog(at).is_some_and(|catalog| catalog.was_deleted(range)) {
            self.tally.count("watch: keyspace deleted");
            self.watchers.0[number].over = true;
            return Ok(());
        }
        let at = self.forward(at, range)?;
        if !self.hosts[&at].is_up() || self.hosts[&at].paused_until > self.now {
            self.connect_later(number);
            return Ok(());
        }
        self.open(at, range, Opener::Watch(number))
    }

    /// Connects a watch to a node on which its range is open.
    pub(super) fn create_stream(&mut self, number: usize, at: NodeId) -> Result<(), Finding> {
        let watcher = &self.watchers.0[number];
        let (range, request, start) = (watcher.keyspace.range, watcher.request, watcher.next);
        let local = self.hosts[&at].clock.monotonic(self.now);
        let incarnation = self.hosts[&at].incarnation;
        let bookmarks = watcher.bookmarks.as_ref().filter(|marks| marks.can_continue());
        let continued =
            bookmarks.and_then(|marks| Some((marks.next_id(), marks.watches().next()?)));
        self.show_state(at, range)?;
        let Some(frontend) = self.frontend(at, range) else { return Ok(()) };
        let stream = frontend.hub.open(local);
        frontend.streams.push((stream, number));
        if let Some((next_id, watch)) = continued {
            frontend.hub.adopt(stream, next_id, Some(&watch));
            self.tally.count("watch continued by its node");
            self.trace.story(
                self.now,
                format_args!("w{number} continues at n{:x} from {}", at.0, watch.start_revision),
            );
            return self.attach_stream(number, Line { node: at, incarnation, stream });
        }
        let mut filters = Vec::new();
        filters.extend(request.no_put.then_some(0));
        filters.extend(request.no_delete.then_some(1));
        let create = pb::WatchCreateRequest {
            key: key(request.from),
            range_end: if request.single { bytes::Bytes::new() } else { end(request.to) },
            start_revision: start.unwrap_or(0),
            progress_notify: request.progress,
            filters,
            prev_kv: request.prev,
            fragment: request.fragment,
            ..Default::default()
        };
        let taken = frontend.hub.create(stream, &create);
        taken.map_err(|error| ("new watch streams accept requests", error.to_string()))?;
        let resumed = !self.watchers.0[number].record.connections.is_empty();
        self.tally.count(if resumed { "watch resumed" } else { "watch created" });
        let line = format_args!(
            "w{number} watches {request:?} at n{:x}, range {}, from {start:?}",
            at.0, range.0
        );
        self.trace.story(self.now, line);
        let watcher = &mut self.watchers.0[number];
        if let Some(bookmarks) = &mut watcher.bookmarks {
            *bookmarks = Bookmarks::default();
            bookmarks.sent(pb::WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            });
        }
        watcher.record.connections.push(Connection {
            node: history::record::NodeId(small(at.0)),
            incarnation: Some(Incarnation(small(incarnation))),
            opened: record::time(self.now),
            start: start.map(Revision),
            told: Vec::new(),
        });
        self.attach_stream(number, Line { node: at, incarnation, stream })
    }

    fn attach_stream(&mut self, number: usize, line: Line) -> Result<(), Finding> {
        let range = self.watchers.0[number].keyspace.range;
        self.watchers.0[number].line = Some(line);
        self.step(line.node, Input::Watched(range, true))?;
        self.frontend_turn(line.node, range)
    }

    /// Until the faults end, a forwarded watch requests progress and moves to other hubs, and its hub reports lags.
    pub(super) fn reconcile_watch(&mut self, number: usize) -> Result<(), Finding> {
        let Watcher { over, line, keyspace: Keyspace { range, .. }, .. } = self.watchers.0[number];
        if over || self.healed {
            return Ok(());
        }
        self.post(self.now + self.plan.profile.election() / 4, Action::ReconcileWatch(number));
        let Some(line) = line.filter(|line| self.hosts[&line.node].paused_until <= self.now) else {
            return Ok(());
        };
        match self.net.draw(32) {
            0 => {
                let own = self.draw_us(500_000);
                self.step(line.node, Input::Lag(range, Queue::Watch, Lag { total: own, own }))
            }
            1..8 => {
                self.watchers.0[number].reading = false;
                self.disconnect_watch(number);
                self.connect_watch(number)
            }
            8..20 => self.request_progress(number),
            _ => {
                let Some(frontend) = self.frontend(line.node, range) else { return Ok(()) };
                let _may_be_full = frontend.hub.progress_for_bookmarks(line.stream);
                self.frontend_turn(line.node, range)
            }
        }
    }

    pub(super) fn connect_later(&mut self, number: usize) {
        let takes = Duration::from_micros(10_000) + self.draw_us(500_000);
        self.post(self.now + takes, Action::ConnectWatch(number));
    }

    /// Notifies the frontend of an applied commit, or of an installed snapshot.
    pub(super) fn notify_frontend(
        &mut self,
        id: NodeId,
        range: RangeId,
        commit: Option<Arc<mvcc::Commit>>,
    ) {
        let lag = self.plan.profile.frontend.lag_us;
        let Some(frontend) = self.frontend(id, range) else { return };
        if frontend.notify(commit.map_or(Notification::Missed, Notification::Commit)) {
            self.tally.count("watch: commits missed");
        }
        let at = self.now + self.draw_us(lag);
        self.wake_frontend(id, range, at);
    }

    fn wake_frontend(&mut self, id: NodeId, range: RangeId, at: Duration) {
        let Some(frontend) = self.frontend(id, range) else { return };
        if frontend.turn_at.is_none_or(|turn| at < turn) {
            frontend.turn_at = Some(at);
            self.post_within(id, at, ProcessAction::Frontend(range));
        }
    }

    /// A frontend has one timer, but the agenda keeps the alarms that a turn has replaced. If those
    /// caused turns, each would set an alarm of its own, and their number would only grow.
    pub(super) fn frontend_alarm(&mut self, id: NodeId, range: RangeId) -> Result<(), Finding> {
        let turn_at = self.frontend(id, range).and_then(|frontend| frontend.turn_at);
        if turn_at.is_none_or(|at| at > self.now) {
            return Ok(());
        }
        self.frontend_turn(id, range)
    }

    /// Executes a turn of a frontend.
    fn frontend_turn(&mut self, id: NodeId, range: RangeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        let local = host.clock.monotonic(self.now);
        let term = host.raft_of(range).map(raft::Raft::term);
        let Some(process) = &mut host.process else { return Ok(()) };
        let Some(frontend) = process.frontends.get_mut(&range) else { return Ok(()) };
        frontend.turn_at = None;
        // The core may have dropped the replica, and report this with its next flush.
        let Some((machine, term)) = process.core.machine_of(range).zip(term) else { return Ok(()) };
        let view = machine.view();
        frontend.hub.set_term(term.0);
        frontend.hub.observe(&view).map_err(broken)?;
        for notification in frontend.notifications.drain(..) {
            match notification {
                Notification::Commit(commit) => {
                    frontend.hub.publish(&commit, &view).map_err(broken)?
                }
                Notification::Missed => frontend.hub.jump(view.revision()),
            }
        }
        if frontend.hub.next_deadline().is_some_and(|deadline| deadline <= local) {
            frontend.hub.tick(local);
        }
        let has_read = frontend.hub.step(local, &view).map_err(broken)?;
        let queries: Vec<_> = std::iter::from_fn(|| frontend.hub.next_query()).collect();
        if frontend.hub.parked() > 0 {
            self.tally.count("watch: waits for a silent range");
        }
        let mut ready = Vec::new();
        while let Some(stream) = frontend.hub.next_ready() {
            ready.extend(frontend.streams.iter().find(|(id, _)| *id == stream).map(|(_, w)| *w));
        }
        let deadline = frontend.hub.next_deadline().map(|deadline| host.clock.when(deadline));
        if has_read {
            self.tally.count("watch: history read");
            let at = self.now + Duration::from_micros(1) + self.draw_us(1_000);
            self.wake_frontend(id, range, at);
        }
        if let Some(at) = deadline {
            self.wake_frontend(id, range, at);
        }
        for number in ready {
            self.schedule_watch_message(number);
        }
        queries.into_iter().try_for_each(|query| self.ask_for_events(id, range, query))
    }

    /// Shows a hub the newest state of its range, before the request of a client.
    fn show_state(&mut self, id: NodeId, range: RangeId) -> Result<(), Finding> {
        let view = self.core(id).and_then(|core| Some(core.machine_of(range)?.view()));
        let Some((frontend, view)) = self.frontend(id, range).zip(view) else { return Ok(()) };
        frontend.hub.observe(&view).map_err(broken)
    }

    fn ask_for_events(
        &mut self,
        id: NodeId,
        sequencer: RangeId,
        (number, range, query): (QueryId, RangeId, EventsQuery),
    ) -> Result<(), Finding> {
        let seed = self.frontend(id, sequencer).map(|frontend| frontend.seed);
        self.tally.count("watch: page requested");
        self.query(id, range, query.into(), move |cluster, answer| {
            let local = cluster.local(id);
            if let Some(frontend) =
                cluster.frontend(id, sequencer).filter(|one| Some(one.seed) == seed)
            {
                frontend.hub.answer(local, number, answer.ok().and_then(Answer::into_events));
                cluster.wake_frontend(id, sequencer, cluster.now);
            }
            Ok(())
        })
    }

    /// A message is ready. The client receives it after some time.
    fn schedule_watch_message(&mut self, number: usize) {
        let watcher = &mut self.watchers.0[number];
        if std::mem::replace(&mut watcher.reading, true) {
            return;
        }
        let connection = watcher.record.connections.len();
        let takes = Duration::from_micros(1) + self.draw_us(self.plan.profile.frontend.read_us);
        self.post(self.now + takes, Action::ReceiveWatchMessage(number, connection));
    }

    /// A client receives one message of its watch.
    pub(super) fn receive_watch_message(
        &mut self,
        number: usize,
        connection: usize,
    ) -> Result<(), Finding> {
        let watcher = &mut self.watchers.0[number];
        if watcher.record.connections.len() != connection {
            return Ok(());
        }
        watcher.reading = false;
        let Some(line) = watcher.line else { return Ok(()) };
        let range = watcher.keyspace.range;
        let paused_until = self.hosts[&line.node].paused_until;
        if paused_until > self.now {
            self.watchers.0[number].reading = true;
            self.post(paused_until, Action::ReceiveWatchMessage(number, connection));
            return Ok(());
        }
        let Some(frontend) = self.frontend(line.node, range) else { return Ok(()) };
        let Some(message) = frontend.hub.take(line.stream) else { return Ok(()) };
        let behind = frontend.hub.is_behind();
        let bytes = message.to_bytes();
        self.trace.mix(&[number as u64]);
        self.trace.mix_bytes(&bytes);
        let bookmarks = self.watchers.0[number].bookmarks.as_mut();
        let is_for_client = bookmarks.map_or(Some(true), |marks| marks.received(bytes.clone()));
        let received = wire::WatchResponse::decode(bytes).ok();
        let received = received.and_then(|message| record::watch_response(&message));
        let Some(((header, said), is_for_client)) = received.zip(is_for_client) else {
            return Err(("watch messages are valid", format!("w{number}: {message:?}")));
        };
        self.commit_wait.sees(self.now, range, header.0, None);
        if is_for_client {
            self.record_watch_message(number, header, said);
        }
        if behind {
            self.wake_frontend(line.node, range, self.now);
        }
        if self.watchers.0[number].line.is_some() {
            self.schedule_watch_message(number);
        }
        Ok(())
    }

    fn record_watch_message(&mut self, number: usize, header: Revision, said: WatchContent) {
        let watcher = &mut self.watchers.0[number];
        let resume = watcher.next.unwrap_or(0).max(header.0 + 1);
        let (what, words) = match &said {
            WatchContent::Created => ("watch: created", "created".to_owned()),
            WatchContent::Progress => ("watch: progress", "progress".to_owned()),
            WatchContent::Events { events, fragment } => {
                let what = if *fragment { "watch: fragment" } else { "watch: events" };
                let first = events.first().map_or(0, |event| event.revision.0);
                (what, format!("{} events from revision {first} on", events.len()))
            }
            WatchContent::Canceled { compacted: Some(at), .. } => (
                "watch: ended by compaction",
                format!("ended, because the history was compacted up to {}", at.0),
            ),
            WatchContent::Canceled { reason, .. } => ("watch: ended", format!("ended: {reason}")),
        };
        match &said {
            WatchContent::Canceled { .. } => watcher.over = true,
            // A fragment does not complete the events of its revision, so the client must not resume after it.
            WatchContent::Events { fragment: true, .. } => {}
            _ => watcher.next = Some(resume),
        }
        let told = WatchMessage { at: record::time(self.now), header, said };
        if let Some(connection) = watcher.record.connections.last_mut() {
            connection.told.push(told);
        }
        self.tally.count(what);
        self.trace
            .story(self.now, format_args!("w{number} receives at revision {}: {words}", header.0));
        if self.watchers.0[number].over {
            self.disconnect_watch(number);
        }
    }

    fn disconnect_watch(&mut self, number: usize) {
        let Some(line) = self.watchers.0[number].line.take() else { return };
        let incarnation = self.hosts[&line.node].incarnation;
        let range = self.watchers.0[number].keyspace.range;
        if let Some(frontend) =
            self.frontend(line.node, range).filter(|_| incarnation == line.incarnation)
        {
            frontend.hub.close(line.stream);
            frontend.streams.retain(|(stream, _)| *stream != line.stream);
        }
    }

    /// The watches of a member, in one range or in all, lose their connections and connect again. Returns their number.
    pub(super) fn disconnect_watches(&mut self, id: NodeId, range: Option<RangeId>) -> u64 {
        let mut count = 0;
        for number in 0..self.watchers.0.len() {
            let watcher = &mut self.watchers.0[number];
            let is_in_range = range.is_none_or(|range| range == watcher.keyspace.range);
            if is_in_range && watcher.line.is_some_and(|line| line.node == id) {
                count += 1;
                watcher.reading = false;
                self.disconnect_watch(number);
                let takes = self.draw_us(500_000);
                self.post(self.now + takes, Action::ConnectWatch(number));
            }
        }
        count
    }

    /// Waits until all watches of a keyspace have received every event, after all faults have ended.
    pub(super) fn finish_watches(
        &mut self,
        keyspace: Keyspace,
        deadline: Duration,
    ) -> Result<(), Finding> {
        let target = self.rules.get(&keyspace.range).map_or(0, Rules::revision);
        let runs = |watcher: &Watcher| watcher.keyspace == keyspace && !watcher.over;
        let mut request_at = self.now;
        loop {
            let waits =
                |watcher: &Watcher| runs(watcher) && watcher.next.is_none_or(|next| next <= target);
            let waiting: Vec<usize> = (0..self.watchers.0.len())
                .filter(|&number| waits(&self.watchers.0[number]))
                .collect();
            if waiting.is_empty() {
                break;
            }
            if self.now > deadline {
                let what = format!("watches {waiting:?} lack revision {target} of {keyspace:?}");
                return Err(("watches receive all events", what));
            }
            if self.now >= request_at {
                request_at = self.now + PROGRESS_REQUEST_INTERVAL;
                for number in waiting {
                    self.request_progress(number)?;
                }
            }
            self.next_event()?;
        }
        for watcher in self.watchers.0.iter_mut().filter(|watcher| runs(watcher)) {
            watcher.record.received_up_to = Some(Revision(target));
        }
        Ok(())
    }

    fn request_progress(&mut self, number: usize) -> Result<(), Finding> {
        let Some(line) = self.watchers.0[number].line else { return Ok(()) };
        let range = self.watchers.0[number].keyspace.range;
        self.show_state(line.node, range)?;
        let Some(frontend) = self.frontend(line.node, range) else { return Ok(()) };
        if frontend.hub.accepts(line.stream) {
            let asked = frontend.hub.progress(line.stream);
            asked.map_err(|error| ("watch streams accept requests", error.to_string()))?;
        }
        self.frontend_turn(line.node, range)
    }
}
