//! `queue put`: one item, or each line of standard input.
//!
//! Lines that have come already share a transaction. So the first lines of a long input are in the queue before its last ones are read, and
//! whoever follows a log sees each line at once. The lines go into the queue in their order, and none before the last one is known to be
//! there: so one number says where to go on after a failure.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use nix::sys::signal::Signal;
use zk_client::Outcome;
use zk_recipes::{Error, ErrorKind};

use super::{AnyQueue, Kind, QueueSpec, finish_gracefully};
use crate::arguments::parse_duration;
use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::hold::Signals;
use crate::input::LineReader;
use crate::output::{Output, view};
use crate::session::Session;

/// Put an item at the end of the queue, or each line of standard input
///
/// Many lines share a transaction. If some cannot be put, the error says how many are in the queue.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk queue /jobs put < jobs.txt"
)]
pub(super) struct Put {
    /// The item; without it, each line of standard input is one
    item: Option<OsString>,
    /// The smallest number comes first; for --kind priority
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i32>,
    /// By which Java programs can remove the item; for --kind id
    #[arg(long)]
    id: Option<String>,
    /// Nobody gets the item before this time is over (500ms, 5s, 2m); for --kind delay
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    delay: Option<Duration>,
}

impl Put {
    pub(super) fn reads_stdin(&self) -> bool {
        self.item.is_none()
    }

    /// The options must be those of the kind.
    fn check_options(&self, kind: Kind) -> Result<(), Failure> {
        for (option, required_kind, is_given) in [
            ("--priority", Kind::Priority, self.priority.is_some()),
            ("--id", Kind::Id, self.id.is_some()),
            ("--delay", Kind::Delay, self.delay.is_some()),
        ] {
            let name = option.trim_start_matches('-');
            if is_given && kind != required_kind {
                let message =
                    format!("{option} is for queues of another kind; write --kind {name}");
                return Err(Failure::usage(message));
            }
            if !is_given && kind == required_kind {
                let message =
                    format!("each item of such a queue needs {option}; write it behind put");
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
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let items = if let Some(item) = &self.item {
            let item = item.clone().into_vec().into();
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

    /// With as few transactions as can hold them.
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
            let client_error = result.as_ref().err().and_then(Error::client_error);
            if client_error.is_none_or(|error| error.outcome() != Outcome::Unknown) {
                progress.in_doubt = 0;
            }
            match result {
                Ok(()) => {
                    progress.committed += batch.len();
                    items = rest;
                }
                // Nothing was sent.
                Err(error) if batch.len() > 1 && is_too_large(&error) => {
                    batch_size = batch.len() / 2
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// In one transaction.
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
    let message = format!("{path}: {signal} came before the end of standard input");
    Failure::with_status(EXIT_NOT_ACQUIRED, message)
}

/// How many lines are in the queue.
#[derive(Debug, Default)]
struct Progress {
    committed: usize,
    /// So many behind them may be.
    in_doubt: usize,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            committed,
            in_doubt,
        } = self;
        match committed {
            0 => write!(f, "no line is in the queue")?,
            1 => write!(f, "the first line is in the queue")?,
            _ => write!(f, "the first {committed} lines are in the queue")?,
        }
        match in_doubt {
            0 => write!(f, "; go on with line {}", committed + 1),
            1 => write!(f, ", but the next one may be"),
            _ => write!(f, ", but the next {in_doubt} may be, all of them or none"),
        }
    }
}
