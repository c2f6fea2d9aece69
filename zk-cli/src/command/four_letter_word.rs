//! `word`: ZooKeeper's four-letter words, which a server answers on its port for clients, without a session.

use std::io;
use std::time::Duration;

use clap::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zk_client::Host;

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// How long one server may take.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How every server refuses a word.
const NOT_WHITELISTED_MESSAGE: &[u8] = b"is not executed because it is not in the whitelist";

/// Ask every server a four-letter word, such as srvr, ruok, mntr or cons
///
/// A server answers only the words of its 4lw.commands.whitelist: srvr alone, unless it is told
/// otherwise.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk word srvr")]
pub(crate) struct FourLetterWord {
    /// The word
    word: String,
}

impl FourLetterWord {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let word = &self.word;
        if word.len() != 4 || !word.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            let message = format!(
                "{word:?} does not have four letters; srvr, ruok, mntr and cons are such words"
            );
            return Err(Failure::usage(message));
        }
        let hosts = session.hosts()?;
        let mut last_error = None;
        for host in &hosts {
            let reply =
                tokio::time::timeout(REPLY_TIMEOUT, send_four_letter_word(session, host, word))
                    .await;
            let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            match reply {
                Ok(None) => {
                    last_error = Some(format!(
                        "{host} is not allowed to answer {word}; start it with a configuration file whose 4lw.commands.whitelist has the word"
                    ));
                }
                Ok(Some(reply)) => output.print(&view::FourLetterWordReply {
                    server: &host.to_string(),
                    reply: &reply,
                    show_server: hosts.len() > 1,
                })?,
                Err(error) => {
                    last_error = Some(format!(
                        "{host} does not answer: {error}; check that a server runs there"
                    ));
                }
            }
        }
        match last_error {
            None => Ok(()),
            Some(message) => Err(Failure::new(message)),
        }
    }
}

/// What the server says, up to the end of the connection; nothing if it is not allowed to answer.
pub(super) async fn send_four_letter_word(
    session: &Session,
    host: &Host,
    word: &str,
) -> io::Result<Option<Vec<u8>>> {
    let mut stream = session.open_stream(host).await?;
    stream.write_all(word.as_bytes()).await?;
    stream.flush().await?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).await?;
    let is_refused = reply
        .windows(NOT_WHITELISTED_MESSAGE.len())
        .any(|window| window == NOT_WHITELISTED_MESSAGE);
    Ok(Some(reply).filter(|_| !is_refused))
}
