//! `delete`: one node or a subtree, once or whatever it takes.
//!
//! All ways share the version check; they differ in what happens after `NOT_EMPTY` and after a lost connection. It
//! must not know why a node is deleted; the background worker of guaranteed deletes is `reaper`.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use zk_proto::session::{
    DeleteRequest, MultiOp, MultiRequest, MultiResponse, MultiResult, StatResponse,
};
use zk_proto::{ErrorCode, OpCode, Zxid};

use super::call::{Call, ViewPath};
use super::children::decode_names;
use super::multi::ANY_VERSION;
use super::{into_future, join};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Outcome};
use crate::reaper::queue::{Job, is_retryable};
use crate::retry::{RetryBudget, RetryDecision, RetryWhen};
use crate::schema::SchemaAction;

/// How often a recursive delete starts again because others put new children in, before it reports `NOT_EMPTY`.
const MAX_RECURSIVE_PASSES: u32 = 16;
/// How many nodes one transaction of a recursive delete removes, and how many bytes of paths: far below the frame limit that servers have by default.
const DEFAULT_BATCH_NODES: usize = 256;
const MAX_BATCH_BYTES: usize = 128 * 1024;

/// A delete being described. From [`Client::delete`]; await it, or call [`send`](Self::send).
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
pub struct Delete<'a> {
    client: &'a Client,
    path: Cow<'a, str>,
    version: i32,
    quietly: bool,
    idempotent: bool,
    guaranteed: bool,
    with_children: bool,
    batch: usize,
    identity: NodeIdentity,
    unique_name: bool,
}

/// The czxid of the node to delete, once it is known. Shared by all attempts, including the
/// background worker's, so that a retry spares a node that was created at the same path since.
pub(crate) type NodeIdentity = Arc<OnceLock<Zxid>>;

/// Why a delete was refused before it was sent.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum InvalidDelete {
    #[error("the root cannot be deleted")]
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
            identity: NodeIdentity::default(),
            unique_name: false,
        }
    }

    /// Deletes only this version of the node; -1 is any.
    #[doc(alias = "withVersion")]
    pub fn version(mut self, version: i32) -> Self {
        self.version = version;
        self
    }

    /// A node that is not there is success.
    pub fn quietly(mut self) -> Self {
        self.quietly = true;
        self
    }

    /// Deletes the node only if this is its [`czxid`](zk_proto::Stat::czxid). Another node at the
    /// path is reported as `NoNode`.
    ///
    /// ZooKeeper cannot check this atomically, so every attempt syncs and reads the node first. A
    /// node that replaces it between that read and the delete is still deleted, and so is a node
    /// whose ACL forbids the read.
    pub fn czxid(self, czxid: Zxid) -> Self {
        self.with_identity(Arc::new(czxid.into()))
    }

    pub(crate) fn with_identity(mut self, identity: NodeIdentity) -> Self {
        self.identity = identity;
        self
    }

    /// Declares that no other node will ever have this path, for example because it contains a
    /// UUID. [Idempotent](Self::idempotent) and [guaranteed](Self::guaranteed) deletes then skip
    /// the sync and the read before each attempt.
    pub fn unique_name(mut self) -> Self {
        self.unique_name = true;
        self
    }

    /// Allows a retry after an attempt with an unknown outcome. A missing node is success.
    ///
    /// The node is read before the first attempt, and retries delete only that node, as with
    /// [`czxid`](Self::czxid).
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self.quietly = true;
        self
    }

    /// Hands the node to a background worker of the client if the connection or the retry policy gives out, or if the
    /// future is dropped: the worker repeats until the node is gone, the server refuses (`BAD_VERSION`, `NOT_EMPTY`,
    /// `NO_AUTH`), or the client is closed; in a view [of one session](Client::with_session) also until that is over. The error is
    /// reported all the same. Like an [idempotent](Self::idempotent) delete, it spares a node that
    /// was created at the path after the first attempt.
    ///
    /// [With children](Self::with_children) the worker deletes the whole subtree, as this delete does: what others put in meanwhile goes,
    /// too, and what a [schema](Client::with_schemas) protects is refused.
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

    /// Deletes all descendants first. Not atomic: other clients see the subtree shrink, and an error leaves what was
    /// not reached yet. A version applies to the node itself only. Memory grows with the number of descendants.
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

    /// Deletes no more than so many descendants in one transaction, at least one. Fewer leave more room for the requests of other clients. Unless this
    /// is called, it is 256.
    pub fn batch(mut self, nodes: usize) -> Self {
        self.batch = nodes.max(1);
        self
    }

    /// Deletes the node.
    ///
    /// # Errors
    ///
    /// The server's code (`NO_NODE`, `BAD_VERSION`, `NOT_EMPTY`, `NO_AUTH`); a refused path (the root, above all); connection
    /// errors with their outcome.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the node may be gone; read it to know. Guaranteed: the worker finishes the job, with children, too.
    /// Otherwise some of these may be gone.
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
            .then(|| self.client.reaper().cleanup_guard(self.job(&path)));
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
        // An answer, good or bad, leaves the worker nothing to do.
        let is_resolved = result
            .as_ref()
            .err()
            .is_none_or(|error| error.outcome() == Outcome::NotDone && !is_retryable(error));
        if let (Some(cleanup), true) = (cleanup, is_resolved) {
            cleanup.disarm();
        }
        match result.map_err(|error| error.with_earlier_attempts(maybe_applied)) {
            Err(error) if self.quietly && error.is_no_node() => Ok(()),
            Err(error) => Err(self
                .client
                .add_error_hints(error.with_expected_version(self.version))
                .await),
            Ok(()) => Ok(()),
        }
    }

    /// The same for the worker.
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
            pinned_session: view.pinned_session(),
            identity,
        }
    }

    fn retry_when(&self) -> RetryWhen {
        if self.idempotent {
            RetryWhen::Always
        } else {
            RetryWhen::IfNotDone
        }
    }

    fn checks_identity(&self) -> bool {
        let is_retried = self.idempotent || self.guaranteed;
        self.identity.get().is_some() || (is_retried && !self.unique_name)
    }

    /// Configures one attempt of a background job. `None` stands for a unique name.
    pub(crate) fn for_job(mut self, identity: Option<&NodeIdentity>) -> Self {
        self.unique_name = identity.is_none();
        self.with_identity(identity.cloned().unwrap_or_default())
            .idempotent()
    }

    /// Deletes the node, checking its identity before every attempt. Sets `maybe_applied` once an attempt
    /// may have taken effect.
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
            if let RetryDecision::GiveUp(error) = budget.backoff(error, self.retry_when()).await {
                return Err(error);
            }
        }
    }

    /// Fails with `NoNode` unless the node at the path is the one to delete.
    async fn check_identity(
        &self,
        path: &ViewPath<'_>,
        budget: &mut RetryBudget,
    ) -> Result<(), Error> {
        // A lagging server could still show a node that has been replaced.
        let sync = Call::read(self.client, OpCode::SYNC, Some(path));
        sync.send_with_budget(budget, &path.request()).await?;
        let exists = Call::read(self.client, OpCode::EXISTS, Some(path));
        let found = match exists
            .send_with_budget(budget, &path.unwatched_request())
            .await
        {
            Ok(reply) => reply.decode::<StatResponse>("StatResponse")?.stat.czxid,
            // A delete needs no permission on the node itself.
            Err(error) if error.code() == Some(ErrorCode::NO_AUTH) => return Ok(()),
            Err(error) => return Err(error),
        };
        if *self.identity.get_or_init(|| found) == found {
            Ok(())
        } else {
            Err(Error::server(OpCode::DELETE, None, ErrorCode::NO_NODE))
        }
    }

    /// Lists and deletes until the node itself is gone. `maybe_applied`: something below it is.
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
            // Children before their parents: the reverse of the order in which they were found.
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
                Err(error)
                    if error.code() == Some(ErrorCode::NOT_EMPTY)
                        && passes < MAX_RECURSIVE_PASSES =>
                {
                    passes += 1
                }
                other => return other,
            }
        }
    }
}

into_future!(Delete => ());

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

/// All paths below `root`, parents before their children. A node that vanishes meanwhile has none.
async fn descendants(
    client: &Client,
    root: &str,
    budget: &mut RetryBudget,
) -> Result<Vec<String>, Error> {
    let mut found = Vec::new();
    let mut next = 0;
    let mut parent = root.to_owned();
    loop {
        let path = ViewPath::new(client, OpCode::GET_CHILDREN2, parent.as_str().into())?;
        match Call::read(client, OpCode::GET_CHILDREN2, Some(&path))
            .send_with_budget(budget, &path.unwatched_request())
            .await
        {
            Ok(reply) => found.extend(decode_names(&reply)?.iter().map(|name| join(&parent, name))),
            Err(error) if error.is_no_node() && next > 0 => {}
            Err(error) => return Err(error),
        }
        let Some(path) = found.get(next) else {
            return Ok(found);
        };
        parent.clone_from(path);
        next += 1;
    }
}

/// Pure: cuts the paths into transactions, last ones first.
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

/// Deletes a batch in one transaction; one by one if that is too long, or if anybody else has been at work in there.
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
        // The servers take less than they do by default.
        Err(error) if matches!(error.kind(), ErrorKind::RequestTooLarge { .. }) => {}
        // Users know of a delete, not of its batches.
        Err(error) => {
            let path = error.path().map(str::to_owned);
            return Err(error.with_op_and_path(OpCode::DELETE, path));
        }
    }
    for path in &paths {
        match delete(client, path, ANY_VERSION, RetryWhen::IfNotDone, budget).await {
            // Somebody else deleted it, or put a child in: the next sweep sees.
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
    fn batches_are_bounded_and_delete_children_first() {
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
