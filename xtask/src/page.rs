//! Parts of Markdown pages that tasks write: from `<!-- NAME: ... -->` to `<!-- /NAME -->`.

use anyhow::{Context, Result};

use crate::run::root;

/// Replaces the part of a page.
pub fn replace(page: &str, name: &str, part: &str) -> Result<()> {
    let path = root().join(page);
    let old = std::fs::read_to_string(&path).with_context(|| page.to_owned())?;
    let new = replaced(&old, name, part).with_context(|| page.to_owned())?;
    if new != old {
        std::fs::write(&path, new).with_context(|| page.to_owned())?;
    }
    Ok(())
}

/// The text of a part of a page, without its markers.
pub fn part(page: &str, name: &str) -> Result<String> {
    let text = std::fs::read_to_string(root().join(page)).with_context(|| page.to_owned())?;
    let [_, part, _] = split(&text, name).with_context(|| page.to_owned())?;
    Ok(part.to_owned())
}

fn replaced(page: &str, name: &str, part: &str) -> Result<String> {
    let [before, _, after] = split(page, name)?;
    Ok(format!("{before}{part}{after}"))
}

/// Splits a page into the text up to and including the first marker, the part, and the rest.
fn split<'a>(page: &'a str, name: &str) -> Result<[&'a str; 3]> {
    let begin = page
        .find(&format!("<!-- {name}:"))
        .and_then(|marker| Some(marker + page[marker..].find("-->\n")? + "-->\n".len()));
    let found = begin.and_then(|begin| {
        let end = begin + page[begin..].find(&format!("<!-- /{name} -->"))?;
        Some([&page[..begin], &page[begin..end], &page[end..]])
    });
    found.with_context(|| format!("there is no part {name:?}"))
}

#[cfg(test)]
mod tests {
    use super::replaced;

    #[test]
    fn the_rest_of_the_page_stays() {
        let page = "a\n<!-- x: note -->\nold\n<!-- /x -->\nb\n";
        assert_eq!(
            replaced(page, "x", "new\n").unwrap(),
            "a\n<!-- x: note -->\nnew\n<!-- /x -->\nb\n"
        );
        assert!(replaced(page, "y", "").is_err());
    }
}
