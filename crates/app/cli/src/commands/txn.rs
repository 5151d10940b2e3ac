//! `txn`: reads a transaction from stdin and executes it.

use std::io::{BufRead, IsTerminal as _};

use clap::Parser as _;
use client::Txn;
use client::kv;
use proto::etcdserverpb as pb;

use super::Cluster;
use super::kv::{DelArgs, GetArgs, PutArgs};
use super::words::{split, unquote};
use crate::exit::{Exit, Result};
use crate::print::print;

/// Execute a transaction, read from stdin
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The input has three blocks of lines: conditions, operations if all conditions hold, and operations
otherwise. An empty line ends each block. All changes are applied atomically, at one revision.

  mod(\"KEY\")    > \"7\"      revision of the last write (0 if the key does not exist)
  create(\"KEY\") = \"0\"      revision at which the key was created
  ver(\"KEY\")    = \"3\"      number of writes since then
  val(\"KEY\")    = \"red\"    value
  lease(\"KEY\") != \"0\"      lease

Conditions use =, !=, < or >. Operations are put, get and del, with the syntax of the commands.

Example: write a key only if its value is unchanged
  quorate txn <<'EOF'
  val(\"colour\") = \"red\"

  put colour blue

  get colour

  EOF")]
pub(crate) struct TxnArgs {
    /// Print which block is expected next, even if stdin is not a terminal
    #[arg(short, long)]
    interactive: bool,
}

#[derive(Debug, clap::Parser)]
#[command(no_binary_name = true, disable_help_subcommand = true)]
enum Op {
    Put(PutArgs),
    Get(GetArgs),
    Del(DelArgs),
}

impl TxnArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the input is invalid or the request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let stdin = std::io::stdin();
        let prompt = self.interactive || stdin.is_terminal();
        let txn = read(&mut stdin.lock(), prompt)?;
        print(&cluster.client.txn(txn).await?, cluster.style)
    }
}

/// Reads a transaction from `input`. `prompt` prints the name of each block.
///
/// # Errors
/// If a line is invalid.
pub(crate) fn read(input: &mut impl BufRead, prompt: bool) -> Result<Txn> {
    let mut block = |name: &str| {
        if prompt {
            println!("{name}:");
        }
        block(input)
    };
    let compares =
        block("compares")?.iter().map(|line| compare(line)).collect::<Result<Vec<_>>>()?;
    let mut ops = |name: &str| {
        let lines = block(&format!("{name} requests (get, put, del)"))?;
        lines.iter().map(|line| op(line)).collect::<Result<Vec<_>>>()
    };
    let success = ops("success")?;
    let failure = ops("failure")?;
    Ok(Txn(pb::TxnRequest { compare: compares, success, failure }))
}

/// Reads lines up to an empty line or the end of the input.
fn block(input: &mut impl BufRead) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        let read = input.read_line(&mut line).map_err(Exit::io)?;
        let line = line.trim();
        if read == 0 || line.is_empty() {
            return Ok(lines);
        }
        lines.push(line.to_owned());
    }
}

/// Parses a condition: `target("key") op "value"`.
fn compare(line: &str) -> Result<pb::Compare> {
    let malformed = || Exit::invalid_input(format!("malformed comparison: {line}"));
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let (key, rest) = unquote(rest.trim_start()).map_err(|_| malformed())?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(malformed)?.trim_start();
    let (op, rest) = rest.split_once([' ', '\t']).ok_or_else(malformed)?;
    let (value, rest) = unquote(rest.trim_start()).map_err(|_| malformed())?;
    if !rest.trim().is_empty() {
        return Err(malformed());
    }
    let operand = match target.trim() {
        "ver" | "version" => kv::version(key),
        "c" | "create" => kv::create_revision(key),
        "m" | "mod" => kv::mod_revision(key),
        "lease" => kv::lease(key),
        "val" | "value" => {
            let operand = kv::value(key);
            return match op {
                "=" => Ok(operand.equals(value)),
                "!=" => Ok(operand.differs(value)),
                ">" => Ok(operand.greater(value)),
                "<" => Ok(operand.less(value)),
                _ => Err(malformed()),
            };
        }
        other => {
            let text = format!("malformed comparison: {line} (unknown target {other})");
            return Err(Exit::invalid_input(text));
        }
    };
    let number = value.parse().map_err(|_| {
        Exit::invalid_input(format!("invalid txn compare request: {value:?} is not a number"))
    })?;
    match op {
        "=" => Ok(operand.equals(number)),
        "!=" => Ok(operand.differs(number)),
        ">" => Ok(operand.greater(number)),
        "<" => Ok(operand.less(number)),
        _ => Err(malformed()),
    }
}

/// Parses an operation: `put`, `get` or `del` with its arguments.
fn op(line: &str) -> Result<pb::RequestOp> {
    let words = split(line).map_err(Exit::invalid_input)?;
    let op = Op::try_parse_from(words)
        .map_err(|e| Exit::invalid_input(format!("invalid txn request: {line}\n{e}")))?;
    let invalid = |exit: Exit| Exit::invalid_input(format!("invalid txn request: {exit}"));
    Ok(match op {
        Op::Put(put) => put.request(false).map_err(invalid)?.into(),
        Op::Get(get) if get.max_staleness.is_some() => {
            return Err(invalid(Exit::bad_args("--max-staleness is only for `quorate get`")));
        }
        Op::Get(get) if get.at.is_some() => {
            return Err(invalid(Exit::bad_args("--at is only for `quorate get`")));
        }
        Op::Get(get) => get.request().map_err(invalid)?.into(),
        Op::Del(del) => del.request().map_err(invalid)?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::{Get, Put};

    #[test]
    fn a_script_is_parsed_as_a_transaction() {
        let script =
            "mod(\"a\") > \"0\"\nval(\"b\") = \"x y\"\n\nput a \"1 2\" --prev-kv\n\nget a\n";
        let txn = read(&mut script.as_bytes(), false).unwrap();
        let expected = Txn::new()
            .when([kv::mod_revision("a").greater(0), kv::value("b").equals("x y")])
            .then([Put::new("a", "1 2").prev_kv()])
            .otherwise([Get::key("a")]);
        assert_eq!(txn, expected);
    }

    #[test]
    fn blocks_may_be_empty() {
        assert_eq!(read(&mut "".as_bytes(), false).unwrap(), Txn::new());
        assert_eq!(read(&mut "\n\n\n".as_bytes(), false).unwrap(), Txn::new());
    }

    #[test]
    fn invalid_scripts_are_rejected() {
        let bad = [
            "garbage\n",
            "mod(a) = \"1\"\n",
            "mod(\"a\") = 1\n",
            "mod(\"a\") ~ \"1\"\n",
            "mod(\"a\") = \"x\"\n",
            "what(\"a\") = \"1\"\n",
            "val(\"a\") = \"1\" more\n",
            "\nput\n",
            "\nfrobnicate a\n",
            "\nget \"a\n",
        ];
        for script in bad {
            let exit = read(&mut script.as_bytes(), false).unwrap_err();
            assert_eq!(exit.code(), 3, "{script:?}");
        }
    }
}
