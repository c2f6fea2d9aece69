//! `queue`: items that some processes put and others take, on the same nodes as Java Curator.
//!
//! Here are the kinds of queues, and what all actions have in common. [`put`] and [`take`] say when an item is in the queue, and when it is
//! not any more.

mod put;
mod take;

use std::pin::pin;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use zk_client::Client;
use zk_recipes::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, DistributedQueue, Error,
    QueueConsumer, QueuedItem, SimpleDistributedQueue,
};

use crate::failure::Failure;
use crate::hold::Signals;
use crate::output::{Output, view};
use crate::session::Session;

/// How long somebody who asked for the end waits for the answer to what was begun.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Put items into a queue of work, take them out, or look at the first ones
///
/// An item is a line of text, or any bytes. Java programs can use the same queue with Curator's
/// DistributedQueue, DistributedPriorityQueue, DistributedDelayQueue, DistributedIdQueue and
/// SimpleDistributedQueue. All who use a queue must name the same kind.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk queue /jobs take --count 10 > jobs.txt"
)]
pub(crate) struct Queue {
    /// The path of the queue
    path: String,
    /// What decides who comes first
    #[arg(long, global = true, value_enum, default_value_t)]
    kind: Kind,
    /// Where consumers say which items they have, as Java's lockPath does [default: the queue's path with -locks behind it]
    #[arg(long, global = true, value_name = "PATH")]
    lock_path: Option<String>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// The oldest item comes first
    #[default]
    Plain,
    /// The item with the smallest --priority comes first
    Priority,
    /// An item comes when its --delay is over
    Delay,
    /// As plain, and each item has an --id
    Id,
    /// The queue of ZooKeeper's own recipes: as plain, but an item is out of it before it is printed
    Simple,
}

#[derive(Debug, Subcommand)]
enum Action {
    Put(put::Put),
    Take(take::Take),
    /// Print the first item, or several, which stay in the queue
    ///
    /// Somebody may be at work on them. If there is none, the exit status is 1.
    #[command(after_help = "Example: zk queue /jobs-aside peek --count 10")]
    Peek {
        /// How many items to print at most, each on a line of its own
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
    },
}

impl Queue {
    /// Whether the items are lines of standard input.
    pub(super) fn reads_stdin(&self) -> bool {
        matches!(&self.action, Action::Put(put) if put.reads_stdin())
    }

    /// Whether it waits for items, and minds signals meanwhile.
    pub(super) fn is_take(&self) -> bool {
        matches!(&self.action, Action::Take(_))
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let spec = QueueSpec {
            path: &self.path,
            lock_path: self.lock_path.as_deref(),
            kind: self.kind,
        };
        match self.action {
            Action::Put(put) => put.run(&spec, session, output).await,
            _ if spec.kind == Kind::Simple && spec.lock_path.is_some() => {
                let message = "a queue of --kind simple has no --lock-path";
                Err(Failure::usage(message.to_owned()))
            }
            Action::Take(take) => take.run(&spec, session, output).await,
            Action::Peek { count } => {
                let queue = spec.open(session.client()?)?;
                let items = queue.peek_many(count as usize).await?;
                if items.is_empty() {
                    let message = "there is no item; take waits for one";
                    return Err(Failure::new(format!("{}: {message}", self.path)));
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

/// Which queue the user names.
#[derive(Debug)]
struct QueueSpec<'a> {
    path: &'a str,
    lock_path: Option<&'a str>,
    kind: Kind,
}

/// A queue of any kind.
#[derive(Debug)]
enum AnyQueue {
    Plain(DistributedQueue),
    Priority(DistributedPriorityQueue),
    Delay(DistributedDelayQueue),
    Id(DistributedIdQueue),
    Simple(SimpleDistributedQueue),
}

impl QueueSpec<'_> {
    /// Sends nothing.
    fn open(&self, client: &Client) -> Result<AnyQueue, Error> {
        macro_rules! open {
            ($queue:ident) => {{
                let builder = $queue::builder(client, self.path);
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

/// Finishes what was begun, but soon if a signal asks for the end, and at once if a second one does. `None`: nobody knows what came of it.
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
