//! What an attempt to claim items starts from, and how it ends.

use bytes::Bytes;
use zk_client::Stat;

use crate::queues::names::ItemKey;
use crate::queues::redelivery::History;

/// An item's node, as it was read.
#[derive(Clone, Debug)]
pub(crate) struct ItemNode {
    pub(crate) key: ItemKey,
    pub(crate) data: Bytes,
    pub(crate) stat: Stat,
    pub(crate) history: History,
}

/// The result of an attempt to claim items.
#[derive(Debug)]
pub(crate) enum Attempt {
    /// This consumer holds the claims on these items.
    Won(Vec<ItemKey>),
    /// Another consumer holds the claim on this item.
    Held(ItemKey),
    /// This item was modified or deleted after it was read.
    Changed(ItemKey),
    /// This item's previous consumer has crashed.
    Abandoned(ItemKey),
}
