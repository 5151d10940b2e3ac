//! The questions of a [joining node](control::bootstrap), and their answers. Both are part of a handshake.
//!
//! The secret of the node set never leaves a node. Each message has an HMAC instead. The HMAC of an answer also covers the question, which
//! has a random number, so an old answer is not valid for a new question.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use control::bootstrap::Answer;
use net::{Accepted, Listener, Stream};
use prost::Message;
use ring::hmac;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::hello::{self, Hello, HelloError, Purpose, Welcome};
use super::inbound::HELLO_TIMEOUT;
use super::pending_handshakes::PendingHandshakes;
use super::{Links, Port, outbound};
use crate::retry;

/// The context of a question's signature. The context of an answer's signature is the signature of its question.
const QUESTION: &[u8; 32] = b"quorate: a joining node asks you";

/// What a joining node sends to each other node.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Question {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    /// The peer URL of the joining node.
    #[prost(string, tag = "2")]
    pub(crate) url: String,
    /// See [`control::bootstrap::JoiningNode::joins`].
    #[prost(fixed64, optional, tag = "3")]
    pub(crate) joins: Option<u64>,
    #[prost(fixed64, tag = "4")]
    pub(crate) nonce: u64,
    /// Whether `quorate init` asks, and not a node.
    #[prost(bool, tag = "5")]
    pub(crate) permits_founding: bool,
}

/// Why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuestionError {
    #[error("it was started without --peers")]
    NoSecret,
    #[error("the two nodes have different secrets: check --cluster-secret-file")]
    OtherSecret,
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    #[error(transparent)]
    Handshake(#[from] HelloError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// An encoded message with its HMAC.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Signed {
    #[prost(bytes = "vec", tag = "1")]
    message: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    signature: Vec<u8>,
}

impl Signed {
    fn new(key: &hmac::Key, context: &[u8], message: &impl Message) -> Self {
        let message = message.encode_to_vec();
        let signature = hmac::sign(key, &[context, &message].concat()).as_ref().to_vec();
        Self { message, signature }
    }

    fn open<M: Message + Default>(
        &self,
        key: &hmac::Key,
        context: &[u8],
    ) -> Result<M, QuestionError> {
        hmac::verify(key, &[context, &self.message].concat(), &self.signature)
            .map_err(|_| QuestionError::OtherSecret)?;
        Ok(M::decode(&self.message[..])?)
    }
}

fn key(links: &Links) -> Result<&hmac::Key, QuestionError> {
    links.set_key.as_ref().ok_or(QuestionError::NoSecret)
}

/// Asks one node.
pub(crate) async fn ask(
    links: &Links,
    url: &str,
    question: &Question,
) -> Result<Answer, QuestionError> {
    let question = Signed::new(key(links)?, QUESTION, question);
    let hello = Hello { question: Some(question.clone()), ..links.hello(Purpose::Bootstrap) };
    let urls = crate::transport::parse_urls(&[url.to_owned()]);
    let (_, welcome) = outbound::dial_for_welcome(links, &urls, &hello).await?;
    welcome.answer.unwrap_or_default().open(key(links)?, &question.signature)
}

/// Checks the question in a hello, and signs its answer.
pub(super) async fn respond<F: Future<Output = Answer>>(
    links: &Links,
    hello: Hello,
    answer: impl FnOnce(Question) -> F,
) -> Welcome {
    let signed = hello.question.unwrap_or_default();
    match key(links).and_then(|key| Ok((key, signed.open(key, QUESTION)?))) {
        Ok((key, question)) => {
            let answer = Signed::new(key, &signed.signature, &answer(question).await);
            Welcome { answer: Some(answer), ..Welcome::default() }
        }
        Err(error) => Welcome { refusal: error.to_string(), ..Welcome::default() },
    }
}

/// Gives other joining nodes the latest `answer`, and refuses members, until the tasks end. Sets `is_permitted` when `quorate init` asks.
pub(crate) fn listen(
    links: &Arc<Links>,
    ports: Vec<Port>,
    answer: &watch::Receiver<Answer>,
    is_permitted: &Arc<AtomicBool>,
) -> io::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for Port { reserved, tls } in ports {
        reserved.listen()?;
        let port = JoiningNodePort {
            links: Arc::clone(links),
            tls,
            answer: answer.clone(),
            is_permitted: Arc::clone(is_permitted),
        };
        tasks.spawn(port.accept(reserved.open()?));
    }
    Ok(tasks)
}

#[derive(Clone)]
struct JoiningNodePort {
    links: Arc<Links>,
    tls: bool,
    answer: watch::Receiver<Answer>,
    is_permitted: Arc<AtomicBool>,
}

impl JoiningNodePort {
    async fn accept(self, listener: Listener) {
        let pending_handshakes = Arc::new(PendingHandshakes::default());
        let mut connections = JoinSet::new();
        loop {
            let (socket, address) = retry::forever(retry::ACCEPT, || listener.accept(), drop).await;
            while connections.try_join_next().is_some() {}
            let size = crate::descriptors::handshakes_max(self.links.handshakes_max);
            let Some(mut place) = pending_handshakes.enter(address, size, Instant::now()).await
            else {
                continue;
            };
            let served = tokio::time::timeout(HELLO_TIMEOUT, self.clone().serve(socket));
            // The node that has connected reports errors.
            connections.spawn(async move {
                tokio::select! {
                    _ = served => {}
                    () = place.lost() => {}
                }
            });
        }
    }

    async fn serve(self, socket: Accepted) -> io::Result<()> {
        let socket = socket.open()?;
        let mut stream = match &self.links.acceptor {
            Some(acceptor) if self.tls => acceptor.accept(socket).await?,
            _ => Stream::Left(socket),
        };
        let hello = hello::accept(&mut stream).await?;
        let welcome = if hello.purpose() == Purpose::Bootstrap {
            let answer = self.answer.borrow().clone();
            let heard = |question: Question| {
                self.is_permitted.fetch_or(question.permits_founding, Ordering::Relaxed);
                std::future::ready(answer)
            };
            respond(&self.links, hello, heard).await
        } else {
            Welcome {
                refusal: "the node at this address has no data, and waits to join".to_owned(),
                ..Welcome::default()
            }
        };
        hello::answer(&mut stream, &welcome).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_valid_only_with_its_secret_and_its_question() {
        let [own, other] = [b"one", b"two"].map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret));
        let [first, second] = [1, 2]
            .map(|nonce| Signed::new(&own, QUESTION, &Question { nonce, ..Question::default() }));
        let answer = Signed::new(&own, &first.signature, &Answer::default());
        assert_eq!(answer.open::<Answer>(&own, &first.signature).unwrap(), Answer::default());
        assert!(answer.open::<Answer>(&other, &first.signature).is_err());
        assert!(answer.open::<Answer>(&own, &second.signature).is_err());
        assert!(answer.open::<Question>(&own, QUESTION).is_err());
    }
}
