//! Deletes an ephemeral node whose create commits after its handle has been closed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, SessionId, ZPathBuf};

use crate::sync::Mutex;
use crate::znode::is_unreadable;
use crate::znode::late_node::log_late_node;

/// The number of a client's handles for each server path.
#[derive(Debug, Default)]
struct OpenPaths(Mutex<BTreeMap<ZPathBuf, usize>>);

/// A create that got no reply.
#[derive(Debug)]
struct Unanswered {
    session: SessionId,
    /// The client's loss count from before the create.
    loss_count: u64,
    data: Bytes,
}

/// The unanswered creates of one handle. While this exists, no cleanup deletes the handle's node.
#[derive(Debug)]
pub(super) struct LateCreates {
    client: Client,
    path: ZPathBuf,
    unanswered: Vec<Unanswered>,
}

impl LateCreates {
    pub(super) fn new(client: &Client, path: &ZPathBuf) -> Self {
        let open_paths = client.extension::<OpenPaths>();
        let mut open_paths = open_paths.0.lock();
        *open_paths.entry(server_path(client, path)).or_default() += 1;
        Self {
            client: client.clone(),
            path: path.clone(),
            unanswered: Vec::new(),
        }
    }

    /// Runs `create`, which creates an ephemeral node with `data` in `session`. Remembers it if it
    /// is canceled, or if requests are lost meanwhile.
    pub(super) async fn track<T>(
        &mut self,
        session: SessionId,
        data: &Bytes,
        create: impl Future<Output = T>,
    ) -> T {
        let loss_count = self.client.loss_count();
        // The node of an earlier session ends with that session.
        self.unanswered.retain(|create| create.session == session);
        self.unanswered.push(Unanswered {
            session,
            loss_count,
            data: data.clone(),
        });
        let result = create.await;
        if self.client.loss_count() == loss_count {
            self.unanswered.pop();
        }
        result
    }
}

impl Drop for LateCreates {
    fn drop(&mut self) {
        let open_paths = self.client.extension::<OpenPaths>();
        let key = server_path(&self.client, &self.path);
        let mut open_paths = open_paths.0.lock();
        match open_paths.get_mut(&key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                open_paths.remove(&key);
            }
        }
        drop(open_paths);
        // Unless it was lost, a create is ordered before the handle's own cleanup.
        self.unanswered
            .retain(|create| create.loss_count != self.client.loss_count());
        let Some(first) = self.unanswered.first() else {
            return;
        };
        let client = self.client.with_session(first.session);
        let path = self.path.clone();
        let creates = Arc::<[_]>::from(std::mem::take(&mut self.unanswered));
        client.clean_up_after_late_writes(move |client| {
            Box::pin(delete_late_node(client, path.clone(), Arc::clone(&creates)))
        });
    }
}

/// Deletes the node at `path` if one of `creates` has made it, and no handle has adopted it.
async fn delete_late_node(
    client: Client,
    path: ZPathBuf,
    creates: Arc<[Unanswered]>,
) -> Result<(), zk_client::Error> {
    client.commit_noop(path.as_path()).await?;
    let node = match client.get_data(&path).send().await {
        Ok(node) => node,
        Err(error) if error.is_no_node() || is_unreadable(&error) => return Ok(()),
        Err(error) => return Err(error),
    };
    // The application may have created a node of its own at the path, so compare the data too.
    let has_made_node = |create: &Unanswered| {
        create.session == node.stat.ephemeral_owner && create.data == node.data
    };
    let open_paths = client.extension::<OpenPaths>();
    let is_open = open_paths
        .0
        .lock()
        .contains_key(&server_path(&client, &path));
    if is_open || !creates.iter().any(has_made_node) {
        return Ok(());
    }
    match client.delete(&path).version(node.stat.version).await {
        Ok(()) => log_late_node(&client, path.as_path()),
        // Another client has deleted or replaced the node.
        Err(error) if error.is_no_node() || error.is_bad_version() => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

fn server_path(client: &Client, path: &ZPathBuf) -> ZPathBuf {
    path.as_path().prepend_chroot(client.root().as_path())
}
