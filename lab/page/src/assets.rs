//! The files of the page, which are part of the binary.

/// A path and its contents.
type Asset = (&'static str, &'static [u8]);

macro_rules! assets {
    ($directory:literal: $($path:literal)*) => { &[$(($path, include_bytes!(concat!($directory, $path))),)*] };
}

/// The style and the drawings that the console provides.
const CONSOLE: &[Asset] = assets! { "../../../crates/frontend/server/":
    "console/icon.svg" "console/theme.css" "console/style.css" "console/parts/html.js" "console/parts/map.js" "console/parts/map.css"
    "console/vendor/preact.js" "console/vendor/hooks.js" "console/vendor/htm.js" "console/vendor/LICENSE-htm" "console/vendor/LICENSE-preact"
};

const LESSONS: &[Asset] = assets! { "../page/":
    "index.html" "lessons/app.js" "lessons/player.js" "lessons/remote.js" "lessons/scene.js" "lessons/stage.js" "lessons/style.css"
    "activities/adversary.js" "activities/failures.js" "activities/placement.js"
    "play/moves.js" "play/session.js" "play/style.css" "play/task.js" "play/tempo.js" "play/view.js"
    "pictures/board.js" "pictures/clients.js" "pictures/clocks.js" "pictures/ranges.js" "pictures/tables.js" "pictures/style.css"
    "run/api.js" "run/causes.js" "run/diagram.js" "run/diagram.css" "run/recording.js" "run/words.js"
    "run/engine.js" "run/wasm.js" "run/worker.js" "pictures/groups.js" "pictures/handles.js" "pictures/notes.js"
    "pictures/file.js" "pictures/history.js"
};

/// The page with all controls, which needs the server or the WebAssembly module.
pub(crate) const LAB: &[Asset] = assets! { "../page/":
    "lab.html" "lab/style.css" "lab/actions.js" "lab/address.js" "lab/adversary.js" "lab/app.js" "lab/compare.js" "lab/dots.js"
    "lab/labels.js" "lab/panels.js" "lab/playback.js" "lab/runs.js" "lab/search.js" "lab/stage.js" "lab/state.js" "lab/story.js"
    "lab/timeline.js" "lab/trace.js" "lab/traces.js"
};

pub(crate) fn of_lessons() -> impl Iterator<Item = Asset> {
    CONSOLE.iter().chain(LESSONS).copied()
}

/// The media type and the contents of the file at the path of a URL.
pub(crate) fn find(path: &str) -> Option<(&'static str, &'static [u8])> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (_, bytes) = of_lessons().chain(LAB.iter().copied()).find(|(path, _)| *path == wanted)?;
    let kind = match wanted.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Some((kind, bytes))
}
