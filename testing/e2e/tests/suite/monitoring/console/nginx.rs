//! The console behind nginx, with the configuration of its guide.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use browser::{Browser, ENTER, TAB};
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, refused};
use serde_json::json;

use super::{Site, Visitor, post};

/// Runs nginx with the `location` of the guide, under another path and with a login of its own. Returns the URL of that path.
fn start_nginx(site: &Site, directory: &std::path::Path) -> Result<(Running, String)> {
    let guide = include_str!("../../../../../../docs/guides/console.md");
    let location = guide.split("```nginx").nth(1).and_then(|rest| rest.split("```").next());
    let location = location
        .context("the guide has no configuration")?
        .replace("https://10.0.0.1:2379", &site.url())
        .replace("/etc/quorate/ca.crt", &site.files.path("ca.crt").display().to_string())
        .replace("/etc/quorate/proxy", &site.files.path("bob").display().to_string())
        .replace("node-1.example", "localhost")
        .replace("/etc/nginx/operators", "operators");
    let port = e2e::ports::free()?;
    let configuration = format!(
        "daemon off; master_process off; pid pid; events {{}}
         http {{ access_log off; client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
                 server {{ listen 127.0.0.1:{port} ssl; ssl_certificate server.crt; ssl_certificate_key server.key; {location} }} }}"
    );
    std::fs::write(directory.join("nginx.conf"), configuration)?;
    std::fs::write(directory.join("operators"), "operator:{PLAIN}secret\n")?;
    std::fs::copy("/etc/nginx/proxy_params", directory.join("proxy_params"))?;
    for name in ["server.crt", "server.key"] {
        std::fs::copy(site.files.path(name), directory.join(name))?;
    }
    let mut nginx = Command::new("/usr/sbin/nginx");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory);
    let nginx = Running(nginx.spawn().context("run .ci/install")?);
    wait_for("nginx", TIMEOUT, || std::net::TcpStream::connect(("127.0.0.1", port)).ok())?;
    Ok((nginx, format!("127.0.0.1:{port}/quorate/")))
}

#[test]
#[ignore = "ci: needs a browser and nginx"]
fn the_console_works_behind_nginx() {
    check((|| {
        let (site, directory) = (Site::start(1)?, tempfile::tempdir()?);
        let (_nginx, address) = start_nginx(&site, directory.path())?;
        let visitor = Visitor(Browser::start(1280, 900)?);
        let login = format!("Basic {}", BASE64_STANDARD.encode("operator:secret"));
        visitor.0.send_header("authorization", &login)?;
        for path in ["", "console"] {
            visitor.0.open(&format!("https://{address}{path}"))?;
            let url = visitor.0.url()?;
            ensure!(url == format!("https://{address}console/"), "{url}");
        }
        visitor.waits("document.activeElement.name === 'user'")?;
        visitor.0.keys(&format!("root{TAB}shop{TAB}shop{ENTER}"))?;
        visitor.sees("main", "No key has changed")?;
        site.run("shop", "put /live v")?;
        visitor.sees("tr:has(.badge)", "/live")?;

        let call = |origin: &str| {
            let url = format!("https://operator:secret@{address}console/api/auth/status");
            post(&url, &[&format!("origin: {origin}")], &json!({}))
        };
        refused(call("https://127.0.0.1:1"), "another site")?;
        visitor.has_no_errors()
    })());
}

#[test]
#[ignore = "ci: needs a browser and nginx"]
fn a_tenant_is_offered_the_login_if_the_certificate_of_nginx_names_no_user() {
    check((|| {
        let site = Site::start_with(1, "--trusted-ca-file=@ca.crt --client-cert-auth")?;
        site.run("shop", "put /live v")?;
        let directory = tempfile::tempdir()?;
        let (_nginx, address) = start_nginx(&site, directory.path())?;
        let visitor = Visitor(Browser::start(1280, 900)?);
        let login = format!("Basic {}", BASE64_STANDARD.encode("operator:secret"));
        visitor.0.send_header("authorization", &login)?;
        visitor.0.open(&format!("https://{address}console/"))?;
        visitor.waits("document.activeElement.name === 'user'")?;
        visitor.0.keys(&format!("{TAB}{TAB}shop{ENTER}"))?;
        visitor.sees("form", "shop needs one of its users")?;
        visitor.types("input[name=user]", "", &format!("root{TAB}shop{ENTER}"))?;
        visitor.sees("main", "live")?;
        visitor.goes_to("clients")?;
        visitor.sees("td", "CN=ca")
    })());
}
