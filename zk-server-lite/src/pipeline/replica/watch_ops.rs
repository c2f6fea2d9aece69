//! Requests about watches: adding persistent watches, registering watches again after a client has connected again, checking
//! and removing them.

use bytes::Bytes;
use zk_proto::jute::{Reader, Ustring};
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, ErrorResponse, EventType, ReplyHeader, RequestHeader,
    WatcherType, WatcherTypeRequest,
};
use zk_proto::{DecodeError, ErrorCode, OpCode, Perms, Xid};

use super::Replica;
use super::conn::QueueItem;
use super::read::decode_body;
use super::reply::EmptyBody;
use crate::pipeline::{Budget, ConnId};
use crate::tree::watches::{TableKind, WatchModes};

impl Replica {
    /// Neither the node's existence nor its access list is looked at: events are filtered one by one.
    pub(crate) fn add_watch(
        &mut self,
        conn: ConnId,
        ok: ReplyHeader,
        reader: &mut Reader<'_>,
    ) -> Result<(), ErrorCode> {
        let request: AddWatchRequest<'_> = decode_body(reader)?;
        let path = request.path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
        let recursive = match request.mode {
            AddWatchMode::PERSISTENT => false,
            AddWatchMode::PERSISTENT_RECURSIVE => true,
            _ => return Err(ErrorCode::MARSHALLING_ERROR),
        };
        self.watches.add_persistent(conn, path, recursive);
        self.send_reply(conn, ok, &ErrorResponse::default());
        Ok(())
    }

    pub(crate) fn check_or_remove_watches(
        &mut self,
        conn: ConnId,
        header: RequestHeader,
        reader: &mut Reader<'_>,
    ) -> Result<(), ErrorCode> {
        let request: WatcherTypeRequest<'_> = decode_body(reader)?;
        let path = request.path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
        let kind = request.watcher_type;
        if !(WatcherType::CHILDREN..=WatcherType::PERSISTENT_RECURSIVE).contains(&kind) {
            return Err(ErrorCode::MARSHALLING_ERROR);
        }
        let found = if header.op == OpCode::REMOVE_WATCHES {
            self.watches.remove(conn, path, kind)
        } else {
            self.watches.contains(conn, path, kind)
        };
        if found {
            Ok(())
        } else {
            Err(ErrorCode::NO_WATCHER)
        }
    }

    /// Registers a reconnected client's watches: a few at once, and the rest as a [`PendingSetWatches`].
    pub(crate) fn set_watches(
        &mut self,
        conn: ConnId,
        header: RequestHeader,
        reader: &mut Reader<'_>,
    ) -> Result<(), ErrorCode> {
        let relative_zxid = reader
            .long("relativeZxid")
            .map_err(|_| ErrorCode::MARSHALLING_ERROR)?;
        let lists = match header.op {
            OpCode::SET_WATCHES => &WATCH_LISTS[..3],
            _ => &WATCH_LISTS[..],
        };
        let mut pending = PendingSetWatches {
            xid: header.xid,
            relative_zxid,
            lists,
            current: None,
            paths: reader.rest(),
        };
        // Nothing is registered of a request that cannot be read to its end.
        pending
            .validate()
            .map_err(|_| ErrorCode::MARSHALLING_ERROR)?;
        if !self.register_batch(conn, &mut pending) {
            // A copy: the frame is a piece of a receive buffer that may be much larger.
            pending.paths = Bytes::copy_from_slice(&pending.paths);
            let window = self.window_bytes();
            if let Some(state) = self.conns.get_mut(&conn) {
                let item = QueueItem::SetWatches(Box::new(pending));
                state.queue.push_front(item, window);
                self.pending_set_watches.push_back(conn);
            }
        }
        Ok(())
    }

    /// Goes on with the setWatches that a connection is at. False if it is at none.
    pub(crate) fn resume_set_watches(&mut self, conn: ConnId) -> bool {
        let Some(state) = self.conns.get_mut(&conn) else {
            return false;
        };
        if !matches!(state.queue.front(), Some(QueueItem::SetWatches(_))) {
            return false;
        }
        let Some(QueueItem::SetWatches(mut pending)) = state.queue.pop_front() else {
            return false;
        };
        self.flush_notifications(conn);
        let done = self.register_batch(conn, &mut pending);
        let window = self.window_bytes();
        if let Some(state) = self.conns.get_mut(&conn) {
            if !done && state.close_reason.is_none() {
                state
                    .queue
                    .push_front(QueueItem::SetWatches(pending), window);
            } else if state.queue.has_ready_request() {
                self.ready.push_back(conn);
            }
        }
        true
    }

    /// Registers some of the paths. What changed since the zxid the client had seen is told at once, and such a one-shot
    /// watch is not registered again. Persistent watches get no word of what they missed. Answers after the last, and says
    /// whether that was so.
    fn register_batch(&mut self, conn: ConnId, pending: &mut PendingSetWatches) -> bool {
        let rest = pending.paths.clone();
        let mut reader = Reader::new(&rest, "SetWatches");
        let budget = Budget::new(self.work);
        for _ in 0..PATHS_PER_BATCH {
            // It was read to its end before.
            let Ok(Some((list, path))) = pending.next_path(&mut reader) else {
                let header = ReplyHeader {
                    xid: pending.xid,
                    zxid: self.tree.last_zxid(),
                    err: ErrorCode::OK,
                };
                self.send_reply(conn, header, &EmptyBody);
                return true;
            };
            self.work.add(1, 0);
            if let Some(path) = path.as_str() {
                self.register_path(conn, list, path, pending.relative_zxid);
            }
            // Each path can cost the check of a long ACL.
            if budget.is_spent(self.work) {
                break;
            }
        }
        pending.paths = reader.rest();
        false
    }

    fn register_path(&mut self, conn: ConnId, list: WatchList, path: &str, relative_zxid: i64) {
        let found = self.tree.find(path);
        let node = found.map(|id| &self.tree.node(id).stat);
        let changed = |zxid: i64, event| (zxid > relative_zxid).then_some(event);
        let missed = match (list, node) {
            (WatchList::Persistent | WatchList::Recursive, _) => {
                let recursive = matches!(list, WatchList::Recursive);
                return self.watches.add_persistent(conn, path, recursive);
            }
            (WatchList::Exist, node) => node.map(|_| EventType::NODE_CREATED),
            (WatchList::Data | WatchList::Child, None) => Some(EventType::NODE_DELETED),
            (WatchList::Data, Some(stat)) => changed(stat.mzxid, EventType::NODE_DATA_CHANGED),
            (WatchList::Child, Some(stat)) => changed(stat.pzxid, EventType::NODE_CHILDREN_CHANGED),
        };
        let table = match list {
            WatchList::Child => TableKind::Child,
            _ => TableKind::Data,
        };
        let Some(event) = missed else {
            return self.watches.add(conn, table, path, WatchModes::STANDARD);
        };
        // As with a live event, the watch is used up even if the client may not see it
        // (CVE-2026-59739). A missing node has no ACL, and `exists` reveals its absence anyway.
        if found.is_none_or(|id| self.check_acl(conn, id, Perms::READ).is_ok()) {
            self.notify_missed(conn, event, path);
        }
    }
}

/// Paths of a setWatches that are registered in one step.
const PATHS_PER_BATCH: usize = 200;

/// The lists of a setWatches.
#[derive(Debug, Clone, Copy)]
enum WatchList {
    Data,
    Exist,
    Child,
    Persistent,
    Recursive,
}

/// Those of setWatches2; the older request has the first three.
const WATCH_LISTS: [WatchList; 5] = [
    WatchList::Data,
    WatchList::Exist,
    WatchList::Child,
    WatchList::Persistent,
    WatchList::Recursive,
];

/// A setWatches as far as it is not worked through. Transactions may come in between: each path is compared with the tree
/// when it is registered, so no change is missed.
#[derive(Debug, Clone)]
pub(crate) struct PendingSetWatches {
    xid: Xid,
    /// The zxid the client had seen.
    relative_zxid: i64,
    /// The lists not begun yet.
    lists: &'static [WatchList],
    /// The one that was begun, and how many of its paths are left.
    current: Option<(WatchList, i32)>,
    /// The bytes from there on.
    paths: Bytes,
}

impl PendingSetWatches {
    /// What it keeps in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.paths.len()
    }

    /// Whether it can be read to its end.
    fn validate(&self) -> Result<(), DecodeError> {
        let mut probe = self.clone();
        let mut reader = Reader::new(&self.paths, "SetWatches");
        while probe.next_path(&mut reader)?.is_some() {}
        Ok(())
    }

    /// The next path, with its list.
    fn next_path<'a>(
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
            // A negative count is a list that is null.
            self.current = Some((*next, reader.int("paths")?));
        }
    }
}
