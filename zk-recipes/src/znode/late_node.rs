//! Deletes the nodes of a create that commits after the client has given up on it.
//!
//! See "Late writes" in `docs/consistency.md`.

use std::sync::Arc;

use zk_client::__private::ClientExt as _;
use zk_client::{Client, Error};
use zk_proto::{ZPath, ZPathBuf};

use super::ANY_VERSION;

/// Deletes `nodes`, which are paths and versions, once the lost write that was to create them can
/// no longer commit.
///
/// The first name must be unique to that write, and no longer in use. The nodes are deleted in one
/// transaction, so the others are safe if they belong to a later claim.
pub(crate) fn delete_late_nodes(client: &Client, nodes: Vec<(ZPathBuf, i32)>) {
    let nodes = Arc::<[_]>::from(nodes);
    client.clean_up_after_late_writes(move |client| {
        let nodes = Arc::clone(&nodes);
        Box::pin(async move {
            let mut multi = client.multi();
            for (path, version) in nodes.iter() {
                multi.delete(path).version(*version);
            }
            match multi.commit().await.map_err(Error::from) {
                Ok(_) => log_late_node(&client, nodes[0].0.as_path()),
                Err(error) if error.is_no_node() || error.is_bad_version() => {}
                Err(error) => return Err(error),
            }
            Ok(())
        })
    });
}

/// Like [`delete_late_nodes`], for a create that may still be in flight. It can commit late only if
/// the client's loss count has changed from `loss_count` by the time that it ends.
pub(crate) fn delete_late_node_if_lost(client: &Client, loss_count: u64, path: ZPathBuf) {
    client.clean_up(move |client| {
        let path = path.clone();
        Box::pin(async move {
            // Replies arrive in order.
            client.sync(&path).await?;
            if client.loss_count() != loss_count {
                delete_late_nodes(&client, vec![(path, ANY_VERSION)]);
            }
            Ok(())
        })
    });
}

pub(crate) fn log_late_node(client: &Client, path: ZPath<'_>) {
    tracing::warn!(
        %path,
        session_id = %client.session_id(),
        "deleted an unused ephemeral node whose create committed late, after a reconnect; other \
         clients may have taken it for a member or a claim until now"
    );
}
