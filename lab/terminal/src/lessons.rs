//! Checks and exports lessons.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use lab_page::lesson::{FILE_BYTES_MAX, Lesson};
use lab_page::{DocsLink, WasmModule};

use crate::exit::{Exit, Result};
use crate::{json_line, print_text};

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "docs/lessons.md describes the format. To play the file, select \"Lessons\" and \"Load a lesson\" on the page."
)]
pub(crate) struct LessonArgs {
    /// The lesson, in TOML
    file: PathBuf,
    /// Print all events of this run instead, even if a caption is wrong. `solution:RUN` is its board with the solution of the task
    #[arg(long, value_name = "RUN")]
    events: Option<String>,
}

impl LessonArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let Some(run) = self.events else {
            let lesson = record(&self.file)?;
            return if json { json_line(&lesson) } else { print_text(&lesson.to_string()) };
        };
        let lines = read(&self.file, |text| Lesson::events(text, &run))?;
        if json { json_line(&lines) } else { print_text(&(lines.join("\n") + "\n")) }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ExportArgs {
    /// A new or empty directory, or an earlier export
    directory: PathBuf,
    /// Add a lesson of your own; can be repeated. The name of its file becomes its address
    #[arg(long, value_name = "FILE")]
    lesson: Vec<PathBuf>,
    /// Add the lab as WebAssembly, for the free play, the adversary and all controls. `cargo xtask lab-wasm` builds the file
    #[arg(long, value_name = "FILE")]
    wasm: Option<PathBuf>,
    /// Show a link "Documentation" to this address, which is absolute, or relative to the directory
    #[arg(long, value_name = "URL")]
    docs: Option<DocsLink>,
}

impl ExportArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let named = |path: &PathBuf| {
            Ok((path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), record(path)?))
        };
        let own = self.lesson.iter().map(named).collect::<Result<Vec<_>>>()?;
        let open = |path: &Path| {
            WasmModule::open(path).map_err(|error| Exit::io(format!("{}: {error}", path.display())))
        };
        let module = self.wasm.as_deref().map(open).transpose()?;
        let directory = self.directory.display();
        let names = lab_page::export(&self.directory, own, module.as_ref(), self.docs.as_ref())
            .map_err(|error| Exit::io(format!("{directory}: {error}")))?;
        if json {
            return json_line(&names);
        }
        let hint = if module.is_some() {
            ""
        } else {
            "The free play and the adversary are left out. --wasm adds them.\n"
        };
        print_text(&format!(
            "Wrote {} lessons to {directory}. Copy it to a web server, or try it with:\n  python3 -m http.server --directory {directory}\n{hint}",
            names.len()
        ))
    }
}

/// Records a lesson, and prints its warnings.
fn record(path: &Path) -> Result<Lesson> {
    let lesson = read(path, Lesson::record)?;
    for warning in lesson.warnings() {
        eprintln!("Warning: {}: {warning}", path.display());
    }
    Ok(lesson)
}

fn read<T>(path: &Path, parse: impl FnOnce(&str) -> std::result::Result<T, String>) -> Result<T> {
    let (mut text, name) = (String::new(), path.display());
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_string(&mut text));
    read.map_err(|error| Exit::io(format!("{name}: {error}")))?;
    parse(&text).map_err(|error| Exit::invalid_input(format!("{name}: {error}")))
}
