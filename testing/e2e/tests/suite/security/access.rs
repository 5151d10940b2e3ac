//! Tries each method in docs/reference/access.md with each kind of identity, and searches the answers for what others must not see.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::certificates::Files;
use e2e::consul::Site;
use e2e::ports;
use e2e::rpc::{Client, block_on};
use e2e::shell::{TIMEOUT, output, run};
use net::tls::Connector;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage};
use serde_json::{Value, json};

const TABLE: &str = include_str!("../../../../../docs/reference/access.md");

/// The first column of the table. A caller may use the rows up to its own.
const RANKS: [&str; 6] =
    ["anyone", "any user", "users with permission", "root", "administrators", "nodes"];
const ADMINISTRATORS: usize = 4;

const REFUSALS: [&str; 6] = [
    "only nodes can make this call",
    "user name is empty",
    "permission denied",
    "invalid auth token",
    "concerns the whole cluster",
    "acl not found",
];

/// Further refusals for a caller that is no user. For root, the first is also an answer about another user.
const REFUSALS_OF_STRANGERS: [&str; 2] = ["user name not found", "revision of auth store is old"];

/// A permitted stream may stay silent. This limit never applies to a call that must be refused.
const SILENCE: Duration = Duration::from_secs(1);

/// All passwords and values of the other tenant begin with this, and all its names with the next text.
const SECRET: &str = "planted-secret";
const PRIVATE: &str = "planted-name";

struct Caller {
    /// `NAME:PASSWORD`, and the keyspace that has this user.
    login: Option<(String, &'static str)>,
    /// The keyspace of its calls, and its rank there.
    keyspace: &'static str,
    rank: usize,
    /// Commands of root that follow the login and the first use of its token.
    afterwards: Option<&'static str>,
}

fn callers() -> Vec<Caller> {
    let user = |name, home, keyspace, rank| Caller {
        login: Some((format!("{name}:{SECRET}-of-{home}"), home)),
        keyspace,
        rank,
        afterwards: None,
    };
    vec![
        Caller { login: None, keyspace: "own", rank: 0, afterwards: None },
        Caller { login: None, keyspace: "default", rank: 0, afterwards: None },
        user("root", "default", "own", 0),
        user("root", "own", "default", 0),
        user("guest", "own", "own", 1),
        user("writer", "own", "own", 2),
        user("writer", "default", "default", 2),
        user("root", "own", "own", 3),
        user("root", "default", "default", ADMINISTRATORS),
    ]
}

/// The rank, the frontend and the name of each method.
fn methods() -> Vec<(usize, &'static str, &'static str)> {
    let mut all = Vec::new();
    for line in TABLE.lines() {
        if let ["", who, frontend, names, ""] =
            line.split('|').map(str::trim).collect::<Vec<_>>()[..]
            && let Some(rank) = RANKS.iter().position(|rank| *rank == who)
        {
            all.extend(names.split('`').skip(1).step_by(2).map(|name| (rank, frontend, name)));
        }
    }
    all
}

/// The id of a lease with a key, in each keyspace.
const LEASE: i64 = 7;

/// One request for all methods. Each gets only the fields that it has. It is valid enough to reach the check of permissions.
fn request(method: &str) -> Value {
    let key = "a2V5";
    let mut all = json!({
        "key": key, "name": key, "prefix": key, "lock": "bG9jaw==", "user": "none", "role": "none", "TTL": 600, "ID": LEASE,
        "compare": [{"key": key}], "create_request": {"key": key}, "perm": {"key": key}, "limit": 100,
    });
    match method.to_lowercase().rsplit(['.', '/']).next() {
        Some("proclaim" | "resign") => all["leader"] = json!({"name": key, "key": key, "rev": 1}),
        // A learner that never starts does no harm.
        Some("memberadd" | "add") => {
            all["peerURLs"] = json!(["http://127.0.0.1:1"]);
            all["isLearner"] = true.into();
        }
        Some("lock" | "campaign") => all["lease"] = LEASE.into(),
        Some("leasetimetolive" | "timetolive") => all["keys"] = true.into(),
        _ => {}
    }
    all
}

struct Testbed {
    site: Site,
    types: DescriptorPool,
    /// The request for each path, without the fields that the node has refused as unknown.
    bodies: RefCell<BTreeMap<String, Value>>,
}

impl Testbed {
    /// The second node has no replica of the tenant, so it forwards its calls.
    fn start(flags: &[&str]) -> Result<Self> {
        let site = Site::start(2, flags)?;
        let endpoint = site.cluster.servers[0].settings.endpoint();
        run(&endpoint, &format!("keyspace create own --replicas 1; keyspace create {PRIVATE}"))?;
        for keyspace in ["own", PRIVATE, "default"] {
            let password = format!("{SECRET}-of-{keyspace}");
            let lines = format!(
                "user add root:{password}; user add guest:{password}; user add writer:{password}; role add all; \
                 role grant-permission all readwrite / --from-key; user grant-role writer all; auth enable"
            );
            for line in lines.split("; ") {
                run(&endpoint, &format!("{line} --keyspace {keyspace}"))?;
            }
        }
        Ok(Self {
            site,
            types: DescriptorPool::decode(proto::DESCRIPTORS)?,
            bodies: RefCell::default(),
        })
    }

    fn endpoint(&self, node: usize) -> String {
        self.site.cluster.servers[node].settings.endpoint()
    }

    fn as_root(&self, keyspace: &str, line: &str) -> Result<String> {
        run(
            &self.endpoint(0),
            &format!("{line} --keyspace {keyspace} --user root:{SECRET}-of-{keyspace}"),
        )
    }

    fn token(&self, login: &str, keyspace: &str) -> Result<String> {
        let (name, password) = login.split_once(':').context("no password")?;
        block_on(async {
            Ok(Client::new(&self.endpoint(0))?
                .with_keyspace(keyspace)
                .authenticate(name, password)
                .await?)
        })
    }

    /// Undoes what a permitted call may have done.
    fn reset(&self, keyspace: &str) -> Result<()> {
        self.as_root(keyspace, "auth enable")?;
        let token = self.token(&format!("root:{SECRET}-of-{keyspace}"), keyspace)?;
        self.grpc(0, keyspace, Some(&token), "Lease.LeaseGrant", TIMEOUT)?;
        self.as_root(keyspace, &format!("put leased value --lease {LEASE}")).map(drop)
    }

    /// Returns the first response as a text, or the error.
    fn grpc(
        &self,
        node: usize,
        keyspace: &str,
        token: Option<&str>,
        name: &str,
        patience: Duration,
    ) -> Result<String> {
        let connect =
            || Ok(Client::new(&self.endpoint(node))?.with_keyspace(keyspace).with_token(token));
        self.grpc_with(connect, name, patience)
    }

    fn grpc_with(
        &self,
        connect: impl Fn() -> Result<Client>,
        name: &str,
        patience: Duration,
    ) -> Result<String> {
        let (service, method) = name.split_once('.').context("no service")?;
        let service = self
            .types
            .services()
            .find(|one| one.name() == service)
            .context("an unknown service")?;
        let input = service
            .methods()
            .find(|one| one.name() == method)
            .context("an unknown method")?
            .input();
        let path: &'static str = format!("/{}/{method}", service.full_name()).leak();
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let message = DynamicMessage::deserialize_with_options(input, request(name), &options)
            .context(path)?;
        block_on(async {
            let client = connect()?;
            let call = async {
                let first = client
                    .raw_server_stream(path, message.encode_to_vec().into())
                    .await?
                    .message()
                    .await?;
                anyhow::Ok(String::from_utf8_lossy(&first.unwrap_or_default()).into_owned())
            };
            let outcome = tokio::time::timeout(patience, call).await;
            Ok(outcome.map_or(String::new(), |done| done.unwrap_or_else(|error| error.to_string())))
        })
    }

    fn http(
        &self,
        node: usize,
        keyspace: &str,
        token: Option<&str>,
        path: &str,
        patience: Duration,
    ) -> String {
        // A stream stays open after a refusal, so only its first line counts.
        let script = r#"exec 3< <(exec curl -sN "$@"); case $1 in */watch | */observe | */snapshot) head -1 <&3; kill $! || true ;; *) cat <&3 ;; esac"#;
        let mut curl = Command::new("bash");
        curl.args(["-c", script, "curl", &format!("http://{}{path}", self.endpoint(node))]);
        curl.args([
            "-m",
            &patience.as_secs().to_string(),
            "-H",
            &format!("quorate-keyspace: {keyspace}"),
        ]);
        for header in ["authorization", "token"] {
            curl.args(["-H", &format!("{header}:{}", token.unwrap_or_default())]);
        }
        if path.starts_with("/v3/") || path.starts_with("/console/api/") {
            let mut bodies = self.bodies.borrow_mut();
            let body = bodies.entry(path.to_owned()).or_insert_with(|| request(path));
            curl.args(["-d", &body.to_string()]);
        }
        let answer = output(&mut curl).unwrap_or_else(|error| error.to_string());
        let Some((_, rest)) = answer.split_once("unrecognized field name '") else { return answer };
        let field = rest.split('\'').next().unwrap();
        let removed = self
            .bodies
            .borrow_mut()
            .get_mut(path)
            .and_then(|body| body.as_object_mut()?.remove(field));
        assert!(removed.is_some(), "{path}: {answer}");
        self.http(node, keyspace, token, path, patience)
    }

    fn consul(&self, node: usize, caller: &Caller, line: &str) -> Result<String> {
        let (method, path) = line.split_once(' ').context("no path")?;
        let body = match path {
            "txn" => r#"[{"KV":{"Verb":"get","Key":"KEY"}}]"#,
            "catalog/register" | "catalog/deregister" => r#"{"Node":"NAME","Address":"10.0.0.1"}"#,
            "agent/check/register" | "session/create" => r#"{"Name":"NAME","TTL":"1h"}"#,
            "agent/check/update/NAME" => r#"{"Status":"passing"}"#,
            _ => r#"{"Name":"NAME"}"#,
        };
        let path = path.replace("ID", "00000000-0000-0000-0000-000000000001");
        let mut client =
            self.site.client(node).with_token(caller.login.as_ref().map_or("", |login| &login.0));
        Ok(client
            .call(method, &format!("{path}?enable=true&dc={}", caller.keyspace), body.as_bytes())?
            .text)
    }

    /// Tries all methods at both nodes. Returns whether each should be permitted, its name, and its answer.
    fn try_all(&self, caller: &Caller) -> Result<Vec<(bool, String, String)>> {
        let keyspace = caller.keyspace;
        let prepare = || {
            self.reset(keyspace)?;
            caller.login.as_ref().map(|(login, home)| self.token(login, home)).transpose()
        };
        let mut own_token = prepare()?;
        if let Some(lines) = caller.afterwards {
            // Both the keyspace and the catalog then remember the token.
            for name in ["Cluster.MemberList", "Keyspaces.KeyspaceList"] {
                self.grpc(0, keyspace, own_token.as_deref(), name, TIMEOUT)?;
            }
            for line in lines.split("; ") {
                self.as_root(keyspace, line)?;
            }
        }
        let mut answers = Vec::new();
        for (rank, frontend, name) in methods() {
            let is_permitted = rank <= caller.rank;
            let patience = if is_permitted { SILENCE } else { TIMEOUT };
            for (node, prefix) in ["/v3/", "/console/api/"].into_iter().enumerate() {
                // As in etcd, an invalid token fails even where none is needed.
                let token = if rank == 0 && caller.rank == 0 { None } else { own_token.as_deref() };
                let answer = match frontend {
                    "gRPC" => self.grpc(node, keyspace, token, name, patience)?,
                    "JSON" => {
                        self.http(node, keyspace, token, &format!("{prefix}{name}"), patience)
                    }
                    "pages" if rank == 0 => self.http(node, "default", None, name, patience),
                    "pages" => self.http(node, keyspace, token, name, patience),
                    "Consul" => self.consul(node, caller, name)?,
                    _ => bail!("there is no frontend {frontend}"),
                };
                answers.push((is_permitted, format!("{name} at node {node}"), answer));
                if is_permitted && name.to_lowercase().ends_with("disable") {
                    own_token = prepare()?;
                }
            }
        }
        Ok(answers)
    }
}

#[test]
fn the_table_has_each_method_of_grpc() {
    let listed: BTreeSet<_> = methods().into_iter().map(|(.., name)| name).collect();
    for (service, names) in proto::method::ALL {
        for name in *names {
            let name = format!("{}.{name}", service.rsplit('.').next().unwrap());
            assert!(listed.contains(&*name), "say in access.md who may call {name}");
        }
    }
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_caller_gets_exactly_its_rows_of_the_table() -> Result<()> {
    let mut testbed = Testbed::start(&["--console"])?;
    let mut wrong = Vec::new();
    for caller in callers() {
        for (is_permitted, what, answer) in testbed.try_all(&caller)? {
            let beginning = format!("{answer:.300}").to_lowercase();
            if is_permitted == REFUSALS.iter().any(|refusal| beginning.contains(refusal)) {
                wrong.push(format!(
                    "{what}, as {:?} in {}: {beginning:?}",
                    caller.login, caller.keyspace
                ));
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    testbed.site.cluster.check_alive()
}

fn is_refusal_of_stranger(answer: &str) -> bool {
    let beginning = format!("{answer:.300}").to_lowercase();
    REFUSALS.iter().chain(&REFUSALS_OF_STRANGERS).any(|refusal| beginning.contains(refusal))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_former_user_gets_only_the_rows_for_anyone() -> Result<()> {
    let files = Files::new()?;
    let jwt = files.flags("--auth-token=jwt,sign-method=HS256,priv-key=@ca.key,ttl=1h");
    let testbed = Testbed::start(&["--console", &jwt[0]])?;
    let mut wrong = Vec::new();
    for (keyspace, line) in [
        ("own", "user delete former"),
        ("default", "user delete former; user add former:other; user grant-role former root"),
    ] {
        let login = format!("former:{SECRET}");
        testbed.as_root(keyspace, &format!("user add {login}"))?;
        testbed.as_root(keyspace, "user grant-role former root")?;
        let caller =
            Caller { login: Some((login, keyspace)), keyspace, rank: 0, afterwards: Some(line) };
        for (is_permitted, what, answer) in testbed.try_all(&caller)? {
            if is_permitted == is_refusal_of_stranger(&answer) {
                wrong.push(format!("{what}, after {line}: {answer:.300}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_certificate_that_names_no_user_gets_only_the_rows_for_anyone() -> Result<()> {
    let files = Files::new()?;
    files.issue_for_keyspace("stranger", "own")?;
    let mut testbed = Testbed::start(&[])?;
    let mut urls = Vec::new();
    for server in &mut testbed.site.cluster.servers {
        let url = format!("https://127.0.0.1:{}", ports::free()?);
        server.terminate()?;
        let flags = format!(
            "--listen-client-urls={},{url} --cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt --client-cert-auth",
            server.settings.client_url()
        );
        server.settings.program.extra.extend(files.flags(&flags));
        server.restart()?;
        urls.push(url);
    }
    testbed.site.cluster.wait_ready()?;
    testbed.reset("own")?;
    testbed.reset("default")?;
    let mut wrong = Vec::new();
    for (certificate, keyspace) in [("stranger", "own"), ("alice", "default"), ("alice", "system")]
    {
        let tls = Arc::new(Connector::new(&files.client(Some(certificate)))?);
        // JSON refuses each certificate with a name, and Consul's API makes the calls of gRPC.
        for (rank, _, name) in methods().into_iter().filter(|(_, frontend, _)| *frontend == "gRPC")
        {
            for url in &urls {
                let connect =
                    || Ok(Client::with_tls(url, Arc::clone(&tls))?.with_keyspace(keyspace));
                let answer =
                    testbed.grpc_with(connect, name, if rank == 0 { SILENCE } else { TIMEOUT })?;
                let is_refused =
                    is_refusal_of_stranger(&answer) || answer.contains("can only read and watch");
                if (rank == 0) == is_refused {
                    wrong.push(format!("{name} at {url} in {keyspace}: {answer:.300}"));
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn no_tenant_sees_the_names_of_another_and_no_operator_its_secrets() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let audit = directory.path().join("audit");
    // With this limit, each call is listed as a slow one.
    let flags = [
        "--console",
        "--warning-unary-request-duration=1us",
        "--log-level=debug",
        &format!("--audit-log={}", audit.display()),
    ];
    let testbed = Testbed::start(&flags)?;

    // 1. The tenant works, makes mistakes, and stays connected.
    let login = format!("root:{SECRET}-of-{PRIVATE}");
    for line in [
        format!("put /{PRIVATE}/key {SECRET}"),
        format!("put /consul/nodes/{PRIVATE} {{\"Node\":\"{SECRET}\"}}"),
        format!("user add {PRIVATE}:{SECRET}"),
        format!("guard add /{PRIVATE}/ --lock {PRIVATE}"),
    ] {
        testbed.as_root(PRIVATE, &line)?;
    }
    ensure!(testbed.token(&format!("root:{SECRET}-mistyped"), PRIVATE).is_err());
    let token = testbed.token(&login, PRIVATE)?;
    testbed.http(0, PRIVATE, Some(&token), "/v3/kv/range", TIMEOUT);
    let mut connected = testbed.site.client(0);
    let service = json!({"Name": PRIVATE, "Meta": {"key": SECRET}});
    connected.write(&format!("agent/service/register?dc={PRIVATE}&token={login}"), service)?;

    // 2. All others look. JSON has keys and values in base64.
    let contains = |text: &str, wanted: &str| {
        let encoded = |skipped: usize| {
            base64::Engine::encode(
                &base64::prelude::BASE64_STANDARD,
                &wanted[wanted.len() - 11..][skipped..][..9],
            )
        };
        text.contains(wanted) || (0..3).any(|skipped| text.contains(&encoded(skipped)))
    };
    let mut for_operators = Vec::new();
    for caller in callers().into_iter().filter(|caller| caller.rank >= 2) {
        for (_, what, answer) in testbed.try_all(&caller)? {
            ensure!(
                caller.rank == ADMINISTRATORS || !contains(&answer, PRIVATE),
                "{what} shows {:?}: {answer}",
                caller.login
            );
            for_operators.push((what, answer));
        }
    }
    ensure!(
        for_operators.iter().any(|(_, answer)| contains(answer, PRIVATE)),
        "the search finds nothing"
    );
    for_operators.push(("the audit log".into(), std::fs::read_to_string(audit)?));
    for node in &testbed.site.cluster.servers {
        for_operators.push(("the log".into(), node.log_with("").concat()));
    }
    for (what, text) in for_operators {
        ensure!(
            !contains(&text, SECRET) && !contains(&text, &token),
            "{what} has a secret: {text}"
        );
    }
    Ok(())
}
