//! Compares `quorate` with `etcdctl` on random keys, values and transactions.
//!
//! Each program has a real etcd of its own, and both run the same commands. Their stdout and their success must be equal, and so must all that
//! the two servers have stored. `QUORATE_SEED` and `QUORATE_REQUESTS` choose other commands.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::process::Output;

use random::SplitMix64;

use super::quorate_commands::{Etcd, FORMATS};

/// What keys and values consist of, besides random bytes: the syntax of scripts, characters that Go escapes, and broken UTF-8.
const PIECES: [&[u8]; 24] = [
    b"a",
    b"b",
    b"/",
    b" ",
    b"\"",
    b"'",
    b"`",
    b"\\",
    b"\\n",
    b"=",
    b"(",
    b")",
    b"-",
    b"\n",
    b"\r",
    b"\t",
    b"\x0b",
    b"\x1b[0m",
    b"\0",
    b"\xff",
    b"\xe2\x82",
    "é\u{301}😀".as_bytes(),
    "\u{a0}\u{85}".as_bytes(),
    "\u{feff}\u{202e}\u{e0001}".as_bytes(),
];

/// The number of keys. Few keys let the commands meet each other's writes.
const KEYS: usize = 10;

/// Prints what `watch` passes to a command, and ends the watch at the key `end`.
const PRINT_EVENT: &str = r#"printf '%s %s %s\n' "$ETCD_WATCH_EVENT_TYPE" "$ETCD_WATCH_KEY" "$ETCD_WATCH_VALUE"
                             [ "$ETCD_WATCH_KEY" != '"end"' ]"#;

type Words = Vec<Vec<u8>>;

fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

fn arguments(words: &[impl AsRef<[u8]>]) -> Vec<OsString> {
    words.iter().map(|word| OsString::from_vec(word.as_ref().to_vec())).collect()
}

struct Generator {
    random: SplitMix64,
    keys: Words,
}

impl Generator {
    fn new(seed: u64) -> Self {
        let mut this = Self { random: SplitMix64::new(seed), keys: Vec::new() };
        while this.keys.len() < KEYS {
            // With `--prefix`, the first byte alone selects several keys.
            let key = [this.pick(&[&b"k"[..], b"\xff", b"\""]).to_vec(), this.bytes()].concat();
            this.keys.push(key);
        }
        this
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64).try_into().unwrap()
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }

    fn bytes(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..self.below(6) {
            if self.random.chance(1, 5) {
                bytes.push(self.random.next_u64().to_le_bytes()[0]);
            } else {
                bytes.extend(self.pick(&PIECES));
            }
        }
        bytes
    }

    fn key(&mut self) -> Vec<u8> {
        let index = self.below(KEYS);
        self.keys[index].clone()
    }

    /// The options of a `put`, `get` or `del`, and its keys and values.
    fn operation(&mut self) -> (Words, Words) {
        let (options, data) = match self.below(10) {
            0..4 => (self.pick(&["put", "put --prev-kv"]), vec![self.key(), self.bytes()]),
            4 | 5 => (self.pick(&["get", "get --from-key", "del --prev-kv"]), vec![self.key()]),
            6 => (self.pick(&["get", "del --range --prev-kv"]), vec![self.key(), self.key()]),
            _ => {
                let options = ["", " --keys-only", " --sort-by=value", " --min-mod-rev=9"];
                let options = words(&format!("get --prefix{}", self.pick(&options)));
                return (options, vec![self.key()[..1].to_vec()]);
            }
        };
        (words(options), data)
    }

    /// A string of Go, with each kind of escape.
    fn double_quoted(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut string = String::new();
        for chunk in bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                let code = u32::from(character);
                string += &match (character, self.below(4)) {
                    (_, 0) if code <= 0xffff => format!("\\u{code:04x}"),
                    (_, 0) => format!("\\U{code:08X}"),
                    ('"' | '\\' | '\n' | '\t', _) => character.escape_default().to_string(),
                    _ => character.to_string(),
                };
            }
            for byte in chunk.invalid() {
                string += &self.pick(&[format!("\\x{byte:02x}"), format!("\\{byte:03o}")]);
            }
        }
        format!("\"{string}\"").into()
    }

    /// A word of a script, in one of the forms that can have these bytes.
    fn script_word(&mut self, bytes: &[u8]) -> Vec<u8> {
        let can_be_bare = bytes.first().is_some_and(|first| !b"\"'".contains(first))
            && !bytes.iter().any(u8::is_ascii_whitespace)
            // The end of a line is trimmed, so the word could vanish.
            && !str::from_utf8(bytes).is_ok_and(|text| text.trim().is_empty());
        match self.below(3) {
            0 | 1 if can_be_bare => bytes.to_vec(),
            0 if !bytes.iter().any(|byte| b"'\n".contains(byte)) => [b"'", bytes, b"'"].concat(),
            _ => self.double_quoted(bytes),
        }
    }

    fn condition(&mut self) -> Vec<u8> {
        let target = self.pick(&["val", "value", "ver", "version", "c", "create", "m", "mod"]);
        let key = self.key();
        let value =
            if target.starts_with("val") { self.bytes() } else { self.below(3).to_string().into() };
        let operator = self.pick(&["=", "!=", "<", ">"]);
        let parts = [
            format!("{target}(").into(),
            self.double_quoted(&key),
            format!(") {operator} ").into(),
            self.double_quoted(&value),
        ];
        parts.concat()
    }

    fn script(&mut self) -> Vec<u8> {
        let mut lines = Vec::new();
        for _ in 0..self.below(2) {
            lines.push(self.condition());
        }
        lines.push(Vec::new());
        for _ in ["success", "failure"] {
            for _ in 0..self.below(4) {
                let (mut line, data) = self.operation();
                line.push(b"--".to_vec());
                line.extend(data.iter().map(|bytes| self.script_word(bytes)));
                lines.push(line.join(self.pick(&[&b" "[..], b" \t "])));
            }
            lines.push(Vec::new());
        }
        let line_break = self.pick(&[&b"\n"[..], b"\r\n"]);
        let mut script = [&lines.join(line_break), line_break].concat();
        if self.random.chance(1, 10) {
            script.truncate(self.below(script.len()));
        }
        script
    }

    /// The arguments of a command, and its stdin.
    fn command(&mut self) -> (Words, Vec<u8>) {
        let mut command =
            words(self.pick(&["-w simple", "-w simple", "--hex", "-w fields", "-w json"]));
        if self.random.chance(1, 2) {
            command.push(b"txn".to_vec());
            return (command, self.script());
        }
        let (options, mut data) = self.operation();
        let from_stdin = options[0] == b"put" && self.random.chance(1, 2);
        let stdin = if from_stdin { data.pop().unwrap() } else { Vec::new() };
        for argument in &mut data {
            argument.retain(|&byte| byte != 0);
        }
        ([command, options, words("--"), data].concat(), stdin)
    }
}

/// A server, with the ids that its responses have.
struct Side {
    etcd: Etcd,
    ids: Vec<String>,
}

impl Side {
    fn start() -> Self {
        let etcd = Etcd::start();
        let response = etcd.etcdctl(&["get", "k", "-w", "json"], "").stdout;
        let response: serde_json::Value = serde_json::from_slice(&response).unwrap();
        let ids = ["cluster_id", "member_id"].map(|name| response["header"][name].to_string());
        Self { etcd, ids: ids.into() }
    }

    /// Stdout without the ids, and whether the command has succeeded. The escapes lose no byte.
    fn shown(&self, output: &Output) -> (String, bool) {
        let stdout = output.stdout.escape_ascii().to_string();
        (self.ids.iter().fold(stdout, |text, id| text.replace(id, "ID")), output.status.success())
    }
}

/// Two servers with the same contents.
struct Pair {
    of_etcdctl: Side,
    of_quorate: Side,
}

impl Pair {
    fn start() -> Self {
        let (of_etcdctl, of_quorate) =
            e2e::ctl::both(|| Ok(Side::start()), || Ok(Side::start())).unwrap();
        Self { of_etcdctl, of_quorate }
    }

    /// Runs a command with both programs. Returns its stdout, and whether it has succeeded.
    fn compare(&self, words: &[impl AsRef<[u8]>], stdin: &[u8]) -> (String, bool) {
        let arguments = arguments(words);
        let expected = self.of_etcdctl.shown(&self.of_etcdctl.etcd.etcdctl(&arguments, stdin));
        let output = self.of_quorate.etcd.quorate(&arguments, stdin);
        assert_eq!(
            self.of_quorate.shown(&output),
            expected,
            "quorate (left) and etcdctl differ for {arguments:?} with the input \"{}\". stderr: {}",
            stdin.escape_ascii(),
            output.stderr.escape_ascii()
        );
        expected
    }

    /// Compares all versions of all keys, as etcdctl reads them. Then compares the watches of both programs. Returns the number of writes.
    fn compare_histories(&self) -> usize {
        assert!(self.compare(&["put", "end", ""], b"").1);
        let watch = |format| {
            ["-w", format, "watch", "", "--prefix", "--rev=1", "--", "sh", "-c", PRINT_EVENT]
        };
        let stored = |side: &Side| side.shown(&side.etcd.etcdctl(&watch("fields"), "")).0;
        let history = stored(&self.of_etcdctl);
        assert_eq!(stored(&self.of_quorate), history, "the stored bytes differ");
        for format in FORMATS {
            self.compare(&watch(format), b"");
        }
        history.matches(r#"\"Type\" : "#).count()
    }
}

fn compare_random_commands(count: u64) {
    let variable =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let count = variable("QUORATE_REQUESTS", count);
    let mut generator = Generator::new(variable("QUORATE_SEED", 1));
    let pair = Pair::start();
    let mut successes = 0;
    for _ in 0..count {
        let (command, stdin) = generator.command();
        successes += u64::from(pair.compare(&command, &stdin).1);
    }
    assert!(successes > count * 2 / 3, "only {successes} of {count} commands have succeeded");
    let writes = pair.compare_histories() as u64;
    assert!(writes > count / 4, "{count} commands have only {writes} writes");
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn some_commands_have_the_same_results() {
    compare_random_commands(80);
}

/// etcd sends the events of up to 1,000 revisions in one response, so both watches still get the same batches.
#[test]
#[ignore = "night: needs a real etcd"]
fn many_commands_have_the_same_results() {
    compare_random_commands(1000);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn known_cases_have_the_same_results() {
    let pair = Pair::start();
    let get = words("get k --print-value-only");
    pair.compare(&["put", "k"], b"\xff\x00\x80A");
    assert_eq!(pair.compare(&get, b"").0, r"\xff\x00\x80A\n");
    pair.compare(&["txn"], b"\nput k \"\\xff\"\n\n\n");
    assert_eq!(pair.compare(&get, b"").0, r"\xff\n");
    pair.compare(&["txn"], b"\nput k a=\"b\"\n\n\n");
    assert!(!pair.compare(&["put", "k"], b"").1);
    assert!(!pair.compare(&["txn"], b"").1);
    assert_eq!(pair.compare(&get, b"").0, r#"a=\"b\"\n"#);
    assert_eq!(pair.compare_histories(), 4);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn permissions_have_the_same_bytes() {
    let pair = Pair::start();
    let keys: [&[&[u8]]; 4] =
        [&[b"\xff\x80"], &[b"\x80", b"\xfe"], &[b"\xe2\x82", b"--prefix"], &[b"", b"--prefix"]];
    let run = |line, keys: &[&[u8]]| {
        let command = [words(line), keys.iter().map(|key| key.to_vec()).collect()].concat();
        assert!(pair.compare(&command, b"").1, "{line}");
    };
    run("role add r", &[]);
    for keys in keys {
        run("role grant-permission r readwrite", keys);
    }
    for format in FORMATS {
        run("role get r -w", &[format.as_bytes()]);
        run("role list -w", &[format.as_bytes()]);
    }
    for keys in keys {
        run("role revoke-permission r", keys);
    }
}
