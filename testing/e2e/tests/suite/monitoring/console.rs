//! A real browser uses the console of real nodes, with TLS and users.
//!
//! With `QUORATE_SCREENSHOTS=DIR`, the tests save a picture of every page.

mod keyspaces;

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use browser::{Browser, ENTER, ESCAPE, TAB};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, command, json, output, refused, run};
use e2e::tools::quorate;
use serde_json::{Value, json};

mod nginx;

const PAGES: [&str; 10] = [
    "overview",
    "cluster",
    "keyspaces",
    "keyspace",
    "clients",
    "keys",
    "leases",
    "services",
    "backups",
    "events",
];
const SCRIPT: &str = "<img/src/onerror=window.isHacked=1><script>window.isHacked=1</script>";

/// A cluster with the keyspaces `shop` and `bank`. The password of each user `root` is the name of its keyspace.
struct Site {
    files: Files,
    cluster: Cluster,
}

impl Site {
    fn start(nodes: usize) -> Result<Self> {
        Self::start_with(nodes, "")
    }

    /// The commands present the certificate of `alice`, so `extra` may require certificates.
    fn start_with(nodes: usize, extra: &str) -> Result<Self> {
        let files = Files::new()?;
        let cluster = Cluster::spawn_with(&quorate()?, nodes, |settings| {
            settings.tls = true;
            let flags =
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4";
            settings.program.extra.extend(files.flags(&format!(
                "{flags} {extra} --cert-expiry-warning=1h --audit-log=@{0}.audit --locality=node={0}",
                settings.name
            )));
        })?;
        let site = Self { files, cluster };
        let all_have_started =
            || site.run("default", "member list").ok().filter(|all| !all.contains("unstarted"));
        wait_for("the cluster", TIMEOUT, all_have_started)?;
        // A proxy before the console has one certificate for all tenants.
        site.run("default", "keyspace create shop bank --accept-unscoped-certificates")?;
        for name in ["shop", "bank", "default"] {
            site.run(
                name,
                &format!("user add root:{name}; user grant-role root root; auth enable"),
            )?;
        }
        Ok(site)
    }

    fn url(&self) -> String {
        self.cluster.servers[0].settings.client_url()
    }

    fn command(&self, keyspace: &str, line: &str) -> Result<Command> {
        let mut command = command(&self.url(), line)?;
        command.args(self.files.flags(&format!(
            "--cacert=@ca.crt --cert=@alice.crt --key=@alice.key --user=root:{keyspace}"
        )));
        // The option would narrow the commands for the whole cluster.
        if keyspace != "default" {
            command.args(["--keyspace", keyspace]);
        }
        Ok(command)
    }

    fn run(&self, keyspace: &str, lines: &str) -> Result<String> {
        lines
            .split("; ")
            .try_fold(String::new(), |_, line| output(&mut self.command(keyspace, line)?))
    }

    /// Logs in with the keyboard alone.
    fn visit(&self, user: &str, password: &str, keyspace: &str) -> Result<Visitor> {
        let visitor = Visitor::open(&self.url())?;
        visitor.waits("document.activeElement.name === 'user'")?;
        visitor.0.keys(&format!("{user}{TAB}{password}{TAB}{keyspace}{ENTER}"))?;
        visitor.sees("nav", "Keys").map(|()| visitor)
    }
}

struct Visitor(Browser);

fn element(selector: &str, text: &str) -> String {
    format!(
        "[...document.querySelectorAll({})].find((one) => one.textContent.includes({}))",
        json!(selector),
        json!(text)
    )
}

impl Visitor {
    fn open(url: &str) -> Result<Self> {
        let browser = Browser::start(1280, 900)?;
        browser.open(url).map(|()| Self(browser))
    }

    fn text(&self) -> String {
        self.0.eval("document.body.innerText").unwrap_or_default().to_string()
    }

    fn waits(&self, condition: &str) -> Result<()> {
        self.0
            .wait(condition, TIMEOUT, condition)
            .with_context(|| format!("{} {:?}", self.text(), self.0.console()))
    }

    fn sees(&self, selector: &str, text: &str) -> Result<()> {
        self.waits(&format!("Boolean({})", element(selector, text)))
    }

    fn types(&self, selector: &str, text: &str, keys: &str) -> Result<()> {
        self.waits(&format!(
            "((it) => (it?.focus(), it === document.activeElement))({})",
            element(selector, text)
        ))?;
        self.0.keys(keys)
    }

    fn presses(&self, text: &str) -> Result<()> {
        self.types("button, a", text, ENTER)
    }

    fn goes_to(&self, address: &str) -> Result<()> {
        self.0.eval(&format!("location.hash = {}", json!(format!("#/{address}")))).map(drop)
    }

    /// Reads the consequences of an action, confirms it, and waits for its result.
    fn confirms(&self, consequence: &str) -> Result<()> {
        self.sees(".preview", consequence)?;
        self.presses("Confirm")?;
        self.sees("dialog .good", "")?;
        self.0.keys(ESCAPE)?;
        self.waits("!document.querySelector('dialog')")
    }

    /// Each page must load, and fit a phone.
    fn tours(&self, state: &str, keyspace: &str) -> Result<()> {
        for (page, width) in [390, 1280].iter().flat_map(|width| PAGES.map(|page| (page, *width))) {
            self.0.resize(width, 900).and_then(|()| self.0.prefer_dark(width < 1000))?;
            self.goes_to(&format!("{page}?keyspace={keyspace}"))?;
            self.sees(&format!("[data-page={page}]:not(:has(.loading, .card ~ .heading)) h1"), "")?;
            self.waits(&format!("document.documentElement.scrollWidth <= {width}"))?;
            self.takes_picture(&format!("{state}-{page}-{width}"))?;
        }
        self.has_no_errors()
    }

    fn takes_picture(&self, name: &str) -> Result<()> {
        let Ok(directory) = std::env::var("QUORATE_SCREENSHOTS") else { return Ok(()) };
        self.0.screenshot(format!("{directory}/{name}.png").as_ref())
    }

    fn has_no_errors(&self) -> Result<()> {
        let mut errors = self.0.console()?;
        // Refused calls are part of the tests.
        errors.retain(|line| {
            !(line.contains("/console/api/") && line.contains("Failed to load resource"))
        });
        ensure!(errors.is_empty(), "{errors:#?}");
        Ok(())
    }
}

/// Fails unless the status is 200.
fn post(url: &str, headers: &[&str], body: &Value) -> Result<String> {
    let mut curl = Command::new("curl");
    curl.args(["-sSk", "--fail-with-body", "--max-time", "60", url, "-d", &body.to_string()]);
    output(curl.args(headers.iter().flat_map(|header| ["-H", header])))
}

/// Returns the time until the page has shown the first failure.
fn lose_three_of_five() -> Result<Duration> {
    let mut site = Site::start(5)?;
    let visitor = site.visit("root", "default", "")?;
    visitor.sees(".notice", "No problems")?;
    visitor.sees(".margin", "survives the loss of any one node")?;
    site.cluster.servers[4].kill()?;
    let killed_at = Instant::now();
    visitor.sees("[data-kind=node_down]", "m5")?;
    let took = killed_at.elapsed();
    visitor.sees("main", "m5 (last report")?;

    site.cluster.servers[3].kill()?;
    site.cluster.servers[2].pause()?;
    visitor.sees(".notice", "without a quorum")?;
    drop(visitor);
    // Nothing may depend on the memory of the node or the browser.
    site.cluster.servers[0].kill().and_then(|()| site.cluster.servers[0].restart())?;
    wait_for("the node", TIMEOUT, || output(Command::new("curl").args(["-sk", &site.url()])).ok())?;
    let visitor = site.visit("root", "default", "")?;
    visitor.sees("[data-kind=no_quorum]", "quorate cluster recover")?;
    visitor.sees(".figures", "2 of 5")?;
    visitor.sees(".chart", "only 2 of 5")?;
    visitor.goes_to("cluster")?;
    visitor.sees(".map .leaderless", "").and_then(|()| visitor.sees(".matrix .broken", ""))?;
    visitor.tours("broken", "default")?;
    site.cluster.servers[0].kill()?;
    visitor.sees(".outdated", "another node").map(|()| took)
}

#[test]
#[ignore = "ci: needs a browser"]
fn the_console_explains_an_outage() {
    check(lose_three_of_five().map(|took| println!("a killed node has appeared after {took:?}")));
}

#[test]
#[ignore = "night, alone: measures time"]
fn a_killed_node_appears_within_five_seconds() {
    check(lose_three_of_five().map(|took| assert!(took < Duration::from_secs(5), "{took:?}")));
}

#[test]
#[ignore = "ci: needs a browser"]
fn the_console_shows_one_core_thread_and_sixteen() {
    check((|| {
        let mut cluster = Cluster::spawn_with(&quorate()?, 2, |node| {
            let count = if node.name == "m1" { 1 } else { 16 };
            node.program.extra.push(format!("--core-threads={count}"));
        })?;
        cluster.wait_ready()?;
        run(&cluster.endpoints(), "keyspace create shop --replicas 2")?;
        let visitor = Visitor::open(&cluster.servers[0].settings.client_url())?;
        visitor.sees("nav", "Map")?;
        for width in [390, 1280] {
            visitor.0.resize(width, 900)?;
            visitor.goes_to("cluster")?;
            visitor.sees("[aria-label=m1]", "Load of its core thread")?;
            visitor.sees("[aria-label=m2]", "Busiest of 16 core threads")?;
            visitor.takes_picture(&format!("core-threads-cluster-{width}"))?;
            visitor.types("[aria-label=m2] a", "m2", ENTER)?;
            visitor.sees(".core-threads", "Core thread 15")?;
            visitor.waits(&format!("document.documentElement.scrollWidth <= {width}"))?;
            visitor.takes_picture(&format!("core-threads-node-{width}"))?;
        }
        visitor.goes_to("keyspace?keyspace=shop")?;
        visitor.sees(".figures", "0 on m1, 1 on m2")?;
        visitor.has_no_errors()
    })());
}

#[test]
#[ignore = "ci: needs a browser"]
fn actions_show_their_consequences_and_are_audited() {
    check((|| {
        let site = Site::start(3)?;
        let visitor = site.visit("root", "default", "")?;
        visitor.tours("empty", "default")?;
        visitor.presses("Keyspaces").and_then(|()| visitor.presses("Create"))?;
        visitor.types("[name=name]", "", &format!("shop{TAB}shop2{ENTER}"))?;
        visitor.sees("dialog .bad", "exists")?;
        visitor.types("[name=name]", "", &format!("2{ENTER}"))?;
        visitor.sees(".preview", "")?;
        ensure!(!site.run("default", "keyspace list")?.contains("shop2"));
        visitor.confirms("must log in")?;
        site.run("shop2", "put /a/1 v; put /z/1 v")?;
        visitor.presses("shop2")?;
        for (part, text) in [(".heat", "/a/1"), ("td", "root@127.0.0.1"), ("td button", "/z/")] {
            wait_for(text, TIMEOUT, || {
                site.run("shop2", "get /a/1").ok()?;
                visitor.0.eval(&format!("{} && 1", element(part, text))).ok()?.as_u64()
            })?;
        }
        visitor.presses("Quota and rules")?;
        // The field has the default quota.
        visitor.sees("[name=quota]", "")?;
        visitor.0.eval("document.querySelector('[name=quota]').select()")?;
        visitor.types("[name=quota]", "", &format!("2 GB{TAB}5{ENTER}"))?;
        visitor.confirms("this problem remains")?;
        visitor.sees(".figures", "2 GB")?;

        visitor.goes_to("cluster")?;
        visitor
            .types(".tile[title*='of shop,']", "", ENTER)
            .and_then(|()| visitor.presses("Split"))?;
        visitor.types("[name=boundary]", "", &format!("m{ENTER}"))?;
        visitor.confirms("two commits")?;
        visitor.types(".tile.leader[title*='\"m\" … last']", "", ENTER)?;
        visitor.presses("Move leader").and_then(|()| visitor.presses("Show consequences"))?;
        visitor.confirms("one election")?;

        wait_for("steady nodes", TIMEOUT, || site.run("default", "node can-stop m2").ok())?;
        visitor.types("[aria-label=m2] button", "Drain", ENTER)?;
        visitor.confirms("keep their quorum")?;
        visitor.types("[aria-label=m3] button", "Drain", ENTER)?;
        visitor.sees("dialog .bad", "no quorum")?;
        let audit = std::fs::read_to_string(site.files.path("m1.audit"))?;
        for method in ["KeyspaceCreate", "KeyspaceUpdate", "RangeSplit", "RangeMove", "NodeDrain"] {
            let by_root =
                audit.lines().filter(|line| line.contains(method) && line.contains("\"root\""));
            ensure!(by_root.count() == 1, "{method}: {audit}");
        }
        visitor.has_no_errors()
    })());
}

#[test]
#[ignore = "ci: needs a browser"]
fn keys_are_text_and_an_edit_overwrites_no_other() {
    check((|| {
        let site = Site::start(1)?;
        let pod = "k8s\0\n\t\n\x02v1\x12\x03Pod\x12\x07\n\x05\n\x03web";
        let visitor = site.visit("root", "shop", "shop")?;
        visitor.sees("main", "No keys yet")?;
        let put =
            json!({ "key": BASE64_STANDARD.encode("pod"), "value": BASE64_STANDARD.encode(pod) });
        visitor.0.eval(&format!(
            "import('/console/api.js').then((api) => api.call('shop', 'kv/put', {put}))"
        ))?;
        visitor.presses("pod")?;
        visitor.sees("pre", "kind: Pod\nmetadata:\n  name: web")?;
        site.run(
            "shop",
            &format!("put {SCRIPT} {SCRIPT}; put limits {{\"a\":12345678901234567891,\"b\":1}}"),
        )?;
        visitor.presses(SCRIPT).and_then(|()| visitor.sees("pre", SCRIPT))?;

        visitor
            .presses("limits")
            .and_then(|()| visitor.sees("pre", "  \"a\": 12345678901234567891,\n"))?;
        visitor.presses("Edit").and_then(|()| visitor.types("textarea", "", "x"))?;
        site.run("shop", "put limits {\"a\":12345678901234567891,\"b\":2}")?;
        visitor.presses("Save").and_then(|()| visitor.sees("dialog", "nothing was written"))?;
        visitor.presses("Cancel").and_then(|()| visitor.sees("pre", "\"b\": 2"))?;
        visitor.presses("History")?;
        visitor.waits(r#"document.querySelector('del + ins')?.textContent === '+   "b": 2'"#)?;
        visitor
            .waits(r"/version 1, [-\d ]*\d:\d\d:\d\d, revision/.test(document.body.textContent)")?;
        visitor
            .presses("Edit")
            .and_then(|()| visitor.types("textarea", "", &format!("mine{TAB}{ENTER}")))?;
        visitor.sees("pre", "mine")?;

        site.run("shop", &format!("put mixed {}", "a\u{5d0}".repeat(40_000)))?;
        visitor.presses("mixed").and_then(|()| visitor.sees("button:disabled", "Edit"))?;
        let renewed = "import('/console/api.js').then((api) => { api.logins.get('shop').token = 'expired'; \
                       return Promise.all([1, 2, 3].map(() => api.call('shop', 'lease/leases'))); })";
        visitor.0.eval(renewed)?;

        let campaign = |name: &str| {
            anyhow::Ok(Running(
                site.command("shop", &format!("elect boss {name}"))?
                    .stdout(Stdio::null())
                    .spawn()?,
            ))
        };
        let _first = campaign(SCRIPT)?;
        visitor
            .presses("Leases")
            .and_then(|()| visitor.sees(".queue tr", &format!("leads{SCRIPT}")))?;
        let _second = campaign("second")?;
        visitor.sees(".queue tr", "waitssecond")?;
        visitor.sees(".queue tr", "root@127.0.0.1:")?;
        let flags =
            site.files.flags("--cacert=@ca.crt --keyspace=shop --user=root:default").join(" ");
        run(&site.url(), &format!("range split --yes {SCRIPT} {flags}"))?;
        let administrator = site.visit("root", "default", "")?;
        administrator
            .tours("hostile", "shop")
            .and_then(|()| administrator.sees("td", "<img/src"))?;
        for one in [visitor, administrator] {
            ensure!(
                one.0
                    .eval("window.isHacked ?? document.querySelector('main :is(img, script)')")?
                    .is_null()
            );
            one.has_no_errors()?;
            ensure!(
                one.0.eval("document.body.innerHTML = '<b>'").is_err(),
                "the policy permits HTML"
            );
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs a browser"]
fn guards_show_their_locks_and_refuse_an_edit() {
    check((|| {
        let site = Site::start(1)?;
        site.run("shop", "put /jobs/a 1; guard add /jobs/ --lock /locks/jobs; user add bob:pw")?;
        site.run("shop", "guard add /plan/ --election /primary")?;
        let visitor = site.visit("root", "shop", "shop")?;
        visitor.presses("Leases")?;
        visitor.sees("tr", "/jobs//locks/jobsfree")?;
        let mut candidates = Vec::new();
        for waiters in 0..2 {
            let mut elect = site.command("shop", &format!("elect /primary host-{waiters}"))?;
            candidates.push(Running(elect.stdout(Stdio::null()).spawn()?));
            // The key of the first candidate has the revision 3.
            visitor.sees("tr", &format!("/plan//primaryheld host-03{waiters}"))?;
        }
        visitor.takes_picture("guards")?;
        visitor.0.resize(390, 900)?;
        visitor.waits("document.documentElement.scrollWidth <= 390")?;
        visitor.takes_picture("guards-390")?;
        visitor.goes_to("keys?keyspace=shop&selected=/jobs/a")?;
        visitor.presses("Edit").and_then(|()| visitor.presses("Save"))?;
        visitor.sees("dialog .bad", "/locks/jobs")?;
        visitor.takes_picture("guards-edit")?;
        let bob = site.visit("bob", "pw", "shop")?;
        bob.presses("Leases")?;
        bob.sees("tr", "/plan//primaryyou may not read this lock")?;
        visitor.has_no_errors()
    })());
}

/// Stores 50 services with 100 instances each. Among them are invalid values that do not fit into one answer.
const MANY_INSTANCES: &str = "import('/console/api.js').then(async ({ call }) => {
    const put = (key, value) => ({ key: btoa(`/consul/services/${key}`), value: btoa(value) });
    for (let service = 0; service < 50; service++) {
        const success = Array.from({ length: 100 }, (_, host) => {
            const Node = { Name: `10.0.${service}.${host}` };
            const Checks = [{ ID: 'c', Status: host === 99 ? 'warning' : 'passing', Output: 'slow' }];
            const record = { Node, Service: { ID: 'i', Name: `s${service}`, Port: 80 }, Checks };
            return { request_put: put(`s${service}/${Node.Name}/i`, JSON.stringify(record)) };
        });
        await call('shop', 'kv/txn', { success });
    }
    for (let id = 0; id < 3; id++) await call('shop', 'kv/put', put(`s3/large/${id}`, '['.repeat(1.4e6)));
})";

#[test]
#[ignore = "ci: needs a browser"]
fn thousands_of_instances_are_live_and_a_user_sees_its_own() {
    check((|| {
        let site = Site::start(1)?;
        let visitor = site.visit("root", "shop", "shop")?;
        visitor.0.eval(&format!("void {MANY_INSTANCES}.then(() => window.isFilled = true)"))?;
        visitor.waits("window.isFilled === true")?;
        visitor.presses("Services")?;
        visitor.sees(".figures", "Services50Passing4,950Warning50Critical0")?;
        visitor.sees(".notice", "3 invalid records")?;
        visitor.sees(".instances .pager", "1 to 25 of 5,000")?;
        site.run("shop", "service register s7 --address=10.1.1.1 --ttl=1h --status=passing")?;
        visitor.sees(".figures", "Passing4,951")?;
        site.run("shop", "del /consul/services/s7/10.1.1.1/s7/service:s7")?;
        visitor.sees(".instances tr:first-child pre", "TTL expired")?;
        visitor.takes_picture("services-many")?;
        visitor.presses("s7").and_then(|()| visitor.sees(".instances .pager", "of 101"))?;
        visitor.presses("Failing")?;
        visitor.waits("document.querySelectorAll('.instances tbody tr').length === 2")?;
        visitor.types(".instances input", "", "10.1.1")?;
        site.run("shop", "service deregister s7 --id=s7")?;
        visitor.sees(".instances", "No instance matches")?;

        site.run("shop", "user add ann:pw; role add r; user grant-role ann r")?;
        for prefix in ["nodes", "services/s7"] {
            site.run("shop", &format!("role grant-permission r read /consul/{prefix}/ --prefix"))?;
        }
        let ann = site.visit("ann", "pw", "shop")?;
        ann.presses("Services").and_then(|()| ann.sees(".figures", "Services1Passing99"))?;
        visitor.has_no_errors().and_then(|()| ann.has_no_errors())
    })());
}

#[test]
#[ignore = "ci: needs a browser"]
fn the_records_of_services_are_checked_and_shown_as_text() {
    check((|| {
        let site = Site::start(1)?;
        let visitor = site.visit("root", "shop", "shop")?;
        visitor.presses("Services").and_then(|()| visitor.sees("main", "No services yet"))?;
        let name = format!("{SCRIPT}É%\u{202e}{}", "x".repeat(300));
        let options = format!("--address=::1 --port=1 --node=box --tag={name} --tcp");
        site.run("shop", &format!("service register {name} {options}"))?;
        visitor.sees(".notice", "No node runs")?;
        let node = json!({ "Node": { "Name": "box" }, "Checks": [{ "ID": name, "Output": name }] });
        site.run("shop", &format!("put /consul/nodes/box {node}"))?;
        visitor.sees("pre", &format!("{SCRIPT}É%\\xe2\\x80\\xae"))?;

        let element = json!({ "type": "img", "props": {} });
        let mistakes = [
            ("/Service/Name", json!("other")),
            ("/Service/Tags", json!([element])),
            ("/Service/Port", element.clone()),
            ("/Checks", json!([{ "ID": "c", "Output": element }])),
            ("/Checks", json!([{ "ID": "c", "Status": "constructor" }])),
            ("", Value::Null),
        ];
        for (id, (path, wrong)) in mistakes.into_iter().enumerate() {
            let service = json!({ "Name": "web", "ID": id.to_string(), "Tags": [], "Port": 1 });
            let mut record = json!({ "Node": { "Name": "n" }, "Service": service, "Checks": [] });
            *record.pointer_mut(path).context(path)? = wrong;
            site.run("shop", &format!("put /consul/services/web/n/{id} {record}"))?;
        }
        visitor.sees(".notice", "6 invalid records")?;
        visitor.sees(".figures", "Services1Passing0Warning0Critical1")?;
        visitor.0.resize(390, 1400)?;
        visitor.waits("document.documentElement.scrollWidth <= 390")?;
        visitor.takes_picture("services-hostile")?;
        visitor.waits("!window.isHacked && !document.querySelector('main :is(img, script)')")?;
        visitor.has_no_errors()
    })());
}

/// A request for a keyspace, as far as the method can name one. An unknown field would be refused before the permission is checked.
fn request_about(path: &str, keyspace: &str) -> serde_json::Value {
    match path {
        "kv/range" => json!({ "key": "AA==", "range_end": "AA==" }),
        "keyspace/get" | "range/list" => json!({ "name": keyspace }),
        "monitor/activity" | "monitor/prefixes" | "client/list" | "client/slow"
        | "client/renewals" | "backup/targets" => json!({ "keyspace": keyspace }),
        _ => json!({}),
    }
}

#[test]
#[ignore = "ci: needs a browser"]
fn a_tenant_reaches_only_what_it_may_read() {
    check((|| {
        let site = Site::start(4)?;
        site.run("bank", "put /secret secret")?;
        site.run("shop", "put /app/open v; put /app/secret v; user add ann:pw; role add r; user grant-role ann r")?;
        site.run("shop", "role grant-permission r read /app/o --prefix")?;
        let visitor = site.visit("ann", "pw", "shop")?;
        visitor.sees(".tree", "open")?;
        for page in PAGES {
            visitor.goes_to(&format!("{page}?keyspace=bank")).and_then(|()| visitor.0.reload())?;
            visitor.sees("main:not(:has(.loading)) > *", "")?;
            ensure!(
                !visitor.text().contains("secret") && !visitor.text().contains("bank"),
                "{}",
                visitor.text()
            );
        }
        let url = |path| format!("{}/v3/{path}", site.url());
        let planted = json!({ "key": BASE64_STANDARD.encode("/planted") });
        refused(post(&url("kv/range"), &["quorate-keyspace: shop"], &planted), "name is empty")?;
        let paths = "monitor/activity monitor/prefixes kv/range client/list client/slow client/renewals client/close \
                     monitor/overview monitor/ranges monitor/bundle monitor/preview \
                     event/list job/list node/list backup/targets keyspace/get range/list";
        for (server, (name, password)) in
            site.cluster.servers.iter().zip([("root", "shop"), ("ann", "pw")].repeat(2))
        {
            let url = |path: &str| format!("{}/console/api/{path}", server.settings.client_url());
            let login = json(post(
                &url("auth/authenticate"),
                &["quorate-keyspace: shop"],
                &json!({ "name": name, "password": password }),
            ))?;
            let token = format!("token: {}", login["token"].as_str().context("no token")?);
            let call = |keyspace, path, target| {
                let body = request_about(path, target);
                post(&url(path), &[&token, &format!("quorate-keyspace: {keyspace}")], &body)
            };
            ensure!(
                !call("shop", "monitor/activity", "")
                    .is_ok_and(|all| all.contains(&planted["key"].to_string()))
            );
            for (number, path) in paths.split(' ').enumerate() {
                ensure!(
                    call("shop", path, "shop").is_ok() == (name == "root" && number < 6),
                    "{name}: {path}"
                );
                for keyspace in ["shop", "bank", "system", "default"]
                    .into_iter()
                    .skip((path == "kv/range").into())
                {
                    refused(call(keyspace, path, "bank"), "returned error: 40")?;
                }
            }
        }
        visitor.has_no_errors()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn other_sites_are_refused_and_a_public_node_needs_the_flag() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 1)?;
        let url = cluster.servers[0].settings.client_url();
        ensure!(cluster.servers[0].log_with(&format!("{url}/console/")).len() == 1);
        for prefix in ["console/api", "v3"] {
            let call = |headers: &[&str]| {
                post(&format!("{url}/{prefix}/monitor/overview"), headers, &json!({}))
            };
            call(&[&format!("origin: {url}")])?;
            for origin in ["null", "http://127.0.0.1:1", "https://evil.example"] {
                refused(call(&[&format!("origin: {origin}")]), "another site")?;
            }
            refused(
                call(&["origin: http://evil.example", "host: evil.example"]),
                "does not know the host",
            )?;
        }
        let public = format!("--listen-client-urls={url},http://0.0.0.0:{}", e2e::ports::free()?);
        for (flag, expected) in [(&*public, "the console is off"), ("--console", "observer")] {
            let server = &mut cluster.servers[0];
            server.settings.program.extra.push(flag.to_owned());
            server.kill().and_then(|()| server.restart()).and_then(|()| server.wait_ready())?;
            refused(
                post(&format!("{url}/console/api/monitor/overview"), &[], &json!({})),
                expected,
            )?;
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn prefixes_count_every_key_once() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let (endpoint, url) = (cluster.endpoints(), cluster.servers[0].settings.client_url());
        run(&endpoint, "keyspace create whole; keyspace create split --split-at=a,b/0,b/1,c1,x")?;
        for keyspace in ["whole", "split"] {
            for (prefix, keys, bytes) in
                [("b/", 30, 1), ("b/1", 300, 10_000), ("c", 450, 6000), ("d/", 5, 68)]
            {
                let load = format!(
                    "--prefix={prefix} --key-space={keys} --total={keys} --value-size={bytes}"
                );
                run(
                    &endpoint,
                    &format!(
                        "bench put {load} --dist=sequential --warm-up=0s --keyspace={keyspace}"
                    ),
                )?;
            }
            let (mut entries, mut start) = (Vec::new(), json!(""));
            while !start.is_null() {
                let request = json!({ "keyspace": keyspace, "start": start });
                let page = json(post(
                    &format!("{url}/v3/monitor/prefixes"),
                    &["quorate-keyspace: system"],
                    &request,
                ))?;
                entries.extend(page["entries"].as_array().into_iter().flatten().cloned());
                start = page["next"].clone();
            }
            ensure!(entries.len() == 452, "{keyspace}: {}", entries.len());
            ensure!(
                entries[0]["keys"] == "330" && entries[0]["is_estimate"] == true,
                "{}",
                entries[0]
            );
            ensure!(entries[451]["size_bytes"] == "500", "{}", entries[451]);
        }
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs a browser"]
fn the_pages_show_clients_nodes_and_the_keys_beside_a_failed_range() {
    check((|| {
        let mut site = Site::start(3)?;
        let create = "keyspace create parts --replicas=1 --constraint=node=m1 --anonymous";
        output(&mut site.command("default", create)?)?;
        let rule = "keyspace rule set parts /melons/ --constraint=node=m3 --yes";
        output(&mut site.command("default", rule)?)?;
        let of_parts = |line: &str| {
            let mut command = command(&site.url(), &format!("{line} --keyspace=parts"))?;
            anyhow::Ok(command.args(site.files.flags("--cacert=@ca.crt")).spawn()?)
        };
        for key in ["/apples/1", "/melons/1", "/tomatoes/1"] {
            ensure!(of_parts(&format!("put {key} v"))?.wait()?.success());
        }
        let _watcher = Running(of_parts("watch /none")?);
        let visitor = site.visit("root", "default", "")?;
        visitor.goes_to("clients?only=parts")?;
        visitor.presses("Close…").and_then(|()| visitor.confirms("connect again"))?;
        visitor.goes_to("cluster").and_then(|()| visitor.types("h3 a", "m1", ENTER))?;
        visitor.sees("[data-page=node] .chart b", "/s")?;
        visitor.sees("[data-page=node] td", "root@127.0.0.1")?;
        visitor.takes_picture("node")?;

        let mut list = command(&site.url(), "range list --user=root:default")?;
        let ranges = output(list.args(site.files.flags("--cacert=@ca.crt")))?;
        let melons = ranges.lines().find(|row| row.contains(r#""/melons/".."#));
        let melons =
            melons.and_then(|row| row.split(' ').next()).with_context(|| ranges.clone())?;
        site.cluster.servers[2].kill()?;
        visitor.goes_to("keyspaces").and_then(|()| visitor.sees("tr", "no quorum"))?;
        visitor.goes_to("keys?keyspace=parts")?;
        visitor.sees(".tree .notice", &format!("Range {melons} does not answer"))?;
        visitor.sees(".tree", "apples/").and_then(|()| visitor.sees(".tree", "tomatoes/"))?;
        ensure!(!visitor.text().contains("No key has changed"));
        visitor.takes_picture("failed-range")?;
        visitor.has_no_errors()
    })());
}

#[test]
#[ignore = "ci: needs a browser"]
fn the_visitor_of_the_demo_stops_starts_and_adds_nodes() {
    check((|| {
        let mut demo = command("unused:1", "demo --no-tour --nodes=3 --writers=0 --for=900s")?;
        let directory = tempfile::tempdir()?;
        let mut demo = Running(
            demo.env("TMPDIR", directory.path())
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()?,
        );
        let mut lines = BufReader::new(demo.0.stderr.as_mut().context("no pipe")?).lines();
        let line = lines.next().context("no address")??;
        // The suggested commands find the two healthy instances.
        for of_instance in ["200 OK", ".addr."] {
            let hint = lines.next().context("no hint")??;
            wait_for(&hint, TIMEOUT, || {
                let printed = output(Command::new("sh").args(["-c", &hint])).ok()?;
                (printed.matches(of_instance).count() == 2).then_some(())
            })?;
        }
        let url = line.trim_start_matches("console: ");
        wait_for("a node", TIMEOUT, || {
            post(&format!("{url}api/monitor/overview"), &[], &json!({})).ok()
        })?;
        refused(
            post(&format!("{url}demo/stop/n2"), &["origin: http://evil.example"], &json!({})),
            "error: 403",
        )?;
        let visitor = Visitor::open(url)?;
        visitor.waits("parseFloat(document.querySelector('.chart b')?.textContent) > 0")?;
        visitor.goes_to("services")?;
        visitor.sees("pre", "the cache is not loaded")?;
        visitor.sees(".figures", "Services3Passing5Warning0Critical1")?;
        visitor.takes_picture("services")?;
        visitor.goes_to("cluster")?;
        visitor.sees(".tile[title*='of grow, sequencer']", "")?;
        for action in ["Stop", "Start"] {
            visitor.types("[aria-label=n1] button", action, ENTER)?;
        }
        visitor.sees("[aria-label=n1] button", "Stop")?;
        visitor.presses("Add a node").and_then(|()| visitor.sees("[aria-label=n4]", "Stop"))?;
        visitor.tours("healthy", "grow")
    })());
}
