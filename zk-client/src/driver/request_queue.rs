//! The queue that carries requests to the session task and returns replies to the callers.
//!
//! Callers append their encoded requests to one shared buffer. The task takes all queued requests
//! at once and also delivers replies in batches. This avoids allocating a message, a body and a
//! reply slot per request. The queue has a single lock, which is only held while copying data. It
//! is never held while waking a task or dropping a reply.
//!
//! A semaphore bounds the queue and provides backpressure: when the queue is full, callers wait in
//! FIFO order.
//!
//! Dropping a request's future marks its slot as abandoned. If the request has not been sent yet,
//! it is skipped. Otherwise it keeps its slot until the reply arrives. The reply is then discarded,
//! which also unregisters any watch that the request set.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use tokio::sync::{Semaphore, TryAcquireError};
use zk_proto::jute::Encode;
use zk_proto::session::Secret;
use zk_proto::{OpCode, SessionId};

use crate::core::{ReplyTo, WatchKind};
use crate::error::Error;
use crate::sync::Mutex;

use super::mailbox::RawReply;

type ReplyResult = Result<RawReply, Error>;

/// The maximum capacity of a buffer that is kept for reuse. Larger buffers are freed after each
/// batch.
const MAX_RETAINED_BUFFER_BYTES: usize = 256 * 1024;

/// The metadata of a request, excluding its body.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) op: OpCode,
    /// The kind of watch to set, and its path.
    pub(crate) watch: Option<(WatchKind, String)>,
    /// The value of [`loss_count`](crate::liveness::Liveness::loss_count) when the request was
    /// first polled. It is used to detect whether earlier requests have been lost since then.
    pub(crate) loss_count: u64,
    /// If set, the request may only be sent in this session.
    pub(crate) pinned_session: Option<SessionId>,
}

/// An entry in the request queue.
#[derive(Debug)]
pub(crate) enum Command {
    /// A request, along with the byte range that its body occupies in the shared buffer.
    Submit(Request, Range<usize>),
    AddAuth {
        scheme: String,
        auth: Secret,
    },
}

/// The state of one caller's reply slot.
#[derive(Debug)]
enum SlotState {
    Free,
    Waiting(Waker),
    Replied(ReplyResult),
    /// The task shut down without replying.
    Dropped,
    /// The caller stopped waiting.
    Abandoned,
}

#[derive(Debug, Default)]
struct Inner {
    commands: VecDeque<(u32, Command)>,
    bytes: BytesMut,
    /// The reply slots. The vector grows to the peak number of queued and in-flight requests.
    slots: Vec<SlotState>,
    free: Vec<u32>,
    /// The session task's waker, while it is waiting for requests.
    task: Option<Waker>,
    /// Whether the last client handle was dropped.
    sender_dropped: bool,
    /// Whether the queue rejects new commands.
    closed: bool,
}

impl Inner {
    fn allocate_slot(&mut self, waker: &Waker) -> u32 {
        let state = SlotState::Waiting(waker.clone());
        if let Some(slot_id) = self.free.pop() {
            self.slots[index(slot_id)] = state;
            return slot_id;
        }
        self.slots.push(state);
        u32::try_from(self.slots.len() - 1).expect("the number of slots is bounded far below 2^32")
    }

    fn release(&mut self, slot_id: u32) -> SlotState {
        self.free.push(slot_id);
        std::mem::replace(&mut self.slots[index(slot_id)], SlotState::Free)
    }
}

fn index(slot_id: u32) -> usize {
    usize::try_from(slot_id).expect("usize is at least 32 bits wide")
}

#[derive(Debug)]
struct RequestQueue {
    inner: Mutex<Inner>,
    /// One permit per free queue entry.
    permits: Semaphore,
    /// The number of abandoned slots. If this is zero, `is_abandoned` does not need to take the
    /// lock.
    abandoned: AtomicUsize,
}

/// Creates a queue that holds up to `capacity` requests.
pub(crate) fn request_channel(capacity: usize) -> (RequestSender, RequestReceiver) {
    let queue = Arc::new(RequestQueue {
        inner: Mutex::default(),
        permits: Semaphore::new(capacity),
        abandoned: AtomicUsize::new(0),
    });
    let receiver = RequestReceiver {
        queue: Arc::clone(&queue),
        taken: VecDeque::new(),
        bytes: BytesMut::new(),
        wakers: Vec::new(),
        discarded: Vec::new(),
    };
    (RequestSender(queue), receiver)
}

/// The sending half of the request queue. Dropping it notifies the session task that all client
/// handles are gone.
#[derive(Debug)]
pub(crate) struct RequestSender(Arc<RequestQueue>);

/// A permit to enqueue one command.
pub(crate) type Permit<'a> = tokio::sync::SemaphorePermit<'a>;

impl RequestSender {
    /// Tries to reserve capacity for one command without waiting. Callers that are already waiting
    /// for capacity take priority.
    pub(crate) fn try_reserve(&self) -> Result<Permit<'_>, TryAcquireError> {
        self.0.permits.try_acquire()
    }

    /// Waits until there is room for one command. Callers are served in the order in which their
    /// futures were first polled. Returns `None` if the queue is closed.
    pub(crate) async fn reserve(&self) -> Option<Permit<'_>> {
        self.0.permits.acquire().await.ok()
    }

    /// Enqueues a request and registers `waker` for its reply. Returns `None` if the queue is
    /// closed.
    pub(crate) fn submit(
        &self,
        permit: Permit<'_>,
        request: Request,
        body: &(impl Encode + ?Sized),
        waker: &Waker,
    ) -> Option<PendingReply<'_>> {
        self.push(permit, waker, |bytes| {
            let start = bytes.len();
            body.encode(bytes);
            Command::Submit(request, start..bytes.len())
        })
    }

    /// Enqueues credentials and registers `waker` for the reply. Returns `None` if the queue is
    /// closed.
    pub(crate) fn add_auth(
        &self,
        permit: Permit<'_>,
        scheme: String,
        auth: Secret,
        waker: &Waker,
    ) -> Option<PendingReply<'_>> {
        self.push(permit, waker, |_| Command::AddAuth { scheme, auth })
    }

    fn push(
        &self,
        permit: Permit<'_>,
        waker: &Waker,
        command: impl FnOnce(&mut BytesMut) -> Command,
    ) -> Option<PendingReply<'_>> {
        let mut inner = self.0.inner.lock();
        if inner.closed {
            return None;
        }
        let command = command(&mut inner.bytes);
        // The permit is returned when the task dequeues the command.
        permit.forget();
        let slot_id = inner.allocate_slot(waker);
        inner.commands.push_back((slot_id, command));
        let task = inner.task.take();
        drop(inner);
        if let Some(task) = task {
            task.wake();
        }
        Some(PendingReply {
            queue: &self.0,
            slot_id: Some(slot_id),
        })
    }
}

impl Drop for RequestSender {
    fn drop(&mut self) {
        let mut inner = self.0.inner.lock();
        inner.sender_dropped = true;
        let task = inner.task.take();
        drop(inner);
        if let Some(task) = task {
            task.wake();
        }
    }
}

/// A handle that a caller uses to wait for a reply. Dropping the handle marks the request as
/// abandoned.
#[derive(Debug)]
pub(crate) struct PendingReply<'a> {
    queue: &'a RequestQueue,
    /// The index of the reply slot, or `None` once the reply has been taken.
    slot_id: Option<u32>,
}

impl PendingReply<'_> {
    /// Polls for the reply. Returns `None` if the task exited without replying.
    pub(crate) fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Option<ReplyResult>> {
        let Some(slot_id) = self.slot_id else {
            return Poll::Ready(None);
        };
        let mut inner = self.queue.inner.lock();
        if let SlotState::Waiting(waker) = &mut inner.slots[index(slot_id)] {
            waker.clone_from(cx.waker());
            return Poll::Pending;
        }
        self.slot_id = None;
        match inner.release(slot_id) {
            SlotState::Replied(result) => Poll::Ready(Some(result)),
            _ => Poll::Ready(None),
        }
    }
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        let Some(slot_id) = self.slot_id else { return };
        let mut inner = self.queue.inner.lock();
        let state = &inner.slots[index(slot_id)];
        let previous = if matches!(state, SlotState::Waiting(_)) {
            self.queue.abandoned.fetch_add(1, Ordering::Relaxed);
            std::mem::replace(&mut inner.slots[index(slot_id)], SlotState::Abandoned)
        } else {
            inner.release(slot_id)
        };
        // Drop the reply outside the lock. It may hold a watch, whose `Drop` wakes the task.
        drop(inner);
        drop(previous);
    }
}

/// A handle that the session task uses to send a reply. If the handle is dropped instead, the
/// caller is woken and receives no reply.
#[derive(Debug)]
pub(crate) struct ReplySlot {
    /// The queue that owns the slot, or `None` once the reply has been sent.
    queue: Option<Arc<RequestQueue>>,
    slot_id: u32,
}

impl ReplyTo for ReplySlot {
    fn is_abandoned(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| {
            queue.abandoned.load(Ordering::Relaxed) > 0
                && matches!(
                    queue.inner.lock().slots[index(self.slot_id)],
                    SlotState::Abandoned
                )
        })
    }
}

impl Drop for ReplySlot {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            drop_slot(&queue, self.slot_id);
        }
    }
}

fn drop_slot(queue: &RequestQueue, slot_id: u32) {
    let mut inner = queue.inner.lock();
    let previous = std::mem::replace(&mut inner.slots[index(slot_id)], SlotState::Dropped);
    if matches!(previous, SlotState::Abandoned) {
        queue.abandoned.fetch_sub(1, Ordering::Relaxed);
        inner.release(slot_id);
    }
    drop(inner);
    if let SlotState::Waiting(waker) = previous {
        waker.wake();
    }
}

/// The receiving half of the request queue, owned by the session task.
#[derive(Debug)]
pub(crate) struct RequestReceiver {
    queue: Arc<RequestQueue>,
    /// The commands that have been fetched from the queue but not yet returned by `next`. Their
    /// bodies are stored in `bytes`.
    taken: VecDeque<(u32, Command)>,
    bytes: BytesMut,
    /// Scratch space for `send_replies`, empty between calls.
    wakers: Vec<Waker>,
    discarded: Vec<ReplyResult>,
}

impl RequestReceiver {
    /// Polls for commands. Returns `true` if a command is available from [`next`](Self::next), or
    /// `false` if no more commands will arrive.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if !self.taken.is_empty() {
            return Poll::Ready(true);
        }
        self.fetch(|inner| {
            if inner.sender_dropped || inner.closed {
                return Poll::Ready(false);
            }
            inner.task = Some(cx.waker().clone());
            Poll::Pending
        })
    }

    /// Takes all queued commands by swapping buffers with the queue.
    ///
    /// Returns `Ready(true)` if there were any commands. Otherwise, calls `on_empty` and returns
    /// its result.
    fn fetch(&mut self, on_empty: impl FnOnce(&mut Inner) -> Poll<bool>) -> Poll<bool> {
        self.bytes.clear();
        if self.bytes.capacity() > MAX_RETAINED_BUFFER_BYTES {
            self.bytes = BytesMut::new();
        }
        let mut inner = self.queue.inner.lock();
        if inner.commands.is_empty() {
            return on_empty(&mut inner);
        }
        std::mem::swap(&mut inner.commands, &mut self.taken);
        std::mem::swap(&mut inner.bytes, &mut self.bytes);
        drop(inner);
        self.queue.permits.add_permits(self.taken.len());
        Poll::Ready(true)
    }

    /// Returns the next fetched command, its reply slot, and the buffer that contains its body.
    pub(crate) fn next(&mut self) -> Option<(Command, ReplySlot, &[u8])> {
        let (slot_id, command) = self.taken.pop_front()?;
        let slot = ReplySlot {
            queue: Some(Arc::clone(&self.queue)),
            slot_id,
        };
        Some((command, slot, &self.bytes))
    }

    /// Like [`next`](Self::next), but first fetches more commands from the queue if necessary.
    pub(crate) fn next_or_fetch(&mut self) -> Option<(Command, ReplySlot, &[u8])> {
        if self.taken.is_empty() && self.fetch(|_| Poll::Ready(false)) != Poll::Ready(true) {
            return None;
        }
        self.next()
    }

    /// Closes the queue to new commands. Commands that are already queued can still be received.
    pub(crate) fn close(&mut self) {
        self.queue.inner.lock().closed = true;
        self.queue.permits.close();
    }

    /// Delivers a batch of replies and wakes their callers.
    pub(crate) fn send_replies(&mut self, replies: &mut Vec<(ReplySlot, ReplyResult)>) {
        if replies.is_empty() {
            return;
        }
        let mut inner = self.queue.inner.lock();
        for (mut slot, result) in replies.drain(..) {
            slot.queue = None;
            let state = &mut inner.slots[index(slot.slot_id)];
            if matches!(state, SlotState::Abandoned) {
                self.queue.abandoned.fetch_sub(1, Ordering::Relaxed);
                inner.release(slot.slot_id);
                self.discarded.push(result);
            } else if let SlotState::Waiting(waker) =
                std::mem::replace(state, SlotState::Replied(result))
            {
                self.wakers.push(waker);
            }
        }
        drop(inner);
        self.discarded.clear();
        for waker in self.wakers.drain(..) {
            waker.wake();
        }
    }
}

impl Drop for RequestReceiver {
    fn drop(&mut self) {
        self.close();
        // Dropping each slot wakes its caller.
        while let Some((_, slot, _)) = self.next_or_fetch() {
            drop(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::{BufMut, Bytes};
    use zk_proto::{ErrorCode, Xid, Zxid};

    use super::*;

    struct TextBody(&'static str);

    impl Encode for TextBody {
        fn encode(&self, out: &mut BytesMut) {
            out.put_slice(self.0.as_bytes());
        }
    }

    fn submit_text<'a>(sender: &'a RequestSender, text: &'static str) -> Option<PendingReply<'a>> {
        let permit = sender.try_reserve().ok()?;
        let request = Request {
            op: OpCode::EXISTS,
            watch: None,
            loss_count: 0,
            pinned_session: None,
        };
        sender.submit(permit, request, &TextBody(text), Waker::noop())
    }

    fn ok_reply(xid: i32) -> ReplyResult {
        Ok(RawReply {
            zxid: Zxid(1),
            xid: Xid(xid),
            session: SessionId(1),
            body: Bytes::new(),
            code: ErrorCode::OK,
            registration: None,
        })
    }

    fn poll<T>(mut poll_once: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        poll_once(&mut Context::from_waker(Waker::noop()))
    }

    /// Dequeues all requests and returns their bodies and reply slots.
    fn drain(receiver: &mut RequestReceiver) -> Vec<(String, ReplySlot)> {
        let mut drained = Vec::new();
        while let Some((command, slot, bytes)) = receiver.next_or_fetch() {
            let Command::Submit(_, body) = command else {
                panic!("{command:?}");
            };
            drained.push((String::from_utf8(bytes[body].to_vec()).unwrap(), slot));
        }
        drained
    }

    #[test]
    fn requests_are_dequeued_in_order_and_each_caller_gets_its_reply() {
        let (sender, mut receiver) = request_channel(10);
        let mut first = submit_text(&sender, "first").unwrap();
        let mut second = submit_text(&sender, "second").unwrap();
        let taken = drain(&mut receiver);
        assert_eq!(taken[0].0, "first");
        assert_eq!(taken[1].0, "second");
        assert!(poll(|cx| first.poll_reply(cx)).is_pending());
        // Reply in reverse to check that slots do not depend on reply order.
        let numbered = taken.into_iter().zip([1, 2]).rev();
        let mut replies = numbered
            .map(|((_, slot), xid)| (slot, ok_reply(xid)))
            .collect();
        receiver.send_replies(&mut replies);
        for (pending, expected) in [(&mut first, 1), (&mut second, 2)] {
            match poll(|cx| pending.poll_reply(cx)) {
                Poll::Ready(Some(Ok(reply))) => assert_eq!(reply.xid, Xid(expected)),
                other => panic!("{other:?}"),
            }
        }
        drop((first, second));
        assert_eq!(sender.0.inner.lock().free.len(), 2);
    }

    #[tokio::test]
    async fn callers_wait_in_fifo_order_when_queue_is_full() {
        let (sender, mut receiver) = request_channel(1);
        let pending = submit_text(&sender, "a").unwrap();
        let mut reserving = Box::pin(sender.reserve());
        assert!(poll(|cx| reserving.as_mut().poll(cx)).is_pending());
        assert_eq!(drain(&mut receiver).len(), 1);
        // The freed permit goes to the waiting caller, so `try_reserve` cannot take it.
        assert_eq!(sender.try_reserve().err(), Some(TryAcquireError::NoPermits));
        assert!(reserving.await.is_some());
        drop(pending);
    }

    #[test]
    fn abandoned_slots_are_freed_regardless_of_drop_order() {
        let (sender, mut receiver) = request_channel(10);
        drop(submit_text(&sender, "dropped while queued").unwrap());
        let dropped_before_reply = submit_text(&sender, "b").unwrap();
        let dropped_after_reply = submit_text(&sender, "c").unwrap();
        let mut taken = drain(&mut receiver);
        assert!(taken[0].1.is_abandoned());
        assert!(!taken[1].1.is_abandoned());
        drop(dropped_before_reply);
        assert!(taken[1].1.is_abandoned());
        drop(taken.remove(0));
        let mut replies = taken
            .into_iter()
            .map(|(_, slot)| (slot, ok_reply(1)))
            .collect();
        receiver.send_replies(&mut replies);
        drop(dropped_after_reply);
        assert_eq!(sender.0.inner.lock().free.len(), 3);
        assert_eq!(sender.0.abandoned.load(Ordering::Relaxed), 0);
        // Freed slots are reused.
        let reused = submit_text(&sender, "d").unwrap();
        assert_eq!(sender.0.inner.lock().slots.len(), 3);
        drop(reused);
    }

    #[tokio::test]
    async fn pending_requests_complete_when_receiver_is_dropped() {
        let (sender, mut receiver) = request_channel(3);
        let mut queued = Vec::new();
        for text in ["held", "taken", "queued"] {
            queued.push(submit_text(&sender, text).unwrap());
            if text == "taken" {
                assert_eq!(poll(|cx| receiver.poll_ready(cx)), Poll::Ready(true));
            }
        }
        let (_, held, _) = receiver.next().unwrap();
        let all_resolved = async {
            for pending in &mut queued {
                assert!(poll_fn(|cx| pending.poll_reply(cx)).await.is_none());
            }
        };
        let mut all_resolved = Box::pin(all_resolved);
        assert!(poll(|cx| all_resolved.as_mut().poll(cx)).is_pending());
        drop((receiver, held));
        all_resolved.await;
        assert!(sender.reserve().await.is_none());
        assert!(submit_text(&sender, "late").is_none());
    }

    #[test]
    fn queued_requests_are_still_received_after_sender_is_dropped() {
        let (sender, mut receiver) = request_channel(3);
        let pending = submit_text(&sender, "last").unwrap();
        // A `PendingReply` borrows the sender, so it must be dropped first.
        drop(pending);
        drop(sender);
        assert_eq!(poll(|cx| receiver.poll_ready(cx)), Poll::Ready(true));
        assert_eq!(drain(&mut receiver).len(), 1);
        assert_eq!(poll(|cx| receiver.poll_ready(cx)), Poll::Ready(false));
    }
}
