//! Looks for dependencies with known vulnerabilities. The database is on the network, so `ci` leaves this to the workflows and the release.

use anyhow::{Result, ensure};

use crate::run::{program, tool};

const UNAVAILABLE: &str = "the database of advisories is unavailable, so the dependencies were NOT checked for known vulnerabilities";

/// What to do if the database cannot be fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WithoutDatabase {
    Fail,
    /// For files that are built without a network, and not published.
    Warn,
}

pub(crate) fn check(without_database: WithoutDatabase) -> Result<()> {
    let deny = tool("cargo-deny", "change")?;
    if program(&deny, &["fetch", "--config", "deny.toml", "db"]).run().is_err() {
        ensure!(without_database == WithoutDatabase::Warn, "{UNAVAILABLE}");
        println!("warning: {UNAVAILABLE}");
        return Ok(());
    }
    program(&deny, &["--locked", "check", "--config", "deny.toml", "advisories"]).run()
}
