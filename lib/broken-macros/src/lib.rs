//! Turns comments that describe a known mistake into code.
//!
//! The crate `broken` explains the comments and re-exports [`variants`]; use it from there.
//!
//! The macro finds the comments in the source text of the function, because the compiler drops comments before it
//! calls a macro. It compares line numbers to insert each mistake between the same two statements that the comment
//! stands between. All other tokens keep their positions, so messages and backtraces name the correct lines.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// How a comment that describes a mistake begins.
const MARK: &str = "// broken ";

/// Compiles the `// broken NAME: CODE` comments of a function or `impl` block into it.
///
/// Fails to compile if the item has no such comment, or if a comment does not stand between two statements.
#[proc_macro_attribute]
pub fn variants(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    match compile_in(item) {
        Ok(item) => item,
        Err(message) => parse(&format!("compile_error!({message:?});")).unwrap_or_default(),
    }
}

/// A mistake, and the line of the file that its comment is on.
struct Mistake {
    line: usize,
    code: TokenStream,
}

fn compile_in(item: TokenStream) -> Result<TokenStream, String> {
    let mut trees: Vec<TokenTree> = item.into_iter().collect();
    let Some(TokenTree::Group(body)) = trees.pop() else {
        return Err("broken::variants belongs on a function or an impl block".to_owned());
    };
    let mistakes = mistakes_in(&body)?;
    if mistakes.is_empty() {
        return Err(format!("there is no comment that begins with `{MARK}`"));
    }
    let mut left = mistakes.into_iter().peekable();
    trees.push(TokenTree::Group(insert(&body, &mut left)));
    match left.next() {
        None => Ok(trees.into_iter().collect()),
        Some(mistake) => Err(format!("line {}: not between two statements", mistake.line)),
    }
}

/// The mistakes that the comments in a block describe, in the order of their lines.
fn mistakes_in(body: &Group) -> Result<Vec<Mistake>, String> {
    let text = body.span().source_text().ok_or("the source text is not available")?;
    let mut lines = text.lines().map(str::trim_start).enumerate();
    let mut mistakes = Vec::new();
    while let Some((offset, line)) = lines.next() {
        let Some(comment) = line.strip_prefix(MARK) else { continue };
        let mut comment = comment.to_owned();
        while comment.matches('{').count() > comment.matches('}').count() {
            let next = lines.next().and_then(|(_, line)| line.strip_prefix("//"));
            comment.push_str(next.ok_or_else(|| format!("`{comment}` has no closing brace"))?);
        }
        let line = body.span_open().line() + offset;
        let code = code_of(&comment).map_err(|error| format!("line {line}: {error}"))?;
        mistakes.push(Mistake { line, code });
    }
    Ok(mistakes)
}

/// `let x = wrong;` replaces the value of the correct `x` while the variant is active. Any other statement runs only
/// while the variant is active.
fn code_of(comment: &str) -> Result<TokenStream, String> {
    let (name, code) = comment.split_once(": ").ok_or("expected `NAME: CODE`")?;
    let active = format!("broken::is_active({name:?})");
    let binding = code.strip_prefix("let ").and_then(|rest| rest.split_once(" = "));
    match binding {
        Some((variable, value)) => {
            let value = value.strip_suffix(';').ok_or("`let` needs a semicolon")?;
            parse(&format!("let {variable} = if {active} {{ {value} }} else {{ {variable} }};"))
        }
        None => parse(&format!("if {active} {{ {code} }}")),
    }
}

fn parse(code: &str) -> Result<TokenStream, String> {
    code.parse().map_err(|error| format!("{code}: {error}"))
}

/// Copies a group and inserts each mistake into the innermost block around its line.
fn insert(group: &Group, left: &mut std::iter::Peekable<impl Iterator<Item = Mistake>>) -> Group {
    let mut copy: Vec<TokenTree> = Vec::new();
    let is_block = group.delimiter() == Delimiter::Brace;
    for tree in group.stream() {
        while is_block
            && let Some(mistake) = left.next_if(|next| next.line < tree.span().start().line())
        {
            copy.extend(mistake.code);
        }
        copy.push(match tree {
            TokenTree::Group(inner)
                if left.peek().is_some_and(|next| next.line < inner.span_close().line()) =>
            {
                TokenTree::Group(insert(&inner, left))
            }
            other => other,
        });
    }
    while is_block && let Some(mistake) = left.next_if(|next| next.line < group.span_close().line())
    {
        copy.extend(mistake.code);
    }
    let mut changed = Group::new(group.delimiter(), copy.into_iter().collect());
    changed.set_span(group.span());
    changed
}
