//! The web page of another site cannot use a node, in any protocol.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;

use anyhow::{Result, ensure};
use browser::Browser;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, check, output, run};
use e2e::tools::quorate;

/// Serves an empty page until the test ends, and returns its origin.
fn other_site() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let origin = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        // A browser also opens connections on which it sends nothing.
        for mut socket in listener.incoming().flatten() {
            std::thread::spawn(move || {
                BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
                let _or_is_closed =
                    socket.write_all(b"HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n<p>");
            });
        }
    });
    Ok(origin)
}

/// One node, with TLS if there are `files`.
fn start(files: Option<&Files>, flags: &str) -> Result<Cluster> {
    Cluster::spawn_with(&quorate()?, 1, |settings| {
        settings.tls = files.is_some();
        let flags = match files {
            Some(files) => files.flags(&format!(
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls {flags}"
            )),
            None => flags.split_whitespace().map(String::from).collect(),
        };
        settings.program.extra.extend(flags);
    })
}

/// Lets the open page put the key `j` with JSON. The browser sends this request without asking the node first.
fn put_json(browser: &Browser, url: &str) -> Result<()> {
    let request = r#"{ method: 'POST', mode: 'no-cors', body: '{"key": "ag=="}' }"#;
    browser.eval(&format!("fetch('{url}/v3/kv/put', {request}).then(() => 0, () => 0)")).map(drop)
}

/// Lets the open page put the key `g` with gRPC.
fn put_grpc(browser: &Browser, url: &str) -> Result<()> {
    let request = "{ method: 'POST', headers: { 'content-type': 'application/grpc' }, body: new Uint8Array([0, 0, 0, 0, 3, 10, 1, 103]) }";
    browser
        .eval(&format!("fetch('{url}/etcdserverpb.KV/Put', {request}).then(() => 0, () => 0)"))
        .map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary and a browser"]
fn a_page_of_another_site_writes_only_with_cors() {
    check((|| {
        let (files, origin, browser) = (Files::new()?, other_site()?, Browser::start(800, 600)?);
        browser.open(&origin)?;
        // A browser speaks HTTP/2, and so gRPC, only with TLS.
        for (files, allowed) in [(None, "j"), (Some(&files), "g j")] {
            for (flags, expected) in [(String::new(), ""), (format!("--cors={origin}"), allowed)] {
                let cluster = start(files, &flags)?;
                let url = cluster.servers[0].settings.client_url();
                let trust = files
                    .map(|files| files.flags(" --cacert=@ca.crt").join(" "))
                    .unwrap_or_default();
                let list = || run(&url, format!("get a --from-key --keys-only {trust}").trim());
                wait_for("the node", TIMEOUT, || list().ok())?;
                put_json(&browser, &url).and_then(|()| put_grpc(&browser, &url))?;
                let keys = list()?;
                ensure!(
                    keys.split_whitespace().eq(expected.split_whitespace()),
                    "{url} {flags}: {keys}"
                );
            }
        }
        Ok(())
    })());
}

/// The browser resolves all names below `localhost` to this machine, as an attacker's DNS server would.
#[test]
#[ignore = "ci: needs the server's binary and a browser"]
fn a_page_cannot_give_the_node_a_name_of_its_own() {
    check((|| {
        let (cluster, browser) = (Cluster::start(&quorate()?, 1)?, Browser::start(800, 600)?);
        let port = cluster.servers[0].settings.client_port;
        for (host, expected) in [("evil.localhost", ""), ("localhost", "j")] {
            let url = format!("http://{host}:{port}");
            browser.open(&format!("{url}/console/vendor/LICENSE-htm"))?;
            put_json(&browser, &url)?;
            let keys = run(&cluster.endpoints(), "get j --keys-only")?;
            ensure!(keys.trim() == expected, "{host}: {keys}");
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_certificate_names_no_user_for_another_origin() {
    check((|| {
        let files = Files::new()?;
        files.issue("root", &["root.example"])?;
        let cluster = start(Some(&files), "--client-cert-auth --trusted-ca-file=@ca.crt --cors=*")?;
        let (url, identity) = (
            cluster.servers[0].settings.client_url(),
            files.flags("--cacert=@ca.crt --cert=@root.crt --key=@root.key").join(" "),
        );
        wait_for("the node", TIMEOUT, || run(&url, &format!("get k {identity}")).ok())?;
        for line in ["user add root --no-password", "user grant-role root root", "auth enable"] {
            run(&url, &format!("{line} {identity}"))?;
        }
        std::fs::write(files.path("request"), [0; 5])?;
        for (origin, status) in
            [(&*url, "grpc-status: 0"), ("https://app.example", "grpc-status: 3")]
        {
            let mut curl = Command::new("curl");
            curl.args([
                "-sS",
                "--http2",
                "--max-time",
                "60",
                "--dump-header",
                "-",
                "--output",
                "/dev/null",
            ]);
            for (option, file) in
                [("--cacert", "ca.crt"), ("--cert", "root.crt"), ("--key", "root.key")]
            {
                curl.arg(option).arg(files.path(file));
            }
            curl.args([
                "-H",
                "content-type: application/grpc",
                "-H",
                &format!("origin: {origin}"),
                "--data-binary",
            ]);
            curl.args([
                format!("@{}", files.path("request").display()),
                format!("{url}/etcdserverpb.Auth/UserList"),
            ]);
            // The node may reset the stream after a refusal, so the status of curl does not matter.
            let headers = output(&mut curl).unwrap_or_else(|error| format!("{error:#}"));
            ensure!(headers.contains(status), "{origin}: {headers}");
        }
        Ok(())
    })());
}
