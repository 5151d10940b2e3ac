//! The processes: the lock service, the file server, and the clients.

use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use crate::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};
use crate::protocol::Setup;
use crate::view::View;

/// The process that is the lock service.
pub const SERVICE: NodeId = NodeId(0);
/// The process that is the file server.
pub const FILE_SERVER: NodeId = NodeId(1);
/// After this time without a response, a client repeats its request.
const RETRY: Duration = Duration::from_millis(30);

/// A fencing token: Chubby's sequencer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// The contents of the file, and how often it was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct File {
    /// How many writes there were.
    pub version: u64,
    /// The sum of all updates.
    pub sum: u64,
}

/// The messages of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    /// A client requests the lock. The random number identifies the attempt.
    Acquire(u64),
    /// The lock service grants the lock until the lease ends.
    Granted {
        /// The attempt that the grant is for.
        attempt: u64,
        /// The client sends this token with every request to the file server.
        token: Token,
    },
    /// A client releases the lock.
    Release(Token),
    /// A client reads the file.
    Read(Token),
    /// The file server returns the file.
    Contents {
        /// The token of the read.
        token: Token,
        /// The contents.
        file: File,
    },
    /// A client writes the file.
    Write {
        /// The token of the lock.
        token: Token,
        /// The version that the sum was computed from. Only the observer uses it; the file server ignores it.
        base: u64,
        /// The new sum.
        sum: u64,
    },
    /// The file server has executed the write.
    Written {
        /// The token of the write.
        token: Token,
        /// The new contents.
        file: File,
    },
    /// The file server refuses a request because it has seen a higher token.
    Refused {
        /// The token of the request.
        token: Token,
        /// The highest token that the file server has seen.
        highest: Token,
    },
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Acquire(attempt) => write!(f, "Acquire, attempt {}", attempt % 1_000),
            Self::Granted { token, .. } => write!(f, "Granted {token}"),
            Self::Release(token) => write!(f, "Release {token}"),
            Self::Read(token) => write!(f, "Read {token}"),
            Self::Contents { token, file } => {
                write!(f, "Contents {token}: {} (version {})", file.sum, file.version)
            }
            Self::Write { token, base, sum } => {
                write!(f, "Write {token}: {sum} over version {base}")
            }
            Self::Written { token, file } => write!(f, "Written {token}: version {}", file.version),
            Self::Refused { token, highest } => write!(f, "Refused {token}, seen {highest}"),
        }
    }
}

/// The timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Lock service: the current lease ends.
    Lease,
    /// Client: repeat the request.
    Retry,
}

/// An update: adds this number to the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Update(pub u64);

impl fmt::Display for Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "update({})", self.0)
    }
}

/// The response to a client: its update was written under this token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Done(pub Token);

impl fmt::Display for Done {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "done under {}", self.0)
    }
}

/// The current holder of the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Held {
    /// The client.
    pub by: NodeId,
    /// The attempt that the lock was granted for.
    pub attempt: u64,
    /// The token of the grant.
    pub token: Token,
}

/// The state that survives a crash. Each process uses its own part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    /// Lock service: the last token granted.
    pub last: Token,
    /// Lock service: the current holder.
    pub held: Option<Held>,
    /// File server: the file.
    pub file: File,
    /// File server: the highest token seen.
    pub fence: Token,
    /// File server: the token of the last write.
    pub writer: Token,
}

/// The settings of a run, and the broken variants that are switched on.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Settings {
    lease: Duration,
    no_fencing: bool,
    reads_not_fenced: bool,
    tokens_forgotten: bool,
    same_token_again: bool,
    no_grace: bool,
    wall_clock: bool,
}

impl Settings {
    pub(super) fn of(setup: &Setup) -> Self {
        Self {
            lease: Duration::from_millis(setup.knob("lease_ms")),
            no_fencing: setup.has_variant("no-fencing"),
            reads_not_fenced: setup.has_variant("reads-not-fenced"),
            tokens_forgotten: setup.has_variant("tokens-forgotten"),
            same_token_again: setup.has_variant("same-token-again"),
            no_grace: setup.has_variant("no-grace"),
            wall_clock: setup.has_variant("wall-clock"),
        }
    }
}

/// A process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Party {
    settings: Rc<Settings>,
    me: NodeId,
    part: Part,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Part {
    Service(Service),
    FileServer,
    Client(Client),
}

/// The state of the lock service that is not on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Service {
    /// When the lease ends, measured by the wall clock. Only the variant `wall-clock` uses it.
    ends: Duration,
    /// Clients that wait for the lock, with their attempts.
    queue: VecDeque<(NodeId, u64)>,
}

/// A client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    updates: VecDeque<(RequestId, Update)>,
    at: ClientStep,
}

/// The progress of a client with its first update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum ClientStep {
    #[default]
    Idle,
    Acquiring(u64),
    Reading(Token),
    Writing {
        token: Token,
        base: u64,
        sum: u64,
    },
}

impl Party {
    pub(super) fn new(settings: Rc<Settings>, me: NodeId) -> Self {
        let part = match me {
            SERVICE => Part::Service(Service::default()),
            FILE_SERVER => Part::FileServer,
            _ => Part::Client(Client::default()),
        };
        Self { settings, me, part }
    }

    /// How many updates of a client are not done.
    #[must_use]
    pub fn pending(&self) -> usize {
        match &self.part {
            Part::Client(client) => client.updates.len(),
            Part::Service(_) | Part::FileServer => 0,
        }
    }

    pub(super) fn view(&self) -> View {
        let role = match &self.part {
            Part::Service(_) => "lock service".to_owned(),
            Part::FileServer => "file server".to_owned(),
            Part::Client(client) => match client.at {
                ClientStep::Idle => "client".to_owned(),
                ClientStep::Acquiring(_) => "wants the lock".to_owned(),
                ClientStep::Reading(token) => format!("reads under {token}"),
                ClientStep::Writing { token, .. } => format!("writes under {token}"),
            },
        };
        View { role, ..View::default() }
    }
}

impl Process for Party {
    type Message = Message;
    type Timer = Timer;
    type Request = Update;
    type Output = Done;
    type Disk = Disk;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        let settings = Rc::clone(&self.settings);
        match &mut self.part {
            Part::Service(service) => service.step(&settings, now, input, out),
            Part::FileServer => serve_file(&settings, input, out),
            Part::Client(client) => client.step(input, out),
        }
    }

    fn timer(timer: &Timer) -> String {
        let name = match timer {
            Timer::Lease => "the lease ends",
            Timer::Retry => "time to repeat the request",
        };
        name.to_owned()
    }

    fn kind(message: &Message) -> &'static str {
        match message {
            Message::Acquire(_) => "Acquire",
            Message::Granted { .. } => "Granted",
            Message::Release(_) => "Release",
            Message::Read(_) => "Read",
            Message::Contents { .. } => "Contents",
            Message::Write { .. } => "Write",
            Message::Written { .. } => "Written",
            Message::Refused { .. } => "Refused",
        }
    }
}

impl Service {
    fn step(
        &mut self,
        settings: &Settings,
        now: Now,
        input: InputOf<Party>,
        out: &mut Out<'_, Party>,
    ) {
        match input {
            Input::Restart => self.restart(settings, now, out),
            Input::Message { from, message: Message::Acquire(attempt) } => {
                self.acquire(settings, now, (from, attempt), out);
            }
            Input::Message { from, message: Message::Release(token) } => {
                let held = out.disk().held;
                if held.is_some_and(|held| held.by == from && held.token == token) {
                    out.cancel(Timer::Lease);
                    self.release(settings, now, out);
                }
            }
            Input::Timer(Timer::Lease) => {
                out.note(|| "the lease has ended".to_owned());
                self.release(settings, now, out);
            }
            _ => {}
        }
    }

    fn restart(&mut self, settings: &Settings, now: Now, out: &mut Out<'_, Party>) {
        if settings.tokens_forgotten {
            out.persist(|disk| disk.last = Token(0));
        }
        if settings.no_grace {
            out.persist(|disk| disk.held = None);
        } else if out.disk().held.is_some() {
            // The rest of the lease is unknown, so a full lease begins.
            self.start_lease(settings, now, out);
        }
    }

    fn acquire(
        &mut self,
        settings: &Settings,
        now: Now,
        (from, attempt): (NodeId, u64),
        out: &mut Out<'_, Party>,
    ) {
        let over = settings.wall_clock && now.wall >= self.ends;
        match out.disk().held {
            Some(held) if held.by == from && held.attempt == attempt => {
                out.send(from, Message::Granted { attempt, token: held.token });
            }
            // A new attempt of the holder means that the client gave up the earlier grant, or forgot it in a crash.
            Some(held) if held.by == from => {
                let token = settings.same_token_again.then_some(held.token);
                self.grant(settings, now, (from, attempt), token, out);
            }
            Some(_) if !over => {
                self.queue.retain(|&(waits, _)| waits != from);
                self.queue.push_back((from, attempt));
            }
            _ => self.grant(settings, now, (from, attempt), None, out),
        }
    }

    fn release(&mut self, settings: &Settings, now: Now, out: &mut Out<'_, Party>) {
        out.persist(|disk| disk.held = None);
        if let Some(next) = self.queue.pop_front() {
            self.grant(settings, now, next, None, out);
        }
    }

    fn grant(
        &mut self,
        settings: &Settings,
        now: Now,
        (by, attempt): (NodeId, u64),
        token: Option<Token>,
        out: &mut Out<'_, Party>,
    ) {
        let token = token.unwrap_or(Token(out.disk().last.0 + 1));
        out.persist(|disk| {
            disk.last = token;
            disk.held = Some(Held { by, attempt, token });
        });
        self.queue.retain(|&(waits, _)| waits != by);
        self.start_lease(settings, now, out);
        out.send(by, Message::Granted { attempt, token });
    }

    fn start_lease(&mut self, settings: &Settings, now: Now, out: &mut Out<'_, Party>) {
        self.ends = now.wall + settings.lease;
        out.set(Timer::Lease, settings.lease);
    }
}

/// The file server has no notion of locks. It only compares tokens.
fn serve_file(settings: &Settings, input: InputOf<Party>, out: &mut Out<'_, Party>) {
    let Input::Message { from, message } = input else { return };
    let (token, write) = match message {
        Message::Read(token) => (token, None),
        Message::Write { token, sum, .. } => (token, Some(sum)),
        _ => return,
    };
    let Disk { fence, writer, file, .. } = *out.disk();
    if write.is_some() && token == writer {
        // The write was already executed, but the response was lost.
        return out.send(from, Message::Written { token, file });
    }
    if token < fence && !settings.no_fencing {
        return out.send(from, Message::Refused { token, highest: fence });
    }
    if write.is_some() || !settings.reads_not_fenced {
        out.persist(|disk| disk.fence = fence.max(token));
    }
    let Some(sum) = write else {
        return out.send(from, Message::Contents { token, file });
    };
    let file = File { version: file.version + 1, sum };
    out.persist(|disk| {
        disk.file = file;
        disk.writer = token;
    });
    out.send(from, Message::Written { token, file });
}

impl Client {
    fn step(&mut self, input: InputOf<Party>, out: &mut Out<'_, Party>) {
        match input {
            Input::Request { id, request } => {
                self.updates.push_back((id, request));
                if self.at == ClientStep::Idle {
                    self.start_next(out);
                }
            }
            Input::Message { message, .. } => self.receive(&message, out),
            Input::Timer(Timer::Retry) => self.send_request(out),
            Input::Start | Input::Restart | Input::Timer(Timer::Lease) => {}
        }
    }

    fn receive(&mut self, message: &Message, out: &mut Out<'_, Party>) {
        match (*message).clone() {
            Message::Granted { attempt, token } if self.at == ClientStep::Acquiring(attempt) => {
                self.at = ClientStep::Reading(token);
                self.send_request(out);
            }
            Message::Contents { token, file } if self.at == ClientStep::Reading(token) => {
                let update = self.updates.front().map_or(0, |&(_, Update(update))| update);
                let sum = file.sum.wrapping_add(update);
                self.at = ClientStep::Writing { token, base: file.version, sum };
                self.send_request(out);
            }
            Message::Written { token, .. } if self.writes(token) => {
                if let Some((id, _)) = self.updates.pop_front() {
                    out.reply(id, Done(token));
                }
                out.send(SERVICE, Message::Release(token));
                self.start_next(out);
            }
            Message::Refused { token, .. }
                if self.writes(token) || self.at == ClientStep::Reading(token) =>
            {
                out.note(|| format!("{token} is stale: the lock was lost"));
                self.start_next(out);
            }
            _ => {}
        }
    }

    fn writes(&self, token: Token) -> bool {
        matches!(self.at, ClientStep::Writing { token: own, .. } if own == token)
    }

    /// Acquires the lock for the next update, if there is one.
    fn start_next(&mut self, out: &mut Out<'_, Party>) {
        if self.updates.is_empty() {
            self.at = ClientStep::Idle;
            return out.cancel(Timer::Retry);
        }
        self.at = ClientStep::Acquiring(out.rng().below(u64::MAX));
        self.send_request(out);
    }

    fn send_request(&self, out: &mut Out<'_, Party>) {
        let (to, message) = match self.at {
            ClientStep::Idle => return,
            ClientStep::Acquiring(attempt) => (SERVICE, Message::Acquire(attempt)),
            ClientStep::Reading(token) => (FILE_SERVER, Message::Read(token)),
            ClientStep::Writing { token, base, sum } => {
                (FILE_SERVER, Message::Write { token, base, sum })
            }
        };
        out.send(to, message);
        out.set(Timer::Retry, RETRY);
    }
}
