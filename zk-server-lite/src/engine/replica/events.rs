//! Turns tree changes into watch events and delivers them to clients.
//!
//! A client receives an event only if it has read permission on the node.
//!
//! An event with many receivers is queued as a [`Notification`] and delivered in batches.
//! [`Clients::flush_notifications`] delivers a connection's pending notifications before the server
//! sends it anything else or registers a watch for it. A client therefore never sees a change
//! before the corresponding event.

use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode;
use zk_proto::session::{EventType, KeeperState, ReplyHeader, WatcherEvent};
use zk_proto::{Acl, ErrorCode, Perms, Xid, Zxid};

use super::Clients;
use super::conn::CloseReason;
use super::notifications::{Event, Notification};
use crate::engine::ConnId;
use crate::state::tree::acl;
use crate::state::tree::watches::{EventReceiver, TableKind};
use crate::state::tree::{Change, ChangeKind};

/// The maximum number of receivers to notify immediately. An event with more receivers is queued
/// and delivered in batches.
const MAX_INLINE_RECEIVERS: usize = 8;

/// The maximum number of receivers notified in one step.
const RECEIVERS_PER_STEP: usize = 32;

impl Clients {
    /// Triggers the watches for one transaction's changes, in order.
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

    /// Sends an event immediately if it has few receivers, and queues it otherwise.
    ///
    /// The contents of `receivers` are unspecified afterward.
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

    /// Sends an event that the client missed while it was disconnected.
    ///
    /// The caller is responsible for checking the ACL.
    pub(crate) fn notify_missed(&mut self, conn: ConnId, event_type: EventType, path: &str) {
        let frame = encode_event(event_type, path, Zxid(-1));
        let event = Event {
            path,
            acl: None,
            frame: &frame,
        };
        self.notify(EventReceiver::new(conn), event);
    }

    /// Delivers the oldest notification to its next batch of receivers. Returns `false` if the
    /// queue is empty.
    pub(crate) fn notify_next(&mut self) -> bool {
        let Some(mut oldest) = self.notifications.queue.pop_front() else {
            return false;
        };
        // Use smaller batches for long ACLs, which take longer to check.
        let step = (RECEIVERS_PER_STEP / (1 + oldest.acl.len() / 100)).max(1);
        let end = oldest.receivers.len().min(oldest.delivered + step);
        for receiver in &oldest.receivers[oldest.delivered..end] {
            let state = self.conns.get(&receiver.conn);
            // Skip connections that already got this event from `flush_notifications`.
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

    /// Immediately delivers all pending notifications to one connection, ahead of their other
    /// receivers.
    ///
    /// This must be called before sending anything else on the connection or registering a watch
    /// for it.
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

    /// Appends an event to a connection's output if the client has read permission on the node.
    fn notify(&mut self, receiver: EventReceiver, event: Event<'_>) {
        self.watches.on_delivered(receiver, event.path);
        let conn = receiver.conn;
        let state = self.conns.get_mut(&conn);
        let Some(state) = state.filter(|state| state.close_reason.is_none()) else {
            return;
        };
        if let Some(list) = event.acl.filter(|_| !self.config.skip_acl) {
            self.work.add_acl_check(list.len(), state.ids.len());
            if !acl::allows(list, Perms::READ, &state.ids, &self.config.access) {
                return;
            }
        }
        let size = event.frame.len();
        if state.out.is_empty() {
            state.event_bytes = 0;
        }
        state.out.extend_from_slice(event.frame);
        // Events replayed by setWatches do not count toward the slow-client limit. Their total size
        // is already bounded by the size of the request.
        if event.acl.is_some() {
            state.event_bytes += size;
        }
        state.stats.sent += 1;
        self.counters.events += 1;
        self.counters.add_response(size);
        self.work.add(1, size);
        if state.event_bytes > self.config.max_unsent_bytes {
            self.abort(conn, CloseReason::SlowClient);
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
