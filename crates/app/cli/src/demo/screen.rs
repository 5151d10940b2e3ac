//! Controls the terminal: raw mode on the alternate screen. Dropping [`Screen`] restores the normal state.

use std::io::{Stdout, Write as _, stdout};
use std::time::Duration;

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{Event, KeyCode, KeyEventKind, KeyModifiers, poll, read};
use crossterm::style::{Attribute, Color, Print, SetAttribute, SetForegroundColor};
use crossterm::terminal::{
    BeginSynchronizedUpdate, Clear, ClearType, EndSynchronizedUpdate, EnterAlternateScreen,
    LeaveAlternateScreen, disable_raw_mode, enable_raw_mode, size,
};
use crossterm::{execute, queue};

use super::view::{Line, LineKind};

/// What the user requested with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Quit,
    Select(usize),
    Up,
    Down,
    Kill,
    Pause,
    Restart,
    Add,
}

/// The terminal during the demo.
pub(crate) struct Screen {
    out: Stdout,
}

impl Screen {
    /// Switches the terminal to raw mode and to the alternate screen.
    ///
    /// # Errors
    /// If the terminal does not support raw mode.
    pub(crate) fn open() -> std::io::Result<Self> {
        enable_raw_mode()?;
        // From now on, dropping `screen` restores the terminal.
        let mut screen = Self { out: stdout() };
        execute!(screen.out, EnterAlternateScreen, Hide)?;
        Ok(screen)
    }

    /// Returns the next known key, or `None` if no key has been pressed.
    ///
    /// # Errors
    /// If the terminal has been closed.
    pub(crate) fn key(&mut self) -> std::io::Result<Option<Key>> {
        while poll(Duration::ZERO)? {
            if let Event::Key(event) = read()?
                && event.kind == KeyEventKind::Press
                && let Some(key) = parse_key(event.code, event.modifiers)
            {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Draws the whole screen. Text that does not fit is cut off.
    ///
    /// # Errors
    /// If the terminal has been closed.
    pub(crate) fn draw(&mut self, lines: &[Line]) -> std::io::Result<()> {
        let (columns, rows) = size()?;
        queue!(self.out, BeginSynchronizedUpdate)?;
        for (row, (kind, text)) in (0..rows).zip(lines) {
            let cut: String = text.chars().take(usize::from(columns)).collect();
            queue!(self.out, MoveTo(0, row), SetAttribute(Attribute::Reset))?;
            match kind {
                LineKind::Plain => {}
                LineKind::Title => queue!(self.out, SetAttribute(Attribute::Bold))?,
                LineKind::Good => queue!(self.out, SetForegroundColor(Color::Green))?,
                LineKind::Problem => queue!(self.out, SetForegroundColor(Color::Red))?,
                LineKind::Dimmed => queue!(self.out, SetAttribute(Attribute::Dim))?,
            }
            queue!(
                self.out,
                Print(cut),
                SetAttribute(Attribute::Reset),
                Clear(ClearType::UntilNewLine)
            )?;
        }
        let end = u16::try_from(lines.len()).unwrap_or(u16::MAX);
        if end < rows {
            queue!(self.out, MoveTo(0, end), Clear(ClearType::FromCursorDown))?;
        }
        queue!(self.out, EndSynchronizedUpdate)?;
        self.out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _best_effort = execute!(self.out, LeaveAlternateScreen, Show);
        let _best_effort = disable_raw_mode();
    }
}

fn parse_key(code: KeyCode, modifiers: KeyModifiers) -> Option<Key> {
    match code {
        KeyCode::Char('c') if modifiers.contains(KeyModifiers::CONTROL) => Some(Key::Quit),
        KeyCode::Char('q') | KeyCode::Esc => Some(Key::Quit),
        KeyCode::Char('k') => Some(Key::Kill),
        KeyCode::Char('p') => Some(Key::Pause),
        KeyCode::Char('r') => Some(Key::Restart),
        KeyCode::Char('a') => Some(Key::Add),
        KeyCode::Up => Some(Key::Up),
        KeyCode::Down => Some(Key::Down),
        KeyCode::Char(digit @ '1'..='9') => {
            let number = digit.to_digit(10)?;
            Some(Key::Select(usize::try_from(number - 1).ok()?))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_documented_functions() {
        let plain = |code| parse_key(code, KeyModifiers::NONE);
        assert_eq!(plain(KeyCode::Char('1')), Some(Key::Select(0)));
        assert_eq!(plain(KeyCode::Char('0')), None);
        assert_eq!(plain(KeyCode::Char('k')), Some(Key::Kill));
        assert_eq!(plain(KeyCode::Char('c')), None);
        assert_eq!(parse_key(KeyCode::Char('c'), KeyModifiers::CONTROL), Some(Key::Quit));
    }
}
