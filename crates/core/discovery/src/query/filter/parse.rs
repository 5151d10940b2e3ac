//! Parses a filter by recursive descent.
//!
//! ```text
//! any      = all { "or" all }
//! all      = factor { "and" factor }
//! factor   = "not" factor | "(" any ")" | term
//! term     = selector ("==" | "!=" | ["not"] "contains") value | selector "is" ["not"] "empty" | value ["not"] "in" selector
//! selector = name { "." name | "[" text "]" }
//! value    = text | number | selector
//! ```

use super::fields::{Selector, Subject, Value};
use super::{Expression, Term, Test};
use crate::{Error, ErrorKind};

/// The depth of parentheses and `not`. It bounds the stack of the parser and of the evaluation.
const DEPTH_MAX: usize = 32;

/// No selector has so many names, and no host name that serves as a value.
const NAMES_MAX: usize = 16;

/// Returns the expression, and the number of its terms.
pub(super) fn expression(
    text: &str,
    subject: Subject,
    terms_max: usize,
) -> Result<(Expression, usize), Error> {
    let mut parser = Parser { text, rest: text, subject, terms: 0, terms_max };
    let root = parser.any(0)?;
    if !parser.rest.trim_ascii_start().is_empty() {
        return Err(parser.expected("`and`, `or` or the end"));
    }
    Ok((root, parser.terms))
}

struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
    subject: Subject,
    terms: usize,
    terms_max: usize,
}

/// One side of a comparison.
enum Operand {
    Literal(String),
    Path(Vec<String>),
}

enum Operator {
    Equal(String),
    Contains(String),
    IsEmpty,
}

fn invalid(reason: &str) -> Error {
    ErrorKind::Rejected.because(format!("Invalid filter: {reason}"))
}

fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

impl Operand {
    fn into_text(self) -> String {
        match self {
            Self::Literal(text) => text,
            Self::Path(names) => names.join("."),
        }
    }
}

impl<'a> Parser<'a> {
    fn expected(&self, what: &str) -> Error {
        let column = self.text.len() - self.rest.trim_ascii_start().len() + 1;
        invalid(&format!("expected {what} at column {column}"))
    }

    /// Takes a sign or a whole word, if that comes next.
    fn takes(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.trim_ascii_start().strip_prefix(token) else { return false };
        if token.starts_with(is_in_name) && rest.starts_with(|next| is_in_name(next) || next == '.')
        {
            return false;
        }
        self.rest = rest;
        true
    }

    fn require(&mut self, token: &str) -> Result<(), Error> {
        if self.takes(token) { Ok(()) } else { Err(self.expected(&format!("`{token}`"))) }
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> &'a str {
        let len = self.rest.find(|letter| !belongs(letter)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        taken
    }

    fn any(&mut self, depth: usize) -> Result<Expression, Error> {
        self.joined("or", Expression::Any, |parser| {
            parser.joined("and", Expression::All, |parser| parser.factor(depth))
        })
    }

    fn joined(
        &mut self,
        word: &str,
        join: fn(Vec<Expression>) -> Expression,
        part: impl Fn(&mut Self) -> Result<Expression, Error>,
    ) -> Result<Expression, Error> {
        let mut parts = vec![part(self)?];
        while self.takes(word) {
            parts.push(part(self)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { join(parts) })
    }

    fn factor(&mut self, depth: usize) -> Result<Expression, Error> {
        if depth > DEPTH_MAX {
            return Err(invalid(&format!("it has more than {DEPTH_MAX} levels")));
        }
        if self.takes("not") {
            // Two negations cancel, so there are no more of them than terms and groups.
            return Ok(match self.factor(depth + 1)? {
                Expression::Not(inner) => *inner,
                other => Expression::Not(Box::new(other)),
            });
        }
        if self.takes("(") {
            let inner = self.any(depth + 1)?;
            self.require(")")?;
            return Ok(inner);
        }
        self.terms += 1;
        if self.terms > self.terms_max {
            let what = "the number of comparisons in the filter";
            return Err(Error::over_limit(what, "filter_terms_max", self.terms_max));
        }
        self.term().map(Expression::Term)
    }

    fn term(&mut self) -> Result<Term, Error> {
        let first = self.operand()?;
        let (subject, operator, is_negated) = if self.takes("==") {
            (first, Operator::Equal(self.operand()?.into_text()), false)
        } else if self.takes("!=") {
            (first, Operator::Equal(self.operand()?.into_text()), true)
        } else if self.takes("is") {
            let is_negated = self.takes("not");
            self.require("empty")?;
            (first, Operator::IsEmpty, is_negated)
        } else {
            let is_negated = self.takes("not");
            if self.takes("in") {
                (self.operand()?, Operator::Contains(first.into_text()), is_negated)
            } else if self.takes("contains") {
                (first, Operator::Contains(self.operand()?.into_text()), is_negated)
            } else if self.takes("matches") {
                return Err(Error::unsupported("regular expressions in a filter: use `contains`"));
            } else {
                return Err(self.expected("`==`, `!=`, `in`, `contains` or `is empty`"));
            }
        };
        let names = match subject {
            Operand::Path(names) => names,
            Operand::Literal(text) => return Err(invalid(&format!("{text:?} is no field"))),
        };
        let path: Vec<&str> = names.iter().map(String::as_str).collect();
        let (selector, example) = Selector::new(self.subject, &path)?;
        let test = test_for(example, operator)
            .ok_or_else(|| invalid(&format!("{} {}", path.join("."), usage(example))))?;
        Ok(Term { selector, test, is_negated })
    }

    fn operand(&mut self) -> Result<Operand, Error> {
        self.rest = self.rest.trim_ascii_start();
        if self.rest.starts_with(['"', '`']) {
            return self.quoted().map(Operand::Literal);
        }
        let is_in_number = |letter: char| letter.is_ascii_digit() || matches!(letter, '-' | '.');
        if self.rest.starts_with(is_in_number) {
            let number = self.take_while(is_in_number);
            if number.parse::<f64>().is_err() || self.rest.starts_with(is_in_name) {
                return Err(self.expected("a number, or a text in double quotes"));
            }
            return Ok(Operand::Literal(number.to_owned()));
        }
        let mut names = vec![self.name()?];
        while names.len() <= NAMES_MAX {
            if self.takes(".") {
                names.push(self.name()?);
            } else if self.takes("[") {
                names.push(self.quoted()?);
                self.require("]")?;
            } else {
                return Ok(Operand::Path(names));
            }
        }
        Err(self.expected("a shorter name"))
    }

    fn name(&mut self) -> Result<String, Error> {
        if !self.rest.starts_with(|first: char| first.is_ascii_alphabetic()) {
            return Err(self.expected("a name, or a text in double quotes"));
        }
        Ok(self.take_while(is_in_name).to_owned())
    }

    /// A text in backticks, or one in double quotes with the escapes of JSON.
    fn quoted(&mut self) -> Result<String, Error> {
        let rest = self.rest.trim_ascii_start();
        let found = match rest.strip_prefix('`') {
            Some(raw) => raw.split_once('`').map(|(text, rest)| (text.to_owned(), rest)),
            None => {
                let mut texts = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                texts.next().and_then(Result::ok).map(|text| (text, &rest[texts.byte_offset()..]))
            }
        };
        let (text, rest) = found.ok_or_else(|| self.expected("a complete text in quotes"))?;
        self.rest = rest;
        Ok(text)
    }
}

/// The test for values of this type, if the operator applies to them.
fn test_for(example: Value<'_>, operator: Operator) -> Option<Test> {
    Some(match (example, operator) {
        (Value::Text(_), Operator::Equal(text)) => Test::IsText(text),
        (Value::Number(_), Operator::Equal(text)) => Test::IsNumber(text.parse().ok()?),
        (Value::Flag(_), Operator::Equal(text)) => Test::IsFlag(crate::wire::go_bool(&text)?),
        (_, Operator::Equal(_))
        | (Value::Number(_) | Value::Flag(_), _)
        | (Value::Checks(_), Operator::Contains(_)) => return None,
        (_, Operator::Contains(text)) => Test::Contains(text),
        (_, Operator::IsEmpty) => Test::IsEmpty,
    })
}

fn usage(example: Value<'_>) -> &'static str {
    match example {
        Value::Number(_) => "needs `==` or `!=`, and a whole number",
        Value::Flag(_) => "needs `==` or `!=`, and true or false",
        Value::Checks(_) => "needs `is empty`, or a field such as Checks.Status",
        _ => "needs `in`, `contains` or `is empty`",
    }
}
