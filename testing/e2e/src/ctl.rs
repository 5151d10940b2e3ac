//! Runs a real etcdctl on a cluster, and compares its output with the output on a real etcd.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::Cluster;
use crate::server::{POLL, Settings, wait_for};
use crate::tools::{Program, Version, etcd_tool};
use crate::transcript::{Entry, Names, Transcript};

/// The maximum duration of a command.
const COMMAND_SECONDS_MAX: u64 = 60;

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The exit code, or `None` if a signal has ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error, without the log of etcd's client.
    pub stderr: String,
}

impl Outcome {
    /// Returns standard output followed by standard error.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Returns a word of standard output. The first word has the index 0.
    pub fn word(&self, index: usize) -> Result<&str> {
        self.stdout
            .split_whitespace()
            .nth(index)
            .with_context(|| format!("no word {index} in {self:?}"))
    }
}

/// Runs one version of etcdctl on a cluster, and records commands and outputs in a transcript.
#[derive(Debug)]
pub struct Session {
    /// The cluster.
    pub cluster: Cluster,
    /// The recorded commands.
    pub transcript: Transcript,
    names: Names,
    version: Version,
    endpoints: String,
    background: Vec<Option<Background>>,
}

#[derive(Debug)]
struct Background {
    command: String,
    child: Child,
    output: PathBuf,
}

impl Drop for Background {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _reaped = self.child.wait();
    }
}

impl Session {
    /// Creates a session. All members of the cluster must be ready.
    pub fn new(cluster: Cluster, version: Version) -> Result<Self> {
        let endpoints = cluster.endpoints();
        let mut session = Self {
            cluster,
            transcript: Transcript::default(),
            names: Names::default(),
            version,
            endpoints,
            background: Vec::new(),
        };
        session.update_names()?;
        Ok(session)
    }

    /// Updates the names that replace addresses and IDs in the transcript. Call this after the members have changed.
    pub fn update_names(&mut self) -> Result<()> {
        let directory = self.cluster.directory().to_string_lossy().into_owned();
        self.names.replace(&directory, "<dir>");
        for server in &self.cluster.servers {
            let settings = &server.settings;
            self.names.replace(&settings.endpoint(), &format!("<{} client>", settings.name));
            self.names.replace(
                &format!("127.0.0.1:{}", settings.peer_port),
                &format!("<{} peer>", settings.name),
            );
        }
        // Members may become ready before the others know their names.
        wait_for("the names of all members", Duration::from_secs(15), || {
            let listed = self.member_ids().ok()?;
            let mut servers = self.cluster.servers.iter();
            servers.all(|server| listed.contains_key(&server.settings.name)).then_some(())
        })?;
        let list = self.ctl_unrecorded("member list")?;
        ensure!(list.code == Some(0), "member list: {}", list.text());
        for line in list.stdout.lines() {
            let fields: Vec<&str> = line.split(", ").collect();
            if let [id, _, name, ..] = fields[..]
                && !name.is_empty()
            {
                self.names.id(u64::from_str_radix(id, 16)?, &format!("member {name}"));
            }
        }
        Ok(())
    }

    /// Sets the names that replace the addresses of a member in the transcript.
    pub fn name_addresses(&mut self, settings: &Settings) {
        self.names.replace(&settings.endpoint(), &format!("<{} client>", settings.name));
        let peer = settings.peer_url();
        let peer = peer.strip_prefix("http://").unwrap_or(&peer);
        self.names.replace(peer, &format!("<{} peer>", settings.name));
    }

    /// Sets the name that replaces a text in the transcript from now on.
    pub fn name(&mut self, text: &str, name: &str) {
        self.names.replace(text, name);
    }

    /// Sets the name that replaces an ID in the transcript from now on. The ID is given in hexadecimal.
    pub fn name_id(&mut self, hex: &str, name: &str) -> Result<()> {
        self.names.id(u64::from_str_radix(hex, 16)?, name);
        Ok(())
    }

    /// Returns the IDs of the members by their names.
    pub fn member_ids(&self) -> Result<BTreeMap<String, String>> {
        let list = self.ctl_unrecorded("member list")?;
        ensure!(list.code == Some(0), "member list: {}", list.text());
        let lines = list.stdout.lines().map(|line| line.split(", ").collect::<Vec<_>>());
        Ok(lines
            .filter(|fields| fields.len() > 2)
            .map(|f| (f[2].to_owned(), f[0].to_owned()))
            .collect())
    }

    /// Waits until a member reports that it leads, and returns its name.
    pub fn leader(&self) -> Result<String> {
        let mut status = String::new();
        let found = wait_for("a leader", Duration::from_secs(15), || {
            for server in &self.cluster.servers {
                let endpoint = server.settings.endpoint();
                let line = format!("--endpoints={endpoint} endpoint status -w json");
                status =
                    self.ctl_unrecorded(&line).map(|outcome| outcome.stdout).unwrap_or_default();
                let leader = json_field(&status, "leader");
                if leader.is_some() && leader == json_field(&status, "member_id") {
                    return Some(server.settings.name.clone());
                }
            }
            None
        });
        found.with_context(|| format!("endpoint status: {status}"))
    }

    /// Returns the endpoint of a member.
    pub fn endpoint(&self, name: &str) -> Result<String> {
        let servers = &mut self.cluster.servers.iter();
        let server = servers.find(|server| server.settings.name == name);
        Ok(server.with_context(|| format!("no member {name}"))?.settings.endpoint())
    }

    /// Sets the endpoints for all following commands that do not name any.
    pub fn use_endpoints(&mut self, endpoints: &str) {
        endpoints.clone_into(&mut self.endpoints);
    }

    /// Runs `etcdctl LINE` and records it. The line is split at spaces, except within single quotes.
    pub fn ctl(&mut self, line: &str) -> Result<Outcome> {
        self.ctl_with_input(line, "")
    }

    /// Runs `etcdctl LINE` with this standard input, and records it.
    pub fn ctl_with_input(&mut self, line: &str, input: &str) -> Result<Outcome> {
        let outcome = self.run("etcdctl", line, input, COMMAND_SECONDS_MAX)?;
        let text = outcome.text();
        self.record(line, outcome.code, &text);
        Ok(outcome)
    }

    /// Runs `etcdctl LINE` and records the output with sorted lines. This is for lists whose order depends on IDs.
    pub fn ctl_sorted(&mut self, line: &str) -> Result<Outcome> {
        let outcome = self.run("etcdctl", line, "", COMMAND_SECONDS_MAX)?;
        let named = self.names.apply(&outcome.text());
        let mut lines: Vec<&str> = named.lines().collect();
        lines.sort_unstable();
        self.record(line, outcome.code, &lines.join("\n"));
        Ok(outcome)
    }

    /// Runs `etcdctl LINE` without recording it.
    pub fn ctl_unrecorded(&self, line: &str) -> Result<Outcome> {
        self.run("etcdctl", line, "", COMMAND_SECONDS_MAX)
    }

    /// Runs a subcommand of the server's program, such as `quorate snapshot`, without recording it.
    pub fn run_subcommand(&self, program: &Program, line: &str) -> Result<Outcome> {
        let mut command = Command::new(&program.path);
        command.args(words(line)?).current_dir(self.cluster.directory());
        outcome_of(command, line, "", COMMAND_SECONDS_MAX)
    }

    /// Runs `etcdctl LINE` without recording it. The command may take five times as long as others.
    pub fn ctl_slow(&self, line: &str) -> Result<Outcome> {
        self.run("etcdctl", line, "", 5 * COMMAND_SECONDS_MAX)
    }

    /// Runs `endpoint status -w json` for all members. Records only the fields that two correct servers have in
    /// common. Sizes, versions and indexes may differ.
    pub fn ctl_status(&mut self) -> Result<String> {
        let outcome = self.ctl_unrecorded("endpoint status --cluster -w json")?;
        let mut kept = String::new();
        for field in ["\"revision\":", "\"leader\":", "\"isLearner\":", "\"errors\":"] {
            for rest in outcome.stdout.split(field).skip(1) {
                let end = rest.find([',', '}']).unwrap_or(rest.len());
                kept.push_str(&format!("{field}{}\n", &rest[..end]));
            }
        }
        self.record("endpoint status --cluster", outcome.code, &kept);
        Ok(outcome.stdout)
    }

    /// Runs `etcdutl LINE`, which works on files, without recording it.
    pub fn utl(&self, line: &str) -> Result<Outcome> {
        self.run("etcdutl", line, "", COMMAND_SECONDS_MAX)
    }

    /// Adds an entry to the transcript.
    pub fn record(&mut self, command: &str, code: Option<i32>, output: &str) {
        let entry =
            Entry { command: self.names.apply(command), code, output: self.names.apply(output) };
        self.transcript.entries.push(entry);
    }

    /// Retries a command until its outcome satisfies `done`. Records only the last time.
    pub fn until(
        &mut self,
        line: &str,
        timeout: Duration,
        done: impl Fn(&Outcome) -> bool,
    ) -> Result<Outcome> {
        let end = Instant::now() + timeout;
        loop {
            let outcome = self.ctl_unrecorded(line)?;
            if done(&outcome) {
                let text = outcome.text();
                self.record(line, outcome.code, &text);
                return Ok(outcome);
            }
            ensure!(Instant::now() < end, "not within {timeout:?}: {line}: {outcome:?}");
            std::thread::sleep(POLL);
        }
    }

    /// Starts `etcdctl LINE` in the background. Returns a number for the other functions.
    pub fn start(&mut self, line: &str) -> Result<usize> {
        let number = self.background.len();
        let output = self.cluster.file(&format!("background-{number}.txt"));
        let file = File::create(&output)?;
        let etcdctl = self.command("etcdctl", line)?;
        // A test that runs in the background of a shell ignores SIGINT, and so would its child processes.
        let mut command = Command::new("env");
        command.arg("--default-signal=INT").arg(etcdctl.get_program()).args(etcdctl.get_args());
        let variables = etcdctl.get_envs().filter_map(|(name, value)| Some((name, value?)));
        let child = command
            .envs(variables)
            .current_dir(self.cluster.directory())
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?;
        self.background.push(Some(Background { command: line.to_owned(), child, output }));
        Ok(number)
    }

    fn running(&mut self, number: usize) -> Result<&mut Background> {
        self.background
            .get_mut(number)
            .and_then(Option::as_mut)
            .context("there is no such command in the background")
    }

    /// Waits until a command in the background has printed `text`. Returns its output up to now.
    pub fn wait_output(&mut self, number: usize, text: &str, timeout: Duration) -> Result<String> {
        let path = self.running(number)?.output.clone();
        let read =
            || std::fs::read(&path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let found =
            wait_for("output", timeout, || read().ok().filter(|printed| printed.contains(text)));
        found.with_context(|| format!("waiting for {text:?}, printed: {:?}", read()))
    }

    /// Interrupts a command in the background and records it. Returns its output.
    pub fn stop(&mut self, number: usize) -> Result<String> {
        self.interrupt(number)?;
        self.finish(number)
    }

    /// Interrupts a command in the background without recording it. Returns its output.
    pub fn stop_unrecorded(&mut self, number: usize) -> Result<String> {
        self.interrupt(number)?;
        Ok(self.ended(number)?.2)
    }

    fn interrupt(&mut self, number: usize) -> Result<()> {
        let pid = i32::try_from(self.running(number)?.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.context("a process id")?, Signal::INT)?;
        Ok(())
    }

    /// Waits until a command in the background ends, and records it. Returns its output.
    pub fn finish(&mut self, number: usize) -> Result<String> {
        let (command, code, printed) = self.ended(number)?;
        self.record(&command, code, &printed);
        Ok(printed)
    }

    /// Waits until a command in the background ends. Returns the command, its exit code and its output.
    fn ended(&mut self, number: usize) -> Result<(String, Option<i32>, String)> {
        let mut background = self
            .background
            .get_mut(number)
            .and_then(Option::take)
            .context("there is no such command in the background")?;
        let timeout = Duration::from_secs(COMMAND_SECONDS_MAX);
        let status =
            wait_for(&background.command, timeout, || background.child.try_wait().ok().flatten())?;
        let printed = String::from_utf8_lossy(&std::fs::read(&background.output)?).into_owned();
        Ok((background.command.clone(), status.code(), without_client_log(&printed)))
    }

    fn command(&self, program: &str, line: &str) -> Result<Command> {
        // etcd 3.4 does not include etcdutl.
        let version = match (program, self.version) {
            ("etcdutl", Version::V34) => Version::V35,
            (_, version) => version,
        };
        let mut command = Command::new(etcd_tool(version, program)?);
        if program == "etcdctl" && !line.contains("--endpoints") {
            command.args(["--endpoints", &self.endpoints]);
        }
        command.args(words(line)?).env("ETCDCTL_API", "3").current_dir(self.cluster.directory());
        Ok(command)
    }

    fn run(&self, program: &str, line: &str, input: &str, seconds_max: u64) -> Result<Outcome> {
        outcome_of(self.command(program, line)?, line, input, seconds_max)
    }
}

fn outcome_of(mut command: Command, line: &str, input: &str, seconds_max: u64) -> Result<Outcome> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {command:?}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes())?;
    }
    let pid = child.id();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let Ok(output) = receiver.recv_timeout(Duration::from_secs(seconds_max)) else {
        if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
            kill_process(pid, Signal::KILL)?;
        }
        bail!("{line}: still running after {seconds_max} s");
    };
    let output = output?;
    Ok(Outcome {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: without_client_log(&String::from_utf8_lossy(&output.stderr)),
    })
}

/// Removes the lines that etcd's Go client logs.
fn without_client_log(text: &str) -> String {
    let is_log = |line: &&str| {
        (line.starts_with("{\"level\":") && !line.starts_with("{\"level\":\"fatal\""))
            || line.starts_with("WARNING: 2")
    };
    let kept = text.lines().filter(|line| !is_log(line));
    kept.fold(String::new(), |all, line| all + line + "\n")
}

/// Returns the value of the first field with this name. The value must be a number.
fn json_field<'a>(json: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = json.split_once(&format!("\"{name}\":"))?;
    rest.split([',', '}']).next()
}

/// Splits a line at spaces, except within single quotes.
fn words(line: &str) -> Result<Vec<String>> {
    let mut all = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for c in line.chars() {
        match c {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => all.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    ensure!(!quoted, "unclosed quote: {line}");
    all.extend(word);
    Ok(all)
}

/// Runs a script on a new cluster of each program at the same time, and compares the transcripts.
pub fn compare(
    oracle: &Program,
    subject: &Program,
    version: Version,
    members: usize,
    script: impl Fn(&mut Session) -> Result<()> + Sync,
) -> Result<()> {
    let (expected, found) = both(
        || run_script(oracle, version, members, &script),
        || run_script(subject, version, members, &script),
    )?;
    ensure!(!expected.entries.is_empty(), "the script has recorded nothing");
    if let Some(difference) = expected.difference(&found) {
        bail!("the output of etcdctl differs (- etcd, + the server under test):\n{difference}");
    }
    Ok(())
}

/// Runs a function for the real etcd and one for the server under test at the same time.
pub fn both<T: Send>(
    on_oracle: impl FnOnce() -> Result<T> + Send,
    on_subject: impl FnOnce() -> Result<T> + Send,
) -> Result<(T, T)> {
    let (oracle, subject) = std::thread::scope(|scope| {
        let oracle = scope.spawn(on_oracle);
        let subject = on_subject();
        let oracle = oracle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        (oracle, subject)
    });
    Ok((oracle.context("on a real etcd")?, subject.context("on the server under test")?))
}

fn run_script(
    program: &Program,
    version: Version,
    members: usize,
    script: &impl Fn(&mut Session) -> Result<()>,
) -> Result<Transcript> {
    let mut session = Session::new(Cluster::start(program, members)?, version)?;
    let result = script(&mut session).and_then(|()| session.cluster.check_alive());
    let log = || {
        session
            .cluster
            .servers
            .iter()
            .map(|server| server.log_end())
            .collect::<Vec<_>>()
            .join("\n--\n")
    };
    result.with_context(|| format!("logs:\n{}", log()))?;
    Ok(session.transcript)
}

#[cfg(test)]
mod tests {
    use super::words;

    #[test]
    fn a_line_is_split_at_spaces_outside_of_quotes() {
        assert_eq!(words("put a 'b c' ''").unwrap(), ["put", "a", "b c", ""]);
        assert!(words("put 'a").is_err());
    }
}
