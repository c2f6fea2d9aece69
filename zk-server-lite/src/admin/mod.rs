//! Four-letter-word commands, and the [`http`] ports that report the same data.
//!
//! The output matches Apache ZooKeeper's exactly, because scripts parse it.

mod conf;
#[cfg_attr(not(feature = "http"), path = "http_disabled.rs")]
pub(crate) mod http;
mod metrics;
mod stats;
mod status;
mod watches;

use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use crate::config::Word;
use crate::net::client::WordHandler;
use crate::runtime::conn_handle::ConnHandle;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;

/// A slow command and the connection that sent it. Each connection has at most one.
type SlowCommand = (Arc<ConnHandle>, Word);

/// Returns the poller's handler for four-letter words.
///
/// Commands that can produce a lot of output or access the file system are queued for a task on
/// `runtime`, so that the poller can keep serving other connections.
pub(crate) fn start(shared: &Arc<Shared>, runtime: &Runtime) -> WordHandler {
    let (slow_tx, slow_rx) = mpsc::unbounded_channel();
    runtime.spawn(run_slow_commands(Arc::clone(shared), slow_rx));
    Box::new(move |shared, conn, word, argument| {
        use Word::*;
        if matches!(word, Stat | Cons | Crst | Dirs | Dump | Wchc | Wchp | Mntr) {
            return (slow_tx.send((Arc::clone(conn), word))).map_err(|_| ShuttingDown);
        }
        respond(shared, conn, word, argument)
    })
}

/// Executes a command on the calling thread, sends its response and closes the connection.
pub(crate) fn respond(
    shared: &Shared,
    conn: &Arc<ConnHandle>,
    word: Word,
    argument: Option<i64>,
) -> Result<(), ShuttingDown> {
    conn.push(BytesMut::from(execute(shared, word, argument)?.as_bytes()));
    conn.close();
    conn.flush();
    Ok(())
}

/// Runs queued slow commands one at a time on the blocking thread pool, until shutdown.
async fn run_slow_commands(shared: Arc<Shared>, mut queue: mpsc::UnboundedReceiver<SlowCommand>) {
    let _guard = shared.shutdown.panic_guard("four-letter word task");
    while let Some((conn, word)) = queue.recv().await {
        let (task_shared, task_conn) = (Arc::clone(&shared), Arc::clone(&conn));
        let job = move || respond(&task_shared, &task_conn, word, None);
        // Use a separate task, because `spawn_blocking` panics if the OS cannot create a thread.
        let result = tokio::spawn(async move { tokio::task::spawn_blocking(job).await }).await;
        match result {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(ShuttingDown))) => return,
            Ok(Err(error)) => std::panic::resume_unwind(error.into_panic()),
            Err(_) => {
                // The queued job holds a handle to the socket until a thread becomes available.
                // Shut the socket down explicitly so that the client does not have to wait.
                conn.shutdown_socket();
                let now = shared.clock.now();
                if shared
                    .log_limiter
                    .should_log("four-letter word thread spawn failure", now)
                {
                    tracing::warn!(
                        word = word.name(),
                        "failed to spawn a thread for a four-letter word; closing the connection"
                    );
                }
            }
        }
    }
}

/// The version string in four-letter-word output.
///
/// Scripts parse this string, so it starts with the Apache ZooKeeper release that this server
/// emulates.
const VERSION: &str = concat!(
    "3.9.3-zk-server-lite-",
    env!("CARGO_PKG_VERSION"),
    ", built on 2024-10-17 23:21 UTC"
);

const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests";

/// Executes a command and returns its complete response.
fn execute(shared: &Shared, word: Word, argument: Option<i64>) -> Result<String, ShuttingDown> {
    // Read-only clients use `isro` to find a read-write server.
    let is_implied = matches!(word, Word::Isro) && shared.config.read_only_mode;
    if !is_implied && !shared.config.four_letter_words.allows(word.name()) {
        return Ok(format!(
            "{} is not executed because it is not in the whitelist.\n",
            word.name()
        ));
    }
    let works_without_quorum = matches!(
        word,
        Word::Ruok | Word::Envi | Word::Gtmk | Word::Stmk | Word::Isro
    );
    if !works_without_quorum && !shared.lock()?.engine.accepts_requests() {
        return Ok(format!("{NOT_SERVING}\n"));
    }
    let start = Instant::now();
    let text = match word {
        Word::Ruok => "imok".to_owned(),
        Word::Isro if shared.lock()?.engine.is_serving() => "rw".to_owned(),
        Word::Isro if shared.lock()?.engine.is_read_only() => "ro".to_owned(),
        Word::Isro => "null".to_owned(),
        Word::Srvr => stats::srvr(shared)?,
        Word::Stat => stats::stat(shared)?,
        Word::Cons => stats::cons(shared)?,
        Word::Crst => {
            stats::reset_connections(shared)?;
            "Connection stats reset.\n".to_owned()
        }
        Word::Srst => {
            metrics::reset(shared)?;
            "Server stats reset.\n".to_owned()
        }
        Word::Conf => conf::conf(shared),
        Word::Envi => conf::envi(),
        Word::Dirs => conf::dirs(&shared.config),
        Word::Dump => watches::dump(shared)?,
        Word::Wchs => watches::wchs(shared)?,
        Word::Wchc => watches::wchc(shared)?,
        Word::Wchp => watches::wchp(shared)?,
        Word::Gtmk => shared.metrics.trace_mask().to_string(),
        Word::Stmk => {
            let mask = argument.unwrap_or_default();
            shared.metrics.set_trace_mask(mask);
            mask.to_string()
        }
        Word::Hash => stats::hash(shared)?,
        Word::Mntr => metrics::mntr(shared)?,
    };
    tracing::debug!(
        word = word.name(),
        took_us = start.elapsed().as_micros() as u64,
        "executed four-letter word"
    );
    Ok(text)
}
