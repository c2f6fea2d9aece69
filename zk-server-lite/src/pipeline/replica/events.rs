//! Turns changes into events, and sends them to the connections that watch and may read the node.
//!
//! An event for many connections is kept as a [`Notification`], and some of them are told at a time. Before a connection gets
//! anything else, or registers a watch, it is told of all its notifications ([`Replica::notify_first`]). So no client sees a
//! change before its event.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode;
use zk_proto::session::{EventType, KeeperState, ReplyHeader, WatcherEvent};
use zk_proto::{Acl, ErrorCode, Perms, Xid, Zxid};

use super::Replica;
use super::conn::CloseReason;
use crate::pipeline::ConnId;
use crate::tree::acl;
use crate::tree::watches::{Receiver, Table};
use crate::tree::{Change, ChangeKind};

/// An event for so many connections or fewer is sent at once.
const AT_ONCE: usize = 8;

/// How many connections are told in one step.
const STEP: usize = 32;

/// An event on its way to many connections.
#[derive(Debug)]
struct Notification {
    /// They are counted from 1.
    number: u64,
    path: Box<str>,
    acl: Arc<[Acl]>,
    frame: BytesMut,
    /// In order of connection.
    receivers: Vec<Receiver>,
    /// How many of these have had their turn.
    told: usize,
}

impl Notification {
    fn event(&self) -> Event<'_> {
        Event {
            path: &self.path,
            acl: Some(&self.acl),
            frame: &self.frame,
        }
    }
}

/// What is sent, and to whom it may be.
#[derive(Debug, Clone, Copy)]
struct Event<'a> {
    path: &'a str,
    /// The access list of the node; `None` for a missed event, which was checked before.
    acl: Option<&'a [Acl]>,
    frame: &'a [u8],
}

/// All notifications on their way, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Notifications {
    waiting: VecDeque<Notification>,
    /// The number of the newest there was.
    last: u64,
    untold: usize,
    bytes: usize,
}

impl Notifications {
    /// How many receivers have not had their turn.
    pub(crate) fn untold(&self) -> usize {
        self.untold
    }

    /// What the events take that some receivers have not been told of.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Replica {
    /// Fires what the changes of one transaction trigger, in order.
    pub(crate) fn fire(&mut self, changes: &[Change], zxid: Zxid) {
        if self.watches.is_empty() {
            return;
        }
        let mut receivers = std::mem::take(&mut self.told);
        for change in changes {
            let path = &*change.path;
            receivers.clear();
            let event_type = match change.kind {
                ChangeKind::Created => EventType::NODE_CREATED,
                ChangeKind::Deleted => EventType::NODE_DELETED,
                ChangeKind::DataChanged => EventType::NODE_DATA_CHANGED,
            };
            match change.kind {
                ChangeKind::Deleted => self.watches.trigger_deleted(path, &mut receivers),
                _ => self.watches.trigger(Table::Data, path, &mut receivers),
            }
            self.tell(&mut receivers, event_type, path, &change.acl, zxid);
            if let Some(parent_acl) = &change.parent_acl {
                let parent = match path.rsplit_once('/') {
                    Some(("", _)) | None => "/",
                    Some((parent, _)) => parent,
                };
                receivers.clear();
                self.watches.trigger(Table::Child, parent, &mut receivers);
                let event_type = EventType::NODE_CHILDREN_CHANGED;
                self.tell(&mut receivers, event_type, parent, parent_acl, zxid);
            }
        }
        self.told = receivers;
    }

    /// Sends an event to few connections, or notes it for many. `receivers` is left in any state.
    fn tell(
        &mut self,
        receivers: &mut Vec<Receiver>,
        event_type: EventType,
        path: &str,
        acl: &Arc<[Acl]>,
        zxid: Zxid,
    ) {
        if receivers.is_empty() {
            return;
        }
        let frame = encode(event_type, path, zxid);
        if receivers.len() <= AT_ONCE {
            let event = Event {
                path,
                acl: Some(acl),
                frame: &frame,
            };
            for receiver in receivers {
                self.notify_first(receiver.conn);
                self.notify(*receiver, event);
            }
            return;
        }
        receivers.sort_by_key(|receiver| receiver.conn);
        self.notifications.last += 1;
        self.notifications.untold += receivers.len();
        self.notifications.bytes += frame.len();
        self.notifications.waiting.push_back(Notification {
            number: self.notifications.last,
            path: path.into(),
            acl: Arc::clone(acl),
            frame,
            receivers: std::mem::take(receivers),
            told: 0,
        });
    }

    /// Sends an event that the client missed while disconnected. The caller checks the ACL.
    pub(crate) fn tell_missed(&mut self, conn: ConnId, event_type: EventType, path: &str) {
        let frame = encode(event_type, path, Zxid(-1));
        let event = Event {
            path,
            acl: None,
            frame: &frame,
        };
        self.notify(Receiver::new(conn), event);
    }

    /// Gives the next receivers of the oldest notification their turn. False if there is none.
    pub(crate) fn notify_next(&mut self) -> bool {
        let Some(mut oldest) = self.notifications.waiting.pop_front() else {
            return false;
        };
        // With a long access list each takes longer.
        let step = (STEP / (1 + oldest.acl.len() / 100)).max(1);
        let end = oldest.receivers.len().min(oldest.told + step);
        for receiver in &oldest.receivers[oldest.told..end] {
            let state = self.conns.get(&receiver.conn);
            // Who was told ahead of the others has it.
            if state.is_some_and(|state| state.notified < oldest.number) {
                self.notify(*receiver, oldest.event());
            }
        }
        self.work.add(end - oldest.told, 0);
        self.notifications.untold -= end - oldest.told;
        oldest.told = end;
        if end < oldest.receivers.len() {
            self.notifications.waiting.push_front(oldest);
        } else {
            self.notifications.bytes -= oldest.frame.len();
        }
        true
    }

    /// Tells a connection of all notifications that it has coming, ahead of the others: it is about to be sent something
    /// else, or to register watches.
    pub(crate) fn notify_first(&mut self, conn: ConnId) {
        if self.notifications.untold == 0 {
            return;
        }
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        let seen = std::mem::replace(&mut state.notified, self.notifications.last);
        let waiting = std::mem::take(&mut self.notifications.waiting);
        let first = waiting.partition_point(|notification| notification.number <= seen);
        self.work.add((waiting.len() - first) / 20, 0);
        for notification in waiting.range(first..) {
            let left = &notification.receivers[notification.told..];
            if let Ok(at) = left.binary_search_by_key(&conn, |receiver| receiver.conn) {
                self.notify(left[at], notification.event());
            }
        }
        self.notifications.waiting = waiting;
    }

    /// Appends an event to the output of a connection, if it may read the node.
    fn notify(&mut self, receiver: Receiver, event: Event<'_>) {
        self.watches.used_up(receiver, event.path);
        let conn = receiver.conn;
        let Some(state) = self
            .conns
            .get_mut(&conn)
            .filter(|state| state.close.is_none())
        else {
            return;
        };
        if let Some(list) = event.acl.filter(|_| !self.config.skip_acl) {
            self.work.add_access(list.len(), state.ids.len());
            if !acl::allows(list, Perms::READ, &state.ids) {
                return;
            }
        }
        let size = event.frame.len();
        if state.out.is_empty() {
            state.events = 0;
        }
        state.out.extend_from_slice(event.frame);
        // What a client has missed is bounded by its request to be told.
        if event.acl.is_some() {
            state.events += size;
        }
        state.sent += 1;
        self.counters.sent += 1;
        self.counters.events += 1;
        self.counters.sent_bytes += size as u64;
        self.counters.response_size.add(size as u64);
        self.work.add(1, size);
        if state.events > self.config.max_unsent {
            state.out.clear();
            self.close(conn, CloseReason::NotReading);
        }
        self.mark_dirty(conn);
    }
}

fn encode(event_type: EventType, path: &str, zxid: Zxid) -> BytesMut {
    let mut frame = BytesMut::new();
    let mark = begin_frame(&mut frame);
    ReplyHeader {
        xid: Xid::NOTIFICATION,
        zxid,
        err: ErrorCode::OK,
    }
    .encode(&mut frame);
    WatcherEvent {
        event_type,
        state: KeeperState::SYNC_CONNECTED,
        path: path.into(),
    }
    .encode(&mut frame);
    end_frame(&mut frame, mark);
    frame
}
