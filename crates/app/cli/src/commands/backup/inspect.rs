//! `backup list`, `verify`, `delete` and `export`. With a URL, this process runs the code that a node runs otherwise.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use admin::archives::{self, Candidate, Events, Inspection, OpenArchive, OwnArchives, Store};
use backup_store::RealStores;
use client::Client;
use proto::quorate::v1 as pb;

use super::options::{MomentArgs, Source, SourceArgs};
use super::{directory, receive};
use crate::commands::Cluster;
use crate::commands::confirm::Confirmation;
use crate::exit::{Exit, Result};
use crate::print::backup::{Report, exported};
use crate::print::print;

/// The arguments of `list` and `verify`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    source: SourceArgs,
}

impl InspectArgs {
    pub(super) async fn run(
        self,
        Cluster { client, style }: &Cluster,
        name: Option<&str>,
        inspection: Inspection,
    ) -> Result<()> {
        let verifies = inspection == Inspection::Verify;
        let report = match self.source.source()? {
            Source::Directory(dir) => return directory::inspect(&dir, name, verifies, *style),
            Source::File(file) => {
                return Err(Exit::bad_args(format!(
                    "this is a single snapshot: use `quorate snapshot status {}`",
                    directory::as_argument(&file)
                )));
            }
            Source::Targets if verifies => {
                // The store must have all that the cluster has reported before the verification.
                let running = match name {
                    Some(name) => match client.keyspace(name).await {
                        Err(error) if directory::is_not_found(&error) => Vec::new(),
                        keyspace => vec![keyspace?],
                    },
                    None => client.keyspaces().await?,
                };
                let mut report = receive(client.backup_verify(name).await?).await?;
                report.compare_with(&running);
                report
            }
            Source::Targets => receive(client.backup_list(name).await?).await?,
            Source::Store(_) if verifies => {
                inspect_here(inspection, vec![choose(&self.source, name).await?.candidate()], name)
                    .await?
            }
            Source::Store(_) => {
                inspect_here(inspection, archives_at(&self.source).await?, name).await?
            }
        };
        if verifies {
            print(&report.verified(), *style)?;
            report.check("could not verify", "If objects are missing or corrupt, `quorate backup full --keyspace NAME` begins an intact chain in a running cluster. The old objects are named until they expire")
        } else {
            print(&report.chains(), *style)?;
            report.check("could not list all of", "The lines above say why")
        }
    }
}

/// Delete all continuous backups of a keyspace now, instead of after the retention time
///
/// Delete the keyspace first, or disable its backup. This also deletes the backups in earlier targets, and those of earlier keyspaces with the name. With --from, the
/// command needs no cluster.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct DeleteArgs {
    /// The name of the keyspace
    name: String,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Delete a keyspace that the archive shows as backed up, because its cluster is gone or has left the URL
    #[arg(long, requires = "from")]
    force: bool,
}

impl DeleteArgs {
    pub(super) async fn run(
        self,
        Cluster { client, style }: &Cluster,
        only: Option<&str>,
    ) -> Result<()> {
        let name = self.name.as_str();
        crate::commands::check_selected(only, name)?;
        self.confirmation.ask(&format!("This deletes all backups of keyspace {name}"))?;
        let report = if matches!(self.source.source()?, Source::Targets) {
            receive(client.backup_delete(name).await?).await?
        } else {
            let open = choose(&self.source, Some(name)).await?;
            if open.is_written(name) && !self.force {
                return Err(Exit::failed(format!(
                    "keyspace {name} is still backed up, as far as the archive knows. If no cluster writes it any more, add --force"
                )));
            }
            inspect_here(Inspection::Delete, vec![open.candidate()], Some(name)).await?
        };
        print(&report.forgotten(), *style)?;
        report.check("could not delete", "Remove the cause, and retry this command")
    }
}

/// Write a moment of a continuous backup as a snapshot of etcd
///
/// The snapshot has the keys, leases, users and roles, but no history. This command reads the object store itself. With --from it needs no cluster,
/// and otherwise it only asks the cluster for the URL and the paths of the files.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Example:
  quorate backup export shop shop.db --at 14:02 --from s3://bucket/prod
  etcdutl snapshot restore shop.db --data-dir shop.etcd")]
pub(crate) struct ExportArgs {
    /// The name of the keyspace
    name: String,
    /// The snapshot to write, first as FILE.part, which is overwritten. Its directory needs three times its size
    file: PathBuf,
    #[command(flatten)]
    moment: MomentArgs,
    #[command(flatten)]
    source: SourceArgs,
}

impl ExportArgs {
    pub(super) async fn run(
        self,
        Cluster { client, style }: &Cluster,
        only: Option<&str>,
    ) -> Result<()> {
        crate::commands::check_selected(only, &self.name)?;
        let selection = self.moment.selection(Some(self.name));
        let state = export(client, &self.source, &selection, &self.file).await?;
        print(&exported(&state, &self.file), *style)
    }
}

/// Writes a state of a continuous backup as a snapshot.
pub(super) async fn export(
    client: &Client,
    source: &SourceArgs,
    selection: &pb::BackupSelection,
    file: &Path,
) -> Result<pb::BackupRestored> {
    let name = selection.keyspace();
    let open = if source.from.is_some() {
        choose(source, Some(name)).await?
    } else {
        let stores = Arc::new(RealStores::new());
        let store_at = |location| Store::unchecked(stores.clone(), source.secrets.apply(location));
        OwnArchives::new(client.backup_archives(Some(name)).await?, store_at)
            .open(selection)
            .await?
    };
    let mut report = Report::default();
    let export = async |events| archives::export(&open, selection, file.to_owned(), events).await;
    Ok(Events::during(export, async |event| report.add(event)).await?)
}

/// The archives at the URL of `--from`.
async fn archives_at(args: &SourceArgs) -> Result<Vec<Candidate>> {
    let Source::Store(location) = args.source()? else {
        return Err(Exit::bad_args(
            "this command needs a continuous backup. A directory of `quorate backup save` has each keyspace as the snapshot NAME.db",
        ));
    };
    Ok(Candidate::all_in(&Store::open(Arc::new(RealStores::new()), location).await?, args.archive)
        .await?)
}

async fn choose(args: &SourceArgs, keyspace: Option<&str>) -> Result<OpenArchive> {
    Ok(OpenArchive::choose(archives_at(args).await?, keyspace).await?)
}

async fn inspect_here(
    inspection: Inspection,
    candidates: Vec<Candidate>,
    keyspace: Option<&str>,
) -> Result<Report> {
    let mut report = Report::default();
    let work = async |events| {
        archives::inspect(inspection, candidates, keyspace, archives::Expected::new(), events).await
    };
    Events::during(work, async |event| report.add(event)).await?;
    Ok(report)
}
