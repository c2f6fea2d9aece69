//! The `delete` operation, including recursive and guaranteed deletes.
//!
//! All variants share the version check and differ in how they handle `NOT_EMPTY` and connection
//! loss. Guaranteed deletes are completed by the background worker in `background_delete`.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::future::try_join_all;
use pin_project_lite::pin_project;
use zk_proto::session::{
    DeleteRequest, MultiOp, MultiRequest, MultiResponse, MultiResult, StatResponse,
};
use zk_proto::{ErrorCode, OpCode, Zxid};

use super::call::{ANY_VERSION, Call, ViewPath};
use super::children::decode_names;
use super::future::{InFlight, impl_future};
use super::{join, noop_commit};
use crate::background_delete::queue::{Job, is_retryable};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Outcome};
use crate::retry::{RetryBudget, RetryWhen};
use crate::view::SchemaAction;

/// The maximum number of times a recursive delete restarts when new children appear. After that, it
/// fails with `NOT_EMPTY`.
const MAX_RECURSIVE_PASSES: u32 = 16;
/// The default number of nodes that a recursive delete removes per transaction.
///
/// Together with `MAX_BATCH_BYTES`, which limits the total path length, this keeps the request well
/// below the default `jute.maxbuffer`.
const DEFAULT_BATCH_NODES: usize = 256;
const MAX_BATCH_BYTES: usize = 128 * 1024;
/// The number of listings that a recursive delete pipelines.
const MAX_CONCURRENT_LISTINGS: usize = 256;

pin_project! {
    /// Builder for deleting a node, created by [`Client::delete`].
    ///
    /// Await it directly or call [`send`](Self::send).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/config", "on").await?;
    /// # client.create("/old/a/b", "").with_parents().await?;
    /// client.delete("/config").version(0).await?;
    /// client.delete("/old").with_children().await?;
    /// assert!(client.exists("/old").await?.is_none());
    /// # Ok(()) }
    /// ```
    #[derive(Debug)]
    #[must_use = "a delete does nothing until it is awaited"]
    #[doc(alias = "DeleteBuilder")]
    #[project(!Unpin)]
    pub struct Delete<'a> {
        client: &'a Client,
        path: Cow<'a, str>,
        version: i32,
        quietly: bool,
        idempotent: bool,
        guaranteed: bool,
        with_children: bool,
        batch: usize,
        identity: Arc<NodeIdentity>,
        unique_name: bool,
        in_flight: InFlight<'a, ()>,
    }
}

/// The identity of the node to delete.
///
/// The value is shared by all attempts, including those made by the background worker. This
/// prevents a retry from deleting a new node that was created at the same path.
#[derive(Debug, Default)]
pub(crate) struct NodeIdentity {
    /// The node's czxid, once it is known.
    czxid: OnceLock<Zxid>,
    /// Whether an attempt has started to check the czxid, which makes the next one a retry.
    was_checked: AtomicBool,
}

impl NodeIdentity {
    /// Creates the identity of the node with this `czxid`, or else of the node that the first
    /// attempt finds.
    pub(crate) fn new(czxid: Option<Zxid>) -> Arc<Self> {
        Arc::new(Self {
            czxid: czxid.map_or_else(OnceLock::new, OnceLock::from),
            was_checked: AtomicBool::new(false),
        })
    }
}

/// The reason why a delete request failed client-side validation.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum InvalidDelete {
    #[error("the root node cannot be deleted")]
    Root,
}

impl<'a> Delete<'a> {
    pub(super) fn new(client: &'a Client, path: Cow<'a, str>) -> Self {
        Self {
            client,
            path,
            version: ANY_VERSION,
            quietly: false,
            idempotent: false,
            guaranteed: false,
            with_children: false,
            batch: DEFAULT_BATCH_NODES,
            identity: Arc::default(),
            unique_name: false,
            in_flight: InFlight::Idle,
        }
    }

    /// Deletes the node only if it has this version. -1 matches any version.
    #[doc(alias = "withVersion")]
    pub fn version(mut self, version: i32) -> Self {
        self.version = version;
        self
    }

    /// Treats a missing node as success.
    pub fn quietly(mut self) -> Self {
        self.quietly = true;
        self
    }

    /// Deletes the node only if it has this [`czxid`](zk_proto::Stat::czxid).
    ///
    /// If the node at the path has a different `czxid`, the delete fails with `NO_NODE`.
    ///
    /// ZooKeeper cannot check this atomically, so every attempt reads the node first. If the node
    /// is replaced between that read and the delete, the replacement is deleted. If the node's ACL
    /// forbids the read, the node is deleted without the check.
    ///
    /// The first read follows a [sync](Client::sync), so on Apache ZooKeeper it can still show a
    /// node that has just been replaced. Before a retry, and before it concludes that the node is
    /// gone, the client commits a transaction that changes nothing, which rules out a stale read.
    pub fn czxid(mut self, czxid: Zxid) -> Self {
        self.identity = NodeIdentity::new(Some(czxid));
        self
    }

    /// Declares that no other node will ever have this path, for example because the name contains
    /// a UUID.
    ///
    /// [Idempotent](Self::idempotent) and [guaranteed](Self::guaranteed) deletes normally read the
    /// node before each attempt to check that it has not been recreated. This option skips the
    /// check.
    pub fn unique_name(mut self) -> Self {
        self.unique_name = true;
        self
    }

    /// Allows the delete to be retried when the outcome of an attempt is unknown.
    ///
    /// A missing node is treated as success. The client records the node's [`czxid`](Self::czxid)
    /// before the first attempt, so a retry does not delete a different node at the same path.
    ///
    /// With [`with_children`](Self::with_children), the final delete of the node itself is not
    /// retried if its outcome is unknown. Use [`guaranteed`](Self::guaranteed) to have it finished
    /// in the background.
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self.quietly = true;
        self
    }

    /// Keeps retrying the delete in the background if it is interrupted.
    ///
    /// If the connection is lost, the retries are exhausted or the future is dropped, the client's
    /// background worker takes over. The caller still receives the error. The worker retries until
    /// the node is gone, the server rejects the delete (`BAD_VERSION`, `NOT_EMPTY`, `NO_AUTH`) or
    /// the client is closed. If the view is [pinned to a session](Client::with_session), the worker
    /// also stops when that session ends. As with an [idempotent](Self::idempotent) delete, a node
    /// that is recreated after the first attempt is not deleted. Unlike there, a missing node is an
    /// error unless you add [`quietly`](Self::quietly).
    ///
    /// If [`with_children`](Self::with_children) is also set, the worker deletes the whole subtree,
    /// including nodes that other clients add in the meantime. Schemas that
    /// forbid deletion still apply.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/jobs/17/parts/1", "").with_parents().await?;
    /// client.delete("/jobs/17").with_children().guaranteed().await?;
    /// # assert!(client.exists("/jobs/17").await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn guaranteed(mut self) -> Self {
        self.guaranteed = true;
        self
    }

    /// Deletes all descendants before the node itself.
    ///
    /// This is not atomic. Other clients can observe a partially deleted subtree, and an error can
    /// leave it in that state. The [`version`](Self::version) check applies only to the root of the
    /// subtree. Memory use grows with the number of descendants.
    #[doc(alias(
        "recursive",
        "deletingChildrenIfNeeded",
        "deleteall",
        "deleteRecursive"
    ))]
    pub fn with_children(mut self) -> Self {
        self.with_children = true;
        self
    }

    /// Sets the maximum number of descendants deleted per transaction.
    ///
    /// Defaults to 256, and 0 is treated as 1. Smaller batches cause less delay for requests from
    /// other clients.
    pub fn batch(mut self, nodes: usize) -> Self {
        self.batch = nodes.max(1);
        self
    }

    /// Deletes the node.
    ///
    /// # Errors
    ///
    /// The server can return `NO_NODE`, `BAD_VERSION`, `NOT_EMPTY` or `NO_AUTH`. An invalid path or
    /// an attempt to delete the root is rejected before sending. After a connection error, check
    /// [`Error::outcome`].
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, a [guaranteed](Self::guaranteed) delete is completed in the
    /// background, even if it is recursive. Otherwise, the node may or may not be deleted, and a
    /// recursive delete may leave the subtree partially deleted. Read the node to find out.
    pub async fn send(self) -> Result<(), Error> {
        let path = ViewPath::new(self.client, OpCode::DELETE, Cow::Borrowed(&*self.path))?;
        let invalid =
            |cause: InvalidDelete| Error::invalid_request(OpCode::DELETE, &self.path, cause);
        if path.server_path() == "/" {
            return Err(invalid(InvalidDelete::Root));
        }
        path.check_schema(self.client, OpCode::DELETE, SchemaAction::Delete)?;
        let cleanup = self
            .guaranteed
            .then(|| self.client.delete_queue().cleanup_guard(self.job(&path)));
        let mut budget = self.client.retry_budget();
        let mut maybe_applied = false;
        let result = if self.checks_identity() {
            self.delete_checked(&path, &mut budget, &mut maybe_applied)
                .await
        } else if self.with_children {
            self.delete_recursive(&path, &mut budget, &mut maybe_applied)
                .await
        } else {
            delete(
                self.client,
                &path,
                self.version,
                self.retry_when(),
                &mut budget,
            )
            .await
        };
        // If the delete succeeded or failed permanently, the background worker does not need to
        // retry it.
        let is_resolved = result
            .as_ref()
            .err()
            .is_none_or(|error| error.outcome() == Outcome::NotDone && !is_retryable(error));
        if let Some(cleanup) = cleanup
            && is_resolved
        {
            cleanup.disarm();
        }
        let result = result.map_err(|error| {
            error
                .with_earlier_attempts(maybe_applied)
                .with_idempotence(self.idempotent)
        });
        match result {
            Err(error) if self.quietly && error.is_no_node() => Ok(()),
            Err(error) => Err(self
                .client
                .add_error_hints(error.with_expected_version(self.version))
                .await),
            Ok(()) => Ok(()),
        }
    }

    /// Builds the background job that finishes this delete if it is interrupted.
    fn job(&self, path: &ViewPath<'_>) -> Job {
        let view = self.client.view();
        let identity = self.checks_identity().then(|| Arc::clone(&self.identity));
        if self.with_children {
            return Job::DeleteRecursive {
                view: Box::new(view.for_deletes()),
                path: path.client_path().to_owned(),
                version: self.version,
                batch: self.batch,
                identity,
            };
        }
        Job::Delete {
            path: path.server_path().to_owned(),
            version: self.version,
            pinned_session: view.pinned_session,
            identity,
        }
    }

    fn retry_when(&self) -> RetryWhen {
        RetryWhen::for_write(self.idempotent)
    }

    fn checks_identity(&self) -> bool {
        let is_retried = self.idempotent || self.guaranteed;
        self.identity.czxid.get().is_some() || (is_retried && !self.unique_name)
    }

    /// Configures this delete for use by the background worker.
    ///
    /// Pass `None` as `identity` to skip the czxid check for a node with a unique name.
    pub(crate) fn for_job(mut self, version: i32, identity: Option<&Arc<NodeIdentity>>) -> Self {
        self.unique_name = identity.is_none();
        self.identity = identity.cloned().unwrap_or_default();
        self.version(version).idempotent()
    }

    /// Deletes the node, checking its czxid before every attempt.
    ///
    /// Sets `maybe_applied` once an attempt may have taken effect.
    async fn delete_checked(
        &self,
        path: &ViewPath<'_>,
        budget: &mut RetryBudget,
        maybe_applied: &mut bool,
    ) -> Result<(), Error> {
        let request = DeleteRequest {
            path: path.server_path().into(),
            version: self.version,
        };
        loop {
            let checked = self.check_identity(path, budget).await;
            checked.map_err(|error| {
                error.with_op_and_path(OpCode::DELETE, Some(path.client_path().to_owned()))
            })?;
            if self.with_children {
                return self.delete_recursive(path, budget, maybe_applied).await;
            }
            let call = Call::new(self.client, OpCode::DELETE, Some(path));
            let Err(error) = call.send_once(budget, &request).await else {
                return Ok(());
            };
            *maybe_applied |= error.outcome() != Outcome::NotDone;
            budget.backoff(error, self.retry_when()).await?;
        }
    }

    /// Fails with `NO_NODE` if the node at `path` is missing or does not have the expected czxid.
    ///
    /// If no czxid is known yet, records the czxid of the current node.
    async fn check_identity(
        &self,
        path: &ViewPath<'_>,
        budget: &mut RetryBudget,
    ) -> Result<(), Error> {
        let is_retry = self.identity.was_checked.swap(true, Ordering::Relaxed);
        if !is_retry {
            // A sync logs no transaction, but the read after it can be stale. That is enough to go
            // ahead with the delete, but not to skip it.
            let sync = Call::read(self.client, OpCode::SYNC, Some(path));
            sync.send_with_budget(budget, &path.request()).await?;
            match self.compare_identity(path, budget).await {
                Err(error) if error.is_no_node() => {}
                result => return result,
            }
        }
        noop_commit::send_with_budget(self.client, path, budget).await?;
        self.compare_identity(path, budget).await
    }

    /// Like [`check_identity`](Self::check_identity), for the connected server's copy of the node.
    async fn compare_identity(
        &self,
        path: &ViewPath<'_>,
        budget: &mut RetryBudget,
    ) -> Result<(), Error> {
        let exists = Call::read(self.client, OpCode::EXISTS, Some(path));
        let found = match exists
            .send_with_budget(budget, &path.unwatched_request())
            .await
        {
            Ok(reply) => reply.decode::<StatResponse>("StatResponse")?.stat.czxid,
            // The node is unreadable, but deleting it only requires permission on the parent.
            Err(error) if error.is_no_auth() => return Ok(()),
            Err(error) => return Err(error),
        };
        if *self.identity.czxid.get_or_init(|| found) == found {
            Ok(())
        } else {
            Err(Error::server(OpCode::DELETE, None, ErrorCode::NO_NODE))
        }
    }

    /// Repeatedly lists and deletes the descendants of `root` until `root` itself can be deleted.
    ///
    /// Sets `maybe_applied` once a descendant has been deleted.
    async fn delete_recursive(
        &self,
        root: &ViewPath<'_>,
        budget: &mut RetryBudget,
        maybe_applied: &mut bool,
    ) -> Result<(), Error> {
        let mut passes = 0;
        loop {
            let subtree = descendants(self.client, root.client_path(), budget).await?;
            for path in &subtree {
                let path = ViewPath::new(self.client, OpCode::DELETE, path.as_str().into())?;
                path.check_schema(self.client, OpCode::DELETE, SchemaAction::Delete)?;
            }
            // `batches` reverses the list, so children are deleted before their parents.
            for batch in batches(subtree, self.batch) {
                delete_batch(self.client, &batch, budget, maybe_applied).await?;
            }
            match delete(
                self.client,
                root,
                self.version,
                RetryWhen::IfNotDone,
                budget,
            )
            .await
            {
                Err(error) if error.is_not_empty() && passes < MAX_RECURSIVE_PASSES => passes += 1,
                other => return other,
            }
        }
    }
}

impl_future! {
    Delete {
        path, version, quietly, idempotent, guaranteed, with_children, batch, identity, unique_name
    } => ()
}

async fn delete(
    client: &Client,
    path: &ViewPath<'_>,
    version: i32,
    retry_when: RetryWhen,
    budget: &mut RetryBudget,
) -> Result<(), Error> {
    let call = Call::new(client, OpCode::DELETE, Some(path)).retry_when(retry_when);
    call.send_with_budget(
        budget,
        &DeleteRequest {
            path: path.server_path().into(),
            version,
        },
    )
    .await
    .map(drop)
}

/// Lists all paths below `root`, parents before children.
///
/// A missing node is treated as having no children. That includes `root`, because a lagging server
/// may not have it yet. Only the delete can show that it is missing.
async fn descendants(
    client: &Client,
    root: &str,
    budget: &RetryBudget,
) -> Result<Vec<String>, Error> {
    let mut found = children(client, root, budget.clone()).await?;
    let mut listed = 0;
    while listed < found.len() {
        let parents = found[listed..].iter().take(MAX_CONCURRENT_LISTINGS);
        // One disconnect fails all pipelined listings, so each counts its own retries.
        let listings = parents.map(|parent| children(client, parent, budget.clone()));
        let listings = try_join_all(listings).await?;
        listed += listings.len();
        found.extend(listings.into_iter().flatten());
    }
    Ok(found)
}

/// Returns the paths of the children of `parent`, which may be missing.
async fn children(
    client: &Client,
    parent: &str,
    mut budget: RetryBudget,
) -> Result<Vec<String>, Error> {
    let path = ViewPath::new(client, OpCode::GET_CHILDREN2, parent.into())?;
    let names = match Call::read(client, OpCode::GET_CHILDREN2, Some(&path))
        .send_with_budget(&mut budget, &path.unwatched_request())
        .await
    {
        Ok(reply) => decode_names(&reply)?,
        Err(error) if error.is_no_node() => Vec::new(),
        Err(error) => return Err(error),
    };
    Ok(names.iter().map(|name| join(parent, name)).collect())
}

/// Reverses `paths` and splits them into batches that each fit in one transaction.
fn batches(mut paths: Vec<String>, max_nodes: usize) -> Vec<Vec<String>> {
    let mut batches = Vec::new();
    let mut batch: Vec<String> = Vec::new();
    let mut bytes = 0;
    while let Some(path) = paths.pop() {
        if batch.len() == max_nodes || (bytes + path.len() > MAX_BATCH_BYTES && !batch.is_empty()) {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += path.len();
        batch.push(path);
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

/// Deletes a batch in one transaction.
///
/// Falls back to individual deletes if the request is too large or the transaction fails, typically
/// because another client changed the subtree.
async fn delete_batch(
    client: &Client,
    batch: &[String],
    budget: &mut RetryBudget,
    maybe_applied: &mut bool,
) -> Result<(), Error> {
    let paths = batch
        .iter()
        .map(|path| ViewPath::new(client, OpCode::DELETE, path.as_str().into()))
        .collect::<Result<Vec<_>, _>>()?;
    let ops = paths
        .iter()
        .map(|path| {
            MultiOp::Delete(DeleteRequest {
                path: path.server_path().into(),
                version: ANY_VERSION,
            })
        })
        .collect();
    let request = MultiRequest { ops };
    let call = Call::new(client, OpCode::MULTI, paths.first());
    match call.send_with_budget(budget, &request).await {
        Ok(reply) => {
            let response: MultiResponse<'_> = reply.decode("MultiResponse")?;
            let is_error = |result: &MultiResult<'_>| matches!(result, MultiResult::Error(_));
            if !response.results.iter().any(is_error) {
                *maybe_applied = true;
                return Ok(());
            }
        }
        // The batch exceeds the configured request size limit, so delete the nodes one by one.
        Err(error) if matches!(error.kind(), ErrorKind::RequestTooLarge { .. }) => {}
        // Batching is an implementation detail, so report the error as a failed delete.
        Err(error) => {
            let path = error.path().map(str::to_owned);
            return Err(error.with_op_and_path(OpCode::DELETE, path));
        }
    }
    for path in &paths {
        match delete(client, path, ANY_VERSION, RetryWhen::IfNotDone, budget).await {
            // Another client deleted the node or added a child. The next pass deletes any remaining
            // nodes.
            Err(error)
                if matches!(
                    error.code(),
                    Some(ErrorCode::NO_NODE | ErrorCode::NOT_EMPTY)
                ) => {}
            other => {
                other?;
                *maybe_applied = true;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_respect_size_limits_and_list_children_first() {
        let paths: Vec<_> = (0..600).map(|number| format!("/top/{number}")).collect();
        let batches = batches(paths.clone(), DEFAULT_BATCH_NODES);
        assert_eq!(
            batches.iter().map(Vec::len).collect::<Vec<_>>(),
            [256, 256, 88]
        );
        let mut order: Vec<_> = batches.into_iter().flatten().collect();
        order.reverse();
        assert_eq!(order, paths);

        let long: Vec<_> = (0..10).map(|_| "x".repeat(MAX_BATCH_BYTES / 3)).collect();
        assert_eq!(
            super::batches(long, DEFAULT_BATCH_NODES)
                .iter()
                .map(Vec::len)
                .collect::<Vec<_>>(),
            [3, 3, 3, 1]
        );
        let huge = vec!["x".repeat(MAX_BATCH_BYTES * 2)];
        assert_eq!(super::batches(huge, DEFAULT_BATCH_NODES).len(), 1);
        assert!(super::batches(Vec::new(), DEFAULT_BATCH_NODES).is_empty());
    }
}
