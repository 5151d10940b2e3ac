//! `quorate guard`, and the commands that `quorate lock` and `elect` run, in a keyspace with TLS and users.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, json, output, refused};
use e2e::tools::{Version, etcd_tool, quorate};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const FENCED: &str = "quorate: fenced:";

/// The keyspace `shop`, in which `/jobs/` has a guard. The user `ann` may use all keys below `/`, and `bob` none.
struct Shop {
    files: Files,
    cluster: Cluster,
}

impl Shop {
    fn start() -> Result<Self> {
        let files = Files::new()?;
        let cluster = Cluster::spawn_with(&quorate()?, 1, |settings| {
            settings.tls = true;
            settings.program.extra.extend(files.flags(
                "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt \
                 --peer-auto-tls --bcrypt-cost=4",
            ));
        })?;
        let shop = Self { files, cluster };
        wait_for("the node", TIMEOUT, || shop.run("$Q $TLS get a").ok())?;
        shop.run(
            "$Q $TLS keyspace create shop --accept-unscoped-certificates
             for user in root ann bob; do $ROOT user add $user:$user; done
             $ROOT role add all; $ROOT role grant-permission all readwrite / --prefix
             $ROOT user grant-role ann all; $ROOT user grant-role root root; $ROOT auth enable
             $ROOT guard add /jobs/ --lock /locks/jobs",
        )?;
        Ok(shop)
    }

    /// A shell in which `$Q` is the program without options, and `$ROOT`, `$ANN` and `$BOB` have all options of a user.
    fn shell(&self, script: &str) -> Result<Command> {
        let program = std::path::absolute(quorate()?.path)?.display().to_string();
        let url = self.cluster.servers[0].settings.client_url();
        let tls = format!(
            "--endpoints={url} --cacert=ca.crt --cert=alice.crt --key=alice.key --command-timeout=30s"
        );
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(self.files.path(""));
        for user in ["root", "ann", "bob"] {
            shell.env(
                user.to_uppercase(),
                format!("{program} {tls} --keyspace=shop --user={user}:{user}"),
            );
        }
        shell.env("Q", program).env("TLS", tls);
        Ok(shell)
    }

    fn run(&self, script: &str) -> Result<String> {
        output(&mut self.shell(script)?)
    }

    fn exit_code(&self, script: &str) -> Result<i32> {
        self.shell(script)?.output()?.status.code().context("a signal")
    }

    fn spawn(&self, line: &str) -> Result<Background> {
        let mut shell = self.shell(&format!("exec {line} 2>&1"))?;
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Ok(Background { process: Running(child), lines })
    }

    fn guard(&self, user: &str) -> Result<Value> {
        Ok(json(self.run(&format!("{user} guard list -w json")))?["guards"][0].take())
    }

    fn wait_for_waiter(&self) -> Result<Value> {
        wait_for("a waiter", TIMEOUT, || {
            self.guard("$ANN").ok().filter(|guard| guard["waiters"] == 1)
        })
    }
}

struct Background {
    process: Running,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Background {
    fn line(&mut self) -> Result<String> {
        Ok(self.lines.next().context("the output has ended")??)
    }

    fn press_enter(&mut self) -> Result<()> {
        Ok(writeln!(self.process.0.stdin.as_mut().unwrap())?)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.process.0), signal)?)
    }

    fn exit_code(&mut self) -> Result<i32> {
        wait_for("the exit", TIMEOUT, || self.process.0.try_wait().ok()?)?
            .code()
            .context("a signal")
    }
}

#[test]
#[ignore = "ci: needs a server"]
fn only_commands_under_the_lock_write_guarded_keys() {
    check((|| {
        let shop = Shop::start()?;
        for write in ["put /jobs/a 1", "del /jobs/ --prefix", "txn <<END\n\nput /jobs/a 2\n\n\nEND"]
        {
            refused(shop.run(&format!("$ROOT {write}")), FENCED)?;
            refused(shop.run(&format!("$ANN lock /other -- $Q {write}")), FENCED)?;
            shop.run(&format!("$ANN lock /locks/jobs -- $Q {write}"))?;
        }
        ensure!(shop.run("$ANN get /jobs/a --print-value-only")? == "2");
        shop.run(
            "$ROOT guard add /plan/ --election /primary
             ETCDCTL_USER=ann:ann $ANN lock /locks/jobs -- $Q elect /primary me -- sh -ec '
               $Q put /jobs/a 3; $Q put /plan/a 3
               $Q guard check --lock /locks/jobs; $Q guard check --election /primary'",
        )?;
        refused(shop.run("$ANN guard remove /jobs/"), "permission denied")?;
        refused(shop.run("$ANN guard add /b/ --lock /c"), "permission denied")?;
        shop.run("$ROOT guard remove /jobs/; $ANN put /jobs/a 4")?;
        ensure!(shop.exit_code("$ROOT guard remove /jobs/")? == 1);
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn a_command_inherits_the_options_of_its_lock() {
    check((|| {
        let shop = Shop::start()?;
        shop.run(
            "ETCDCTL_USER=ann:ann $ANN lock /locks/jobs -- sh -c 'cd / && $Q put /jobs/a 1'
             echo ann | $Q $TLS --keyspace=shop --user=ann lock /locks/jobs -- $Q put /jobs/a 2
             ETCDCTL_ENDPOINTS=127.0.0.1:1 $ANN lock /locks/jobs -- $Q put /jobs/a 3
             ETCDCTL_PASSWORD=ann $Q $TLS --keyspace=shop --user=ann lock /locks/jobs -- $Q put /jobs/a 4",
        )?;
        ensure!(
            !shop.run("$ANN lock /l env")?.contains("USER=ann"),
            "another program has the password"
        );
        for as_bob in ["$Q --user=bob:bob", "env ETCDCTL_USER=bob:bob $Q"] {
            refused(shop.run(&format!("$ANN lock /l -- {as_bob} get /a")), "permission denied")?;
        }
        // etcdctl would refuse a flag whose variable is set.
        let etcdctl = etcd_tool(Version::V37, "etcdctl")?;
        shop.run(&format!("$ANN lock /l -- {} $TLS get a", etcdctl.display()))?;
        let elsewhere = "$ANN lock /l -- $Q --keyspace=default guard check --lock /l";
        refused(shop.run(elsewhere), "name a fencing token")?;
        refused(shop.run("QUORATE_FENCING_TOKEN=x $ANN put /a 1"), "a positive number")
    })());
}

#[test]
#[ignore = "ci: needs a server"]
fn list_and_check_show_the_holder() {
    check((|| {
        let mut shop = Shop::start()?;
        ensure!(shop.guard("$ANN")?["state"] == "free");
        let mut leader = shop.spawn(
            "$ANN elect /locks/jobs host-a -- sh -c 'echo $QUORATE_FENCING_TOKEN; read _'",
        )?;
        let token: i64 = leader.line()?.parse()?;
        let mut waiter = shop.spawn("$ANN lock /locks/jobs --ttl=600")?;
        ensure!(shop.wait_for_waiter()?["fencing_token"] == token);
        let table = shop.run("$ANN guard list | tr -s ' '")?;
        ensure!(table.ends_with(&format!("/jobs/ /locks/jobs held host-a {token} 1")), "{table}");
        ensure!(shop.guard("$BOB")?["state"] == "hidden");

        let ask = |user: &str| format!("{user} guard check --lock /locks/jobs {token}");
        let put = format!("$ANN put /jobs/a 1 --fencing-token {token}");
        shop.run(&put)?;
        ensure!(shop.exit_code(&ask("$ANN"))? == 0 && shop.exit_code(&ask("$BOB"))? == 1);
        leader.press_enter()?;
        ensure!(leader.exit_code()? == 0 && waiter.line()?.starts_with("/locks/jobs/"));
        ensure!(shop.exit_code(&ask("$ANN"))? == 7);
        refused(shop.run(&put), FENCED)?;
        shop.cluster.servers[0].kill()?;
        ensure!(shop.exit_code(&format!("{} --command-timeout=1s", ask("$ANN")))? == 1);
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs a server"]
fn a_lost_lock_stops_its_command() {
    check((|| {
        let shop = Shop::start()?;
        let mut deleted = shop.spawn("$ANN lock /locks/jobs --ttl=600 --kill-after=1h -- sh -c 'trap \"echo term; exit\" TERM; echo runs; while sleep 0.1; do :; done'")?;
        ensure!(deleted.line()? == "runs");
        shop.run("$ROOT del /locks/jobs/ --prefix")?;
        ensure!(deleted.exit_code()? == 5 && deleted.line()? == "term");
        ensure!(deleted.line()?.contains("the lock /locks/jobs is lost"));

        // A holder hangs, but keeps its lease alive.
        let mut hung =
            shop.spawn("$ANN lock /locks/jobs --ttl=600 -- sh -c 'echo runs; read _'")?;
        ensure!(hung.line()? == "runs");
        let mut next = shop.spawn("$ANN lock /locks/jobs -- $Q put /jobs/a next")?;
        let guard = shop.wait_for_waiter()?;
        shop.run(&format!(
            "$ROOT lease revoke {}",
            guard["holder_key"]
                .as_str()
                .and_then(|key| key.rsplit('/').next())
                .context(guard.to_string())?
        ))?;
        ensure!(next.exit_code()? == 0 && hung.exit_code()? == 5);

        // This command outlives its lease, and ignores SIGTERM.
        let mut paused = shop.spawn("env ETCDCTL_USER=ann:ann $ANN lock /locks/jobs --ttl=4 -- sh -c 'trap \"\" TERM; echo runs; read _; $Q put /jobs/a old; read _'")?;
        ensure!(paused.line()? == "runs");
        paused.signal(Signal::STOP)?;
        shop.run("$ANN lock /locks/jobs -- $Q put /jobs/a new")?;
        paused.press_enter()?;
        ensure!(paused.line()?.contains(FENCED));
        paused.signal(Signal::CONT)?;
        ensure!(paused.exit_code()? == 5);
        ensure!(shop.run("$ANN get /jobs/a --print-value-only")? == "new");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs a server"]
fn a_stopped_command_keeps_the_lock_until_it_ends() {
    check((|| {
        let shop = Shop::start()?;
        let mut holder = shop.spawn("env ETCDCTL_USER=ann:ann $ANN lock /locks/jobs --ttl=600 -- sh -c 'trap \"$Q put /jobs/a last; exit 3\" TERM; echo runs; while sleep 0.1; do :; done'")?;
        ensure!(holder.line()? == "runs");
        let mut waiter = shop.spawn("$ANN lock /locks/jobs --ttl=600 true")?;
        shop.wait_for_waiter()?;
        waiter.signal(Signal::TERM)?;
        ensure!(waiter.exit_code()? == 5 && waiter.line()?.contains("has not run"));
        holder.signal(Signal::TERM)?;
        ensure!(holder.exit_code()? == 3 && holder.line()? == "OK");
        ensure!(shop.guard("$ANN")?["state"] == "free");
        Ok(())
    })());
}
