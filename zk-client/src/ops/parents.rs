//! Creating the missing ancestors of a node, in the same round trip as the node.
//!
//! The write is first sent alone. After `NO_NODE`, it is sent again behind a create of its parent,
//! and then behind creates of all its ancestors. An ancestor's error counts only if that ancestor
//! is missing, so this does not require permissions on nodes near the root (CURATOR-715).

use bytes::Bytes;
use futures_util::future::{join, join_all};
use zk_proto::{Acl, CreateMode, OpCode};

use super::call::{Call, ViewPath};
use super::create_options::CreateOptions;
use crate::background_delete::queue::{CleanupGuard, Job};
use crate::client::Client;
use crate::error::Error;
use crate::retry::{RetryBudget, RetryWhen};

/// How many times a write is sent again. The first two suffice unless an ancestor is deleted
/// meanwhile, as the server does with an empty container.
const MAX_ROUNDS: usize = 10;

/// How to create the ancestors that a write needs. The chroot is never created.
pub(crate) struct Parents<'a> {
    pub(crate) client: &'a Client,
    pub(crate) mode: CreateMode,
    pub(crate) acl: Option<&'a [Acl]>,
    pub(crate) budget: &'a RetryBudget,
}

impl<'a> Parents<'a> {
    pub(crate) fn containers(client: &'a Client, budget: &'a RetryBudget) -> Self {
        Self {
            client,
            mode: CreateMode::Container,
            acl: None,
            budget,
        }
    }

    /// Runs `write`, which creates a child of `parent`, and creates the ancestors that it lacks.
    ///
    /// `parent` is `None` if `write` creates the root of the view.
    #[expect(
        clippy::manual_async_fn,
        reason = "the compiler cannot infer that the callers' futures are `Send`"
    )]
    pub(crate) fn write<T: Send, F>(
        &self,
        parent: Option<&str>,
        write: impl Fn() -> F + Send + Sync,
    ) -> impl Future<Output = Result<T, Error>> + Send
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        async move {
            let no_node = match write().await {
                Err(error) if error.is_no_node() && !error.is_missing_chroot() => error,
                written => return written,
            };
            // Boxed so that this rare path does not increase the size of every create's future.
            Box::pin(self.repeat(parent, write, no_node)).await
        }
    }

    async fn repeat<T, F>(
        &self,
        parent: Option<&str>,
        write: impl Fn() -> F,
        mut no_node: Error,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut ancestors = ancestors(self.client, parent.unwrap_or("/"));
        if parent.is_none() {
            // That is the root, which `write` creates itself.
            ancestors.pop();
        }
        let Some(last) = ancestors.len().checked_sub(1) else {
            return Err(no_node);
        };
        let has_containers =
            self.mode == CreateMode::Container && !self.client.view().without_containers;
        let cleanup = has_containers.then(|| {
            let touch = Job::TouchContainer(ancestors.clone());
            self.client.delete_queue().cleanup_guard(touch)
        });
        for round in 0..MAX_ROUNDS {
            // A create that fails is a transaction too, and usually only the parent is missing.
            let first = if round == 0 { last } else { 0 };
            let creates = join_all(ancestors[first..].iter().map(|path| self.create(path)));
            // Requests are sent in poll order.
            let (created, written) = join(creates, write()).await;
            no_node = match written {
                Err(error) if error.is_no_node() => error,
                written => {
                    let has_child = written.as_ref().err().is_none_or(Error::is_node_exists);
                    if has_child && let Some(cleanup) = cleanup {
                        cleanup.disarm();
                    }
                    return written;
                }
            };
            if let Some(error) = find_refusal(created, first == 0) {
                return Err(error.with_outcome(no_node.outcome()));
            }
        }
        Err(no_node)
    }

    /// Creates the empty node at `server_path`.
    pub(crate) async fn create(&self, server_path: &str) -> Result<(), Error> {
        // A view without a namespace, so that the namespace's nodes are ancestors like any other.
        let client = &self.client.base_view();
        let path = client.view().strip_root(server_path);
        let target = ViewPath::new(client, OpCode::CREATE2, path.into())?;
        let mut options = CreateOptions::from(self.mode);
        options.acl = self.acl.map(<[Acl]>::to_vec);
        let checked = options
            .resolve(client.view(), path)
            .map_err(|error| Error::invalid_request(OpCode::CREATE2, path, error))?;
        let request = checked.request(server_path.into(), Some(Bytes::new()));
        // Creating an empty ancestor is idempotent.
        Call::new(client, checked.opcode(), Some(&target))
            .retry_when(RetryWhen::Always)
            .send_with_budget(&mut self.budget.clone(), &request)
            .await
            .map(drop)
    }
}

/// Returns the error that has kept an ancestor from being created, given the results of `creates`
/// from the top down, and that the write behind them has failed with `NO_NODE`.
///
/// Other errors prove nothing. For example, the server returns `NO_AUTH` for a node that exists.
fn find_refusal(creates: Vec<Result<(), Error>>, starts_at_chroot: bool) -> Option<Error> {
    let mut parent_error = None;
    for (index, created) in creates.into_iter().enumerate() {
        match created {
            Err(error) if error.is_no_node() && index == 0 && starts_at_chroot => {
                return Some(error);
            }
            Err(error) if error.is_no_node() => break,
            created => parent_error = created.err(),
        }
    }
    parent_error.filter(|error| !error.is_node_exists())
}

/// Returns the server paths of `path` and its ancestors below the chroot, from the top down.
fn ancestors(client: &Client, path: &str) -> Vec<String> {
    let view = client.view();
    let path = view.server_path(path.into(), false);
    let ends = path.match_indices('/').map(|(slash, _)| slash);
    ends.chain([path.len()])
        .filter(|end| *end > view.chroot().len())
        .map(|end| path[..end].to_owned())
        .collect()
}

/// Returns a guard that lets the server delete the container at `path` and those above it, in case
/// the child that they were created for never is.
pub(crate) fn container_guard(client: &Client, path: &str) -> CleanupGuard {
    let job = Job::TouchContainer(ancestors(client, path));
    client.delete_queue().cleanup_guard(job)
}
