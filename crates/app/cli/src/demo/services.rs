//! A few services in the keyspace `default`. Their instances are listeners of the demo, and the members really check them.

use std::io::Result;
use std::time::Duration;

use client::Client;
use proto::quorate::v1 as pb;
use tokio::net::TcpListener;

use super::console::{read_head, respond};
use crate::commands::service::register::{CheckArgs, RegisterArgs};

const ADDRESS: &str = "127.0.0.1";
/// The time between two checks, two heartbeats, and two attempts of a call.
const INTERVAL: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(15);

/// Starts the instances and registers them. The tasks end with the runtime.
pub(crate) async fn start(client: Client) -> Result<()> {
    let active = CheckArgs { interval: Some(INTERVAL), ..CheckArgs::default() };
    let http = CheckArgs { http: Some("/health".into()), ..active.clone() };
    let tcp = CheckArgs { tcp: Some(String::new()), ..active };
    let mut instances = Vec::new();
    for (name, id, tag, checks, is_healthy) in [
        ("web", "web-1", "v1", &http, true),
        ("web", "web-2", "v1", &http, true),
        ("web", "web-3", "v2", &http, false),
        ("db", "db-1", "primary", &tcp, true),
        ("db", "db-2", "replica", &tcp, true),
    ] {
        let listener = TcpListener::bind((ADDRESS, 0)).await?;
        instances.push(RegisterArgs {
            id: Some(id.into()),
            port: Some(listener.local_addr()?.port()),
            tags: vec![tag.into()],
            ..instance(name, checks.clone())
        });
        tokio::spawn(serve(listener, is_healthy));
    }
    // The state of a registration cannot move between threads.
    tokio::task::spawn_local(register(client, instances));
    Ok(())
}

fn instance(name: &str, checks: CheckArgs) -> RegisterArgs {
    RegisterArgs { name: name.into(), address: ADDRESS.into(), checks, ..RegisterArgs::default() }
}

/// Registers the instances, and then sends the heartbeats of one more instance.
async fn register(client: Client, instances: Vec<RegisterArgs>) {
    let request = pb::KeyspaceUpdateRequest {
        name: catalog::DEFAULT_KEYSPACE.into(),
        settings: Some(pb::KeyspaceSettings {
            publish_dns: Some(true),
            check_networks: Some(ADDRESS.into()),
            ..Default::default()
        }),
        ..Default::default()
    };
    while client.keyspace_update(&request).await.is_err() {
        tokio::time::sleep(INTERVAL).await;
    }
    // The member that checks may learn the networks a little later, and would refuse the first runs.
    tokio::time::sleep(INTERVAL).await;
    for instance in instances {
        while instance.register(&client).await.is_err() {
            tokio::time::sleep(INTERVAL).await;
        }
    }
    let ttl = CheckArgs { ttl: Some(TTL), status: Some("passing".into()), ..CheckArgs::default() };
    let mailer = instance("mailer", ttl);
    loop {
        let _may_fail = mailer.register(&client).await;
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn serve(listener: TcpListener, is_healthy: bool) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(super::TICK).await;
            continue;
        };
        tokio::spawn(async move {
            tokio::time::timeout(INTERVAL, read_head(&mut stream)).await??;
            if is_healthy {
                respond(stream, "200 OK", r#"{"status":"ok"}"#).await
            } else {
                respond(stream, "503 Service Unavailable", r#"{"error":"the cache is not loaded"}"#)
                    .await
            }
        });
    }
}
