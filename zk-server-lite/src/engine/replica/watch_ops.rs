//! Handles the watch requests: addWatch, setWatches, checkWatches and removeWatches.

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, ErrorResponse, EventType, ReplyHeader, RequestHeader,
    WatcherType, WatcherTypeRequest,
};
use zk_proto::txn::TxnHeader;
use zk_proto::{ErrorCode, OpCode, Perms};

use super::Replica;
use super::conn::{ImmediateReply, QueueItem};
use super::read::decode_body;
use super::set_watches::{PendingSetWatches, WATCH_LISTS, WatchList};
use crate::engine::{Budget, ConnId};
use crate::state::tree::watches::{TableKind, WatchModes};

impl Replica {
    pub(super) fn add_one_shot_watch(&mut self, conn: ConnId, table: TableKind, path: &str) {
        self.clients
            .watches
            .add(conn, table, path, WatchModes::STANDARD);
    }

    /// Adds a persistent watch.
    ///
    /// The node does not have to exist. Its ACL is checked when each event is delivered, not when
    /// the watch is added.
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
        self.clients.watches.add_persistent(conn, path, recursive);
        self.clients.send_reply(conn, ok, &ErrorResponse::default());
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
            self.clients.watches.remove(conn, path, kind)
        } else {
            self.clients.watches.contains(conn, path, kind)
        };
        if found {
            Ok(())
        } else {
            Err(ErrorCode::NO_WATCHER)
        }
    }

    /// Restores a reconnected client's watches.
    ///
    /// The first batch is registered immediately, and the rest is queued as a
    /// [`PendingSetWatches`].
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
        // Validate the whole request first, so that a malformed one registers no watches.
        pending
            .validate()
            .map_err(|_| ErrorCode::MARSHALLING_ERROR)?;
        if !self.register_batch(conn, &mut pending) {
            // Copy the paths so that they do not keep a much larger receive buffer alive.
            pending.paths = Bytes::copy_from_slice(&pending.paths);
            let window = self.clients.window_bytes();
            if let Some(state) = self.clients.conns.get_mut(&conn) {
                let item = QueueItem::SetWatches(Box::new(pending));
                state.queue.push_front(item, window);
                self.clients.pending_set_watches.push_back(conn);
            }
        }
        Ok(())
    }

    /// Processes another batch of the oldest unfinished setWatches request, if there is one.
    pub(crate) fn resume_next_set_watches(&mut self) -> bool {
        let Some(conn) = self.clients.pending_set_watches.front().copied() else {
            return false;
        };
        if !self.resume_set_watches(conn) {
            self.clients.pending_set_watches.pop_front();
        }
        true
    }

    /// Processes another batch of the unfinished setWatches request of the session that wrote the
    /// encoded transaction `txn`, if there is one. That request must not observe the later write.
    pub(crate) fn resume_set_watches_before(&mut self, txn: &Bytes) -> bool {
        !self.clients.pending_set_watches.is_empty()
            && TxnHeader::decode(&mut Reader::new(txn, "TxnHeader"))
                .ok()
                .and_then(|header| self.clients.session_conns.get(&header.client_id).copied())
                .is_some_and(|conn| self.resume_set_watches(conn))
    }

    /// Processes the next batch of a connection's pending setWatches request.
    ///
    /// Returns `false` if the connection has no such request.
    pub(crate) fn resume_set_watches(&mut self, conn: ConnId) -> bool {
        let Some(state) = self.clients.conns.get_mut(&conn) else {
            return false;
        };
        if !matches!(state.queue.front(), Some(QueueItem::SetWatches(_))) {
            return false;
        }
        let Some(QueueItem::SetWatches(mut pending)) = state.queue.pop_front() else {
            return false;
        };
        self.clients.flush_notifications(conn);
        let done = self.register_batch(conn, &mut pending);
        let window = self.clients.window_bytes();
        if let Some(state) = self.clients.conns.get_mut(&conn) {
            if !done && state.close_reason.is_none() {
                state
                    .queue
                    .push_front(QueueItem::SetWatches(pending), window);
            } else if state.queue.has_ready_request() {
                self.clients.ready.push_back(conn);
            }
        }
        true
    }

    /// Registers the next batch of watches. If it is the last batch, sends the reply and returns
    /// `true`.
    ///
    /// If a node has changed since the client's last seen zxid, its one-shot watch fires
    /// immediately instead of being registered. Persistent watches are not notified of missed
    /// changes.
    fn register_batch(&mut self, conn: ConnId, pending: &mut PendingSetWatches) -> bool {
        let rest = pending.paths.clone();
        let mut reader = Reader::new(&rest, "SetWatches");
        let budget = Budget::new(self.total_work());
        for _ in 0..PATHS_PER_BATCH {
            // The request has been validated, so decoding cannot fail here.
            let Ok(Some((list, path))) = pending.next_path(&mut reader) else {
                self.send_immediate_reply(conn, ImmediateReply::new(pending.xid, ErrorCode::OK));
                return true;
            };
            self.work.add(1, 0);
            if let Some(path) = path.as_str() {
                self.register_path(conn, list, path, pending.relative_zxid);
            }
            // End the batch early if the budget is spent, since each path may require checking a
            // long ACL.
            if budget.is_spent(self.total_work()) {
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
                return self.clients.watches.add_persistent(conn, path, recursive);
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
            return self.add_one_shot_watch(conn, table, path);
        };
        // Send the event only if the client may read the node (CVE-2026-59739). The watch is
        // consumed either way, as it is for a live event. A missing node needs no check: it has no
        // ACL, and `exists` reveals its absence anyway.
        if found.is_none_or(|id| self.check_acl(conn, id, Perms::READ).is_ok()) {
            self.clients.notify_missed(conn, event, path);
        }
    }
}

/// The maximum number of setWatches paths registered in one step.
const PATHS_PER_BATCH: usize = 200;
