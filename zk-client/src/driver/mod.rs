//! The one task of a session: lane, transport, timer, and the core between them. No rule of the protocol is here.
//!
//! Each turn takes what is ready (bytes, a batch of requests, a deadline), gives it to the core, does what the core says,
//! and writes what it left to send in one go. Reading goes on while writing waits: neither side can block the other.
//!
//! A runtime that ends drops the task where it is. What can still be done then, without waiting, is done in `Drop`: the
//! session is closed at the server, and everybody who asks is told that the client is.

mod act;
pub(crate) mod farewell;
pub(crate) mod lane;
pub(crate) mod mailbox;
pub(crate) mod own_thread;
pub(crate) mod publisher;
pub(crate) mod timekeeper;
#[cfg(feature = "rustls")]
pub(crate) mod tls;
pub(crate) mod transport;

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
use crate::trust::Trust;
use farewell::{Farewell, Uses};
use lane::{Command, Exit, ReplySlot, Request};
use mailbox::{Control, RawReply};
use publisher::Publisher;
use transport::{Connector, Stream};

/// Room for each read, and how much one turn reads at most before it answers.
const READ_BYTES: usize = 32 * 1024;
const READ_TURN_BYTES: usize = 512 * 1024;
/// How many turns with work may go by before what they left to send is written, in a busy session.
const MAX_UNWRITTEN_TURNS: u32 = 4;
/// From so many requests in flight on, more are expected at any moment.
const BUSY: usize = 16;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

enum Connection {
    None,
    Opening(BoxFuture<std::io::Result<Stream>>),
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
    requests: Exit,
    /// Handles are there, and nobody has closed the client.
    open: bool,
    control: mpsc::UnboundedReceiver<Control>,
    /// For the registrations that are handed out.
    control_sender: mpsc::UnboundedSender<Control>,
    /// This turn's, in their order.
    answers: Vec<(ReplySlot, Result<RawReply, Error>)>,
    received: BytesMut,
    /// The connection has taken bytes since it was last flushed.
    unflushed: bool,
    /// Dropped once all is over: that is what they wait for.
    closers: Vec<oneshot::Sender<Infallible>>,
    publisher: Arc<Publisher>,
    uses: Arc<Uses>,
    unwritten_turns: u32,
    /// The runtime is gone: no connection can be opened any more.
    gone: bool,
}

/// The ends that the task holds.
pub(crate) struct Ends {
    pub(crate) requests: Exit,
    pub(crate) control: mpsc::UnboundedReceiver<Control>,
    pub(crate) control_sender: mpsc::UnboundedSender<Control>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) uses: Arc<Uses>,
}

impl Driver {
    /// `core` counts milliseconds from `origin`.
    pub(crate) fn new(
        core: SessionCore<ReplySlot>,
        hosts: Arc<[Host]>,
        connector: Connector,
        origin: Instant,
        ends: Ends,
    ) -> Self {
        Self {
            core,
            hosts,
            connector,
            origin,
            connection: Connection::None,
            probe: None,
            attempts: 0,
            requests: ends.requests,
            open: true,
            control: ends.control,
            control_sender: ends.control_sender,
            answers: Vec::new(),
            received: BytesMut::new(),
            unflushed: false,
            closers: Vec::new(),
            publisher: ends.publisher,
            uses: ends.uses,
            unwritten_turns: 0,
            gone: false,
        }
    }

    /// Runs until the session is over for good: closed, refused, or let go by its last handle.
    pub(crate) async fn run(mut self) {
        let mut timer = pin!(tokio::time::sleep_until(self.origin));
        self.handle(Input::Tick);
        while !self.core.is_over() {
            self.set_timer(timer.as_mut());
            std::future::poll_fn(|cx| self.poll_turn(cx, timer.as_mut())).await;
            if self.unwritten_turns > 0 {
                // Others are about to submit: let them, and write once for all.
                tokio::task::yield_now().await;
            }
        }
        // What came in too late is answered, not dropped.
        self.take_last();
    }

    fn set_timer(&self, timer: Pin<&mut Sleep>) {
        if let Some(deadline) = self.core.next_deadline() {
            self.publisher.trust.set_due(deadline.0);
            let at = self.origin + Duration::from_millis(deadline.0);
            if timer.deadline() != at {
                timer.reset(at);
            }
        }
    }

    /// What a task can do that is dropped where it is: says goodbye, if the connection takes it at once, behind all that
    /// was submitted; and tells everybody.
    fn leave(&mut self) {
        self.gone = true;
        self.publisher.trust.leave();
        self.handle(Input::Leaving);
        self.take_last();
        self.handle(Input::LetGo);
        if let Connection::Open(stream) = std::mem::replace(&mut self.connection, Connection::None)
        {
            // One of them is the goodbye itself.
            let outstanding = self.core.owes_many();
            let last = std::mem::take(self.core.outgoing());
            match Farewell::new(stream, last, outstanding) {
                Ok(farewell) => self.uses.leave(farewell),
                Err(error) => {
                    tracing::warn!(%error, "the runtime is gone with the connection: the session ends by its timeout");
                }
            }
        }
        self.handle(Input::Gone);
    }

    fn now(&self) -> Time {
        let elapsed = self.origin.elapsed().as_millis();
        Time(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    fn handle(&mut self, input: Input<'_, ReplySlot>) {
        let now = self.now();
        self.core.handle(now, input);
        self.act();
    }

    /// Takes everything that is ready; pending if nothing more can be.
    fn poll_turn(&mut self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<()> {
        self.requests.take_turn();
        let mut worked = self.update_holding();
        if timer.as_mut().poll(cx).is_ready() {
            self.handle(Input::Tick);
            worked = true;
        }
        worked |= self.poll_control(cx);
        worked |= self.poll_requests(cx);
        // Otherwise requests may wait that were not looked at.
        let took_all = self.core.has_room();
        worked |= self.poll_opening(cx);
        let read = self.poll_read(cx);
        worked |= read > 0;
        worked |= self.poll_probe(cx);
        // Before anything is written: what is sent may end the session.
        self.publish_moments();
        // In a busy session more may be ready already, and goes out with the same write. A lone request does not wait for that.
        if worked && self.core.in_flight() >= BUSY && self.unwritten_turns < MAX_UNWRITTEN_TURNS {
            self.unwritten_turns += 1;
        } else {
            self.unwritten_turns = 0;
            let had_room = self.core.has_room();
            worked |= self.poll_write(cx);
            // What was written may have made room for requests that wait.
            worked |= !had_room && self.core.has_room();
            if worked && took_all && read < READ_TURN_BYTES && self.is_at_rest(cx, timer) {
                return Poll::Pending;
            }
        }
        if worked || self.core.is_over() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Whether the work of a turn that polled everything left nothing to poll anew: then another turn would find nothing. That
    /// is so after most requests and answers.
    fn is_at_rest(&self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> bool {
        if self.core.is_over()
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
        let holding = self.publisher.trust.is_holding();
        let changed = holding != self.core.is_holding();
        if changed {
            self.handle(Input::Holding(holding));
        }
        changed
    }

    fn poll_control(&mut self, cx: &mut Context<'_>) -> bool {
        let mut worked = false;
        while let Poll::Ready(Some(control)) = self.control.poll_recv(cx) {
            worked = true;
            match control {
                Control::Unwatch(watcher) => {
                    self.publisher.sinks.remove(watcher.id);
                    self.handle(Input::Unwatch(watcher));
                }
                Control::Holding => drop(self.update_holding()),
                Control::Hosts(hosts) => {
                    let now = self.now();
                    // What the clock asks for now names hosts by their numbers in the old list.
                    self.core.handle(now, Input::Tick);
                    self.act();
                    self.probe = None;
                    let names = hosts.iter().map(Host::to_string).collect();
                    self.hosts = hosts;
                    self.core.handle(now, Input::Hosts(names));
                    self.act();
                }
                Control::Close(closer) => {
                    self.closers.push(closer);
                    // What was submitted before the close goes before it.
                    self.take_last();
                    self.handle(Input::Close);
                }
                Control::Tried(waited_ms, asker) => {
                    // An asker that went away needs no answer.
                    let _ = asker.send(self.core.tried(waited_ms));
                }
            }
        }
        worked
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> bool {
        let mut worked = false;
        while self.open && self.core.has_room() {
            let Poll::Ready(more) = self.requests.poll_ready(cx) else {
                break;
            };
            worked = true;
            let now = self.now();
            // What the clock says comes first, so that a loss is counted before these are looked at.
            self.core.handle(now, Input::Tick);
            self.act();
            if more {
                while self.core.has_room()
                    && let Some((command, slot, bytes)) = self.requests.next()
                {
                    let (trust, answers) = (&self.publisher.trust, &mut self.answers);
                    submit(&mut self.core, trust, now, command, slot, bytes, answers);
                }
            } else {
                // The last handle is gone, or the client is being closed.
                self.open = false;
                self.core.handle(now, Input::LetGo);
            }
            self.act();
        }
        worked
    }

    /// Lets nothing more in and takes what is there.
    fn take_last(&mut self) {
        self.requests.close();
        let now = self.now();
        self.core.handle(now, Input::Tick);
        self.act();
        while let Some((command, slot, bytes)) = self.requests.last() {
            let (trust, answers) = (&self.publisher.trust, &mut self.answers);
            submit(&mut self.core, trust, now, command, slot, bytes, answers);
        }
        self.act();
    }

    fn poll_opening(&mut self, cx: &mut Context<'_>) -> bool {
        let Connection::Opening(opening) = &mut self.connection else {
            return false;
        };
        let Poll::Ready(opened) = opening.as_mut().poll(cx) else {
            return false;
        };
        match opened {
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

    /// Returns how much was read. From [`READ_TURN_BYTES`] on there may be more.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> usize {
        let mut total = 0;
        while total < READ_TURN_BYTES
            && let Connection::Open(transport) = &mut self.connection
        {
            // Room grows with what has come, not with what was announced.
            if self.received.capacity() - self.received.len() < READ_BYTES / 4 {
                self.received.reserve(READ_BYTES.max(self.received.len()));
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
                        self.publish_moments();
                    }
                    self.act();
                }
                Poll::Ready(end) => {
                    total += 1;
                    self.connection = Connection::None;
                    self.handle(ended(end));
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
                Poll::Ready(end) => {
                    self.connection = Connection::None;
                    self.handle(ended(end));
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
    fn publish_moments(&mut self) {
        let standstill_ms = self.core.standstill_ms();
        self.publisher.trust.set_standstill(standstill_ms);
        let declared_over = self.publisher.trust.set(
            ms(self.core.session_doubt()),
            ms(self.core.session_unsafe()),
            ms(self.core.session_expiry()),
        );
        if declared_over {
            // The task did not run in time; what others were told in its place counts.
            self.core.handle(self.now(), Input::DeclaredOver);
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.core.is_over() {
            return;
        }
        // Wakers and streams of the user's own may not bear to be used here, and a panic while another one ends the runtime
        // would end the process.
        let left = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.leave()));
        if left.is_err() {
            tracing::error!("a session could not be closed: it ends by its timeout");
        }
    }
}

/// Gives a command to the core, which says what becomes of a request that others were lost before.
fn submit(
    core: &mut SessionCore<ReplySlot>,
    trust: &Trust,
    now: Time,
    command: Command,
    slot: ReplySlot,
    bytes: &[u8],
    answers: &mut Vec<(ReplySlot, Result<RawReply, Error>)>,
) {
    let input = match command {
        Command::Submit(request, body) => {
            let Request {
                op,
                watch,
                losses,
                only_in,
            } = request;
            let (watch, path) = watch.unzip();
            if losses != trust.losses()
                && let Some(error) = core.loss(op, path.as_deref())
            {
                answers.push((slot, Err(error)));
                return;
            }
            let submission = Submission {
                op,
                path,
                body: bytes[body].into(),
                watch,
                only_in,
            };
            Input::Submit(submission, slot)
        }
        Command::AddAuth { scheme, auth } => Input::AddAuth { scheme, auth, slot },
    };
    core.handle(now, input);
}

/// How a transport ended.
fn ended(end: std::io::Result<usize>) -> Input<'static, ReplySlot> {
    match end {
        Ok(_) => Input::Disconnected("the server closed the connection".to_owned()),
        // TLS has words for a refusal; TCP has none.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Input::Refused(error.to_string())
        }
        Err(error) => Input::Disconnected(error.to_string()),
    }
}

/// A moment of the core as the number it is shared by; `u64::MAX` for none.
fn ms(at: Option<Time>) -> u64 {
    at.map_or(u64::MAX, |at| at.0)
}
