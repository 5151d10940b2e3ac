//! Finds the blocks of a PEM file.
//!
//! As in etcd, a block begins only at the start of a line, so `# ` before its `BEGIN` disables it. The crate `pem` alone would find
//! that block. etcd also skips a block that is indented or damaged. This module refuses it, because its author wanted it to count.

use pem::Pem;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// Returns the blocks in their order, or what is wrong with one of them.
pub(super) fn blocks(text: &str) -> Result<Vec<Pem>, String> {
    let mut blocks = Vec::new();
    // `cat` keeps the byte order mark of each file.
    let mut lines =
        text.lines().map(|line| line.trim_start_matches('\u{feff}').trim_end()).zip(1..);
    while let Some((first, number)) = lines.next() {
        let wrong = |problem: &str| format!("the block in line {number} {problem}");
        if !first.trim_start().starts_with(BEGIN) {
            if first.starts_with(END) && first.contains(BEGIN) {
                return Err(wrong("must begin on a new line"));
            }
            continue;
        }
        if !first.starts_with(BEGIN) {
            return Err(wrong("is indented: remove the spaces, or disable it with `#`"));
        }
        let mut block = format!("{first}\n");
        loop {
            let next = lines.next().map(|(line, _)| line).filter(|line| !line.starts_with(BEGIN));
            let line = next.ok_or_else(|| wrong("has no line that begins with -----END"))?;
            block.extend([line, "\n"]);
            if line.starts_with(END) {
                if !line.ends_with("-----") || line.contains(BEGIN) {
                    return Err(wrong("needs a line break after its -----END"));
                }
                break;
            }
        }
        // The error of the library could show a part of a key.
        blocks.push(pem::parse(block).map_err(|_| wrong("is damaged"))?);
    }
    Ok(blocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "-----BEGIN A-----\nYQ==\n-----END A-----\n";
    const B: &str = "-----BEGIN B-----\nYg==\n-----END B-----\n";

    fn labels(text: &str) -> Result<String, String> {
        Ok(blocks(text)?.iter().map(Pem::tag).collect())
    }

    #[test]
    fn text_before_its_beginning_disables_a_block() {
        let all_lines: String = A.lines().flat_map(|line| ["# ", line, "\n"]).collect();
        for disabled in [format!("# {A}"), format!("#{A}"), format!("  // {A}"), all_lines] {
            assert_eq!(labels(&format!("{disabled}{B}")).unwrap(), "B", "{disabled}");
            assert_eq!(labels(&format!("{B}{disabled}")).unwrap(), "B", "{disabled}");
        }
    }

    #[test]
    fn editors_and_tools_may_add_to_a_file() {
        for text in [
            format!("subject=CN=a\n{A}\n# b\n{B}"),
            format!("{A}{B}").replace('\n', " \r\n"),
            format!("{A}\u{feff}{}", B.trim_end()),
        ] {
            assert_eq!(labels(&text).unwrap(), "AB", "{text}");
        }
    }

    #[test]
    fn a_block_that_etcd_skips_by_accident_is_refused() {
        for (text, cause) in [
            (format!("{A}  {B}"), "line 4 is indented"),
            (format!("{}{B}", A.trim_end()), "line 1 needs a line break"),
            (format!("# {}{B}", A.trim_end()), "line 3 must begin on a new line"),
            (format!("{}{B}", A.replace("-----END", "# -----END")), "line 1 has no line"),
            (format!("{A}{}", &B[..20]), "line 4 has no line"),
            (A.replace("YQ", "#YQ"), "line 1 is damaged"),
        ] {
            let error = labels(&text).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
