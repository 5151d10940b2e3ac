//! One pod: the container of a pod template, in its own namespaces for the network, mounts and processes.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::chart::{Objects, items, text};
use crate::namespaces;
use crate::network::call;
use crate::shell::{Running, output};

pub(super) struct Pod {
    pub(super) name: String,
    pub(super) address: String,
    /// The name of its network namespace, and of its link at the bridge.
    pub(super) link: String,
    pub(super) spec: Value,
    root: PathBuf,
    log: PathBuf,
    /// The commands of a shell that assemble its file system.
    mounts: Vec<String>,
    environment: BTreeMap<String, String>,
    pub(super) process: Option<Running>,
}

/// The decoded value of a key of a Secret.
pub(super) fn secret(objects: &Objects, name: &str, key: &str) -> Result<String> {
    let encoded = objects.get("Secret", name)?["data"][key]
        .as_str()
        .with_context(|| format!("{name} has no {key}"))?;
    Ok(String::from_utf8(BASE64_STANDARD.decode(encoded)?)?)
}

impl Pod {
    /// Prepares a pod. `host` is the last byte of its address. Its volume and the file `hosts` are in `directory`.
    pub(super) fn new(
        name: String,
        host: u8,
        spec: &Value,
        objects: &Objects,
        directory: &Path,
    ) -> Result<Self> {
        let mut pod = Self {
            address: format!("10.77.0.{host}"),
            link: format!("pod{host}"),
            spec: spec.clone(),
            root: directory.join(format!("root-{host}")),
            log: directory.join(format!("{name}.log")),
            name,
            mounts: Vec::new(),
            environment: BTreeMap::new(),
            process: None,
        };
        namespaces::add_host(&pod.link, &pod.address)?;
        pod.prepare_files(objects, directory)?;
        pod.prepare_environment(objects)?;
        Ok(pod)
    }

    pub(super) fn container(&self) -> &Value {
        &self.spec["containers"][0]
    }

    fn mount(&mut self, source: &Path, path: &str) -> Result<()> {
        let target = self.root.join(&path[1..]);
        fs::create_dir_all(target.parent().context("a path")?)?;
        if source.is_dir() { fs::create_dir_all(&target) } else { fs::write(&target, "") }?;
        self.mounts.push(format!("mount --bind '{}' '{}'", source.display(), target.display()));
        Ok(())
    }

    fn prepare_files(&mut self, objects: &Objects, directory: &Path) -> Result<()> {
        ensure!(self.container()["securityContext"]["readOnlyRootFilesystem"] == true);
        self.mounts.push(format!("mount --bind -o ro '{0}' '{0}'", self.root.display()));
        self.mount(&crate::tools::quorate()?.path, "/quorate")?;
        self.mount(&directory.join("hosts"), "/etc/hosts")?;
        // Unlike the binary in the image, that of the tests needs libraries.
        for path in ["/proc", "/dev/null", "/lib", "/lib64", "/usr/lib"] {
            if Path::new(path).exists() {
                self.mount(Path::new(path), path)?;
            }
        }
        let spec = self.spec.clone();
        let number =
            |value: &Value| anyhow::Ok(u32::try_from(value.as_u64().context("a number")?)?);
        let give_to_group = |path: &Path, mode| {
            chown(path, None, Some(number(&spec["securityContext"]["fsGroup"])?))?;
            anyhow::Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
        };
        for mount in items(&spec["containers"][0]["volumeMounts"]) {
            let path = text(&mount["mountPath"]);
            let Some(volume) =
                items(&spec["volumes"]).find(|volume| volume["name"] == mount["name"])
            else {
                let claim = directory.join(format!("{}-{}", text(&mount["name"]), self.name));
                fs::create_dir_all(claim.join("lost+found"))?;
                give_to_group(&claim, 0o2775)?;
                self.mount(&claim, path)?;
                continue;
            };
            let name = text(&volume["secret"]["secretName"]);
            let target = self.root.join(&path[1..]);
            fs::create_dir_all(&target)?;
            for key in objects.get("Secret", name)?["data"].as_object().context("no data")?.keys() {
                fs::write(target.join(key), secret(objects, name, key)?)?;
                give_to_group(&target.join(key), number(&volume["secret"]["defaultMode"])?)?;
            }
        }
        Ok(())
    }

    fn prepare_environment(&mut self, objects: &Objects) -> Result<()> {
        for variable in items(&self.container()["env"].clone()) {
            let from = &variable["valueFrom"];
            let value = if let Some(source) = from.get("secretKeyRef") {
                secret(objects, text(&source["name"]), text(&source["key"]))?
            } else if let Some(source) = from.get("configMapKeyRef") {
                text(
                    &objects.get("ConfigMap", text(&source["name"]))?["data"][text(&source["key"])],
                )
                .to_owned()
            } else if from["fieldRef"]["fieldPath"] == "metadata.name" {
                self.name.clone()
            } else {
                self.expand(variable["value"].as_str().with_context(|| variable.to_string())?)
            };
            self.environment.insert(text(&variable["name"]).to_owned(), value);
        }
        Ok(())
    }

    fn expand(&self, word: &str) -> String {
        self.environment
            .iter()
            .fold(word.to_owned(), |word, (name, value)| word.replace(&format!("$({name})"), value))
    }

    fn in_network(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(namespaces::nsenter_option(&self.link));
        command
    }

    /// Runs its further arguments in the container, as the process with the id 1.
    pub(super) fn command(&self) -> Command {
        let user = &self.spec["securityContext"];
        let script = format!(
            "{}; exec chroot --userspec={}:{} --groups={} '{}' \"$@\"",
            self.mounts.join("; "),
            user["runAsUser"],
            user["runAsGroup"],
            user["fsGroup"],
            self.root.display()
        );
        let mut command = self.in_network();
        command.args(["unshare", "--pid", "--fork", "--mount-proc", "sh", "-ec", &script, "sh"]);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").envs(&self.environment);
        command
    }

    pub(super) fn start_container(&mut self) -> Result<()> {
        let words = items(&self.container()["command"]).chain(items(&self.container()["args"]));
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = self.command();
        command.args(words.map(|word| self.expand(text(word)))).stdin(Stdio::null()).stderr(log);
        self.process = Some(Running(command.spawn()?));
        Ok(())
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        let parent = self.process.as_ref().context("no container")?.0.id();
        let child = output(Command::new("pgrep").args(["--parent", &parent.to_string()]))?;
        Ok(kill_process(Pid::from_raw(child.parse()?).context("a process id")?, signal)?)
    }

    /// Runs a probe of the container. The error contains the response.
    pub(super) fn probe(&self, kind: &str) -> Result<String> {
        let probe = &self.container()[kind];
        let port = items(&self.container()["ports"])
            .find(|port| port["name"] == probe["httpGet"]["port"])
            .context("no such port")?;
        let url = format!(
            "http://{}:{}{}",
            self.address,
            port["containerPort"],
            text(&probe["httpGet"]["path"])
        );
        let timeout = probe["timeoutSeconds"].to_string();
        output(self.in_network().args([
            "curl",
            "--silent",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--max-time",
            &timeout,
            &url,
        ]))
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        if self.signal(Signal::KILL).is_ok()
            && let Some(process) = &mut self.process
        {
            let _status = process.0.wait();
        }
        call("ip", &format!("link delete {}", self.link));
    }
}
