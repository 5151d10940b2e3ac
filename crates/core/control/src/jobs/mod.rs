//! The part of a node in the [jobs](catalog::Job) that write new keyspaces, and the reconciliation of its own record.

pub(crate) mod error;
pub(crate) mod loads;
pub(crate) mod reconciliation;

use std::collections::BTreeSet;

use catalog::{Catalog as _, Publish};
use keyspace::Error;
use mvcc::View;

use self::loads::Loads;
use crate::{Command, Context, Reconciliation};

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) loads: Loads,
    pub(crate) description: Option<Publish>,
    published: Reconciliation<Publish>,
}

impl Jobs {
    /// Reads the records of the `changed` jobs, or of all.
    pub(crate) fn handle_changes(
        &mut self,
        Context { now, config, catalog, .. }: Context<'_>,
        changed: Option<&BTreeSet<u64>>,
    ) -> Result<(), Error> {
        let catalog = catalog.view();
        let jobs = match changed {
            Some(jobs) => jobs.clone(),
            None => {
                catalog.running_jobs()?.iter().map(|job| job.id).chain(self.loads.jobs()).collect()
            }
        };
        for id in jobs {
            self.loads.observe(now, id, catalog.job(id)?, (config.node, config.process));
        }
        Ok(())
    }

    /// Begins the loads whose turn has come, and reports on all.
    pub(crate) fn run(
        &mut self,
        Context { now, config, catalog, .. }: Context<'_>,
        commands: &mut Vec<Command>,
    ) -> Result<(), Error> {
        if self.loads.is_idle() {
            return Ok(());
        }
        for (job, source) in self.loads.next_copies(config.settings.imports_at_once) {
            let Some(keyspace) = source else {
                commands.extend(self.load(job, None, 0));
                continue;
            };
            match catalog.view().placed_keyspace(keyspace)? {
                Some(source) => commands.push(Command::ReadSource {
                    job,
                    keyspace,
                    range: source.range.reference(),
                }),
                None => self.loads.source_failed(job, &Error::KeyspaceNotFound),
            }
        }
        for job in self.loads.next_empty() {
            commands.extend(self.load(job, None, 0));
        }
        for report in self.loads.reports(now, config.election_timeout, config.process) {
            commands.push(Command::Ask(report.into()));
        }
        Ok(())
    }

    /// Returns the command that writes the range of a job, or `None` if the job has ended meanwhile.
    pub(crate) fn load(
        &mut self,
        job: u64,
        source: Option<View>,
        total_bytes: u64,
    ) -> Option<Command> {
        Some(Command::Load(self.loads.begin(job, total_bytes)?.into(), source))
    }

    /// Does the periodic work: ends restores whose client sends nothing, and resends the description of this node until the catalog has it.
    pub(crate) fn reconcile(
        &mut self,
        Context { now, config, catalog, .. }: Context<'_>,
        commands: &mut Vec<Command>,
    ) -> Result<(), Error> {
        self.loads.expire(now, config.request_timeout);
        let Some(wanted) = &self.description else { return Ok(()) };
        let is_stored =
            catalog.view().node_record(wanted.node)?.is_some_and(|stored| stored.includes(wanted));
        if !is_stored && self.published.is_due(now, wanted, config.election_timeout) {
            commands.push(Command::Ask(wanted.clone().into()));
        }
        Ok(())
    }
}
