//! What people type or pipe into commands, and what comes back.

use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Child, Output, Stdio};

use crate::server::Server;

/// Starts a command whose arguments are separated by `|`. Its stdin stays open.
fn spawn(server: &Server, line: &[u8], stdin: &[u8]) -> Child {
    let mut command = server.command();
    command.args(line.split(|&byte| byte == b'|').map(OsStr::from_bytes));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let _may_have_ended = child.stdin.as_mut().unwrap().write_all(stdin);
    child
}

fn run(server: &Server, line: &[u8], stdin: &[u8]) -> Output {
    spawn(server, line, stdin).wait_with_output().unwrap()
}

fn stdout(server: &Server, line: &[u8], stdin: &[u8]) -> Vec<u8> {
    let output = run(server, line, stdin);
    assert!(output.status.success(), "{}: {output:?}", line.escape_ascii());
    output.stdout
}

fn error(server: &Server, line: &[u8], stdin: &[u8]) -> String {
    let output = run(server, line, stdin);
    assert!(!output.status.success(), "{}: {output:?}", line.escape_ascii());
    String::from_utf8(output.stderr).unwrap()
}

/// Waits until a command that does not end has printed `expected`.
fn expect_output(child: &mut Child, expected: &[u8]) {
    let mut printed = vec![0; expected.len()];
    child.stdout.as_mut().unwrap().read_exact(&mut printed).unwrap();
    assert_eq!(printed, expected);
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn empty_input_changes_nothing() {
    let server = Server::start();
    stdout(&server, b"put|config|1", b"");
    assert!(error(&server, b"put|config", b"").contains("stdin is empty"));
    assert!(error(&server, b"txn", b"").contains("the input ends"));
    assert!(error(&server, b"txn", b"\nput config 2\n").contains("the input ends"));
    assert!(error(&server, b"--keyspace||del|config", b"").contains("name of a keyspace"));
    assert_eq!(stdout(&server, b"get|config", b""), b"config\n1\n");
    stdout(&server, b"put|config|", b"");
    assert_eq!(stdout(&server, b"get|config", b""), b"config\n\n");

    for line in [&b"user|add|a"[..], b"user|add|a:", b"user|add|a|--new-user-password|"] {
        assert!(error(&server, line, b"\n").contains("the password is empty"));
    }
    assert_eq!(stdout(&server, b"user|list", b""), b"");
}

#[test]
fn a_password_on_stdin_is_read_as_editors_save_it() {
    let server = Server::start();
    assert!(error(&server, b"user|add|root", b"p\xe4\n").contains("not UTF-8"));
    stdout(&server, b"user|add|root", b"\xef\xbb\xbfpw\r\n");
    stdout(&server, b"auth|enable", b"");
    // The value follows the password, and keeps what looks like a byte order mark.
    stdout(&server, b"--user|root|put|k", b"pw\n\xff\xfe\r\n");
    let get = b"--user|root|get|k|--print-value-only";
    assert_eq!(stdout(&server, get, b"\xff\xfep\0w\0\r\0\n\0"), b"\xff\xfe\r\n\n");
    stdout(&server, get, b"pw\r");
    stdout(&server, b"--user|root:pw|--password||get|k", b"");
}

#[test]
fn scripts_run_while_stdin_is_open() {
    let server = Server::start();
    let mut txn = spawn(&server, b"txn", b"\xef\xbb\xbf\r\nput \"\\xff\" \x80\r\n\r\n\r\n");
    expect_output(&mut txn, b"SUCCESS\n\nOK\n");
    assert!(txn.wait().unwrap().success());
    let mut watch = spawn(&server, b"watch|-i", b"\xef\xbb\xbfwatch \"\\xff\" --rev 1\r\n");
    expect_output(&mut watch, b"PUT\n\xff\n\x80\n");
    assert_eq!(watch.wait().unwrap().code(), Some(3));
}

#[test]
fn leases_locks_and_elections_keep_their_bytes() {
    let server = Server::start();
    stdout(&server, b"lease|grant|600|--id|a", b"");
    stdout(&server, b"put|\xff|v|--lease|a", b"");
    assert!(stdout(&server, b"lease|timetolive|a|--keys", b"").ends_with(b"keys([\xff])\n"));
    assert!(stdout(&server, b"lock|\xfe|printenv|ETCD_LOCK_KEY", b"").starts_with(b"\xfe/"));

    let quorate = env!("CARGO_BIN_EXE_quorate").as_bytes();
    let elected = [b"elect|\xfe|\x80|", quorate, b"|get|\xfe/|--prefix|--print-value-only"];
    assert_eq!(stdout(&server, &elected.concat(), b""), b"\x80\n");

    stdout(&server, b"guard|add|\xfd|--lock|\xfe", b"");
    assert!(error(&server, b"put|\xfda|1", b"").contains("fencing token"));
    stdout(&server, &[b"lock|\xfe|", quorate, b"|put|\xfda|1"].concat(), b"");
    assert!(contains(&stdout(&server, b"top|--largest-keys|-w|json", b""), br#""/WE=""#));
}

#[test]
fn reports_escape_and_commands_quote() {
    let server = Server::start();
    let name = "a b;\u{1b}[2J";
    let register = format!("service|register|{name}|--address|127.0.0.1");
    stdout(&server, register.as_bytes(), b"");
    let hint = error(&server, format!("service|show|{name}|--id|other").as_bytes(), b"");
    assert!(hint.contains(r"`quorate service show $'a b;\x1b[2J'`"), "{hint}");
    let unknown = error(&server, b"service|show|\x1b[2J", b"");
    assert!(unknown.contains(r"no service \x1b[2J"), "{unknown}");
}
