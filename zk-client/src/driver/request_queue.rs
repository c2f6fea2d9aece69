//! The way of requests into a session's task, and of their answers back.
//!
//! Callers write their requests, already encoded, behind each other into one buffer; the task takes all of them at once
//! and puts a turn's answers back at once. One lock, held for a few copies and never while anybody is woken or anything is
//! dropped, instead of a message, a body and a reply slot on the heap for each request.
//!
//! The number of requests that wait here is bounded by permits: a full lane makes callers wait, in their order, which is
//! the back-pressure. A caller that went away (a dropped future) leaves its place abandoned: a request that is not sent
//! yet will not be, one that is sent keeps its place, and its answer is thrown away; a watch that came with the answer is
//! given up by the drop of its registration.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use tokio::sync::Semaphore;
use zk_proto::jute::Encode;
use zk_proto::session::Secret;
use zk_proto::{OpCode, SessionId};

use crate::core::{ReplyTo, WatchKind};
use crate::error::{Error, ErrorKind, Outcome};

use super::mailbox::RawReply;

type ReplyResult = Result<RawReply, Error>;

/// What the task gives back of the buffer's room after large requests.
const MAX_RETAINED_BUFFER_BYTES: usize = 256 * 1024;

/// What is known of a request beside its body.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) op: OpCode,
    /// With the path to watch.
    pub(crate) watch: Option<(WatchKind, String)>,
    /// [`loss_count`](crate::liveness::Liveness::loss_count) as they were when the request was first polled.
    pub(crate) loss_count: u64,
    /// The only session in which it may be sent; any if none is given.
    pub(crate) pinned_session: Option<SessionId>,
}

/// What a caller asks for.
#[derive(Debug)]
pub(crate) enum Command {
    /// A request, and where its body is in the lane's buffer.
    Submit(Request, Range<usize>),
    AddAuth {
        scheme: String,
        auth: Secret,
    },
}

/// One caller's place: who waits for what.
#[derive(Debug)]
enum SlotState {
    Free,
    Waiting(Waker),
    Replied(ReplyResult),
    /// The task let go of it without an answer: it was shut down.
    Dropped,
    /// The task has it and does not run. The caller is told why it need not wait; the place stays the task's.
    TimedOut(Arc<str>),
    /// The caller went away.
    Abandoned,
}

#[derive(Debug, Default)]
struct Inner {
    commands: VecDeque<(u32, Command)>,
    bytes: BytesMut,
    /// As many as were ever asked for at once: what waits here, on the wire, and between.
    slots: Vec<SlotState>,
    free: Vec<u32>,
    /// The task, if it waits for requests.
    task: Option<Waker>,
    /// The last handle is gone.
    sender_dropped: bool,
    /// Nothing more is taken.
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
        u32::try_from(self.slots.len() - 1).expect("the lane's bound is far below 2^32")
    }

    fn release(&mut self, slot_id: u32) -> SlotState {
        self.free.push(slot_id);
        std::mem::replace(&mut self.slots[index(slot_id)], SlotState::Free)
    }
}

fn index(slot_id: u32) -> usize {
    usize::try_from(slot_id).expect("usize has 32 bits or more")
}

#[derive(Debug)]
struct RequestQueue {
    inner: Mutex<Inner>,
    /// Free places in the queue.
    permits: Semaphore,
    /// Places that callers abandoned, so that nobody locks to look for one where there is none.
    abandoned: AtomicUsize,
    /// How many turns the task has taken.
    turns: AtomicU64,
    /// The turn that must come because the task was woken.
    expected_turn: AtomicU64,
}

impl RequestQueue {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Whatever panicked under the lock left no command: a queue entry is the last thing that is made.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the task is being woken.
    fn expect_turn(&self) {
        let next = self.turns.load(Ordering::Acquire).wrapping_add(1);
        self.expected_turn.store(next, Ordering::Release);
    }
}

/// A lane for `capacity` waiting requests.
pub(crate) fn request_channel(capacity: usize) -> (RequestSender, RequestReceiver) {
    let queue = Arc::new(RequestQueue {
        inner: Mutex::default(),
        permits: Semaphore::new(capacity),
        abandoned: AtomicUsize::new(0),
        turns: AtomicU64::new(0),
        expected_turn: AtomicU64::new(0),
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

/// The callers' end; dropped, the task is told that nobody holds the client.
#[derive(Debug)]
pub(crate) struct RequestSender(Arc<RequestQueue>);

/// Why a command was not taken.
#[derive(Debug, PartialEq)]
pub(crate) enum TryReserveError {
    /// Wait for [`RequestSender::reserve`].
    Full,
    /// Nothing is taken any more.
    Closed,
}

/// Room for one command.
pub(crate) type Permit<'a> = tokio::sync::SemaphorePermit<'a>;

impl RequestSender {
    /// Room for one command, if there is some and nobody waits for it.
    pub(crate) fn try_reserve(&self) -> Result<Permit<'_>, TryReserveError> {
        self.0.permits.try_acquire().map_err(|error| match error {
            tokio::sync::TryAcquireError::NoPermits => TryReserveError::Full,
            tokio::sync::TryAcquireError::Closed => TryReserveError::Closed,
        })
    }

    /// Room for one command, in the order of first polls; `None` once nothing is taken any more.
    pub(crate) async fn reserve(&self) -> Option<Permit<'_>> {
        self.0.permits.acquire().await.ok()
    }

    /// Puts a request at the end; `waker` is told of its answer. `None` if nothing is taken any more.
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

    /// Puts credentials at the end, alike.
    pub(crate) fn add_auth(
        &self,
        permit: Permit<'_>,
        scheme: String,
        auth: Secret,
        waker: &Waker,
    ) -> Option<PendingReply<'_>> {
        self.push(permit, waker, |_| Command::AddAuth { scheme, auth })
    }

    /// Notes that the task is woken by other means, and that somebody waits for it.
    pub(crate) fn expect_turn(&self) {
        self.0.expect_turn();
    }

    /// The lane as somebody sees it who only looks on.
    pub(crate) fn monitor(&self) -> QueueMonitor {
        QueueMonitor(Arc::downgrade(&self.0))
    }

    fn push(
        &self,
        permit: Permit<'_>,
        waker: &Waker,
        command: impl FnOnce(&mut BytesMut) -> Command,
    ) -> Option<PendingReply<'_>> {
        let mut inner = self.0.lock();
        if inner.closed {
            return None;
        }
        let command = command(&mut inner.bytes);
        // Comes back when the task has taken the command.
        permit.forget();
        let slot_id = inner.allocate_slot(waker);
        inner.commands.push_back((slot_id, command));
        let task = inner.task.take();
        drop(inner);
        if let Some(task) = task {
            self.0.expect_turn();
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
        let mut inner = self.0.lock();
        inner.sender_dropped = true;
        let task = inner.task.take();
        drop(inner);
        if let Some(task) = task {
            task.wake();
        }
    }
}

/// A caller's claim to one answer. Dropped, it abandons the place.
#[derive(Debug)]
pub(crate) struct PendingReply<'a> {
    queue: &'a RequestQueue,
    /// `None` once the answer was taken.
    slot_id: Option<u32>,
}

impl PendingReply<'_> {
    /// The answer; `None` if the task ended without one.
    pub(crate) fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Option<ReplyResult>> {
        let Some(slot_id) = self.slot_id else {
            return Poll::Ready(None);
        };
        let mut inner = self.queue.lock();
        if let SlotState::Waiting(waker) = &mut inner.slots[index(slot_id)] {
            waker.clone_from(cx.waker());
            return Poll::Pending;
        }
        self.slot_id = None;
        if let SlotState::TimedOut(reason) = &inner.slots[index(slot_id)] {
            let kind = ErrorKind::Unreachable(Arc::clone(reason));
            self.queue.abandoned.fetch_add(1, Ordering::Relaxed);
            inner.slots[index(slot_id)] = SlotState::Abandoned;
            // The caller knows what it asked for.
            let error = Error::new(OpCode::ERROR, None, kind, Outcome::Unknown);
            return Poll::Ready(Some(Err(error)));
        }
        match inner.release(slot_id) {
            SlotState::Replied(result) => Poll::Ready(Some(result)),
            _ => Poll::Ready(None),
        }
    }
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        let Some(slot_id) = self.slot_id else { return };
        let mut inner = self.queue.lock();
        let state = &inner.slots[index(slot_id)];
        let previous = if matches!(state, SlotState::Waiting(_) | SlotState::TimedOut(_)) {
            self.queue.abandoned.fetch_add(1, Ordering::Relaxed);
            std::mem::replace(&mut inner.slots[index(slot_id)], SlotState::Abandoned)
        } else {
            inner.release(slot_id)
        };
        // An answer may hold a watch, whose drop does more than to free memory.
        drop(inner);
        drop(previous);
    }
}

/// Where one answer goes. Dropped without one, the caller learns that there will be none.
#[derive(Debug)]
pub(crate) struct ReplySlot {
    /// `None` once it was answered.
    queue: Option<Arc<RequestQueue>>,
    slot_id: u32,
}

impl ReplyTo for ReplySlot {
    fn is_abandoned(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| {
            queue.abandoned.load(Ordering::Relaxed) > 0
                && matches!(
                    queue.lock().slots[index(self.slot_id)],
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
    let mut inner = queue.lock();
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

/// For whoever looks after tasks that do not run.
#[derive(Debug)]
pub(crate) struct QueueMonitor(Weak<RequestQueue>);

impl QueueMonitor {
    /// Whether the task was woken and has not run since; `None` once the lane is gone.
    pub(crate) fn is_overdue(&self) -> Option<bool> {
        let queue = self.0.upgrade()?;
        let expected_turn = queue.expected_turn.load(Ordering::Acquire);
        Some(expected_turn > queue.turns.load(Ordering::Acquire))
    }

    /// Ends the wait of all callers. What the task has not taken is taken back; of the rest nobody knows.
    pub(crate) fn fail_waiters(&self, reason: &Arc<str>) {
        let Some(queue) = self.0.upgrade() else {
            return;
        };
        let mut wakers = Vec::new();
        let mut inner = queue.lock();
        let commands = std::mem::take(&mut inner.commands);
        inner.bytes.clear();
        for (slot_id, _) in &commands {
            let kind = ErrorKind::Unreachable(Arc::clone(reason));
            let error = Error::new(OpCode::ERROR, None, kind, Outcome::NotDone);
            let state = &mut inner.slots[index(*slot_id)];
            if let SlotState::Waiting(waker) =
                std::mem::replace(state, SlotState::Replied(Err(error)))
            {
                wakers.push(waker);
            } else {
                queue.abandoned.fetch_sub(1, Ordering::Relaxed);
                inner.release(*slot_id);
            }
        }
        for state in &mut inner.slots {
            if matches!(state, SlotState::Waiting(_))
                && let SlotState::Waiting(waker) =
                    std::mem::replace(state, SlotState::TimedOut(Arc::clone(reason)))
            {
                wakers.push(waker);
            }
        }
        drop(inner);
        queue.permits.add_permits(commands.len());
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// The task's end.
#[derive(Debug)]
pub(crate) struct RequestReceiver {
    queue: Arc<RequestQueue>,
    /// Taken from the lane and not yet handed out; their bytes are in `bytes`.
    taken: VecDeque<(u32, Command)>,
    bytes: BytesMut,
    /// Empty between two batches of answers.
    wakers: Vec<Waker>,
    discarded: Vec<ReplyResult>,
}

impl RequestReceiver {
    /// The task runs.
    pub(crate) fn record_turn(&self) {
        // Nobody else writes it.
        let turns = self.queue.turns.load(Ordering::Relaxed);
        self.queue
            .turns
            .store(turns.wrapping_add(1), Ordering::Release);
    }

    /// Ready with true when there are commands for [`next`](Self::next), with false when there will be none any more.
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

    /// Takes all that waits, and leaves the emptied room of the last time; ready with true unless nothing waits.
    fn fetch(&mut self, on_empty: impl FnOnce(&mut Inner) -> Poll<bool>) -> Poll<bool> {
        self.bytes.clear();
        if self.bytes.capacity() > MAX_RETAINED_BUFFER_BYTES {
            self.bytes = BytesMut::new();
        }
        let mut inner = self.queue.lock();
        if inner.commands.is_empty() {
            return on_empty(&mut inner);
        }
        std::mem::swap(&mut inner.commands, &mut self.taken);
        std::mem::swap(&mut inner.bytes, &mut self.bytes);
        drop(inner);
        self.queue.permits.add_permits(self.taken.len());
        Poll::Ready(true)
    }

    /// The next command that was taken, where its answer goes, and the bytes that its body is a part of.
    pub(crate) fn next(&mut self) -> Option<(Command, ReplySlot, &[u8])> {
        let (slot_id, command) = self.taken.pop_front()?;
        let slot = ReplySlot {
            queue: Some(Arc::clone(&self.queue)),
            slot_id,
        };
        Some((command, slot, &self.bytes))
    }

    /// As [`next`](Self::next), and takes from the lane what is missing: `None` only if nothing waits.
    pub(crate) fn next_or_fetch(&mut self) -> Option<(Command, ReplySlot, &[u8])> {
        if self.taken.is_empty() && self.fetch(|_| Poll::Ready(false)) != Poll::Ready(true) {
            return None;
        }
        self.next()
    }

    /// Takes nothing more from callers; what was put in before still comes out.
    pub(crate) fn close(&mut self) {
        self.queue.lock().closed = true;
        self.queue.permits.close();
    }

    /// Gives out a turn's answers and wakes who waits for them.
    pub(crate) fn send_replies(&mut self, replies: &mut Vec<(ReplySlot, ReplyResult)>) {
        if replies.is_empty() {
            return;
        }
        let mut inner = self.queue.lock();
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
            // One that was given up is answered after all, if its caller has not looked yet.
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
        // Whoever still waits is told: a slot that is dropped does so.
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

    /// What comes out, by body.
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
    fn requests_are_fifo_and_replies_reach_their_callers() {
        let (sender, mut receiver) = request_channel(10);
        let mut first = submit_text(&sender, "first").unwrap();
        let mut second = submit_text(&sender, "second").unwrap();
        let taken = drain(&mut receiver);
        assert_eq!(taken[0].0, "first");
        assert_eq!(taken[1].0, "second");
        assert!(poll(|cx| first.poll_reply(cx)).is_pending());
        // Backwards, to see that places do not depend on the order.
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
        assert_eq!(sender.0.lock().free.len(), 2);
    }

    #[tokio::test]
    async fn full_queue_blocks_callers_in_fifo_order() {
        let (sender, mut receiver) = request_channel(1);
        let pending = submit_text(&sender, "a").unwrap();
        let mut reserving = Box::pin(sender.reserve());
        assert!(poll(|cx| reserving.as_mut().poll(cx)).is_pending());
        assert_eq!(drain(&mut receiver).len(), 1);
        // The room that came back is the waiting caller's, whoever asks.
        assert_eq!(sender.try_reserve().err(), Some(TryReserveError::Full));
        assert!(reserving.await.is_some());
        drop(pending);
    }

    #[test]
    fn abandoned_slots_are_freed_in_any_drop_order() {
        let (sender, mut receiver) = request_channel(10);
        drop(submit_text(&sender, "gone before it is taken").unwrap());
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
        assert_eq!(sender.0.lock().free.len(), 3);
        assert_eq!(sender.0.abandoned.load(Ordering::Relaxed), 0);
        // Used again.
        let reused = submit_text(&sender, "d").unwrap();
        assert_eq!(sender.0.lock().slots.len(), 3);
        drop(reused);
    }

    #[tokio::test]
    async fn dropping_receiver_resolves_all_waiters() {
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
    fn stalled_task_keeps_slots_it_has_dequeued() {
        let (sender, mut receiver) = request_channel(3);
        let monitor = sender.monitor();
        assert_eq!(monitor.is_overdue(), Some(false));
        let mut taken = submit_text(&sender, "taken").unwrap();
        let mut timed_out = submit_text(&sender, "taken, and given up by its caller").unwrap();
        let slots = drain(&mut receiver);
        assert!(poll(|cx| receiver.poll_ready(cx)).is_pending());
        let mut queued = submit_text(&sender, "queued").unwrap();
        drop(submit_text(&sender, "queued, and its caller went away").unwrap());
        assert_eq!(monitor.is_overdue(), Some(true));
        monitor.fail_waiters(&"a nap".into());
        let outcome = |pending: &mut PendingReply<'_>| match poll(|cx| pending.poll_reply(cx)) {
            Poll::Ready(Some(Err(error))) => error.outcome(),
            other => panic!("{other:?}"),
        };
        assert_eq!(outcome(&mut queued), Outcome::NotDone);
        assert_eq!(outcome(&mut timed_out), Outcome::Unknown);
        // It wakes up: what was queued is not there any more, and who has not looked yet is answered.
        receiver.record_turn();
        assert_eq!(monitor.is_overdue(), Some(false));
        assert!(drain(&mut receiver).is_empty());
        let mut replies = slots.into_iter().map(|(_, slot)| (slot, ok_reply(7)));
        receiver.send_replies(&mut replies.by_ref().collect());
        assert!(matches!(
            poll(|cx| taken.poll_reply(cx)),
            Poll::Ready(Some(Ok(_)))
        ));
        // Every place is free again, and so is all the room.
        let inner = sender.0.lock();
        assert_eq!(inner.free.len(), inner.slots.len());
        drop(inner);
        assert_eq!(sender.0.abandoned.load(Ordering::Relaxed), 0);
        assert_eq!(sender.0.permits.available_permits(), 3);
    }

    #[test]
    fn dropping_sender_closes_queue_after_pending_requests() {
        let (sender, mut receiver) = request_channel(3);
        let pending = submit_text(&sender, "last").unwrap();
        // Nobody can hold a ticket longer than its client; here it stands for a caller that went away.
        drop(pending);
        drop(sender);
        assert_eq!(poll(|cx| receiver.poll_ready(cx)), Poll::Ready(true));
        assert_eq!(drain(&mut receiver).len(), 1);
        assert_eq!(poll(|cx| receiver.poll_ready(cx)), Poll::Ready(false));
    }
}
