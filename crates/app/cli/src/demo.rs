//! `demo`: runs a cluster of real processes in one terminal. A tour shows what it can do, and keys stop, restart and add members.
//!
//! Each member is a separate `quorate start` process. It listens on loopback and stores its data in a temporary
//! directory. Clients write to the cluster all the time. The demo requests the status of all members a few times per
//! second and shows it. If stdout is not a terminal, it prints lines of text instead.
//!
//! [`members`] starts and stops the processes. [`watcher`] sends the writes and status requests. [`view`] formats the
//! results, without I/O. [`screen`] controls the terminal. [`growth`] fills a keyspace whose ranges split.
//! [`console`] shows the cluster in a browser. [`services`] runs and registers a few services. [`tour`] creates
//! keyspaces, kills a leader and undoes a deletion, and [`progress`] has its text.

mod console;
mod growth;
mod members;
mod progress;
mod screen;
mod services;
mod tour;
mod view;
mod watcher;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use self::console::Console;
use crate::commands::signals::{hang_up, stop_signal};
use crate::exit::{Exit, Result};
use crate::print::print_text;
use crate::print::text::parse_duration;
use members::{Members, Process};
use progress::Progress;
use screen::{Key, Screen};
use tour::{Fault, Tour};
use view::{History, Sample};
use watcher::Watcher;

/// How often the demo reads keys and checks for ended processes.
const TICK: Duration = Duration::from_millis(50);
/// How often the screen is redrawn.
const REDRAW: Duration = Duration::from_millis(200);
/// How often the plain text is printed.
const PLAIN_EVERY: Duration = Duration::from_secs(1);
/// The plain text names an error that has stopped the tour for this long.
const PLAIN_OBSTACLE_AFTER: Duration = Duration::from_secs(60);

/// Run a cluster, and watch many keyspaces, a failure, and a deletion that is undone
///
/// The members are real processes on this machine, with their data in a temporary directory. A tour creates 100 keyspaces, kills a
/// leader while it writes orders, deletes the orders, and restores them from a continuous backup. It needs no key, and reports what it
/// has observed. Meanwhile the keyspace grow fills and splits. After the tour, the demo opens the console in a browser.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate demo                  watch the tour, and press q to quit
  quorate demo --no-tour        press 1 and k to kill the first member; others take over
  quorate demo --nodes 3        press a to add a member; ranges move to it
  quorate demo --for 2m | cat   print plain text for two minutes")]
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
    /// Leave out the tour, so that only you stop members
    #[arg(long)]
    no_tour: bool,
    /// Only show the address of the console, and open no browser
    #[arg(long)]
    no_browser: bool,
    /// The program to run as a member: `quorate`, or another program with the options of etcd. That needs --no-tour
    #[arg(long, value_name = "PATH", hide = true)]
    program: Option<PathBuf>,
}

impl DemoArgs {
    /// Runs the demo until the user quits or the time is over, and then stops all members.
    ///
    /// # Errors
    /// If a member cannot be started, if the terminal cannot be used, or if a result of the tour is wrong.
    pub(crate) async fn run(self) -> Result<()> {
        let program = match &self.program {
            Some(program) => program.clone(),
            None => std::env::current_exe().map_err(Exit::io)?,
        };
        let mut members = Members::start(&program, self.nodes)?;
        let mut watcher = Watcher::start(&members.endpoints(), self.writers)?;
        let console = Console::start().await.map_err(Exit::io)?;
        services::start(client::Client::new(watcher.client_config())).await.map_err(Exit::io)?;
        let deadline = self.limit.and_then(|limit| Instant::now().checked_add(limit));
        let mut tour = if self.no_tour {
            None
        } else {
            Some(Tour::start(watcher.client_config(), &members.create_backup_dir()?))
        };
        let plain = self.plain || !std::io::stdout().is_terminal();
        let shown = tokio::select! {
            shown = self.show(&mut members, &mut watcher, console, tour.as_mut(), plain) => shown,
            () = stop_signal() => Ok(()),
            () = hang_up() => Ok(()),
            () = until(deadline) => Ok(()),
        };
        // `show` has dropped the screen, so the terminal is in its normal state again.
        let text = format!("stopping {} members\n", members.len());
        let printed = if plain { Ok(()) } else { print_text(&text) };
        members.end().await;
        shown.and(printed)?;
        match tour.and_then(|tour| tour.progress.borrow().failed_chapter()) {
            Some(title) => Err(Exit::failed(format!("the tour has a wrong result in {title:?}"))),
            None => Ok(()),
        }
    }

    /// Shows the state of the cluster until the user quits.
    async fn show(
        &self,
        members: &mut Members,
        watcher: &mut Watcher,
        mut console: Console,
        mut tour: Option<&mut Tour>,
        plain: bool,
    ) -> Result<()> {
        let mut history = History::new(Instant::now());
        let mut output = Output::open(plain, &console, members)?;
        let mut add_at = self.add_after.and_then(|after| Instant::now().checked_add(after));
        let mut opens_browser = !plain && !self.no_browser;
        let mut selected = 0;
        let mut next = Instant::now();
        loop {
            members.reap();
            let mut keys = console.actions.try_recv().unwrap_or_default();
            while let Some(key) = output.key()? {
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
            let progress = tour.as_mut().map(|tour| serve_tour(tour, members)).transpose()?;
            console.running.send_replace(members.running_endpoints());
            // A browser would hide the tour.
            if watcher.token().is_some()
                && progress.as_ref().is_none_or(Progress::has_ended)
                && std::mem::take(&mut opens_browser)
            {
                console.open_browser();
            }
            if let Some(token) = watcher.token()
                && add_at.take_if(|at| *at <= Instant::now()).is_some()
            {
                members.add(token)?;
                watcher.follow(&members.endpoints())?;
            }
            if Instant::now() >= next {
                next = Instant::now() + if plain { PLAIN_EVERY } else { REDRAW };
                let sample = watcher.sample(members, selected);
                history.record(&sample);
                output.show(&sample, &history, progress.as_ref())?;
            }
            tokio::time::sleep(TICK).await;
        }
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Kills or restarts a member if the tour asks for that, and tells the tour which members run.
fn serve_tour(tour: &mut Tour, members: &mut Members) -> Result<Progress> {
    match tour.faults.try_recv() {
        Ok(Fault::Kill(index)) => members.kill(index),
        Ok(Fault::Restart(index)) => members.restart(index)?,
        Err(_) => {}
    }
    let processes = members.processes().map(|(name, process)| (name.to_owned(), process.clone()));
    tour.processes.send_replace(processes.collect());
    Ok(tour.progress.borrow().clone())
}

/// Where the demo shows the cluster.
enum Output {
    Terminal { screen: Screen, address: String },
    Plain { printed_tour_lines: usize },
}

impl Output {
    fn open(plain: bool, console: &Console, members: &Members) -> Result<Self> {
        let address = format!("console: {}", console.url);
        if plain {
            eprintln!("{address}\n{}", members.hints().join("\n"));
            return Ok(Self::Plain { printed_tour_lines: 0 });
        }
        Ok(Self::Terminal { screen: Screen::open().map_err(Exit::io)?, address })
    }

    fn key(&mut self) -> Result<Option<Key>> {
        match self {
            Self::Terminal { screen, .. } => screen.key().map_err(Exit::io),
            Self::Plain { .. } => Ok(None),
        }
    }

    fn show(&mut self, sample: &Sample, history: &History, tour: Option<&Progress>) -> Result<()> {
        match self {
            Self::Terminal { screen, address } => {
                let tour = tour.map(|tour| tour.lines(sample.at)).unwrap_or_default();
                let mut lines = view::lines(sample, history, tour);
                lines[1].1 = format!(" {address}");
                if daemon::QUICK_BUILD_WARNING.is_some() {
                    lines[0].1 += "   (not optimized, so it is slow)";
                }
                screen.draw(&lines).map_err(Exit::io)
            }
            Self::Plain { printed_tour_lines } => {
                if let Some(tour) = tour {
                    for line in tour.transcript().iter().skip(*printed_tour_lines) {
                        print_text(&format!("{line}\n"))?;
                        *printed_tour_lines += 1;
                    }
                    // The state would bury the lines of the tour. So it appears only afterwards, or to explain trouble.
                    let has_crash =
                        sample.rows.iter().any(|row| matches!(row.process, Process::Ended(_)));
                    if let Some(error) = tour.stuck_for(PLAIN_OBSTACLE_AFTER, sample.at) {
                        print_text(&format!("The tour waits: {error}\n"))?;
                    } else if !tour.has_ended() && !has_crash {
                        return Ok(());
                    }
                }
                print_text(&view::plain(sample, history))
            }
        }
    }
}
