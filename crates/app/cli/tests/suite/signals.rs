//! Signals that tools for monitoring and log rotation send must not end a member, nor must a closed log. And systemd
//! learns when the member is ready.

use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

const PATIENCE: Duration = Duration::from_secs(60);

/// A process that is killed at the end of the test.
struct Member(Child);

impl Member {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill();
        let _reaped = self.0.wait();
    }
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < end, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn only_sigterm_and_sigint_stop_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let systemd = UnixDatagram::bind(dir.path().join("systemd")).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let child = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["start", "--data-dir", "data", "--log-outputs", "stderr,log"])
        .args(["--listen-client-urls", "http://127.0.0.1:0"])
        .args(["--listen-peer-urls", "http://127.0.0.1:0"])
        .current_dir(dir.path())
        .env("NOTIFY_SOCKET", dir.path().join("systemd"))
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut member = Member(child);
    let mut lines = BufReader::new(member.0.stderr.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("starting Quorate"));
    assert!(lines.any(|line| line.unwrap().contains("ready to serve client requests")));
    let mut message = [0; 100];
    let len = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..len], b"READY=1");
    // Nothing reads the log of this process any more.
    drop(lines);
    member.signal(Signal::PIPE);
    for (signal, name) in
        [(Signal::HUP, "SIGHUP"), (Signal::USR1, "SIGUSR1"), (Signal::USR2, "SIGUSR2")]
    {
        member.signal(signal);
        wait_for(name, || std::fs::read_to_string(&log).unwrap().contains(name));
    }
    assert!(member.0.try_wait().unwrap().is_none(), "the member still runs");
    member.signal(Signal::TERM);
    let mut status = None;
    wait_for("the member stops", || {
        status = member.0.try_wait().unwrap();
        status.is_some()
    });
    assert!(status.unwrap().success(), "{status:?}");
}

/// Returns when the member is ready. Its log is the file `log`.
fn start_like_the_demo(dir: &Path) -> Member {
    let child = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["start", "--log-outputs", "log"])
        .args(["--listen-client-urls", "http://127.0.0.1:0"])
        .args(["--listen-peer-urls", "http://127.0.0.1:0"])
        .current_dir(dir)
        .env(daemon::STOP_WITH_STDIN_VARIABLE, "1")
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let member = Member(child);
    let log = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    wait_for("the member is ready", || log().contains("ready to serve"));
    member
}

#[test]
fn a_member_of_the_demo_stops_when_its_pipe_closes() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = start_like_the_demo(dir.path());
    drop(member.0.stdin.take());
    wait_for("the member stops", || member.0.try_wait().unwrap().is_some());
    assert!(member.0.wait().unwrap().success());
}

#[test]
fn a_quick_build_says_once_that_it_is_not_for_measurements() {
    let dir = tempfile::tempdir().unwrap();
    let _member = start_like_the_demo(dir.path());
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert_eq!(log.matches("not for measurements").count(), usize::from(cfg!(debug_assertions)));
}

#[test]
fn sigterm_stops_a_member_that_still_waits_for_a_leader() {
    let dir = tempfile::tempdir().unwrap();
    let child = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["start", "--name", "a", "--log-outputs", "log", "--election-timeout", "50000"])
        .args(["--listen-client-urls", "http://127.0.0.1:0"])
        .args(["--listen-peer-urls", "http://127.0.0.1:0"])
        .args(["--initial-cluster", "a=http://localhost:2380,b=http://127.0.0.1:1"])
        .current_dir(dir.path())
        .spawn()
        .unwrap();
    let mut member = Member(child);
    let log = || std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    wait_for("the member runs", || log().contains("cannot reach peer"));
    member.signal(Signal::USR1);
    wait_for("the member handles signals", || log().contains("SIGUSR1"));
    member.signal(Signal::TERM);
    assert!(member.0.wait().unwrap().success(), "{}", log());
}
