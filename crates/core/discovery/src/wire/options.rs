//! The query string of a request.

use std::borrow::Cow;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use super::Sender;
use crate::ErrorKind::{Invalid, Rejected};
use crate::{Error, Limits, duration};

/// Options of Consul that change an answer, and that Quorate lacks. It ignores hints such as `near` and `cached`. Like Consul, it also
/// ignores names that mean nothing.
const UNSUPPORTED: [&str; 8] =
    ["ns", "partition", "peer", "sameness-group", "sg", "hash", "connect", "ingress"];

/// Options that are only shown to people. JSON can only show text, so invalid bytes in them become U+FFFD, as in Consul's answers.
const FOR_PEOPLE: [&str; 2] = ["note", "reason"];

/// Whether one of the [`UNSUPPORTED`] options changes nothing with this value.
fn is_neutral(name: &str, value: &str) -> bool {
    match name {
        // Without a value, these are true.
        "connect" | "ingress" => go_bool(value) == Some(false),
        "ns" | "partition" => matches!(value, "" | "default"),
        _ => value.is_empty(),
    }
}

/// Refuses bytes that the parser would replace, because the option would then select something else.
fn check_encoding(query: &str) -> Result<(), Error> {
    for (name, value) in query.split('&').filter_map(|option| option.split_once('=')) {
        if !FOR_PEOPLE.contains(&name) && percent_decode_str(value).decode_utf8().is_err() {
            return Err(Invalid.because(format!("the option {name:?} is not UTF-8")));
        }
    }
    Ok(())
}

/// Parses a boolean as Go does.
pub(crate) fn go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

pub(super) struct Options<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Options<'a> {
    pub(super) fn parse(query: &'a str, limits: &Limits) -> Result<Self, Error> {
        let max = limits.options_max;
        let all: Vec<_> = form_urlencoded::parse(query.as_bytes()).take(max + 1).collect();
        if all.len() > max {
            return Err(Error::over_limit("the number of options", "options_max", max));
        }
        check_encoding(query)?;
        for (name, value) in &all {
            if UNSUPPORTED.contains(&&**name) && !is_neutral(name, value) {
                return Err(Error::unsupported(&format!("the option {name:?}")));
            }
        }
        Ok(Self(all))
    }

    pub(super) fn sender(&self) -> Sender {
        Sender { datacenter: self.text("dc"), token: self.text("token") }
    }

    pub(super) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(own, _)| own == name).map(|(_, value)| &**value)
    }

    pub(super) fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    pub(super) fn has(&self, name: &'static str) -> bool {
        self.get(name).is_some()
    }

    /// The value, unless it is missing or empty.
    pub(super) fn text(&self, name: &'static str) -> Option<String> {
        self.get(name).filter(|text| !text.is_empty()).map(str::to_owned)
    }

    pub(super) fn number(&self, name: &'static str) -> Result<Option<u64>, Error> {
        let invalid = |_| Rejected.because(format!("?{name} must be a number from 0 to 2^64 - 1"));
        self.get(name).map(|text| text.parse().map_err(invalid)).transpose()
    }

    pub(super) fn duration(&self, name: &'static str) -> Result<Option<Duration>, Error> {
        let invalid = || Invalid.because(format!("Invalid {name} time"));
        self.text(name).map(|text| duration::parse(&text).ok_or_else(invalid)).transpose()
    }

    /// A name without a value is true.
    pub(super) fn flag(&self, name: &'static str) -> Result<Option<bool>, Error> {
        let invalid = || Invalid.because(format!("Invalid value for ?{name}"));
        let parse = |text: &str| if text.is_empty() { Some(true) } else { go_bool(text) };
        self.get(name).map(|text| parse(text).ok_or_else(invalid)).transpose()
    }

    /// Fails if more than one of these options is present.
    pub(super) fn at_most_one(&self, names: &[&'static str]) -> Result<(), Error> {
        let present = || names.iter().copied().filter(|name| self.has(name));
        if present().count() > 1 {
            let names = present().collect::<Vec<_>>().join(", ");
            return Err(Invalid.because(format!("Conflicting flags: {names}")));
        }
        Ok(())
    }
}
