//! Listens on the ports that the catalog gives to keyspaces, on each host of the client URLs.
//!
//! INVARIANT: A port never serves the wrong keyspace. When a port is reassigned, the old listener closes before the new one opens, and a
//! connection keeps the keyspace of its listener.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::{PortStates, Ports};
use catalog::Catalog as _;
use net::{Host, Reserved, Url};
use node::{Handle, Problem, ProblemKind};
use tokio::task::JoinSet;

use crate::frontend::Purpose;
use crate::listen::Port;

/// How often a node compares its listeners with the catalog, and tries again those that have failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Reserves a port on the hosts of these URLs.
fn reserve(client_urls: &[Url], port: u16, keyspace: &str) -> std::io::Result<Vec<Port>> {
    let hosts: BTreeMap<_, _> =
        client_urls.iter().rev().filter_map(|url| Some((url.name()?, url.tls))).collect();
    let mut ports = Vec::new();
    for (name, tls) in hosts {
        for reserved in
            Reserved::all(&Url { tls, host: Host::Tcp { name: name.to_owned(), port } })?
        {
            reserved.listen()?;
            ports.push(Port {
                reserved,
                purpose: Purpose::Clients,
                tls,
                keyspace: Some(Arc::from(keyspace)),
            });
        }
    }
    Ok(ports)
}

/// Opens and closes listeners as the catalog changes. Never returns. `accept` accepts the connections on one address.
pub(crate) async fn follow<F: Future<Output = ()> + 'static>(
    node: Handle,
    client_urls: Vec<Url>,
    states: Arc<Ports>,
    accept: impl Fn(Port) -> F,
) {
    let (mut open, mut failed) = (BTreeMap::<(u16, String), JoinSet<()>>::new(), Vec::new());
    let mut followed = None;
    loop {
        let version = Some(node.catalog_version());
        if std::mem::replace(&mut followed, version) != version || !failed.is_empty() {
            let keyspaces = node.view().keyspaces_with_ports().unwrap_or_default().into_iter();
            let wanted: BTreeMap<_, _> = keyspaces
                .filter_map(|one| Some((u16::try_from(one.settings.port()).ok()?, one.name)))
                .collect();
            let is_over = |(port, name): &(u16, String)| wanted.get(port) != Some(name);
            for (_, listeners) in open.iter_mut().filter(|(key, _)| is_over(key)) {
                listeners.shutdown().await;
            }
            open.retain(|key, _| !is_over(key));
            let (before, mut tried) = (std::mem::take(&mut failed), PortStates::new());
            for key in wanted.into_iter().filter(|key| !open.contains_key(key)).collect::<Vec<_>>()
            {
                match reserve(&client_urls, key.0, &key.1) {
                    Ok(ports) => {
                        tracing::info!(port = key.0, keyspace = key.1, "listening for a keyspace");
                        let listeners = open.entry(key).or_default();
                        ports
                            .into_iter()
                            .for_each(|port| drop(listeners.spawn_local(accept(port))));
                    }
                    Err(error) => {
                        failed.push(problem(&node, &key, &error));
                        tried.insert(key, Err(error.to_string()));
                    }
                }
            }
            tried.extend(open.keys().map(|key| (key.clone(), Ok(()))));
            states.publish(tried);
            if failed != before {
                node.set_problems(ProblemKind::Port, failed.clone());
            }
        }
        let _or_is_due = tokio::time::timeout(CHECK_INTERVAL, states.asked()).await;
    }
}

fn problem(node: &Handle, (port, keyspace): &(u16, String), error: &std::io::Error) -> Problem {
    let own = node.label();
    let text = format!("node {own} cannot listen on port {port} for keyspace {keyspace}: {error}");
    let remedy = format!(
        "free the port, or choose another one with `quorate keyspace update {keyspace} --port N`"
    );
    Problem::new(ProblemKind::Port, &format!("{own}:{port}"), text, remedy)
}
