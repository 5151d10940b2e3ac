//! `demo`: runs a cluster of real processes in one terminal. Keys stop, restart and add members.
//!
//! Each member is a separate `quorate start` process. It listens on loopback and stores its data in a temporary
//! directory. Clients write to the cluster all the time. The demo requests the status of all members a few times per
//! second and shows it. If stdout is not a terminal, it prints lines of text instead.
//!
//! [`members`] starts and stops the processes. [`watcher`] sends the writes and status requests. [`view`] formats the
//! results, without I/O. [`screen`] controls the terminal. [`growth`] fills a keyspace whose ranges split.
//! [`console`] shows the cluster in a browser. [`services`] runs and registers a few services.

mod console;
mod growth;
mod members;
mod screen;
mod services;
mod view;
mod watcher;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use self::console::Console;
use crate::commands::signals::stop_signal;
use crate::exit::{Exit, Result};
use crate::print::print_text;
use crate::print::text::parse_duration;
use members::Members;
use screen::{Key, Screen};
use view::History;
use watcher::Watcher;

/// How often the demo reads keys and checks for ended processes.
const TICK: Duration = Duration::from_millis(50);
/// How often the screen is redrawn.
const REDRAW: Duration = Duration::from_millis(200);
/// How often the plain text is printed.
const PLAIN_EVERY: Duration = Duration::from_secs(1);

/// Run several members and open their console: see ranges split, and stop or add members
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate demo                  press 1 and k to kill the first member; another one takes over
  quorate demo --nodes 3        press a to add a member; ranges move to it
  quorate demo --for 10s | cat  print plain text for ten seconds")]
pub(crate) struct DemoArgs {
    /// Number of members, from 1 to 9
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Number of clients that write; 0 for none
    #[arg(long, value_name = "N", default_value_t = 4)]
    writers: usize,
    /// Add a member after this time, like the key a
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    add_after: Option<Duration>,
    /// End after this time
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
    limit: Option<Duration>,
    /// Print plain text even if stdout is a terminal
    #[arg(long)]
    plain: bool,

    /// Only show the address of the console, and open no browser
    #[arg(long)]
    no_browser: bool,
    /// The program to run as a member: `quorate`, or another program with the options of etcd
    #[arg(long, value_name = "PATH", hide = true)]
    program: Option<PathBuf>,
}

impl DemoArgs {
    /// Runs the demo until the user quits or the time is over, and then stops all members.
    ///
    /// # Errors
    /// If a member cannot be started or the terminal cannot be used.
    pub(crate) async fn run(self) -> Result<()> {
        let program = match &self.program {
            Some(program) => program.clone(),
            None => std::env::current_exe().map_err(Exit::io)?,
        };
        let mut members = Members::start(&program, self.nodes)?;
        let mut watcher = Watcher::start(&members.endpoints(), self.writers)?;
        let console = Console::start().await.map_err(Exit::io)?;
        services::start(watcher.client()).await.map_err(Exit::io)?;
        let deadline = self.limit.map(|limit| Instant::now() + limit);
        let add_at = self.add_after.map(|after| Instant::now() + after);
        let plain = self.plain || !std::io::stdout().is_terminal();
        let shown = tokio::select! {
            shown = show(&mut members, &mut watcher, console, (plain, !plain && !self.no_browser), add_at) => shown,
            () = stop_signal() => Ok(()),
            () = until(deadline) => Ok(()),
        };
        // `show` has dropped the screen, so the terminal is in its normal state again.
        let text = format!("stopping {} members\n", members.len());
        let printed = if plain { Ok(()) } else { print_text(&text) };
        members.end().await;
        shown.and(printed)
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Shows the state of the cluster until the user quits.
async fn show(
    members: &mut Members,
    watcher: &mut Watcher,
    mut console: Console,
    (plain, mut opens_browser): (bool, bool),
    mut add_at: Option<Instant>,
) -> Result<()> {
    let (history, address) =
        (&mut History::new(Instant::now()), format!("console: {}", console.url));
    if plain {
        eprintln!("{address}\n{}", members.discovery_hints().join("\n"));
    }
    let mut screen = if plain { None } else { Some(Screen::open().map_err(Exit::io)?) };
    let every = if plain { PLAIN_EVERY } else { REDRAW };
    let mut selected = 0;
    let mut next = Instant::now();
    loop {
        members.reap();
        let mut keys = console.actions.try_recv().unwrap_or_default();
        while let Some(key) = screen.as_mut().map_or(Ok(None), Screen::key).map_err(Exit::io)? {
            keys.push(key);
        }
        for key in keys {
            match key {
                Key::Quit => return Ok(()),
                Key::Select(index) => selected = index.min(members.len() - 1),
                Key::Up => selected = selected.checked_sub(1).unwrap_or(members.len() - 1),
                Key::Down => selected = (selected + 1) % members.len(),
                Key::Kill => members.kill(selected),
                Key::Pause => members.pause_or_continue(selected),
                Key::Add => add_at = Some(Instant::now()),
                Key::Restart => members.restart(selected)?,
            }
            next = Instant::now();
        }
        console.running.send_replace(members.running_endpoints());
        if watcher.token().is_some() && std::mem::take(&mut opens_browser) {
            console.open_browser();
        }
        if let Some(token) = watcher.token()
            && add_at.take_if(|at| *at <= Instant::now()).is_some()
        {
            members.add(token)?;
            watcher.follow(&members.endpoints())?;
        }
        if Instant::now() >= next {
            next = Instant::now() + every;
            let sample = watcher.sample(members, selected);
            history.record(&sample);
            match &mut screen {
                Some(screen) => {
                    let mut lines = view::lines(&sample, history);
                    lines[1].1 = format!(" {address}");
                    if daemon::QUICK_BUILD_WARNING.is_some() {
                        lines[0].1 += "   (not optimized, so it is slow)";
                    }
                    screen.draw(&lines).map_err(Exit::io)?;
                }
                None => print_text(&view::plain(&sample, history))?,
            }
        }
        tokio::time::sleep(TICK).await;
    }
}
