//! Reads passwords.

use std::io::IsTerminal as _;

use crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use crossterm::terminal;
use text::lines::Lines;

use crate::exit::{Exit, Result};

/// Asks for a password at the terminal without showing it. Without a terminal, reads one line from stdin.
///
/// # Errors
/// If the input ends, or the user interrupts it.
pub(crate) fn read(prompt: &str) -> Result<String> {
    if !std::io::stdin().is_terminal() {
        let line = Lines::new(std::io::stdin().lock()).read().map_err(unreadable)?;
        let missing = || Exit::bad_args("a password is missing: pass it as an option, or on stdin");
        let line = line.ok_or_else(missing)?;
        let password = text::file::read_from(&line.bytes[..]).map_err(unreadable)?;
        return Ok(password.trim_end_matches('\r').to_owned());
    }
    terminal::enable_raw_mode().map_err(Exit::io)?;
    eprint!("{prompt}: ");
    let password = typed();
    terminal::disable_raw_mode().map_err(Exit::io)?;
    eprintln!();
    password
}

fn unreadable(error: std::io::Error) -> Exit {
    Exit::invalid_input(format!("cannot read the password from stdin: {error}"))
}

/// Refuses an empty password, which usually comes from a variable that is not set, and would let everyone log in.
pub(crate) fn check_new(password: String) -> Result<String> {
    if password.is_empty() {
        return Err(Exit::bad_args("the password is empty"));
    }
    Ok(password)
}

/// Like [`read`]. At a terminal, the user must type the password twice.
///
/// # Errors
/// Also if the password is empty, or the two differ.
pub(crate) fn read_new(user: &str) -> Result<String> {
    let password = check_new(read(&format!("Password of {user}"))?)?;
    if std::io::stdin().is_terminal() && read("The same password again")? != password {
        return Err(Exit::bad_args("the two passwords differ"));
    }
    Ok(password)
}

fn typed() -> Result<String> {
    let mut password = String::new();
    loop {
        let Event::Key(key) = event::read().map_err(Exit::io)? else { continue };
        match key.code {
            _ if key.kind == KeyEventKind::Release => {}
            KeyCode::Enter => return Ok(password),
            KeyCode::Backspace => drop(password.pop()),
            KeyCode::Char(character) if key.modifiers.contains(KeyModifiers::CONTROL) => {
                match character {
                    'j' => return Ok(password),
                    'c' | 'd' => return Err(Exit::interrupted("interrupted")),
                    _ => {}
                }
            }
            KeyCode::Char(character) => password.push(character),
            _ => {}
        }
    }
}
