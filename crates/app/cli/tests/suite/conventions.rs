//! The conventions of the command line that only a running server can show.

use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::server::Server;

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a command that must succeed, and must print one line of JSON.
fn json(server: &Server, line: &str) -> Value {
    let output = server.run(line);
    assert!(output.status.success(), "{line}: {}", text(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {}", text(&output)))
}

/// jq and JavaScript round larger numbers.
fn has_only_exact_numbers(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.as_u64().is_none_or(|number| number < 1 << 53),
        Value::Array(all) => all.iter().all(has_only_exact_numbers),
        Value::Object(all) => all.values().all(has_only_exact_numbers),
        _ => true,
    }
}

#[test]
fn our_commands_print_json_that_jq_can_read() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    std::fs::create_dir(dir.path().join("store")).unwrap();
    let lines = format!(
        "version; status; events; top; cluster show; cluster update --dead-after 30m; cluster recover; \
         upgrade status; upgrade finalize; upgrade cancel; \
         node list; node token; node token --revoke; node resume m; client list; client top; client slow; \
         keyspace create a; keyspace copy a b; keyspace update a --quota 1GiB; keyspace show a; keyspace list; \
         keyspace locks a; keyspace disarm a; keyspace compact b --yes; debug log-level; \
         keyspace rule set a /x/ --replicas 1 --yes; keyspace rule remove a /x/; keyspace delete b --yes; job list --all; \
         range list; range locate k; range split m --keyspace a; guard add /g/ --lock l; guard list; guard remove /g/; \
         service register web --address ::1; service list; service show web; service deregister web; \
         backup enable {at}/store; backup status; backup full; backup list; backup verify; backup save {at}/saved; \
         backup export a {at}/a.db; backup restore c --from {at}/a.db; backup disable; backup delete a --from {at}/store --force --yes; \
         snapshot restore {at}/a.db --data-dir {at}/new; debug bundle {at}/bundle; debug inspect --data-dir {at}/new; \
         cert ca --dir {at}; cert client c --dir {at} --valid-for 30d; cert revoke {at}/c.crt --dir {at}"
    );
    for line in lines.split("; ") {
        let printed = json(&server, line);
        assert!(printed.is_object() && has_only_exact_numbers(&printed), "{line}: {printed}");
    }
    let bundle = serde_json::from_slice(&std::fs::read(dir.path().join("bundle")).unwrap());
    assert!(has_only_exact_numbers(&bundle.unwrap()));

    let id = json(&server, "node list")["nodes"][0]["id"].take();
    assert_eq!(json(&server, "keyspace show default")["leader"], id);
    assert_eq!(json(&server, &format!("node resume {}", id.as_str().unwrap()))["name"], "m");
}

#[test]
fn what_cannot_be_undone_names_the_loss_and_needs_yes() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    json(&server, "keyspace create a");
    json(&server, "put k v --keyspace a");
    json(&server, &format!("backup enable {}", dir.path().display()));
    for (line, loss) in [
        ("keyspace delete a", "This deletes keyspace a"),
        ("keyspace compact a", "discards the history of keyspace a"),
        ("keyspace disarm a --corrupt", "both then accept writes"),
        ("keyspace reset-root a", "locks out"),
        ("keyspace update a --auto-compaction 1h", "from off to 1h"),
        ("cluster update --default-auto-compaction 9rev", "from off to 9rev"),
        ("range split m --keyspace a", "takes two commits"),
        ("keyspace rule set a m --replicas 1", "takes two commits"),
        (
            "backup enable --retention 1h",
            "is 7d. The nodes will delete the moments that are older than 1h",
        ),
        ("backup delete a", "all backups of keyspace a"),
        ("backup restore default --replace", "all keys and users"),
        ("cluster recover --lost m", "This removes m"),
    ] {
        let output = server.run(line);
        let printed = text(&output);
        assert_eq!(output.status.code(), Some(128), "{line}: {printed}");
        assert!(printed.contains(loss) && printed.contains("--yes"), "{line}: {printed}");
    }
    assert_eq!(json(&server, "keyspace show a")["data_ranges"], 0);
    assert_eq!(json(&server, "backup status")["targets"][0]["retention_s"], 7 * 86_400);

    // These lose nothing.
    json(&server, "keyspace update a --auto-compaction 1h --yes");
    json(&server, "keyspace update a --auto-compaction 2h");
    json(&server, "backup enable --retention 30d");
    json(&server, "range split m --keyspace a --yes");
    json(&server, "range split t --keyspace a");
}

#[test]
fn a_selected_keyspace_is_never_ignored() {
    let server = Server::start();
    json(&server, "keyspace create a b");
    let range = json(&server, "range list --keyspace a")["ranges"][0]["id"].take();
    for (line, cause) in [
        ("backup restore a --prefix k --rev 1 --keyspace b", "selects b"),
        ("backup restore --all --from /no/place --keyspace b", "omit --keyspace"),
        ("backup delete a --yes --keyspace b", "selects b"),
        ("backup export a a.db --keyspace b", "selects b"),
        (&format!("range move {range} --leader m --keyspace b"), "keyspace b has no range"),
        ("backup status --keyspace c", "keyspace c does not exist"),
        ("job list --keyspace c", "does not exist"),
    ] {
        let output = server.run(line);
        assert!(
            !output.status.success() && text(&output).contains(cause),
            "{line}: {}",
            text(&output)
        );
    }
}

#[test]
fn a_restore_detects_the_format() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    std::fs::create_dir(dir.path().join("store")).unwrap();
    json(&server, "keyspace create a");
    json(&server, "put k v --keyspace a");
    json(&server, &format!("backup enable {at}/store --keyspace a"));
    json(&server, &format!("backup save file://{at}/saved --keyspace a"));
    assert!(!dir.path().join("saved/default.db").exists());
    for (number, from) in ["store", "saved", "saved/a.db"].into_iter().enumerate() {
        for (kind, scheme) in [("path", ""), ("url", "file://")] {
            let name = format!("{kind}-{number}");
            let line = format!("backup restore a --from {scheme}{at}/{from} --as {name}");
            json(&server, &line);
            assert_eq!(json(&server, &format!("get k --keyspace {name}"))["count"], 1, "{line}");
        }
    }
    for (options, cause) in [
        ("saved --quota 1GiB", "only a new keyspace from a snapshot"),
        ("saved/a.db --rev 2", "need a continuous backup"),
        ("missing", "No such file"),
    ] {
        let printed = text(&server.run(&format!("backup restore a --as b --from {at}/{options}")));
        assert!(printed.contains(cause), "{options}: {printed}");
    }
}

#[test]
fn variables_units_and_exit_codes() {
    let server = Server::start();
    let run = |line: &str, variables: &[(&str, &str)]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(line.split(' ')).envs(variables.iter().copied());
        command.stdin(Stdio::null()).output().unwrap()
    };
    let own = [("QUORATE_ENDPOINTS", &*server.endpoint), ("ETCDCTL_ENDPOINTS", "127.0.0.1:1")];
    assert!(run("keyspace create a --quota 20MiB", &own).status.success());
    assert!(text(&run("keyspace show a", &own)).contains("20MiB"));
    let settings = text(&run("cluster update --default-quota 500MB --dead-after 90m", &own));
    assert!(settings.contains(" 500MB\n") && settings.contains(" 1h30m\n"), "{settings}");
    assert!(!settings.contains("Warning"), "{settings}");
    assert!(text(&run("cluster update --default-quota 9999TB", &own)).contains("a node has only"));
    let inner = format!("lock l --ttl 1m -- {} lease grant 1h", env!("CARGO_BIN_EXE_quorate"));
    assert!(text(&run(&inner, &own)).contains("TTL(3600s)"));
    let printed = text(&run("debug inspect", &[("QUORATE_DATA_DIR", "/no/such/place")]));
    assert!(printed.contains("/no/such/place"), "{printed}");

    assert_eq!(run("status", &own).status.code(), Some(0));
    assert_eq!(run("node can-stop m", &own).status.code(), Some(7));
    assert_eq!(run("status --command-timeout 1s", &own[1..]).status.code(), Some(1));
}
