//! A service with its state on disk, typed commands, a session, and the commands of an operator. It reads them from its standard
//! input.

mod store;

use std::io;
use std::path::PathBuf;

use quorate_raft_driver::{CommandId, Config, Error, Reason, Replica, Subscription};
use store::{Append, Store};

const USAGE: &str = "expected append KEY TEXT [TIMES], get KEY, get-local KEY, status, bootstrap, add ID ADDRESS, remove ID, \
     lead ID or recover";
const ATTEMPTS_MAX: u32 = 6;

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct Service {
    replica: Replica<Store>,
    /// The last command of this client. A remote client would keep it itself, and could then retry at another replica.
    last: Option<CommandId>,
}

impl Service {
    fn append(&mut self, key: &str, text: &str, times: usize) -> Fallible<String> {
        let command = Append { key: key.to_owned(), text: text.to_owned(), times };
        // After an error the next command opens a new session, because this one may have expired.
        let id = match self.last.take() {
            Some(last) => CommandId { serial: last.serial + 1, ..last },
            None => CommandId { session: self.replica.open_session().wait()?, serial: 1 },
        };
        for _ in 0..ATTEMPTS_MAX {
            match self.replica.propose_once(id, &command).wait() {
                Err(
                    Error::Unknown(reason @ (Reason::Timeout(_) | Reason::Skipped))
                    | Error::NoEffect(reason @ Reason::Timeout(_)),
                ) => {
                    eprintln!("trying again: {reason}");
                }
                result => {
                    let output = result?;
                    self.last = Some(id);
                    return Ok(output?.to_string());
                }
            }
        }
        Err("the group does not answer, and may still apply the command".into())
    }

    fn execute(&mut self, line: &str) -> Fallible<String> {
        let replica = &self.replica;
        let get = |key: String| move |store: &Store| store.get(&key);
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["append", key, text] => return self.append(key, text, 1),
            ["append", key, text, times] => return self.append(key, text, times.parse()?),
            ["get", key] => return replica.read(get(key.to_owned())).wait()?,
            ["get-local", key] => return replica.read_local(get(key.to_owned())).wait()?,
            ["status"] => return Ok(format!("{:?}", replica.status())),
            ["bootstrap"] => replica.bootstrap().wait()?,
            ["add", id, address] => {
                replica.add_learner(id.parse()?, address).wait()?;
                replica.promote(id.parse()?).wait()?;
            }
            ["remove", id] => replica.remove(id.parse()?).wait()?,
            ["lead", id] => replica.transfer_leadership(id.parse()?).wait()?,
            ["recover"] => replica.recover().wait()?,
            _ => return Err(USAGE.into()),
        }
        Ok(String::new())
    }
}

fn print_changes(changes: Subscription) {
    let mut leader = None;
    for status in changes {
        if let Some(cause) = status.stopped {
            eprintln!("stopped: {cause}");
        } else if let Some(new) = status.leader
            && leader != Some(new)
        {
            eprintln!("replica {new} leads in term {}", status.term);
        }
        leader = status.leader;
    }
}

fn main() -> Fallible<()> {
    let [_, id, address] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: on_disk ID ADDRESS".into());
    };
    let config = Config::new(id.parse()?, address);
    let directory = PathBuf::from(format!("on-disk-{id}"));
    std::fs::create_dir_all(&directory)?;
    let store = Store::open(&directory.join("store.redb"))?;
    let mut service = Service { replica: Replica::start(config, directory, store)?, last: None };
    let changes = service.replica.subscribe();
    std::thread::spawn(|| print_changes(changes));
    for line in io::stdin().lines() {
        match service.execute(&line?) {
            Ok(text) => println!("ok {text}"),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(service.replica.shutdown()?)
}
