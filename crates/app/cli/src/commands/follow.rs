//! `quorate keyspace follow`, `promote` and `unfollow`. A job does the work, and the commands only wait for it.

use std::path::{Path, PathBuf};

use client::{Client, User};
use migration::{SUPERSEDED, Stage};
use proto::quorate::v1 as pb;

use super::confirm::Confirmation;
use super::keyspace::CreateArgs;
use super::{Cluster, forks, job};
use crate::exit::{Exit, Result};
use crate::print::job::JobList;
use crate::print::{Format, Style, print, print_text};

/// How often a command sends its request if the responses are lost.
const ATTEMPTS_MAX: usize = 5;

#[derive(Debug, Clone, clap::Subcommand)]
pub(crate) enum FollowCommand {
    /// Copy a running etcd, or a keyspace of another cluster, and keep up with it
    #[command(after_help = "\
The copy has the same revisions, history, leases, users and roles. Until its promotion, the nodes pass all
calls on to the source. So clients can move here one by one, and back. The command returns when the copy
has caught up; `quorate job list` then shows its lag. Repeat it to change the endpoints or the files,
or to follow the keyspace that has taken over from the source.

The files must exist on every node. The copy has one range: --split-at takes effect after the promotion.

Example:
  quorate keyspace follow prod --port 2479 --source https://etcd-0:2379,https://etcd-1:2379 \\
      --source-cacert /etc/etcd/ca.crt --source-user root \\
      --source-password-file /etc/etcd/password
  (point the clients to the port 2479 of the nodes)
  quorate keyspace promote prod

See docs/guides/migrate.md.")]
    Follow(Box<FollowArgs>),
    /// Let a keyspace take over from the source that it follows
    #[command(after_help = "\
The job compares both sides while the source still writes. It then freezes the source with the alarm
CORRUPT, replays and checks the rest, and takes over. Writes through this cluster wait for that moment.
If a step fails, the job lifts the alarm, and the source continues.

Move all clients first, and stop the source afterwards: it refuses writes, but answers reads with old data.")]
    Promote {
        /// The name of the keyspace
        name: String,
        /// The source is lost: continue with what has arrived. A new timeline begins at a much higher revision, so that clients list again
        #[arg(long)]
        force: bool,
        /// With --force: add this number to the revision [default: the clock gives a revision above those of all earlier timelines]
        #[arg(long, value_name = "N", requires = "force")]
        bump_revision: Option<u64>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Stop following a source, and delete the copy. Move its clients back first
    #[command(after_help = "\
The source remains as it is. A promotion that runs is undone. After a promotion, the keyspace remains, and
the command only ends the warning about its source.")]
    Unfollow {
        /// The name of the keyspace
        name: String,
        /// Delete the copy even if the source does not answer
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, Clone, clap::Args)]
// The copy has the users and revisions of its source. The nodes refuse these options, and explain why.
#[command(
    mut_arg("root_password", |arg| arg.hide(true)),
    mut_arg("bump_revision", |arg| arg.hide(true))
)]
pub(crate) struct FollowArgs {
    /// The new keyspace, or default if that has no keys
    name: String,
    /// The client URLs of the source: etcd 3.4 to 3.7, or another Quorate cluster
    #[arg(long, required = true, value_name = "URL,...", value_delimiter = ',')]
    source: Vec<String>,
    /// The keyspace in that Quorate cluster [default: the one that the URLs select]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    source_keyspace: Option<String>,
    /// Authorities for the certificates of the source [default: those of the operating system]
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// The certificate that the nodes present to the source
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// The user of the source that copies. It needs the role root. Clients keep their own users
    #[arg(long, value_name = "NAME", requires = "source_password_file")]
    source_user: Option<String>,
    /// A file with the password of that user
    #[arg(long, value_name = "FILE", requires = "source_user")]
    source_password_file: Option<PathBuf>,
    /// Accept a source that takes users from certificates. Until the promotion, only a password identifies a client of this cluster
    #[arg(long, hide_short_help = true)]
    clients_use_passwords: bool,
    /// For default: confirm that the source's users with the role root replace the administrators of this cluster
    #[arg(long, hide_short_help = true)]
    adopt_administrators: bool,
    #[command(flatten)]
    create: CreateArgs,
}

impl FollowCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request or the job fails.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let (job, text) = match self {
            Self::Follow(args) => args.run(client).await?,
            Self::Promote { name, force, bump_revision, confirmation } => {
                if force {
                    confirm(client, &name, confirmation, |copy| {
                        format!(
                            "Keyspace {name} continues after revision {} without {}. Later writes of this source are lost",
                            copy.revision, copy.follows
                        )
                    })
                    .await?;
                }
                promote(client, &pb::FollowEndRequest { name, force, bump_revision }).await?
            }
            Self::Unfollow { name, force, confirmation } => {
                confirm(client, &name, confirmation, |copy| {
                    format!(
                        "This deletes keyspace {name}, the copy of {}. Keys: {}",
                        copy.follows, copy.keys
                    )
                })
                .await?;
                unfollow(client, &pb::FollowEndRequest { name, force, bump_revision: None }).await?
            }
        };
        let differences = status(&job).differences;
        if !differences.is_empty() && job.state == "running" {
            eprintln!(
                "Warning: the source has other settings. To take them over, run `quorate keyspace update {} {differences}`",
                job.keyspace
            );
        }
        match style {
            Style { format: Format::Simple, .. } => print_text(&text),
            _ => print(&JobList(vec![job], Vec::new()), *style),
        }
    }
}

/// Asks before a change of a keyspace that still follows its source. Any other keyspace loses nothing.
async fn confirm(
    client: &Client,
    name: &str,
    confirmation: Confirmation,
    loss: impl Fn(&pb::Keyspace) -> String,
) -> Result<()> {
    if confirmation.is_given() {
        return Ok(());
    }
    let keyspace = client.keyspace(name).await?;
    if keyspace.follows.is_empty() { Ok(()) } else { confirmation.ask(&loss(&keyspace)) }
}

fn status(job: &pb::Job) -> pb::FollowStatus {
    job.follow.clone().unwrap_or_default()
}

fn is_in(job: &pb::Job, stage: Stage) -> bool {
    status(job).stage == stage.name()
}

/// Retries a call whose outcome is unknown, for example because its node has died.
async fn with_retries(call: impl AsyncFn() -> client::Result<pb::Job>) -> Result<pb::Job> {
    for _ in 1..ATTEMPTS_MAX {
        match call().await {
            Err(error) if error.effect() == client::Effect::Unknown => {}
            outcome => return Ok(outcome?),
        }
    }
    Ok(call().await?)
}

/// Makes a path absolute, because the nodes have other working directories. Returns an empty string for `None`.
fn absolute(file: Option<&Path>) -> Result<String> {
    let path = file.map(std::path::absolute).transpose().map_err(Exit::bad_args)?;
    path.unwrap_or_default().into_os_string().into_string().map_err(|path| {
        let shown = ::text::printable(path.as_encoded_bytes());
        Exit::bad_args(format!("{shown}: the nodes accept only paths in UTF-8"))
    })
}

impl FollowArgs {
    async fn run(&self, client: &Client) -> Result<(pb::Job, String)> {
        let name = &self.name;
        client::Config::new(&self.source).map_err(Exit::bad_args)?;
        let source = pb::Source {
            endpoints: self.source.clone(),
            keyspace: self.source_keyspace.clone().unwrap_or_default(),
            ca_file: absolute(self.source_cacert.as_deref())?,
            cert_file: absolute(self.source_cert.as_deref())?,
            key_file: absolute(self.source_key.as_deref())?,
            user: self.source_user.clone().unwrap_or_default(),
            password_file: absolute(self.source_password_file.as_deref())?,
        };
        let request = pb::FollowRequest {
            create: Some(self.create.request(client, name.clone(), None).await?),
            source: Some(source),
            clients_use_passwords: self.clients_use_passwords,
            adopt_administrators: self.adopt_administrators,
        };
        let mut clients = vec![client.clone()];
        if name == catalog::DEFAULT_KEYSPACE {
            clients.extend(self.later_administrator(client)?);
        }
        let id = with_retries(async || client.follow(&request).await).await?.id;
        let is_settled = |job: &pb::Job| {
            !is_in(job, Stage::Copying) && ["", SUPERSEDED].contains(&status(job).trouble.as_str())
        };
        let job = job::wait_as_any(&clients, id, is_settled).await?;
        if status(&job).trouble == SUPERSEDED {
            return Err(Exit::failed(format!("keyspace {name} has a copy, but {SUPERSEDED}")));
        }
        let text = format!(
            "Keyspace {name} follows {}, and has caught up at revision {}\n\
             Move the clients here one by one, and then run `quorate keyspace promote {name}`\n",
            status(&job).source,
            job.done
        );
        Ok((job, text))
    }

    /// Returns a client that logs in as the source's user, if the options name one. The administrators change while the command waits, and
    /// the command then continues with this client.
    fn later_administrator(&self, client: &Client) -> Result<Option<Client>> {
        let Some((name, file)) = self.source_user.clone().zip(self.source_password_file.as_ref())
        else {
            return Ok(None);
        };
        let password = ::text::file::secret(file).map_err(|error| {
            Exit::io(format!(
                "{}: {error}. With default, this command needs the file, too",
                file.display()
            ))
        })?;
        let user = Some(User { name, password });
        Ok(Some(Client::new(client::Config { user, ..client.config().clone() })))
    }
}

async fn promote(client: &Client, request: &pb::FollowEndRequest) -> Result<(pb::Job, String)> {
    let name = &request.name;
    let begun = with_retries(async || client.promote(request).await).await?;
    // A node that lags still shows the result of an earlier promotion.
    let has_failed = |job: &pb::Job| {
        let now = status(job);
        now.promotions >= status(&begun).promotions
            && is_in(job, Stage::Following)
            && !now.may_be_frozen
    };
    let job =
        job::wait(client, begun.id, |job| is_in(job, Stage::Retiring) || has_failed(job)).await?;
    let pb::FollowStatus { source, failure, may_be_frozen, .. } = status(&job);
    if has_failed(&job) {
        return Err(Exit::failed(format!(
            "{failure}\nKeyspace {name} is not promoted, and still follows its source"
        )));
    }
    let text = if request.force || !may_be_frozen {
        forks::warn_of_random_bump(client, name).await;
        let timelines = client.keyspace(name).await.unwrap_or_default().timelines;
        let revision = timelines.first().map_or(job.done, |new| new.parent_revision.unsigned_abs());
        format!(
            "Keyspace {name} is promoted with what had arrived, and its revision is raised\n\
             Writes after revision {revision} are lost. {}\n{}\n\
             Make sure that {source} takes no more writes\n",
            age_of_copy(&begun),
            forks::LOST_PROTECTION
        )
    } else {
        format!(
            "Keyspace {name} has taken over at revision {}\n\
             Now stop {source}: it is frozen, but answers reads with old data\n\
             This cluster watches it until you run `quorate keyspace unfollow {name}`\n",
            job.done
        )
    };
    Ok((job, text))
}

fn age_of_copy(job: &pb::Job) -> String {
    match status(job).behind_since_s {
        Some(time_s) => {
            let time = super::time::format_time(time_s.saturating_mul(1000));
            format!("The copy has not kept up since about {time}")
        }
        None => "The copy has kept up until the last seconds".to_owned(),
    }
}

async fn unfollow(client: &Client, request: &pb::FollowEndRequest) -> Result<(pb::Job, String)> {
    let name = &request.name;
    let mut job = client.unfollow(request).await?;
    while matches!(&job.state[..], "running" | "paused") {
        let is_settled = |job: &pb::Job| !status(job).may_be_frozen && !is_in(job, Stage::Promoted);
        let settled =
            job::wait(client, job.id, |job| is_in(job, Stage::Retiring) || is_settled(job)).await?;
        if is_in(&settled, Stage::Retiring) {
            return Err(Exit::failed(format!(
                "it is too late: keyspace {name} has taken over from its source"
            )));
        }
        job = client.unfollow(request).await?;
    }
    if is_in(&job, Stage::Retiring) {
        return Ok((
            job,
            format!(
                "Keyspace {name} is promoted, and remains. The cluster no longer checks its former source\n"
            ),
        ));
    }
    let mut text = format!(
        "Keyspace {name} no longer follows {}, and its copy is deleted\n",
        status(&job).source
    );
    if status(&job).may_be_frozen {
        text += "The source may still be frozen: run `etcdctl alarm disarm` there\n";
    }
    if name == catalog::DEFAULT_KEYSPACE && !is_in(&job, Stage::Copying) {
        text += "Create an empty one with `quorate keyspace create default --root-password TEXT`. Until then, the source's root administers\n";
    }
    Ok((job, text))
}
