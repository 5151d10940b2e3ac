//! Measures JSON without parsing it.

/// The bytes outside of texts. Of each text, only the opening quote remains.
pub fn structure(json: &[u8]) -> impl Iterator<Item = u8> {
    let mut bytes = json.iter().copied();
    std::iter::from_fn(move || {
        let byte = bytes.next()?;
        if byte == b'"' {
            while bytes.find(|inner| matches!(inner, b'"' | b'\\')) == Some(b'\\') {
                bytes.next();
            }
        }
        Some(byte)
    })
}

/// An upper bound for the memory in which `serde_json` parses this input into a tree of values. A test measures that.
#[must_use]
pub fn decoded_bytes(json: &[u8]) -> usize {
    let cost = |byte| match byte {
        // The first node of a B-tree, and the first capacity of a list.
        b'{' => 640,
        b'[' => 128,
        // Lists and nodes may be half empty.
        b',' | b':' => 64,
        _ => 0,
    };
    // The parser collects a text with escapes in a growing buffer, and then copies it.
    3 * json.len() + structure(json).map(cost).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_shape_needs_more_than_the_bound() {
        for count in [1, 5, 12, 1025] {
            let list = |item: &str| format!("[{}]", vec![item; count].join(","));
            let fields: Vec<_> = (0..count).map(|name| format!(r#""{name:04}":0"#)).collect();
            let lists = ["0", "[0]", r#"{"":0}"#, r#""\"a""#].map(list);
            let others =
                [format!("{{{}}}", fields.join(",")), format!("{:?}", "text\n".repeat(count))];
            for json in lists.into_iter().chain(others) {
                let (_, usage) = crate::measure(|| json.parse::<serde_json::Value>().unwrap());
                assert!(
                    usage.peak_bytes <= decoded_bytes(json.as_bytes()),
                    "{usage:?}: {json:.40}"
                );
            }
        }
    }
}
