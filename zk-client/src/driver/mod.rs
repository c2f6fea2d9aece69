//! The session task, which connects the core to the request queue, the transport and a timer.
//!
//! All protocol logic lives in the core. On each iteration of its loop, the task passes the core
//! any input that is ready: received bytes, a batch of requests or an elapsed deadline. It then
//! dispatches the core's outputs and writes the outgoing bytes in one batch. Reading continues
//! while a write is pending, so the client and the server cannot deadlock on full buffers.
//!
//! When the runtime shuts down, it may drop the task at any await point. `Drop` then makes a
//! best-effort attempt to close the session on the server, and fails all requests with
//! `ErrorKind::Closed`. If blocking work still needs the session, it moves to a thread instead.

pub(crate) mod dedicated_thread;
mod dispatch;
pub(crate) mod guards;
pub(crate) mod mailbox;
pub(crate) mod pending_items;
pub(crate) mod publisher;
pub(crate) mod request_queue;
pub(crate) mod resolver;
#[cfg_attr(not(feature = "sasl"), path = "sasl_disabled.rs")]
pub(crate) mod sasl;
mod shutdown;
pub(crate) mod stream;
#[cfg(feature = "rustls-no-provider")]
pub(crate) mod tls;
pub(crate) mod transport;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Sleep;

use self::stream::{Stream, time_is_paused};
use self::transport::Connector;
use crate::core::{Input, LoginError, SaslLogin, SessionCore, Submission, Time};
use crate::error::{Error, describe_chain};
use crate::hosts::Host;
use crate::liveness::Liveness;
use crate::session::SessionState;
use dedicated_thread::DedicatedThread;
use guards::GuardRegistry;
use mailbox::{Control, RawReply};
use publisher::Publisher;
use request_queue::{Command, ReplySlot, Request, RequestReceiver};
use sasl::Sasl;
use shutdown::FinalWrite;

/// The buffer space to reserve for reads.
const READ_CHUNK_BYTES: usize = 32 * 1024;
/// The receive buffer grows when it has less room than this.
const MIN_SPARE_READ_BYTES: usize = READ_CHUNK_BYTES / 4;
/// The maximum number of bytes to read in one iteration of the session task's loop.
const MAX_READ_BYTES_PER_TURN: usize = 512 * 1024;
/// The maximum number of loop iterations for which a busy session delays writing to the socket. The
/// delay allows more requests to be batched into one write.
const MAX_UNWRITTEN_TURNS: u32 = 4;
/// The session is considered busy, and batches its socket writes, when at least this many requests
/// are in flight.
const BUSY_IN_FLIGHT_THRESHOLD: usize = 16;
/// How often to read the clock while a lock is held. Timers stop while the machine is suspended,
/// and no event announces that it has resumed.
const SUSPEND_CHECK_INTERVAL_MS: u64 = 250;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

enum Connection {
    None,
    Connecting(BoxFuture<Result<(Stream, Option<SaslLogin>), ConnectError>>),
    Open(Stream),
}

enum ConnectError {
    Io(std::io::Error),
    Login(LoginError),
}

pub(crate) struct Driver {
    core: SessionCore<ReplySlot>,
    hosts: Arc<[Host]>,
    connector: Connector,
    sasl: Option<Sasl>,
    connection: Connection,
    probe: Option<BoxFuture<(usize, bool)>>,
    /// The number of connection attempts so far. It selects which address to try first when a host
    /// name resolves to several addresses.
    attempts: usize,
    requests: RequestReceiver,
    /// Whether the task still takes requests from the queue. Set to `false` once the last handle is
    /// dropped or the client is closed.
    accepting_requests: bool,
    control: mpsc::UnboundedReceiver<Control>,
    /// The sending half of the control channel. Each watch gets a clone so that it can unregister
    /// itself on drop.
    control_sender: mpsc::UnboundedSender<Control>,
    /// The replies waiting to be delivered to callers as a batch, in order.
    replies: Vec<(ReplySlot, Result<RawReply, Error>)>,
    received: BytesMut,
    /// Whether bytes were written since the last flush.
    unflushed: bool,
    /// One sender per caller that is waiting for the client to close. Dropping the senders on
    /// termination wakes the callers.
    close_waiters: Vec<oneshot::Sender<!>>,
    publisher: Publisher,
    guards: Arc<GuardRegistry>,
    unwritten_turns: u32,
    /// The clock's suspended time when lock holders were last notified of it.
    suspended: Duration,
    /// Whether the runtime is shutting down. No new connections can be opened once this is set.
    shutting_down: bool,
}

/// The channels and shared state that the session task uses to communicate with client handles.
pub(crate) struct DriverChannels {
    pub(crate) requests: RequestReceiver,
    pub(crate) control: mpsc::UnboundedReceiver<Control>,
    pub(crate) control_sender: mpsc::UnboundedSender<Control>,
    pub(crate) publisher: Publisher,
    pub(crate) guards: Arc<GuardRegistry>,
}

impl Driver {
    pub(crate) fn new(
        core: SessionCore<ReplySlot>,
        hosts: Arc<[Host]>,
        connector: Connector,
        sasl: Option<Sasl>,
        channels: DriverChannels,
    ) -> Self {
        Self {
            core,
            hosts,
            connector,
            sasl,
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
            suspended: Duration::ZERO,
            shutting_down: false,
        }
    }

    /// Runs the session until the core terminates, for example because the client is closed or
    /// authentication fails.
    pub(crate) async fn run(self) {
        SessionTask(None).0.insert(self).drive().await;
    }

    async fn drive(&mut self) {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        self.handle(Input::Tick);
        while !self.core.is_terminated() {
            self.set_timer(timer.as_mut());
            std::future::poll_fn(|cx| self.poll_turn(cx, timer.as_mut())).await;
            if self.unwritten_turns > 0 {
                // Yield so that other tasks can add their requests to the same write.
                tokio::task::yield_now().await;
            }
        }
        // Fail any requests that are still queued instead of silently dropping them.
        self.close_and_drain_requests();
    }

    fn set_timer(&self, timer: Pin<&mut Sleep>) {
        if let Some(mut deadline) = self.core.next_deadline() {
            if self.core.is_holding() {
                // Rounding avoids resetting the timer on every turn.
                let check_at = (self.now().0 + 1).next_multiple_of(SUSPEND_CHECK_INTERVAL_MS);
                deadline = deadline.min(Time(check_at));
            }
            let liveness = &self.publisher.liveness;
            liveness.set_next_wake(deadline.0);
            let at = liveness.clock.instant_at(Duration::from_millis(deadline.0));
            if timer.deadline() != at {
                timer.reset(at);
            }
        }
    }

    /// Closes the client for the application, but keeps the session alive.
    fn stop(&mut self) {
        self.close_and_drain_requests();
        self.accepting_requests = false;
        self.publisher.publish(SessionState::Closed, None, None);
        self.publisher.sinks.close_all();
    }

    /// Keeps the session alive on a new thread until the last guard is dropped.
    fn move_to_thread(mut self) -> std::io::Result<()> {
        let guards = Arc::clone(&self.guards);
        let control = self.control_sender.clone();
        self.publisher.liveness.set_runtime_shut_down();
        self.requests.close();
        self.publisher.publish(SessionState::Closed, None, None);
        // The tasks that owned the heartbeat are gone, but a lock still needs fast failover.
        self.publisher.liveness.add_holder();
        let thread = DedicatedThread::new()?.spawn(async move {
            // The connection's socket and timers belong to the old runtime.
            self.handle(Input::Disconnected("the runtime shut down".to_owned()));
            self.stop();
            self.drive().await;
        })?;
        guards.when_unguarded(move || {
            // This fails only if the client is already closed.
            drop(control.send(Control::Close(oneshot::channel().0)));
            thread.join();
        });
        Ok(())
    }

    /// Closes the session if the task is dropped while the client is still running.
    ///
    /// This writes any submitted requests followed by `closeSession`, and then fails all pending
    /// requests. The write only succeeds if the connection accepts the bytes without blocking.
    fn shut_down(&mut self) {
        self.shutting_down = true;
        self.publisher.liveness.set_runtime_shut_down();
        self.handle(Input::ShuttingDown);
        self.close_and_drain_requests();
        self.handle(Input::Close);
        // During a handshake, there is no close request to send.
        if let Connection::Open(stream) = std::mem::replace(&mut self.connection, Connection::None)
            && self.core.is_connected()
        {
            // The `closeSession` request is always outstanding, so check whether there are others.
            let replies_outstanding = self.core.has_multiple_outstanding();
            let bytes = std::mem::take(self.core.outgoing());
            match FinalWrite::new(stream, bytes, replies_outstanding) {
                Ok(final_write) => self.guards.when_unguarded(|| final_write.send()),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to close the session during runtime shutdown; it will expire after \
                         its timeout"
                    );
                }
            }
        }
        self.handle(Input::DriverDropped);
    }

    fn now(&self) -> Time {
        let elapsed = self.publisher.liveness.clock.elapsed().as_millis();
        Time(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    fn handle(&mut self, input: Input<'_, ReplySlot>) {
        let now = self.now();
        self.core.handle(now, input);
        self.dispatch();
    }

    /// Processes everything that is ready. Returns `Pending` if no further progress is possible.
    fn poll_turn(&mut self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<()> {
        let mut progressed = self.update_holding();
        if timer.as_mut().poll(cx).is_ready() {
            self.handle(Input::Tick);
            progressed = true;
        }
        progressed |= self.poll_control(cx);
        progressed |= self.poll_requests(cx);
        // If the core is at capacity, more requests may still be queued.
        let drained_requests = self.core.has_capacity();
        progressed |= self.poll_connect(cx);
        let read = self.poll_read(cx);
        progressed |= read > 0;
        progressed |= self.poll_probe(cx);
        // Publish the deadlines before writing, since the outgoing bytes may include
        // `closeSession`.
        self.publish_deadlines();
        // When the session is busy, delay the write to batch more requests. Otherwise, write
        // immediately.
        if progressed
            && self.core.in_flight() >= BUSY_IN_FLIGHT_THRESHOLD
            && self.unwritten_turns < MAX_UNWRITTEN_TURNS
        {
            self.unwritten_turns += 1;
        } else {
            self.unwritten_turns = 0;
            let had_capacity = self.core.has_capacity();
            progressed |= self.poll_write(cx);
            // Writing may have freed capacity for queued requests.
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

    /// Returns whether the task can go to sleep without running another loop iteration. The caller
    /// must already have polled every source of work in the current iteration.
    ///
    /// This check avoids a redundant iteration after most requests and replies.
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

    /// Starts or stops the core's quorum heartbeat. Returns whether the setting changed.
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
                // Send a due heartbeat even if the guard is already gone, so that a canceled
                // `wait_until_safe` makes progress. The next turn corrects the setting.
                Control::Holding => self.handle(Input::Holding(true)),
                Control::UpdateHosts(hosts) => {
                    let now = self.now();
                    // Dispatch pending outputs first, since their host indices refer to the old
                    // host list.
                    self.core.handle(now, Input::Tick);
                    self.dispatch();
                    self.probe = None;
                    let names = hosts.iter().map(Host::to_string).collect();
                    self.hosts = hosts;
                    self.core.handle(now, Input::UpdateHosts(names));
                    self.dispatch();
                }
                Control::Drained(waited_ms) => self.handle(Input::Drained(waited_ms)),
                Control::Stop => self.stop(),
                Control::Close(waiter) => {
                    self.close_waiters.push(waiter);
                    // Drain the queue first, so that requests submitted earlier are sent before
                    // `closeSession`.
                    self.close_and_drain_requests();
                    self.handle(Input::Close);
                }
                Control::UnreachableReason(waited_ms, sender) => {
                    // The caller may have stopped waiting.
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
            // Check deadlines first. If a timeout causes earlier requests to be lost, `submit` must
            // see the updated loss count.
            self.core.handle(now, Input::Tick);
            self.dispatch();
            if more {
                while self.core.has_capacity()
                    && let Some((command, slot, bytes)) = self.requests.next()
                {
                    submit(
                        &mut self.core,
                        &self.publisher.liveness,
                        now,
                        command,
                        slot,
                        bytes,
                        &mut self.replies,
                    );
                }
            } else {
                // The last handle was dropped, or the client is closing.
                self.accepting_requests = false;
                self.core.handle(now, Input::Close);
            }
            self.dispatch();
        }
        progressed
    }

    /// Closes the request queue and submits its remaining requests to the core.
    fn close_and_drain_requests(&mut self) {
        self.requests.close();
        let now = self.now();
        self.core.handle(now, Input::Tick);
        self.dispatch();
        while let Some((command, slot, bytes)) = self.requests.next_or_fetch() {
            submit(
                &mut self.core,
                &self.publisher.liveness,
                now,
                command,
                slot,
                bytes,
                &mut self.replies,
            );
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
        self.core
            .set_exhausted_fd_limit(crate::sys::exhausted_fd_limit());
        match result {
            Ok((transport, login)) => {
                self.connection = Connection::Open(transport);
                self.unflushed = false;
                self.handle(login.map_or(Input::Opened, Input::OpenedWithLogin));
            }
            Err(ConnectError::Login(error)) => {
                self.connection = Connection::None;
                self.handle(Input::LoginFailed(error));
            }
            // Of the built-in transports, only TLS reads while it connects.
            Err(ConnectError::Io(error))
                if error.kind() == std::io::ErrorKind::UnexpectedEof
                    && !matches!(self.connector, Connector::Custom(_)) =>
            {
                self.connection = Connection::None;
                self.publisher.monitor.on_io_error(error);
                self.handle(Input::TlsHandshakeClosed);
            }
            Err(ConnectError::Io(error)) => self.on_disconnected(Err(error)),
        }
        true
    }

    /// Reads from the connection and returns the number of bytes read. A disconnect counts as one
    /// byte, so that the caller sees it as progress.
    ///
    /// If the result is at least [`MAX_READ_BYTES_PER_TURN`], more data may be ready to read.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> usize {
        let mut total = 0;
        while total < MAX_READ_BYTES_PER_TURN
            && let Connection::Open(transport) = &mut self.connection
        {
            // Grow the buffer based on the bytes received, never on a length prefix.
            if self.received.capacity() - self.received.len() < MIN_SPARE_READ_BYTES {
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
                        // Publish the extended deadlines before delivering replies, so that a
                        // caller sees them as soon as its request completes.
                        self.publish_deadlines();
                    }
                    self.dispatch();
                }
                Poll::Ready(result) => {
                    total += 1;
                    self.on_disconnected(result);
                }
            }
        }
        total
    }

    /// Writes and flushes the core's outgoing bytes.
    ///
    /// Returns `true` if the connection was lost. In that case, the task must run another loop
    /// iteration to poll the next connection attempt and reset the timer.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> bool {
        while let Connection::Open(transport) = &mut self.connection {
            let out = self.core.outgoing();
            if out.is_empty() && !self.unflushed {
                return false;
            }
            let written = if out.is_empty() {
                // TLS and other buffered streams may still hold written bytes.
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
                    self.on_disconnected(result);
                    return true;
                }
            }
        }
        false
    }

    /// Handles the EOF or I/O error that ended the connection.
    fn on_disconnected(&mut self, result: std::io::Result<usize>) {
        self.connection = Connection::None;
        let input = disconnect_input(&result);
        if let Err(error) = result {
            self.publisher.monitor.on_io_error(error);
        }
        self.handle(input);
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

    /// Publishes the core's current session deadlines to the client handles.
    fn publish_deadlines(&mut self) {
        let suspended = self.publisher.liveness.clock.suspended();
        if std::mem::replace(&mut self.suspended, suspended) != suspended {
            self.publisher.liveness.jumps.send_replace(());
        }
        let stall_ms = self.core.stall_ms();
        self.publisher.liveness.set_stall(stall_ms);
        *self.publisher.liveness.commits.lock() = self.core.commits();
        self.publisher.liveness.set_deadlines(
            deadline_ms(self.core.health_deadline()),
            deadline_ms(self.core.safety_deadline()),
            deadline_ms(self.core.session_expiry()),
        );
    }
}

/// The owner of a running driver, which moves it to a thread if blocking work outlives the runtime.
struct SessionTask(Option<Driver>);

impl Drop for SessionTask {
    fn drop(&mut self) {
        // Another runtime could not share a paused clock.
        if let Some(driver) = self.0.take()
            && !driver.core.is_terminated()
            && driver.guards.has_close_guards()
            && !time_is_paused()
            && let Err(error) = driver.move_to_thread()
        {
            tracing::warn!(
                %error,
                "cannot keep the session alive after runtime shutdown; its locks may be lost \
                 before the blocking work ends"
            );
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.core.is_terminated() {
            return;
        }
        // User-supplied wakers and streams may panic here, which would abort the process if the
        // runtime is being dropped during another panic.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.shut_down()));
        if result.is_err() {
            tracing::error!("panicked while closing the session; it will expire after its timeout");
        }
    }
}

/// Submits a command to the core.
///
/// The command fails instead if it is no longer safe to send because earlier requests were lost
/// while it was queued.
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

/// Converts an EOF or I/O error into the matching core input.
fn disconnect_input(result: &std::io::Result<usize>) -> Input<'static, ReplySlot> {
    match result {
        Ok(_) => Input::Disconnected("the server closed the connection".to_owned()),
        // The TLS layer uses this error kind when the server explicitly rejects the connection.
        // Plain TCP has no equivalent.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Input::Refused(describe_chain(error))
        }
        Err(error) => Input::Disconnected(describe_chain(error)),
    }
}

/// Converts a deadline to milliseconds for `Liveness`. `None` becomes `u64::MAX`.
fn deadline_ms(at: Option<Time>) -> u64 {
    at.map_or(u64::MAX, |at| at.0)
}
