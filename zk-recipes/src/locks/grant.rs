//! Granted nodes, and the references to them that guards hold.
//!
//! A [`Grant`] owns one node. Each [`Guard`](crate::Guard) has a [`Share`] of every node that it
//! holds, and the node is deleted when the last share is released. Counting per node lets a
//! multi-lock and its members reenter each other and be released in any order.

use std::sync::Arc;

use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use super::deadlock::Holder;
use super::keyed::KeyUse;
use super::lock::QueueLock;
use super::turn::Level;
use crate::kit::contention::queue::Queue;
use crate::kit::hold::{Hold, HoldWatcher};

/// A client and a server-side path. All views of a client agree on it, whatever their namespace.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    client: u64,
    pub(super) path: ZPathBuf,
}

impl Location {
    pub(super) fn new(client: &Client, path: ZPath<'_>) -> Arc<Self> {
        Arc::new(Self {
            client: client.instance_id(),
            path: path.prepend_chroot(client.root().as_path()),
        })
    }
}

/// A granted node.
#[derive(Debug)]
pub(super) struct Grant {
    pub(super) hold: Hold,
    /// The lock that acquired the node, or `None` if the recipe is not reentrant.
    pub(super) lock: Option<QueueLock>,
    pub(super) holder: Option<Holder>,
    pub(super) _key_use: Option<KeyUse>,
}

/// A guard's reference to a granted node.
#[derive(Clone, Debug)]
pub(crate) struct Share {
    pub(super) grant: Arc<Grant>,
    /// The level at which nested `with_lock` calls take turns, or `None` if they need not.
    pub(super) level: Option<Arc<Level>>,
    /// The queue of the lock instance that reentered the node. Its client may have a different
    /// namespace than the client that acquired the node.
    pub(super) view: Option<Arc<Queue>>,
}

impl Share {
    /// Creates the first share of a node that cannot be reentered by path.
    pub(crate) fn new(hold: Hold) -> Self {
        let grant = Grant {
            hold,
            lock: None,
            holder: None,
            _key_use: None,
        };
        Self {
            grant: Arc::new(grant),
            level: None,
            view: None,
        }
    }

    pub(crate) fn hold(&self) -> &Hold {
        &self.grant.hold
    }

    /// Returns the node if this is its last share. Of several concurrent calls, exactly one does.
    pub(crate) fn into_hold(self) -> Option<Hold> {
        Arc::into_inner(self.grant).map(|grant| grant.hold)
    }

    /// Returns the client that the caller passed to the recipe.
    pub(crate) fn user_client(&self) -> &Client {
        match &self.view {
            Some(queue) => &queue.user_client,
            None => self.hold().user_client(),
        }
    }

    /// Returns a watcher whose client and path are in the caller's namespace.
    pub(crate) fn watcher(&self) -> HoldWatcher {
        let mut watcher = self.hold().watcher().clone();
        if let Some(queue) = &self.view {
            let path = queue.path.join(watcher.path.name().unwrap_or_default());
            watcher.path = path.expect("the name comes from a valid path");
            watcher.client = queue.client.clone();
        }
        watcher
    }
}
