//! `Configuration`: a subtree exposed as a single typed value that stays up to date.
//!
//! A tree cache holds the nodes, and a background task deserializes them. At any given moment, the
//! cache may reflect only part of a multi, and the task must never publish such a state. The task
//! therefore takes a snapshot, syncs the cache, and takes another snapshot. The sync brings in the
//! remaining changes of any such multi. If the two snapshots match, they represent a state that
//! existed on the server.
//!
//! If some keys are written all the time, no two snapshots match. The task then reads those keys
//! in a single request between the two snapshots, and requires only the other keys to match.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, coop};
use zk_client::{Client, ErrorCode, IntoPath, NodeData};
use zk_proto::{ZPath, ZPathBuf};

use super::deserializer::from_tree;
use super::loader::{Loader, check_not_deleted, has_content, is_initialized};
use super::plan::{Op, plan, simulate};
use crate::cache::tree_cache::diff::TreeDiff;
use crate::cache::tree_cache::node::CachedNode;
use crate::cache::tree_cache::record::Record;
use crate::cache::tree_cache::tree::Tree;
use crate::cache::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::job::describe;
use crate::operation::{Operation, WriteFlag};
use crate::session::with_unlimited_retry;
use crate::stream::Changes;
use crate::znode::batch::read_all;
use crate::znode::commit_marker::CommitMarkers;
use crate::znode::{MAX_DATA_BYTES, check_limit, validate_path, with_parents};

/// The maximum depth of the cached subtree, which matches the JSON nesting limit.
const MAX_DEPTH: usize = 127;
/// The maximum number of consecutive conflicts for an identical list of operations. An update fails
/// when it reaches this limit.
///
/// If rereading the nodes does not change the operations, the cause of the conflict is not visible
/// to this client, and further retries will not help.
const MAX_IDENTICAL_CONFLICTS: u32 = 3;
/// The size above which a tree is deserialized on a blocking thread. Deserializing this many nodes
/// takes about a millisecond.
const MAX_INLINE_NODES: usize = 2_000;
/// The size limit for reading the continuously written keys. The session's other requests,
/// including its heartbeats, wait behind twice this much.
const MAX_BUSY_BYTES: usize = 256 << 10;
/// The size of a node's metadata in a reply, with a margin.
const NODE_OVERHEAD_BYTES: usize = 100;

/// A shared service configuration, stored as a subtree and exposed as a single value of type `T`.
///
/// Reads are served from a local cache, which tracks changes made by other clients and survives
/// connection loss and session expiry.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use serde::{Deserialize, Serialize};
/// use zk_recipes::config::Configuration;
///
/// #[derive(Debug, Serialize, Deserialize)]
/// struct Settings {
///     colour: String,
///     #[serde(default)]
///     uploads: u32,
/// }
///
/// let config = Configuration::<Settings>::start(&client, "/app/config")?;
/// config.initialize(&Settings { colour: "red".into(), uploads: 5 }).await?;
/// let settings = config.fetch_latest().await?;
/// assert_eq!(settings.uploads, 5);
///
/// // Both keys are written atomically.
/// config
///     .update(|settings| {
///         settings.colour = "blue".into();
///         settings.uploads *= 2;
///     })
///     .await?;
/// assert_eq!(client.get_data("/app/config/colour").await?.data, r#""blue""#);
///
/// let mut changes = config.changes();
/// while let Some(settings) = changes.next().await {
///     match settings {
///         Ok(settings) if settings.uploads == 10 => break,
///         Ok(settings) => println!("new settings: {settings:?}"),
///         Err(error) if error.is_auth_failed() => return Err(error.into()),
///         Err(error) => eprintln!("keeping the previous settings: {error}"),
///     }
/// }
/// # Ok(()) }
/// ```
///
/// # Node layout
///
/// Each key is a node that holds JSON. In the example, `/app/config/colour` is initialized to
/// `"red"` (including the quotes) and `/app/config/uploads` to `5`. A struct or map can instead be
/// stored as one child node per key, in which case the parent's data is ignored. Ephemeral nodes
/// are never treated as keys. Keys that are unknown to `T` are ignored on reads and preserved on
/// writes.
///
/// # Consistency
///
/// Every value reflects a state that existed on the server, so a multi is never partially visible.
/// Rapid changes are coalesced. Keys can be written at any rate, but no value is published while
/// nodes are continuously created or deleted, or while more than 256 kB of keys keep changing.
///
/// # Invalid and deleted configurations
///
/// If the nodes do not deserialize into a `T`, or a [validator](ConfigurationBuilder::validator)
/// rejects the value, [`get`](Self::get) keeps returning the last valid value. The error is
/// reported through [`last_error`](Self::last_error), the change stream and a logged warning.
///
/// The same applies if the root node or all of its keys are deleted, which is reported as
/// [`Deleted`](crate::error::ConfigurationError::Deleted). Deleting only some keys resets them to
/// their serde defaults. If the root node is missing or empty from the start, the value consists of
/// those defaults.
///
/// A key that `T` reads never takes its default because it is denied by its ACL, corrupt or too
/// large. That is reported as [`Unreadable`](crate::error::ConfigurationError::Unreadable).
/// However, servers send no event for a node that the client may not read, so a key that is denied
/// after the configuration has loaded can go unnoticed until the client reconnects.
///
/// Clones share one background task, which stops when the last clone and the last change stream
/// are dropped. A configuration holds a handle to its client, and so keeps the client alive.
#[must_use = "dropping a configuration stops it from tracking changes"]
pub struct Configuration<T> {
    inner: Arc<Inner>,
    loader: Loader<T>,
    fetch_tx: mpsc::UnboundedSender<FetchReply<T>>,
    published: watch::Receiver<Published<T>>,
}

debug_fields!(Configuration<T>, |configuration| { path: configuration.path() });

/// A builder for a [`Configuration`], created by [`Configuration::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct ConfigurationBuilder<T> {
    client: Client,
    path: String,
    loader: Loader<T>,
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> ConfigurationBuilder<T> {
    /// Adds a check that every value must pass.
    ///
    /// A stored value that fails the check is never published, and
    /// [`update`](Configuration::update) and [`initialize`](Configuration::initialize) do not write
    /// one. Both cases are reported as [`Rejected`](crate::error::ConfigurationError::Rejected).
    /// The check must not block or panic.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Pool {
    ///     min: u32,
    ///     max: u32,
    /// }
    ///
    /// let pool = zk_recipes::config::Configuration::builder(&client, "/app/pool")
    ///     .validator(|pool: &Pool| if pool.min <= pool.max { Ok(()) } else { Err("min > max") })
    ///     .start()?;
    /// pool.initialize(&Pool { min: 1, max: 8 }).await?;
    /// assert!(pool.update(|pool| pool.min = 9).await.is_err());
    /// # Ok(()) }
    /// ```
    pub fn validator<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
        mut self,
        check: impl Fn(&T) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        self.loader
            .add_validator(move |value| check(value).map_err(describe));
        self
    }

    /// Starts tracking the subtree, and returns immediately.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start(self) -> Result<Configuration<T>, Error> {
        let Self {
            client: user_client,
            path,
            loader,
        } = self;
        let path = validate_path(&path)?;
        let scope = CacheScope {
            path: path.clone(),
            max_depth: MAX_DEPTH,
            cache_data: true,
            keep_replaced: false,
            poll_missing_root: false,
            mark_unreadable: true,
        };
        let tree_cache = TreeCache::start(&user_client, scope);
        let (publisher, published) = watch::channel(Published {
            last_good: None,
            last_error: None,
            had_content: false,
        });
        let (fetch_tx, fetch_rx) = mpsc::unbounded_channel();
        let client = with_unlimited_retry(&user_client);
        let task = run_publisher(
            client.clone(),
            tree_cache.clone(),
            loader.clone(),
            publisher,
            fetch_rx,
        );
        Ok(Configuration {
            inner: Arc::new(Inner {
                task: tokio::spawn(task).abort_handle(),
                commit_markers: CommitMarkers::under_node(client.clone(), path),
                tree_cache,
                client,
                user_client,
            }),
            loader,
            fetch_tx,
            published,
        })
    }
}

/// The sender used to reply to a `fetch_latest` call.
type FetchReply<T> = oneshot::Sender<Result<Arc<T>, Error>>;

impl<T> Clone for Configuration<T> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            loader: self.loader.clone(),
            fetch_tx: self.fetch_tx.clone(),
            published: self.published.clone(),
        }
    }
}

#[derive(Debug)]
struct Inner {
    /// The client for writes. It retries requests indefinitely while disconnected.
    client: Client,
    /// The user's client, whose retry policy bounds one-shot operations.
    user_client: Client,
    tree_cache: TreeCache,
    /// The marker nodes used to determine whether a write was applied when its reply is lost. They
    /// are children of the configuration's root node.
    commit_markers: CommitMarkers,
    task: AbortHandle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state published by the background task.
#[derive(Debug)]
struct Published<T> {
    /// The most recent valid value.
    last_good: Option<Arc<T>>,
    /// The error from the most recent attempt to load the configuration, if that attempt failed.
    last_error: Option<Error>,
    /// Whether the root node has had keys or data at any time since the configuration started.
    had_content: bool,
}

impl<T> Published<T> {
    /// Returns the most recent value or error, or `None` if nothing has been published yet.
    fn latest(&self) -> Option<Result<Arc<T>, Error>> {
        let last_good = || self.last_good.clone().map(Ok);
        self.last_error.clone().map(Err).or_else(last_good)
    }
}

impl<T> Configuration<T> {
    /// Returns the path of the configuration's root node.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.tree_cache.watcher().path().as_path()
    }

    /// Returns the most recent valid value, or `None` if none has been loaded yet.
    ///
    /// The result [may be stale](crate#stale-reads). For the latest value, use
    /// [`fetch_latest`](Self::fetch_latest).
    pub fn get(&self) -> Option<Arc<T>> {
        self.published.borrow().last_good.clone()
    }

    /// Returns the error from the most recent attempt to load the configuration, or `None` if there
    /// was no error.
    ///
    /// Loading fails if the nodes cannot be deserialized into a `T`, a validator rejects the value,
    /// the configuration was deleted, or the root node or a key cannot be read. While there is an
    /// error, [`get`](Self::get) keeps returning the last valid value, if any.
    pub fn last_error(&self) -> Option<Error> {
        self.published.borrow().last_error.clone()
    }

    /// Returns the state of the underlying cache. Use this to check whether the configuration is
    /// receiving updates from the server.
    pub fn state(&self) -> CacheState {
        self.inner.tree_cache.watcher().state()
    }

    /// Syncs with the server and returns the latest value.
    ///
    /// The value includes every write that any client completed before this call, except to a key
    /// that this client may no longer read. By the time this method returns, [`get`](Self::get) has
    /// been updated too.
    ///
    /// Each call commits a [no-op](crate#stale-reads), which every member logs as a transaction. A
    /// service typically calls this method once at startup and uses `get` afterward.
    ///
    /// # Errors
    ///
    /// * [`Deserialize`](ErrorKind::Deserialize) if the nodes cannot be deserialized into a `T`.
    ///   The error's path identifies the node that has invalid data or lacks a required key.
    /// * [`Configuration`](ErrorKind::Configuration) if a validator rejects the value, a key
    ///   cannot be read, or the configuration was deleted.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up.
    ///
    /// The configuration keeps tracking the nodes after an error, so the call can be retried.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn fetch_latest(&self) -> Operation<'_, Arc<T>>
    where
        T: Send + Sync,
    {
        Operation::query(&self.inner.user_client, self.path().as_str(), async {
            self.commit_noop().await?;
            let (reply_tx, reply_rx) = oneshot::channel();
            // If the task has stopped, `reply_tx` is dropped and the receive below fails.
            let _ = self.fetch_tx.send(reply_tx);
            reply_rx
                .await
                .unwrap_or_else(|_| Err(self.inner.tree_cache.watcher().closed_error()))
        })
    }

    /// Makes the cache's next sync bring in every write that has returned on any client.
    async fn commit_noop(&self) -> Result<(), Error> {
        self.inner.tree_cache.commit_noop(&self.inner.client).await
    }

    /// Returns a stream that yields the current value and then each new value.
    ///
    /// Each call returns an independent stream. If the stream is polled slowly, it skips
    /// intermediate values. If the configuration is invalid or deleted, the stream yields the
    /// error and continues.
    ///
    /// The stream keeps the configuration running, even after the `Configuration` is dropped.
    pub fn changes(&self) -> Changes<Result<Arc<T>, Error>>
    where
        T: Send + Sync + 'static,
    {
        let mut source = self.clone();
        let published = &mut source.published;
        if published.borrow_and_update().latest().is_some() {
            published.mark_changed();
        }
        Changes::new(source, next_value)
    }
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Configuration<T> {
    /// Starts tracking the subtree at `path`.
    ///
    /// Returns immediately. Use [`fetch_latest`](Self::fetch_latest) to wait for the first value.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).start()
    }

    /// Returns a builder for the configuration at `path`.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> ConfigurationBuilder<T> {
        ConfigurationBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            loader: Loader::new(),
        }
    }

    /// Atomically modifies the configuration and returns the new value.
    ///
    /// All modifications made by `change` are written in one multi, which succeeds only if the keys
    /// that were read are unchanged. On a conflict, `change` is called again with the newer value.
    /// A key added concurrently by another client is not a conflict, and neither is one that a
    /// [stale read](crate#stale-reads) has missed. If `change` modifies nothing, the update rules
    /// out a stale read, and writes nothing.
    ///
    /// The new value becomes visible to other clients and to [`get`](Self::get) shortly afterward.
    /// The update is applied exactly once even if the reply is lost, as with a
    /// [`DistributedAtomicValue`](crate::atomic::DistributedAtomicValue#lost-replies).
    ///
    /// Only the new value is validated, so an update can repair a value that a validator rejects.
    ///
    /// # Errors
    ///
    /// * [`Deserialize`](ErrorKind::Deserialize) if the current nodes cannot be deserialized into a
    ///   `T`. The error identifies the invalid node. Fix that node before retrying, for example by
    ///   using a [`TypedNode`](crate::config::TypedNode).
    /// * [`Serialize`](ErrorKind::Serialize) if the new value cannot be serialized as JSON, or if
    ///   that JSON cannot be deserialized back into a `T`.
    /// * [`Configuration`](ErrorKind::Configuration) if a validator rejects the new value, a key
    ///   cannot be read, the configuration was deleted, or the update would lose unknown keys
    ///   inside a list.
    /// * [`BadName`](ErrorKind::BadName) or [`BadPath`](ErrorKind::BadPath) if a key is not a valid
    ///   node name.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the update does not fit into one multi. The multi
    ///   names every key, which limits a configuration that is updated to about 10,000 nodes.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict) if a new key has the same name as an
    ///   ephemeral node.
    /// * [`VersionWrapped`](crate::error::ValueError::VersionWrapped) if a node's version has
    ///   wrapped to -1, which happens once every 2^32 writes.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up. The
    ///   error's outcome indicates whether the update may have been applied.
    ///
    /// # Re-created nodes
    ///
    /// The update restarts if the root node was deleted and re-created. For all other nodes, the
    /// update checks only the version. If one of them is re-created with the same version, the
    /// update detects this only if the client has already received the watch event.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the update may or may not have been applied.
    pub fn update<'a>(&'a self, mut change: impl FnMut(&mut T) + Send + 'a) -> Operation<'a, T> {
        let user_client = &self.inner.user_client;
        Operation::staged_write(user_client, self.path().as_str(), |flag| async move {
            let mut conflicts = ConflictCounter::default();
            let mut has_committed_noop = false;
            loop {
                // Read this first, so that it never describes a later state than `tree`.
                let had_content = self.published.borrow().had_content;
                let tree = self.snapshot().await?;
                let planned = check_not_deleted(&tree, had_content)
                    .and_then(|()| self.plan_update(&tree, &mut change));
                let has_writes = matches!(&planned, Ok((_, ops)) if ops.iter().any(Op::is_write));
                // The multi checks only the keys that were read, so a key that this server has not
                // seen yet could be the reason why there is nothing to write.
                if !has_writes && !has_committed_noop {
                    self.commit_noop().await?;
                    has_committed_noop = true;
                    if !has_same_keys(&tree, &self.snapshot().await?) {
                        continue;
                    }
                }
                let (value, ops) = planned?;
                if self.commit(&flag, &tree, ops, &mut conflicts).await? {
                    return Ok(value);
                }
                flag.clear();
            }
        })
        .in_chroot()
    }

    /// Applies `change` to the value in `tree`. Returns the result and the multi that stores it.
    fn plan_update(&self, tree: &Tree, change: impl FnOnce(&mut T)) -> Result<(T, Vec<Op>), Error> {
        let mut value = from_tree(tree)?;
        let old = self.to_json(&value)?;
        change(&mut value);
        let ops = plan(tree, Some(&old), &self.to_json(&value)?)?;
        self.check_loadable(tree, &ops)?;
        Ok((value, ops))
    }

    async fn snapshot(&self) -> Result<Tree, Error> {
        let tree_cache = &self.inner.tree_cache;
        let mut watcher = tree_cache.watcher().clone();
        consistent_snapshot(&self.inner.client, tree_cache, &mut watcher).await
    }

    /// Writes the initial value, with one node per key.
    ///
    /// Returns `false` without writing anything if the root node already has keys or data. The
    /// empty parent of a lock or an election does not count, unless `value` has a key of that name.
    ///
    /// # Errors
    ///
    /// Same as [`update`](Self::update).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the nodes may or may not have been created.
    pub fn initialize(&self, value: &T) -> Operation<'_, bool> {
        let Inner {
            user_client,
            tree_cache,
            ..
        } = &*self.inner;
        let new = self.to_json(value);
        Operation::staged_write(user_client, self.path().as_str(), |flag| async move {
            let new = new?;
            let mut conflicts = ConflictCounter::default();
            loop {
                tree_cache.sync().await?;
                if tree_cache
                    .watcher()
                    .with_tree(|tree| is_initialized(tree, &new))
                {
                    // This server may not have seen yet that the content was deleted.
                    self.commit_noop().await?;
                    tree_cache.sync().await?;
                }
                let tree = tree_cache.watcher().with_tree(Tree::clone);
                if is_initialized(&tree, &new) {
                    return Ok(false);
                }
                let ops = plan(&tree, None, &new)?;
                self.check_loadable(&tree, &ops)?;
                if self.commit(&flag, &tree, ops, &mut conflicts).await? {
                    return Ok(true);
                }
                flag.clear();
            }
        })
        .idempotent()
    }

    fn to_json(&self, value: &T) -> Result<serde_json::Value, Error> {
        serde_json::to_value(value).map_err(|error| {
            let kind = ErrorKind::Serialize(error.to_string().into());
            Error::new(self.path().as_str(), kind)
        })
    }

    /// Checks that the tree would deserialize into a valid value after applying `ops`.
    ///
    /// Not every value round-trips: an infinite float, for example, becomes `null` in JSON. Writing
    /// such a value would block all further updates, because each one starts by reading the current
    /// value.
    fn check_loadable(&self, tree: &Tree, ops: &[Op]) -> Result<(), Error> {
        let parsed = self.loader.load(&simulate(tree, ops));
        parsed.map(drop).map_err(|error| {
            let reason = match error.kind() {
                ErrorKind::Deserialize(reason) => reason.clone(),
                _ => return error,
            };
            let reason = format!("the resulting configuration could not be deserialized: {reason}");
            Error::new(error.path(), ErrorKind::Serialize(reason.into()))
        })
    }

    /// Commits `ops` atomically. Returns `false` on a conflict that the caller should retry.
    async fn commit(
        &self,
        flag: &WriteFlag,
        tree: &Tree,
        ops: Vec<Op>,
        conflicts: &mut ConflictCounter,
    ) -> Result<bool, Error> {
        let path = self.path();
        let client = &self.inner.client;
        check_limit(path.as_str(), ops.iter().map(Op::len).sum(), MAX_DATA_BYTES)?;
        let czxid = tree.root().map(|root| root.record.stat().czxid);
        let add = |multi: &mut zk_client::Multi<'_>| {
            ops.iter().for_each(|op| op.add_to(multi));
        };
        let result = if ops.iter().any(Op::is_write) {
            flag.set();
            let commit = || self.inner.commit_markers.commit_fenced(czxid, add);
            match czxid {
                Some(_) => commit().await,
                None => with_parents(client, path, commit).await,
            }
        } else {
            let mut multi = client.multi();
            add(&mut multi);
            multi.commit().await.map(|_| true).map_err(Into::into)
        };
        // An unknown outcome is final. Another client may have undone the update, for example by
        // deleting a new key, so a retry could pass its checks again.
        match result {
            Err(error) if is_conflict(&error) && conflicts.should_retry(ops) => Ok(false),
            result => result.map_err(|error| Error::from_write(path, error)),
        }
    }
}

/// Returns `true` if `error` means that the precondition of an operation failed.
fn is_conflict(error: &zk_client::Error) -> bool {
    let conflict_codes = [ErrorCode::NOT_EMPTY, ErrorCode::NO_CHILDREN_FOR_EPHEMERALS];
    error.is_bad_version()
        || error.is_no_node()
        || error.is_node_exists()
        || error
            .code()
            .is_some_and(|code| conflict_codes.contains(&code))
}

/// A count of consecutive conflicts for the same list of operations.
#[derive(Default)]
struct ConflictCounter {
    ops: Vec<Op>,
    count: u32,
}

impl ConflictCounter {
    fn should_retry(&mut self, ops: Vec<Op>) -> bool {
        if self.ops != ops {
            *self = Self { ops, count: 0 };
        }
        self.count += 1;
        self.count < MAX_IDENTICAL_CONFLICTS
    }
}

/// Returns `true` if two snapshots contain the same nodes and none of those nodes was modified
/// between the snapshots. Ephemeral nodes are ignored.
fn has_same_keys(a: &Tree, b: &Tree) -> bool {
    TreeDiff::between(a, b).all(|(old, new)| new.or(old).is_none_or(|node| is_ephemeral(&node)))
}

fn is_ephemeral(node: &CachedNode) -> bool {
    node.stat().ephemeral_owner.0 != 0
}

/// Returns a consistent snapshot of the subtree.
///
/// The snapshot never contains a partially applied multi. It is as recent as a read after a sync.
async fn consistent_snapshot(
    client: &Client,
    tree_cache: &TreeCache,
    watcher: &mut TreeCacheWatcher,
) -> Result<Tree, Error> {
    let mut before = watcher.snapshot();
    // The size of each key that was written during an attempt other than the first.
    let mut busy = BTreeMap::new();
    let mut is_first = true;
    loop {
        let overlaid = read_busy_keys(client, &before.tree, &busy).await;
        tree_cache.sync().await?;
        let after = watcher.snapshot();
        if has_same_keys(&before.tree, &after.tree) {
            return Ok(after.tree);
        }
        if !std::mem::take(&mut is_first) {
            // A key that was created and deleted again is in neither snapshot.
            let mut is_consistent = before.deletion_count == after.deletion_count;
            for change in TreeDiff::between(&before.tree, &after.tree) {
                match change {
                    (Some(node), _) | (_, Some(node)) if is_ephemeral(&node) => {}
                    (Some(_), Some(node)) => {
                        let path = node.path();
                        let bytes = NODE_OVERHEAD_BYTES + path.as_str().len() + node.data().len();
                        is_consistent &= busy.insert(path, bytes).is_some();
                    }
                    _ => is_consistent = false,
                }
                coop::consume_budget().await;
            }
            if let Some(tree) = overlaid.filter(|_| is_consistent) {
                // The cache is already ahead of this tree.
                watcher.mark_changed();
                return Ok(tree);
            }
            busy.retain(|path, _| after.tree.get(path.as_str()).is_some());
            if busy.values().sum::<usize>() > MAX_BUSY_BYTES {
                busy.clear();
            }
        }
        before = after;
    }
}

/// Returns `tree` with the values that the `busy` keys had at one instant, or `None` if that fails.
///
/// The cache reads the same nodes, and reports any lasting failure.
async fn read_busy_keys(
    client: &Client,
    tree: &Tree,
    busy: &BTreeMap<ZPathBuf, usize>,
) -> Option<Tree> {
    if busy.is_empty() {
        return None;
    }
    // A multi-read need not be atomic, so read all keys twice and compare.
    let twice = busy.keys().chain(busy.keys());
    let paths: Vec<_> = twice.map(ZPathBuf::to_string).collect();
    let nodes = read_all::<NodeData>(client, &paths).await.ok()?;
    let (first, second) = nodes.split_at(busy.len());
    let mut tree = tree.clone();
    for (path, (first, second)) in busy.keys().zip(first.iter().zip(second)) {
        let node = first.as_ref().ok()?;
        if node.stat.mzxid != second.as_ref().ok()?.stat.mzxid {
            return None;
        }
        tree.set(path.as_str(), |name| {
            Record::new(name, &node.stat, &node.data)
        });
    }
    Some(tree)
}

/// Deserializes and publishes each consistent snapshot until the client is closed.
async fn run_publisher<T: DeserializeOwned + Send + Sync + 'static>(
    client: Client,
    tree_cache: TreeCache,
    loader: Loader<T>,
    publisher: watch::Sender<Published<T>>,
    mut fetch_rx: mpsc::UnboundedReceiver<FetchReply<T>>,
) {
    let mut watcher = tree_cache.watcher().clone();
    let mut last_tree = None;
    let mut reply_tx = None;
    loop {
        match consistent_snapshot(&client, &tree_cache, &mut watcher).await {
            Ok(tree) => {
                let is_new = |last_tree: &Tree| !has_same_keys(last_tree, &tree);
                if last_tree.as_ref().is_none_or(is_new) {
                    let publisher = publisher.clone();
                    let loader = loader.clone();
                    let copy = tree.clone();
                    let publish = move || publish_tree(&publisher, &loader, &copy);
                    if tree.len() <= MAX_INLINE_NODES {
                        publish();
                    } else if tokio::task::spawn_blocking(publish).await.is_err() {
                        // A validator panicked, or the runtime is shutting down.
                        return;
                    }
                }
                last_tree = Some(tree);
            }
            Err(error) => {
                publish_error(&publisher, error);
                last_tree = None;
            }
        }
        if let Some((reply_tx, latest)) = reply_tx.take().zip(publisher.borrow().latest()) {
            // The caller may have stopped waiting.
            let _: Result<_, _> = FetchReply::send(reply_tx, latest);
        }
        let is_running = tokio::select! {
            biased;
            request = next_fetch(&mut fetch_rx) => {
                reply_tx = request;
                reply_tx.is_some()
            }
            changed = watcher.changed() => changed,
        };
        if !is_running {
            // The tree cache stopped because the client was closed.
            publish_error(&publisher, watcher.closed_error());
            return;
        }
    }
}

/// Returns the next `fetch_latest` call that is still waiting. Calls that gave up during an outage
/// would otherwise cost one round trip each.
async fn next_fetch<T>(
    fetch_rx: &mut mpsc::UnboundedReceiver<FetchReply<T>>,
) -> Option<FetchReply<T>> {
    loop {
        let reply_tx = fetch_rx.recv().await?;
        if !reply_tx.is_closed() {
            return Some(reply_tx);
        }
    }
}

fn publish_tree<T: DeserializeOwned>(
    publisher: &watch::Sender<Published<T>>,
    loader: &Loader<T>,
    tree: &Tree,
) {
    let had_content = publisher.borrow().had_content || has_content(tree);
    let loaded = check_not_deleted(tree, had_content).and_then(|()| loader.load(tree));
    // An empty configuration is normal until it has been initialized.
    if had_content && let Err(error) = &loaded {
        log_load_error(error);
    }
    // Drop the old value after releasing the channel's lock, which `get` also takes.
    let mut replaced = None;
    publisher.send_modify(|published| {
        published.had_content = had_content;
        match loaded {
            Ok(value) => {
                replaced = published.last_good.replace(Arc::new(value));
                published.last_error = None;
            }
            Err(error) => published.last_error = Some(error),
        }
    });
}

fn publish_error<T>(publisher: &watch::Sender<Published<T>>, error: Error) {
    if !error.is_closed() {
        log_load_error(&error);
    }
    publisher.send_modify(|published| published.last_error = Some(error));
}

fn log_load_error(error: &Error) {
    tracing::warn!(
        path = error.path(),
        %error,
        "failed to load configuration; keeping the last valid value, if any"
    );
}

async fn next_value<T>(
    mut source: Configuration<T>,
) -> Option<(Result<Arc<T>, Error>, Configuration<T>)> {
    source.published.changed().await.ok()?;
    let latest = source.published.borrow_and_update().latest()?;
    Some((latest, source))
}
