//! The query string of a request.

use std::borrow::Cow;
use std::time::Duration;

use super::Sender;
use crate::ErrorKind::{Invalid, Rejected};
use crate::{Error, Limits, duration};

/// Options of Consul that change an answer, and that Quorate lacks. It ignores hints such as `near` and `cached`. Like Consul, it also
/// ignores names that mean nothing.
const UNSUPPORTED: [&str; 7] =
    ["ns", "partition", "peer", "sameness-group", "hash", "connect", "ingress"];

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
        for (name, value) in &all {
            let is_neutral =
                value.is_empty() || (matches!(&**name, "ns" | "partition") && value == "default");
            if UNSUPPORTED.contains(&&**name) && !is_neutral {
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
