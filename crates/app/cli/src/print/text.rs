//! Formats strings, sizes, durations and tables. The commands of etcdctl need them as its Go libraries print them.

use std::fmt::Write as _;
use std::time::Duration;

use daemon::units::SIZE_UNITS;
pub(crate) use daemon::units::{parse_duration, parse_size};
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory as _};

/// Go's `%q`: quotes a string, and escapes characters that are not printable.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            quote_char(c, &mut out);
        }
        for byte in chunk.invalid() {
            let _infallible = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

fn quote_char(c: char, out: &mut String) {
    let code = u32::from(c);
    let _infallible = match c {
        '"' => out.write_str("\\\""),
        '\\' => out.write_str("\\\\"),
        '\u{7}' => out.write_str("\\a"),
        '\u{8}' => out.write_str("\\b"),
        '\u{c}' => out.write_str("\\f"),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\u{b}' => out.write_str("\\v"),
        ' ' => out.write_char(' '),
        c if code < 0x80 && c.is_control() => write!(out, "\\x{code:02x}"),
        c if c.is_ascii() || is_printable_in_go(c) => out.write_char(c),
        _ if code <= 0xffff => write!(out, "\\u{code:04x}"),
        _ => write!(out, "\\U{code:08x}"),
    };
}

fn is_printable_in_go(c: char) -> bool {
    let group = c.general_category_group();
    !matches!(group, GeneralCategoryGroup::Separator | GeneralCategoryGroup::Other)
}

/// Formats bytes for the option `--hex`: `\x6b\x65\x79`.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(bytes.len() * 4), |mut out, byte| {
        let _infallible = write!(out, "\\x{byte:02x}");
        out
    })
}

/// Formats a measured size in a form that options accept: `20KiB`, `1.5MiB`.
pub(crate) fn size(bytes: u64) -> String {
    let mut binary = SIZE_UNITS.iter().filter(|(_, factor)| factor.is_power_of_two());
    let Some(&(unit, factor)) = binary.find(|(_, factor)| bytes >= *factor) else {
        return format!("{bytes}B");
    };
    let rounded =
        |scale: u128| (u128::from(bytes) * scale + u128::from(factor / 2)) / u128::from(factor);
    match rounded(10) {
        tenths if tenths < 100 && !tenths.is_multiple_of(10) => {
            format!("{}.{}{unit}", tenths / 10, tenths % 10)
        }
        _ => format!("{}{unit}", rounded(1)),
    }
}

/// Formats a size that a user has set, with the unit that the user has probably typed: `20MiB`, `500MB`. Other sizes are rounded.
pub(crate) fn exact_size(bytes: u64) -> String {
    let fits = |&&(_, factor): &&(&str, u64)| {
        bytes.is_multiple_of(factor) && (1..100_000).contains(&(bytes / factor))
    };
    match SIZE_UNITS.iter().find(fits) {
        Some((unit, factor)) => format!("{}{unit}", bytes / factor),
        None => size(bytes),
    }
}

/// Formats a time that a user has set, without the parts that are 0: `30m`, `1h30m`, `7d`, `250ms`.
pub(crate) fn exact_duration(time: Duration) -> String {
    const UNITS: [(&str, u64); 3] = [("d", 86_400), ("h", 3600), ("m", 60)];
    let mut out = String::new();
    let mut rest = time;
    for (unit, seconds) in UNITS {
        let count = rest.as_secs() / seconds;
        if count > 0 {
            let _infallible = write!(out, "{count}{unit}");
            rest = rest.saturating_sub(Duration::from_secs(count * seconds));
        }
    }
    if out.is_empty() || !rest.is_zero() {
        out += &duration(rest);
    }
    out
}

/// Formats a size like etcdctl, with SI units: `20 kB`, `1.5 MB`.
pub(crate) fn etcdctl_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    #[expect(clippy::cast_precision_loss, reason = "one decimal is shown")]
    let mut value = bytes as f64;
    while value >= 1000.0 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    if value < 10.0 {
        format!("{value:.1} {}", UNITS[unit])
    } else {
        format!("{value:.0} {}", UNITS[unit])
    }
}

/// Formats a duration like Go: `1.5ms`, `2.000001s`, `1m5s`.
pub(crate) fn duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let scaled = |unit: u128, name: &str| {
        let digits = unit.ilog10() as usize;
        let fraction = format!("{:0digits$}", nanos % unit);
        let fraction = fraction.trim_end_matches('0');
        let point = if fraction.is_empty() { "" } else { "." };
        format!("{}{point}{fraction}{name}", nanos / unit)
    };
    match nanos {
        0 => "0s".into(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => scaled(1_000, "µs"),
        1_000_000..1_000_000_000 => scaled(1_000_000, "ms"),
        1_000_000_000..60_000_000_000 => scaled(1_000_000_000, "s"),
        _ => {
            let (minutes, rest) = (duration.as_secs() / 60, duration.as_secs() % 60);
            match minutes / 60 {
                0 => format!("{minutes}m{rest}s"),
                hours => format!("{hours}h{}m{rest}s", minutes % 60),
            }
        }
    }
}

/// Escapes the control characters of all cells, so that no cell can forge a row.
fn printable_cells(rows: &[Vec<String>]) -> Vec<Vec<String>> {
    rows.iter().map(|row| row.iter().map(text::printable).collect()).collect()
}

/// Aligns rows under their headings, without borders. Cells without a heading are left out.
pub(crate) fn columns(headings: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut rows = printable_cells(&rows);
    rows.insert(0, headings.iter().map(|&heading| heading.to_owned()).collect());
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..headings.len()).filter_map(width).collect();
    let mut out = String::new();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
        out += cells.collect::<Vec<_>>().join("  ").trim_end();
        out.push('\n');
    }
    out
}

/// Formats a table with borders, centred headings and right-aligned cells.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let rows = &printable_cells(rows);
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([headings[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..headings.len()).map(width).collect();
    let line = |[left, between, right]: [&str; 3]| {
        let cells: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", cells.join(between))
    };
    let mut out = line(["┌", "┬", "┐"]);
    for (heading, width) in headings.iter().zip(&widths) {
        let _infallible = write!(out, "│ {heading:^width$} ");
    }
    out.push_str("│\n");
    if !rows.is_empty() {
        out.push_str(&line(["├", "┼", "┤"]));
    }
    for row in rows {
        for (cell, width) in row.iter().zip(&widths) {
            let _infallible = write!(out, "│ {cell:>width$} ");
        }
        out.push_str("│\n");
    }
    out + &line(["└", "┴", "┘"])
}

/// For example `1 key` or `2 keys`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_like_in_go() {
        assert_eq!(quoted(b"a\"b\\c\n\t\x01\x7f"), r#""a\"b\\c\n\t\x01\x7f""#);
        assert_eq!(quoted("é\u{a0}".as_bytes()), "\"é\\u00a0\"");
        assert_eq!(quoted(b"\xff\xfeok"), r#""\xff\xfeok""#);
        let invisible = "\u{202e}\u{feff}\u{e000}\u{e0001}";
        assert_eq!(quoted(invisible.as_bytes()), r#""\u202e\ufeff\ue000\U000e0001""#);
    }

    #[test]
    fn a_cell_stays_in_its_row() {
        let rows = vec![vec!["a\n\u{1b}".to_owned(), "b".to_owned()]];
        assert!(table(&["X", "Y"], &rows).contains(r"│ a\n\x1b │ b │"));
        assert_eq!(columns(&["X", "Y"], rows), "X        Y\na\\n\\x1b  b\n");
    }

    #[test]
    fn sizes_have_si_units() {
        let cases = [
            (0, "0 B"),
            (9, "9 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20480, "20 kB"),
            (1_500_000, "1.5 MB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(etcdctl_size(bytes), text);
        }
    }

    #[test]
    fn settings_are_printed_as_they_are_typed() {
        for text in ["0B", "7B", "100kB", "64KiB", "20MiB", "500MB", "1.5GiB", "2GiB", "3TB"] {
            let printed = exact_size(parse_size(text).unwrap());
            assert_eq!(printed, text.replace("1.5GiB", "1536MiB"));
        }
        for text in ["0s", "250ms", "3s", "30m", "1h30m", "7d", "1d12h", "1m1.5s"] {
            assert_eq!(exact_duration(parse_duration(text).unwrap()), text);
        }
        let measured = [1023, 1024, 1587, 10_239, 21_000_000, u64::MAX].map(size);
        assert_eq!(measured, ["1023B", "1KiB", "1.5KiB", "10KiB", "20MiB", "16777216TiB"]);
    }

    #[test]
    fn durations_are_formatted_and_parsed() {
        let cases = [
            (Duration::ZERO, "0s"),
            (Duration::from_nanos(1_500), "1.5µs"),
            (Duration::from_micros(4_890), "4.89ms"),
            (Duration::from_millis(2_000), "2s"),
            (Duration::from_secs(65), "1m5s"),
            (Duration::from_secs(3600), "1h0m0s"),
        ];
        for (value, text) in cases {
            assert_eq!(duration(value), text);
            assert_eq!(parse_duration(text), Ok(value));
        }
        for bad in ["", "5", "s", "5x", "1.2.3s", "-5s"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn tables_have_centred_headings_and_right_aligned_cells() {
        let table = table(&["ID", "NAME"], &[vec!["abcdef".into(), "x".into()]]);
        let expected = "┌────────┬──────┐\n│   ID   │ NAME │\n├────────┼──────┤\n\
                        │ abcdef │    x │\n└────────┴──────┘\n";
        assert_eq!(table, expected);
    }
}
