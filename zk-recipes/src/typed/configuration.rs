//! `Configuration`: the nodes below a path as one value of a program's own type, which follows them.
//!
//! A mirror has the nodes. A task makes a value of each state that the server has had, and never of a half of a transaction: the nodes that a
//! mirror has changed since it looked last may be some of those that were written together. So the task looks, waits until the mirror has
//! everything that was done before, and looks again. If nothing is different, the state is one that the server had, because all that had been written
//! with any part of it would be there by now.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use zk_client::{Client, CreateMode, ErrorCode, IntoPath, Outcome};
use zk_proto::{ZPath, ZPathBuf};

use super::deserializer::{Content, from_tree};
use super::plan::{Op, plan, simulate};
use crate::error::{Error, ErrorKind};
use crate::kit::client_views::with_unlimited_retry;
use crate::kit::commit_marker::CommitMarkers;
use crate::kit::node::MAX_DATA_BYTES;
use crate::kit::stream::{Unfold, stream};
use crate::kit::tree_cache::diff::TreeDiff;
use crate::kit::tree_cache::tree::Tree;
use crate::kit::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};

/// How far below the path nodes count: as far as JSON may be nested.
const MAX_DEPTH: usize = 127;
/// How often a change may fail in the same way. What is in its way is nothing that this client can see then.
const MAX_IDENTICAL_CONFLICTS: u32 = 3;

/// The configuration of a service, shared by all who use it: the nodes below a path, as one value of the type `T`. Reading it asks no server. It
/// follows what others write, through lost connections and sessions.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use serde::{Deserialize, Serialize};
/// use zk_recipes::Configuration;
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
/// let settings = config.newest().await?;
/// assert_eq!(settings.uploads, 5);
///
/// // Both are written, or none of them.
/// let change = |now: &mut Settings| (now.colour, now.uploads) = ("blue".into(), now.uploads * 2);
/// config.update(change).await?;
/// assert_eq!(client.get_data("/app/config/colour").await?.data, r#""blue""#);
///
/// let mut changes = config.changes();
/// while let Some(settings) = changes.next().await {
///     match settings {
///         Ok(settings) if settings.uploads == 10 => break,
///         Ok(settings) => println!("now {settings:?}"),
///         Err(error) => eprintln!("the settings stay as they are: {error}"),
///     }
/// }
/// # Ok(()) }
/// ```
///
/// # Which nodes there are
///
/// Each key is a node that holds JSON: here `/app/config/colour` has `"red"`, with its quotation marks, and `/app/config/uploads` has `5`. A key that
/// is a struct or a map may have a node for each of its own keys instead, and then its own data do not count. Ephemeral nodes are no keys. Keys that
/// `T` does not know are not looked at, and stay as they are.
///
/// # What is told
///
/// Each value is one that the server has had at one moment: of a transaction, all or nothing is told. Values that follow each other quickly are told
/// as one, once a server has answered between two changes; so do not keep something here that is written all the time.
///
/// When the nodes do not make a `T`, because somebody has written something wrong, [`get`](Self::get) goes on with the last value that was good, and
/// [`last_error`](Self::last_error), the stream and a warning in the log say which node is to blame.
///
/// A clone is the same instance. It ends with the last of them, and is a handle of its client, which ends with the last of those.
#[must_use = "a configuration that is dropped ends"]
#[derive(Debug)]
pub struct Configuration<T> {
    inner: Arc<Inner>,
    fetch_tx: mpsc::UnboundedSender<FetchReply<T>>,
    published: watch::Receiver<Published<T>>,
}

/// Waits for a value that has everything that was done before.
type FetchReply<T> = oneshot::Sender<Result<Arc<T>, Error>>;

impl<T> Clone for Configuration<T> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            fetch_tx: self.fetch_tx.clone(),
            published: self.published.clone(),
        }
    }
}

#[derive(Debug)]
struct Inner {
    /// It waits for a connection.
    client: Client,
    tree_cache: TreeCache,
    /// Below the topmost node.
    commit_markers: CommitMarkers,
    task: AbortHandle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What the task says.
#[derive(Debug)]
struct Published<T> {
    /// The last one.
    last_good: Option<Arc<T>>,
    /// Why it is not the newest.
    last_error: Option<Error>,
}

impl<T> Clone for Published<T> {
    fn clone(&self) -> Self {
        Self {
            last_good: self.last_good.clone(),
            last_error: self.last_error.clone(),
        }
    }
}

impl<T> Published<T> {
    /// The newest, whatever it is; `None` before the first.
    fn latest(&self) -> Option<Result<Arc<T>, Error>> {
        let last_good = || self.last_good.clone().map(Ok);
        self.last_error.clone().map(Err).or_else(last_good)
    }
}

impl<T> Configuration<T> {
    /// The topmost node.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.tree_cache.watcher().path().as_path()
    }

    /// The last value that was good; `None` before the first.
    pub fn get(&self) -> Option<Arc<T>> {
        self.published.borrow().last_good.clone()
    }

    /// Why [`get`](Self::get) does not have what is on the server: the last change made no `T`, or the server refuses that the nodes be read.
    /// `None` if it has.
    pub fn last_error(&self) -> Option<Error> {
        self.published.borrow().last_error.clone()
    }

    /// Whether it follows the server at this moment.
    pub fn state(&self) -> CacheState {
        self.inner.tree_cache.watcher().state()
    }

    /// The value with everything that was written before this was called, by whatever client. It asks the server. A service begins with it, and looks
    /// at [`get`](Self::get) from then on, which has this value, too.
    ///
    /// # Errors
    ///
    /// As [`last_error`](Self::last_error): [`Deserialize`](ErrorKind::Deserialize), with the path of the node that is to blame, or of the one that lacks a key;
    /// [`Request`](ErrorKind::Request); [`Closed`](ErrorKind::Closed). It goes on following the nodes, so this can be called again.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn fetch_latest(&self) -> Result<Arc<T>, Error> {
        let (reply_tx, reply_rx) = oneshot::channel();
        // A task that is gone drops the caller.
        let _ = self.fetch_tx.send(reply_tx);
        reply_rx
            .await
            .unwrap_or_else(|_| Err(closed_error(self.path())))
    }

    /// Follows the configuration: a stream of one's own that yields the present value first, and then each that follows. Values that are over before
    /// the next one is asked for are left out.
    ///
    /// Where the nodes make no `T`, the item is an error that says why, and the stream goes on.
    pub fn changes(&self) -> ConfigurationChanges<T>
    where
        T: Send + Sync + 'static,
    {
        let mut published = self.published.clone();
        if published.borrow_and_update().latest().is_some() {
            published.mark_changed();
        }
        ConfigurationChanges {
            items: Unfold::new(published, |published| Box::pin(next_value(published))),
        }
    }
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Configuration<T> {
    /// Begins to follow the nodes below `path`. Returns at once; [`newest`](Self::newest) waits for the first value.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let path = path.into_path();
        let path =
            ZPathBuf::new(&*path).map_err(|error| Error::new(&*path, ErrorKind::BadPath(error)))?;
        let scope = CacheScope {
            path: path.clone(),
            max_depth: MAX_DEPTH,
            cache_data: true,
            keep_replaced: false,
        };
        let tree_cache = TreeCache::start(client, scope);
        let (publisher, published) = watch::channel(Published {
            last_good: None,
            last_error: None,
        });
        let (fetch_tx, fetch_rx) = mpsc::unbounded_channel();
        let client = with_unlimited_retry(client);
        Ok(Self {
            inner: Arc::new(Inner {
                task: tokio::spawn(run_publisher(tree_cache.clone(), publisher, fetch_rx))
                    .abort_handle(),
                commit_markers: CommitMarkers::new(client.clone(), path),
                tree_cache,
                client,
            }),
            fetch_tx,
            published,
        })
    }

    /// Changes the configuration, and returns it as it is then. All that `change` changes is written in one transaction, and only if everything that
    /// it was given is still so; otherwise it is called again with the newer value. If it changes nothing, nothing is written.
    ///
    /// Others see the change a moment later, and so does [`get`](Self::get). A change whose answer is lost is made once all the same, as with a
    /// [`DistributedAtomicValue`](crate::DistributedAtomicValue#lost-replies). Without a server it waits until there is one. A key that somebody else
    /// adds at the same moment does not count as a change of what was given.
    ///
    /// # Errors
    ///
    /// * [`Deserialize`](ErrorKind::Deserialize): the nodes make no `T`, so there is nothing to change. Mend the one that is named, for example with a
    ///   [`Node`](super::Node).
    /// * [`Serialize`](ErrorKind::Serialize), [`BadName`](ErrorKind::BadName) and [`BadPath`](ErrorKind::BadPath): the new value cannot be written as
    ///   JSON, or not be read again, or a key of it cannot be the name of a node.
    /// * [`TooLarge`](ErrorKind::TooLarge): what is different is too much for one transaction.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict): an ephemeral node has the name of a new key.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request), with an outcome; [`VersionWrapped`](ErrorKind::VersionWrapped) once in 2^32
    ///   times.
    ///
    /// # Re-created nodes
    ///
    /// The update starts again if the top node was deleted and created again. A key's node is
    /// checked by its version only, so the update misses a replacement with the same version that
    /// happens after this client's last notification.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the configuration may be changed.
    pub async fn update(&self, mut change: impl FnMut(&mut T)) -> Result<T, Error> {
        let mut conflicts = ConflictCounter::default();
        loop {
            let tree_cache = &self.inner.tree_cache;
            let tree = consistent_snapshot(tree_cache, &mut tree_cache.watcher().clone()).await?;
            let mut value = from_tree(&tree)?;
            let old = self.to_json(&value)?;
            change(&mut value);
            let ops = plan(&tree, Some(&old), &self.to_json(&value)?)?;
            self.check_readable(&tree, &ops)?;
            if self.commit(&tree, ops, &mut conflicts).await? {
                return Ok(value);
            }
        }
    }

    /// Writes a first value, with a node for each of its keys; false if there is any key already.
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the nodes may be there.
    pub async fn initialize(&self, value: &T) -> Result<bool, Error> {
        let (new, mut conflicts) = (self.to_json(value)?, ConflictCounter::default());
        loop {
            self.inner.tree_cache.sync().await?;
            let tree = self.inner.tree_cache.watcher().with_tree(Tree::clone);
            if !matches!(Content::from_entry(tree.root()), Content::Empty) {
                return Ok(false);
            }
            if tree.root().is_none() {
                self.create_parent().await?;
            }
            let ops = plan(&tree, None, &new)?;
            self.check_readable(&tree, &ops)?;
            if self.commit(&tree, ops, &mut conflicts).await? {
                return Ok(true);
            }
        }
    }

    fn to_json(&self, value: &T) -> Result<serde_json::Value, Error> {
        serde_json::to_value(value).map_err(|error| {
            let kind = ErrorKind::Serialize(error.to_string().into());
            Error::new(self.path().as_str(), kind)
        })
    }

    /// Whether others can read what is to be written. A number that is infinite, for example, is null in JSON. Once such a thing is written nobody can
    /// change anything, because there is nothing to begin with.
    fn check_readable(&self, tree: &Tree, ops: &[Op]) -> Result<(), Error> {
        if !ops.iter().any(Op::is_write) {
            return Ok(());
        }
        let parsed = from_tree::<T>(&simulate(tree, ops));
        parsed.map(drop).map_err(|error| {
            let reason = match error.kind() {
                ErrorKind::Deserialize(reason) => reason.clone(),
                _ => return error,
            };
            let reason = format!("nobody could read what it would be then: {reason}");
            Error::new(error.path(), ErrorKind::Serialize(reason.into()))
        })
    }

    /// Does all steps or none; false if something is not any more as they need it.
    async fn commit(
        &self,
        tree: &Tree,
        ops: Vec<Op>,
        conflicts: &mut ConflictCounter,
    ) -> Result<bool, Error> {
        let (path, client) = (self.path(), &self.inner.client);
        let (bytes, limit) = (ops.iter().map(Op::data_len).sum(), MAX_DATA_BYTES);
        if bytes > limit {
            let kind = ErrorKind::TooLarge { bytes, limit };
            return Err(Error::new(path.as_str(), kind));
        }
        let czxid = tree.root().map(|root| root.record.stat().czxid);
        let mut unknown_outcome = None;
        let error = loop {
            let add = |multi: &mut zk_client::Multi<'_>| {
                ops.iter().for_each(|op| op.add_to(multi));
            };
            let result = if ops.iter().any(Op::is_write) {
                self.inner.commit_markers.commit_fenced(czxid, add).await
            } else {
                let mut multi = client.multi();
                add(&mut multi);
                multi.commit().await.map(|_| true).map_err(Into::into)
            };
            match result {
                Ok(true) => return Ok(true),
                // The top node was deleted after it was read.
                Ok(false) => {
                    return unknown_outcome.map_or(Ok(false), |unknown_outcome| {
                        Err(Error::from_write(path, unknown_outcome))
                    });
                }
                // The session has ended. Each step that writes needs what is not so any more once it was done: where all can be done now, they were
                // not.
                Err(error) if error.outcome() == Outcome::Unknown => {
                    unknown_outcome.get_or_insert(error);
                }
                Err(error) => break error,
            }
        };
        if unknown_outcome.is_none() && is_conflict(&error) && conflicts.should_retry(ops) {
            return Ok(false);
        }
        Err(Error::from_write(path, unknown_outcome.unwrap_or(error)))
    }

    async fn create_parent(&self) -> Result<(), Error> {
        let Some(parent) = self.path().parent().filter(|parent| !parent.is_root()) else {
            return Ok(());
        };
        let create = self.inner.client.create(parent, "");
        let create = create.mode(CreateMode::Container).with_container_parents();
        match create.idempotent().send().await {
            Err(error) if !error.is_node_exists() => Err(Error::from_client(self.path(), error)),
            _ => Ok(()),
        }
    }
}

/// Whether something is not as the steps need it.
fn is_conflict(error: &zk_client::Error) -> bool {
    let conflict_codes = [ErrorCode::NOT_EMPTY, ErrorCode::NO_CHILDREN_FOR_EPHEMERALS];
    error.is_bad_version()
        || error.is_no_node()
        || error.is_node_exists()
        || error
            .code()
            .is_some_and(|code| conflict_codes.contains(&code))
}

/// How often the same steps have failed.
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

fn closed_error(path: ZPath<'_>) -> Error {
    Error::new(path.as_str(), ErrorKind::Closed)
}

/// Whether two states have the same keys, written by the same transactions.
fn has_same_keys(a: &Tree, b: &Tree) -> bool {
    let TreeDiff {
        deleted,
        upserted: set,
    } = TreeDiff::between(a, b);
    let mut nodes = deleted.iter().chain(set.iter().map(|(_, new)| new));
    nodes.all(|node| node.stat().ephemeral_owner.0 != 0)
}

/// A state that the server had, with everything that was done before.
async fn consistent_snapshot(
    tree_cache: &TreeCache,
    watcher: &mut TreeCacheWatcher,
) -> Result<Tree, Error> {
    let mut tree = watcher.snapshot().tree;
    loop {
        tree_cache.sync().await?;
        let current = watcher.snapshot().tree;
        if has_same_keys(&tree, &current) {
            return Ok(current);
        }
        tree = current;
    }
}

/// Tells each state as a value, until the client is closed.
async fn run_publisher<T: DeserializeOwned>(
    tree_cache: TreeCache,
    publisher: watch::Sender<Published<T>>,
    mut fetch_rx: mpsc::UnboundedReceiver<FetchReply<T>>,
) {
    let mut watcher = tree_cache.watcher().clone();
    let (mut last_tree, mut reply_tx) = (None, None);
    loop {
        match consistent_snapshot(&tree_cache, &mut watcher).await {
            Ok(tree) => {
                let is_new = |last_tree: &Tree| !has_same_keys(last_tree, &tree);
                if last_tree.as_ref().is_none_or(is_new) {
                    publish(&publisher, from_tree(&tree));
                }
                last_tree = Some(tree);
            }
            Err(error) => {
                publish(&publisher, Err(error));
                last_tree = None;
            }
        }
        if let Some((reply_tx, latest)) = reply_tx.take().zip(publisher.borrow().latest()) {
            // Whoever does not wait any more need not know.
            let _: Result<_, _> = FetchReply::send(reply_tx, latest);
        }
        let is_running = tokio::select! {
            biased;
            request = fetch_rx.recv() => {
                reply_tx = request;
                reply_tx.is_some()
            }
            changed = watcher.changed() => changed,
        };
        if !is_running {
            // The mirror has ended with the client.
            return publish(&publisher, Err(closed_error(watcher.path().as_path())));
        }
    }
}

fn publish<T>(publisher: &watch::Sender<Published<T>>, latest: Result<T, Error>) {
    match latest {
        Ok(value) => {
            publisher.send_replace(Published {
                last_good: Some(Arc::new(value)),
                last_error: None,
            });
        }
        Err(error) => {
            tracing::warn!(%error, "a configuration stays as it was");
            publisher.send_modify(|published| published.last_error = Some(error));
        }
    }
}

/// The values of a [`Configuration`], one after the other. From [`Configuration::changes`]. They end with the configuration, which its streams do not
/// keep. If the client was closed, an error that says so is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct ConfigurationChanges<T> {
    items: Unfold<watch::Receiver<Published<T>>, Result<Arc<T>, Error>>,
}

stream! {
    /// The next value, or why there is none; `None` after the end.
    for[T] ConfigurationChanges<T>, Result<Arc<T>, Error>
}

async fn next_value<T>(
    mut published: watch::Receiver<Published<T>>,
) -> Option<(Result<Arc<T>, Error>, watch::Receiver<Published<T>>)> {
    published.changed().await.ok()?;
    let latest = published.borrow_and_update().latest()?;
    Some((latest, published))
}
