//! Finds the compressed idioms that STYLE.md replaces under "Plain code", and for which clippy has no lint.

/// Parts of code without its white space, and what to write instead.
const IDIOMS: [(&str, &str); 5] = [
    (")=(", "one statement for each variable"),
    (")=Default::default()", "one statement for each variable"),
    (".filter(|_|", "`if`"),
    (".inspect(", "`if let`"),
    (".for_each(", "`for` or `if let`"),
];

/// The line and the advice for each idiom in code without comments and literals.
pub(crate) fn find(code: &str) -> Vec<(usize, &'static str)> {
    // The formatter may break a line anywhere, so the search ignores white space.
    let mut dense = String::new();
    let mut line_starts = Vec::new();
    for line in code.lines() {
        line_starts.push(dense.len());
        dense.extend(line.split_whitespace());
    }
    let mut found = Vec::new();
    for (idiom, advice) in IDIOMS {
        for (at, _) in dense.match_indices(idiom) {
            if idiom != ")=(" || ends_in_plain_tuple(&dense[..at]) {
                found.push((line_starts.partition_point(|&start| start <= at), advice));
            }
        }
    }
    found.sort_unstable();
    found
}

/// Whether code ends with a tuple of variables, before its closing parenthesis. `Some(a` and `(Some(a), Some(b)` are patterns that
/// can fail, so they test their values.
fn ends_in_plain_tuple(code: &str) -> bool {
    let Some((before, _)) = code.rsplit_once('(') else { return false };
    let follows_name = before.ends_with(char::is_alphanumeric) && !before.ends_with("let");
    !follows_name && !code.ends_with(')')
}

#[cfg(test)]
mod tests {
    use super::find;

    #[test]
    fn finds_idioms_across_lines_but_no_pattern_that_can_fail() {
        let code = "let (Some(a), Some(b)) = (x, y) else { return };\n\nlet (a, b) =\n (x, y);\nx.filter(|_| flag)";
        assert_eq!(find(code), [(3, "one statement for each variable"), (5, "`if`")]);
        assert!(find("while let Some(a) = (0..n).next() {}").is_empty());
    }
}
