//! A durable key-value store. It reads `put KEY VALUE` and `get KEY` from its standard input.

use std::collections::BTreeMap;
use std::io;

use quorate_raft_driver::{Config, Replica, StateMachine};

#[derive(Default)]
struct Store(BTreeMap<String, String>);

impl StateMachine for Store {
    /// The previous value.
    type Output = Option<String>;

    fn apply(&mut self, command: &[u8]) -> Option<String> {
        let (key, value) = str::from_utf8(command).ok()?.split_once(' ')?;
        self.0.insert(key.to_owned(), value.to_owned())
    }

    fn snapshot(&self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&self.0)?)
    }

    fn restore(&mut self, snapshot: &[u8]) -> io::Result<()> {
        self.0 = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let id = args.next().ok_or("usage: kv ID ADDRESS_OF_1 ADDRESS_OF_2 ...")?.parse()?;
    let config = Config::new(id, (1..).zip(args));
    let replica = Replica::start(config, format!("kv-{id}"), Store::default())?;

    for line in io::stdin().lines() {
        let pending = match line?.split_once(' ') {
            Some(("put", pair)) if pair.contains(' ') => replica.propose(pair.to_owned()),
            Some(("get", key)) => {
                let key = key.to_owned();
                replica.read(move |store| store.0.get(&key).cloned())
            }
            _ => {
                println!("error: expected put KEY VALUE, or get KEY");
                continue;
            }
        };
        match pending.wait() {
            Ok(value) => println!("ok {}", value.unwrap_or_default()),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(replica.shutdown()?)
}
