//! The corpus. Each target has a file with one input per line, in hexadecimal.

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

/// Returns the directory of the corpus. Cargo passes the path of this crate when it runs a program. The path at
/// compile time may be that of another clone that shares the build directory.
#[must_use]
pub fn directory() -> PathBuf {
    let own = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let own = own.filter(|own| own.ends_with("testing/fuzz"));
    own.unwrap_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR"))).join("corpus")
}

/// Returns the file of a target.
#[must_use]
pub fn file(target: &str) -> PathBuf {
    directory().join(format!("{target}.txt"))
}

/// Returns the stored inputs of a target.
///
/// # Errors
/// If the file cannot be read, or if a line is not hexadecimal.
pub fn read(target: &str) -> io::Result<Vec<Vec<u8>>> {
    let path = file(target);
    if !path.exists() {
        return Ok(Vec::new());
    }
    parse(&std::fs::read_to_string(&path)?)
        .map_err(|line| io::Error::other(format!("{}:{line}: not hexadecimal", path.display())))
}

fn parse(text: &str) -> Result<Vec<Vec<u8>>, usize> {
    let lines = (1..).zip(text.lines());
    let inputs = lines.filter(|(_, line)| !line.starts_with('#'));
    inputs.map(|(number, line)| from_hex(line).ok_or(number)).collect()
}

/// Stores inputs, the shortest first. Replaces the file, but keeps the inputs that have an explanation.
///
/// # Errors
/// If the file cannot be read or written.
pub fn write(target: &str, inputs: &[Vec<u8>]) -> io::Result<()> {
    let path = file(target);
    let mut text = explained_inputs(&path)?;
    let known = parse(&text).unwrap_or_default();
    let mut inputs: Vec<&Vec<u8>> = inputs.iter().filter(|input| !known.contains(input)).collect();
    inputs.sort_by_key(|input| (input.len(), input.as_slice()));
    inputs.dedup();
    for input in inputs {
        text += &to_hex(input);
        text.push('\n');
    }
    std::fs::create_dir_all(directory())?;
    std::fs::write(path, text)
}

/// Returns the explanations, and the input after each.
fn explained_inputs(path: &Path) -> io::Result<String> {
    if !path.exists() {
        return Ok(String::new());
    }
    let text = std::fs::read_to_string(path)?;
    let mut kept = String::new();
    let mut is_explained = false;
    for line in text.lines() {
        let is_explanation = line.starts_with('#');
        if is_explanation || is_explained {
            kept += line;
            kept.push('\n');
        }
        is_explained = is_explanation;
    }
    Ok(kept)
}

/// Encodes bytes in hexadecimal.
#[must_use]
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut hex, byte| {
        let _infallible = write!(hex, "{byte:02x}");
        hex
    })
}

/// Decodes the output of [`to_hex`]. Returns `None` if the text is invalid.
#[must_use]
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) {
        return None;
    }
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let pairs = text.as_bytes().as_chunks().0.iter();
    pairs.map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_is_decoded() {
        let bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(from_hex(&to_hex(&bytes)), Some(bytes));
        for bad in ["0", "0g", "0x", "é"] {
            assert_eq!(from_hex(bad), None, "{bad}");
        }
    }

    #[test]
    fn lines_are_inputs_or_explanations() {
        assert_eq!(parse("# why\n00ff\n\n7f\n"), Ok(vec![vec![0, 255], vec![], vec![127]]));
        assert_eq!(parse("00\nxx\n"), Err(2));
    }
}
