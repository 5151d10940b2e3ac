//! quorate.v1.Sources: begins, promotes and gives up the job that follows a source.

use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::time::Duration;

use api::audit::short;
use api::{Call, Context, Dispatcher, Failure, with_name};
use bytes::Bytes;
use catalog::{
    Catalog as _, DEFAULT_KEYSPACE, JobAction, JobChange, KeyspaceAction, KeyspacePhase,
};
use keyspace::{Caller, Code, Command, Error};
use migration::job::{Probed, Refusal, Stop};
use migration::{Action, Follow, History, Identity, Stage};
use node::Handle;
use prost::Message as _;
use proto::etcdserverpb::RangeRequest;
use proto::quorate::v1 as pb;
use serde_json::json;

use crate::keyspaces::{self, administer};
use crate::{jobs, peer};

/// The limits for the description of a source. It must be small, because each call of a client decodes the record that contains it.
const ENDPOINTS_MAX: usize = 16;
const SOURCE_BYTES_MAX: usize = 4096;

/// The time that a node has for its probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const DEFAULT_HAS_KEYS: &str =
    "keyspace default has keys: delete them, or follow under another name";

pub(super) const WOULD_OPEN_CLUSTER: &str = "the source of default has no authentication, so anyone could administer this cluster: enable it \
    there, or follow under another name";

/// A read that finds out whether a keyspace has any key.
pub(super) fn first_key() -> RangeRequest {
    let all = Bytes::from_static(&[0]);
    RangeRequest {
        key: all.clone(),
        range_end: all,
        limit: 1,
        keys_only: true,
        ..Default::default()
    }
}

fn refused(text: impl ToString) -> Failure {
    Error::Unsafe(text.to_string()).into()
}

struct ProbeClock {
    catalog: Handle,
}

impl migration::Clock for ProbeClock {
    fn now(&self) -> std::time::Duration {
        self.catalog.now()
    }

    async fn sleep(&self, time: std::time::Duration) {
        tokio::time::sleep(time).await;
    }
}

async fn probe(context: &Context, source: &pb::Source) -> Result<Probed, Failure> {
    let clock = ProbeClock { catalog: context.keyspace.node.clone() };
    migration::job::probe(&clock, &*context.api.config.source_dialer()?, source).await.map_err(
        |stop| match stop {
            Stop::Failed(text) => refused(format!(
                "{text}. Check http:// or https:// in --source, and --source-cacert and --source-cert"
            )),
            other => refused(other),
        },
    )
}

/// PeerSources.PeerProbe
pub(crate) async fn probe_for_peer(
    context: Rc<Context>,
    source: pb::Source,
) -> Result<pb::Done, Failure> {
    peer::node_of(&context)?;
    probe(&context, &source).await.map(|_| pb::Done {})
}

/// Checks that all other running nodes can use the source. Every node forwards calls to it, so every node needs the credential files and a
/// network route.
async fn probe_from_others(context: &Context, source: &pb::Source) -> Result<(), Failure> {
    peer::ask_for_consent(context, (Call::PeerProbe, PROBE_TIMEOUT), source, "the source").await
}

/// Validates a request without contacting the source. Returns the first mistake, if any.
fn mistake(create: &pb::KeyspaceCreateRequest, source: &pb::Source) -> Option<&'static str> {
    let files = [&source.ca_file, &source.cert_file, &source.key_file, &source.password_file];
    let mut of_prefixes = create.prefix_rules.iter().filter_map(|one| one.rules.as_ref());
    let constraints = create.rules.clone().unwrap_or_default().constraints;
    Some(
        if !(1..=ENDPOINTS_MAX).contains(&source.endpoints.len())
            || source.encoded_len() > SOURCE_BYTES_MAX
        {
            "a source has 1 to 16 endpoints, and its description at most 4096 bytes"
        } else if source.endpoints.iter().any(|url| url.contains('@')) || source.user.contains(':')
        {
            "the catalog stores no secret: put the password into a file, and use --source-user and --source-password-file"
        } else if files.iter().any(|file| !file.is_empty() && !file.starts_with('/')) {
            "the files for a source need absolute paths, which exist on every node"
        } else if source.cert_file.is_empty() != source.key_file.is_empty() {
            "a certificate for the source needs its key"
        } else if source.user.is_empty() != source.password_file.is_empty() {
            "a user of the source needs a file with its password"
        } else if !create.root_password.is_empty() {
            "the copy has the users of its source, so --root-password (QUORATE_ROOT_PASSWORD) does not apply"
        } else if !create.copy_of.is_empty() || create.bump_revision.is_some_and(|bump| bump > 0) {
            "the copy has the data and the revisions of its source, so --bump-revision does not apply"
        } else if of_prefixes
            .any(|rules| !rules.constraints.iter().all(|one| constraints.contains(one)))
        {
            "the copy has one range until its promotion, so the keys of a prefix would violate their constraints: give those to the whole \
         keyspace, or add the rules of the prefix after the promotion"
        } else {
            return None;
        },
    )
}

/// Checks that `default` may follow a source: the operator must confirm that the source's users become the administrators, and `default`
/// must have no keys.
async fn check_default(context: &Context, request: &pb::FollowRequest) -> Result<(), Failure> {
    if !request.adopt_administrators {
        return Err(refused(
            "the users of the source would replace those of default, and its role root would administer this whole cluster: confirm \
             that with --adopt-administrators, or follow under another name",
        ));
    }
    let default = keyspaces::find(&context.keyspace.node, DEFAULT_KEYSPACE)?.keyspace;
    let serves = default.follow_job == 0 && default.phase() == KeyspacePhase::Ready;
    if serves
        && Dispatcher::of_node(&context.api, DEFAULT_KEYSPACE).range(&first_key()).await?.count > 0
    {
        return Err(refused(DEFAULT_HAS_KEYS));
    }
    Ok(())
}

fn check_probed(
    context: &Context,
    request: &pb::FollowRequest,
    probed: &Probed,
) -> Result<(), Failure> {
    let create = request.create.clone().unwrap_or_default();
    let is_less_protected = !probed.has_authentication && context.keyspace.is_auth_enabled()?;
    if probed.history.identity.cluster_id == context.keyspace.node.cluster_id() {
        Err(refused(
            "the source has the id of this cluster: use `quorate keyspace copy` within a cluster, and give different clusters different \
             peer URLs or a different --initial-cluster-token",
        ))
    } else if probed.identifies_certificates && !request.clients_use_passwords {
        Err(refused(
            "the source identifies clients by their certificates, but a call that is passed on has that of the node. Give such clients a \
             password until the promotion, and confirm that with --clients-use-passwords",
        ))
    } else if is_less_protected && create.name == DEFAULT_KEYSPACE {
        Err(refused(WOULD_OPEN_CLUSTER))
    } else if is_less_protected && !create.anonymous {
        Err(refused(
            "the source has no authentication, so anyone who can connect to this cluster could use it: allow that with --anonymous",
        ))
    } else {
        Ok(())
    }
}

fn new_record(source: pb::Source, identity: Identity) -> Box<Follow> {
    let alarm_base = RandomState::new().hash_one(());
    Box::new(Follow { source, identity, alarm_base, ..Follow::default() })
}

/// Builds the follow record for a copy that is restored from a backup at this revision. The description is validated like the request of a
/// client (B8).
pub(crate) fn restored_record(described: Bytes, revision: i64) -> Result<Box<Follow>, Failure> {
    if described.len() > 3 * SOURCE_BYTES_MAX {
        return Err(refused("the backup has an invalid source"));
    }
    let Follow { source, identity, source_settings, .. } = api::message::decode(described)?;
    if let Some(mistake) = mistake(&pb::KeyspaceCreateRequest::default(), &source) {
        return Err(refused(format!("the backup has an invalid source: {mistake}")));
    }
    Ok(Box::new(Follow {
        revision,
        source_revision: revision,
        source_settings,
        ..*new_record(source, identity)
    }))
}

/// Whether a backup describes a source from which its keyspace has taken over, and not one that it follows.
pub(crate) fn is_former(described: &bytes::Bytes) -> bool {
    described.len() <= 3 * SOURCE_BYTES_MAX
        && api::message::decode::<Follow>(described.clone())
            .is_ok_and(|one| one.stage() == Stage::Retiring)
}

/// Returns the identity to record for a source. If the keyspace already has a copy, and the source's history contains the state of that
/// copy, the identity keeps the copy's timeline.
fn identity_for(handle: &Handle, name: &str, history: &History) -> Result<Identity, Failure> {
    let catalog = handle.view();
    let job = catalog.job(catalog.keyspace_named(name)?.unwrap_or_default().follow_job)?;
    let mut identity = history.identity;
    if let Some(catalog::FollowJob { record, .. }) = job.as_ref().and_then(catalog::Job::follow)
        && history.lineage.contains(record.identity.timeline, record.revision)
    {
        identity.timeline = record.identity.timeline;
    }
    Ok(identity)
}

pub(crate) async fn follow(
    context: Rc<Context>,
    request: pb::FollowRequest,
) -> Result<pb::Job, Failure> {
    let create = request.create.clone().unwrap_or_default();
    let source = request.source.clone().unwrap_or_default();
    let mistake = mistake(&create, &source);
    let mut arguments = keyspaces::arguments(&create);
    if mistake.is_none() {
        arguments["source"] = json!({ "endpoints": source.endpoints, "keyspace": source.keyspace, "user": source.user });
        let files = [
            ("ca_file", &source.ca_file),
            ("cert_file", &source.cert_file),
            ("key_file", &source.key_file),
            ("password_file", &source.password_file),
        ];
        for (name, path) in files {
            arguments["source"][name] = path.as_str().into();
        }
    }
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    if let Some(mistake) = mistake {
        return Err(Failure::new(Code::InvalidArgument, format!("quorate: {mistake}")));
    }
    catalog::check_keyspace_name(&create.name)?;
    let mut change = keyspaces::settings(&create)?;
    keyspaces::complete_boundaries(&mut change)?;
    if create.name == DEFAULT_KEYSPACE {
        check_default(&context, &request).await?;
    }
    let (probed, of_others) =
        tokio::join!(probe(&context, &source), probe_from_others(&context, &source));
    let probed = probed?;
    check_probed(&context, &request, &probed).and(of_others)?;
    let found = handle.view().keyspace_named(&create.name)?;
    if found.as_ref().is_none_or(|found| found.follow_job == 0) {
        if probed.history.has_encrypted_backup {
            catalog::Backups::of(&handle.view())?.check_standby(found.as_ref())?;
        }
        change.settings = catalog::Inheritance::of(probed.history.settings.clone())
            .without_privileges(&change.settings);
        catalog::check_keyspace_settings(&change.settings).map_err(refused)?;
        crate::clocks::check(&context, &change).await?;
    }
    let identity = identity_for(&handle, &create.name, &probed.history)?;
    change.follow = Some(new_record(source, identity));
    change.set_action(KeyspaceAction::Follow);
    let begun = handle.begin_job(caller.clone(), change).await;
    let job = begun.map_err(|error| with_name(error, &create.name))?;
    if probed.history.has_encrypted_backup {
        require_encryption(&handle, caller, &create.name).await?;
    }
    crate::ports::wait_until_open(&context.api, &handle, &create.name, create.settings().port())
        .await?;
    jobs::find(&handle, job)
}

/// L6: Keeps a standby out of unencrypted targets that the cluster gets later. The first cluster version cannot store that.
async fn require_encryption(handle: &Handle, caller: Caller, name: &str) -> Result<(), Failure> {
    let change = catalog::BackupChange {
        action: catalog::BackupAction::RequireEncryption.into(),
        keyspace: Some(name.to_owned()),
        ..Default::default()
    };
    if handle.view().version_record()?.active() >= cluster_version::ClusterVersion::SECOND {
        handle.change_backups(caller, change).await?;
    }
    Ok(())
}

/// The follow job of a keyspace, and the administrator who changes it.
struct Followed {
    handle: Handle,
    caller: Caller,
    job: u64,
    record: Follow,
}

impl Followed {
    async fn find(context: &Context, request: &pb::FollowEndRequest) -> Result<Self, Failure> {
        let name = &request.name;
        let arguments = json!({ "keyspace": short(name), "force": request.force });
        let (handle, caller) = administer(context, Some(arguments)).await?;
        let id = keyspaces::find(&handle, name)?.keyspace.id().0;
        for job in handle.view().running_jobs()?.iter().rev() {
            if let Some(follow) = job.follow().filter(|follow| follow.keyspace == id) {
                return Ok(Self { handle, caller, job: job.id, record: follow.record.clone() });
            }
        }
        Err(refused(format!("keyspace {name} follows no source: see `quorate job list --all`")))
    }

    async fn change(
        &self,
        action: JobAction,
        follow: Option<migration::Change>,
    ) -> Result<pb::Job, Failure> {
        let change = JobChange { follow, ..JobChange::new(action, self.job) };
        self.handle.execute_as(Command::new(self.caller.clone(), change.into())).await?;
        jobs::find(&self.handle, self.job)
    }

    async fn source_state(&self, context: &Context) -> SourceState {
        let Follow { source, identity, position, is_halted, .. } = &self.record;
        if *is_halted || position.is_superseded {
            return SourceState::Gone;
        }
        let dialer = match context.api.config.source_dialer() {
            Ok(dialer) => dialer,
            Err(failure) => return SourceState::Unknown(failure.to_string()),
        };
        let clock = ProbeClock { catalog: context.keyspace.node.clone() };
        match migration::job::probe(&clock, &*dialer, source).await {
            Ok(probed) if probed.history.is_related_to(*identity) => SourceState::Usable,
            Err(Stop::Refused(why @ Refusal::Denied(_))) => SourceState::Unknown(why.to_string()),
            Ok(_) | Err(_) => SourceState::Gone,
        }
    }
}

/// What a probe says about the source of a copy.
#[derive(PartialEq, Eq)]
enum SourceState {
    /// It answers, its history is related to that of the copy, and it is not superseded.
    Usable,
    /// It answers, but refuses the user of the copy. The text says so.
    Unknown(String),
    /// It does not answer, has another history, or the job is halted.
    Gone,
}

pub(crate) async fn promote(
    context: Rc<Context>,
    request: pb::FollowEndRequest,
) -> Result<pb::Job, Failure> {
    let followed = Followed::find(&context, &request).await?;
    if request.force && followed.record.stage() < Stage::Promoted {
        match followed.source_state(&context).await {
            SourceState::Usable => {
                return Err(refused(
                    "the source works, so --force would lose its last writes: promote without it, or stop the source first",
                ));
            }
            SourceState::Unknown(why) => {
                return Err(refused(format!(
                    "the source may still work, but cannot be checked: {why}. Correct that, or stop the source first"
                )));
            }
            SourceState::Gone => {}
        }
    }
    let bump = request.bump_revision;
    let known = followed.record.source_revision.max(followed.record.revision);
    if bump.is_some_and(|bump| {
        bump == 0 || known.saturating_add_unsigned(bump) >= keyspace::BUMPED_REVISION_MAX
    }) {
        return Err(refused(format!(
            "--bump-revision must be above 0, and give a revision below {}",
            keyspace::BUMPED_REVISION_MAX
        )));
    }
    let action = if request.force { Action::Force } else { Action::Promote };
    followed.change(JobAction::Follow, Some(migration::Change { bump, ..action.into() })).await
}

pub(crate) async fn unfollow(
    context: Rc<Context>,
    request: pb::FollowEndRequest,
) -> Result<pb::Job, Failure> {
    let followed = Followed::find(&context, &request).await?;
    if request.force {
        return followed.change(JobAction::Abandon, None).await;
    }
    let has_copy = (Stage::Following..Stage::Promoted).contains(&followed.record.stage());
    if has_copy && followed.source_state(&context).await != SourceState::Usable {
        return Err(refused(
            "the source does not answer, is frozen, or has lost data, so the copy may be the last one: keep it with `quorate keyspace promote \
             --force`, or delete it with --force",
        ));
    }
    let job = followed.change(JobAction::Follow, Some(Action::Withdraw.into())).await?;
    let status = job.follow.clone().unwrap_or_default();
    let must_wait = status.may_be_frozen || status.stage == Stage::Promoted.name();
    if must_wait && status.stage != Stage::Retiring.name() {
        return Ok(job);
    }
    followed.change(JobAction::Cancel, None).await
}
