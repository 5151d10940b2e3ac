//! Serves the lab's page.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use lab_page::{HostNames, Trace, TraceError};

use crate::exit::{Exit, Result};
use crate::print_text;

/// The default address. The page contains it, too (`api.js`).
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2389);

/// The options of the page.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PageArgs {
    /// Address at which to serve the page; port 0 selects a free port
    ///
    /// Everyone who can reach this address can start computations on this machine. By default, only programs on this
    /// machine can reach it.
    ///
    /// [default: 127.0.0.1:2389]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Host name under which browsers may open the page, for example that of a proxy; can be repeated
    ///
    /// IP addresses and localhost are always allowed. The lab refuses other names, because otherwise any web page could
    /// use it.
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,
    /// Show the recording of a simulated cluster, written by `quorate-sim trace`
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
}

impl PageArgs {
    /// Returns an error if these options are used with a command, which does not open the page.
    pub(crate) fn reject_with_command(&self) -> Result<()> {
        let given = [
            ("--listen", self.listen.is_some()),
            ("--allow-host", !self.allow_host.is_empty()),
            ("--trace", self.trace.is_some()),
        ];
        match given.into_iter().find(|&(_, given)| given) {
            Some((option, _)) => Err(Exit::bad_args(format!(
                "{option} applies only to the page: use it without a command"
            ))),
            None => Ok(()),
        }
    }

    /// Serves the page until a signal ends the process. The server stores nothing, so it needs no shutdown.
    pub(crate) fn run(self) -> Result<()> {
        let trace = self.trace.map(open).transpose()?;
        let fragment = if trace.is_some() { "lab.html#trace" } else { "" };
        let address = self.listen.unwrap_or(ADDRESS);
        let listener = TcpListener::bind(address).map_err(|error| {
            Exit::io(format!(
                "cannot listen on {address}: {error}. Use --listen to select another address"
            ))
        })?;
        let address = listener.local_addr().map_err(Exit::io)?;
        print_text(&format!(
            "Open http://{address}/{fragment} in a browser. Press ctrl-c to stop the lab.\n"
        ))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let server = lab_page::serve(listener, HostNames::new(self.allow_host), trace);
        runtime.and_then(|runtime| runtime.block_on(server)).map_err(Exit::io)
    }
}

fn open(path: PathBuf) -> Result<Trace> {
    Trace::open(&path).map_err(|error| {
        let what = format!("{}: {error}", path.display());
        match error {
            TraceError::Io(_) => Exit::io(what),
            _ => Exit::invalid_input(what),
        }
    })
}
