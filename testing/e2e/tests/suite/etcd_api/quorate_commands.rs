//! Runs the same commands with `quorate` and `etcdctl` on a real etcd, and compares the output.
//!
//! Commands that read must have the same output and exit code. Commands that write change the revision, so the tests
//! ignore the values of numbers in their output.

use std::ffi::OsStr;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use e2e::tools::{Version, etcd_tool, quorate};

/// A real etcd on free ports. Dropping it ends the process.
pub(super) struct Etcd {
    child: Child,
    endpoint: String,
    etcdctl: PathBuf,
    quorate: PathBuf,
    _dir: tempfile::TempDir,
}

impl Etcd {
    pub(super) fn start() -> Self {
        let etcd = etcd_tool(Version::V37, "etcd").unwrap();
        let etcdctl = etcd_tool(Version::V37, "etcdctl").unwrap();
        let quorate = quorate().unwrap().path;
        let dir = tempfile::tempdir().unwrap();
        let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [client, peer] = ports.map(|port| format!("http://{}", port.local_addr().unwrap()));
        let child = Command::new(&etcd)
            .args(["--name", "m1", "--log-level", "error", "--data-dir"])
            .arg(dir.path().join("data"))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("m1={peer}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let endpoint = client.trim_start_matches("http://").to_owned();
        let this = Self { child, endpoint, etcdctl, quorate, _dir: dir };
        let deadline = Instant::now() + Duration::from_secs(60);
        while !this.quorate(&["get", "ready"], "").status.success() {
            assert!(Instant::now() < deadline, "etcd has not started in time");
        }
        this
    }

    fn run(&self, mut command: Command, args: &[impl AsRef<OsStr>], stdin: &[u8]) -> Output {
        let mut child = command
            .args(["--endpoints", &self.endpoint])
            .args(args)
            .env("ETCDCTL_API", "3")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // If the command does not read its input, it may have ended before this write.
        let _broken_pipe = child.stdin.take().unwrap().write_all(stdin);
        child.wait_with_output().unwrap()
    }

    pub(super) fn quorate(&self, args: &[impl AsRef<OsStr>], stdin: impl AsRef<[u8]>) -> Output {
        self.run(Command::new(&self.quorate), args, stdin.as_ref())
    }

    pub(super) fn etcdctl(&self, args: &[impl AsRef<OsStr>], stdin: impl AsRef<[u8]>) -> Output {
        self.run(Command::new(&self.etcdctl), args, stdin.as_ref())
    }

    fn text(output: &Output) -> String {
        let code = output.status.code().unwrap();
        format!("{}[exit code {code}]", String::from_utf8_lossy(&output.stdout))
    }

    /// The output, the error and the exit code must be equal.
    fn same(&self, args: &[&str], stdin: &str) {
        let (theirs, ours) = (self.etcdctl(args, stdin), self.quorate(args, stdin));
        assert_eq!(Self::text(&ours), Self::text(&theirs), "{args:?} {stdin:?}");
        assert_eq!(last_error(&ours), last_error(&theirs), "{args:?} {stdin:?}");
    }

    /// The output must be equal except for numbers. The commands `before` restore the state of the store before each
    /// run.
    fn same_except_numbers(&self, before: &[&[&str]], args: &[&str], stdin: &str) {
        let prepare = || {
            for args in before {
                let output = self.etcdctl(args, "");
                assert!(output.status.success(), "{args:?}: {output:?}");
            }
        };
        prepare();
        let theirs = Self::text(&self.etcdctl(args, stdin));
        prepare();
        let ours = Self::text(&self.quorate(args, stdin));
        assert_eq!(without_numbers(&ours), without_numbers(&theirs), "{args:?} {stdin:?}");
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _may_be_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// The error message. etcdctl also prints log messages to stderr; the error is in the last line.
fn last_error(output: &Output) -> Option<String> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    stderr.lines().rev().find(|line| line.starts_with("Error: ")).map(ToOwned::to_owned)
}

/// Replaces each sequence of hexadecimal digits that contains a decimal digit by `#`.
fn without_numbers(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let run = rest.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(rest.len());
        let digits = &rest[..run];
        if run > 0 && digits.contains(|c: char| c.is_ascii_digit()) {
            out.push('#');
            rest = &rest[run..];
        } else {
            let next = run.max(c.len_utf8());
            out.push_str(&rest[..next]);
            rest = &rest[next..];
        }
    }
    out
}

pub(super) const FORMATS: [&str; 3] = ["simple", "fields", "json"];

#[test]
fn only_numbers_are_ignored() {
    assert_eq!(without_numbers("rev: 12, id 7c5f, face, k1"), "rev: #, id #, face, k#");
}

#[test]
#[ignore = "night: needs a real etcd"]
fn reads_have_the_same_output() {
    let etcd = Etcd::start();
    let odd = "v<b>&\"\\ \u{1}\té";
    for put in [["put", "a", "1"], ["put", "ab", odd], ["put", "b", "x y"], ["put", "a", "2"]] {
        assert!(etcd.quorate(&put, "").status.success());
    }
    let reads: &[&[&str]] = &[
        &["get", "a"],
        &["get", "ab"],
        &["get", "nothing"],
        &["get", "a", "--rev", "2"],
        &["get", "a", "b"],
        &["get", "a", "--prefix"],
        &["get", "", "--prefix", "--limit", "2"],
        &["get", "ab", "--from-key"],
        &["get", "a", "--prefix", "--keys-only"],
        &["get", "", "--prefix", "--sort-by", "modify", "--order", "descend"],
        &["get", "", "--prefix", "--sort-by", "VALUE", "--order", "ASCEND"],
        &["get", "", "--prefix", "--sort-by", "version"],
        &["get", "ab", "--consistency", "s"],
        &["get", "ab", "--hex"],
        &["lease", "timetolive", "1234"],
        &["member", "list"],
        &["member", "list", "--hex"],
        &["endpoint", "status"],
        &["endpoint", "hashkv"],
        &["alarm", "list"],
    ];
    for format in FORMATS {
        for read in reads {
            etcd.same(&[read, &["-w", format][..]].concat(), "");
        }
    }
    etcd.same(&["get", "a", "--print-value-only"], "");
    etcd.same(&["get", "a", "--count-only", "-w", "fields"], "");
    for tabular in [["member", "list"], ["endpoint", "status"], ["endpoint", "hashkv"]] {
        etcd.same(&[&tabular, &["-w", "table"][..]].concat(), "");
    }
}

#[test]
#[ignore = "night: needs a real etcd"]
fn errors_have_the_same_text_and_exit_code() {
    let etcd = Etcd::start();
    for put in [["put", "a", "1"], ["put", "a", "2"], ["put", "a", "3"]] {
        assert!(etcd.quorate(&put, "").status.success());
    }
    assert!(etcd.quorate(&["compact", "3"], "").status.success());
    let refusals: &[&[&str]] = &[
        &["get", "a", "--rev", "2"],
        &["get", "a", "--rev", "99"],
        &["get", ""],
        &["get", "a", "-w", "table"],
        &["get", "a", "--sort-by", "colour"],
        &["get", "a", "--order", "sideways"],
        &["get", "a", "--consistency", "x"],
        &["get", "a", "b", "--prefix"],
        &["get", "a", "--prefix", "--from-key"],
        &["get", "a", "--print-value-only", "-w", "json"],
        &["put", "a", "1", "--lease", "99"],
        &["put", "nothing", "--ignore-value"],
        &["compaction", "2"],
        &["compaction", "99"],
        &["lease", "revoke", "1234"],
        &["lease", "keep-alive", "1234", "--once"],
        &["member", "remove", "1234"],
        &["move-leader", "1234"],
    ];
    for refused in refusals {
        etcd.same(refused, "");
    }
    etcd.same(&["txn"], "\nput a 1\nput a 2\n\n\n");
    etcd.same(&["txn"], "garbage\n\n\n\n");
}

#[test]
#[ignore = "night: needs a real etcd"]
fn writes_have_the_same_output() {
    let etcd = Etcd::start();
    let fresh: &[&[&str]] =
        &[&["del", "", "--prefix"], &["put", "a", "1"], &["put", "b", "2"], &["put", "c", "3"]];
    let script = "val(\"a\") = \"1\"\nver(\"x\") = \"0\"\n\nput a \"two words\" --prev-kv\n\
                  get a b\ndel b --prev-kv\n\nget a\n\n";
    let failing = "create(\"a\") = \"0\"\n\nput a 9\n\nget c\ndel c\n\n";
    for format in FORMATS {
        let in_format = |args: &[&'static str]| [args, &["-w", format]].concat();
        let none: &[&[&str]] = &[];
        etcd.same_except_numbers(fresh, &in_format(&["put", "a", "9"]), "");
        etcd.same_except_numbers(fresh, &in_format(&["put", "a", "9", "--prev-kv"]), "");
        etcd.same_except_numbers(fresh, &in_format(&["put", "a"]), "from stdin\n");
        etcd.same_except_numbers(fresh, &in_format(&["del", "a", "--prev-kv"]), "");
        etcd.same_except_numbers(fresh, &in_format(&["del", "a", "c"]), "");
        etcd.same_except_numbers(fresh, &in_format(&["del", "nothing"]), "");
        etcd.same_except_numbers(fresh, &in_format(&["txn"]), script);
        etcd.same_except_numbers(fresh, &in_format(&["txn"]), failing);
        etcd.same_except_numbers(none, &in_format(&["lease", "grant", "100"]), "");
        etcd.same_except_numbers(none, &in_format(&["defrag"]), "");
    }
}

#[test]
#[ignore = "night: needs a real etcd"]
fn a_revoked_lease_deletes_its_keys() {
    let etcd = Etcd::start();
    let granted = etcd.quorate(&["lease", "grant", "100"], "");
    let text = String::from_utf8(granted.stdout).unwrap();
    let id = text.split_whitespace().nth(1).unwrap();
    assert!(etcd.quorate(&["put", "k", "v", "--lease", id], "").status.success());
    for format in FORMATS {
        // The remaining time can change between the two commands.
        etcd.same_except_numbers(&[], &["lease", "timetolive", id, "--keys", "-w", format], "");
        etcd.same(&["lease", "list", "-w", format], "");
        etcd.same(&["lease", "keep-alive", id, "--once", "-w", format], "");
    }
    let revoked = etcd.quorate(&["lease", "revoke", id], "");
    assert_eq!(String::from_utf8(revoked.stdout).unwrap(), format!("lease {id} revoked\n"));
    let left = etcd.etcdctl(&["get", "k"], "");
    assert!(left.stdout.is_empty());
}

#[test]
#[ignore = "night: needs a real etcd"]
fn a_lock_runs_a_command_and_returns_its_exit_code() {
    let etcd = Etcd::start();
    let shell = "echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; exit 3";
    let output = etcd.quorate(&["lock", "deploy", "--", "sh", "-c", shell], "");
    assert_eq!(output.status.code(), Some(3));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("deploy/"), "{text}");
    // The lock has been released, so etcdctl gets it immediately.
    let output = etcd.etcdctl(&["lock", "deploy", "true"], "");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "night: needs a real etcd"]
fn etcdctl_accepts_a_saved_snapshot() {
    let etcd = Etcd::start();
    for number in 0..20 {
        assert!(etcd.quorate(&["put", &format!("k{number}"), "v"], "").status.success());
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot.db");
    let saved = etcd.quorate(&["snapshot", "save", path.to_str().unwrap()], "");
    assert!(saved.status.success(), "{saved:?}");
    for format in ["simple", "fields", "json", "table"] {
        let args = ["snapshot", "status", path.to_str().unwrap(), "-w", format];
        let theirs = Command::new(etcd_tool(Version::V37, "etcdutl").unwrap()).args(args).output();
        let (theirs, ours) = (Etcd::text(&theirs.unwrap()), Etcd::text(&etcd.quorate(&args, "")));
        assert_eq!(ours, theirs, "{format}");
        assert!(ours.contains("21"), "the revision: {ours}");
    }
    let files = std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(files, 1, "the incomplete file is removed");
}
