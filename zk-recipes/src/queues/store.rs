//! The storage layer for queues, which adds, counts, reads and removes items.
//!
//! Invariants:
//!
//! * A batch of items is added atomically.
//! * A lost reply never causes an item to be added twice.
//! * A producer never adds items to a queue that it knows is full.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use zk_client::{Client, CreateMode, ErrorCode};
use zk_proto::{ZPath, ZPathBuf};

use super::acks::BackgroundAcks;
use super::envelope;
use super::failures::Failures;
use super::names::{self, ItemKey, Kind};
use crate::error::{Error, ErrorKind, QueueError};
use crate::kit::cache::children::child_path;
use crate::kit::cache::persistent_watch::{ManagedWatch, WatchScope};
use crate::kit::commit_marker::CommitMarkers;
use crate::kit::node::MAX_DATA_BYTES;

/// The estimated size that each item adds to a multi request, excluding the item's data and path.
const OP_OVERHEAD_BYTES: usize = 100;

/// An item to be added to a queue.
#[derive(Clone, Debug)]
pub(super) struct NewItem {
    /// The node name without its sequence number.
    pub(super) name: Arc<str>,
    pub(super) data: Bytes,
}

/// The queue state shared by producers and consumers.
#[derive(Debug)]
pub(super) struct ItemStore {
    /// The client used to add and remove items. It retries requests indefinitely while
    /// disconnected.
    pub(super) client: Client,
    /// The client for read-only queries. It retries requests only for a limited time.
    pub(super) query_client: Client,
    pub(super) kind: Kind,
    pub(super) path: ZPathBuf,
    pub(super) lock_path: ZPathBuf,
    pub(super) dead_letter_path: ZPathBuf,
    pub(super) max_items: Option<u32>,
    pub(super) commit_markers: CommitMarkers,
    pub(super) acks: BackgroundAcks,
    pub(super) failures: Failures,
}

impl ItemStore {
    pub(super) fn item_path(&self, key: &ItemKey) -> String {
        child_path(self.path(), &key.name)
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    pub(super) fn request_error(&self, error: zk_client::Error) -> Error {
        Error::from_client(&self.path, error)
    }

    /// Encodes a single item as node data.
    pub(super) fn encode(&self, item: &Bytes) -> Bytes {
        if self.kind.has_envelope() {
            envelope::encode([item])
        } else {
            item.clone()
        }
    }

    /// Decodes a node's data into queue items. Returns an error message if the data is invalid.
    pub(super) fn decode(&self, data: Bytes) -> Result<Vec<Bytes>, &'static str> {
        if self.kind.has_envelope() {
            envelope::decode(data)
        } else {
            Ok(vec![data])
        }
    }

    /// Creates the queue path and the lock path as persistent nodes.
    ///
    /// As in Curator, missing parents are created as container nodes.
    pub(super) async fn create_paths(&self) -> Result<(), zk_client::Error> {
        for path in [&self.path, &self.lock_path] {
            create_path(&self.client, path).await?;
        }
        Ok(())
    }

    /// Estimates the size, in bytes, of a request that adds `items` to the queue.
    pub(super) fn request_size(&self, items: &[NewItem]) -> usize {
        let size = |item: &NewItem| {
            let path = self.path.as_str().len() + item.name.len();
            item.data.len() + envelope::overhead(1) + path + OP_OVERHEAD_BYTES
        };
        items.iter().map(size).sum()
    }

    pub(super) fn check_limits(&self, items: &[NewItem]) -> Result<(), Error> {
        // Each item must also fit into the multis that later claim or requeue it. Such a multi
        // contains the item's path up to six times.
        let requeue_size = |item: &NewItem| {
            let name = self.path.as_str().len() + item.name.len();
            self.request_size(std::slice::from_ref(item)) + 5 * name
        };
        let largest = items.iter().map(requeue_size).max().unwrap_or_default();
        let bytes = self.request_size(items).max(largest);
        if bytes > MAX_DATA_BYTES {
            let limit = MAX_DATA_BYTES;
            return Err(Error::new(
                self.path.as_str(),
                ErrorKind::TooLarge { bytes, limit },
            ));
        }
        let limit = self.max_items.unwrap_or(u32::MAX);
        if u32::try_from(items.len()).is_ok_and(|items| items <= limit) {
            return Ok(());
        }
        let kind = ErrorKind::Queue(QueueError::TooManyItems {
            items: items.len(),
            limit,
        });
        Err(Error::new(self.path.as_str(), kind))
    }

    /// Waits until the queue has enough room, then adds all items atomically.
    pub(super) async fn put(&self, items: &[NewItem]) -> Result<(), Error> {
        self.check_limits(items)?;
        self.wait_for_capacity(items.len()).await?;
        self.put_ignoring_capacity(items).await
    }

    /// Adds all items to the queue atomically, ignoring the `max_items` limit.
    pub(super) async fn put_ignoring_capacity(&self, items: &[NewItem]) -> Result<(), Error> {
        if items.is_empty() {
            return Ok(());
        }
        let nodes: Vec<_> = items
            .iter()
            .map(|item| (child_path(self.path(), &item.name), self.encode(&item.data)))
            .collect();
        loop {
            let put = self.commit_markers.commit(|multi| {
                for (path, data) in &nodes {
                    let mode = CreateMode::PersistentSequential;
                    let _ = multi.create(path.as_str(), data).mode(mode);
                }
            });
            match put.await {
                Ok(()) => return Ok(()),
                Err(error) if error.is_no_node() => {
                    let created = self.create_paths().await;
                    created.map_err(|error| self.request_error(error))?;
                }
                Err(error) => return Err(self.request_error(error)),
            }
        }
    }

    /// Waits until the queue has room for the given number of items, then returns the remaining
    /// capacity.
    pub(super) async fn wait_for_capacity(&self, items: usize) -> Result<usize, Error> {
        let Some(limit) = self.max_items else {
            return Ok(usize::MAX);
        };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let mut changes = None;
        loop {
            let count = self.count(&self.client).await?;
            let capacity = limit.saturating_sub(count as usize);
            if items <= capacity {
                return Ok(capacity);
            }
            let changes = changes.get_or_insert_with(|| {
                let mut scope = WatchScope::recursive(self.path.clone());
                scope.recursive = false;
                ManagedWatch::new(self.client.clone(), scope)
            });
            let change = std::future::poll_fn(|cx| changes.poll_next(cx)).await;
            if let Err(error) = change.transpose() {
                return Err(Error::from_attempt(&self.path, error));
            }
        }
    }

    async fn count(&self, client: &Client) -> Result<u32, Error> {
        let stat = client.exists(&self.path).send().await;
        let stat = stat.map_err(|error| self.request_error(error))?;
        let count = stat.map_or(0, |stat| stat.num_children);
        Ok(count.try_into().unwrap_or_default())
    }

    pub(super) async fn len(&self) -> Result<u32, Error> {
        self.count(&self.query_client).await
    }

    /// Lists the keys of all items, in queue order.
    pub(super) async fn list_keys(&self, client: &Client) -> Result<BTreeSet<ItemKey>, Error> {
        let names = match client.get_children(&self.path).send().await {
            Ok(children) => children.names,
            Err(error) if error.is_no_node() => Vec::new(),
            Err(error) => return Err(self.request_error(error)),
        };
        Ok(names
            .iter()
            .filter_map(|name| self.kind.parse_key(name))
            .collect())
    }

    /// Removes all unclaimed items with the given id, and returns how many were removed.
    pub(super) async fn remove(&self, id: &str) -> Result<u32, Error> {
        let name = names::id_prefix(id);
        let mut removed = 0;
        for key in self
            .list_keys(&self.query_client)
            .await?
            .into_iter()
            .filter(|key| key.name_prefix() == name)
        {
            let (item_path, claim_path) = (
                self.item_path(&key),
                child_path(self.lock_path.as_path(), &key.name),
            );
            let was_removed = loop {
                // Claim the item as part of the multi, so that the removal fails if a consumer has
                // already claimed it. The same multi deletes the claim node, so other clients never
                // see that node.
                let commit = self.commit_markers.commit(|multi| {
                    let _ = multi
                        .create(claim_path.as_str(), Bytes::new())
                        .mode(CreateMode::Ephemeral);
                    multi.delete(&item_path);
                    multi.delete(&claim_path);
                });
                match commit.await {
                    Err(error) if error.is_no_node() => {
                        let stat = self.client.exists(&item_path).send().await;
                        if stat.map_err(|error| self.request_error(error))?.is_none() {
                            break false;
                        }
                        let created = self.create_paths().await;
                        created.map_err(|error| self.request_error(error))?;
                    }
                    Err(error) if error.is_node_exists() => break false,
                    Err(error) => return Err(self.request_error(error)),
                    Ok(()) => break true,
                }
            };
            removed += u32::from(was_removed);
        }
        Ok(removed)
    }

    pub(super) async fn peek(&self) -> Result<Option<QueuedItem>, Error> {
        Ok(self.peek_many(1).await?.pop())
    }

    /// Returns up to `count` items from the head of the queue.
    pub(super) async fn peek_many(&self, count: usize) -> Result<Vec<QueuedItem>, Error> {
        let mut peeked = Vec::new();
        if count == 0 {
            return Ok(peeked);
        }
        for key in self.list_keys(&self.query_client).await? {
            let read = self
                .query_client
                .get_data(self.item_path(&key))
                .send()
                .await;
            let node = match read {
                Ok(node) => node,
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(self.request_error(error)),
            };
            // Copy the data so that it does not keep the receive buffer alive.
            let data = Bytes::copy_from_slice(&node.data);
            // Skip invalid items. A consumer will move them to the dead-letter path.
            let Ok(items) = self.decode(data) else {
                continue;
            };
            for data in items.into_iter().take(count - peeked.len()) {
                peeked.push(QueuedItem::new(self.kind, key.clone(), data));
            }
            if peeked.len() == count {
                break;
            }
        }
        Ok(peeked)
    }
}

/// Creates a persistent node if it does not already exist. Missing parents are created as container
/// nodes.
pub(super) async fn create_path(client: &Client, path: &ZPathBuf) -> Result<(), zk_client::Error> {
    let create = client.create(path, client.default_data());
    match create.with_container_parents().idempotent().send().await {
        Err(error) if error.code() != Some(ErrorCode::NODE_EXISTS) => Err(error),
        _ => Ok(()),
    }
}

/// An item that was read from a queue without being removed or claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueuedItem {
    /// The item's payload.
    pub data: Bytes,
    /// The name of the item's node.
    pub node: String,
    /// The item's id, if it is in a [`DistributedIdQueue`](super::DistributedIdQueue).
    pub id: Option<String>,
    /// The item's priority, if it is in a
    /// [`DistributedPriorityQueue`](super::DistributedPriorityQueue).
    pub priority: Option<i32>,
    /// The earliest time the item can be taken, if it is in a
    /// [`DistributedDelayQueue`](super::DistributedDelayQueue).
    pub due: Option<SystemTime>,
}

impl QueuedItem {
    pub(super) fn new(kind: Kind, key: ItemKey, data: Bytes) -> Self {
        Self {
            data,
            id: key.id(kind).map(str::to_owned),
            priority: key.priority(kind),
            due: key.due(kind),
            node: key.name.into(),
        }
    }
}
