//! Formats the state of the cluster as lines of text. The output depends only on the arguments.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::Duration;

use proto::etcdserverpb as pb;
use tokio::time::Instant;

use super::growth::{KEYSPACE, Map};
use super::members::Process;
use crate::print::text::size;

/// The number of recent changes on the screen.
const CHANGES_MAX: usize = 8;
/// The number of samples in the chart of the write rate.
const RATES_MAX: usize = 48;
/// The time between two samples of the write rate.
const RATE_OVER: Duration = Duration::from_secs(1);

/// The state of one member.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) process: Process,
    /// Its latest status, if it is recent.
    pub(crate) status: Option<pb::StatusResponse>,
}

/// The state of the cluster at one time.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) running_for: Duration,
    /// The index of the member that keys refer to.
    pub(crate) selected: usize,
    pub(crate) rows: Vec<Row>,
    pub(crate) endpoints: Vec<String>,
    /// Further commands to try.
    pub(crate) hints: Vec<String>,
    pub(crate) map: Map,
    pub(crate) written: u64,
    pub(crate) rejected: u64,
    pub(crate) unknown: u64,
}

/// The kind of a line, which determines its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LineKind {
    Plain,
    Title,
    Good,
    Problem,
    Dimmed,
}

/// A line with its kind.
pub(crate) type Line = (LineKind, String);

/// Recent changes and the write rate.
#[derive(Debug)]
pub(crate) struct History {
    start: Instant,
    changes: VecDeque<String>,
    rates: VecDeque<u64>,
    last: Vec<(Process, Option<Role>, u64)>,
    counted: (Instant, u64),
}

/// The role that a member reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    Learner,
    Leaderless,
}

impl Role {
    fn of(status: &pb::StatusResponse) -> Self {
        let own = status.header.map_or(0, |header| header.member_id);
        match status.leader {
            _ if status.is_learner => Self::Learner,
            0 => Self::Leaderless,
            leader if leader == own => Self::Leader,
            _ => Self::Follower,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Leaderless => "no leader",
        }
    }
}

impl History {
    /// Creates an empty history. Its times count from `start`.
    pub(crate) fn new(start: Instant) -> Self {
        let (changes, rates) = (VecDeque::new(), VecDeque::new());
        Self { start, changes, rates, last: Vec::new(), counted: (start, 0) }
    }

    /// Compares the state with the previous one, and records the changes.
    pub(crate) fn record(&mut self, sample: &Sample) {
        let elapsed = sample.at - self.counted.0;
        if elapsed >= RATE_OVER {
            let written = u128::from(sample.written - self.counted.1);
            let rate = written * 1000 / elapsed.as_millis().max(1);
            push(&mut self.rates, RATES_MAX, u64::try_from(rate).unwrap_or(u64::MAX));
            self.counted = (sample.at, sample.written);
        }
        let now: Vec<_> = sample
            .rows
            .iter()
            .map(|row| {
                let role = row.status.as_ref().map(Role::of);
                (row.process.clone(), role, row.status.as_ref().map_or(0, |s| s.raft_term))
            })
            .collect();
        let seconds = (sample.at - self.start).as_secs_f64();
        for (index, (row, now)) in sample.rows.iter().zip(&now).enumerate() {
            let before = self.last.get(index);
            if before.is_some_and(|before| before.0 != now.0) {
                let text = format!("{seconds:7.1} s  {} {}", row.name, process_text(&now.0));
                push(&mut self.changes, CHANGES_MAX, text);
            }
            let led = |(_, role, term): &(Process, Option<Role>, u64)| {
                (*role == Some(Role::Leader)).then_some(*term)
            };
            if led(now).is_some() && before.and_then(led) != led(now) {
                let text = format!("{seconds:7.1} s  {} leads in term {}", row.name, now.2);
                push(&mut self.changes, CHANGES_MAX, text);
            }
        }
        self.last = now;
    }

    fn rate(&self) -> u64 {
        self.rates.back().copied().unwrap_or(0)
    }
}

fn push<T>(queue: &mut VecDeque<T>, max: usize, item: T) {
    if queue.len() == max {
        queue.pop_front();
    }
    queue.push_back(item);
}

fn process_text(process: &Process) -> &str {
    match process {
        Process::Running => "running",
        Process::Paused => "paused",
        Process::Killed => "killed",
        Process::Ended(_) => "ended",
    }
}

fn applied_max(sample: &Sample) -> u64 {
    let applied = sample.rows.iter().filter_map(|row| row.status.as_ref());
    applied.map(|status| status.raft_applied_index).max().unwrap_or(0)
}

/// Formats the whole screen. The tour, the map and the keys come first, because they fit into a terminal of 24 lines.
pub(crate) fn lines(sample: &Sample, history: &History, tour: Vec<Line>) -> Vec<Line> {
    let blank = || (LineKind::Plain, String::new());
    let seconds = sample.running_for.as_secs();
    let title = format!(
        " quorate demo   {} members on loopback   {:02}:{:02}",
        sample.rows.len(),
        seconds / 60,
        seconds % 60
    );
    let keys = format!(
        "   1-{} select   k kill -9   p pause   r restart   a add a member   q quit",
        sample.rows.len()
    );
    let mut lines = vec![(LineKind::Title, title), blank()];
    lines.extend(tour);
    lines.push(blank());
    lines.extend(map_lines(sample, Some(sample.selected)));
    lines.extend([blank(), (LineKind::Title, keys), blank()]);

    let counts = format!(
        "   keyspace default: {} writes/s, {} written, {} rejected, {} unknown  {}",
        history.rate(),
        sample.written,
        sample.rejected,
        sample.unknown,
        sparkline(&history.rates)
    );
    let heading = format!(
        "     {:<6} {:<10} {:>5} {:>10} {:>6} {:>10}  {}",
        "member", "role", "term", "applied", "lag", "revision", "address"
    );
    lines.extend([(LineKind::Plain, counts), (LineKind::Dimmed, heading)]);
    let newest = applied_max(sample);
    for (row, address) in sample.rows.iter().zip(&sample.endpoints) {
        lines.push(member_line(row, address, newest));
        if let Process::Ended(why) = &row.process {
            lines.push((LineKind::Problem, format!("     {why}")));
        }
    }
    lines.push(blank());
    lines.extend(sample.hints.iter().map(|hint| (LineKind::Dimmed, format!("   {hint}"))));
    // A small terminal cuts off the oldest ones.
    lines.extend(
        history.changes.iter().rev().map(|change| (LineKind::Plain, format!("  {change}"))),
    );
    lines
}

/// A picture with a line for each member: its share of the keyspaces, and a column for each range of the one that splits.
fn map_lines(Sample { map, rows, .. }: &Sample, selected: Option<usize>) -> Vec<Line> {
    let count = map.ranges.len();
    let noun = if count == 1 { "range" } else { "ranges" };
    let keyspaces = format!("{} keyspaces", map.keyspaces.len());
    let size = size(map.size_bytes());
    let heading = format!("{keyspaces:>38}   keyspace {KEYSPACE}: {size} in {count} {noun}");
    let legend = format!("{:>38}   ● leader  ○ follower  + arriving", "replicas leaders");
    let mut lines = vec![(LineKind::Dimmed, heading), (LineKind::Dimmed, legend)];
    for (index, row) in rows.iter().enumerate() {
        let Row { name, process, status } = row;
        let kind = if status.is_some() { LineKind::Plain } else { LineKind::Problem };
        let mark = if selected == Some(index) { '>' } else { ' ' };
        let process = process_text(process);
        let locality = map.locality_of(name);
        let replicas = map.replicas_on(name);
        let leaders = map.leaders_on(name);
        let roles = String::from_iter(map.roles(name).chars().flat_map(|role| [' ', role]));
        lines.push((
            kind,
            format!(
                " {mark} {name:<3}{locality:<7} {process:<7} {replicas:>8} {leaders:>7}  {roles}"
            ),
        ));
    }
    lines
}

fn member_line(row: &Row, address: &str, newest: u64) -> Line {
    let mut text = format!("     {:<6} ", row.name);
    let kind = match &row.status {
        Some(status) => {
            let role = Role::of(status);
            let _infallible = write!(
                text,
                "{:<10} {:>5} {:>10} {:>6} {:>10}",
                role.name(),
                status.raft_term,
                status.raft_applied_index,
                newest.saturating_sub(status.raft_applied_index),
                status.header.map_or(0, |header| header.revision)
            );
            match role {
                Role::Leader => LineKind::Good,
                Role::Leaderless => LineKind::Problem,
                Role::Follower | Role::Learner => LineKind::Plain,
            }
        }
        None => {
            let role = if row.process == Process::Running { "no reply" } else { "-" };
            let _infallible =
                write!(text, "{role:<10} {:>5} {:>10} {:>6} {:>10}", "-", "-", "-", "-");
            LineKind::Problem
        }
    };
    let _infallible = write!(text, "  {address}");
    (kind, text)
}

fn sparkline(rates: &VecDeque<u64>) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let max = rates.iter().copied().max().unwrap_or(0).max(1);
    rates
        .iter()
        .map(|rate| BARS[usize::try_from(rate * (BARS.len() as u64 - 1) / max).unwrap_or(0)])
        .collect()
}

/// Formats the state as plain text, with one line per member.
pub(crate) fn plain(sample: &Sample, history: &History) -> String {
    let newest = applied_max(sample);
    let mut out = format!(
        "{:.1}s writes={}/s written={} rejected={} unknown={}\n",
        sample.running_for.as_secs_f64(),
        history.rate(),
        sample.written,
        sample.rejected,
        sample.unknown
    );
    for row in &sample.rows {
        let _infallible = write!(out, "  {} process={}", row.name, process_text(&row.process));
        let _infallible = match (&row.status, &row.process) {
            (Some(status), _) => writeln!(
                out,
                " role={} term={} applied={} lag={} revision={}",
                Role::of(status).name().replace(' ', "-"),
                status.raft_term,
                status.raft_applied_index,
                newest.saturating_sub(status.raft_applied_index),
                status.header.map_or(0, |header| header.revision)
            ),
            (None, Process::Ended(why)) => writeln!(out, " ({why})"),
            (None, _) => writeln!(out, " role=no-reply"),
        };
    }
    out.extend(map_lines(sample, None).into_iter().map(|(_, line)| line + "\n"));
    out
}

#[cfg(test)]
mod tests {
    use proto::quorate::v1;

    use super::*;
    use crate::demo::progress::Progress;

    fn status(member_id: u64, leader: u64, applied: u64) -> pb::StatusResponse {
        pb::StatusResponse {
            header: Some(pb::ResponseHeader { member_id, revision: 9, ..Default::default() }),
            leader,
            raft_term: 3,
            raft_applied_index: applied,
            ..Default::default()
        }
    }

    fn sample(
        at: Instant,
        rows: Vec<(Process, Option<pb::StatusResponse>)>,
        written: u64,
    ) -> Sample {
        let name = |index: usize| format!("n{}", index + 1);
        Sample {
            at,
            running_for: Duration::from_secs(65),
            selected: 1,
            hints: Vec::new(),
            endpoints: (0..rows.len()).map(|index| format!("127.0.0.1:{index}")).collect(),
            rows: rows
                .into_iter()
                .enumerate()
                .map(|(index, (process, status))| Row { name: name(index), process, status })
                .collect(),
            map: Map::default(),
            written,
            rejected: 1,
            unknown: 2,
        }
    }

    fn three(at: Instant) -> Sample {
        let rows = vec![
            (Process::Running, Some(status(1, 1, 50))),
            (Process::Paused, None),
            (Process::Running, Some(status(3, 1, 48))),
        ];
        sample(at, rows, 10)
    }

    #[test]
    fn the_screen_shows_leader_lag_and_selection() {
        let at = Instant::now();
        let lines = lines(&three(at), &History::new(at), Vec::new());
        let find = |name: &str| lines.iter().find(|(_, text)| text.contains(name)).unwrap();
        assert_eq!(lines[0].0, LineKind::Title);
        assert!(lines[0].1.contains("01:05"));
        let (kind, leader) = find("n1     leader");
        assert_eq!(*kind, LineKind::Good);
        assert!(leader.contains("leader") && leader.contains("50"), "{leader}");
        assert!(find("n2").1.starts_with(" > n2         paused"), "{}", find("n2").1);
        let words: Vec<_> = find("follower       3").1.split_whitespace().collect();
        assert_eq!(words, ["n3", "follower", "3", "48", "2", "9", "127.0.0.1:2"]);
    }

    #[test]
    fn the_tour_the_map_and_the_keys_fit_into_a_small_terminal() {
        let at = Instant::now();
        let mut sample = sample(at, vec![(Process::Running, None); 6], 0);
        let keyspace = |leader| v1::Keyspace { leader, voters: vec![7, 8], ..Default::default() };
        sample.map = Map {
            nodes: vec![v1::Node { id: 7, name: "n1".into(), ..Default::default() }],
            keyspaces: vec![keyspace(7), keyspace(8), keyspace(8)],
            ranges: vec![keyspace(8), keyspace(7)],
        };
        let lines = lines(&sample, &History::new(at), Progress::default().lines(at));
        let visible: Vec<_> = lines[..24].iter().map(|(_, text)| text.as_str()).collect();
        for part in ["3. A deletion", "3 keyspaces", "running        3       1   ○ ●", "q quit"]
        {
            assert!(visible.iter().any(|line| line.contains(part)), "{part}: {visible:#?}");
        }
    }

    #[test]
    fn each_change_is_recorded_once_and_old_ones_are_dropped() {
        let start = Instant::now();
        let mut history = History::new(start);
        history.record(&three(start));
        history.record(&three(start));
        assert_eq!(history.changes.len(), 1, "{:?}", history.changes);
        assert!(history.changes[0].ends_with("n1 leads in term 3"));
        let killed = vec![(Process::Killed, None), (Process::Running, Some(status(2, 2, 51)))];
        history.record(&sample(start + Duration::from_secs(1), killed, 10));
        assert!(history.changes[1].ends_with("n1 killed"));
        assert!(history.changes[2].ends_with("n2 running"));
        assert!(history.changes[3].ends_with("n2 leads in term 3"));
        for turn in 0..100 {
            let process = if turn % 2 == 0 { Process::Running } else { Process::Killed };
            history.record(&sample(start, vec![(process, None)], 10));
        }
        assert_eq!(history.changes.len(), CHANGES_MAX);
    }

    #[test]
    fn the_rate_is_the_number_of_writes_per_second() {
        let start = Instant::now();
        let mut history = History::new(start);
        history.record(&sample(start + Duration::from_secs(2), Vec::new(), 300));
        assert_eq!(history.rate(), 150);
        history.record(&sample(start + Duration::from_secs(2), Vec::new(), 400));
        assert_eq!(history.rate(), 150, "the next sample is not due yet");
        assert_eq!(sparkline(&[0, 7, 14].into()), "▁▄█");
    }

    #[test]
    fn plain_text_has_one_line_per_member() {
        let at = Instant::now();
        let text = plain(&three(at), &History::new(at));
        assert!(
            text.contains("  n1 process=running role=leader term=3 applied=50 lag=0 revision=9\n")
        );
        assert!(text.contains("  n2 process=paused role=no-reply\n"));
        let ended = sample(at, vec![(Process::Ended("exit code 1: no".into()), None)], 0);
        assert!(plain(&ended, &History::new(at)).contains("process=ended (exit code 1: no)"));
    }
}
