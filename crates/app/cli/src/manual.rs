//! `quorate manual`: a manual page for each command, from the same texts as `--help`.

use std::io::{self, Write as _};
use std::path::Path;

use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

/// Writes the pages into a directory, which it creates. Returns their number.
pub(crate) fn write(root: clap::Command, directory: &Path) -> io::Result<u64> {
    std::fs::create_dir_all(directory)?;
    let mut root = root.disable_help_subcommand(true);
    root.build();
    let mut open = vec![root];
    let mut count = 0;
    while let Some(command) = open.pop() {
        open.extend(command.get_subcommands().filter(|inner| !inner.is_hide_set()).cloned());
        let (name, text) = page(command)?;
        std::fs::write(directory.join(name), text)?;
        count += 1;
    }
    Ok(count)
}

/// Returns the name and the text of a page. The examples precede the options, of which a command can have a hundred.
fn page(command: clap::Command) -> io::Result<(String, Vec<u8>)> {
    // `clap_mangen` omits the text of an option that only `--help` shows, and not `-h`.
    let mut command = command.mut_args(|option| option.hide_short_help(false));
    let man = Man::new(command.clone()).source(format!("Quorate {}", server::VERSION));
    let mut text = Vec::new();
    man.render_title(&mut text)?;
    // A hyphen at the end of a line would look like a part of an option.
    text.write_all(b".nh\n.ad l\n")?;
    man.render_name_section(&mut text)?;
    let usage = command.render_usage().to_string();
    section("SYNOPSIS", usage.trim_start_matches("Usage: "), |_| false).to_writer(&mut text)?;
    man.render_description_section(&mut text)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut text)?;
    }
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        let is_prose = |line: &str| !line.starts_with(' ') && !line.contains("  ");
        section("NOTES", &notes.to_string(), is_prose).to_writer(&mut text)?;
    }
    man.render_options_section(&mut text)?;
    Ok((man.get_filename(), text))
}

/// A section in which only prose is filled, so that a reader can paste the commands.
fn section(title: &str, text: &str, is_prose: fn(&str) -> bool) -> Roff {
    let mut section = Roff::new();
    section.control("SH", [title]);
    let mut fills = true;
    for line in text.lines() {
        if fills != is_prose(line) {
            fills = !fills;
            section.control(if fills { "fi" } else { "nf" }, []);
        }
        section.text([roman(line)]);
    }
    section.control("fi", []);
    section
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_nested_command_has_a_page_with_its_usage_and_examples() {
        let directory = tempfile::tempdir().unwrap();
        let count = super::write(crate::command_line(), directory.path()).unwrap();
        assert_eq!(std::fs::read_dir(&directory).unwrap().count() as u64, count);
        let page = std::fs::read_to_string(directory.path().join("quorate-backup-restore.1"));
        let page = page.unwrap().replace("\\-", "-");
        for part in ["\nquorate backup restore [OPTIONS]", "restore shop --at", "--delete-newer"] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn each_option_has_its_text() {
        let mut root = crate::command_line();
        root.build();
        let start = root.find_subcommand("start").unwrap();
        let page = String::from_utf8(super::page(start.clone()).unwrap().1).unwrap();
        let letters =
            |text: &str| text.replace("\\*(Aq", "").replace(|one: char| !one.is_alphabetic(), "");
        let page = letters(&page);
        for option in start.get_arguments().filter(|option| !option.is_hide_set()) {
            let help = option.get_long_help().or(option.get_help()).unwrap().to_string();
            assert!(page.contains(&letters(&help)), "{help}");
        }
    }
}
