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

use super::change::{Step, done, steps};
use super::keys::{Content, read};
use crate::error::{Error, ErrorKind};
use crate::kit::mirror::difference::Difference;
use crate::kit::mirror::tree::Tree;
use crate::kit::mirror::{CacheState, Mirror, MirrorWatcher, Scope};
use crate::kit::node::MAX_DATA;
use crate::kit::receipt::Receipts;
use crate::kit::series::{Series, stream};
use crate::kit::views::patient;

/// How far below the path nodes count: as far as JSON may be nested.
const DEPTH: usize = 127;
/// How often a change may fail in the same way. What is in its way is nothing that this client can see then.
const SAME_CONFLICTS: u32 = 3;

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
/// [`problem`](Self::problem), the stream and a warning in the log say which node is to blame.
///
/// A clone is the same instance. It ends with the last of them, and is a handle of its client, which ends with the last of those.
#[must_use = "a configuration that is dropped ends"]
#[derive(Debug)]
pub struct Configuration<T> {
    inner: Arc<Inner>,
    calls: mpsc::UnboundedSender<Caller<T>>,
    told: watch::Receiver<Told<T>>,
}

/// Waits for a value that has everything that was done before.
type Caller<T> = oneshot::Sender<Result<Arc<T>, Error>>;

impl<T> Clone for Configuration<T> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            calls: self.calls.clone(),
            told: self.told.clone(),
        }
    }
}

#[derive(Debug)]
struct Inner {
    /// It waits for a connection.
    client: Client,
    mirror: Mirror,
    /// Below the topmost node.
    receipts: Receipts,
    task: AbortHandle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What the task says.
#[derive(Debug)]
struct Told<T> {
    /// The last one.
    good: Option<Arc<T>>,
    /// Why it is not the newest.
    problem: Option<Error>,
}

impl<T> Clone for Told<T> {
    fn clone(&self) -> Self {
        Self {
            good: self.good.clone(),
            problem: self.problem.clone(),
        }
    }
}

impl<T> Told<T> {
    /// The newest, whatever it is; `None` before the first.
    fn newest(&self) -> Option<Result<Arc<T>, Error>> {
        let good = || self.good.clone().map(Ok);
        self.problem.clone().map(Err).or_else(good)
    }
}

impl<T> Configuration<T> {
    /// The topmost node.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.mirror.watcher().path().as_path()
    }

    /// The last value that was good; `None` before the first.
    pub fn get(&self) -> Option<Arc<T>> {
        self.told.borrow().good.clone()
    }

    /// Why [`get`](Self::get) does not have what is on the server: the last change made no `T`, or the server refuses that the nodes be read.
    /// `None` if it has.
    pub fn problem(&self) -> Option<Error> {
        self.told.borrow().problem.clone()
    }

    /// Whether it follows the server at this moment.
    pub fn state(&self) -> CacheState {
        self.inner.mirror.watcher().state()
    }

    /// The value with everything that was written before this was called, by whatever client. It asks the server. A service begins with it, and looks
    /// at [`get`](Self::get) from then on, which has this value, too.
    ///
    /// # Errors
    ///
    /// As [`problem`](Self::problem): [`BadValue`](ErrorKind::BadValue), with the path of the node that is to blame, or of the one that lacks a key;
    /// [`Request`](ErrorKind::Request); [`Closed`](ErrorKind::Closed). It goes on following the nodes, so this can be called again.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn newest(&self) -> Result<Arc<T>, Error> {
        let (caller, newest) = oneshot::channel();
        // A task that is gone drops the caller.
        let _ = self.calls.send(caller);
        newest.await.unwrap_or_else(|_| Err(closed(self.path())))
    }

    /// Follows the configuration: a stream of one's own that yields the present value first, and then each that follows. Values that are over before
    /// the next one is asked for are left out.
    ///
    /// Where the nodes make no `T`, the item is an error that says why, and the stream goes on.
    pub fn changes(&self) -> ConfigurationChanges<T>
    where
        T: Send + Sync + 'static,
    {
        let mut told = self.told.clone();
        if told.borrow_and_update().newest().is_some() {
            told.mark_changed();
        }
        ConfigurationChanges {
            items: Series::new(told, |told| Box::pin(next_value(told))),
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
        let scope = Scope {
            path: path.clone(),
            depth: DEPTH,
            has_data: true,
            keeps_replaced: false,
        };
        let mirror = Mirror::start(client, scope);
        let (tells, told) = watch::channel(Told {
            good: None,
            problem: None,
        });
        let (calls, called) = mpsc::unbounded_channel();
        let client = patient(client);
        Ok(Self {
            inner: Arc::new(Inner {
                task: tokio::spawn(follow(mirror.clone(), tells, called)).abort_handle(),
                receipts: Receipts::new(client.clone(), path),
                mirror,
                client,
            }),
            calls,
            told,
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
    /// * [`BadValue`](ErrorKind::BadValue): the nodes make no `T`, so there is nothing to change. Mend the one that is named, for example with a
    ///   [`Node`](super::Node).
    /// * [`Unwritable`](ErrorKind::Unwritable), [`BadName`](ErrorKind::BadName) and [`BadPath`](ErrorKind::BadPath): the new value cannot be written as
    ///   JSON, or not be read again, or a key of it cannot be the name of a node.
    /// * [`TooLarge`](ErrorKind::TooLarge): what is different is too much for one transaction.
    /// * [`InTheWay`](ErrorKind::InTheWay): an ephemeral node has the name of a new key.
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
        let mut attempts = Attempts::default();
        loop {
            let mirror = &self.inner.mirror;
            let tree = settled(mirror, &mut mirror.watcher().clone()).await?;
            let mut value = read(&tree)?;
            let old = self.json(&value)?;
            change(&mut value);
            let steps = steps(&tree, Some(&old), &self.json(&value)?)?;
            self.check(&tree, &steps)?;
            if self.commit(&tree, steps, &mut attempts).await? {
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
        let (new, mut attempts) = (self.json(value)?, Attempts::default());
        loop {
            self.inner.mirror.catch_up().await?;
            let tree = self.inner.mirror.watcher().with(Tree::clone);
            if !matches!(Content::of(tree.top()), Content::Nothing) {
                return Ok(false);
            }
            if tree.top().is_none() {
                self.make_parent().await?;
            }
            let steps = steps(&tree, None, &new)?;
            self.check(&tree, &steps)?;
            if self.commit(&tree, steps, &mut attempts).await? {
                return Ok(true);
            }
        }
    }

    fn json(&self, value: &T) -> Result<serde_json::Value, Error> {
        serde_json::to_value(value).map_err(|error| {
            let kind = ErrorKind::Unwritable(error.to_string().into());
            Error::new(self.path().as_str(), kind)
        })
    }

    /// Whether others can read what is to be written. A number that is infinite, for example, is null in JSON. Once such a thing is written nobody can
    /// change anything, because there is nothing to begin with.
    fn check(&self, tree: &Tree, steps: &[Step]) -> Result<(), Error> {
        if !steps.iter().any(Step::writes) {
            return Ok(());
        }
        let reads = read::<T>(&done(tree, steps));
        reads.map(drop).map_err(|error| {
            let why = match error.kind() {
                ErrorKind::BadValue(why) => why.clone(),
                _ => return error,
            };
            let why = format!("nobody could read what it would be then: {why}");
            Error::new(error.path(), ErrorKind::Unwritable(why.into()))
        })
    }

    /// Does all steps or none; false if something is not any more as they need it.
    async fn commit(
        &self,
        tree: &Tree,
        steps: Vec<Step>,
        attempts: &mut Attempts,
    ) -> Result<bool, Error> {
        let (path, client) = (self.path(), &self.inner.client);
        let (bytes, limit) = (steps.iter().map(Step::len).sum(), MAX_DATA);
        if bytes > limit {
            let kind = ErrorKind::TooLarge { bytes, limit };
            return Err(Error::new(path.as_str(), kind));
        }
        let czxid = tree.top().map(|top| top.record.stat().czxid);
        let mut doubt = None;
        let error = loop {
            let add = |multi: &mut zk_client::Multi<'_>| {
                steps.iter().for_each(|step| step.add_to(multi));
            };
            let done = if steps.iter().any(Step::writes) {
                self.inner.receipts.commit_fenced(czxid, add).await
            } else {
                let mut multi = client.multi();
                add(&mut multi);
                multi.commit().await.map(|_| true).map_err(Into::into)
            };
            match done {
                Ok(true) => return Ok(true),
                // The top node was deleted after it was read.
                Ok(false) => {
                    return doubt.map_or(Ok(false), |doubt| Err(Error::of_write(path, doubt)));
                }
                // The session has ended. Each step that writes needs what is not so any more once it was done: where all can be done now, they were
                // not.
                Err(error) if error.outcome() == Outcome::Unknown => {
                    doubt.get_or_insert(error);
                }
                Err(error) => break error,
            }
        };
        if doubt.is_none() && is_conflict(&error) && attempts.is_worth_another(steps) {
            return Ok(false);
        }
        Err(Error::of_write(path, doubt.unwrap_or(error)))
    }

    async fn make_parent(&self) -> Result<(), Error> {
        let Some(parent) = self.path().parent().filter(|parent| !parent.is_root()) else {
            return Ok(());
        };
        let create = self.inner.client.create(parent, "");
        let create = create.mode(CreateMode::Container).with_container_parents();
        match create.idempotent().send().await {
            Err(error) if !error.is_node_exists() => Err(Error::failed(self.path(), error)),
            _ => Ok(()),
        }
    }
}

/// Whether something is not as the steps need it.
fn is_conflict(error: &zk_client::Error) -> bool {
    let is_other = [ErrorCode::NOT_EMPTY, ErrorCode::NO_CHILDREN_FOR_EPHEMERALS];
    error.is_bad_version()
        || error.is_no_node()
        || error.is_node_exists()
        || error.code().is_some_and(|code| is_other.contains(&code))
}

/// How often the same steps have failed.
#[derive(Default)]
struct Attempts {
    steps: Vec<Step>,
    failed: u32,
}

impl Attempts {
    fn is_worth_another(&mut self, steps: Vec<Step>) -> bool {
        if self.steps != steps {
            *self = Self { steps, failed: 0 };
        }
        self.failed += 1;
        self.failed < SAME_CONFLICTS
    }
}

fn closed(path: ZPath<'_>) -> Error {
    Error::new(path.as_str(), ErrorKind::Closed)
}

/// Whether two states have the same keys, written by the same transactions.
fn has_same_keys(one: &Tree, other: &Tree) -> bool {
    let Difference { deleted, set } = Difference::between(one, other);
    let mut nodes = deleted.iter().chain(set.iter().map(|(_, new)| new));
    nodes.all(|node| node.stat().ephemeral_owner.0 != 0)
}

/// A state that the server had, with everything that was done before.
async fn settled(mirror: &Mirror, watcher: &mut MirrorWatcher) -> Result<Tree, Error> {
    let mut tree = watcher.look().tree;
    loop {
        mirror.catch_up().await?;
        let now = watcher.look().tree;
        if has_same_keys(&tree, &now) {
            return Ok(now);
        }
        tree = now;
    }
}

/// Tells each state as a value, until the client is closed.
async fn follow<T: DeserializeOwned>(
    mirror: Mirror,
    told: watch::Sender<Told<T>>,
    mut calls: mpsc::UnboundedReceiver<Caller<T>>,
) {
    let mut watcher = mirror.watcher().clone();
    let (mut known, mut caller) = (None, None);
    loop {
        match settled(&mirror, &mut watcher).await {
            Ok(tree) => {
                let is_new = |known: &Tree| !has_same_keys(known, &tree);
                if known.as_ref().is_none_or(is_new) {
                    tell(&told, read(&tree));
                }
                known = Some(tree);
            }
            Err(error) => {
                tell(&told, Err(error));
                known = None;
            }
        }
        if let Some((caller, newest)) = caller.take().zip(told.borrow().newest()) {
            // Whoever does not wait any more need not know.
            let _: Result<_, _> = Caller::send(caller, newest);
        }
        let goes_on = tokio::select! {
            biased;
            call = calls.recv() => {
                caller = call;
                caller.is_some()
            }
            changed = watcher.changed() => changed,
        };
        if !goes_on {
            // The mirror has ended with the client.
            return tell(&told, Err(closed(watcher.path().as_path())));
        }
    }
}

fn tell<T>(told: &watch::Sender<Told<T>>, newest: Result<T, Error>) {
    match newest {
        Ok(value) => {
            told.send_replace(Told {
                good: Some(Arc::new(value)),
                problem: None,
            });
        }
        Err(error) => {
            tracing::warn!(%error, "a configuration stays as it was");
            told.send_modify(|told| told.problem = Some(error));
        }
    }
}

/// The values of a [`Configuration`], one after the other. From [`Configuration::changes`]. They end with the configuration, which its streams do not
/// keep. If the client was closed, an error that says so is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct ConfigurationChanges<T> {
    items: Series<watch::Receiver<Told<T>>, Result<Arc<T>, Error>>,
}

stream! {
    /// The next value, or why there is none; `None` after the end.
    for[T] ConfigurationChanges<T>, Result<Arc<T>, Error>
}

async fn next_value<T>(
    mut told: watch::Receiver<Told<T>>,
) -> Option<(Result<Arc<T>, Error>, watch::Receiver<Told<T>>)> {
    told.changed().await.ok()?;
    let newest = told.borrow_and_update().newest()?;
    Some((newest, told))
}
