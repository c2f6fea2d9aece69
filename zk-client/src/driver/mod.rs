//! The one task of a session: lane, transport, timer, and the core between them. No rule of the protocol is here.
//!
//! Each turn takes what is ready (bytes, a batch of requests, a deadline), gives it to the core, does what the core says,
//! and writes what it left to send in one go. Reading goes on while writing waits: neither side can block the other.
//!
//! A runtime that ends drops the task where it is. What can still be done then, without waiting, is done in `Drop`: the
//! session is closed at the server, and everybody who asks is told that the client is.

pub(crate) mod dedicated_thread;
mod dispatch;
pub(crate) mod mailbox;
pub(crate) mod publisher;
pub(crate) mod request_queue;
pub(crate) mod shutdown;
#[cfg(feature = "rustls")]
pub(crate) mod tls;
pub(crate) mod transport;
pub(crate) mod watchdog;

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep};

use crate::core::{Input, SessionCore, Submission, Time};
use crate::error::Error;
use crate::hosts::Host;
use crate::liveness::Liveness;
use mailbox::{Control, RawReply};
use publisher::Publisher;
use request_queue::{Command, ReplySlot, Request, RequestReceiver};
use shutdown::{FinalWrite, GuardRegistry};
use transport::{Connector, Stream};

/// Room for each read, and how much one turn reads at most before it answers.
const READ_CHUNK_BYTES: usize = 32 * 1024;
const MAX_READ_BYTES_PER_TURN: usize = 512 * 1024;
/// How many turns with work may go by before what they left to send is written, in a busy session.
const MAX_UNWRITTEN_TURNS: u32 = 4;
/// From so many requests in flight on, more are expected at any moment.
const BUSY_IN_FLIGHT_THRESHOLD: usize = 16;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

enum Connection {
    None,
    Connecting(BoxFuture<std::io::Result<Stream>>),
    Open(Stream),
}

pub(crate) struct Driver {
    core: SessionCore<ReplySlot>,
    hosts: Arc<[Host]>,
    connector: Connector,
    origin: Instant,
    connection: Connection,
    probe: Option<BoxFuture<(usize, bool)>>,
    /// Attempts so far; successive ones begin with different addresses of a name.
    attempts: usize,
    requests: RequestReceiver,
    /// Handles are there, and nobody has closed the client.
    accepting_requests: bool,
    control: mpsc::UnboundedReceiver<Control>,
    /// For the registrations that are handed out.
    control_sender: mpsc::UnboundedSender<Control>,
    /// This turn's, in their order.
    replies: Vec<(ReplySlot, Result<RawReply, Error>)>,
    received: BytesMut,
    /// The connection has taken bytes since it was last flushed.
    unflushed: bool,
    /// Dropped once all is over: that is what they wait for.
    close_waiters: Vec<oneshot::Sender<Infallible>>,
    publisher: Arc<Publisher>,
    guards: Arc<GuardRegistry>,
    unwritten_turns: u32,
    /// The runtime is gone: no connection can be opened any more.
    shutting_down: bool,
}

/// The ends that the task holds.
pub(crate) struct DriverChannels {
    pub(crate) requests: RequestReceiver,
    pub(crate) control: mpsc::UnboundedReceiver<Control>,
    pub(crate) control_sender: mpsc::UnboundedSender<Control>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) guards: Arc<GuardRegistry>,
}

impl Driver {
    /// `core` counts milliseconds from `origin`.
    pub(crate) fn new(
        core: SessionCore<ReplySlot>,
        hosts: Arc<[Host]>,
        connector: Connector,
        origin: Instant,
        channels: DriverChannels,
    ) -> Self {
        Self {
            core,
            hosts,
            connector,
            origin,
            connection: Connection::None,
            probe: None,
            attempts: 0,
            requests: channels.requests,
            accepting_requests: true,
            control: channels.control,
            control_sender: channels.control_sender,
            replies: Vec::new(),
            received: BytesMut::new(),
            unflushed: false,
            close_waiters: Vec::new(),
            publisher: channels.publisher,
            guards: channels.guards,
            unwritten_turns: 0,
            shutting_down: false,
        }
    }

    /// Runs until the session is over for good: closed, refused, or let go by its last handle.
    pub(crate) async fn run(mut self) {
        let mut timer = pin!(tokio::time::sleep_until(self.origin));
        self.handle(Input::Tick);
        while !self.core.is_terminated() {
            self.set_timer(timer.as_mut());
            std::future::poll_fn(|cx| self.poll_turn(cx, timer.as_mut())).await;
            if self.unwritten_turns > 0 {
                // Others are about to submit: let them, and write once for all.
                tokio::task::yield_now().await;
            }
        }
        // What came in too late is answered, not dropped.
        self.close_and_drain_requests();
    }

    fn set_timer(&self, timer: Pin<&mut Sleep>) {
        if let Some(deadline) = self.core.next_deadline() {
            self.publisher.liveness.set_next_wake(deadline.0);
            let at = self.origin + Duration::from_millis(deadline.0);
            if timer.deadline() != at {
                timer.reset(at);
            }
        }
    }

    /// What a task can do that is dropped where it is: says goodbye, if the connection takes it at once, behind all that
    /// was submitted; and tells everybody.
    fn shut_down(&mut self) {
        self.shutting_down = true;
        self.publisher.liveness.set_runtime_shut_down();
        self.handle(Input::ShuttingDown);
        self.close_and_drain_requests();
        self.handle(Input::HandlesDropped);
        if let Connection::Open(stream) = std::mem::replace(&mut self.connection, Connection::None)
        {
            // One of them is the goodbye itself.
            let replies_outstanding = self.core.has_multiple_outstanding();
            let bytes = std::mem::take(self.core.outgoing());
            match FinalWrite::new(stream, bytes, replies_outstanding) {
                Ok(final_write) => self.guards.send_when_unguarded(final_write),
                Err(error) => {
                    tracing::warn!(%error, "the runtime is gone with the connection: the session ends by its timeout");
                }
            }
        }
        self.handle(Input::DriverDropped);
    }

    fn now(&self) -> Time {
        let elapsed = self.origin.elapsed().as_millis();
        Time(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    fn handle(&mut self, input: Input<'_, ReplySlot>) {
        let now = self.now();
        self.core.handle(now, input);
        self.dispatch();
    }

    /// Takes everything that is ready; pending if nothing more can be.
    fn poll_turn(&mut self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<()> {
        self.requests.record_turn();
        let mut progressed = self.update_holding();
        if timer.as_mut().poll(cx).is_ready() {
            self.handle(Input::Tick);
            progressed = true;
        }
        progressed |= self.poll_control(cx);
        progressed |= self.poll_requests(cx);
        // Otherwise requests may wait that were not looked at.
        let drained_requests = self.core.has_capacity();
        progressed |= self.poll_connect(cx);
        let read = self.poll_read(cx);
        progressed |= read > 0;
        progressed |= self.poll_probe(cx);
        // Before anything is written: what is sent may end the session.
        self.publish_deadlines();
        // In a busy session more may be ready already, and goes out with the same write. A lone request does not wait for that.
        if progressed
            && self.core.in_flight() >= BUSY_IN_FLIGHT_THRESHOLD
            && self.unwritten_turns < MAX_UNWRITTEN_TURNS
        {
            self.unwritten_turns += 1;
        } else {
            self.unwritten_turns = 0;
            let had_capacity = self.core.has_capacity();
            progressed |= self.poll_write(cx);
            // What was written may have made room for requests that wait.
            progressed |= !had_capacity && self.core.has_capacity();
            if progressed
                && drained_requests
                && read < MAX_READ_BYTES_PER_TURN
                && self.is_idle(cx, timer)
            {
                return Poll::Pending;
            }
        }
        if progressed || self.core.is_terminated() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Whether the work of a turn that polled everything left nothing to poll anew: then another turn would find nothing. That
    /// is so after most requests and answers.
    fn is_idle(&self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> bool {
        if self.core.is_terminated()
            || self.probe.is_some()
            || !matches!(self.connection, Connection::Open(_))
        {
            return false;
        }
        self.set_timer(timer.as_mut());
        timer.poll(cx).is_pending()
    }

    /// Starts or stops the core's quorum heartbeat. Returns true if that was a change.
    fn update_holding(&mut self) -> bool {
        let holding = self.publisher.liveness.is_holding();
        let changed = holding != self.core.is_holding();
        if changed {
            self.handle(Input::Holding(holding));
        }
        changed
    }

    fn poll_control(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progressed = false;
        while let Poll::Ready(Some(control)) = self.control.poll_recv(cx) {
            progressed = true;
            match control {
                Control::Unwatch(watcher) => {
                    self.publisher.sinks.remove(watcher.id);
                    self.handle(Input::Unwatch(watcher));
                }
                Control::Holding => drop(self.update_holding()),
                Control::UpdateHosts(hosts) => {
                    let now = self.now();
                    // What the clock asks for now names hosts by their numbers in the old list.
                    self.core.handle(now, Input::Tick);
                    self.dispatch();
                    self.probe = None;
                    let names = hosts.iter().map(Host::to_string).collect();
                    self.hosts = hosts;
                    self.core.handle(now, Input::UpdateHosts(names));
                    self.dispatch();
                }
                Control::Close(waiter) => {
                    self.close_waiters.push(waiter);
                    // What was submitted before the close goes before it.
                    self.close_and_drain_requests();
                    self.handle(Input::Close);
                }
                Control::UnreachableReason(waited_ms, sender) => {
                    // An asker that went away needs no answer.
                    let _ = sender.send(self.core.unreachable_reason(waited_ms));
                }
            }
        }
        progressed
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progressed = false;
        while self.accepting_requests && self.core.has_capacity() {
            let Poll::Ready(more) = self.requests.poll_ready(cx) else {
                break;
            };
            progressed = true;
            let now = self.now();
            // What the clock says comes first, so that a loss is counted before these are looked at.
            self.core.handle(now, Input::Tick);
            self.dispatch();
            if more {
                while self.core.has_capacity()
                    && let Some((command, slot, bytes)) = self.requests.next()
                {
                    let (liveness, replies) = (&self.publisher.liveness, &mut self.replies);
                    submit(&mut self.core, liveness, now, command, slot, bytes, replies);
                }
            } else {
                // The last handle is gone, or the client is being closed.
                self.accepting_requests = false;
                self.core.handle(now, Input::HandlesDropped);
            }
            self.dispatch();
        }
        progressed
    }

    /// Lets nothing more in and takes what is there.
    fn close_and_drain_requests(&mut self) {
        self.requests.close();
        let now = self.now();
        self.core.handle(now, Input::Tick);
        self.dispatch();
        while let Some((command, slot, bytes)) = self.requests.next_or_fetch() {
            let (liveness, replies) = (&self.publisher.liveness, &mut self.replies);
            submit(&mut self.core, liveness, now, command, slot, bytes, replies);
        }
        self.dispatch();
    }

    fn poll_connect(&mut self, cx: &mut Context<'_>) -> bool {
        let Connection::Connecting(connecting) = &mut self.connection else {
            return false;
        };
        let Poll::Ready(result) = connecting.as_mut().poll(cx) else {
            return false;
        };
        match result {
            Ok(transport) => {
                self.connection = Connection::Open(transport);
                self.unflushed = false;
                self.handle(Input::Opened);
            }
            Err(error) => {
                self.connection = Connection::None;
                self.handle(Input::Disconnected(error.to_string()));
            }
        }
        true
    }

    /// Returns how much was read. From [`MAX_READ_BYTES_PER_TURN`] on there may be more.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> usize {
        let mut total = 0;
        while total < MAX_READ_BYTES_PER_TURN
            && let Connection::Open(transport) = &mut self.connection
        {
            // Room grows with what has come, not with what was announced.
            if self.received.capacity() - self.received.len() < READ_CHUNK_BYTES / 4 {
                self.received
                    .reserve(READ_CHUNK_BYTES.max(self.received.len()));
            }
            let read = pin!(transport.read_buf(&mut self.received)).poll(cx);
            match read {
                Poll::Pending => break,
                Poll::Ready(Ok(count)) if count > 0 => {
                    total += count;
                    let now = self.now();
                    self.core.handle(now, Input::Received(&mut self.received));
                    if self.core.session_expiry().is_some() {
                        // Whoever gets an answer finds what it shows of the session.
                        self.publish_deadlines();
                    }
                    self.dispatch();
                }
                Poll::Ready(result) => {
                    total += 1;
                    self.connection = Connection::None;
                    self.handle(disconnect_input(result));
                }
            }
        }
        total
    }

    /// True if the connection broke: what comes next must be polled, and the timer set, before the task may rest.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> bool {
        while let Connection::Open(transport) = &mut self.connection {
            let out = self.core.outgoing();
            if out.is_empty() && !self.unflushed {
                return false;
            }
            let written = if out.is_empty() {
                // Streams that encrypt, or write in blocks, may still hold what they took.
                let flushed = pin!(transport.flush()).poll(cx);
                if matches!(flushed, Poll::Ready(Ok(()))) {
                    self.unflushed = false;
                    return false;
                }
                flushed.map_ok(|()| 0)
            } else {
                pin!(transport.write_buf(out)).poll(cx)
            };
            match written {
                Poll::Pending => return false,
                Poll::Ready(Ok(count)) if count > 0 => self.unflushed = true,
                Poll::Ready(result) => {
                    self.connection = Connection::None;
                    self.handle(disconnect_input(result));
                    return true;
                }
            }
        }
        false
    }

    fn poll_probe(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(probe) = &mut self.probe else {
            return false;
        };
        let Poll::Ready((host, writable)) = probe.as_mut().poll(cx) else {
            return false;
        };
        self.probe = None;
        self.handle(Input::Probed { host, writable });
        true
    }

    /// Until when the session can be relied on, as far as the core knows now.
    fn publish_deadlines(&mut self) {
        let stall_ms = self.core.stall_ms();
        self.publisher.liveness.set_stall(stall_ms);
        let declared_expired = self.publisher.liveness.set_deadlines(
            deadline_ms(self.core.health_deadline()),
            deadline_ms(self.core.safety_deadline()),
            deadline_ms(self.core.session_expiry()),
        );
        if declared_expired {
            // The task did not run in time; what others were told in its place counts.
            self.core.handle(self.now(), Input::DeclaredExpired);
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.core.is_terminated() {
            return;
        }
        // Wakers and streams of the user's own may not bear to be used here, and a panic while another one ends the runtime
        // would end the process.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.shut_down()));
        if result.is_err() {
            tracing::error!("a session could not be closed: it ends by its timeout");
        }
    }
}

/// Gives a command to the core, which says what becomes of a request that others were lost before.
fn submit(
    core: &mut SessionCore<ReplySlot>,
    liveness: &Liveness,
    now: Time,
    command: Command,
    slot: ReplySlot,
    bytes: &[u8],
    replies: &mut Vec<(ReplySlot, Result<RawReply, Error>)>,
) {
    let input = match command {
        Command::Submit(request, body) => {
            let Request {
                op,
                watch,
                loss_count,
                pinned_session,
            } = request;
            let (watch, path) = watch.unzip();
            if loss_count != liveness.loss_count()
                && let Some(error) = core.error_after_loss(op, path.as_deref())
            {
                replies.push((slot, Err(error)));
                return;
            }
            let submission = Submission {
                op,
                path,
                body: bytes[body].into(),
                watch,
                pinned_session,
            };
            Input::Submit(submission, slot)
        }
        Command::AddAuth { scheme, auth } => Input::AddAuth { scheme, auth, slot },
    };
    core.handle(now, input);
}

/// How a transport ended.
fn disconnect_input(result: std::io::Result<usize>) -> Input<'static, ReplySlot> {
    match result {
        Ok(_) => Input::Disconnected("the server closed the connection".to_owned()),
        // TLS has words for a refusal; TCP has none.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Input::Refused(error.to_string())
        }
        Err(error) => Input::Disconnected(error.to_string()),
    }
}

/// A moment of the core as the number it is shared by; `u64::MAX` for none.
fn deadline_ms(at: Option<Time>) -> u64 {
    at.map_or(u64::MAX, |at| at.0)
}
