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
fn page(mut command: clap::Command) -> io::Result<(String, Vec<u8>)> {
    let man = Man::new(command.clone()).source(format!("Quorate {}", server::VERSION));
    let mut text = Vec::new();
    man.render_title(&mut text)?;
    // A hyphen at the end of a line would look like a part of an option.
    text.write_all(b".nh\n.ad l\n")?;
    man.render_name_section(&mut text)?;
    let usage = command.render_usage().to_string();
    verbatim("SYNOPSIS", usage.trim_start_matches("Usage: ")).to_writer(&mut text)?;
    man.render_description_section(&mut text)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut text)?;
    }
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        verbatim("NOTES", &notes.to_string()).to_writer(&mut text)?;
    }
    man.render_options_section(&mut text)?;
    Ok((man.get_filename(), text))
}

/// A section whose lines are not filled, so that a reader can paste its commands.
fn verbatim(title: &str, text: &str) -> Roff {
    let mut section = Roff::new();
    section.control("SH", [title]).control("nf", []);
    for line in text.lines() {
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
}
