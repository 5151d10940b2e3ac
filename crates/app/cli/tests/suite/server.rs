//! A running server, and the commands for it.

use std::net::TcpListener;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// A server with one member. Dropping it ends the process.
pub(crate) struct Server {
    child: Child,
    pub(crate) endpoint: String,
    _dir: tempfile::TempDir,
}

impl Server {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [client, peer] = ports.map(|port| format!("http://{}", port.local_addr().unwrap()));
        let child = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(["start", "--name", "m", "--log-level", "error", "--data-dir"])
            .arg(dir.path().join("data"))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("m={peer}")])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let server = Self { child, endpoint: client, _dir: dir };
        let deadline = Instant::now() + Duration::from_secs(60);
        while !server.run("endpoint health").status.success() {
            assert!(Instant::now() < deadline, "the server has not started in time");
        }
        server
    }

    /// The program, with the address of this server.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["--endpoints", &self.endpoint]);
        command
    }

    /// Runs a command with JSON as its output, and without a terminal.
    pub(crate) fn run(&self, line: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(line.split(' ')).args(["--endpoints", &self.endpoint, "-w", "json"]);
        command.stdin(Stdio::null()).output().unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _may_be_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}
