//! A real S3 server on loopback: one process of SeaweedFS, with one bucket and one access key.
//!
//! Caveats:
//! - For 15 seconds after each start, SeaweedFS delays all puts. So a test should start it first, and prefer pauses to kills.
//! - The kernel kills the server when the thread that has started it ends.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

use crate::certificates::Files;
use crate::server::wait_for;
use crate::{ports, tools};

/// The name of the bucket.
pub const BUCKET: &str = "backups";
/// The secret of the access key. It must not appear in any output.
pub const SECRET: &str = "secret-of-the-store";
const ACCESS_KEY: &str = "quorate";

const READY_MAX: Duration = Duration::from_secs(120);
/// The parts of the server. Each has a port for HTTP and one for gRPC.
const SERVICES: [&str; 4] = ["master", "volume", "filer", "s3"];

/// The server. Dropping it kills the process, and deletes its data.
pub struct Seaweed {
    directory: TempDir,
    certificates: Files,
    http_port: u16,
    https_port: u16,
    port_flags: Vec<String>,
    /// SeaweedFS creates these Unix sockets, and has no flag to move all of them.
    sockets: Vec<String>,
    child: Option<Child>,
}

impl Seaweed {
    /// Starts a server, and waits until its bucket exists. [`Seaweed::wait_writable`] waits until puts are fast.
    pub fn start() -> Result<Self> {
        let mut server = Self {
            directory: tempfile::tempdir()?,
            certificates: Files::new()?,
            http_port: ports::free()?,
            https_port: ports::free()?,
            port_flags: Vec::new(),
            sockets: Vec::new(),
            child: None,
        };
        for service in SERVICES {
            let http = if service == "s3" { server.http_port } else { ports::free()? };
            let grpc = ports::free()?;
            server.port_flags.push(format!("-{service}.port={http}"));
            server.port_flags.push(format!("-{service}.port.grpc={grpc}"));
            server.sockets.push(format!("/tmp/seaweedfs-{service}-{http}.sock"));
            server.sockets.push(format!("/tmp/seaweedfs-{service}-grpc-{grpc}.sock"));
        }
        fs::write(
            server.credentials_file(),
            format!("AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={SECRET}\n"),
        )?;
        server.spawn()?;
        // The first put creates the bucket. An empty one is not delayed.
        server.put("READY", "")?;
        Ok(server)
    }

    /// Returns the URL of a prefix in the bucket, with plain HTTP.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}?endpoint=http://127.0.0.1:{}", self.http_port)
    }

    /// Returns the URL of a prefix in the bucket, with TLS.
    #[must_use]
    pub fn https_url(&self, prefix: &str) -> String {
        let ca_file = self.certificates.path("ca.crt");
        format!(
            "s3://{BUCKET}/{prefix}?endpoint=https://127.0.0.1:{}&ca_file={}",
            self.https_port,
            ca_file.display()
        )
    }

    /// Returns the path of a file with the access key.
    #[must_use]
    pub fn credentials_file(&self) -> String {
        format!("{}/credentials", self.directory.path().display())
    }

    /// Waits until the server no longer delays puts.
    pub fn wait_writable(&mut self) -> Result<()> {
        self.put("READY", "yes")
    }

    /// Creates or overwrites an object without an envelope. Retries the request until it succeeds.
    pub fn put(&mut self, key: &str, content: &str) -> Result<()> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--max-time", "30", "--noproxy", "*", "--request", "PUT"]);
        curl.args([
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--user",
            &format!("{ACCESS_KEY}:{SECRET}"),
        ]);
        let hash = ring::digest::digest(&ring::digest::SHA256, content.as_bytes());
        let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        curl.args(["--header", &format!("x-amz-content-sha256: {hash}"), "--data-raw", content]);
        curl.arg(format!("http://127.0.0.1:{}/{BUCKET}/{key}", self.http_port));
        let child = self.child.as_mut().context("SeaweedFS does not run")?;
        let mut attempt = || {
            if let Some(status) = child.try_wait()? {
                bail!("SeaweedFS has ended with {status}");
            }
            let is_listening = std::net::TcpStream::connect(("127.0.0.1", self.http_port)).is_ok();
            Ok((is_listening && curl.output()?.status.success()).then_some(()))
        };
        let result = wait_for("SeaweedFS accepts a put", READY_MAX, || attempt().transpose());
        result.flatten().with_context(|| {
            fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
        })
    }

    /// Adds a user with an access key, or deletes that user. The name of the key is that of the user.
    pub fn set_access_key(&self, name: &str, secret: Option<&str>) -> Result<()> {
        let change = secret.map_or("-delete".to_owned(), |secret| {
            format!("-access_key={name} -secret_key={secret} -actions=Admin")
        });
        let script = self.directory.path().join("script");
        fs::write(&script, format!("s3.configure -user={name} {change} -apply\n"))?;
        // The first two flags have the ports of the master.
        let [http, grpc] =
            [0, 1].map(|at| self.port_flags[at].rsplit('=').next().unwrap_or_default());
        let mut shell = Command::new(tools::seaweed()?);
        shell.args(["shell", &format!("-master=127.0.0.1:{http}.{grpc}")]);
        let ended = shell.current_dir(&self.directory).stdin(File::open(script)?).output()?;
        ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
        Ok(())
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        child.kill()?;
        child.wait()?;
        for socket in &self.sockets {
            let _never_created = fs::remove_file(socket);
        }
        Ok(())
    }

    /// Kills the server if it runs. Starts it with its data and its ports, and waits until it responds.
    pub fn restart(&mut self) -> Result<()> {
        self.kill()?;
        self.spawn()?;
        self.put("READY", "")
    }

    /// Sends SIGSTOP, and waits until the process has stopped. Its sockets stay open.
    pub fn pause(&self) -> Result<()> {
        kill_process(self.pid()?, Signal::STOP)?;
        waitpid(Some(self.pid()?), WaitOptions::UNTRACED)?;
        Ok(())
    }

    /// Sends SIGCONT.
    pub fn resume(&self) -> Result<()> {
        Ok(kill_process(self.pid()?, Signal::CONT)?)
    }

    fn pid(&self) -> Result<Pid> {
        self.child.as_ref().map(Pid::from_child).context("SeaweedFS does not run")
    }

    fn spawn(&mut self) -> Result<()> {
        let log = File::create(self.directory.path().join("log"))?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(tools::seaweed()?);
        command.args(["-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-master.peers=none"]);
        command.args(["-volume.max=100", "-volume.minFreeSpace=0", "-s3", "-s3.port.iceberg=0"]);
        command.args(&self.port_flags).arg(format!("-s3.port.https={}", self.https_port));
        command.args(self.certificates.flags("-s3.cert.file=@server.crt -s3.key.file=@server.key"));
        command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET);
        command.env("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1");
        command.current_dir(&self.directory).process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.child = Some(command.spawn().context("cannot start SeaweedFS")?);
        Ok(())
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        let _gone_already = self.kill();
    }
}
