//! `quorate service`: registers, lists, shows and deregisters the instances of services.
//!
//! The commands use etcd's API, so they need no further port or login, and work before any node serves Consul's clients.

mod host;
pub(crate) mod register;

use std::time::Duration;

use client::{Client, Get, Safety};
use discovery::registry::{self, Action, Change};
use discovery::{Host as _, layout};
use proto::quorate::v1 as pb;
use text::shell;
use tokio::time::Instant;

use self::host::RemoteHost;
use self::register::RegisterArgs;
use super::Cluster;
use crate::exit::{Exit, Result};
use crate::print::service::{InstanceList, ShownInstance, printable, services};
use crate::print::{Format, Style, print, print_text};

/// How long, and how often, `register` looks for the first results of new checks.
const RESULT_PATIENCE: Duration = Duration::from_secs(3);
const RESULT_POLL: Duration = Duration::from_millis(100);

/// Register services, and see which of their instances are healthy
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
A service has instances, each with an address and health checks. Programs find the healthy ones in DNS or
with a client for Consul: see --listen-dns and --listen-consul-urls in `quorate start --help`.

Examples:
  quorate keyspace update default --publish-dns --check-networks 10.0.0.0/8
  quorate service register web --address 10.0.0.5 --port 8080 --http /health
  quorate service list
  quorate service show web
  quorate service deregister web --node 10.0.0.5

The permissions of a role that manages only the service web:
  quorate role grant-permission ROLE --prefix read /consul/nodes/
  quorate role grant-permission ROLE --prefix readwrite /consul/services/web/

See docs/guides/services.md.")]
pub(crate) enum ServiceCommand {
    Register(Box<RegisterArgs>),
    /// List all services, with the numbers of their instances by status
    #[command(after_help = "\
UNCHECKED counts the instances without a TTL check or an active check. They stay in DNS when their host dies.")]
    List,
    /// Show the instances of a service, and the output of the checks that fail
    #[command(after_help = "\
An instance has the worst status of its checks and those of its node. DNS leaves out the critical ones.
With -w json, the output also has the labels and the checks that pass.")]
    Show {
        #[command(flatten)]
        selection: Selection,
    },
    /// Remove an instance with its checks
    #[command(after_help = "\
Examples:
  quorate service deregister web --node 10.0.0.5 --id web-8080
  quorate service deregister web --all")]
    Deregister {
        #[command(flatten)]
        selection: Selection,
        /// Remove all instances that match. Without it, exactly one must match
        #[arg(long)]
        all: bool,
    },
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Selection {
    /// The name of the service
    name: String,
    /// Only the instances on this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Only the instances with this id
    #[arg(long)]
    id: Option<String>,
}

impl Selection {
    /// Fails if no instance matches.
    fn find(&self, host: &RemoteHost<'_>) -> Result<Vec<ShownInstance>> {
        let name = &self.name;
        let mut instances = instances(host);
        if instances.is_empty() {
            return Err(Exit::failed(format!(
                "this keyspace has no service {name}: `quorate service list` shows its services"
            )));
        }
        instances.retain(|one| {
            self.node.as_ref().is_none_or(|node| node.eq_ignore_ascii_case(&one.node))
                && self.id.as_ref().is_none_or(|id| *id == one.service.id)
        });
        if instances.is_empty() {
            return Err(Exit::failed(format!(
                "no instance matches: `quorate service show {}` has their nodes and ids",
                shell::word(name)
            )));
        }
        Ok(instances)
    }
}

impl ServiceCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails. `deregister --all` may have removed some instances.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let shown = match self {
            Self::Register(args) => {
                let registered =
                    vec![with_first_results(client, args.register(client).await?).await];
                print_changed("Registered", &registered, *style)?;
                if style.format == Format::Simple {
                    print_text(&registered[0].failures())?;
                }
                registered
            }
            Self::List => {
                let all = instances(&RemoteHost::load(client, None).await?);
                print(&services(&all), *style)?;
                all
            }
            Self::Show { selection } => {
                let found =
                    selection.find(&RemoteHost::load(client, Some(&selection.name)).await?)?;
                print(&InstanceList(&found), *style)?;
                found
            }
            Self::Deregister { selection, all } => {
                let removed = deregister(client, &selection, all).await?;
                return print_changed("Deregistered", &removed, *style);
            }
        };
        if let Some(advice) = advice_on_checks(client, &shown).await {
            eprintln!("{advice}");
        }
        Ok(())
    }
}

/// Also warns about the keys that are no valid records.
fn instances(host: &RemoteHost<'_>) -> Vec<ShownInstance> {
    let state = host.state();
    if let Some((key, error)) = state.invalid().first_key_value() {
        eprintln!(
            "Warning: invalid records are left out ({}). The first is {}: {error}. `quorate del KEY` removes it",
            state.invalid().len(),
            printable(key)
        );
    }
    ShownInstance::all(&state)
}

fn print_changed(verb: &str, instances: &[ShownInstance], style: Style) -> Result<()> {
    if style.format != Format::Simple {
        return print(&InstanceList(instances), style);
    }
    instances.iter().try_for_each(|one| print_text(&format!("{verb} {}\n", one.title())))
}

/// Waits briefly, so that the user sees a wrong or forbidden target at once.
async fn with_first_results(client: &Client, mut instance: ShownInstance) -> ShownInstance {
    let deadline = Instant::now() + RESULT_PATIENCE;
    while instance.lacks_result() && Instant::now() < deadline {
        tokio::time::sleep(RESULT_POLL).await;
        let ShownInstance { node, service, .. } = &instance;
        if let Ok(host) = RemoteHost::of_instance(client, &service.name, node, &service.id).await
            && let Some(later) = ShownInstance::all(&host.state()).pop()
        {
            instance = later;
        }
    }
    instance
}

async fn deregister(
    client: &Client,
    selection: &Selection,
    all: bool,
) -> Result<Vec<ShownInstance>> {
    let name = &selection.name;
    let host = RemoteHost::load(client, Some(name)).await?;
    let found = selection.find(&host)?;
    if found.len() > 1 && !all {
        return Err(Exit::bad_args(format!(
            "{} instances match: select one with --node and --id from `quorate service show {}`, or pass --all",
            found.len(),
            shell::word(name)
        )));
    }
    for instance in &found {
        let host =
            RemoteHost::of_instance(client, name, &instance.node, &instance.service.id).await?;
        let action = Action::RemoveInstance(instance.service.id.clone());
        registry::change(&host, &Change { node: instance.node.clone(), action }).await?;
    }
    Ok(found)
}

/// Says why the active checks of these instances do not run, as far as the user may find that out.
async fn advice_on_checks(client: &Client, instances: &[ShownInstance]) -> Option<String> {
    const NEEDS: &str = "They need a node with --listen-consul-urls or --listen-dns";
    if !instances.iter().any(ShownInstance::has_active_check) {
        return None;
    }
    let finding = match client.get(Get::key(layout::CHECKER)).await {
        Ok(found) if found.count == 0 => "no node runs the HTTP, TCP and gRPC checks now",
        Err(_) if instances.iter().any(ShownInstance::lacks_result) => {
            "some checks have not run yet"
        }
        _ => return None,
    };
    let networks = match own_keyspace(client).await {
        Some(pb::Keyspace { name, settings, .. }) => {
            if settings.unwrap_or_default().check_networks().is_empty() {
                return Some(format!(
                    "Warning: HTTP, TCP and gRPC checks do not run, because the keyspace may check no network. An administrator allows \
                     that with `quorate keyspace update {name} --check-networks CIDR`"
                ));
            }
            ""
        }
        None => ", and a keyspace with --check-networks",
    };
    Some(format!("Warning: {finding}. {NEEDS}{networks}"))
}

/// The address may select the keyspace, so only the node knows its name. The call needs the keyspace's role root.
async fn own_keyspace(client: &Client) -> Option<pb::Keyspace> {
    let request = pb::ActivityRequest::default();
    let response: pb::ActivityResponse =
        client.call(Safety::Read, proto::method::monitor::ACTIVITY, &request).await.ok()?;
    response.keyspace
}
