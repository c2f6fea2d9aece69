//! Control messages to the session task, and delivery of watch events.
//!
//! Control messages are used, for example, to unregister a dropped watch or to close the client.
//! They bypass the request queue, so sending one never blocks. The control channel is unbounded,
//! but each watch and each call to `close` adds at most one message.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use zk_proto::session::{EventType, KeeperState};
use zk_proto::{ErrorCode, SessionId, Xid, Zxid};

use crate::core::{SessionEvent, WatchKind, Watcher, WatcherId};
use crate::hosts::Host;
use crate::watch::PersistentWatch;

/// A message to the session task that bypasses the request queue.
#[derive(Debug)]
pub(crate) enum Control {
    Unwatch(Watcher),
    /// Tells the task to start sending quorum heartbeats. Sent when the first `QuorumHeartbeat` is
    /// created.
    Holding,
    /// Replaces the host list.
    UpdateHosts(Arc<[Host]>),
    /// Reports for how many milliseconds `close` has waited for queue items.
    Drained(u64),
    /// Closes the client for the application, but keeps the session alive until `Close`.
    Stop,
    /// Closes the client. The sender is dropped once the client has terminated.
    Close(oneshot::Sender<!>),
    /// Requests a summary of the failed connection attempts. The `u64` is how long the caller has
    /// waited for a connection, in milliseconds.
    UnreachableReason(u64, oneshot::Sender<Arc<str>>),
}

/// A successful reply whose body has not been decoded yet.
///
/// `code` is normally `OK`. It is `NO_NODE` if an `exists` request set a watch on a node that does
/// not exist.
#[derive(Debug)]
pub(crate) struct RawReply {
    pub(crate) zxid: Zxid,
    pub(crate) xid: Xid,
    pub(crate) session: SessionId,
    pub(crate) body: Bytes,
    pub(crate) code: ErrorCode,
    /// The watch that the request set, if any. Boxed because it is large and rarely present.
    pub(crate) registration: Option<Box<Registration>>,
}

/// The sending side of a watch, held by the driver.
#[derive(Debug)]
pub(crate) enum EventSink {
    Once(oneshot::Sender<SessionEvent>),
    /// A stream of events for a persistent watch. The channel is unbounded so that a slow reader
    /// never blocks the session (fs C12). The `Backlog` enforces the buffer limit.
    Stream(mpsc::UnboundedSender<SessionEvent>, Arc<Backlog>),
}

/// Counts a watch stream's unread events and enforces its buffer limit.
///
/// On overflow, a `Gap` event is queued, and further events are dropped until the reader has
/// received the `Gap`. The reader then rereads the nodes, so it still observes the changes that
/// were dropped.
#[derive(Debug)]
pub(crate) struct Backlog {
    queued: AtomicUsize,
    capacity: AtomicUsize,
    overflowed: AtomicBool,
}

impl Backlog {
    fn new() -> Self {
        Self {
            queued: AtomicUsize::new(0),
            capacity: AtomicUsize::new(PersistentWatch::DEFAULT_BUFFER_EVENTS),
            overflowed: AtomicBool::new(false),
        }
    }

    /// Returns the event to enqueue: `event` itself, a `Gap` event if the buffer has just
    /// overflowed, or `None` if `event` must be dropped.
    ///
    /// The end-of-session event is never dropped.
    fn admit(&self, event: SessionEvent, path: &Arc<str>) -> Option<SessionEvent> {
        let is_end = event.kind == EventType::NONE && event.state != KeeperState::SYNC_CONNECTED;
        let is_full = self.queued.load(Ordering::Acquire) >= self.capacity.load(Ordering::Relaxed);
        let admitted = if is_end {
            event
        } else if self.overflowed.load(Ordering::Acquire) {
            return None;
        } else if is_full {
            self.overflowed.store(true, Ordering::Release);
            tracing::debug!(%path, "watch buffer is full; dropping events and sending a Gap event");
            SessionEvent {
                kind: EventType::NONE,
                state: KeeperState::SYNC_CONNECTED,
                path: path.to_string(),
                zxid: None,
            }
        } else {
            event
        };
        self.queued.fetch_add(1, Ordering::AcqRel);
        Some(admitted)
    }

    fn on_dequeued(&self, event: &SessionEvent) {
        self.queued.fetch_sub(1, Ordering::AcqRel);
        if event.kind == EventType::NONE {
            self.overflowed.store(false, Ordering::Release);
        }
    }
}

/// The event senders of all registered watches.
#[derive(Debug, Default)]
pub(crate) struct EventSinks(HashMap<WatcherId, (Arc<str>, EventSink)>);

impl EventSinks {
    pub(crate) fn add(&mut self, watcher: &Watcher, sink: EventSink) {
        self.0.insert(watcher.id, (Arc::clone(&watcher.path), sink));
    }

    pub(crate) fn remove(&mut self, watcher: WatcherId) {
        self.0.remove(&watcher);
    }

    /// Delivers an event to a watcher, and removes the watcher if `last` is set.
    ///
    /// If the receiver was dropped, its pending `Unwatch` message cleans up the entry.
    pub(crate) fn notify(&mut self, watcher: WatcherId, event: SessionEvent, last: bool) {
        if let Some((path, EventSink::Stream(sink, backlog))) = self.0.get(&watcher) {
            if let Some(event) = backlog.admit(event, path) {
                drop(sink.send(event));
            }
            if last {
                self.remove(watcher);
            }
        } else if last && let Some((_, EventSink::Once(sink))) = self.0.remove(&watcher) {
            drop(sink.send(event));
        }
    }

    /// Removes every watcher, which ends its watch with a `Closed` event.
    pub(crate) fn close_all(&mut self) {
        let mut all: Vec<_> = self.0.drain().collect();
        // Dropping wakes the receivers. A fixed order keeps simulations reproducible.
        all.sort_unstable_by_key(|(id, _)| *id);
        drop(all);
    }
}

#[derive(Debug)]
enum EventSource {
    Once(Option<oneshot::Receiver<SessionEvent>>),
    Stream(mpsc::UnboundedReceiver<SessionEvent>, Arc<Backlog>),
}

/// The receiving side of a watch, held by the application. Unregisters the watch on drop.
#[derive(Debug)]
pub(crate) struct Registration {
    source: EventSource,
    watcher: Option<Watcher>,
    control: mpsc::UnboundedSender<Control>,
}

impl Registration {
    pub(crate) fn new(
        watcher: Watcher,
        control: mpsc::UnboundedSender<Control>,
    ) -> (Self, EventSink) {
        let (sink, source) = if matches!(watcher.kind, WatchKind::Persistent | WatchKind::Recursive)
        {
            let (sink, source) = mpsc::unbounded_channel();
            let backlog = Arc::new(Backlog::new());
            (
                EventSink::Stream(sink, Arc::clone(&backlog)),
                EventSource::Stream(source, backlog),
            )
        } else {
            let (sink, source) = oneshot::channel();
            (EventSink::Once(sink), EventSource::Once(Some(source)))
        };
        let registration = Self {
            source,
            watcher: Some(watcher),
            control,
        };
        (registration, sink)
    }

    /// Limits the number of unread events in a stream. The minimum is 1.
    pub(crate) fn set_capacity(&self, capacity: usize) {
        if let EventSource::Stream(_, backlog) = &self.source {
            backlog.capacity.store(capacity.max(1), Ordering::Relaxed);
        }
    }

    /// Polls for the next event. Returns `None` once the watch has ended.
    pub(crate) fn poll_event(
        &mut self,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<SessionEvent>> {
        match &mut self.source {
            EventSource::Stream(source, backlog) => source
                .poll_recv(cx)
                .map(|event| event.inspect(|event| backlog.on_dequeued(event))),
            EventSource::Once(slot) => {
                let Some(source) = slot else {
                    // A loop that keeps polling a fired watch must not starve the runtime.
                    std::task::ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
                    return std::task::Poll::Ready(None);
                };
                let event = std::task::ready!(std::pin::Pin::new(source).poll(cx));
                *slot = None;
                // A one-shot watch that has fired does not need to be unregistered.
                self.watcher = None;
                std::task::Poll::Ready(event.ok())
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(watcher) = self.watcher.take() {
            // If the task has exited, there is nothing to unregister.
            let _ = self.control.send(Control::Unwatch(watcher));
        }
    }
}
