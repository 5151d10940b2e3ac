//! Formats the contents of a data directory.

use std::collections::BTreeMap;

use storage::Identity;
use storage::inspect::{EngineFile, LogRecord, LogSummary, Replica, Verified};

use super::json::{self, Json, Object, base64};
use super::text::{self, size};
use super::{Format, Show, Style};

/// A result in all formats.
#[derive(Debug, Default)]
pub(crate) struct Report {
    text: String,
    /// The headings and rows of a list.
    table: Option<(&'static [&'static str], Vec<Vec<String>>)>,
    /// One object for each row of a list, or a single one.
    objects: Vec<Object>,
}

impl Report {
    fn list(
        headings: &'static [&'static str],
        rows: impl Iterator<Item = (Vec<String>, Object)>,
    ) -> Self {
        let (rows, objects): (Vec<_>, _) = rows.unzip();
        Self { text: text::columns(headings, rows.clone()), table: Some((headings, rows)), objects }
    }
}

impl Show for Report {
    fn simple(&self, _style: Style, out: &mut String) {
        out.push_str(&self.text);
    }

    fn fields(&self, _style: Style, out: &mut String) {
        self.objects.iter().for_each(|object| object.write_fields(out));
    }

    fn json(&self, _style: Style) -> Json {
        let mut objects = self.objects.iter().cloned().map(Json::from);
        match self.table {
            Some(_) => Json::List(objects.collect()),
            None => objects.next().unwrap_or(Json::Null),
        }
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        self.table.clone()
    }
}

pub(crate) fn summary(
    identity: Identity,
    log: &LogSummary,
    files: &[EngineFile],
    replicas: &BTreeMap<u64, Replica>,
) -> Report {
    let disk_bytes: u64 = files.iter().map(|file| file.disk_bytes).sum();
    let row_bytes: u64 = files.iter().map(|file| file.row_bytes).sum();
    let live = || replicas.values().filter(|replica| !replica.is_deleted());
    let flushed_states = live().filter_map(|replica| replica.flushed_state);
    let keys = flushed_states.fold(0_u64, |keys, state| keys.saturating_add(state.keys));
    let (member, cluster) = (identity.member_id, identity.cluster_id);
    let torn = if log.is_torn { "; the next start cuts off an incomplete write" } else { "" };
    let lines = [
        format!("member  {member:x} of cluster {cluster:x}\n"),
        format!("log     {} files, {}; ", log.files, size(log.file_bytes)),
        format!("{} of records are needed{torn}\n", size(log.live_bytes)),
        format!("engine  {} files, {}; ", files.len(), size(disk_bytes)),
        format!("{} before compression\n", size(row_bytes)),
        format!(
            "ranges  {}, with {} in their flushed states\n",
            live().count(),
            text::counted(keys, "key")
        ),
    ];
    let object = Object::default()
        .with("cluster_id", json::id(cluster))
        .with("member_id", json::id(member))
        .with("log_files", log.files)
        .with("log_file_bytes", log.file_bytes)
        .with("log_live_bytes", log.live_bytes)
        .with("log_is_torn", log.is_torn)
        .with("engine_files", files.len() as u64)
        .with("engine_disk_bytes", disk_bytes)
        .with("engine_row_bytes", row_bytes)
        .with("ranges", live().count() as u64)
        .with("keys", keys);
    Report { text: lines.concat(), table: None, objects: vec![object] }
}

pub(crate) fn ranges(
    replicas: &BTreeMap<u64, Replica>,
    keyspaces: &BTreeMap<u64, String>,
) -> Report {
    const HEADINGS: [&str; 11] = [
        "RANGE", "TERM", "VOTE", "COMMIT", "FIRST", "LAST", "APPLIED", "REVISION", "KEYS", "SIZE",
        "KEYSPACE",
    ];
    let row = |(&range, replica): (&u64, &Replica)| {
        let mut cells = vec![range.to_string()];
        let mut object =
            Object::default().with("range", range).with("deleted", replica.is_deleted());
        match &replica.raft {
            _ if replica.is_deleted() => cells.push("deleted".to_owned()),
            Some(raft) => {
                let (term, commit) = (raft.hard_state.term.0, raft.hard_state.commit.0);
                let vote = raft.hard_state.vote.map(|vote| vote.get());
                let (first, last) = (raft.truncated.index.0 + 1, raft.last_index.0);
                cells.push(term.to_string());
                cells.push(vote.map_or_else(|| "-".to_owned(), |vote| format!("{vote:x}")));
                cells.push(commit.to_string());
                cells.extend([first, last].iter().filter(|_| first <= last).map(u64::to_string));
                object = object
                    .with("term", term)
                    .with("vote", vote.map(json::id))
                    .with("commit_index", commit)
                    .with("first_index", first)
                    .with("last_index", last);
            }
            None => {}
        }
        cells.resize(6, "-".to_owned());
        if let Some(state) = replica.flushed_state {
            cells.extend([state.applied.index.to_string(), state.revision.0.to_string()]);
            cells.extend([state.keys.to_string(), size(state.row_bytes)]);
            object = object
                .with("applied_index", state.applied.index)
                .with("applied_term", state.applied.term)
                .with("revision", state.revision.0)
                .with("compacted_revision", state.compacted.0)
                .with("keys", state.keys)
                .with("row_bytes", state.row_bytes);
        }
        if let Some(name) = keyspaces.get(&range) {
            cells.resize(HEADINGS.len() - 1, "-".to_owned());
            cells.push(name.clone());
            object = object.with("keyspace", name.as_str());
        }
        cells.resize(HEADINGS.len(), "-".to_owned());
        (cells, object)
    };
    Report::list(&HEADINGS, replicas.iter().map(row))
}

pub(crate) fn files(files: &[EngineFile]) -> Report {
    let row = |file: &EngineFile| {
        let table = format!("{:?}", file.table);
        let object = Object::default()
            .with("file", &*file.name)
            .with("table", &*table)
            .with("run", file.run)
            .with("slices", file.slices)
            .with("disk_bytes", file.disk_bytes)
            .with("row_bytes", file.row_bytes)
            .with("used_bytes", file.used_bytes);
        let mut cells =
            vec![file.name.clone(), table, file.run.to_string(), file.slices.to_string()];
        cells.extend([file.disk_bytes, file.row_bytes, file.used_bytes].map(size));
        (cells, object)
    };
    Report::list(&["FILE", "TABLE", "RUN", "SLICES", "DISK", "ROWS", "USED"], files.iter().map(row))
}

pub(crate) fn verified(Verified { files, bytes, corruption }: &Verified) -> Report {
    let mut text: String = corruption.iter().map(|corruption| format!("{corruption}\n")).collect();
    text += &format!("{files} files, {}: ", size(*bytes));
    text += &match corruption.len() {
        0 => "no corruption\n".to_owned(),
        1 => "1 corrupt place\n".to_owned(),
        count => format!("{count} corrupt places\n"),
    };
    let places = corruption.iter().map(|corruption| {
        let place = Object::default().with("file", corruption.path.display().to_string());
        Json::from(place.with("offset", corruption.offset).with("what", &*corruption.what))
    });
    let object = Object::default()
        .with("files", *files)
        .with("bytes", *bytes)
        .with("corruption", Json::List(places.collect()));
    Report { text, table: None, objects: vec![object] }
}

fn record_line([file, offset, range, kind, index, term, content]: [&str; 7]) -> String {
    let line =
        format!("{file:12}  {offset:8}  {range:5}  {kind:7}  {index:8}  {term:4}  {content}");
    format!("{}\n", line.trim_end())
}

/// The line before the records.
pub(crate) fn record_headings(style: Style) -> String {
    match style.format {
        Format::Json => String::new(),
        _ => record_line(["FILE", "OFFSET", "RANGE", "KIND", "INDEX", "TERM", "CONTENT"]),
    }
}

/// Formats a record as one line.
pub(crate) fn record(
    record: &LogRecord<'_>,
    with_data: bool,
    style: Style,
) -> serde_json::Result<String> {
    let (range, index, term) = (record.group.0, record.position.index.0, record.position.term.0);
    let mut object = Object::default()
        .with("file", record.file)
        .with("offset", record.offset)
        .with("range", range)
        .with("kind", record.kind)
        .with("index", index)
        .with("term", term);
    let mut content = String::new();
    if let Some(payload) = record.payload {
        content = format!("{payload}, {}", size(record.data.len() as u64));
        object = object.with("payload", payload).with("bytes", record.data.len() as u64);
        if with_data {
            let shown = if style.hex { text::hex } else { text::quoted };
            content = format!("{content}: {}", shown(record.data));
            object = object.with("data", base64(record.data));
        }
    }
    if let Some(state) = record.hard_state {
        let (term, vote, commit) =
            (state.term.0, state.vote.map(|vote| vote.get()), state.commit.0);
        let voted = vote.map_or_else(|| "no vote".to_owned(), |vote| format!("vote {vote:x}"));
        content = format!("term {term}, {voted}, commit {commit}");
        let state = Object::default().with("term", term).with("vote", vote.map(json::id));
        object = object.with("hard_state", state.with("commit_index", commit));
    }
    if style.format == Format::Json {
        return Json::from(object).to_line();
    }
    let [offset, range, index, term] =
        [record.offset.into(), range, index, term].map(|number| number.to_string());
    Ok(record_line([record.file, &offset, &range, record.kind, &index, &term, &content]))
}
