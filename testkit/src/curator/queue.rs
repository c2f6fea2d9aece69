//! Curator's queues of work: clients that put items, and consumers that tell which ones they get.

use std::fmt;
use std::time::Duration;

use tokio::sync::mpsc;

use super::{CuratorClient, lock};
use crate::wait::{WAIT_TIMEOUT, with_timeout};

/// Curator's queues, with what is said of an item when it is put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue<'q> {
    /// `DistributedQueue`.
    Plain,
    /// `DistributedPriorityQueue`.
    Priority(i32),
    /// `DistributedDelayQueue`, with milliseconds since 1970.
    Delay(u64),
    /// `DistributedIdQueue`.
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

/// As a command names it when an item is put.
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

/// The items that a consumer of Curator gets. The work on one whose text begins with `bad` fails; on others it takes no time.
#[derive(Debug)]
pub struct Items(mpsc::UnboundedReceiver<String>);

impl Items {
    /// The next one.
    ///
    /// # Panics
    /// When there is none in time.
    ///
    /// # Cancellation
    /// Safe.
    pub async fn next(&mut self) -> String {
        let item = with_timeout(self.0.recv()).await;
        item.expect("the client and the Java process live")
    }

    /// One that has come already.
    pub fn try_next(&mut self) -> Option<String> {
        self.0.try_recv().ok()
    }
}

impl CuratorClient {
    /// Puts items, without a space in them: several of them into one node, as `putMulti` does, which queues with ids and simple ones do not
    /// have.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn put(&self, queue: Queue<'_>, path: &str, items: &[&str]) {
        let items = items.join(" ");
        let command = format!("put {} {path} {queue} {items}", queue.kind());
        self.call(&command, "put").await;
    }

    /// Consumes a queue of this kind until the client is dropped.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It consumes nevertheless.
    pub async fn consume(&self, queue: Queue<'_>, path: &str, lock_path: &str) -> Items {
        let (sender, items) = mpsc::unbounded_channel();
        lock(&self.curator.listeners)
            .items
            .insert(self.name.clone(), sender);
        let command = format!("consume {} {path} {lock_path}", queue.kind());
        self.call(&command, "consuming").await;
        Items(items)
    }

    /// Takes an item out of a `SimpleDistributedQueue`; `None` if there is none within `timeout`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// An item may be taken nevertheless.
    pub async fn take(&self, path: &str, timeout: Duration) -> Option<String> {
        let command = format!("take {path} {}", timeout.as_millis());
        let reply =
            tokio::time::timeout(timeout + WAIT_TIMEOUT, self.send_and_wait(&command)).await;
        let reply = reply.unwrap_or_else(|_| panic!("{}: no answer to `{command}`", self.name));
        match reply.strip_prefix("took ") {
            Some(item) => Some(item.to_owned()),
            None if reply == "timeout" => None,
            None => panic!("{}: `{command}` is answered by `{reply}`", self.name),
        }
    }

    /// Removes the items with this id from a `DistributedIdQueue`; returns how many there were.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn remove(&self, path: &str, id: &str) -> u32 {
        let removed = self.call(&format!("remove {path} {id}"), "removed").await;
        removed.parse().expect("a number")
    }
}
