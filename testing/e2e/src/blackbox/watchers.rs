//! Clients that watch keys while faults are injected. One of them, the collector, provides the list of all commits.
//!
//! When a connection ends, a watcher continues at the next member from the next revision on. The collector watches
//! all keys from the first revision on. It takes the events of a revision that it receives first for the commit of
//! that revision. The check then compares the events of all watchers, which come from other members, with these
//! commits.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use history::record::{
    ClientId, Commit, Connection, Event, Filters, Incarnation, NodeId, Revision, Span, Watch,
    WatchContent, WatchEvent, WatchMessage,
};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::method;
use tokio::sync::mpsc::Sender;
use tokio::time::Instant;
use tonic::Streaming;

use super::convert;
use super::record::Record;
use super::worker::SharedState;
use crate::rpc::Client;

/// A watcher gives up a connection without events after this time, because the member may be partitioned.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The interval between progress requests.
const PROGRESS: Duration = Duration::from_millis(700);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF: Duration = Duration::from_millis(50);
/// The interval at which a watcher checks whether it must stop.
const POLL: Duration = Duration::from_millis(100);

/// A watcher.
#[derive(Debug)]
pub struct Watcher {
    shared: SharedState,
    connections: Vec<Client>,
    watch: Watch,
    is_collector: bool,
    /// The watcher has received all events of earlier revisions. `None` before the watch has been created.
    next_revision: Option<Revision>,
    /// The revision of the next commit, for the collector.
    next_commit: Revision,
}

/// Why the use of a connection has ended.
enum End {
    /// The connection has ended or is silent. The watcher continues at the next member.
    Lost,
    /// The next revision has been compacted.
    Compacted,
    /// The watcher must stop.
    Stop,
}

impl Watcher {
    /// Creates a watcher of some keys. The options are `prev_kv`, `progress_notify` and the filters.
    pub fn new(
        shared: &SharedState,
        id: u32,
        span: Span,
        options: (bool, bool, Filters),
    ) -> Result<Self> {
        let connections = shared.connect()?;
        let (prev_kv, progress_notify, filters) = options;
        let watch = Watch {
            client: ClientId(id),
            span,
            prev_kv,
            progress_notify,
            filters,
            ..Watch::default()
        };
        Ok(Self {
            shared: shared.clone(),
            connections,
            watch,
            is_collector: false,
            next_revision: None,
            next_commit: Revision(2),
        })
    }

    /// Creates the collector of commits.
    pub fn collector(shared: &SharedState, id: u32) -> Result<Self> {
        let mut watcher = Self::new(shared, id, Span::all(), (false, false, Filters::default()))?;
        watcher.is_collector = true;
        watcher.next_revision = Some(Revision(1));
        Ok(watcher)
    }

    /// Watches until the watchers are to stop, and records the watch.
    pub async fn work(mut self) {
        let members = self.connections.len();
        let first = self.watch.client.0 as usize % members;
        for turn in first.. {
            match self.connect(turn % members).await {
                End::Lost => tokio::time::sleep(BACKOFF).await,
                End::Compacted => self.start_again(),
                End::Stop => break,
            }
        }
        if self.next_revision.is_some() {
            let span = (self.watch.span.clone(), self.watch.filters);
            self.watch.received_up_to = self.shared.record.last_commit(|commit| {
                let matches =
                    |event: &Event| span.0.contains(&event.key) && span.1.accepts(&event.change);
                commit.events.iter().any(matches)
            });
        }
        self.shared.record.push_watch(self.watch);
    }

    /// A compaction ends a watch. This function records it and starts a new one at the current revision.
    fn start_again(&mut self) {
        let next = Watch { connections: Vec::new(), ..self.watch.clone() };
        self.shared.record.push_watch(std::mem::replace(&mut self.watch, next));
        self.next_revision = None;
    }

    /// Returns whether this watcher has received all events of the collected commits.
    fn caught_up(&self) -> bool {
        let Watch { span, filters, .. } = &self.watch;
        let matches = |event: &Event| span.contains(&event.key) && filters.accepts(&event.change);
        let last = self.shared.record.last_commit(|commit| commit.events.iter().any(matches));
        match (last, self.next_revision) {
            (Some(last), Some(next)) => next > last,
            (None, _) => true,
            (Some(_), None) => false,
        }
    }

    /// Watches at one member until the connection ends.
    async fn connect(&mut self, member: usize) -> End {
        let record = Arc::clone(&self.shared.record);
        self.shared.log_in(&mut self.connections[member]).await;
        let (key, range_end) = convert::span(&self.watch.span);
        let mut filters = Vec::new();
        if self.watch.filters.no_put {
            filters.push(pb::watch_create_request::FilterType::Noput.into());
        }
        if self.watch.filters.no_delete {
            filters.push(pb::watch_create_request::FilterType::Nodelete.into());
        }
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.next_revision.map_or(0, |next| next.0),
            progress_notify: self.watch.progress_notify,
            prev_kv: self.watch.prev_kv,
            filters,
            ..Default::default()
        };
        let incarnation = &self.shared.incarnations[member];
        self.watch.connections.push(Connection {
            node: NodeId(u32::try_from(member + 1).unwrap_or_default()),
            incarnation: Some(Incarnation(incarnation.load(Ordering::SeqCst))),
            opened: record.now(),
            start: self.next_revision,
            told: Vec::new(),
        });
        let request = pb::watch_request::RequestUnion::CreateRequest(create);
        let request = pb::WatchRequest { request_union: Some(request) };
        // The stream ends when all senders are dropped.
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let first = Bytes::from(request.encode_to_vec());
        let _received_later = sender.send(first).await;
        let client = &self.connections[member];
        let progress = self.watch.progress_notify.then(|| sender.clone());
        let opened =
            tokio::time::timeout(CONNECT_TIMEOUT, client.stream(method::watch::WATCH, receiver))
                .await;
        let end = match opened {
            Ok(Ok(stream)) => self.receive(&record, stream, progress).await,
            _ if record.watchers_abort.load(Ordering::SeqCst) => End::Stop,
            _ => End::Lost,
        };
        drop(sender);
        // A connection without responses contains nothing to check.
        if self.watch.connections.last().is_some_and(|connection| connection.told.is_empty()) {
            self.watch.connections.pop();
        }
        end
    }

    /// Receives events. Also sends progress requests if `progress` is given.
    async fn receive(
        &mut self,
        record: &Record,
        mut stream: Streaming<Bytes>,
        progress: Option<Sender<Bytes>>,
    ) -> End {
        let mut silent = Duration::ZERO;
        let mut requested = Instant::now();
        loop {
            // With its response, the member claims that it has sent all events up to the revision in the header.
            if let Some(sender) = progress.as_ref().filter(|_| requested.elapsed() > PROGRESS) {
                requested = Instant::now();
                let request = pb::WatchProgressRequest {};
                let request = pb::watch_request::RequestUnion::ProgressRequest(request);
                let request = pb::WatchRequest { request_union: Some(request) };
                let _full_or_closed = sender.try_send(Bytes::from(request.encode_to_vec()));
            }
            // When the clients have stopped, the watcher still receives the last events.
            let stop = record.watchers_stop.load(Ordering::SeqCst) && self.caught_up();
            if stop || record.watchers_abort.load(Ordering::SeqCst) {
                return End::Stop;
            }
            let message = match tokio::time::timeout(POLL, stream.message()).await {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None) | Err(_)) => return End::Lost,
                Err(_) if silent > SILENCE_MAX => return End::Lost,
                Err(_) => {
                    silent += POLL;
                    continue;
                }
            };
            let Ok(response) = pb::WatchResponse::decode(message) else { return End::Lost };
            if !response.events.is_empty() {
                silent = Duration::ZERO;
            }
            if let Some(end) = self.record_response(record, response) {
                return end;
            }
        }
    }

    /// Adds a response to the watch. Returns a reason if the response ends the watch.
    fn record_response(&mut self, record: &Record, response: pb::WatchResponse) -> Option<End> {
        let header = Revision(response.header.map_or(0, |header| header.revision));
        let compacted = (response.compact_revision > 0).then_some(response.compact_revision);
        let said = if response.canceled {
            let compacted = compacted.map(Revision);
            WatchContent::Canceled { compacted, reason: response.cancel_reason }
        } else if response.created {
            WatchContent::Created
        } else if response.events.is_empty() {
            WatchContent::Progress
        } else {
            let events = response.events.into_iter().filter_map(convert::event).collect();
            WatchContent::Events { events, fragment: response.fragment }
        };
        let end = match &said {
            WatchContent::Canceled { compacted: Some(_), .. } => Some(End::Compacted),
            WatchContent::Canceled { .. } => Some(End::Lost),
            WatchContent::Created => {
                self.next_revision.get_or_insert(header.next());
                None
            }
            WatchContent::Progress => {
                self.next_revision = self.next_revision.max(Some(header.next()));
                None
            }
            WatchContent::Events { events, .. } => {
                if let Some(last) = events.last() {
                    self.next_revision = self.next_revision.max(Some(last.revision.next()));
                }
                if self.is_collector {
                    self.collect(record, events);
                }
                None
            }
        };
        let told = WatchMessage { at: record.now(), header, said };
        if let Some(connection) = self.watch.connections.last_mut() {
            connection.told.push(told);
        }
        end
    }

    /// Adds the commits that the events reveal. Ignores revisions that were collected before; the check compares
    /// them.
    fn collect(&mut self, record: &Record, events: &[WatchEvent]) {
        for group in events.chunk_by(|a, b| a.revision == b.revision) {
            let revision = group[0].revision;
            if revision < self.next_commit {
                continue;
            }
            self.next_commit = revision.next();
            let as_event =
                |event: &WatchEvent| Event { key: event.key.clone(), change: event.change.clone() };
            record.push_commit(Commit {
                revision,
                events: group.iter().map(as_event).collect(),
                seen: Some(record.now()),
            });
        }
    }
}
