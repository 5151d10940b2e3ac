//! `txn`: reads a transaction from stdin and executes it.

use std::io::{BufRead, IsTerminal as _};

use clap::Parser as _;
use client::Txn;
use client::kv;
use proto::etcdserverpb as pb;
use text::lines::{LINE_BYTES_MAX, Lines};
use text::printable;

use super::Cluster;
use super::kv::{DelArgs, GetArgs, PutArgs};
use super::words::{split, trim, unquote};
use crate::exit::{Exit, Result};
use crate::print::text::size;
use crate::print::{print, print_text};

const SCRIPT_BYTES_MAX: usize = LINE_BYTES_MAX;

/// Execute a transaction, read from stdin
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The input has three blocks of lines: conditions, operations if all conditions hold, and operations
otherwise. An empty line ends each block, also the last. All changes are applied atomically, at one
revision.

  mod(\"KEY\")    > \"7\"      revision of the last write (0 if the key does not exist)
  create(\"KEY\") = \"0\"      revision at which the key was created
  ver(\"KEY\")    = \"3\"      number of writes since then
  val(\"KEY\")    = \"red\"    value
  lease(\"KEY\") != \"0\"      id of the lease, in decimal

Conditions use =, !=, < or >. Operations are put, get and del, with the syntax of the commands.
A word in double quotes can have Go's escapes, such as \\n and \\xff; one in single quotes has none.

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
        let txn = read(stdin.lock(), prompt)?;
        print(&cluster.client.txn(txn).await?, cluster.style)
    }
}

/// Reads a transaction from `input`. `prompt` prints the name of each block.
///
/// # Errors
/// If a line is invalid, or the input has more or fewer than three blocks.
pub(crate) fn read(input: impl BufRead, prompt: bool) -> Result<Txn> {
    let mut script = Script { lines: Lines::new(input), prompt, bytes: 0 };
    let compare = script.block("compares", compare)?;
    let success = script.block("success requests (get, put, del)", op)?;
    let failure = script.block("failure requests (get, put, del)", op)?;
    script.finish()?;
    Ok(Txn(pb::TxnRequest { compare, success, failure }))
}

struct Script<R> {
    lines: Lines<R>,
    prompt: bool,
    /// The length of all lines so far.
    bytes: usize,
}

impl<R: BufRead> Script<R> {
    /// Parses the lines up to an empty one. If the input ends before that, its writer may have failed, and a part of a transaction must not run.
    fn block<T>(&mut self, name: &str, parse: fn(&[u8]) -> Result<T>) -> Result<Vec<T>> {
        if self.prompt {
            print_text(&format!("{name}:\n"))?;
        }
        let mut parsed = Vec::new();
        loop {
            let line = self.lines.read().map_err(Exit::invalid_input)?;
            let Some(line) = line.filter(|line| line.is_complete) else {
                return Err(Exit::invalid_input(format!(
                    "the input ends within the {name}, so nothing was done. Each of the three blocks must end with an empty line"
                )));
            };
            self.bytes += line.bytes.len();
            if self.bytes > SCRIPT_BYTES_MAX {
                let limit = size(SCRIPT_BYTES_MAX as u64);
                return Err(Exit::invalid_input(format!("the input has more than {limit}")));
            }
            match trim(&line.bytes) {
                [] => return Ok(parsed),
                line => parsed.push(parse(line)?),
            }
        }
    }

    /// One empty line too many moves operations out of the transaction.
    fn finish(mut self) -> Result<()> {
        while self.lines.has_more()
            && let Some(line) = self.lines.read().map_err(Exit::invalid_input)?
        {
            if !trim(&line.bytes).is_empty() {
                return Err(Exit::invalid_input(format!(
                    "this line follows the third empty line, which ends the transaction, so nothing was done: {}",
                    printable(&line.bytes)
                )));
            }
        }
        Ok(())
    }
}

/// Splits `text` at its first separator, which is dropped.
fn split_once(text: &[u8], is_separator: fn(&u8) -> bool) -> Option<(&[u8], &[u8])> {
    let position = text.iter().position(is_separator)?;
    Some((&text[..position], &text[position + 1..]))
}

/// Parses a condition: `target("key") op "value"`.
fn compare(line: &[u8]) -> Result<pb::Compare> {
    let start = || format!("malformed comparison: {}", printable(line));
    let malformed = |cause: &str| Exit::invalid_input(format!("{} ({cause})", start()));
    let (target, rest) =
        split_once(line, |&byte| byte == b'(').ok_or_else(|| Exit::invalid_input(start()))?;
    let (key, rest) = unquote(trim(rest)).map_err(|cause| malformed(&cause))?;
    let rest = trim(rest).strip_prefix(b")").ok_or_else(|| malformed("the ) is missing"))?;
    let (op, rest) = split_once(trim(rest), u8::is_ascii_whitespace)
        .ok_or_else(|| malformed("it needs an operator, a space and a value"))?;
    let (value, rest) = unquote(trim(rest)).map_err(|cause| malformed(&cause))?;
    if !rest.is_empty() {
        return Err(malformed("text follows the value"));
    }
    let unknown_op = || malformed("the operator must be =, !=, < or >");
    let operand = match trim(target) {
        b"ver" | b"version" => kv::version(key),
        b"c" | b"create" => kv::create_revision(key),
        b"m" | b"mod" => kv::mod_revision(key),
        b"lease" => kv::lease(key),
        b"val" | b"value" => {
            let operand = kv::value(key);
            return match op {
                b"=" => Ok(operand.equals(value)),
                b"!=" => Ok(operand.differs(value)),
                b">" => Ok(operand.greater(value)),
                b"<" => Ok(operand.less(value)),
                _ => Err(unknown_op()),
            };
        }
        other => return Err(malformed(&format!("unknown target {}", printable(other)))),
    };
    let number = str::from_utf8(&value).ok().and_then(|digits| digits.parse().ok());
    let number = number.ok_or_else(|| malformed("the value is not a decimal number"))?;
    match op {
        b"=" => Ok(operand.equals(number)),
        b"!=" => Ok(operand.differs(number)),
        b">" => Ok(operand.greater(number)),
        b"<" => Ok(operand.less(number)),
        _ => Err(unknown_op()),
    }
}

/// Parses an operation: `put`, `get` or `del` with its arguments.
fn op(line: &[u8]) -> Result<pb::RequestOp> {
    let refused = |cause: String| {
        Exit::invalid_input(format!(
            "invalid txn request: {}\n{}",
            printable(line),
            cause.trim_end()
        ))
    };
    let words = split(line).map_err(refused)?;
    let op = Op::try_parse_from(words).map_err(|error| refused(error.to_string()))?;
    let invalid = |exit: Exit| refused(exit.to_string());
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
            "mod(\"a\") > \"0\"\nval(\"b\") = \"x y\"\n\nput a \"1 2\" --prev-kv\n\nget a\n\n";
        let txn = read(script.as_bytes(), false).unwrap();
        let expected = Txn::new()
            .when([kv::mod_revision("a").greater(0), kv::value("b").equals("x y")])
            .then([Put::new("a", "1 2").prev_kv()])
            .otherwise([Get::key("a")]);
        assert_eq!(txn, expected);
    }

    #[test]
    fn blocks_may_be_empty() {
        assert_eq!(read("\n\n\n \n".as_bytes(), false).unwrap(), Txn::new());
    }

    #[test]
    fn values_keep_their_bytes_and_quotes() {
        let script = "\u{feff}val(\"\\xff\") = \"\\x80\"\r\n\r\nput k \"\\xff\"\r\nput l a=\"b\"\r\n\r\n\r\n";
        let expected = Txn::new()
            .when([kv::value(&b"\xff"[..]).equals(&b"\x80"[..])])
            .then([Put::new("k", &b"\xff"[..]), Put::new("l", "a=\"b\"")]);
        assert_eq!(read(script.as_bytes(), false).unwrap(), expected);
    }

    #[test]
    fn no_part_of_a_script_runs() {
        let script = b"ver(\"a\") = \"0\"\n\nput a 12\nput b 2\n\ndel a\n\n";
        assert!(read(&script[..], false).is_ok());
        for length in 0..script.len() {
            let exit = read(&script[..length], false).unwrap_err();
            assert!(exit.to_string().contains("the input ends"), "{length}: {exit}");
        }
    }

    #[test]
    fn invalid_scripts_are_refused_with_the_cause() {
        let bad = [
            ("garbage", "malformed comparison"),
            ("mod(a) = \"1\"", "double quotes"),
            ("mod(\"a\") = 1", "double quotes"),
            ("mod(\"a\") ~ \"1\"", "operator"),
            ("mod(\"a\") = \"x\"", "not a decimal number"),
            ("what(\"a\") = \"1\"", "unknown target"),
            ("val(\"a\") = \"1\" more", "text follows"),
            ("\nput a", "value is missing"),
            ("\nput a two words", "'words'"),
            ("\nput a \"C:\\dir\"", "begins with \\d"),
            ("\nfrobnicate a", "frobnicate"),
            ("\nget \"a", "closing \" is missing"),
            ("\n\nput a 1\n\nput b 2", "follows the third empty line"),
        ];
        for (script, cause) in bad {
            let exit = read(format!("{script}\n\n\n\n").as_bytes(), false).unwrap_err();
            assert_eq!(exit.code(), 3, "{script:?}");
            assert!(exit.to_string().contains(cause), "{script:?}: {exit}");
        }
    }
}
