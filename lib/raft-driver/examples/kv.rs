//! A durable key-value store. It reads its commands from its standard input.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read};

use quorate_raft_driver::{Config, Json, Replica, Snapshot, StateMachine};

#[derive(Default)]
struct Store(BTreeMap<String, String>);

impl StateMachine for Store {
    type Command = (String, String);
    /// The previous value.
    type Output = Option<String>;
    type Encoding = Json;

    fn apply(&mut self, _index: u64, (key, value): Self::Command) -> io::Result<Self::Output> {
        Ok(self.0.insert(key, value))
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Ok(serde_json::to_vec(&self.0)?.into())
    }

    fn restore(&mut self, _index: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        self.0 = serde_json::from_reader(snapshot)?;
        Ok(())
    }
}

fn execute(replica: &Replica<Store>, line: &str) -> Result<Option<String>, Box<dyn Error>> {
    match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["put", key, value] => return Ok(replica.propose(&(key.into(), value.into())).wait()?),
        ["get", key] => {
            let key = key.to_owned();
            return Ok(replica.read(move |store| store.0.get(&key).cloned()).wait()?);
        }
        ["bootstrap"] => replica.bootstrap().wait()?,
        ["add", id, address] => {
            replica.add_learner(id.parse()?, address).wait()?;
            replica.promote(id.parse()?).wait()?;
        }
        ["remove", id] => replica.remove(id.parse()?).wait()?,
        _ => Err("expected put KEY VALUE, get KEY, bootstrap, add ID ADDRESS or remove ID")?,
    }
    Ok(None)
}

fn main() -> Result<(), Box<dyn Error>> {
    let [_, id, address] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: kv ID ADDRESS".into());
    };
    let config = Config::new(id.parse()?, address);
    let replica = Replica::start(config, format!("kv-{id}"), Store::default())?;
    for line in io::stdin().lines() {
        match execute(&replica, &line?) {
            Ok(value) => println!("ok {}", value.unwrap_or_default()),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(replica.shutdown()?)
}
