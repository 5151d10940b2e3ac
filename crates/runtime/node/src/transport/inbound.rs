//! Connections that peers have opened.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use catalog::{NodeAction, NodeChange};
use control::bootstrap::{Answer, Role};
use control::{Conflict, Objection};
use keyspace::{Code, Error};
use net::{Accepted, Listener, Remote, Stream, Url, certificate_of};
use tokio::io::{AsyncWrite, WriteHalf};
use tokio::time::{sleep, timeout};

use super::bootstrap::{self, Question};
use super::hello::{self, DescribedMember, Hello, Purpose, Welcome};
use super::pending_handshakes::{PendingHandshakes, Place};
use super::silence::SilenceLimit;
use super::{Inbound, Member, SILENCE_MAX, Transport, frame};
use crate::{NodeId, retry};

pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member that has just started may take to apply its log before it responds with the member list. The
/// requesting member waits longer than this.
const DESCRIBE_PATIENCE: Duration = Duration::from_millis(1_500);
const DESCRIBE_POLL: Duration = Duration::from_millis(10);
/// The pause before a frame is offered to the core again, because its queue was full.
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// Accepts and serves connections of peers.
pub(super) struct PeerListener {
    own: Arc<Member>,
    inbound: Arc<dyn Inbound>,
    transport: Arc<Transport>,
    pending_handshakes: Arc<PendingHandshakes>,
}

impl PeerListener {
    pub(super) fn new(transport: Arc<Transport>) -> PeerListener {
        let own = Arc::clone(&transport.own);
        PeerListener {
            own,
            inbound: Arc::clone(&transport.inbound),
            transport,
            pending_handshakes: Arc::default(),
        }
    }

    pub(super) async fn listen(self: Arc<Self>, listener: Listener, tls: bool) {
        let report = |error: io::Error| tracing::warn!(%error, "cannot accept peer connections");
        loop {
            let (socket, address) =
                retry::forever(retry::ACCEPT, || listener.accept(), report).await;
            // An operator can change the limit for open files at any time.
            let size = crate::descriptors::handshakes_max(self.own.links.handshakes_max);
            let Some(place) = self.pending_handshakes.enter(address, size, Instant::now()).await
            else {
                self.dropped(address);
                continue;
            };
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                if let Err(error) = this.serve((socket, address), tls, place).await {
                    tracing::debug!(%address, %error, "peer connection ended");
                }
            });
        }
    }

    fn dropped(&self, address: Remote) {
        self.inbound.handshake_dropped();
        tracing::warn!(
            %address,
            "closed a connection to a peer port, because too many are not identified yet: restrict \
             access to this port, or raise --limit peer_handshakes_max and `ulimit -n`"
        );
    }

    async fn serve(
        &self,
        (socket, address): (Accepted, Remote),
        tls: bool,
        mut place: Place,
    ) -> io::Result<()> {
        let identified = tokio::select! {
            identified = self.identify((socket, address), tls) => identified?,
            () = place.lost() => {
                self.dropped(address);
                None
            }
        };
        drop(place);
        let Some((hello, welcome, stream)) = identified else { return Ok(()) };
        self.serve_member(hello, welcome, stream).await
    }

    /// Returns the connection if a member has opened it. Answers all other callers here.
    async fn identify(
        &self,
        (socket, address): (Accepted, Remote),
        tls: bool,
    ) -> io::Result<Option<(Hello, Welcome, Stream)>> {
        let greeted = timeout(HELLO_TIMEOUT, async {
            let socket = socket.open()?;
            let mut stream = match &self.own.links.acceptor {
                Some(acceptor) if tls => acceptor.accept(socket).await.inspect_err(|error| {
                    if acceptor.is_worth_logging(address, error) {
                        tracing::warn!(%address, %error, "rejected connection on peer endpoint");
                    }
                })?,
                _ => Stream::Left(socket),
            };
            let hello = hello::accept(&mut stream).await?;
            Ok::<_, io::Error>((stream, hello))
        });
        let (mut stream, hello) = greeted.await??;
        let from = NodeId(hello.from.member);
        let Member { cluster_id, node, ref verifier, .. } = *self.own;
        let mut welcome = Welcome { cluster_id, from: verifier.own, ..Default::default() };
        let refusal = hello::refusal(&hello, cluster_id, node);
        if refusal.is_some() || hello.has_new_directory == Some(verifier.own.id) {
            self.notice_older_cluster(&hello, &stream);
        }
        let of_tenant = of_tenant(&stream);
        welcome.refuses_certificate = of_tenant.is_some();
        if let Some(refusal) = of_tenant.or(refusal) {
            tracing::warn!(peer = format_args!("{:x}", from.0), refusal, "refused a peer");
            welcome.refusal = refusal;
        } else if let Some(refusal) = self.wrong_certificate(&hello, &stream) {
            tracing::error!(peer = format_args!("{:x}", from.0), refusal, "refused a peer");
            welcome.refusal = refusal;
            welcome.refuses_certificate = true;
            // The member may have moved, so refresh the address list. Other purposes must not do this, or two nodes could keep asking each
            // other.
            if hello.purpose() == Purpose::Messages {
                self.transport.refresh_list();
            }
        } else if hello.purpose() == Purpose::Identify {
            welcome.addresses = verifier.identities().list().into_values().collect();
        } else if let Some(refusal) = self.other_release(&hello) {
            tracing::warn!(
                peer = format_args!("{:x}", from.0),
                refusal,
                "refused the release of a peer"
            );
            welcome.refusal = refusal;
            welcome.refuses_release = true;
        } else if hello.purpose() == Purpose::Describe {
            welcome.members = self.describe().await;
            // Read the version after the list, so that it is not older than the catalog which lists the caller.
            welcome.cluster_version = self.inbound.needed_version().get();
            welcome.has_leader = Some(self.inbound.has_leader());
        } else if hello.purpose() == Purpose::Join {
            self.join(hello, &mut welcome).await;
        } else if hello.purpose() == Purpose::Bootstrap {
            welcome =
                bootstrap::respond(&self.own.links, hello, |question| self.admit(question)).await;
        } else if self.inbound.was_removed(from) {
            welcome.removed = true;
        } else if hello.accused == Some(verifier.own.id) {
            verifier.set_rolled_back();
            welcome.refusal = "its disk was rolled back".to_owned();
        } else if verifier.urls(from).is_none() {
            welcome.refusal = format!("it does not know member {:x} yet", from.0);
            self.transport.refresh_list();
        } else if let Some(why) = self.own.objection(hello.from).await? {
            welcome.refusal = why.describe(&format!("{:x}", from.0));
            welcome.set_objection(why);
            let its_urls = format!("{:.200}", hello.peer_urls.join(","));
            tracing::warn!(refusal = welcome.refusal, its_urls, "refused a process");
            self.inbound.objected(from, node, why);
            self.transport.refresh_list();
        } else {
            return Ok(Some((hello, welcome, stream)));
        }
        timeout(HELLO_TIMEOUT, hello::answer(&mut stream, &welcome)).await??;
        Ok(None)
    }

    /// Handles a caller that expects another member at this address, or this one with another data directory. See [`Conflict`].
    fn notice_older_cluster(&self, hello: &Hello, stream: &Stream) {
        let Member { node, ref verifier, .. } = *self.own;
        let from = NodeId(hello.from.member);
        // A purpose of a later release also reads as `Messages`, so this compares the number.
        let is_member = hello.purpose == Purpose::Messages as i32
            && of_tenant(stream).is_none()
            && self.wrong_certificate(hello, stream).is_none()
            && !self.inbound.was_removed(from);
        if !is_member {
            return;
        }
        let is_former_peer = hello.cluster_id == self.own.cluster_id
            && hello.has_new_directory == Some(verifier.own.id)
            && verifier.accepts_directory(&hello.from);
        let conflict = verifier.identities().conflict(node, is_former_peer);
        let Some(conflict) = conflict else { return };
        let its_urls = format!("{:.200}", hello.peer_urls.join(","));
        tracing::warn!(its_urls, "a node of an older cluster expects its member at this address");
        match conflict {
            Conflict::End => verifier.set_rolled_back(),
            Conflict::Report => self.inbound.objected(node, from, Objection::NewDirectory),
        }
    }

    /// The refusal for a caller whose release cannot run in this cluster. A removed member learns of its removal instead.
    fn other_release(&self, hello: &Hello) -> Option<String> {
        let refusal = hello.refusal_of_release(self.inbound.needed_version())?;
        (!self.inbound.was_removed(NodeId(hello.from.member))).then_some(refusal)
    }

    /// Connects a peer with the node that it cannot reach itself, until one of them closes its connection.
    async fn relay(&self, hello: &Hello, mut welcome: Welcome, mut near: Stream) -> io::Result<()> {
        let to = NodeId(hello.pass_to);
        let passed =
            Hello { passed_from: hello.from.member, ..self.own.hello(to, hello.purpose()) };
        let far = self.own.dial(&passed).await;
        match &far {
            Ok((_, theirs)) => welcome.is_done = theirs.is_done,
            Err(error) => welcome.refusal = format!("the relay cannot reach it: {error}"),
        }
        hello::answer(&mut near, &welcome).await?;
        let Ok((mut far, _)) = far else { return Ok(()) };
        tokio::io::copy_bidirectional(&mut near, &mut far).await.map(drop)
    }

    /// Serves the connection of a member that may connect.
    async fn serve_member(
        &self,
        hello: Hello,
        mut welcome: Welcome,
        mut stream: Stream,
    ) -> io::Result<()> {
        let may_pass = matches!(hello.purpose(), Purpose::Calls | Purpose::Snapshot);
        if hello.pass_to != 0 {
            return if may_pass { self.relay(&hello, welcome, stream).await } else { Ok(()) };
        }
        if hello.purpose() == Purpose::Calls {
            let place = self.inbound.frontend();
            welcome.is_done = place.is_some();
            hello::answer(&mut stream, &welcome).await?;
            if let Some(place) = place {
                place.send(stream);
            }
            return Ok(());
        }
        hello::answer(&mut stream, &welcome).await?;
        if hello.purpose() == Purpose::Snapshot {
            let origin = if hello.passed_from == 0 { hello.from.member } else { hello.passed_from };
            self.inbound.snapshot(NodeId(origin), stream);
            return Ok(());
        }
        self.receive(hello.from, stream, hello.wants_answers).await
    }

    async fn admit(&self, question: Question) -> Answer {
        let url = self.own.links.own_urls.first().cloned().unwrap_or_default();
        Answer { url, role: Some(Role::Member(self.inbound.admit(question).await)) }
    }

    /// Adds the calling node to the cluster. After a temporary error, the welcome has neither `is_done` nor a refusal, and the caller
    /// retries.
    async fn join(&self, Hello { token, peer_urls, .. }: Hello, welcome: &mut Welcome) {
        let change = NodeChange { token, peer_urls, ..NodeChange::new(NodeAction::Join, 0) };
        match self.inbound.join(change).await.unwrap_or(Err(Error::Stopped)) {
            Ok(_) => welcome.is_done = true,
            Err(error) if error.code() == Code::Unavailable => {}
            Err(Error::PeerUrlExist) => {
                welcome.refusal =
                    "a member has these peer URLs. To take its place, run `quorate node repair` on this machine, or \
                     `quorate node replace NAME --name NAME` with its name"
                        .to_owned();
            }
            Err(error) => welcome.refusal = error.to_string(),
        }
    }

    /// Why the certificate of a connection does not belong to this member, if it does not. Otherwise each member, and
    /// everyone else with a certificate of the same authority, could act as any other member.
    fn wrong_certificate(&self, hello: &Hello, stream: &Stream) -> Option<String> {
        let certificate = certificate_of(stream)?;
        if !self.own.links.checks_hosts {
            return None;
        }
        let from = NodeId(hello.from.member);
        // This member may not know a new member yet. A certificate without any host, like that of a client, fails here.
        let announced = || crate::transport::parse_urls(&hello.peer_urls);
        let urls = self.own.verifier.urls(from).unwrap_or_else(announced);
        let is_valid = urls.iter().filter_map(Url::name).any(|host| certificate.is_valid_for(host));
        (!is_valid).then(|| {
            let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            format!(
                "the certificate {certificate} is not valid for the peer URLs {}. Issue one for their host, for \
                 example with `quorate cert node`",
                urls.join(", ")
            )
        })
    }

    /// Returns the member list. It is empty if this member has just started and does not finish applying its log in
    /// time.
    async fn describe(&self) -> Vec<DescribedMember> {
        let deadline = Instant::now() + DESCRIBE_PATIENCE;
        loop {
            match self.inbound.describe() {
                Some(members) => return members,
                None if Instant::now() >= deadline => return Vec::new(),
                None => sleep(DESCRIBE_POLL).await,
            }
        }
    }

    /// Receives frames until the peer closes the connection, or its process is revoked.
    async fn receive(
        &self,
        process: control::Process,
        stream: Stream,
        answers: bool,
    ) -> io::Result<()> {
        let from = NodeId(process.member);
        let mut revoked = pin!(self.own.verifier.revoked(process));
        let received_bytes = self.inbound.received_bytes(from);
        // A long entry may take more than the timeout on a slow link, but bytes keep arriving.
        let (stream, mut out) = tokio::io::split(stream);
        let stream = SilenceLimit::new(stream, SILENCE_MAX);
        let mut stream = tokio::io::BufReader::with_capacity(64 << 10, stream);
        loop {
            let frame = tokio::select! {
                biased;
                () = &mut revoked => None,
                frame = frame::read(&mut stream) => frame?,
            };
            let Some(mut payload) = frame else { return Ok(()) };
            received_bytes.inc_by((frame::HEADER_BYTES + payload.len()) as u64);
            self.own.verifier.identities().heard(&process, frame::take_position(&mut payload)?);
            if payload.is_empty() {
                if answers {
                    answer_ping(&mut out).await?;
                }
                continue;
            }
            while let Err(back) = self.inbound.deliver(from, payload) {
                payload = back;
                sleep(FULL_PAUSE).await;
            }
        }
    }
}

/// The refusal for a connection with the certificate of a tenant. It also applies if hosts are not checked.
fn of_tenant(stream: &Stream) -> Option<String> {
    let certificate = certificate_of(stream).filter(|one| !one.keyspaces().is_empty())?;
    Some(format!(
        "the certificate {certificate} is restricted to keyspaces, so it is not that of a member"
    ))
}

/// Answers an empty frame, because the peer measures the round trip. If the peer does not read the answers, they may be
/// lost.
async fn answer_ping(out: &mut WriteHalf<Stream>) -> io::Result<()> {
    poll_fn(|context| {
        let mut out = Pin::new(&mut *out);
        if out.as_mut().poll_write(context, &[0])?.is_ready() {
            let _flushed_later_if_pending = out.poll_flush(context)?;
        }
        Poll::Ready(Ok(()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use net::tls;
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::Config;
    use crate::transport::Links;

    /// A peer may forward any request, also in the name of `root`.
    #[test]
    fn the_certificate_of_a_client_is_not_that_of_an_unknown_member() {
        const DAY: Duration = Duration::from_secs(86_400);
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &str| {
            std::fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name)
        };
        let (authority, ca) = tls::Authority::create("ca", DAY).unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let urls = vec![format!("https://127.0.0.1:{port}")];
        let config = |name: &str, hosts: &[String], purpose| {
            let issued = authority.issue(name, hosts, purpose, DAY).unwrap();
            let cert_file = file(&format!("{name}.crt"), &issued.certificate);
            let key_file = file(&format!("{name}.key"), &issued.key);
            let settings = tls::Settings {
                identity: Some(tls::Identity { cert_file, key_file }),
                trusted_ca_file: Some(file("ca.crt", &ca.certificate)),
                ..tls::Settings::default()
            };
            Config {
                name: name.to_owned(),
                listen_peer_urls: urls.clone(),
                advertise_peer_urls: urls.clone(),
                initial_cluster: [(name.to_owned(), urls.clone())].into(),
                peer_tls: Some(settings),
                ..Config::single(dir.path().join(name))
            }
        };
        let member = config("member", &["127.0.0.1".to_owned()], tls::Purpose::Member);
        let node = crate::Node::start(&member).unwrap();
        let (cluster_id, to) = (node.handle().cluster_id(), NodeId(node.handle().member_id()));
        let connect = |config: &Config| {
            let links = Links::new(config).unwrap();
            let from = control::Process { member: 77, ..Default::default() };
            let hello = Hello { cluster_id, from, to: to.0, ..links.hello(Purpose::Snapshot) };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let urls = crate::transport::parse_urls(&urls);
            runtime
                .unwrap()
                .block_on(crate::transport::outbound::dial_for_welcome(&links, &urls, &hello))
                .map(drop)
        };
        let refused = connect(&config("alice", &[], tls::Purpose::Client)).unwrap_err();
        assert!(refused.to_string().contains("is not valid for the peer URLs"), "{refused}");
        let members = |config: &Config| {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(crate::transport::describe(
                &Links::new(config).unwrap(),
                &crate::transport::parse_urls(&urls),
            ))
        };
        assert!(members(&config("alice", &[], tls::Purpose::Client)).is_err());
        members(&member).expect("a new member may ask for the others");
        let tenant = config("tenant", &[], tls::Purpose::Client);
        let restricted = authority.issue_for_keyspaces("tenant", &["a".to_owned()], DAY).unwrap();
        file("tenant.crt", &restricted.certificate);
        file("tenant.key", &restricted.key);
        let refused = connect(&tenant).unwrap_err();
        assert!(refused.to_string().contains("restricted to keyspaces"), "{refused}");
        let refused = connect(&member).unwrap_err();
        assert!(refused.to_string().contains("does not know member"), "{refused}");
        node.stop();
    }

    /// An entry may have 16 MiB, and is one frame. On a slow link it takes longer than the timeout.
    #[tokio::test]
    async fn a_slow_frame_arrives_if_bytes_keep_arriving() {
        const SILENCE_MAX: Duration = Duration::from_millis(500);
        let (mut out, input) = tokio::io::duplex(1 << 10);
        let mut input = SilenceLimit::new(input, SILENCE_MAX);
        let payload = vec![7; 1 << 10];
        let sends = async {
            out.write_all(&frame::header(&payload).unwrap()).await.unwrap();
            for piece in payload.chunks(64) {
                sleep(SILENCE_MAX / 10).await;
                out.write_all(piece).await.unwrap();
            }
        };
        let (read, ()) = tokio::join!(frame::read(&mut input), sends);
        assert_eq!(read.unwrap().unwrap(), payload);
        let error = frame::read(&mut input).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "no more bytes arrive");
    }
}
