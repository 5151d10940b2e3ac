//! No change of a target hides a moment or ends its encryption, and tenants learn nothing about it.

use std::fs;

use anyhow::{Context, Result, ensure};
use client::{Client, Config, Safety};
use e2e::cluster::Cluster;
use e2e::follow::eventually;
use e2e::rpc::block_on;
use e2e::shell::{command, json, output, refused, run};
use e2e::tools::quorate;
use proto::quorate::v1 as pb;

/// One node, and the directories `a`, `b` and `c` and the file `key` beside it.
pub(super) struct Site(pub(super) Cluster);

impl Site {
    pub(super) fn start(flags: &[&str]) -> Result<Self> {
        let site = Self(Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]).with(flags), 1)?);
        for name in ["a", "b", "c"] {
            fs::create_dir(site.0.file(name))?;
        }
        fs::write(site.0.file("key"), "5e".repeat(32))?;
        Ok(site)
    }

    /// Runs commands. `@` is the directory of the node's files.
    pub(super) fn run(&self, lines: &str) -> Result<String> {
        run(&self.0.endpoints(), &lines.replace('@', &format!("{}/", self.0.directory().display())))
    }

    /// Writes a value to `default`, waits for its upload, and returns its revision.
    fn back_up(&self, value: &str) -> Result<i64> {
        let put = json(self.run(&format!("put k {value} -w json")))?;
        let revision = put["header"]["revision"].as_i64().context("no revision")?;
        eventually("the upload", || {
            let shown = json(self.run("keyspace show default -w json"))?;
            ensure!(shown["backup"]["revision"] == revision, "{shown}");
            Ok(revision)
        })
    }

    /// Restores `default` under a new name, which must be its value.
    fn restores(&self, moment: &str, value: &str) -> Result<()> {
        let found = self.run(&format!(
            "backup restore default --as={value}{moment}; get k --keyspace={value} --print-value-only"
        ))?;
        ensure!(found == value, "{moment}: {found}");
        Ok(())
    }

    fn archive(&self) -> Result<serde_json::Value> {
        Ok(json(self.run("backup status -w json"))?["targets"][0]["archive"].take())
    }

    /// The last letter of the URL to which a keyspace is backed up.
    fn store_of(&self, name: &str) -> Result<Option<char>> {
        let shown = json(self.run(&format!("keyspace show {name} -w json")))?;
        Ok(shown["backup"]["url"].as_str().and_then(|url| url.chars().last()))
    }
}

#[test]
#[ignore = "ci: starts a server"]
fn each_spelling_of_a_store_continues_its_archive() -> Result<()> {
    let site = Site::start(&[])?;
    site.run("backup enable file://@a --encryption-key=@key --interval=100ms")?;
    let revision = site.back_up("old")?;
    let archive = site.archive()?;
    fs::write(site.0.file("same"), format!("\u{feff}{}\r\n", "5E".repeat(32)))?;
    for url in ["file://@a/", "FILE://@/./%61", "@a/."] {
        site.run(&format!("backup enable {url} --encryption-key=@same"))?;
        assert_eq!(site.archive()?, archive, "{url}");
    }
    site.back_up("new")?;
    let listed = json(site.run("backup list -w json"))?;
    assert_eq!(listed["archives"][0]["chains"].as_array().map(Vec::len), Some(1), "{listed}");
    site.restores(&format!(" --rev={revision}"), "old")
}

#[test]
#[ignore = "ci: starts a server"]
fn the_moments_of_all_earlier_targets_remain() -> Result<()> {
    let site = Site::start(&[])?;
    let mut moments = Vec::new();
    for (change, value) in [
        ("backup enable @a --interval=100ms", "first"),
        ("backup enable @b", "second"),
        ("backup disable; backup enable file://@a/ --interval=100ms", "third"),
        ("backup enable @c --keyspace=default", "own"),
    ] {
        site.run(change)?;
        moments.push((site.back_up(value)?, value));
        // The next base must not have this revision.
        site.run("put other v")?;
    }
    site.back_up("newest")?;
    site.run("backup disable --keyspace=default; backup disable")?;
    let listed = json(site.run("backup list -w json"))?;
    assert_eq!(listed["archives"].as_array().map(Vec::len), Some(3), "{listed}");
    site.run(&format!("backup export default @old.db --rev={}", moments[1].0))?;
    for (revision, value) in &moments {
        site.restores(&format!(" --rev={revision}"), value)?;
    }

    // The newest state may be in a store that is gone, so an older one is no answer until that store is forgotten.
    site.restores("", "newest")?;
    fs::remove_dir_all(site.0.file("c"))?;
    refused(site.run("backup restore default --as=guess"), "backup disable --url file://")?;
    site.run("backup disable --url=file://@c/; backup delete default --yes")?;
    refused(site.run("backup list"), "no backup of any keyspace")
}

#[test]
#[ignore = "ci: starts a server"]
fn no_copy_of_an_encrypted_keyspace_reaches_a_plain_target() -> Result<()> {
    let site = Site::start(&[])?;
    site.run("keyspace create bank cache; backup disable --keyspace=cache")?;
    site.run(
        "backup enable @b --keyspace=bank --encryption-key=@key --interval=100ms; backup enable @a",
    )?;
    site.run("keyspace copy bank copied; keyspace copy cache left-out; backup save @saved")?;
    site.run("backup restore bank --as=restored; backup restore bank --from=@saved --as=imported")?;
    site.run("keyspace copy bank undone; backup save @again; keyspace delete undone --yes")?;
    site.run("backup restore undone --from=@again --reuse-name")?;
    for name in ["copied", "restored", "imported", "undone"] {
        assert_eq!(site.store_of(name)?, Some('b'), "{name}");
    }
    assert_eq!(site.store_of("left-out")?, None);
    for change in ["backup enable --keyspace=bank", "backup enable @a --keyspace=bank"] {
        refused(site.run(change), "`quorate backup disable --keyspace bank` first")?;
    }

    // Another cluster has only a plain target.
    let other = Site::start(&[])?;
    other.run("backup enable @a")?;
    let store = site.0.file("b");
    let text = other
        .run(&format!("backup restore bank --from={} --encryption-key=@key", store.display()))?;
    ensure!(text.contains("bank is now backed up to"), "{text}");
    assert_eq!(other.store_of("bank")?, Some('b'));
    let follow =
        format!("keyspace follow standby --source={} --source-keyspace=bank", site.0.endpoints());
    refused(other.run(&follow), "the backup of the source is encrypted")?;
    other.run(&format!("backup enable --encryption-key=@key; {follow}"))?;

    // A third cluster gets its first target later.
    let third = Site::start(&[])?;
    third.run(&follow)?;
    refused(third.run("backup enable @a"), "keyspace standby has the data of a source")?;
    refused(third.run("backup enable @a --keyspace=standby"), "would not be")?;
    third.run("backup disable --keyspace=standby; backup enable @a")?;
    assert_eq!(third.store_of("standby")?, None);

    for name in ["bank", "copied", "restored", "imported"] {
        refused(site.run(&format!("backup list --from=@a --keyspace={name}")), "no backup of")?;
    }
    site.run("backup disable --keyspace=bank; backup enable --keyspace=bank").map(drop)
}

#[test]
#[ignore = "ci: starts a server"]
fn tenants_and_the_audit_log_get_no_paths() -> Result<()> {
    let audit = tempfile::NamedTempFile::new()?;
    let log = format!("--audit-log={}", audit.path().display());
    let site = Site::start(&[&log])?;
    let secret = "5e".repeat(32);
    let error =
        site.run(&format!("backup enable @a --encryption-key={secret}")).unwrap_err().to_string();
    ensure!(error.contains("cannot find the key file"), "{error}");
    let logged = eventually("the audit log", || {
        Some(fs::read_to_string(audit.path())?)
            .filter(|text| text.contains("BackupConfigure"))
            .context("no line")
    })?;
    ensure!(!logged.contains(&secret), "{logged}");

    site.run("keyspace create shop; backup enable @a --encryption-key=@key")?;
    let backup_for = |caller: &str| {
        let config =
            Config { keyspace: Some(caller.to_owned()), ..Config::new([site.0.endpoints()])? };
        let request = pb::ActivityRequest { keyspace: "shop".to_owned(), ..Default::default() };
        let activity: pb::ActivityResponse = block_on(async {
            Ok(Client::new(config)
                .call(Safety::Read, proto::method::monitor::ACTIVITY, &request)
                .await?)
        })?;
        activity.keyspace.and_then(|keyspace| keyspace.backup).context("no backup")
    };
    ensure!(backup_for("system")?.url.starts_with("file://"));
    let shown = backup_for("shop")?;
    assert_eq!((shown.coverage(), &*shown.url), (pb::BackupCoverage::BackupOn, ""));
    Ok(())
}

#[test]
#[ignore = "ci: starts a server"]
fn the_command_that_save_prints_works_in_a_shell() -> Result<()> {
    let site = Site::start(&[])?;
    site.run("keyspace create shop")?;
    let endpoint = site.0.endpoints();
    for (number, dir) in ["My Backups/Mon; echo hi", "-it's $HOME"].into_iter().enumerate() {
        let saved =
            output(command(&endpoint, "backup save --")?.arg(dir).current_dir(site.0.directory()))?;
        let printed = saved.split('`').nth(1).context("no command")?;
        let script = printed.replacen("quorate", "\"$0\" --endpoints \"$1\"", 1);
        let mut shell = std::process::Command::new("sh");
        shell
            .args(["-c", &script])
            .arg(quorate()?.path)
            .arg(&endpoint)
            .current_dir(site.0.directory());
        let restored = output(&mut shell)?;
        ensure!(
            restored.starts_with("Keyspaces restored: 0, already present: 2"),
            "{number}: {restored}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "ci: starts a server"]
fn a_snapshot_names_what_it_lacks() -> Result<()> {
    let site = Site::start(&[])?;
    ensure!(!site.run("snapshot save @1.db")?.contains("Warning"));
    site.run(
        "keyspace create shop --split-at=m --rate-limit=900 --replicas=1; keyspace create bank",
    )?;
    let of_default = site.run("guard add jobs/ --lock=lock; snapshot save @2.db")?;
    for expected in ["the other keyspaces: bank, shop", "the guards", "`quorate backup save DIR`"] {
        ensure!(of_default.contains(expected), "{expected}: {of_default}");
    }
    ensure!(!of_default.contains("the setting "), "{of_default}");
    let of_tenant = site.run("snapshot save @3.db --keyspace=shop")?;
    for expected in [
        "keyspaces other than shop",
        "rate-limit: 900",
        "quota-bytes",
        "the rules",
        "the boundaries",
    ] {
        ensure!(of_tenant.contains(expected), "{expected}: {of_tenant}");
    }
    ensure!(!of_tenant.contains("bank") && !of_tenant.contains("the guards"), "{of_tenant}");
    Ok(())
}

#[test]
#[ignore = "ci: starts servers"]
fn a_single_backup_brings_back_a_default_that_has_only_users() -> Result<()> {
    let old = Site::start(&[])?;
    old.run("user add root:admin; user add other:secret; auth enable; backup save @saved --user=root:admin")?;
    let restore = format!("backup restore --all --from={}", old.0.file("saved").display());
    let new = Site::start(&[])?;
    ensure!(new.run(&restore)?.starts_with("Keyspaces restored: 1,"));
    refused(new.run("get k"), "user name is empty")?;
    ensure!(new.run(&format!("{restore} --user=root:admin"))?.contains("already present: 1"));

    let used = Site::start(&[])?;
    used.run("user add third:secret")?;
    refused(used.run(&restore), "it lacks changes of users")
}
