//! The `queue put` command, which enqueues one item or each line of stdin.
//!
//! The lines that are already available are batched into one transaction, without waiting for more
//! input. Long inputs are therefore streamed, and lines from `tail -f` are enqueued immediately,
//! once the three bytes that could be a byte order mark have arrived.
//!
//! Each batch is sent only after the previous one has committed. After a failure, the user can
//! therefore resume from a single line number.

use std::ffi::OsString;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use zk_client::Outcome;
use zk_recipes::Error;
use zk_recipes::error::ErrorKind;

use super::{AnyQueue, Kind, QueueSpec, finish_gracefully};
use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::hold::Signals;
use crate::input::LineReader;
use crate::output::{Output, view};
use crate::session::Session;
use crate::sys::Signal;
use crate::values::parse_duration;

/// Add an item, or each line of standard input, to the queue
///
/// Lines end with LF or CRLF, and a blank line is an empty item. Lines are batched into
/// transactions. On failure, the error reports how many were enqueued.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk queue /jobs put < jobs.txt"
)]
pub(super) struct Put {
    /// Item to add; if omitted, each line of standard input is an item
    item: Option<OsString>,
    /// Priority; lower values are taken first (for --kind priority)
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i32>,
    /// Item ID without / or |, which Java programs can use for removal (for --kind id)
    #[arg(long)]
    id: Option<String>,
    /// Time until the item becomes available, such as 5s (for --kind delay)
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    delay: Option<Duration>,
}

impl Put {
    pub(super) fn reads_stdin(&self) -> bool {
        self.item.is_none()
    }

    /// Checks that the options match the queue kind.
    fn check_options(&self, kind: Kind) -> Result<(), Failure> {
        for (option, required_kind, is_given) in [
            ("--priority", Kind::Priority, self.priority.is_some()),
            ("--id", Kind::Id, self.id.is_some()),
            ("--delay", Kind::Delay, self.delay.is_some()),
        ] {
            let name = option.trim_start_matches('-');
            if is_given && kind != required_kind {
                let message = format!("{option} requires --kind {name}");
                return Err(Failure::usage(message));
            }
            if !is_given && kind == required_kind {
                let message = format!("--kind {name} requires {option}; add it after `put`");
                return Err(Failure::usage(message));
            }
        }
        Ok(())
    }

    pub(super) async fn run(
        self,
        spec: &QueueSpec<'_>,
        session: &Session,
        output: &mut Output,
    ) -> Result<(), Failure> {
        self.check_options(spec.kind)?;
        let (client, path) = (session.client()?, spec.path);
        let queue = spec.open(client)?;
        // Fail before reading any input if no server is reachable.
        client.exists(path).await?;
        let items = if let Some(item) = &self.item {
            let item = item.clone().into_encoded_bytes().into();
            self.put_batch(&queue, &[item]).await?;
            1
        } else {
            let mut progress = Progress::default();
            let result = self.put_lines(&queue, path, &mut progress).await;
            result.map_err(|failure| failure.with_note(&progress))?;
            progress.committed
        };
        Ok(output.print(&view::Put { path, items })?)
    }

    async fn put_lines(
        &self,
        queue: &AnyQueue,
        path: &str,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let mut signals = Signals::install(&[])?;
        let mut input = LineReader::open(None)?;
        loop {
            let batch = tokio::select! {
                biased;
                signal = signals.wait_for_shutdown() => return Err(interrupted_failure(path, signal)),
                batch = input.next_batch() => batch?,
            };
            if batch.is_empty() {
                return Ok(());
            }
            let result =
                finish_gracefully(&mut signals, self.put_all(queue, &batch, progress)).await;
            result.transpose()?;
            if let Some(signal) = signals.shutdown_signal() {
                return Err(interrupted_failure(path, signal));
            }
        }
    }

    /// Enqueues `items`, splitting the batch only if it is too large for one transaction.
    async fn put_all(
        &self,
        queue: &AnyQueue,
        mut items: &[Bytes],
        progress: &mut Progress,
    ) -> Result<(), Error> {
        let mut batch_size = items.len();
        while !items.is_empty() {
            let (batch, rest) = items.split_at(batch_size.min(items.len()));
            progress.in_doubt = batch.len();
            let result = self.put_batch(queue, batch).await;
            if !result
                .as_ref()
                .is_err_and(|error| error.outcome() == Outcome::Unknown)
            {
                progress.in_doubt = 0;
            }
            match result {
                Ok(()) => {
                    progress.committed += batch.len();
                    items = rest;
                }
                // The batch was rejected before it was sent, so it is safe to retry.
                Err(error) if batch.len() > 1 && is_too_large(&error) => {
                    batch_size = batch.len() / 2
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Enqueues `items` in one transaction.
    async fn put_batch(&self, queue: &AnyQueue, items: &[Bytes]) -> Result<(), Error> {
        match queue {
            AnyQueue::Plain(queue) => queue.put_all(items).await,
            AnyQueue::Simple(queue) => queue.put_all(items).await,
            AnyQueue::Priority(queue) => {
                let priority = self.priority.unwrap_or_default();
                queue.put_all(items, priority).await
            }
            AnyQueue::Delay(queue) => {
                let delay = self.delay.unwrap_or_default();
                queue.put_all(items, delay).await
            }
            AnyQueue::Id(queue) => {
                let id = self.id.as_deref().unwrap_or_default();
                queue.put_all(items, id).await
            }
        }
    }
}

fn is_too_large(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::TooLarge { .. })
}

fn interrupted_failure(path: &str, signal: Signal) -> Failure {
    let message = format!("{path}: interrupted by {signal} before the end of standard input");
    Failure::with_status(EXIT_NOT_ACQUIRED, message)
}

/// The number of input lines enqueued so far, for error messages.
#[derive(Debug, Default)]
struct Progress {
    committed: usize,
    /// The number of additional lines that were sent but not confirmed. They may or may not have
    /// been enqueued.
    in_doubt: usize,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            committed,
            in_doubt,
        } = self;
        match committed {
            0 if *in_doubt > 0 => write!(f, "no lines are known to have been enqueued")?,
            0 => write!(f, "no lines were enqueued")?,
            1 => write!(f, "the first line was enqueued")?,
            _ => write!(f, "the first {committed} lines were enqueued")?,
        }
        match in_doubt {
            0 => write!(f, "; resume from line {}", committed + 1),
            1 => write!(f, "; the next line may have been enqueued"),
            _ => write!(
                f,
                "; the next {in_doubt} lines may have been enqueued (all or none)"
            ),
        }
    }
}
