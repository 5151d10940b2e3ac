//! The option `filter`: a condition such as `Service.Meta.version == "2" and canary not in Service.Tags`.
//!
//! [`parse`] turns the text into an [`Expression`], and resolves each selector to one of the [`fields`]. So a wrong name or operator is an
//! error even if there are no instances, and the evaluation cannot fail. It visits each field at most once for each term.

mod fields;
mod parse;

use std::hash::{Hash, Hasher};
use std::sync::Arc;

pub(crate) use self::fields::{Item, Subject};
use self::fields::{Selector, Value};
use crate::{Error, Limits};

/// A valid condition. Two filters of one kind of query are equal if their texts are.
#[derive(Clone, Debug)]
pub struct Filter {
    text: String,
    subject: Subject,
    root: Arc<Expression>,
    terms: usize,
}

#[derive(Debug)]
enum Expression {
    Any(Vec<Expression>),
    All(Vec<Expression>),
    Not(Box<Expression>),
    Term(Term),
}

/// One comparison.
#[derive(Debug)]
struct Term {
    selector: Selector,
    test: Test,
    /// For `Checks.Status != passing`, one check must differ. That is not the same as `not Checks.Status == passing`.
    is_negated: bool,
}

#[derive(Debug)]
enum Test {
    IsText(String),
    IsNumber(i64),
    IsFlag(bool),
    Contains(String),
    IsEmpty,
}

impl Filter {
    /// Parses a condition on the items of this subject.
    pub(crate) fn parse(text: &str, subject: Subject, limits: &Limits) -> Result<Self, Error> {
        let max = limits.filter_bytes_max;
        if text.len() > max {
            return Err(Error::over_limit("the length of the filter", "filter_bytes_max", max));
        }
        let (root, terms) = parse::expression(text, subject, limits.filter_terms_max)?;
        Ok(Self { text: text.to_owned(), subject, root: Arc::new(root), terms })
    }

    pub(crate) fn subject(&self) -> Subject {
        self.subject
    }

    /// The number of its comparisons.
    pub(crate) fn terms(&self) -> usize {
        self.terms
    }

    /// Its approximate memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        2 * self.text.len() + 2 * self.terms * size_of::<Expression>()
    }

    pub(crate) fn accepts(&self, item: Item<'_>) -> bool {
        self.root.holds(item)
    }
}

impl PartialEq for Filter {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Filter {}

impl Hash for Filter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl Expression {
    fn holds(&self, item: Item<'_>) -> bool {
        match self {
            Self::Any(parts) => parts.iter().any(|part| part.holds(item)),
            Self::All(parts) => parts.iter().all(|part| part.holds(item)),
            Self::Not(inner) => !inner.holds(item),
            Self::Term(Term { selector, test, is_negated }) => {
                selector.any(item, |value| test.passes(value) != *is_negated)
            }
        }
    }
}

impl Test {
    /// The parser has paired each test with a field of its type. A missing label is empty, and equals nothing.
    fn passes(&self, value: Value<'_>) -> bool {
        match (self, value) {
            (Self::IsText(wanted), Value::Text(text)) => text == wanted,
            (Self::IsNumber(wanted), Value::Number(number)) => i64::from(number) == *wanted,
            (Self::IsFlag(wanted), Value::Flag(flag)) => flag == *wanted,
            (Self::Contains(part), Value::Text(text)) => text.contains(part),
            (Self::Contains(tag), Value::Tags(tags)) => tags.contains(tag),
            (Self::Contains(name), Value::Labels(labels)) => labels.contains_key(name),
            (Self::Contains(name), Value::Addresses(all)) => all.contains_key(name),
            (Self::IsEmpty, Value::Text(text)) => text.is_empty(),
            (Self::IsEmpty, Value::Tags(tags)) => tags.is_empty(),
            (Self::IsEmpty, Value::Labels(labels)) => labels.is_empty(),
            (Self::IsEmpty, Value::Addresses(all)) => all.is_empty(),
            (Self::IsEmpty, Value::Checks(count)) => count == 0,
            (Self::IsEmpty, Value::Missing) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ErrorKind;
    use crate::records::Record;

    fn accepts(text: &str) -> Result<bool, ErrorKind> {
        let record = |value| serde_json::from_value::<Record>(value).unwrap();
        let node = record(
            json!({"Node": {"Name": "n", "Meta": {"rack": "1"}}, "Checks": [{"ID": "disk"}]}),
        );
        let instance = record(json!({
            "Service": {"ID": "a", "Name": "web", "Port": 80, "Tags": ["v1"], "TaggedAddresses": {"lan": {"Port": 5}}},
            "Checks": [{"ID": "ready", "Status": "passing"}],
        }));
        let filter = Filter::parse(text, Subject::Health, &Limits::default());
        Ok(filter.map_err(|error| error.kind)?.accepts(Item::new(&node, &instance, "dc")))
    }

    #[test]
    fn conditions_hold_as_in_consul() {
        for text in [
            "Service.Port == 80 and Service.Port == \"80\" and Service.Port != -1",
            "v1 in Service.Tags and V1 not in Service.Tags and Service.Service contains `we`",
            "Node.Meta[\"rack\"] == 1 and Node.Meta.os != linux and not Node.Meta.os == \"\"",
            "Service.Meta is empty and Service.Tags is not empty and Checks is not empty",
            "Checks.Status == passing and Checks.Status != passing and Checks.ServiceID == \"\"",
            "Service.TaggedAddresses.lan.Port == 5 and Service.TaggedAddresses.wan.Port != 0",
            "Service.ID == a or Service.ID == b and Service.ID == c",
            "not ((Service.ID == a or Service.ID == b) and Service.ID == c)",
            "Node.Datacenter == dc and Service.Kind != \"connect-proxy\" and Service.EnableTagOverride == false",
        ] {
            assert_eq!(accepts(text), Ok(true), "{text}");
            assert_eq!(accepts(&format!("not ({text})")), Ok(false), "{text}");
        }
    }

    #[test]
    fn a_wrong_or_large_filter_is_refused() {
        let terms = |count| vec!["Service.ID == a"; count].join(" or ");
        assert_eq!(accepts(&terms(32)), Ok(true));
        for (text, kind) in [
            ("Service.Name == a", ErrorKind::Rejected),
            ("Service.Tags == a", ErrorKind::Rejected),
            ("Service.Port == a", ErrorKind::Rejected),
            ("Service.Meta.a.b == a", ErrorKind::Rejected),
            ("Service.ID == a Service.ID == a", ErrorKind::Rejected),
            ("(Service.ID == \"ä", ErrorKind::Rejected),
            ("Service.ID matches a", ErrorKind::Unsupported),
            ("Service.Proxy.Mode == a", ErrorKind::Unsupported),
            (&terms(33), ErrorKind::TooLarge),
            (&"(".repeat(4000), ErrorKind::Rejected),
            (&"not ".repeat(1000), ErrorKind::Rejected),
            (&" ".repeat(5000), ErrorKind::TooLarge),
        ] {
            assert_eq!(accepts(text), Err(kind), "{text}");
        }
    }
}
