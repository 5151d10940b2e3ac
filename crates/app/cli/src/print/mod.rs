//! Formats responses like etcdctl, in its four output formats.
//!
//! Each response implements [`Show`] for the formats `simple`, `fields` and `json`. Some also support `table`. A command prints a
//! response in one write, through [`output`].

/// Replaces the macro of the standard library, so that no warning passes control characters to the terminal.
macro_rules! eprintln {
    ($($part:tt)+) => { $crate::print::output::to_stderr(format_args!($($part)+), "\n") };
}

pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod clients;
mod clocks;
pub(crate) mod cluster;
pub(crate) mod examine;
pub(crate) mod guard;
pub(crate) mod inspect;
pub(crate) mod job;
pub(crate) mod json;
pub(crate) mod keyspace;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod node;
pub(crate) mod output;
pub(crate) mod service;
pub(crate) mod settings;
mod shards;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod tenant;
pub(crate) mod text;

use crate::exit::{Exit, Result};
use json::{Json, Object};
use output::{Data, Output};

/// An output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Format {
    /// Text for users and shell scripts: keys and values, one per line.
    #[default]
    Simple,
    /// One line per field, with quoted names.
    Fields,
    /// One line with a JSON object.
    Json,
    /// A table. Only a few responses support it.
    Table,
}

impl std::str::FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text {
            "simple" => Ok(Self::Simple),
            "fields" => Ok(Self::Fields),
            "json" => Ok(Self::Json),
            "table" => Ok(Self::Table),
            _ => Err("expected simple, fields, json or table".to_owned()),
        }
    }
}

/// The options for the output.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Style {
    pub(crate) format: Format,
    /// In the simple format: print keys and values as `\x..`. In the other formats: print ids in hexadecimal.
    pub(crate) hex: bool,
    /// Print only values (simple format).
    pub(crate) value_only: bool,
}

impl Style {
    /// Formats the id of a member or a cluster as a field.
    fn member_id(self, id: u64) -> String {
        if self.hex { format!("{id:x}") } else { id.to_string() }
    }

    /// Formats the id of a lease as a field.
    fn lease_id(self, id: i64) -> String {
        if self.hex { format!("{id:016x}") } else { id.to_string() }
    }
}

/// A response that can be formatted. One with keys or values implements `Show<Data>`; the others are reports for people.
pub(crate) trait Show<Simple: Output = String> {
    fn simple(&self, style: Style, out: &mut Simple);
    fn fields(&self, style: Style, out: &mut String);
    fn json(&self, style: Style) -> Json;
    /// The headings and rows of the table, if the response supports this format.
    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        None
    }
}

/// A result for people, and the same for programs.
pub(crate) struct Summary {
    pub(crate) text: String,
    pub(crate) object: Object,
}

impl Show for Summary {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &self.text;
    }

    fn fields(&self, _: Style, out: &mut String) {
        self.object.write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        self.object.clone().into()
    }
}

/// Formats a response. The text ends with a newline.
///
/// # Errors
/// If the response does not support the format.
pub(crate) fn render<Simple: Output>(response: &impl Show<Simple>, style: Style) -> Result<Data> {
    let escaped = match style.format {
        Format::Simple => {
            let mut out = Simple::default();
            response.simple(style, &mut out);
            return Ok(out.into_data());
        }
        Format::Fields => {
            let mut out = String::new();
            response.fields(style, &mut out);
            out
        }
        Format::Json => response.json(style).to_line().map_err(Exit::failed)?,
        Format::Table => match response.table() {
            Some((headings, rows)) => text::table(headings, &rows),
            None => return Err(Exit::bad_feature("table not supported as output format")),
        },
    };
    Ok(escaped.into_bytes().into())
}

/// Prints a response to stdout.
///
/// # Errors
/// The errors of [`render`], or if stdout is closed.
pub(crate) fn print<Simple: Output>(response: &impl Show<Simple>, style: Style) -> Result<()> {
    render(response, style)?.print()
}

/// Prints what a command has done: the `text` for users, or the `object` for programs. It supports every format, because the change
/// has already happened.
///
/// # Errors
/// If stdout is closed.
pub(crate) fn print_outcome(text: String, object: Object, style: Style) -> Result<()> {
    match style.format {
        Format::Table => print_text(&text),
        _ => print(&Summary { text, object }, style),
    }
}

/// Prints a report to stdout without buffering.
///
/// # Errors
/// If stdout is closed.
pub(crate) fn print_text(text: &str) -> Result<()> {
    text.to_owned().into_data().print()
}
