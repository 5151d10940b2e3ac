//! Golden scripts: `tests/golden/*.txt` contain blocks of commands, `---`, and the expected output of all replicas.
//!
//! With `RAFT_UPDATE_GOLDEN=1` the test replaces the expected output by the current one. Review the difference before
//! you commit it.
//!
//! These commands describe the group, and come first:
//!
//! - `voters N`
//! - `pre_vote off`, `check_quorum off`, `recent_bytes N`: settings
//! - `log N TERMS...`: the terms of the entries in the log of replica N
//!
//! All other commands are steps:
//!
//! - `campaign N`, `timeout N`, `read N CTX`, `transfer N TO`, `truncate N INDEX`: inputs
//! - `propose N WORDS...`, `leave N`, `change N [explicit|implicit] STEPS...`: proposals. A step is `+4` (add a voter),
//!   `~4` (add a learner) or `-4` (remove).
//! - `sync N`: completes the writes of a replica
//! - `deliver A B`, `drop A B`: delivers or drops the messages from A to B
//! - `settle [N...]`: completes all writes and delivers all messages, until nothing is left to do
//! - `pass MS`: advances the time
//! - `uninitialized N`: starts a replica without data
//! - `older N`: restarts a replica with the disk that it had when the group was bootstrapped
//! - `status`: shows all replicas
//!
//! In the output, `7@5` is the entry with index 7 and term 5, and `1->2 t5` is a message from replica 1 to replica 2 in
//! term 5.

use std::path::Path;

use quorate_raft::{
    Config, Input, LogIndex, LogPosition, Membership, MembershipChange, MembershipStep, Payload,
    Restored, Transition,
};

use crate::cluster::{Cluster, data, id};

#[derive(Default)]
struct Script {
    settings: Vec<(String, u64)>,
    logs: Vec<Vec<u64>>,
    cluster: Option<Cluster>,
}

impl Script {
    fn cluster(&mut self) -> &mut Cluster {
        let settings = self.settings.clone();
        let logs: Vec<&[u64]> = self.logs.iter().map(Vec::as_slice).collect();
        self.cluster.get_or_insert_with(|| {
            let term = logs.iter().filter_map(|log| log.last()).max().copied().unwrap_or(1);
            Cluster::with_logs(&logs, term, |config| configure(config, &settings))
        })
    }

    fn run(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |place: usize| -> u64 { words[place].parse().expect("a number") };
        match words[0] {
            "voters" => self.logs = vec![Vec::new(); words[1].parse().expect("a number")],
            "pre_vote" | "check_quorum" => self.settings.push((words[0].to_owned(), 0)),
            "recent_bytes" => self.settings.push((words[0].to_owned(), number(1))),
            "log" => {
                let place: usize = words[1].parse().expect("a number");
                self.logs[place - 1] =
                    words[2..].iter().map(|term| term.parse().expect("a term")).collect();
            }
            "campaign" => self.cluster().step(number(1), Input::Campaign),
            "timeout" => self.cluster().step(number(1), Input::Timeout),
            "pass" => self.cluster().pass(number(1)),
            "propose" => {
                let payloads = words[2..].iter().map(|word| data(word)).collect();
                self.proposed(number(1), payloads);
            }
            "change" => {
                let change = change(&words[2..]);
                self.proposed(number(1), vec![Payload::membership(change)]);
            }
            "leave" => {
                let change = MembershipChange::leave_joint();
                self.proposed(number(1), vec![Payload::membership(change)]);
            }
            "read" => self.cluster().step(number(1), Input::ReadIndex(number(2))),
            "transfer" => {
                let to = id(number(2));
                self.cluster().step(number(1), Input::TransferLeadership { to });
            }
            "sync" => self.cluster().sync(number(1)),
            "deliver" => self.cluster().deliver(number(1), number(2)),
            "drop" => drop(self.cluster().take(number(1), number(2))),
            "settle" if words.len() > 1 => {
                let among: Vec<u64> = (1..words.len()).map(number).collect();
                self.cluster().settle_among(&among);
            }
            "settle" => self.cluster().settle(),
            "uninitialized" => {
                let settings = self.settings.clone();
                let configure = |config: &mut Config| configure(config, &settings);
                self.cluster().start(number(1), Restored::uninitialized(), configure);
            }
            "older" => {
                let settings = self.settings.clone();
                let initial_members = Membership::of_voters((1..=self.logs.len() as u64).map(id));
                let configure = |config: &mut Config| configure(config, &settings);
                self.cluster().start(number(1), Restored::bootstrap(initial_members), configure);
            }
            "truncate" => {
                let index = LogIndex(number(2));
                let term = self.cluster().raft(number(1)).term_at(index).expect("in the log");
                let position = LogPosition { index, term };
                self.cluster().step(number(1), Input::Truncate(position));
            }
            "status" => self.status(),
            other => panic!("no command {other}"),
        }
    }

    fn proposed(&mut self, n: u64, payloads: Vec<Payload>) {
        if let Err(refused) = self.cluster().propose(n, payloads) {
            self.cluster().trace.push(format!("{n} refuses: {refused}"));
        }
    }

    fn status(&mut self) {
        let cluster = self.cluster();
        let lines: Vec<String> = cluster
            .members
            .values()
            .map(|member| {
                let raft = &member.raft;
                format!(
                    "{} {:?} term {} log ({}, {}] committed {} durable {} {}",
                    raft.id(),
                    raft.role(),
                    raft.term(),
                    raft.truncated(),
                    raft.last(),
                    raft.committed(),
                    raft.durable(),
                    raft.membership()
                )
            })
            .collect();
        cluster.trace.extend(lines);
    }
}

fn configure(config: &mut Config, settings: &[(String, u64)]) {
    for (name, value) in settings {
        match name.as_str() {
            "pre_vote" => config.pre_vote = false,
            "check_quorum" => config.check_quorum = false,
            _ => config.recent_bytes_max = usize::try_from(*value).expect("small"),
        }
    }
}

fn change(words: &[&str]) -> MembershipChange {
    let mut change = MembershipChange::default();
    for word in words {
        let (kind, n) = word.split_at(1);
        let step = match kind {
            "+" => MembershipStep::AddVoter,
            "~" => MembershipStep::AddLearner,
            "-" => MembershipStep::Remove,
            _ if *word == "explicit" => {
                change.transition = Transition::JointExplicit;
                continue;
            }
            _ => {
                change.transition = Transition::JointImplicit;
                continue;
            }
        };
        change.steps.push(step(id(n.parse().expect("a number"))));
    }
    change
}

/// Runs a script, and returns it with the current output.
fn replay(text: &str) -> String {
    let mut script = Script::default();
    let mut out = String::new();
    let mut in_output = false;
    let flush = |script: &mut Script, out: &mut String| {
        for line in script.cluster().trace.drain(..) {
            out.push_str(&line);
            out.push('\n');
        }
        out.push('\n');
    };
    for line in text.lines() {
        match line {
            "---" => {
                out.push_str("---\n");
                flush(&mut script, &mut out);
                in_output = true;
            }
            "" => in_output = false,
            _ if in_output => {}
            _ => {
                out.push_str(line);
                out.push('\n');
                if !line.starts_with('#') {
                    script.run(line);
                }
            }
        }
    }
    out
}

#[test]
fn golden_scripts_have_the_expected_output() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut paths: Vec<_> = std::fs::read_dir(&folder)
        .expect("the folder exists")
        .map(|file| file.expect("readable").path())
        .collect();
    paths.sort();
    assert!(paths.len() >= 8, "some scripts are missing");
    let update = std::env::var_os("RAFT_UPDATE_GOLDEN").is_some();
    for path in paths {
        let text = std::fs::read_to_string(&path).expect("readable");
        let current = replay(&text);
        if update {
            std::fs::write(&path, &current).expect("writable");
        } else {
            assert!(text == current, "{} differs. Current output:\n{current}", path.display());
        }
    }
}
