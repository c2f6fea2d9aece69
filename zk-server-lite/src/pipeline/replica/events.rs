//! Turns changes into events, and sends them to the connections that watch and may read the node.
//!
//! An event for many connections is kept as a [`Notification`], and some of them are told at a time. Before a connection gets
//! anything else, or registers a watch, it is told of all its notifications ([`Replica::flush_notifications`]). So no client sees a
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
use crate::tree::watches::{EventReceiver, TableKind};
use crate::tree::{Change, ChangeKind};

/// An event for so many connections or fewer is sent at once.
const MAX_INLINE_RECEIVERS: usize = 8;

/// How many connections are told in one step.
const RECEIVERS_PER_STEP: usize = 32;

/// An event on its way to many connections.
#[derive(Debug)]
struct Notification {
    /// They are counted from 1.
    seq: u64,
    path: Box<str>,
    acl: Arc<[Acl]>,
    frame: BytesMut,
    /// In order of connection.
    receivers: Vec<EventReceiver>,
    /// How many of these have had their turn.
    delivered: usize,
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
    queue: VecDeque<Notification>,
    /// The number of the newest there was.
    last_seq: u64,
    undelivered: usize,
    bytes: usize,
}

impl Notifications {
    /// How many receivers have not had their turn.
    pub(crate) fn undelivered(&self) -> usize {
        self.undelivered
    }

    /// What the events take that some receivers have not been told of.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Replica {
    /// Fires what the changes of one transaction trigger, in order.
    pub(crate) fn trigger_watches(&mut self, changes: &[Change], zxid: Zxid) {
        if self.watches.is_empty() {
            return;
        }
        let mut receivers = std::mem::take(&mut self.receivers_buf);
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
                _ => self.watches.trigger(TableKind::Data, path, &mut receivers),
            }
            self.dispatch_event(&mut receivers, event_type, path, &change.acl, zxid);
            if let Some(parent_acl) = &change.parent_acl {
                let parent = match path.rsplit_once('/') {
                    Some(("", _)) | None => "/",
                    Some((parent, _)) => parent,
                };
                receivers.clear();
                self.watches
                    .trigger(TableKind::Child, parent, &mut receivers);
                let event_type = EventType::NODE_CHILDREN_CHANGED;
                self.dispatch_event(&mut receivers, event_type, parent, parent_acl, zxid);
            }
        }
        self.receivers_buf = receivers;
    }

    /// Sends an event to few connections, or notes it for many. `receivers` is left in any state.
    fn dispatch_event(
        &mut self,
        receivers: &mut Vec<EventReceiver>,
        event_type: EventType,
        path: &str,
        acl: &Arc<[Acl]>,
        zxid: Zxid,
    ) {
        if receivers.is_empty() {
            return;
        }
        let frame = encode_event(event_type, path, zxid);
        if receivers.len() <= MAX_INLINE_RECEIVERS {
            let event = Event {
                path,
                acl: Some(acl),
                frame: &frame,
            };
            for receiver in receivers {
                self.flush_notifications(receiver.conn);
                self.notify(*receiver, event);
            }
            return;
        }
        receivers.sort_by_key(|receiver| receiver.conn);
        self.notifications.last_seq += 1;
        self.notifications.undelivered += receivers.len();
        self.notifications.bytes += frame.len();
        self.notifications.queue.push_back(Notification {
            seq: self.notifications.last_seq,
            path: path.into(),
            acl: Arc::clone(acl),
            frame,
            receivers: std::mem::take(receivers),
            delivered: 0,
        });
    }

    /// Sends an event that the client missed while disconnected. The caller checks the ACL.
    pub(crate) fn notify_missed(&mut self, conn: ConnId, event_type: EventType, path: &str) {
        let frame = encode_event(event_type, path, Zxid(-1));
        let event = Event {
            path,
            acl: None,
            frame: &frame,
        };
        self.notify(EventReceiver::new(conn), event);
    }

    /// Gives the next receivers of the oldest notification their turn. False if there is none.
    pub(crate) fn notify_next(&mut self) -> bool {
        let Some(mut oldest) = self.notifications.queue.pop_front() else {
            return false;
        };
        // With a long access list each takes longer.
        let step = (RECEIVERS_PER_STEP / (1 + oldest.acl.len() / 100)).max(1);
        let end = oldest.receivers.len().min(oldest.delivered + step);
        for receiver in &oldest.receivers[oldest.delivered..end] {
            let state = self.conns.get(&receiver.conn);
            // Who was told ahead of the others has it.
            if state.is_some_and(|state| state.last_notification_seq < oldest.seq) {
                self.notify(*receiver, oldest.event());
            }
        }
        self.work.add(end - oldest.delivered, 0);
        self.notifications.undelivered -= end - oldest.delivered;
        oldest.delivered = end;
        if end < oldest.receivers.len() {
            self.notifications.queue.push_front(oldest);
        } else {
            self.notifications.bytes -= oldest.frame.len();
        }
        true
    }

    /// Tells a connection of all notifications that it has coming, ahead of the others: it is about to be sent something
    /// else, or to register watches.
    pub(crate) fn flush_notifications(&mut self, conn: ConnId) {
        if self.notifications.undelivered == 0 {
            return;
        }
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        let last_seen_seq = std::mem::replace(
            &mut state.last_notification_seq,
            self.notifications.last_seq,
        );
        let queue = std::mem::take(&mut self.notifications.queue);
        let first = queue.partition_point(|notification| notification.seq <= last_seen_seq);
        self.work.add((queue.len() - first) / 20, 0);
        for notification in queue.range(first..) {
            let remaining = &notification.receivers[notification.delivered..];
            if let Ok(index) = remaining.binary_search_by_key(&conn, |receiver| receiver.conn) {
                self.notify(remaining[index], notification.event());
            }
        }
        self.notifications.queue = queue;
    }

    /// Appends an event to the output of a connection, if it may read the node.
    fn notify(&mut self, receiver: EventReceiver, event: Event<'_>) {
        self.watches.on_delivered(receiver, event.path);
        let conn = receiver.conn;
        let Some(state) = self
            .conns
            .get_mut(&conn)
            .filter(|state| state.close_reason.is_none())
        else {
            return;
        };
        if let Some(list) = event.acl.filter(|_| !self.config.skip_acl) {
            self.work.add_acl_check(list.len(), state.ids.len());
            if !acl::allows(list, Perms::READ, &state.ids) {
                return;
            }
        }
        let size = event.frame.len();
        if state.out.is_empty() {
            state.event_bytes = 0;
        }
        state.out.extend_from_slice(event.frame);
        // What a client has missed is bounded by its request to be told.
        if event.acl.is_some() {
            state.event_bytes += size;
        }
        state.sent += 1;
        self.counters.sent += 1;
        self.counters.events += 1;
        self.counters.sent_bytes += size as u64;
        self.counters.response_size.add(size as u64);
        self.work.add(1, size);
        if state.event_bytes > self.config.max_unsent_bytes {
            state.out.clear();
            self.close(conn, CloseReason::SlowClient);
        }
        self.mark_dirty(conn);
    }
}

fn encode_event(event_type: EventType, path: &str, zxid: Zxid) -> BytesMut {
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
