//! `quorate service register`. The options become a request of the HTTP API, so both have the same rules and ids of checks.

use std::net::IpAddr;
use std::time::Duration;

use client::{Client, Get};
use discovery::records::{Meta, Node};
use discovery::registry::{self, Action, Change};
use discovery::wire::{self, Call, RawRequest};
use discovery::{ErrorKind, Host as _, Limits, duration, layout};
use serde_json::{Value, json};

use super::host::{RemoteHost, is_denied};
use crate::exit::{Exit, Result};
use crate::print::service::{ShownInstance, host_and_port, printable};
use crate::print::text::parse_duration;

const INTERVAL: Duration = Duration::from_secs(10);

/// Add an instance of a service, or replace it with all its checks
#[derive(Debug, Clone, Default, clap::Args)]
#[command(after_help = "\
An instance without checks always passes. A new check is critical until its first result, and a check that
exists keeps its result. The nodes of Quorate run the HTTP, TCP and gRPC checks, but only within the
--check-networks of the keyspace. The command waits up to 3 s for their first results, and shows those that fail.
For a TTL check, the instance repeats this command with --status.

Examples:
  quorate service register web --address 10.0.0.5 --port 8080 --tag v2 --http /health
  quorate service register db --address 10.0.0.7 --port 5432 --tcp --interval 2s
  quorate service register mailer --address 10.0.0.9 --ttl 1m --status passing")]
pub(crate) struct RegisterArgs {
    /// The name of the service. For DNS, use only letters, digits and hyphens
    pub(crate) name: String,
    /// The IP address or host name at which clients reach the instance
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    pub(crate) address: String,
    /// The port of the instance
    #[arg(long, value_name = "N")]
    pub(crate) port: Option<u16>,
    /// Tells the instance from all others on its node [default: NAME-PORT, or NAME without a port]
    #[arg(long)]
    pub(crate) id: Option<String>,
    /// The host on which it runs; not a node of Quorate. A new name is registered with --address [default: the address]
    #[arg(long, value_name = "NAME")]
    pub(crate) node: Option<String>,
    /// A tag by which clients select instances, as in TAG.NAME.service.consul. It can be repeated
    #[arg(long = "tag", value_name = "TAG")]
    pub(crate) tags: Vec<String>,
    /// A label, for example for Prometheus. It can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) meta: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) checks: CheckArgs,
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(
    next_help_heading = "Health checks",
    group(clap::ArgGroup::new("active").args(["http", "tcp", "grpc"]).multiple(true)),
    group(clap::ArgGroup::new("check").args(["http", "tcp", "grpc", "ttl"]).multiple(true))
)]
pub(crate) struct CheckArgs {
    /// Get this URL, or this path from the instance. The status 2xx passes, and 429 warns
    #[arg(long, value_name = "URL|/PATH")]
    pub(crate) http: Option<String>,
    /// Connect to the instance, or to this address
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = "")]
    pub(crate) tcp: Option<String>,
    /// Ask gRPC's health service at the instance, or at this address. /SERVICE may follow, or stand alone
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = "")]
    pub(crate) grpc: Option<String>,
    /// Become critical unless the instance reports its status within this time
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// The time between two requests of a check [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "active")]
    pub(crate) interval: Option<Duration>,
    /// The time limit for one request [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "active")]
    pub(crate) timeout: Option<Duration>,
    /// Use TLS for --grpc
    #[arg(long, requires = "grpc")]
    pub(crate) grpc_tls: bool,
    /// Let the checks accept any certificate
    #[arg(long, requires = "active")]
    pub(crate) check_skip_verify: bool,
    /// Report this result for the TTL check
    #[arg(long, value_parser = ["passing", "warning", "critical"], requires = "ttl")]
    pub(crate) status: Option<String>,
    /// Deregister the instance when a check has been critical for this time, and at least for a minute
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "check")]
    pub(crate) deregister_after: Option<Duration>,
}

fn parse_host(text: &str) -> std::result::Result<String, &'static str> {
    let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    match text.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => Err("clients cannot connect to this address"),
        Ok(address) => Ok(address.to_string()),
        Err(_) if !text.is_empty() && text.bytes().all(is_of_name) => Ok(text.to_owned()),
        Err(_) => Err("expected an IP address or a host name; the port belongs in --port"),
    }
}

fn parse_label(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl RegisterArgs {
    /// Registers the instance, and returns it.
    ///
    /// # Errors
    /// If the options are invalid, or a request fails.
    pub(crate) async fn register(&self, client: &Client) -> Result<ShownInstance> {
        let change = self.change()?;
        if !self.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
            eprintln!(
                "Warning: only a name of letters, digits, - and _ can be resolved as NAME.service.consul"
            );
        }
        let key = layout::instance(&self.name, self.node(), &self.id());
        let host = RemoteHost::of_instance(client, &self.name, self.node(), &self.id()).await?;
        if host.state().directory().record(&key).is_none() {
            self.check_id_is_free(client).await?;
        }
        let adds_node = !host.state().directory().accepts_node(self.node());
        match registry::change(&host, &change).await {
            Err(error) if error.kind == ErrorKind::Denied && adds_node => {
                return Err(Exit::failed(format!(
                    "{error}. The new node {} also needs readwrite for {}: pass --node with an IP address instead",
                    self.node(),
                    layout::NODES
                )));
            }
            outcome => outcome?,
        }
        if let Some(heartbeat) = self.heartbeat(&change) {
            registry::change(&host, &heartbeat).await?;
        }
        let stored = ShownInstance::all(&host.state()).pop();
        stored.ok_or_else(|| {
            Exit::failed("the instance was registered, but could not be read back: see `quorate service show`")
        })
    }

    fn node(&self) -> &str {
        self.node.as_ref().unwrap_or(&self.address)
    }

    fn id(&self) -> String {
        match (&self.id, self.port) {
            (Some(id), _) if !id.is_empty() => id.clone(),
            (_, Some(port)) => format!("{}-{port}", self.name),
            (_, None) => self.name.clone(),
        }
    }

    /// The HTTP API names an instance only by its node and its id. A user of one service cannot see the ids of the others.
    async fn check_id_is_free(&self, client: &Client) -> Result<()> {
        let all = match client.get(Get::prefix(layout::SERVICES).keys_only()).await {
            Err(error) if is_denied(&error) => return Ok(()),
            response => response?.kvs,
        };
        let own = layout::instance(&self.name, self.node(), &self.id());
        let node_and_id = &own[layout::service(&self.name).len()..];
        for other in all.iter().filter(|other| other.key != own) {
            let mut parts = other.key[layout::SERVICES.len()..].splitn(2, |&byte| byte == b'/');
            if let Some(service) = parts.next()
                && parts.next() == Some(node_and_id)
            {
                return Err(Exit::failed(format!(
                    "the service {} has an instance with this id on this node: deregister it, or pass another --id",
                    printable(service)
                )));
            }
        }
        Ok(())
    }

    fn change(&self) -> Result<Change> {
        let body = json!({
            "Name": self.name,
            "ID": self.id(),
            "Address": self.address,
            "Port": self.port.unwrap_or(0),
            "Tags": self.tags,
            "Meta": Meta::from_iter(self.meta.clone()),
            "Checks": self.check_bodies()?,
        });
        let request = RawRequest {
            method: "PUT",
            path: "/v1/agent/service/register",
            query: "",
            body: &body.to_string().into(),
            caller: self.node(),
            shares_node: false,
        };
        let call = wire::parse(request, &Limits::default()).map_err(Exit::bad_args)?.call;
        let Call::AgentChange(Change { node, action: Action::Register(mut registration) }) = call
        else {
            unreachable!("the path is that of a registration");
        };
        registration.replaces_checks = true;
        if !discovery::records::needs_no_record(&node) {
            registration.node = Some(Node { address: self.address.clone(), ..Node::default() });
            registration.keeps_node = true;
        }
        Ok(Change { node, action: Action::Register(registration) })
    }

    /// The report for `--status`. A registration alone keeps the result of a check that exists.
    fn heartbeat(&self, change: &Change) -> Option<Change> {
        let Action::Register(registration) = &change.action else { return None };
        let (_, check) = registration.checks.iter().find(|(_, one)| one.running_ttl().is_some())?;
        let action = Action::Heartbeat {
            check: check.id.clone(),
            status: check.status,
            output: String::new(),
        };
        self.checks.status.is_some().then(|| Change { node: change.node.clone(), action })
    }

    fn check_bodies(&self) -> Result<Vec<Value>> {
        let checks = &self.checks;
        let mut bodies = Vec::new();
        if let Some(given) = &checks.http {
            bodies.push(json!({ "HTTP": self.url(given)? }));
        }
        if let Some(given) = &checks.tcp {
            bodies.push(json!({ "TCP": self.target("--tcp", given)? }));
        }
        if let Some(given) = &checks.grpc {
            bodies.push(
                json!({ "GRPC": self.target("--grpc", given)?, "GRPCUseTLS": checks.grpc_tls }),
            );
        }
        for body in &mut bodies {
            body["Interval"] = duration::format(checks.interval.unwrap_or(INTERVAL)).into();
            body["Timeout"] = checks.timeout.map(duration::format).into();
            body["TLSSkipVerify"] = checks.check_skip_verify.into();
        }
        if let Some(ttl) = checks.ttl {
            bodies.push(json!({ "TTL": duration::format(ttl), "Status": checks.status }));
        }
        for body in &mut bodies {
            body["DeregisterCriticalServiceAfter"] =
                checks.deregister_after.map(duration::format).into();
        }
        Ok(bodies)
    }

    fn url(&self, given: &str) -> Result<String> {
        if given.starts_with('/') {
            Ok(format!("http://{}", self.target("--http", given)?))
        } else if given.starts_with("http://") || given.starts_with("https://") {
            Ok(given.to_owned())
        } else {
            Err(Exit::bad_args("the value of --http must begin with /, http:// or https://"))
        }
    }

    /// Adds the address of the instance to a target that has none.
    fn target(&self, option: &str, given: &str) -> Result<String> {
        let address = given.split('/').next().unwrap_or_default();
        let has_port =
            address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        match self.port {
            _ if has_port => Ok(given.to_owned()),
            _ if !address.is_empty() => Err(Exit::bad_args(format!("{option} expects HOST:PORT"))),
            Some(port) => Ok(host_and_port(&self.address, port) + given),
            None => {
                Err(Exit::bad_args(format!("{option} needs --port, or a value with an address")))
            }
        }
    }
}
