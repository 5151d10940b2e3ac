//! Runs the recipes of `docs/guides/recipes.md`. Each module is one recipe, and the end-to-end tests run it under faults.

mod barrier;
mod configuration;
mod election;
mod lock;
mod membership;
mod queue;
mod retry;
mod sequence;

use std::process::ExitCode;

use quorate_client::{Client, Config, Lock};
use retry::Result;

/// The cluster notices a failed process after this many seconds.
const TTL: i64 = 10;

const USAGE: &str = "\
Usage: cargo run -p quorate-client --example recipes -- RECIPE

  membership NAME      join a group, and print its members
  sequence ID VALUE    append a value, and print all values
  election NAME        lead, or wait for the leader to fail
  lock ID              add 1 to a balance, once for each ID
  barrier NAME COUNT   wait for COUNT participants
  push NAME VALUE      add an item to a queue
  take NAME            take an item from the queue
  configuration        print the keys below /config/ whenever they change

NAME names this process. ETCDCTL_ENDPOINTS selects the cluster [default: 127.0.0.1:2379].";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if let Err(error) = run(&words.iter().map(String::as_str).collect::<Vec<_>>()).await {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run(words: &[&str]) -> Result<()> {
    let endpoints = std::env::var("ETCDCTL_ENDPOINTS").unwrap_or("127.0.0.1:2379".into());
    let client = &Client::new(Config::new(endpoints.split(','))?);
    match *words {
        ["membership", name] => {
            let observe = membership::observe(client, "/members", |all| println!("{all:?}"));
            tokio::try_join!(membership::join(client, "/members", name, TTL), observe)?;
        }
        ["sequence", id, value] => {
            let number = sequence::append(client, "/log", id, value).await?;
            println!("number {number} of {:?}", sequence::list(client, "/log").await?);
        }
        ["election", name] => {
            let lead = async |leadership: &Lock| {
                println!("{name} leads with the fencing token {}", leadership.fencing_token());
                std::future::pending().await
            };
            election::serve(client, "/primary", name, TTL, lead).await?;
        }
        ["lock", id] => {
            lock::protect(client, "/account").await?;
            lock::update(client, "/account", id, TTL, |balance| balance + 1).await?;
            println!("the balance is {}", lock::balance(client, "/account").await?);
        }
        ["barrier", name, count] => {
            barrier::arrive(client, "/barrier", name, count.parse()?).await?
        }
        ["push", name, value] => queue::push(client, "/queue", name, value).await?,
        ["take", name] => {
            let item = queue::take(client, "/queue", name).await?;
            println!("{}", item.value.escape_ascii());
            queue::finish(client, &item).await?;
        }
        ["configuration"] => {
            configuration::follow(client, "/config/", |all| println!("{all:?}")).await?
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}
