//! The queue of watch events that have too many receivers to deliver at once.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::Acl;

use crate::state::tree::watches::EventReceiver;

/// The number of undelivered events above which no further transactions are applied.
const MAX_UNDELIVERED_EVENTS: usize = 1 << 20;

/// The total size of undelivered events above which no further transactions are applied.
const MAX_UNDELIVERED_EVENT_BYTES: usize = 16 << 20;

/// A queued watch event with many receivers.
#[derive(Debug)]
pub(super) struct Notification {
    /// The sequence number, starting at 1.
    pub(super) seq: u64,
    pub(super) path: Box<str>,
    pub(super) acl: Arc<[Acl]>,
    pub(super) frame: BytesMut,
    /// The receivers of the event, sorted by connection id.
    pub(super) receivers: Vec<EventReceiver>,
    /// The number of receivers processed so far.
    pub(super) delivered: usize,
}

impl Notification {
    pub(super) fn event(&self) -> Event<'_> {
        Event {
            path: &self.path,
            acl: Some(&self.acl),
            frame: &self.frame,
        }
    }
}

/// An encoded watch event and the ACL that determines who may receive it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Event<'a> {
    pub(super) path: &'a str,
    /// The node's ACL, or `None` if the caller has already checked it. The latter applies to events
    /// that the client missed while it was disconnected.
    pub(super) acl: Option<&'a [Acl]>,
    pub(super) frame: &'a [u8],
}

/// The queue of pending notifications, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Notifications {
    pub(super) queue: VecDeque<Notification>,
    /// The sequence number of the most recently queued notification.
    pub(super) last_seq: u64,
    /// The number of undelivered events, counting each event once per receiver.
    pub(super) undelivered: usize,
    /// The total size of the queued events.
    pub(crate) bytes: usize,
}

impl Notifications {
    pub(crate) fn is_empty(&self) -> bool {
        self.undelivered == 0
    }

    /// Returns whether there are too many undelivered events to apply another transaction.
    pub(crate) fn is_full(&self) -> bool {
        self.undelivered > MAX_UNDELIVERED_EVENTS || self.bytes > MAX_UNDELIVERED_EVENT_BYTES
    }
}
