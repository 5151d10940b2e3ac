//! `backup enable`, `disable`, `full` and `status`.

use std::time::{Duration, Instant, SystemTime};

use ::backup::StoreUrl;
use client::Client;
use proto::quorate::v1::{self as pb, BackupCoverage, backup_configure_request::Action};

use super::options::{SecretArgs, parse_url};
use crate::commands::confirm::Confirmation;
use crate::commands::{Cluster, waiting};
use crate::exit::{Exit, Result};
use crate::print::text::{exact_duration, parse_size};
use crate::print::{Summary, backup, print};

/// How often a command asks for the bases, and how often it prints the progress.
const POLL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A command gives up if a keyspace has an error or no leader for this time, and no other base is completed.
const TROUBLE_MAX: Duration = Duration::from_secs(20);

/// How long the deletion of a keyspace, or the restore of a recent moment, waits for its backup.
const LAST_UPLOAD_MAX: Duration = Duration::from_secs(10);

/// Back up all present and future keyspaces continuously, or change how
///
/// Each running node first tests the object store, if it is new. The command then waits until each keyspace can be restored. The nodes continue without it.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Keep a copy of the key outside of the cluster: a restore needs the URL, the key, and nothing else.
Keyspaces with the same URL and key share the other options.

Examples:
  quorate backup enable s3://bucket/prod --encryption-key /etc/quorate/backup.key
  quorate backup enable 's3://bucket?endpoint=https://s3.example.com' --credentials /etc/quorate/s3
  quorate backup enable file:///mnt/shared/quorate       a directory that all nodes share
  quorate backup enable --retention 30d                  change the present target
  quorate backup enable s3://eu-bucket --keyspace bank --encryption-key /etc/quorate/bank.key
                                                         give a keyspace its own target
  quorate backup enable --keyspace bank                  let it use that of the cluster again")]
pub(crate) struct EnableArgs {
    /// s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or a directory that all nodes share [default: the present one]
    #[arg(value_parser = parse_url)]
    url: Option<String>,
    /// The time between two uploads of a keyspace that has writes, and so about the most that can be lost [default: the present one, or 3s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    interval: Option<Duration>,
    /// For how long a moment can be restored, such as 12h or 30d [default: the present one, or 7d]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    retention: Option<Duration>,
    /// How much compacted history a keyspace keeps while the object store is down. Beyond it, the backup has a gap [default: the present one, or 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_backlog: Option<u64>,
    #[command(flatten)]
    secrets: SecretArgs,
    /// Also back up the keyspaces whose rules keep them in certain places, although the object store may be elsewhere. =false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_constrained: Option<bool>,
    /// Return before the first upload is complete
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn parse_duration(text: &str) -> std::result::Result<Duration, &'static str> {
    keyspace::parse_age(text)
        .filter(|duration| !duration.is_zero())
        .ok_or("expected a duration above 0, such as 500ms, 12h or 30d")
}

impl EnableArgs {
    pub(super) async fn run(
        self,
        Cluster { client, style }: &Cluster,
        only: Option<String>,
    ) -> Result<()> {
        if only.is_some() && self.allow_constrained.is_some() {
            return Err(Exit::bad_args(
                "--allow-constrained concerns the cluster, so omit --keyspace",
            ));
        }
        self.confirm_retention(client, only.as_deref()).await?;
        // In the request, 0 keeps the present value.
        let encode = |given: Option<u64>| given.map_or(0, |number| number.max(1));
        let request = pb::BackupConfigureRequest {
            action: Action::Enable.into(),
            keyspace: only.clone(),
            location: Some(self.secrets.location(self.url.as_deref().unwrap_or_default())),
            policy: Some(pb::BackupPolicy {
                interval_ms: encode(
                    self.interval.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX)),
                ),
                retention_s: encode(self.retention.map(|time| time.as_secs())),
                max_backlog_bytes: encode(self.max_backlog),
                allows_constrained: self.allow_constrained,
            }),
        };
        let mut targets =
            waiting("testing the object store", client.backup_configure(&request)).await?;
        targets.retain(|target| target.is_of_cluster || only.is_some());
        print(&covered(client, only.as_deref(), &targets, self.no_wait).await?, *style)
    }

    /// Asks before a shorter retention of an existing target, because the nodes then delete its older objects.
    async fn confirm_retention(&self, client: &Client, only: Option<&str>) -> Result<()> {
        let Some(new) = self.retention else { return Ok(()) };
        if self.confirmation.is_given() {
            return Ok(());
        }
        // A URL may name the target of any keyspace.
        let keyspace = if self.url.is_some() { None } else { only };
        for target in client.backup_targets(keyspace).await? {
            let url = target.location.unwrap_or_default().url;
            let is_changed = match &self.url {
                Some(given) => StoreUrl::new(given).is_same_store(&StoreUrl::new(&url)),
                None => target.is_of_cluster || only.is_some(),
            };
            let old = Duration::from_secs(target.policy.unwrap_or_default().retention_s);
            if is_changed && new < old {
                return self.confirmation.ask(&format!(
                    "The retention of {url} is {}. The nodes will delete the moments that are older than {}",
                    exact_duration(old),
                    exact_duration(new)
                ));
            }
        }
        Ok(())
    }
}

pub(super) async fn upload_full(
    Cluster { client, style }: &Cluster,
    only: Option<String>,
    no_wait: bool,
) -> Result<()> {
    let request = pb::BackupConfigureRequest {
        action: Action::Full.into(),
        keyspace: only.clone(),
        ..Default::default()
    };
    let targets = client.backup_configure(&request).await?;
    print(&covered(client, only.as_deref(), &targets, no_wait).await?, *style)
}

pub(super) async fn disable(
    Cluster { client, style }: &Cluster,
    only: Option<String>,
    url: Option<String>,
) -> Result<()> {
    if only.is_some() && url.is_some() {
        return Err(Exit::bad_args("--url concerns deleted keyspaces, so omit --keyspace"));
    }
    let request = pb::BackupConfigureRequest {
        action: Action::Disable.into(),
        keyspace: only.clone(),
        location: url.as_deref().map(|url| SecretArgs::default().location(url)),
        policy: None,
    };
    let targets = client.backup_configure(&request).await?;
    let what = match (&only, url) {
        (Some(name), _) => format!("Keyspace {name} is no longer backed up"),
        (None, Some(url)) => format!("The cluster has forgotten its unused archives at {url}"),
        (None, None) if targets.iter().any(|target| target.keyspaces > 0) => {
            "Only keyspaces with their own target are still backed up".to_owned()
        }
        (None, None) => "No keyspace is backed up".to_owned(),
    };
    let status = backup::status(&targets, &keyspaces(client, only.as_deref()).await?);
    print(
        &Summary { text: format!("{what}. The objects remain in the object store\n"), ..status },
        *style,
    )
}

pub(super) async fn status(Cluster { client, style }: &Cluster, only: Option<&str>) -> Result<()> {
    let mut keyspaces = crate::commands::keyspace::known(client, *style).await?;
    keyspaces.retain(|keyspace| only.is_none_or(|name| name == keyspace.name));
    if let Some(name) = only
        && keyspaces.is_empty()
    {
        return Err(Exit::failed(format!("keyspace {name} does not exist")));
    }
    print(&backup::status(&client.backup_targets(only).await?, &keyspaces), *style)
}

pub(super) async fn keyspaces(client: &Client, only: Option<&str>) -> Result<Vec<pb::Keyspace>> {
    Ok(match only {
        Some(name) => vec![client.keyspace(name).await?],
        None => client.keyspaces().await?,
    })
}

/// The names and the backups of the keyspaces that have one of these targets.
fn backups_in<'a>(
    targets: &[pb::BackupTarget],
    keyspaces: &'a [pb::Keyspace],
) -> Vec<(&'a str, &'a pb::BackupStatus)> {
    let has_url = |url: &str| {
        targets.iter().flat_map(|target| &target.location).any(|location| location.url == url)
    };
    let all = keyspaces.iter().filter_map(|one| Some((one.name.as_str(), one.backup.as_ref()?)));
    all.filter(|(_, backup)| has_url(&backup.url)).collect()
}

/// Describes what these targets receive after a change.
async fn covered(
    client: &Client,
    only: Option<&str>,
    targets: &[pb::BackupTarget],
    no_wait: bool,
) -> Result<Summary> {
    let found = if no_wait {
        keyspaces(client, only).await?
    } else {
        wait_for_bases(client, only, targets).await?
    };
    for pb::Keyspace { name, backup, .. } in &found {
        if backup
            .as_ref()
            .is_some_and(|backup| backup.coverage() == BackupCoverage::BackupConstrained)
        {
            eprintln!(
                "Warning: {name} is not backed up, because it has constraints. Run `quorate backup enable URL --keyspace {name}`, or `quorate backup \
                 enable --allow-constrained`"
            );
        }
    }
    let count = backups_in(targets, &found).len();
    if count == 0 && (only.is_some() || targets.is_empty()) {
        return Err(Exit::failed("nothing is uploaded: see `quorate backup status`"));
    }
    let what = if no_wait { "Keyspaces whose backup has begun" } else { "Keyspaces backed up" };
    Ok(Summary {
        text: format!("{}{what}: {count}\n", backup::targets_text(targets)),
        ..backup::status(targets, &found)
    })
}

async fn wait_for_bases(
    client: &Client,
    only: Option<&str>,
    targets: &[pb::BackupTarget],
) -> Result<Vec<pb::Keyspace>> {
    let mut reported = Instant::now();
    let mut untroubled = Instant::now();
    let mut last_missing = None;
    loop {
        let found = keyspaces(client, only).await?;
        let mut missing = backups_in(targets, &found);
        let count = missing.len();
        missing.retain(|(_, backup)| backup.revision == 0);
        let is_unchanged = last_missing.replace(missing.len()) == Some(missing.len());
        if missing.is_empty() {
            return Ok(found);
        }
        let trouble = missing.iter().find_map(|(name, backup)| match backup.age_ms {
            None => Some(format!("{name} has no leader")),
            Some(_) if backup.error.is_empty() => None,
            Some(_) => Some(format!("{name}: {}", backup.error)),
        });
        if trouble.is_none() || !is_unchanged {
            untroubled = Instant::now();
        }
        let trouble = trouble.map(|text| format!(". Keyspace {text}")).unwrap_or_default();
        let progress =
            format!("{} of {count} keyspaces are uploaded{trouble}", count - missing.len());
        if untroubled.elapsed() >= TROUBLE_MAX {
            return Err(Exit::failed(format!(
                "{progress}. The nodes keep trying: see `quorate backup status`"
            )));
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{progress}");
            reported = Instant::now();
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until the backup of a keyspace has its present revision, because a deletion ends the uploads. Only warns if that takes long.
pub(in crate::commands) async fn wait_for_upload(client: &Client, name: &str) {
    if !catches_up(client, name).await {
        eprintln!(
            "Warning: the backup of {name} may lack its last writes. `quorate backup list --keyspace {name}` shows what remains"
        );
    }
}

/// A backup has a moment only after its next upload. So this waits for that upload if the moment was in the last seconds.
pub(super) async fn wait_for_moment(client: &Client, name: &str, time_ms: u64) {
    let moment = SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms);
    if moment.elapsed().is_ok_and(|age| age < LAST_UPLOAD_MAX) {
        // The restore fails if the moment is still missing.
        catches_up(client, name).await;
    }
}

/// Returns `false` if the keyspace has a backup, and that is not known to get its present revision in time.
async fn catches_up(client: &Client, name: &str) -> bool {
    let began = Instant::now();
    let mut wanted = None;
    loop {
        let (revision, backup) = match client.keyspace(name).await {
            Ok(pb::Keyspace { revision, is_ready: true, backup: Some(backup), .. }) => {
                (revision, backup)
            }
            Ok(_) => return true,
            Err(error) => return super::directory::is_not_found(&error),
        };
        // The revision is 0 while no replica answers.
        if backup.coverage() != BackupCoverage::BackupOn
            || (revision > 0 && backup.revision >= *wanted.get_or_insert(revision))
        {
            return true;
        }
        if began.elapsed() >= LAST_UPLOAD_MAX {
            return false;
        }
        tokio::time::sleep(POLL).await;
    }
}
