//! Takes a request: finds out its kind, and either answers it, prepares a write, or lets it wait.

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::RequestHeader;
use zk_proto::{ErrorCode, OpCode, Zxid};

use super::flow::promise_to_write;
use super::preparation::outstanding::Reply;
use super::preparation::{Client, Moment};
use super::replica::conn::{Answer, CloseReason, Item};
use super::{ConnId, Engine};
use crate::time::Time;

impl Engine {
    /// Takes one request of a connection. It is answered, or waits, or ends the connection, whatever its bytes are.
    ///
    /// Returns false if the engine does not take it yet. The driver then has to pass it again, before any other request of
    /// the connection, when [`may_read`](Self::may_read) is true.
    #[must_use = "a frame that has to wait would be lost"]
    pub fn handle_frame(&mut self, conn: ConnId, frame: &Bytes, now: Time, wall_ms: i64) -> bool {
        let is_taken = self.take_frame(conn, frame, now, wall_ms);
        self.go_on_as_member(Moment { now, wall_ms });
        is_taken
    }

    /// Reports bytes after a connection's handshake that the driver has not passed as a frame yet.
    /// Has no effect once the handshake has completed.
    pub fn mark_pipelined(&mut self, conn: ConnId) {
        if let Some(state) = self.replica.conns.get_mut(&conn) {
            state.is_pipelined |= !state.handshaken || state.is_reattaching();
        }
    }

    fn take_frame(&mut self, conn: ConnId, frame: &Bytes, now: Time, wall_ms: i64) -> bool {
        let limits = self.limits();
        let replica = &mut self.replica;
        let Some(state) = replica.conns.get_mut(&conn) else {
            return true;
        };
        if state.close.is_some() || state.ending {
            return true;
        }
        state.is_pipelined |= state.is_reattaching();
        if let Some(pause) = limits.pause(state) {
            replica.note_pause(conn, Some(pause));
            return false;
        }
        state.received += 1;
        replica.counters.received += 1;
        replica.counters.received_bytes += frame.len() as u64 + 4;
        replica.work.add(1, frame.len());
        if !state.handshaken {
            state.handshaken = true;
            self.connect(conn, frame, now, wall_ms);
            return true;
        }
        let mut reader = Reader::new(frame, "Request");
        let Ok(header) = RequestHeader::decode(&mut reader) else {
            replica.close(conn, CloseReason::BadFrame);
            return true;
        };
        let (timeout_ms, Some(session)) = (state.timeout_ms, state.session()) else {
            // A session is being refused or made: only the latter goes on, and it has an id by then.
            return true;
        };
        if let Some(preparation) = &mut self.preparation {
            preparation.tracker.touch(session, timeout_ms, now);
        } else if let Some(membership) = &mut self.membership {
            membership.touch(session, timeout_ms);
        }
        let is_alone = self.membership.is_none();
        match header.op {
            // Identities are added when they arrive, ahead of anything that waits: a write behind it needs them.
            OpCode::AUTH => replica.auth(conn, header.xid, &mut reader),
            // No mechanism is configured: a null token.
            OpCode::SASL => replica.answer_in_turn(
                conn,
                Answer {
                    xid: header.xid,
                    zxid: Some(Zxid(0)),
                    err: ErrorCode::OK,
                    body: &[0xff; 4],
                    close: None,
                },
            ),
            // Never forwarded: an Apache ZooKeeper 3.9 leader would execute it without checking
            // any ACL (CVE-2026-79993).
            OpCode::DELETE_CONTAINER if !is_alone => replica.answer_in_turn(
                conn,
                Answer {
                    xid: header.xid,
                    zxid: None,
                    err: ErrorCode::BAD_ARGUMENTS,
                    body: &[],
                    close: None,
                },
            ),
            OpCode::SYNC if !is_alone => {
                self.ask(conn, session, header, &reader.rest(), now);
            }
            OpCode::CREATE
            | OpCode::CREATE2
            | OpCode::CREATE_CONTAINER
            | OpCode::CREATE_TTL
            | OpCode::DELETE
            | OpCode::DELETE_CONTAINER
            | OpCode::SET_DATA
            | OpCode::SET_ACL
            | OpCode::MULTI
            | OpCode::RECONFIG
            | OpCode::CLOSE_SESSION => {
                let Some(preparation) = self.preparation.as_mut().filter(|_| is_alone) else {
                    self.ask(conn, session, header, &reader.rest(), now);
                    return true;
                };
                let client = Client {
                    session,
                    ids: &state.ids,
                    reply: Reply::Request {
                        conn,
                        op: header.op,
                    },
                };
                let (tree, at) = (&replica.tree, Moment { now, wall_ms });
                let prepared = preparation.request(tree, client, header, &mut reader, at);
                match prepared {
                    Ok(zxid) => {
                        let promised = promise_to_write(header, frame.len());
                        let item = zxid.map_or(Item::End, Item::Write);
                        state.queue.push_back(item, promised);
                        state.last_write = zxid.unwrap_or(state.last_write);
                    }
                    Err(err) => replica.answer_in_turn(
                        conn,
                        Answer {
                            xid: header.xid,
                            zxid: None,
                            err,
                            body: &[],
                            close: None,
                        },
                    ),
                }
            }
            _ if !state.queue.is_empty() => {
                let promised = self.promise(header, &mut reader);
                if let Some(state) = self.replica.conns.get_mut(&conn) {
                    // A copy: the frame is a piece of a receive buffer that may be much larger.
                    let frame = Bytes::copy_from_slice(frame);
                    state.queue.push_back(Item::Read(frame, now), promised);
                }
            }
            _ => self.read(conn, frame, now, now),
        }
        true
    }

    /// Answers a request that makes no transaction.
    pub(super) fn read(&mut self, conn: ConnId, frame: &Bytes, received: Time, now: Time) {
        let state = self.replica.conns.get(&conn);
        if let Some(session) = state.and_then(|state| state.session()) {
            let preparation = self.preparation.as_ref();
            // A member that does not lead hears of the end of a session by its transaction.
            let lives = preparation.is_none_or(|leader| leader.tracker.is_alive(session));
            self.replica.read(conn, frame, lives, received, now);
        }
    }
}
