//! Each command of `quorate backup`, on clusters with TLS and users. `continuous` has the tests with load and faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::seaweed::{SECRET, Seaweed};
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, check, refused};
use e2e::tools::{Version, etcd, etcd_tool, quorate};
use serde_json::Value;

use crate::backup::procedures::Secure;

const SHOP: &str = "--keyspace=shop --user=root:tenant";
const STORE: &str = "file://@store --encryption-key=@backup.key";
/// The commands with this option must work without a cluster.
const OFFLINE: &str = "--endpoints=127.0.0.1:1";

fn files() -> Result<Files> {
    let files = Files::new()?;
    fs::write(files.path("backup.key"), "5e".repeat(32))?;
    fs::write(files.path("other.key"), "6f".repeat(32))?;
    fs::create_dir(files.path("store"))?;
    fs::create_dir(files.path("own"))?;
    Ok(files)
}

/// A cluster with users, and with the split keyspace `shop`.
fn start<'a>(files: &'a Files, members: usize, flags: &str) -> Result<Secure<'a>> {
    let mut program = quorate()?;
    program.extra.extend(files.flags(flags));
    let secure = Secure::start(files, program, members, None)?;
    secure.add_users()?;
    wait_for("the administrators", TIMEOUT, || secure.run("backup status --user=").err())?;
    secure.run(
        "keyspace create shop --split-at=p/m --root-password=tenant --replicas=1 --rate-limit=900",
    )?;
    Ok(secure)
}

impl Secure<'_> {
    pub(crate) fn shop(&self, lines: &str) -> Result<String> {
        lines.split("; ").try_fold(String::new(), |_, line| self.run(&format!("{line} {SHOP}")))
    }

    /// The progress follows the result.
    pub(crate) fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            self.run(&format!("{line} -w json"))?.lines().next().unwrap_or_default(),
        )?)
    }

    pub(crate) fn prints(&self, line: &str, expected: &str) -> Result<()> {
        let text = self.run(line)?;
        ensure!(text.contains(expected), "{line}: expected {expected:?}, found {text}");
        Ok(())
    }

    /// Waits until the backup has the current revision of a keyspace, and returns that revision.
    pub(crate) fn uploaded(&self, name: &str) -> Result<i64> {
        wait_for("the upload", TIMEOUT, || {
            let shown = self.json(&format!("keyspace show {name}")).ok()?;
            shown["revision"]
                .as_i64()
                .filter(|&revision| revision > 0 && shown["backup"]["revision"] == revision)
        })
    }

    /// Deletes a keyspace, and waits until the index has noted that.
    fn delete(&self, name: &str) -> Result<()> {
        self.run(&format!("keyspace delete {name} --yes"))?;
        wait_for("the index", TIMEOUT, || {
            self.prints(&format!("backup list --keyspace {name}"), "(deleted)").ok()
        })
    }

    fn archive(&self) -> Result<String> {
        Ok(self.json("backup status")?["targets"][0]["archive"]
            .as_str()
            .context("no archive")?
            .to_owned())
    }

    /// The keys of `shop` or of a copy, each followed by its value.
    fn keys(&self, name: &str) -> Result<String> {
        Ok(self.run(&format!("get a z --keyspace={name} --user=root:tenant"))?.replace('\n', " "))
    }
}

fn children(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_mistake_is_undone_through_every_node() {
    check((|| {
        let files = files()?;
        let secure = start(&files, 3, "--move-bytes-per-second=1048576")?;
        secure
            .prints(&format!("backup enable {STORE} --interval=100ms"), "Keyspaces backed up: 2")?;
        let grant = || {
            anyhow::Ok(
                secure.shop("lease grant 3600")?.split(' ').nth(1).context("no lease")?.to_owned(),
            )
        };
        let ended = grant()?;
        let live = grant()?;
        secure.shop(&format!("put p/a 1; put p/ended 1 --lease={ended}; put p/live 1 --lease={live}; put p/z 1; put q 1"))?;
        let revision = secure.uploaded("shop")?;
        let old = secure.keys("shop")?;
        let copy = format!("backup restore shop --rev={revision} --as=copy");
        secure.prints(&copy, &format!("Keyspace copy restored from revision {revision} ("))?;
        secure.shop(&format!("lease revoke {ended}; put q 2"))?;

        let write_back = format!("backup restore shop --rev={revision} --prefix=p/");
        for server in &secure.cluster.servers {
            secure.shop("del p/b p0; put p/new 2")?;
            let line = format!("{write_back} --endpoints={}", server.settings.client_url());
            secure.prints(
                &line,
                "2 written, 1 unchanged, 0 deleted\nSkipped 1 that belong to a lock, a session, or an ended or another lease",
            )?;
            assert_eq!(secure.keys("shop")?, "p/a 1 p/live 1 p/new 2 p/z 1 q 2");
        }
        secure
            .prints(&format!("{write_back} --delete-newer"), "0 written, 3 unchanged, 1 deleted")?;
        secure.shop(&format!("lease revoke {live}"))?;
        assert_eq!(secure.keys("shop")?, "p/a 1 p/z 1 q 2");
        secure.prints(&copy, "was already restored")?;
        assert_eq!(secure.keys("copy")?, old);
        refused(secure.run("backup restore shop"), "--as NEW")?;
        refused(secure.run("backup restore shop --rev=999 --as=x"), "no revision 999")?;

        // The replicas of this keyspace take seconds, in which its job runs without a command.
        secure.run("keyspace create large --anonymous")?;
        for key in 0..20 {
            secure.run(&format!("put {key} {} --keyspace=large", "v".repeat(100_000)))?;
        }
        let revision = secure.uploaded("large")?;
        refused(secure.run("backup restore large --as=again"), "--anonymous")?;
        let line = "backup restore large --as=again --anonymous";
        let mut command = secure.command(line)?.stdout(Stdio::null()).spawn()?;
        let began = secure.eventually("keyspace show again");
        command.kill()?;
        command.wait()?;
        began?;
        secure.prints(line, &format!("restored from revision {revision}"))?;
        assert_eq!(
            secure.run("job list --all")?.matches("again").count(),
            2,
            "the failed job, and one more"
        );
        ensure!(
            secure.json("get k --keyspace=again")?["header"]["revision"].as_i64()
                > Some(1_000_000_000)
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary, a real etcd and SeaweedFS"]
fn a_lost_cluster_returns_from_s3_as_quorate_or_as_etcd() {
    check((|| {
        let mut store = Seaweed::start()?;
        let files = files()?;
        let access = format!(
            "{} --credentials={} --encryption-key=@backup.key",
            store.https_url("prod"),
            store.credentials_file()
        );
        let old = start(&files, 1, "--locality=region=eu")?;
        let port = e2e::ports::free()?;
        old.run(&format!("keyspace update shop --port={port} --constraint=region=eu; keyspace create gone open secret --anonymous"))?;
        store.wait_writable()?;
        old.prints(
            &format!("backup disable --keyspace=secret; backup enable {access} --interval=100ms"),
            "shop is not backed up",
        )?;
        old.prints("backup enable --allow-constrained", "Keyspaces backed up: 4")?;
        old.shop("put a 1; put q 1")?;
        old.uploaded("shop")?;
        old.delete("gone")?;
        drop(old);

        let new = Secure::start(&files, quorate()?, 3, None)?;
        let all = format!("backup restore --all --from={access}");
        refused(new.run(&format!("{all} --at=1ms")), "not complete up to this time")?;
        refused(new.run(&format!("{all} --at=1h")), "no keyspace at this time")?;
        new.run(&format!("keyspace create squatter --port={port}"))?;
        refused(new.run(&format!("{all} --except=default,open")), "--drop-constraints")?;
        let text = new.run(&format!("{all} --except=open --drop-constraints --user="))?;
        for expected in ["restored: 2,", "shop gets no port", "lacks 1 of", "backup enable"] {
            ensure!(text.contains(expected), "{expected}: {text}");
        }
        new.check_users()?;
        new.prints(&all, "restored: 1, already present: 2")?;
        assert_eq!(new.keys("shop")?, "a 1 q 1");
        let shop = new.json("keyspace show shop")?;
        assert_eq!([&shop["rate_limit"], &shop["data_ranges"]], [900, 2]);
        refused(new.run("keyspace show gone"), "gone")?;

        new.prints(&format!("backup verify --from={access} {OFFLINE}"), "2 keys at revision 3")?;
        new.run(&format!("backup export default @default.db --from={access} {OFFLINE}"))?;
        drop(new);
        let etcdutl = etcd_tool(Version::V37, "etcdutl")?;
        let theirs = Secure::start(
            &files,
            etcd(Version::V37)?,
            1,
            Some((&etcdutl, &files.path("default.db"), &[])),
        )?;
        assert_eq!(theirs.json("get k")?["kvs"][0]["mod_revision"], 2);
        theirs.check_users()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_bad_object_or_key_is_named_and_changes_nothing() {
    check((|| {
        let files = files()?;
        let secure = start(&files, 1, "")?;
        secure.run(&format!("backup enable {STORE} --interval=100ms"))?;
        for value in ["1", "2"] {
            secure.run(&format!("put x {value}"))?;
            secure.uploaded("default")?;
        }
        let chains = files.path(&format!("store/{}/keyspaces/default", secure.archive()?));
        let segments = children(&children(&chains)?[0].join("data"))?;
        let [.., victim, last] = &segments[..] else {
            anyhow::bail!("too few segments: {segments:?}")
        };
        let name = victim.strip_prefix(files.path("store"))?.display();
        let intact = fs::read(victim)?;
        for (content, problem) in [
            (None, "is missing"),
            (Some(intact[..intact.len() - 1].to_vec()), "is corrupt"),
            (Some(fs::read(last)?), "was written under another name"),
            (Some(b"a holiday photo".to_vec()), "is not an object of a Quorate backup"),
        ] {
            content
                .map_or_else(|| fs::remove_file(victim), |content| fs::write(victim, content))?;
            for command in [
                "verify",
                &format!("verify --keyspace=default --from={STORE} {OFFLINE}"),
                "restore default --replace --yes",
                "restore default --rev=4 --prefix= --delete-newer",
                "export default @default.db",
            ] {
                refused(
                    secure.run(&format!("backup {command}")),
                    &format!("{name}: it {problem}"),
                )?;
            }
        }
        assert_eq!(secure.run("get a z")?, "k\nv\nx\n2");
        ensure!(!files.path("default.db").exists());
        refused(secure.run("backup list --from=file://@store"), "it is encrypted")?;
        refused(
            secure
                .run("backup restore shop --as=x --from=file://@store --encryption-key=@other.key"),
            "another key",
        )?;

        secure.run("backup full --keyspace=default")?;
        wait_for("the new chain", TIMEOUT, || {
            secure.run("backup export default @default.db").ok()
        })?;
        secure.prints("backup list --keyspace=default", "default")?;
        fs::write(victim, intact)?;
        secure.prints("backup verify", "default is intact")?;
        refused(secure.run("backup restore default --rev=3"), "--replace")?;
        secure.run("backup restore default --rev=3 --replace --yes")?;
        assert_eq!(secure.eventually("get x")?, "x\n1");
        secure.check_users()
    })());
}

/// Each node uploads the keyspaces that it leads. So a node with its own directory would keep a part of the backups on its own disk.
#[test]
#[ignore = "ci: needs the server's binary"]
fn each_node_must_reach_the_same_store() -> Result<()> {
    let files = files()?;
    let mut secure = start(&files, 3, "")?;
    // This path leads to the working directory of the process that uses it.
    let enable = "backup enable file:///proc/self/cwd --encryption-key=@backup.key";
    let start_in = |secure: &mut Secure<'_>, index: usize, directory: &str| {
        let node = &mut secure.cluster.servers[index];
        node.terminate()?;
        let directory = format!("--chdir={}", files.path(directory).display());
        node.settings.program.wrapper = vec!["env".to_owned(), directory];
        node.restart()?;
        for node in &secure.cluster.servers {
            let status = format!("status --endpoints={}", node.settings.client_url());
            wait_for("all nodes", TIMEOUT, || secure.prints(&status, "nodes up: 3 of 3").ok())?;
        }
        anyhow::Ok(())
    };
    for (index, directory) in ["own", "store", "store"].into_iter().enumerate() {
        start_in(&mut secure, index, directory)?;
    }
    // Each node gets more calls than it has slots for archives, and must still answer the others.
    std::thread::scope(|scope| {
        let nodes = secure.cluster.servers.iter().cycle().take(18);
        let lines =
            nodes.map(|node| format!("{enable} --endpoints={}", node.settings.client_url()));
        let secure = &secure;
        let calls: Vec<_> = lines.map(|line| scope.spawn(move || secure.run(&line))).collect();
        calls.into_iter().try_for_each(|call| {
            refused(call.join().expect("a call"), "is not the same on all nodes")
        })
    })?;
    refused(secure.run("backup enable --retention=1d --yes"), "there is no such target")?;
    // Otherwise the first node would use its own directory whenever it lacks the share.
    ensure!(!files.path("own/quorate-backups").exists());

    start_in(&mut secure, 0, "store")?;
    secure.prints(enable, "Keyspaces backed up: 2")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn two_clusters_share_a_url() {
    check((|| {
        let files = files()?;
        let first = start(&files, 1, "")?;
        let second = start(&files, 1, "")?;
        first.shop("put a first")?;
        second.shop("put a second")?;
        first.run(&format!("keyspace copy shop unique; backup enable {STORE} --interval=100ms"))?;
        second.run(&format!("backup enable {STORE} --interval=100ms"))?;
        let archive = first.archive()?;
        for id in [&archive, &second.archive()?] {
            refused(second.run(&format!("backup restore shop --as=x --from={STORE}")), id)?;
            second.prints(&format!("backup list --from={STORE} {OFFLINE}"), id)?;
        }
        second.run(&format!("backup restore unique --from={STORE}; backup restore shop --as=theirs --from={STORE} --archive={archive}"))?;
        assert_eq!([second.keys("unique")?, second.keys("theirs")?], ["a first"; 2]);

        let forget =
            format!("backup delete shop --yes --from={STORE} --archive={archive} {OFFLINE}");
        wait_for("the index", TIMEOUT, || first.prints("backup list", "complete up to").ok())?;
        refused(first.run(&forget), "still backed up")?;
        first.delete("shop")?;
        first.prints(&forget, "Chains deleted: 1")?;
        refused(first.run("backup restore shop --reuse-name"), "no backup of keyspace shop")?;
        second.delete("shop")?;
        refused(second.run("backup restore shop"), "--reuse-name")?;
        second.run("backup restore shop --reuse-name")?;
        assert_eq!(second.keys("shop")?, "a second");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn only_administrators_decide_where_data_goes() {
    check((|| {
        let files = files()?;
        let secure = start(&files, 1, "--audit-log=@audit")?;
        refused(secure.run("backup enable file://@absent"), "absent")?;
        refused(
            secure.run(&format!("backup enable s3://bucket?secret={SECRET} --credentials=@absent")),
            "Error",
        )?;
        secure.run(&format!(
            "backup enable {STORE} --interval=100ms; backup enable --retention=2d --yes"
        ))?;
        refused(secure.run("backup enable file://@store/"), "add --encryption-key")?;
        secure.prints("backup status", "interval 100ms, retention 2d")?;
        for method in
            ["Configure", "TargetList", "List", "Verify", "Delete", "Restore", "WriteBack"]
        {
            ensure!(
                call_anonymously(&secure, &files, method)?.contains("user name is empty"),
                "{method}"
            );
        }
        refused(secure.run("backup status --user=app:secret"), "permission denied")?;

        secure.run("backup disable --keyspace=shop")?;
        secure.shop("put a 1")?;
        secure.run("backup enable --keyspace=shop")?;
        wait_for("the gap", TIMEOUT, || {
            secure.prints("backup list --keyspace shop", " gap ").ok()
        })?;
        secure.run(
            "backup enable file://@own --encryption-key=@other.key --keyspace=shop --interval=100ms; \
             backup restore shop --as=copy",
        )?;
        secure.uploaded("copy")?;
        refused(
            secure.run(&format!("backup list --keyspace copy --from={STORE}")),
            "no backup of keyspace copy",
        )?;
        refused(secure.run("backup delete shop --yes"), "still backed up")?;
        refused(secure.run("backup disable --url=file://@own"), "no unused target")?;
        secure.prints(
            "keyspace delete shop copy --yes; backup delete shop --yes",
            "Chains deleted: 3",
        )?;
        secure.prints(
            "backup disable --url=file://@own; backup disable; backup status",
            "No keyspace is backed up",
        )?;

        let audit = wait_for("the audit log", TIMEOUT, || {
            fs::read_to_string(files.path("audit")).ok().filter(|text| text.contains("copy"))
        })?;
        ensure!(
            audit.lines().any(|line| line.contains("BackupRestore") && line.contains("\"root\"")),
            "{audit}"
        );
        ensure!(audit.contains("s3://bucket") && !audit.contains(SECRET), "{audit}");
        Ok(())
    })());
}

/// Sends an empty request, and returns the headers and trailers. A command would already fail at its first call.
fn call_anonymously(secure: &Secure<'_>, files: &Files, method: &str) -> Result<String> {
    fs::write(files.path("request"), [0; 5])?;
    let mut curl = std::process::Command::new("curl");
    curl.args(files.flags("--silent --http2 --noproxy * --dump-header - --cacert @ca.crt --cert @alice.crt --key @alice.key"));
    curl.args(
        files.flags("--header content-type:application/grpc --request POST --upload-file @request"),
    );
    e2e::shell::output(curl.arg(format!(
        "{}/quorate.v1.Backups/Backup{method}",
        secure.cluster.servers[0].settings.client_url()
    )))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_same_commands_read_a_single_backup() {
    check((|| {
        let files = files()?;
        let secure = start(&files, 1, "")?;
        secure.shop("put a 1; put q 1")?;
        assert_eq!(secure.json("backup save @saved")?["keyspaces"][1]["revision"], 3);
        assert_eq!(
            secure.json(&format!("backup list --keyspace shop --from=@saved {OFFLINE}"))?["keyspaces"]
                [0]["revision"],
            3
        );
        refused(secure.run("backup restore shop --from=@saved"), "--as NEW")?;
        refused(
            secure.run("backup restore shop --from=@saved --as=copy --rev=2"),
            "continuous backup",
        )?;
        secure.prints(
            "backup restore shop --from=@saved --as=copy",
            "copy restored from revision 3",
        )?;
        secure.prints("backup restore shop --from=@saved --as=copy", "already restored")?;
        assert_eq!(secure.keys("copy")?, "a 1 q 1");
        secure.prints("backup verify --from=@saved", "intact")?;
        fs::copy(files.path("saved/default.db"), files.path("saved/shop.db"))?;
        refused(secure.run("backup verify --from=@saved"), "shop.db is not the file")
    })());
}
