//! Producers and consumers for Curator's queue recipes.

use std::fmt;
use std::time::Duration;

use tokio::sync::mpsc;

use super::{CuratorClient, lock};
use crate::wait::{WAIT_TIMEOUT, with_timeout};

/// The type of a Curator queue.
///
/// Some variants also hold the priority, due time or id to use when enqueuing an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue<'q> {
    /// `DistributedQueue`.
    Plain,
    /// `DistributedPriorityQueue`, with the item's priority.
    Priority(i32),
    /// `DistributedDelayQueue`, with the item's due time in milliseconds since the Unix epoch.
    Delay(u64),
    /// `DistributedIdQueue`, with the item's id.
    Id(&'q str),
    /// `SimpleDistributedQueue`.
    Simple,
}

impl Queue<'_> {
    fn kind(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Priority(_) => "priority",
            Self::Delay(_) => "delay",
            Self::Id(_) => "id",
            Self::Simple => "simple",
        }
    }
}

/// Formats the item's priority, due time or id as an argument for the `put` command.
impl fmt::Display for Queue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain | Self::Simple => f.write_str("-"),
            Self::Priority(priority) => priority.fmt(f),
            Self::Delay(time) => time.fmt(f),
            Self::Id(id) => f.write_str(id),
        }
    }
}

/// The items delivered to a Curator consumer.
///
/// The consumer throws an exception for items that start with `bad`. It processes all other items
/// immediately.
#[derive(Debug)]
pub struct Items(mpsc::UnboundedReceiver<String>);

impl Items {
    /// Waits for the next item.
    ///
    /// # Panics
    /// If no item arrives within [`WAIT_TIMEOUT`].
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn next(&mut self) -> String {
        let item = with_timeout(self.0.recv()).await;
        item.expect("the client and the Curator JVM are alive")
    }

    /// Returns the next item if one has already arrived.
    pub fn try_next(&mut self) -> Option<String> {
        self.0.try_recv().ok()
    }
}

impl CuratorClient {
    /// Enqueues `items`, which must not contain spaces.
    ///
    /// If there is more than one item, they are stored in a single node with `putMulti`.
    /// [`Queue::Id`] and [`Queue::Simple`] do not support this.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn put(&self, queue: Queue<'_>, path: &str, items: &[&str]) {
        let items = items.join(" ");
        let command = format!("put {} {path} {queue} {items}", queue.kind());
        self.call(&command, "put").await;
    }

    /// Starts a consumer for the queue at `path`. The consumer runs until the client is dropped.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The consumer starts even if the future is dropped.
    pub async fn consume(&self, queue: Queue<'_>, path: &str, lock_path: &str) -> Items {
        let (sender, items) = mpsc::unbounded_channel();
        lock(&self.curator.listeners)
            .items
            .insert(self.name.clone(), sender);
        let command = format!("consume {} {path} {lock_path}", queue.kind());
        self.call(&command, "consuming").await;
        Items(items)
    }

    /// Takes an item from a `SimpleDistributedQueue`. Returns `None` if no item is available within
    /// `timeout`.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// If the future is dropped, an item may still be removed from the queue.
    pub async fn take(&self, path: &str, timeout: Duration) -> Option<String> {
        let command = format!("take {path} {}", timeout.as_millis());
        let reply =
            tokio::time::timeout(timeout + WAIT_TIMEOUT, self.send_and_wait(&command)).await;
        let reply = reply.unwrap_or_else(|_| {
            panic!(
                "{}: timed out waiting for a reply to `{command}`",
                self.name
            )
        });
        match reply.strip_prefix("took ") {
            Some(item) => Some(item.to_owned()),
            None if reply == "timeout" => None,
            None => panic!("{}: unexpected reply to `{command}`: `{reply}`", self.name),
        }
    }

    /// Removes the items with the given id from a `DistributedIdQueue` and returns how many were
    /// removed.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn remove(&self, path: &str, id: &str) -> u32 {
        let removed = self.call(&format!("remove {path} {id}"), "removed").await;
        removed.parse().expect("count is an integer")
    }
}
