//! The header `traceparent` of W3C Trace Context, with which a caller names its span.

use std::fmt;

/// The span of a caller. Neither id consists of zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub(super) trace_id: [u8; 16],
    pub(super) span_id: [u8; 8],
    /// Whether the caller records its span.
    pub(super) is_sampled: bool,
}

const SAMPLED: u8 = 1;

impl TraceParent {
    /// Parses the header. `None` if it is malformed: the standard then demands that the call runs as if it had none.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let mut fields = header.split(|&byte| byte == b'-');
        let [version] = from_hex(fields.next()?)?;
        let trace_id = from_hex(fields.next()?)?;
        let span_id = from_hex(fields.next()?)?;
        let [flags] = from_hex(fields.next()?)?;
        // Later versions may add fields.
        let is_known = if version == 0 { fields.next().is_none() } else { version != 0xff };
        let has_ids = trace_id != [0; 16] && span_id != [0; 8];
        (is_known && has_ids).then_some(Self {
            trace_id,
            span_id,
            is_sampled: flags & SAMPLED != 0,
        })
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace_id = u128::from_be_bytes(self.trace_id);
        let span_id = u64::from_be_bytes(self.span_id);
        write!(out, "00-{trace_id:032x}-{span_id:016x}-{:02x}", u8::from(self.is_sampled))
    }
}

/// Decodes exactly `N` bytes from lowercase hexadecimal digits.
fn from_hex<const N: usize>(digits: &[u8]) -> Option<[u8; N]> {
    let value = |digit: u8| match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        _ => None,
    };
    if digits.len() != 2 * N {
        return None;
    }
    let mut bytes = [0; N];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = value(digits[2 * index])? << 4 | value(digits[2 * index + 1])?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "000102030405060708090a0b0c0d0e0f-00000000000000f7";

    fn parse(header: &str) -> Option<String> {
        TraceParent::parse(header.as_bytes()).map(|parent| parent.to_string())
    }

    #[test]
    fn later_versions_and_unknown_flags_are_accepted() {
        for (header, flags) in [
            (format!("00-{IDS}-01"), "01"),
            (format!("00-{IDS}-00"), "00"),
            (format!("00-{IDS}-03"), "01"),
            (format!("00-{IDS}-02"), "00"),
            (format!("07-{IDS}-01-more"), "01"),
        ] {
            assert_eq!(parse(&header), Some(format!("00-{IDS}-{flags}")));
        }
    }

    #[test]
    fn a_malformed_header_names_no_span() {
        for header in [
            String::new(),
            format!("00-{IDS}"),
            format!("00-{IDS}-01-more"),
            format!("ff-{IDS}-01"),
            format!("00-{IDS}-+1"),
            format!("00-{IDS}0-01"),
            format!("00-{}-01", IDS.to_uppercase()),
            format!("00-{}-01", IDS.replace("f7", "00")),
            format!("00-{:032}-00000000000000f7-01", 0),
        ] {
            assert_eq!(parse(&header), None, "{header}");
        }
    }
}
