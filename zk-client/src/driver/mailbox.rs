//! What does not wait in the lane of requests, and where events go.
//!
//! Giving up a watch in `Drop` and closing go beside the lane, at once; that queue holds at most one entry for each watch
//! and each close.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use zk_proto::session::{EventType, KeeperState};
use zk_proto::{ErrorCode, SessionId, Xid, Zxid};

use crate::core::{SessionEvent, WatchKind, Watcher, WatcherId};
use crate::hosts::Host;

/// What a task is told at once.
#[derive(Debug)]
pub(crate) enum Control {
    Unwatch(Watcher),
    /// The first `QuorumHeartbeat` was created.
    Holding,
    /// The servers from now on.
    UpdateHosts(Arc<[Host]>),
    /// Dropped once the client is over.
    Close(oneshot::Sender<Infallible>),
    /// Answered with what was tried to reach a server, by somebody who waited that many milliseconds.
    UnreachableReason(u64, oneshot::Sender<Arc<str>>),
}

/// An answer without an error: the code is OK, or NO_NODE for an exists with a watch.
#[derive(Debug)]
pub(crate) struct RawReply {
    pub(crate) zxid: Zxid,
    pub(crate) xid: Xid,
    pub(crate) session: SessionId,
    pub(crate) body: Bytes,
    pub(crate) code: ErrorCode,
    /// Rare, and large.
    pub(crate) registration: Option<Box<Registration>>,
}

/// The driver's end of a watch.
#[derive(Debug)]
pub(crate) enum EventSink {
    Once(oneshot::Sender<SessionEvent>),
    /// The channel has no bound, so that a slow reader never blocks the session (fs C12); what is put there has, if the user says so.
    Stream(mpsc::UnboundedSender<SessionEvent>, Arc<Backlog>),
}

/// How many events wait for the reader of a stream. Where one more would be too many, a gap takes its place, and what comes before
/// the reader has seen that gap is dropped: the reader looks at the nodes after it, and so at all that was not told.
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
            capacity: AtomicUsize::new(usize::MAX),
            overflowed: AtomicBool::new(false),
        }
    }

    /// What to put there for this event, if anything. Events come from one task; the end of the session also from others, and
    /// always has room.
    fn admit(&self, event: SessionEvent, path: &Arc<str>) -> Option<SessionEvent> {
        let is_end = event.kind == EventType::NONE && event.state != KeeperState::SYNC_CONNECTED;
        let is_full = self.queued.load(Ordering::Acquire) >= self.capacity.load(Ordering::Relaxed);
        let admitted = if is_end {
            event
        } else if self.overflowed.load(Ordering::Acquire) {
            return None;
        } else if is_full {
            self.overflowed.store(true, Ordering::Release);
            tracing::debug!(%path, "a watch is not read fast enough: its events are dropped");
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

impl EventSink {
    fn send(self, event: SessionEvent, path: &Arc<str>) {
        // A receiver that is gone wants to know no more.
        match self {
            Self::Once(sink) => drop(sink.send(event)),
            Self::Stream(sink, backlog) => {
                if let Some(event) = backlog.admit(event, path) {
                    drop(sink.send(event));
                }
            }
        }
    }
}

/// Where the events of each watch go. Events come from the session's task, and its end also from whoever speaks in its place.
#[derive(Debug, Default)]
pub(crate) struct EventSinks(Mutex<HashMap<WatcherId, (Arc<str>, EventSink)>>);

impl EventSinks {
    fn lock(&self) -> MutexGuard<'_, HashMap<WatcherId, (Arc<str>, EventSink)>> {
        // Each change is one call.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, watcher: &Watcher, sink: EventSink) {
        let entry = (Arc::clone(&watcher.path), sink);
        self.lock().insert(watcher.id, entry);
    }

    pub(crate) fn remove(&self, watcher: WatcherId) {
        let removed = self.lock().remove(&watcher);
        drop(removed);
    }

    /// Tells one watch, for the last time if so. A receiver that is gone has its `Unwatch` on the way.
    pub(crate) fn notify(&self, watcher: WatcherId, event: SessionEvent, last: bool) {
        let sink = if last {
            self.lock().remove(&watcher)
        } else {
            let sinks = self.lock();
            match sinks.get(&watcher) {
                Some((path, EventSink::Stream(sink, backlog))) => {
                    let sink = EventSink::Stream(sink.clone(), Arc::clone(backlog));
                    Some((Arc::clone(path), sink))
                }
                _ => None,
            }
        };
        // Nobody is woken under the lock.
        if let Some((path, sink)) = sink {
            sink.send(event, &path);
        }
    }

    /// Tells every watch that its session is over.
    pub(crate) fn expire_all(&self) {
        let mut all = Vec::from_iter(std::mem::take(&mut *self.lock()));
        // In registration order, so that simulations are reproducible.
        all.sort_unstable_by_key(|(id, _)| *id);
        for (_, (path, sink)) in all {
            let expired = SessionEvent {
                kind: EventType::NONE,
                state: KeeperState::EXPIRED,
                path: path.to_string(),
                zxid: None,
            };
            sink.send(expired, &path);
        }
    }
}

#[derive(Debug)]
enum EventSource {
    Once(Option<oneshot::Receiver<SessionEvent>>),
    Stream(mpsc::UnboundedReceiver<SessionEvent>, Arc<Backlog>),
}

/// The user's end of a watch. Dropped, it unregisters.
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

    /// Lets so many events wait, and no more.
    pub(crate) fn set_capacity(&self, capacity: usize) {
        if let EventSource::Stream(_, backlog) = &self.source {
            backlog.capacity.store(capacity.max(1), Ordering::Relaxed);
        }
    }

    /// The next event; `None` when there will be none.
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
                    return std::task::Poll::Ready(None);
                };
                let event = std::task::ready!(std::pin::Pin::new(source).poll(cx));
                *slot = None;
                // It has fired: nothing is left to unregister.
                self.watcher = None;
                std::task::Poll::Ready(event.ok())
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(watcher) = self.watcher.take() {
            // A task that has ended has no watches.
            let _ = self.control.send(Control::Unwatch(watcher));
        }
    }
}
