//! Finds the caption that first uses each term, and counts the new terms of a caption.

use std::collections::{BTreeMap, BTreeSet};

use super::file::Caption;

const NEW_TERMS_MAX: usize = 2;

/// The terms of a lesson, and those that its reader has met so far.
pub(super) struct Vocabulary {
    meanings: BTreeMap<String, String>,
    /// In lower case. Includes words between stars that have no entry in `meanings`.
    met: BTreeSet<String>,
}

impl Vocabulary {
    /// `known` are the terms that earlier lessons have explained.
    pub(super) fn new(
        meanings: BTreeMap<String, String>,
        known: &[String],
        warnings: &mut Vec<String>,
    ) -> Self {
        for term in known.iter().filter(|term| !meanings.contains_key(*term)) {
            warnings.push(format!("the known term {term:?} has no meaning: add it to [terms]"));
        }
        Self { meanings, met: known.iter().map(|term| term.to_lowercase()).collect() }
    }

    /// Gives a caption and its question the meanings of their new terms. `around` has the other words on the screen.
    /// Returns a warning if there are many.
    pub(super) fn explain(&mut self, caption: &mut Caption, around: &str) -> Option<String> {
        let before = self.met.clone();
        if let Some(ask) = &mut caption.ask {
            ask.terms = self.read(&format!("{} {}", ask.question, ask.answers.join(" ")));
        }
        caption.terms = self.read(&format!("{} {around}", caption.text));
        let new: Vec<_> = self.met.difference(&before).collect();
        (new.len() > NEW_TERMS_MAX).then(|| format!(
            "it has more than {NEW_TERMS_MAX} new terms: {new:?}. Introduce some earlier, or list them in `known`"
        ))
    }

    /// Returns the new terms that a text does not explain itself, between stars.
    fn read(&mut self, text: &str) -> BTreeMap<String, String> {
        let text = text.to_lowercase();
        for marked in text.split('*').skip(1).step_by(2) {
            let mut terms = self.meanings.keys().map(|term| term.to_lowercase());
            let term = terms.find(|term| marked.strip_prefix(term).is_some_and(is_ending));
            self.met.insert(term.unwrap_or_else(|| marked.to_owned()));
        }
        let mut new = BTreeMap::new();
        for (term, meaning) in &self.meanings {
            let stem = term.to_lowercase();
            if uses(&text, &stem) && self.met.insert(stem) {
                new.insert(term.clone(), meaning.clone());
            }
        }
        new
    }

    /// The meanings of all terms that the reader has met.
    pub(super) fn into_glossary(mut self) -> BTreeMap<String, String> {
        self.meanings.retain(|term, _| self.met.contains(&term.to_lowercase()));
        self.meanings
    }
}

fn is_ending(letters: &str) -> bool {
    matches!(letters, "" | "s" | "ed" | "ted")
}

/// Whether a text in lower case has a form of this word.
pub(super) fn uses(text: &str, stem: &str) -> bool {
    text.match_indices(stem).any(|(at, _)| {
        let ending = text[at + stem.len()..].split(|letter: char| !letter.is_alphabetic()).next();
        !text[..at].ends_with(char::is_alphabetic) && ending.is_some_and(is_ending)
    })
}
