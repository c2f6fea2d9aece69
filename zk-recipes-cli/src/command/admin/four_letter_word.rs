//! The `4lw` command, which sends a four-letter word to each server's client port.
//!
//! The command does not create a session.

use std::future::pending;
use std::io;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zk_client::{Host, Transport};

use crate::failure::{Failure, is_tls_mismatch};
use crate::output::{Output, view};
use crate::session::Session;

/// How long to wait for each server's reply, including the time to connect.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a session may take to start before the servers are checked for TLS errors.
const TLS_CHECK_DELAY: Duration = Duration::from_millis(300);
/// The error text that a server sends if a four-letter word is not whitelisted.
const NOT_WHITELISTED_MESSAGE: &[u8] = b"is not executed because it is not in the whitelist";
/// The record type and major version of a TLS alert.
const TLS_ALERT_PREFIX: [u8; 2] = [0x15, 0x03];

/// Send a four-letter word (srvr, ruok, mntr, ...) to every server
///
/// A server only accepts the words in its 4lw.commands.whitelist setting, which by default contains
/// only srvr.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk 4lw srvr")]
pub(crate) struct FourLetterWord {
    /// Four-letter word to send, such as srvr, ruok, mntr or cons
    word: String,
}

impl FourLetterWord {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let word = &self.word;
        if word.len() != 4 || !word.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            let message = format!(
                "{word:?} is not a four-letter word; expected one such as srvr, ruok, mntr or cons"
            );
            return Err(Failure::usage(message));
        }
        let hosts = session.hosts()?;
        let requests = hosts
            .iter()
            .map(|host| send_with_timeout(session, host, word, REPLY_TIMEOUT));
        let mut errors = Vec::new();
        for (host, reply) in hosts.iter().zip(join_all(requests).await) {
            match reply {
                Ok(None) => errors.push(format!("{host} {}", not_allowed_message(word))),
                Ok(Some(reply)) => output.print(&view::FourLetterWordReply {
                    server: &host.to_string(),
                    reply: &reply,
                    show_server: hosts.len() > 1,
                })?,
                // A TLS error already includes its remedy.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    errors.push(format!("no response from {host}: {error}"));
                }
                Err(error) => errors.push(format!(
                    "no response from {host}: {error}; check that the server is running"
                )),
            }
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(errors.join("; ")))
        }
    }
}

/// Completes if the session cannot start because TLS fails with every address of every host.
///
/// The client would retry until its connection timeout, which suits a service whose certificates
/// are being replaced, but not a command.
pub(crate) async fn wait_for_tls_failure(session: &Session) -> Failure {
    loop {
        tokio::time::sleep(TLS_CHECK_DELAY).await;
        match session.is_starting() {
            None => {}
            Some(true) => break,
            Some(false) => return pending().await,
        }
    }
    // The client has started, so its settings are valid.
    let hosts = session.hosts().unwrap_or_default();
    let errors = join_all(hosts.iter().map(|host| tls_error(session, host))).await;
    match errors.into_iter().collect::<Option<Vec<_>>>() {
        Some(errors) if session.is_starting() == Some(true) => Failure::unreachable(format!(
            "failed to connect to any server: {}",
            errors.join("; ")
        )),
        _ => pending().await,
    }
}

/// Returns the TLS error of `host`, unless one of its addresses works or fails for another reason.
async fn tls_error(session: &Session, host: &Host) -> Option<String> {
    let addresses = zk_client::__private::resolve(host).await;
    let mut reason = None;
    for index in 0..addresses.ok()?.len() {
        // With TLS 1.3, only a read shows that the server has rejected the client's certificate.
        let reply = async { exchange(session.open_stream(host, index).await?, "srvr").await };
        let error = tokio::time::timeout(REPLY_TIMEOUT, reply)
            .await
            .ok()?
            .err()?;
        reason = Some(Some(format!("{host}: {error}")).filter(|text| is_tls_mismatch(text))?);
    }
    reason
}

/// Explains that a server refused `word`, and how to enable it.
pub(super) fn not_allowed_message(word: &str) -> String {
    format!(
        "does not allow {word}; add it to 4lw.commands.whitelist in the server's configuration \
         file and restart the server"
    )
}

/// Like [`send_four_letter_word`], but fails if the reply is incomplete after `timeout`.
pub(super) async fn send_with_timeout(
    session: &Session,
    host: &Host,
    word: &str,
    timeout: Duration,
) -> io::Result<Option<Vec<u8>>> {
    let reply = tokio::time::timeout(timeout, send_four_letter_word(session, host, word)).await;
    reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends `word` to `host` and reads the reply until EOF. Returns `None` if the word is not on the
/// server's whitelist.
pub(crate) async fn send_four_letter_word(
    session: &Session,
    host: &Host,
    word: &str,
) -> io::Result<Option<Vec<u8>>> {
    exchange(session.open_stream(host, 0).await?, word).await
}

async fn exchange(mut stream: Box<dyn Transport>, word: &str) -> io::Result<Option<Vec<u8>>> {
    stream.write_all(word.as_bytes()).await?;
    stream.flush().await?;
    let mut reply = Vec::new();
    let read = stream.read_to_end(&mut reply).await;
    if reply.starts_with(&TLS_ALERT_PREFIX) {
        let message = "this port requires TLS, so configure a trust store (ZK_TLS_CA_FILE)";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    read?;
    let is_refused = reply
        .windows(NOT_WHITELISTED_MESSAGE.len())
        .any(|window| window == NOT_WHITELISTED_MESSAGE);
    Ok((!is_refused).then_some(reply))
}
