//! Output formatting for work queue items.

use std::time::SystemTime;

use bytes::Bytes;
use serde_json::{Value, json};
use zk_recipes::queues::{Delivery, QueuedItem};

use super::timestamp::Timestamp;
use super::{View, with_bytes};

/// A queue item and its metadata, such as its priority or ID.
#[derive(Debug)]
pub(crate) struct Item<'a> {
    path: &'a str,
    node: &'a str,
    data: &'a Bytes,
    id: Option<&'a str>,
    priority: Option<i32>,
    due: Option<SystemTime>,
}

impl<'a> Item<'a> {
    /// Creates an `Item` from a delivery that was taken from the queue at `path`.
    pub(crate) fn taken(path: &'a str, item: &'a Delivery) -> Self {
        Self {
            path,
            node: item.node(),
            data: item.data(),
            id: item.id(),
            priority: item.priority(),
            due: item.due(),
        }
    }

    /// Creates an `Item` for an entry that is still in the queue at `path`.
    pub(crate) fn peeked(path: &'a str, item: &'a QueuedItem) -> Self {
        Self {
            path,
            node: &item.node,
            data: &item.data,
            id: item.id.as_deref(),
            priority: item.priority,
            due: item.due,
        }
    }
}

impl View for Item<'_> {
    fn text(&self) -> Vec<u8> {
        [self.data, &b"\n"[..]].concat()
    }

    fn json(&self) -> Value {
        let mut value = json!({ "path": self.path, "node": self.node });
        if let Some(id) = self.id {
            value["id"] = id.into();
        }
        if let Some(priority) = self.priority {
            value["priority"] = priority.into();
        }
        if let Some(due) = self.due {
            let since_epoch = due.duration_since(SystemTime::UNIX_EPOCH);
            let ms = since_epoch.unwrap_or_default().as_millis();
            value["due"] = Timestamp(ms.try_into().unwrap_or(i64::MAX))
                .to_string()
                .into();
        }
        with_bytes(value, "data", self.data)
    }
}

/// The result of `queue put`. The JSON output shows how many items were added, and the text output
/// is empty.
#[derive(Debug)]
pub(crate) struct Put<'a> {
    pub(crate) path: &'a str,
    pub(crate) items: usize,
}

impl View for Put<'_> {
    fn text(&self) -> Vec<u8> {
        Vec::new()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "items": self.items })
    }
}

/// The result of `queue retry`.
#[derive(Debug)]
pub(crate) struct Retried<'a> {
    pub(crate) path: &'a str,
    pub(crate) moved: usize,
    pub(crate) claimed: usize,
}

impl View for Retried<'_> {
    fn text(&self) -> Vec<u8> {
        let Self { moved, claimed, .. } = self;
        match claimed {
            0 => format!("{moved} put back\n").into(),
            _ => format!("{moved} put back, {claimed} left to their consumers\n").into(),
        }
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "items": self.moved, "claimed": self.claimed })
    }
}
