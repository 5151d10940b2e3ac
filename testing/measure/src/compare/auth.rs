//! `auth-cost`: throughput and CPU time with authentication, relative to an equal cluster without it.
//!
//! The speed of a shared machine varies by more than authentication costs. So both clusters run at the same time on the
//! same core, and both load generators on another. They get equal shares of it, and each disturbance affects both.

use std::net::ToSocketAddrs as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use launch::http;
use serde_json::{Value, json};

use super::cluster::{Cluster, Shape};
use super::results::{SERVER, THROUGHPUT};
use super::workloads::{REQUESTS, SMALL};
use super::{Options, alternate};
use crate::given::Given;

const HELP: &str = "\
Usage: cargo xtask auth-cost [OPTION VALUE]...

Creates 1,000 users, and 1,000 roles with 10 permissions each, in two clusters of etcd, and then of Quorate. Runs
each workload on both clusters at the same time. They take turns in requiring authentication. The load comes from a user
with 11 roles. This takes about 15 minutes, most of them to create the users in etcd.

  --pairs N          number of measurements with and without authentication [default: 12]
  --seconds N        duration of each measurement [default: 4]
  --only A,B         names of the workloads [default: put-64,get-linearizable]

The other options are the same as for `cargo xtask compare`.
";

const USERS: usize = 1_000;
const PERMISSIONS_PER_ROLE: usize = 10;
/// The user of the load has this many roles in addition to the one that it needs.
const OTHER_ROLES: usize = 10;
const PASSWORD: &str = "secret";

/// Runs the task.
///
/// # Errors
/// If a tool is missing, a server does not start, or a request fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let mut given = Given::parse(args, HELP)?;
    let pairs: usize = given.number("--pairs", 12)?;
    let mut options = Options::of(given, false, (Some(1), 4))?;
    if options.only.is_empty() {
        options.only = ["put-64", "get-linearizable"].map(str::to_owned).into();
    }
    let shape = Shape { members: 3, is_pinned: true, flags: &["--bcrypt-cost=4"] };
    let results = alternate(&options, |system, programs, options, results| {
        let start = || Cluster::start(system, programs, options, &shape);
        let mut clusters = [start()?, start()?];
        eprintln!("  creating {USERS} users and roles");
        on_both(&clusters, |cluster| cluster.fill(SMALL).and_then(|()| add_users(cluster)))?;
        for workload in options.workloads(&REQUESTS).flat_map(|one| std::iter::repeat_n(one, pairs))
        {
            clusters.reverse();
            switch(&mut clusters[0], false)?;
            switch(&mut clusters[1], true)?;
            let figures = on_both(&clusters, |cluster| cluster.measure(workload, options))?;
            for ((figure, without), (_, with)) in figures[0].iter().zip(&figures[1]) {
                if [THROUGHPUT, SERVER].contains(figure) {
                    eprintln!(
                        "  {}: {figure}: {without:.1} without, {with:.1} with",
                        workload.name
                    );
                    results.add(
                        workload.name,
                        &format!("{figure}: with / without"),
                        system,
                        with / without,
                    );
                }
            }
        }
        Ok(())
    })?;
    print!("{}", results.all_rounds());
    Ok(())
}

/// Does the same work on both clusters at the same time.
fn on_both<T: Send>(
    clusters: &[Cluster; 2],
    work: impl Fn(&Cluster) -> Result<T> + Sync,
) -> Result<[T; 2]> {
    std::thread::scope(|scope| {
        let threads = clusters.each_ref().map(|cluster| scope.spawn(|| work(cluster)));
        let [first, second] = threads.map(|thread| thread.join().expect("the work does not panic"));
        Ok([first?, second?])
    })
}

fn switch(cluster: &mut Cluster, is_enabled: bool) -> Result<()> {
    if is_enabled != cluster.user.is_some() {
        let line = if is_enabled {
            "auth enable".into()
        } else {
            format!("auth disable --user root:{PASSWORD}")
        };
        cluster.client(&cluster.endpoints, &line)?;
        cluster.user = is_enabled.then(|| format!("user0:{PASSWORD}"));
    }
    Ok(())
}

/// The roles come first, because etcd reads the roles of all users after each change.
fn add_users(cluster: &Cluster) -> Result<()> {
    for number in 0..USERS {
        let name = format!("role{number}");
        post(cluster, "role/add", &json!({ "name": name }))?;
        for permission in 0..PERMISSIONS_PER_ROLE {
            // These are keys in base64.
            let [key, range_end] =
                ["A", "z"].map(|end| format!("key{number:06}{permission:02}{end}"));
            let perm = json!({ "permType": "READWRITE", "key": key, "range_end": range_end });
            post(cluster, "role/grant", &json!({ "name": name, "perm": perm }))?;
        }
    }
    for number in 0..USERS {
        let user = format!("user{number}");
        post(cluster, "user/add", &json!({ "name": user, "password": PASSWORD }))?;
        for role in if number == 0 { 0..OTHER_ROLES } else { number..number + 1 } {
            post(cluster, "user/grant", &json!({ "user": user, "role": format!("role{role}") }))?;
        }
    }
    let lines = [
        "role add workload",
        "role grant-permission workload readwrite small/ --prefix",
        "user grant-role user0 workload",
        &format!("user add root:{PASSWORD}"),
    ];
    lines.iter().try_for_each(|line| cluster.client(&cluster.endpoints, line).map(drop))
}

/// The maximum time for a call to the service Auth.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Calls a method of the service Auth with JSON. This is faster than to start a process for each call.
fn post(cluster: &Cluster, method: &str, request: &Value) -> Result<()> {
    let host = cluster.endpoints.rsplit("//").next().context("no endpoint")?;
    let address = host.to_socket_addrs()?.next().context("no address")?;
    let body = request.to_string();
    let path = format!("/v3/auth/{method}");
    let request = http::request("POST", &path, &[("host", host)], body.as_bytes())?;
    let response = http::call(address, request, CALL_TIMEOUT)?;
    ensure!(response.status == 200, "{method} {body}: {response}");
    Ok(())
}
