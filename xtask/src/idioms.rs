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
            // `let (Some(a), Some(b)) = (x, y) else` tests two values, and is no such idiom.
            let is_refutable = idiom == ")=(" && dense[..at].ends_with(')');
            if !is_refutable {
                found.push((line_starts.partition_point(|&start| start <= at), advice));
            }
        }
    }
    found.sort_unstable();
    found
}

#[cfg(test)]
mod tests {
    use super::find;

    #[test]
    fn finds_idioms_across_lines_but_no_pattern_that_can_fail() {
        let code = "let (Some(a), Some(b)) = (x, y) else { return };\n\nlet (a, b) =\n (x, y);\nx.filter(|_| flag)";
        assert_eq!(find(code), [(3, "one statement for each variable"), (5, "`if`")]);
    }
}
