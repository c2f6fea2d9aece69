//! A cursor over the paths of a setWatches request, which is registered in batches.

use bytes::Bytes;
use zk_proto::jute::{Reader, Ustring};
use zk_proto::{DecodeError, Xid};

/// One of the path lists in a setWatches request.
#[derive(Debug, Clone, Copy)]
pub(super) enum WatchList {
    Data,
    Exist,
    Child,
    Persistent,
    Recursive,
}

/// The path lists of a setWatches2 request, in wire order. The older setWatches request contains
/// only the first three.
pub(super) const WATCH_LISTS: [WatchList; 5] = [
    WatchList::Data,
    WatchList::Exist,
    WatchList::Child,
    WatchList::Persistent,
    WatchList::Recursive,
];

/// The part of a setWatches request that has not been processed yet.
///
/// Transactions may be applied between batches. The client still does not miss any changes, because
/// each node is checked for changes when its watch is registered.
#[derive(Debug, Clone)]
pub(crate) struct PendingSetWatches {
    pub(super) xid: Xid,
    /// The last zxid that the client has seen.
    pub(super) relative_zxid: i64,
    /// The path lists that remain to be processed after the current one.
    pub(super) lists: &'static [WatchList],
    /// The current list and the number of paths remaining in it.
    pub(super) current: Option<(WatchList, i32)>,
    /// The rest of the request body, still encoded.
    pub(super) paths: Bytes,
}

impl PendingSetWatches {
    /// Returns the size of the buffered request data.
    pub(crate) fn bytes(&self) -> usize {
        self.paths.len()
    }

    /// Checks that the rest of the request can be decoded.
    pub(super) fn validate(&self) -> Result<(), DecodeError> {
        let mut probe = self.clone();
        let mut reader = Reader::new(&self.paths, "SetWatches");
        while probe.next_path(&mut reader)?.is_some() {}
        Ok(())
    }

    /// Decodes the next path and returns it with the list it belongs to.
    pub(super) fn next_path<'a>(
        &mut self,
        reader: &mut Reader<'a>,
    ) -> Result<Option<(WatchList, Ustring<'a>)>, DecodeError> {
        loop {
            if let Some((list, remaining)) = &mut self.current
                && *remaining > 0
            {
                *remaining -= 1;
                return Ok(Some((*list, reader.ustring("path")?)));
            }
            let Some((next, others)) = self.lists.split_first() else {
                return Ok(None);
            };
            self.lists = others;
            // A negative count encodes a null list, which is treated as empty.
            self.current = Some((*next, reader.int("paths")?));
        }
    }
}
