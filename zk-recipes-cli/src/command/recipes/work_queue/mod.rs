//! The `queue` command: work queues that interoperate with Apache Curator.
//!
//! This module defines the queue kinds and the code shared by all actions. See [`put`] and [`take`]
//! for exactly when an item enters and leaves the queue.

mod put;
mod retry;
mod take;

use std::pin::pin;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use zk_client::Client;
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueConsumer, QueuedItem,
    SimpleDistributedQueue,
};
use zk_recipes::{DistributedQueue, Error};

use crate::failure::{Failure, FailureKind};
use crate::hold::Signals;
use crate::output::{Output, view};
use crate::session::Session;

/// How long an in-flight operation may take to finish after a shutdown signal.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Add, take, inspect or retry items in a work queue
///
/// An item is a line of text or arbitrary bytes. Java programs can share the queue through
/// Curator's DistributedQueue, DistributedPriorityQueue, DistributedDelayQueue, DistributedIdQueue
/// or SimpleDistributedQueue. All users of a queue must specify the same kind.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk queue /jobs take --count 10 > jobs.txt"
)]
pub(crate) struct Queue {
    /// Path of the queue
    path: String,
    /// Queue kind, which determines the order of items
    #[arg(long, global = true, value_enum, default_value_t)]
    kind: Kind,
    /// Parent path for item locks [default: queue path + "-locks"]
    ///
    /// Corresponds to Curator's lockPath.
    #[arg(long, global = true, value_name = "PATH")]
    lock_path: Option<String>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// First in, first out
    #[default]
    Plain,
    /// Items with the lowest --priority value are taken first
    Priority,
    /// Items become available once their --delay has elapsed
    Delay,
    /// Like plain, but each item has an --id
    Id,
    /// ZooKeeper's FIFO queue recipe; removes items before printing them
    Simple,
}

#[derive(Debug, Subcommand)]
enum Action {
    Put(put::Put),
    Take(take::Take),
    /// Print the first items without removing them
    ///
    /// Includes items that a consumer is processing. Exits with status 1 if there are no items.
    ///
    /// Dead letters have the same --kind as their queue.
    #[command(after_help = "Example: zk queue /jobs-dead-letters peek --count 10")]
    Peek {
        /// Maximum number of items to print, one per line
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
    },
    Retry(retry::Retry),
}

impl Queue {
    pub(crate) fn reads_stdin(&self) -> bool {
        matches!(&self.action, Action::Put(put) if put.reads_stdin())
    }

    /// Returns whether the action is `take`, which handles signals itself while it waits.
    pub(crate) fn is_take(&self) -> bool {
        matches!(&self.action, Action::Take(_))
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let spec = QueueSpec {
            path: &self.path,
            lock_path: self.lock_path.as_deref(),
            kind: self.kind,
        };
        match self.action {
            Action::Put(put) => put.run(&spec, session, output).await,
            _ if spec.kind == Kind::Simple && spec.lock_path.is_some() => {
                let message = "--lock-path cannot be used with --kind simple";
                Err(Failure::usage(message.to_owned()))
            }
            Action::Take(take) => take.run(&spec, session, output).await,
            Action::Retry(_) if spec.lock_path.is_some() => Err(Failure::usage(
                "--lock-path cannot be used with retry, which sees only the claims under \
                 PATH-dead-letters-locks; stop any consumer of the dead letters that uses another",
            )),
            Action::Retry(retry) => retry.run(spec.path, session, output).await,
            Action::Peek { count } => {
                let queue = spec.open(session.client()?)?;
                let items = queue.peek_many(count as usize).await?;
                if items.is_empty() {
                    let message = "no items in the queue; use `take` to wait for one";
                    return Err(Failure::new(format!("{}: {message}", self.path))
                        .with_kind(FailureKind::Negative));
                }
                let path = spec.path;
                for item in &items {
                    output.print(&view::Item::peeked(path, item))?;
                }
                Ok(())
            }
        }
    }
}

/// The path and options of the queue, as given on the command line.
#[derive(Debug)]
struct QueueSpec<'a> {
    path: &'a str,
    lock_path: Option<&'a str>,
    kind: Kind,
}

#[derive(Debug)]
enum AnyQueue {
    Plain(DistributedQueue),
    Priority(DistributedPriorityQueue),
    Delay(DistributedDelayQueue),
    Id(DistributedIdQueue),
    Simple(SimpleDistributedQueue),
}

impl QueueSpec<'_> {
    /// Creates the queue handle without contacting the server.
    fn open(&self, client: &Client) -> Result<AnyQueue, Error> {
        macro_rules! open {
            ($queue:ident) => {{
                // An item that could not be printed is not at fault, so do not delay it.
                let builder = $queue::builder(client, self.path)
                    .redelivery_backoff(Duration::ZERO, Duration::ZERO);
                match self.lock_path {
                    Some(path) => builder.lock_path(path),
                    None => builder,
                }
                .build()?
            }};
        }
        Ok(match self.kind {
            Kind::Plain => AnyQueue::Plain(open!(DistributedQueue)),
            Kind::Priority => AnyQueue::Priority(open!(DistributedPriorityQueue)),
            Kind::Delay => AnyQueue::Delay(open!(DistributedDelayQueue)),
            Kind::Id => AnyQueue::Id(open!(DistributedIdQueue)),
            Kind::Simple => AnyQueue::Simple(SimpleDistributedQueue::new(client, self.path)?),
        })
    }
}

impl AnyQueue {
    async fn peek_many(&self, count: usize) -> Result<Vec<QueuedItem>, Error> {
        match self {
            Self::Plain(queue) => queue.peek_many(count).await,
            Self::Priority(queue) => queue.peek_many(count).await,
            Self::Delay(queue) => queue.peek_many(count).await,
            Self::Id(queue) => queue.peek_many(count).await,
            Self::Simple(queue) => queue.peek_many(count).await,
        }
    }

    fn consume(&self) -> QueueConsumer {
        match self {
            Self::Plain(queue) => queue.consume(),
            Self::Priority(queue) => queue.consume(),
            Self::Delay(queue) => queue.consume(),
            Self::Id(queue) => queue.consume(),
            Self::Simple(queue) => queue.consume_at_most_once(),
        }
    }
}

/// Waits for `work` to finish. After a shutdown signal, waits for at most [`GRACE_PERIOD`].
///
/// Returns `None` if the grace period elapses or a second signal arrives. The outcome of `work` is
/// then unknown.
async fn finish_gracefully<T>(signals: &mut Signals, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        result = &mut work => return Some(result),
        _ = signals.wait_for_shutdown() => {}
    }
    tokio::select! {
        biased;
        result = work => Some(result),
        _ = signals.wait_for_shutdown() => None,
        () = tokio::time::sleep(GRACE_PERIOD) => None,
    }
}
