//! Handles reads, pings and all other requests that do not modify the tree.
//!
//! A small request can produce a very large reply. The size limit is enforced while the reply is
//! being written, and the request fails if the limit is exceeded.

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Encode, Reader, Ustring, put_buffer, put_count, put_ustring};
use zk_proto::session::{
    AclResponse, ClientInfo, MultiHeader, MultiOp, MultiRequest, MultiResult, PathRequest,
    PathResponse, PathWatchRequest, ReplyHeader, RequestHeader, StatResponse, TotalResponse,
    WhoAmIResponse, put_multi_end,
};
use zk_proto::{ErrorCode, OpCode, Perms, SessionId, Xid, Zxid};

use super::Replica;
use super::conn::{CloseReason, ImmediateReply, QueueItem, RequestQueue};
use crate::engine::ConnId;
use crate::engine::prep::Prep;
use crate::state::Time;
use crate::state::tree::acl::AclId;
use crate::state::tree::watches::TableKind;
use crate::state::tree::{DataTree, NodeId, acl};
use crate::state::work::MAX_WORK_ITEMS_PER_REQUEST;

impl Replica {
    /// Serves the next queued request that is no longer blocked by an earlier one.
    pub(crate) fn serve_next_request(&mut self, prep: Option<&Prep>, now: Time) -> bool {
        let Some(conn) = self.clients.ready.front().copied() else {
            return false;
        };
        let state = self.clients.conns.get_mut(&conn);
        let queue = state.map(|state| &mut state.queue);
        let next = queue
            .filter(|queue| queue.has_ready_request())
            .and_then(RequestQueue::pop_front);
        self.work.add(next.is_some().into(), 0);
        match next {
            Some(QueueItem::Read {
                frame,
                received,
                was_alive,
            }) => {
                // As in Apache ZooKeeper, a closeSession that arrived later does not fail the read.
                let prep = prep.filter(|_| !was_alive);
                self.handle_read(conn, &frame, prep, received, now)
            }
            Some(QueueItem::Reply(reply)) => self.send_immediate_reply(conn, reply),
            _ => drop(self.clients.ready.pop_front()),
        }
        true
    }

    /// Handles a request that does not produce a transaction.
    ///
    /// A follower or observer, which has no `prep`, treats a session as alive until it applies the
    /// session's closeSession transaction.
    pub(crate) fn handle_read(
        &mut self,
        conn: ConnId,
        frame: &Bytes,
        prep: Option<&Prep>,
        received: Time,
        now: Time,
    ) {
        let mut reader = Reader::new(frame, "Request");
        let Ok(header) = RequestHeader::decode(&mut reader) else {
            return;
        };
        let session = self.clients.session_of(conn);
        self.clients.record_latency(conn, header.op, received, now);
        self.clients.flush_notifications(conn);
        let is_alive = prep.is_none_or(|prep| prep.tracker.is_alive(session))
            || self.clients.local_sessions.contains(session);
        let outcome = if is_alive {
            self.execute_read(conn, session, header, &mut reader)
        } else {
            Err(ErrorCode::SESSION_EXPIRED)
        };
        if let Err(err) = outcome {
            self.send_immediate_reply(conn, ImmediateReply::new(header.xid, err));
        }
    }

    fn execute_read(
        &mut self,
        conn: ConnId,
        session: SessionId,
        header: RequestHeader,
        reader: &mut Reader<'_>,
    ) -> Result<(), ErrorCode> {
        let ok = ReplyHeader {
            xid: header.xid,
            zxid: self.tree.last_zxid(),
            err: ErrorCode::OK,
        };
        match header.op {
            OpCode::PING => {
                self.send_immediate_reply(conn, ImmediateReply::new(Xid::PING, ErrorCode::OK))
            }
            OpCode::EXISTS => {
                let request: PathWatchRequest<'_> = decode_body(reader)?;
                let path = request.path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
                if path.contains('\0') {
                    return Err(ErrorCode::BAD_ARGUMENTS);
                }
                let found = self.tree.find(path);
                if let Some(id) = found {
                    self.check_acl(conn, id, Perms::READ)?;
                }
                // `exists` sets the watch even on a missing node, so that it fires on creation.
                if request.watch {
                    self.add_one_shot_watch(conn, TableKind::Data, path);
                }
                let stat = self.tree.stat(found.ok_or(ErrorCode::NO_NODE)?);
                self.clients.send_reply(conn, ok, &StatResponse { stat });
            }
            OpCode::GET_DATA => {
                let request: PathWatchRequest<'_> = decode_body(reader)?;
                let (path, id) = self.find_readable(conn, &request.path)?;
                self.reply_from_tree(conn, ok, self.max_reply_bytes(), |tree, writer| {
                    writer.put_data_and_stat(tree, id)
                })?;
                if request.watch {
                    self.add_one_shot_watch(conn, TableKind::Data, path);
                }
            }
            OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2 => {
                let request: PathWatchRequest<'_> = decode_body(reader)?;
                let (path, id) = self.find_readable(conn, &request.path)?;
                self.reply_from_tree(conn, ok, self.max_reply_bytes(), |tree, writer| {
                    writer.put_children(tree, id)?;
                    match header.op {
                        OpCode::GET_CHILDREN2 => writer.put_stat(tree, id),
                        _ => Ok(()),
                    }
                })?;
                if request.watch {
                    self.add_one_shot_watch(conn, TableKind::Child, path);
                }
            }
            OpCode::GET_ACL => {
                let request: PathRequest<'_> = decode_body(reader)?;
                let path = request.path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
                let id = self.tree.find(path).ok_or(ErrorCode::NO_NODE)?;
                self.check_acl(conn, id, Perms::READ | Perms::ADMIN)?;
                let list = self.tree.acl(id);
                let visible_acl = match self.check_acl(conn, id, Perms::ADMIN) {
                    Ok(()) => list.to_vec(),
                    Err(_) => acl::masked(&list),
                };
                let stat = self.tree.stat(id);
                let acl = Some(visible_acl);
                self.clients
                    .send_reply(conn, ok, &AclResponse { acl, stat });
            }
            OpCode::GET_ALL_CHILDREN_NUMBER => {
                let request: PathRequest<'_> = decode_body(reader)?;
                let (path, id) = self.find_readable(conn, &request.path)?;
                let descendants = self.tree.descendants(id);
                // For the empty path, Apache ZooKeeper's count includes the root itself, which it
                // also stores under the name `/`.
                let total_number = descendants as i32 + i32::from(path.is_empty());
                self.clients
                    .send_reply(conn, ok, &TotalResponse { total_number });
            }
            OpCode::SYNC => {
                // A standalone server is always up to date, so echo the path without validating it.
                let request: PathRequest<'_> = decode_body(reader)?;
                self.clients
                    .send_reply(conn, ok, &PathResponse { path: request.path });
            }
            OpCode::GET_EPHEMERALS => {
                let request: PathRequest<'_> = decode_body(reader)?;
                let prefix = request.path.or_empty();
                let matches_all = prefix.trim().is_empty() || prefix == "/";
                // Visit only the paths with this prefix, since a session may own many other nodes.
                let prefix = if matches_all { "" } else { prefix };
                let mut visited = 0;
                let result =
                    self.reply_from_tree(conn, ok, self.max_reply_bytes(), |tree, writer| {
                        let paths = tree.ephemerals_with_prefix(session, prefix);
                        writer.put_strings(paths.inspect(|_| visited += 1))
                    });
                self.work.add(visited, 0);
                result?;
            }
            OpCode::WHO_AM_I => {
                let ids = self.clients.ids(conn).to_vec();
                let info = ids.iter().map(|id| ClientInfo {
                    auth_scheme: id.scheme.as_ref().into(),
                    user: match &*id.scheme {
                        "digest" => id.id.split(':').next().unwrap_or_default().into(),
                        _ => id.id.as_ref().into(),
                    },
                });
                let client_info = Some(info.collect());
                self.clients
                    .send_reply(conn, ok, &WhoAmIResponse { client_info });
            }
            OpCode::MULTI_READ => self.multi_read(conn, ok, reader)?,
            OpCode::SET_WATCHES | OpCode::SET_WATCHES2 => self.set_watches(conn, header, reader)?,
            OpCode::ADD_WATCH => self.add_watch(conn, ok, reader)?,
            OpCode::CHECK_WATCHES | OpCode::REMOVE_WATCHES => {
                self.check_or_remove_watches(conn, header, reader)?;
                self.clients.write_reply(conn, ok, |_| {});
            }
            _ => {
                let mut reply = ImmediateReply::new(header.xid, ErrorCode::UNIMPLEMENTED);
                (reply.zxid, reply.close) = (Some(Zxid(-1)), Some(CloseReason::UnknownOperation));
                self.send_immediate_reply(conn, reply);
            }
        }
        Ok(())
    }

    /// Looks up a node and checks that the connection has read permission on it.
    fn find_readable<'p>(
        &mut self,
        conn: ConnId,
        path: &'p Ustring<'_>,
    ) -> Result<(&'p str, NodeId), ErrorCode> {
        let path = path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
        let id = self.tree.find(path).ok_or(ErrorCode::NO_NODE)?;
        self.check_acl(conn, id, Perms::READ)?;
        Ok((path, id))
    }

    pub(super) fn check_acl(
        &mut self,
        conn: ConnId,
        id: NodeId,
        needed: Perms,
    ) -> Result<(), ErrorCode> {
        let acl = self.tree.node(id).acl();
        if self.config.skip_acl || acl == AclId::OPEN {
            return Ok(());
        }
        let ids = self.clients.ids(conn);
        let acls = self.tree.acls();
        self.work.add_acl_check(acls.entry_count(acl), ids.len());
        if acls.allows(acl, needed, ids, &self.config.access) {
            Ok(())
        } else {
            Err(ErrorCode::NO_AUTH)
        }
    }

    /// Sends a reply without making an intermediate copy of its data.
    ///
    /// The `body` closure reads from the tree and writes directly to the connection's output
    /// buffer. Fails and writes nothing if the reply would exceed `max_len` bytes.
    fn reply_from_tree(
        &mut self,
        conn: ConnId,
        header: ReplyHeader,
        max_len: usize,
        body: impl FnOnce(&DataTree, &mut ReplyWriter<'_>) -> Result<(), ErrorCode>,
    ) -> Result<(), ErrorCode> {
        self.clients.try_write_reply(conn, header, |out| {
            let limit = out.len() + max_len.saturating_sub(REPLY_PREFIX_LEN);
            body(&self.tree, &mut ReplyWriter { out, limit })
        })
    }

    /// Handles a multiRead. Each read succeeds or fails independently, and no watches are set.
    fn multi_read(
        &mut self,
        conn: ConnId,
        ok: ReplyHeader,
        reader: &mut Reader<'_>,
    ) -> Result<(), ErrorCode> {
        let request: MultiRequest<'_> = decode_body(reader)?;
        if request.ops.iter().any(|op| !op.is_read()) {
            // Apache ZooKeeper fails to decode a list that mixes reads and writes.
            if request.ops.iter().any(MultiOp::is_read) {
                return Err(ErrorCode::MARSHALLING_ERROR);
            }
            // If the list contains only writes, Apache ZooKeeper decodes it and replies with
            // `MarshallingError` followed by an empty result list.
            let header = ReplyHeader {
                err: ErrorCode::MARSHALLING_ERROR,
                ..ok
            };
            self.clients.write_reply(conn, header, put_multi_end);
            return Ok(());
        }
        let max_ops = self.config.multi_read_max_ops;
        if max_ops > 0 && request.ops.len() > max_ops {
            return Err(ErrorCode::BAD_ARGUMENTS);
        }
        let work_at_start = self.work;
        let mut results = Vec::with_capacity(request.ops.len());
        for op in &request.ops {
            let (MultiOp::GetData(read) | MultiOp::GetChildren(read)) = op else {
                continue;
            };
            let found = self.find_readable(conn, &read.path).map(|(_, id)| id);
            results.push((op.op(), found));
            self.work.add(1, 0);
            if self.work.since(work_at_start).items > MAX_WORK_ITEMS_PER_REQUEST {
                return Err(ErrorCode::MARSHALLING_ERROR);
            }
        }
        // Do not let a multiRead use more buffer space than the same reads could use as separate
        // requests. A client that needs more data can send the reads separately.
        let max_len = self.clients.window_bytes().max(self.config.max_txn_bytes);
        self.reply_from_tree(conn, ok, max_len, |tree, writer| {
            for (op, node) in results {
                writer.check_capacity(MULTI_HEADER_LEN)?;
                let id = match node {
                    Ok(id) => id,
                    Err(code) => {
                        MultiResult::Error(code).encode(writer.out);
                        continue;
                    }
                };
                MultiHeader {
                    op,
                    done: false,
                    err: ErrorCode::OK,
                }
                .encode(writer.out);
                match op {
                    OpCode::GET_DATA => writer.put_data_and_stat(tree, id)?,
                    _ => writer.put_children(tree, id)?,
                }
            }
            writer.check_capacity(MULTI_HEADER_LEN)?;
            put_multi_end(writer.out);
            Ok(())
        })
    }
}

/// The encoded size of an error result in a multi reply. It is also an upper bound on the size of a
/// result header and of the end-of-list marker.
const MULTI_HEADER_LEN: usize = 13;
/// The encoded size of a reply's length prefix and header.
const REPLY_PREFIX_LEN: usize = 20;
/// The encoded size of a `Stat`.
const STAT_LEN: usize = 68;

/// A writer that appends a reply to an output buffer and enforces a size limit.
struct ReplyWriter<'a> {
    out: &'a mut BytesMut,
    limit: usize,
}

impl ReplyWriter<'_> {
    /// Returns an error if writing `additional` bytes would make the reply exceed its size limit.
    fn check_capacity(&self, additional: usize) -> Result<(), ErrorCode> {
        if self.out.len().saturating_add(additional) > self.limit {
            return Err(ErrorCode::MARSHALLING_ERROR);
        }
        Ok(())
    }

    fn put_data_and_stat(&mut self, tree: &DataTree, id: NodeId) -> Result<(), ErrorCode> {
        let data = tree.node(id).data();
        self.check_capacity(4 + data.map_or(0, <[u8]>::len))?;
        put_buffer(self.out, data);
        self.put_stat(tree, id)
    }

    fn put_stat(&mut self, tree: &DataTree, id: NodeId) -> Result<(), ErrorCode> {
        self.check_capacity(STAT_LEN)?;
        tree.stat(id).encode(self.out);
        Ok(())
    }

    fn put_children(&mut self, tree: &DataTree, id: NodeId) -> Result<(), ErrorCode> {
        // Each child takes at least 5 bytes (a length and one character), so most oversized replies
        // are rejected before any name is encoded.
        self.check_capacity(tree.node(id).child_count() as usize * 5)?;
        self.put_strings(tree.children(id))
    }

    /// Encodes a count-prefixed list of strings.
    fn put_strings<'t>(&mut self, strings: impl Iterator<Item = &'t str>) -> Result<(), ErrorCode> {
        self.check_capacity(4)?;
        let count_offset = self.out.len();
        put_count(self.out, 0);
        let mut count: u32 = 0;
        for string in strings {
            self.check_capacity(4 + string.len())?;
            put_ustring(self.out, Some(string));
            count += 1;
        }
        self.out[count_offset..count_offset + 4].copy_from_slice(&count.to_be_bytes());
        Ok(())
    }
}

/// Decodes a request body.
///
/// A malformed body yields a `MarshallingError` reply and does not close the connection.
pub(crate) fn decode_body<'a, T: Decode<'a>>(reader: &mut Reader<'a>) -> Result<T, ErrorCode> {
    T::decode(reader).map_err(|_| ErrorCode::MARSHALLING_ERROR)
}
