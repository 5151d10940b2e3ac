//! The documented procedures for backups, migrations and lost members, on clusters with TLS and users.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::{Settings, wait_for};
use e2e::shell::{TIMEOUT, check, json, output, refused};
use e2e::tools::{Program, Version, etcd, etcd_tool, quorate};

/// The options of the documentation.
const MEMBER: &str = "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt --bcrypt-cost=4 \
                      --peer-cert-file=@server.crt --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt";
const ADMINISTRATOR: &str = "--user=root:admin";

/// A cluster with TLS, and the commands of its operator.
pub(crate) struct Secure<'a> {
    files: &'a Files,
    pub(crate) cluster: Cluster,
}

impl<'a> Secure<'a> {
    /// Starts a cluster. `snapshot` is a tool with the command `snapshot restore`, the file for it, and further options.
    pub(crate) fn start(
        files: &'a Files,
        mut program: Program,
        members: usize,
        snapshot: Option<(&Path, &Path, &[&str])>,
    ) -> Result<Self> {
        program.extra.extend(files.flags(MEMBER));
        let restore = |member: &Settings| {
            let Some((tool, file, options)) = snapshot else { return Ok(()) };
            let mut command = Command::new(tool);
            command.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(&member.data_dir);
            command.args(["--name", &member.name, "--initial-cluster", &member.initial_cluster]);
            command.args(["--initial-cluster-token", &member.token]).args(options);
            output(command.args(["--initial-advertise-peer-urls", &member.peer_url()])).map(drop)
        };
        let cluster = Cluster::spawn_as(&program, members, |member| member.tls = true, restore)?;
        let secure = Self { files, cluster };
        secure.eventually("get k")?;
        Ok(secure)
    }

    /// A command of the administrator. `@` is the directory of the certificates, and options in `line` have priority.
    pub(crate) fn command(&self, line: &str) -> Result<Command> {
        let running = self.cluster.servers.iter().filter(|server| server.is_running());
        let urls: Vec<String> = running.map(|server| server.settings.client_url()).collect();
        let mut command = Command::new(quorate()?.path);
        command.env("ETCDCTL_ENDPOINTS", urls.join(",")).env("ETCDCTL_COMMAND_TIMEOUT", "30s");
        command.env("ETCDCTL_CACERT", self.files.path("ca.crt"));
        let alice = self.files.for_command("alice", line)?;
        command.env("ETCDCTL_CERT", self.files.path(&format!("{alice}.crt")));
        command.env("ETCDCTL_KEY", self.files.path(&format!("{alice}.key")));
        command.args(self.files.flags(line));
        if !line.contains("--user") {
            command.arg(ADMINISTRATOR);
        }
        Ok(command)
    }

    /// Runs the commands that are separated by semicolons. Returns what the last one prints.
    pub(crate) fn run(&self, lines: &str) -> Result<String> {
        lines.split("; ").try_fold(String::new(), |_, line| output(&mut self.command(line)?))
    }

    pub(crate) fn eventually(&self, line: &str) -> Result<String> {
        let log = || self.cluster.servers[0].log_end();
        wait_for(line, TIMEOUT, || self.run(line).ok())
            .or_else(|_| self.run(line))
            .with_context(log)
    }

    pub(crate) fn add_users(&self) -> Result<()> {
        self.run(
            "user add root:admin; user add app:secret; role add app; user grant-role app app",
        )?;
        self.run("role grant-permission app read k; auth enable; put k v").map(drop)
    }

    pub(crate) fn check_users(&self) -> Result<()> {
        ensure!(self.eventually("get k --user=app:secret")? == "k\nv");
        refused(self.run("put k w --user=app:secret"), "permission denied")?;
        refused(self.run("get k --user=app:guess"), "authentication failed")
    }
}

#[test]
#[ignore = "ci: needs the server's binary and a real etcd"]
fn a_cluster_moves_from_etcd_to_quorate_and_back() {
    check((|| {
        let (files, theirs, ours) = (Files::new()?, etcd(Version::V37)?, quorate()?);
        let save = |from: Secure<'_>, name: &str| {
            let url = from.cluster.servers[0].settings.client_url();
            let mut etcdctl = Command::new(etcd_tool(Version::V37, "etcdctl")?);
            etcdctl.args(files.flags("--cacert=@ca.crt --cert=@alice.crt --key=@alice.key"));
            etcdctl.args([ADMINISTRATOR, "--endpoints", &url, "snapshot", "save"]);
            output(etcdctl.arg(files.path(name))).map(|_| files.path(name))
        };
        let first = Secure::start(&files, theirs.clone(), 1, None)?;
        first.add_users()?;
        let file = save(first, "etcd.db")?;

        let second = Secure::start(
            &files,
            ours.clone(),
            3,
            Some((&ours.path, &file, &["--bump-revision=0"])),
        )?;
        second.check_users()?;
        let url = second.cluster.servers[0].settings.client_url();
        second.eventually(&format!("put new value --endpoints {url}"))?;
        second.run("backup restore tenant --from @etcd.db")?;
        assert_eq!(second.run("get k --keyspace tenant --user=app:secret")?, "k\nv");
        let file = save(second, "quorate.db")?;

        let etcdutl = etcd_tool(Version::V37, "etcdutl")?;
        let third = Secure::start(&files, theirs, 1, Some((&etcdutl, &file, &[])))?;
        assert_eq!(third.run("get new")?, "new\nvalue");
        third.check_users()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_backup_restores_all_keyspaces_that_it_can_and_names_the_others() {
    check((|| {
        let (files, ours) = (Files::new()?, quorate()?);
        let old = Secure::start(&files, ours.clone(), 1, None)?;
        old.add_users()?;
        old.run(
            "keyspace create a --root-password tenant --quota 5MB --rate-limit 900 --replicas 1",
        )?;
        old.run("keyspace create b c --anonymous; put k a --keyspace a --user=root:tenant")?;
        old.run("put k b --keyspace b; put k c --keyspace c; backup save @backup")?;
        drop(old);

        let default = files.path("backup/default.db");
        let new = Secure::start(&files, ours.clone(), 3, Some((&ours.path, &default, &[])))?;
        new.check_users()?;
        // The first snapshot is lost, and the second keyspace exists without its data.
        std::fs::rename(files.path("backup/a.db"), files.path("a.db"))?;
        new.run("keyspace create b --anonymous")?;
        refused(new.run("backup restore --all --from @backup"), "lacks the data of a,b.")?;
        assert_eq!(new.run("get k --keyspace c")?, "k\nc");
        std::fs::rename(files.path("a.db"), files.path("backup/a.db"))?;
        new.run("put k later --keyspace c")?;
        new.run("put other 1 --keyspace b")?;
        refused(new.run("backup restore --all --from @backup"), "another keyspace has this name")?;
        let again = new.run("backup restore --all --from @backup --except b")?;
        assert_eq!(again.lines().next(), Some("Keyspaces restored: 0, already present: 3"));
        assert_eq!(new.run("get k --keyspace c")?, "k\nlater");
        assert_eq!(new.run("get k --keyspace a --user=root:tenant")?, "k\na");
        let a = &json(new.run("keyspace show a -w json"))?;
        let settings = [&a["quota_bytes"], &a["rate_limit"], &a["rules"]["replicas"]];
        assert_eq!(settings, [5_000_000, 900, 1], "{a}");

        // The user root of this snapshot has no password.
        new.run(
            "user add root --no-password --keyspace c; user grant-role root root --keyspace c",
        )?;
        new.run("keyspace copy c d --root-password given")?;
        new.run("put k d --keyspace d --user=root:given").map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_restore_can_be_retried_after_the_loading_node_was_killed() {
    check((|| {
        let files = Files::new()?;
        // The keyspace is only ready when it has all replicas, and they take seconds at this speed.
        let program = quorate()?.with(&["--move-bytes-per-second=1048576"]);
        let mut secure = Secure::start(&files, program, 3, None)?;
        secure.add_users()?;
        secure.run("keyspace create a --anonymous")?;
        for key in 0..20 {
            secure.run(&format!("put {key} {} --keyspace a", "v".repeat(100_000)))?;
        }
        secure.run("backup save @backup; keyspace delete a --yes")?;

        let first = secure.cluster.servers[0].settings.client_url();
        let line = format!("backup restore --all --from @backup --reuse-name --endpoints {first}");
        let mut restore = secure.command(&line)?.stdout(Stdio::null()).spawn()?;
        let is_incomplete = |list: &String| list.contains("incomplete");
        let began = wait_for("the load", TIMEOUT, || {
            secure.run("keyspace list").ok().filter(is_incomplete)
        });
        secure.cluster.servers[0].kill()?;
        restore.kill()?;
        restore.wait()?;
        began?;

        secure.eventually("put k v")?;
        refused(secure.run("backup save @partial"), "Left out a: it is incomplete")?;
        refused(secure.run("backup restore --all --from @partial"), "the backup has left it out")?;
        let restored = secure.run("backup restore --all --from @backup --reuse-name")?;
        ensure!(restored.starts_with("Keyspaces restored: 1,"), "{restored}");
        let found = json(secure.run("get 19 --keyspace a -w json"))?;
        assert_eq!(found["kvs"][0]["mod_revision"], 21);
        assert!(found["header"]["revision"].as_i64() > Some(1_000_000_000), "{found}");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_certificate_for_root_recovers_a_cluster_without_a_quorum() {
    check((|| {
        let files = Files::new()?;
        files.issue("root", &["root.example"])?;
        let mut secure = Secure::start(&files, quorate()?, 3, None)?;
        secure.add_users()?;
        secure.run("keyspace create a --anonymous; put k a --keyspace a")?;
        let survivor = secure.cluster.servers[0].settings.client_url();
        secure.eventually(&format!("get k --keyspace a --endpoints {survivor}"))?;
        secure.cluster.servers[0].terminate()?;
        secure.cluster.servers.iter_mut().try_for_each(|server| server.kill())?;

        let survivor = &mut secure.cluster.servers[0];
        survivor.settings.program.extra.push("--client-cert-auth".to_owned());
        survivor.restart()?;
        secure.eventually(
            "cluster recover --yes --lost m2,m3 --user= --cert=@root.crt --key=@root.key",
        )?;
        assert_eq!(secure.eventually("get k --keyspace a")?, "k\na");
        secure.check_users()
    })());
}

/// The lease that has the keys `b`, `p` and `y` after [`Secure::add_history`].
struct Lease(String);

impl Secure<'_> {
    /// Writes a history whose order of events is not that of the keys. `scope` is the option that selects a keyspace, or empty.
    fn add_history(&self, scope: &str) -> Result<Lease> {
        let run = |line: &str| self.run(format!("{line} {scope}").trim());
        let granted = run("lease grant 3000")?;
        let lease = granted.split(' ').nth(1).context("no lease")?;
        for key in ["y", "b", "p"] {
            run(&format!("put {key} {} --lease {lease}", key.repeat(100_000)))?;
        }
        std::fs::write(
            self.files.path("txn"),
            "\nput z 1\nput a 1\nput o 1\nput h 1\nput c 1\n\n\n",
        )?;
        for _ in 0..2 {
            let mut txn = self.command(format!("txn {scope}").trim())?;
            ensure!(
                txn.stdin(std::fs::File::open(self.files.path("txn"))?).output()?.status.success()
            );
            run("del c i")?;
        }
        // One key has more versions than fit into a page.
        (0..7).try_for_each(|_| run(&format!("put m {}", "m".repeat(100_000))).map(drop))?;
        Ok(Lease(lease.to_owned()))
    }

    fn hash_kv(&self, scope: &str) -> Result<String> {
        let scope =
            format!("--endpoints {} {scope}", self.cluster.servers[0].settings.client_url());
        self.run(format!("get k {scope}").trim())?;
        let hash = &json(self.run(format!("endpoint hashkv -w json {scope}").trim()))?[0]["HashKV"]
            ["hash"];
        ensure!(hash.is_number(), "{hash}");
        Ok(hash.to_string())
    }

    /// The revocation must find the keys in all ranges.
    fn check_lease(&self, Lease(id): &Lease, keyspace: &str) -> Result<()> {
        self.run(&format!("lease revoke {id} --keyspace {keyspace}"))?;
        let keys = self.run(&format!("get a --from-key --keys-only --keyspace {keyspace}"))?;
        ensure!(keys.split_whitespace().eq(["a", "k", "m", "o", "z"]), "{keyspace}: {keys}");
        Ok(())
    }
}

/// All versions in a snapshot, with their revisions and their order within each revision.
fn versions(file: &Path) -> Result<Vec<bolt::etcd::Version>> {
    let snapshot = bolt::etcd::Snapshot::open(std::fs::File::open(file)?, bolt::Limits::default())?;
    Ok(snapshot.versions()?.collect::<Result<_, _>>()?)
}

#[test]
#[ignore = "ci: needs the server's binary and a real etcd"]
fn an_etcd_moves_into_many_ranges_and_back() {
    check((|| {
        let (files, theirs) = (Files::new()?, etcd(Version::V37)?);
        let first = Secure::start(&files, theirs.clone(), 1, None)?;
        first.add_users()?;
        let lease = first.add_history("")?;
        first.run("compaction 4 --physical; snapshot save @etcd.db")?;
        let (hash, original) = (first.hash_kv("")?, versions(&files.path("etcd.db"))?);
        drop(first);

        let ours = Secure::start(&files, quorate()?, 4, None)?;
        ours.add_users()?;
        ours.run(
            "backup restore whole --from @etcd.db; backup restore split --from @etcd.db --split-at g,n,t",
        )?;
        ours.run("keyspace copy whole divided --split-at c,p; keyspace copy split other --split-at b,h,i,x")?;
        ours.run("keyspace copy other joined; backup save @backup")?;
        let url = ours.cluster.servers[0].settings.client_url();
        ours.run(&format!("snapshot save @saved.db --keyspace other --endpoints {url}"))?;
        ensure!(versions(&files.path("saved.db"))? == original);
        for name in ["split", "divided", "other", "joined"] {
            ensure!(versions(&files.path(&format!("backup/{name}.db")))? == original, "{name}");
            assert_eq!(
                ours.hash_kv(&format!("--keyspace {name}"))?,
                ours.hash_kv("--keyspace whole")?
            );
            refused(
                ours.run(&format!("put k w --keyspace {name} --user=app:secret")),
                "permission denied",
            )?;
            ours.check_lease(&lease, name)?;
        }
        drop(ours);

        let (etcdutl, file) = (etcd_tool(Version::V37, "etcdutl")?, files.path("backup/other.db"));
        let last = Secure::start(&files, theirs, 1, Some((&etcdutl, &file, &[])))?;
        assert_eq!(last.hash_kv("")?, hash);
        last.check_users()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_split_keyspace_is_restored_with_its_boundaries_and_survives_on_one_node() {
    check((|| {
        let files = Files::new()?;
        let mut secure = Secure::start(&files, quorate()?, 3, None)?;
        secure.add_users()?;
        secure.run(
            "keyspace create a --split-at g,n,t --root-password admin; put k v --keyspace a",
        )?;
        let lease = secure.add_history("--keyspace a")?;
        let hash = secure.hash_kv("--keyspace a")?;
        secure.run("backup save @backup; keyspace delete a --yes; backup restore --all --from @backup --reuse-name")?;
        assert_eq!(secure.hash_kv("--keyspace a")?, hash);
        secure.run("backup save @again")?;
        let manifest = json(Ok(std::fs::read_to_string(files.path("again/backup.json"))?))?;
        assert_eq!(manifest["keyspaces"][0]["split_at"].to_string(), r#"["g","n","t"]"#);

        let url = secure.cluster.servers[0].settings.client_url();
        secure.run(&format!("put z last --keyspace a; get z --keyspace a --endpoints {url}"))?;
        secure.cluster.servers.iter_mut().rev().try_for_each(|server| server.kill())?;
        secure.cluster.servers[0].settings.program.extra.push("--force-new-cluster".into());
        secure.cluster.servers[0].restart()?;
        secure.eventually("put a new --keyspace a")?;
        assert_eq!(secure.run("get z --keyspace a")?, "z\nlast");
        let is_compacted = || refused(secure.run("get z --rev 3 --keyspace a"), "compacted").ok();
        wait_for("the compaction after a recovery", TIMEOUT, is_compacted)?;
        secure.check_lease(&lease, "a")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_compaction_does_not_disturb_a_copy_into_many_ranges() {
    check((|| {
        let files = Files::new()?;
        let secure = Secure::start(&files, quorate()?, 3, None)?;
        secure.run("put z old; put z new")?;
        let boundaries: Vec<_> = (10..50).map(|key| key.to_string()).collect();
        let line =
            format!("keyspace copy default a --replicas 1 --split-at {}", boundaries.join(","));
        let mut copy = secure.command(&line)?.stdout(Stdio::null()).spawn()?;
        wait_for("the first data range", TIMEOUT, || {
            let has_begun = secure.run("job list").ok()?.contains("loading range");
            (has_begun || copy.try_wait().ok()?.is_some()).then_some(())
        })?;
        secure.run("put z later; compaction 4 --physical")?;
        ensure!(copy.wait()?.success());
        // A second attempt would have copied the compacted state.
        assert_eq!(secure.run("get z --rev 2 --keyspace a")?, "z\nold");
        assert_eq!(secure.run("get z --keyspace a")?, "z\nnew");
        Ok(())
    })());
}
