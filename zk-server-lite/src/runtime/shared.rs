//! State shared by all of a server's threads, including the engine lock.
//!
//! The lock protects [`LockedState`], which holds the engine and the connection table.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;
use zk_proto::SessionId;
use zk_zab::Ticket;

use super::clock::Clock;
use super::closed_port::PortHandover;
use super::conn_handle::{ConnHandle, FlushOutcome, Transport};
use super::disconnect_reason::DisconnectReason;
use super::inbox::PortChanges;
use super::log_rate_limiter::LogRateLimiter;
use super::log_writer::LogWriter;
use super::poll_waker::{PollWaker, PollerIndex};
use super::shutdown::{Failure, Shutdown, ShuttingDown};
use crate::Secret;
use crate::config::{ClientPorts, ServerConfig};
use crate::engine::{Budget, CloseReason, Command, ConnId, Database, Engine, PeerEvent};
use crate::runtime::disk_watchdog::DiskWatchdog;
use crate::runtime::hooks::Hooks;
use crate::runtime::quorum_peer::QuorumIo;
use crate::state::Time;
use crate::storage::store::Files;
use crate::sync::Mutex;

/// The maximum number of buffers to keep in the pool.
const MAX_POOLED_BUFFERS: usize = 8;
const MAX_POOLED_BUFFER_BYTES: usize = 1 << 20;

/// The maximum number of connections to wake before releasing the engine lock.
const WAKEUPS_PER_BATCH: usize = 500;

/// The state protected by the engine lock.
#[derive(Debug)]
pub(crate) struct LockedState {
    pub(crate) engine: Engine,
    conns: HashMap<ConnId, Arc<ConnHandle>>,
    /// The number of connections from loopback addresses.
    loopback_conns: usize,
    conns_per_ip: HashMap<IpAddr, usize>,
    next_conn_id: u64,
    commands: Vec<Command>,
    dirty: Vec<ConnId>,
}

impl LockedState {
    fn new(engine: Engine) -> Self {
        Self {
            engine,
            conns: HashMap::new(),
            loopback_conns: 0,
            conns_per_ip: HashMap::new(),
            next_conn_id: 1,
            commands: Vec::new(),
            dirty: Vec::new(),
        }
    }

    pub(crate) fn conn(&self, conn_id: ConnId) -> Option<&Arc<ConnHandle>> {
        self.conns.get(&conn_id)
    }

    pub(crate) fn conns(&self) -> impl Iterator<Item = &Arc<ConnHandle>> {
        self.conns.values()
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.conns.len()
    }

    pub(crate) fn local_connection_count(&self) -> usize {
        self.loopback_conns
    }
}

/// State shared by all tasks and threads of one server.
#[derive(Debug)]
pub(crate) struct Shared {
    locked: Mutex<LockedState>,
    /// An auxiliary lock that makes the engine lock (`locked`) fair.
    ///
    /// A thread holds this lock while it waits for the engine lock. This prevents the current
    /// holder from reacquiring the engine lock ahead of the waiting thread.
    turnstile: Mutex<()>,
    /// Wakes the backlog task when the engine has pending work.
    pub(crate) backlog_ready: Notify,
    /// The latest durable ticket that has not yet been reported to the engine, or 0 if there is
    /// none. The backlog task reports it.
    deferred_ticket: AtomicU64,
    buffer_pool: Mutex<Vec<BytesMut>>,
    pub(crate) poll_waker: Arc<PollWaker>,
    /// The addresses that the client ports are bound to. A reconfiguration can change them.
    pub(crate) client_ports: Arc<Mutex<ClientPorts>>,
    /// The changes that the poller has yet to make to them.
    pub(crate) port_changes: Mutex<PortChanges>,
    pub(crate) port_handover: PortHandover,
    pub(crate) log: LogWriter,
    /// The data directory, if any. The reference is weak so that it does not keep the lock on it.
    pub(crate) files: Weak<Files>,
    pub(crate) disk_watchdog: DiskWatchdog,
    pub(crate) clock: Clock,
    pub(crate) config: ServerConfig,
    pub(crate) shutdown: Shutdown,
    pub(crate) hooks: Hooks,
    pub(crate) log_limiter: LogRateLimiter,
    pub(crate) metrics: super::metrics::Metrics,
    /// The I/O handle for communicating with other ensemble members, or `None` for a standalone
    /// server.
    pub(crate) quorum: Option<QuorumIo>,
}

/// Reusable buffers for processing a batch of requests.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    pub(crate) bytes: BytesMut,
    pub(crate) frames: VecDeque<Bytes>,
    /// The token of a SASL request among the frames that the engine has just accepted.
    pub(crate) sasl_token: Option<Bytes>,
    to_flush: Vec<Arc<ConnHandle>>,
}

impl Shared {
    pub(crate) fn new(
        engine: Engine,
        poll_waker: PollWaker,
        clock: Clock,
        config: ServerConfig,
    ) -> Self {
        Self {
            locked: Mutex::new(LockedState::new(engine)),
            turnstile: Mutex::default(),
            backlog_ready: Notify::new(),
            deferred_ticket: AtomicU64::new(0),
            poll_waker: Arc::new(poll_waker),
            client_ports: Arc::default(),
            port_changes: Mutex::default(),
            port_handover: PortHandover::default(),
            buffer_pool: Mutex::default(),
            clock,
            config,
            shutdown: Shutdown::default(),
            hooks: Hooks::default(),
            log_limiter: LogRateLimiter::default(),
            metrics: super::metrics::Metrics::default(),
            log: LogWriter::InMemory,
            files: Weak::new(),
            disk_watchdog: DiskWatchdog::default(),
            quorum: None,
        }
    }

    /// Acquires the engine lock.
    ///
    /// The lock is fair. Unlike with a plain mutex, a thread that releases the lock cannot
    /// reacquire it ahead of a waiting thread.
    ///
    /// # Errors
    ///
    /// Returns an error and shuts the server down if another thread panicked while holding the
    /// lock, since the engine's state may be inconsistent.
    pub(crate) fn lock(&self) -> Result<MutexGuard<'_, LockedState>, ShuttingDown> {
        let turnstile = self.turnstile.lock();
        let locked = self.locked.lock_unpoisoned().ok_or_else(|| {
            self.shutdown.fail(Failure::Panic("engine"));
            ShuttingDown
        });
        drop(turnstile);
        locked
    }

    /// Blocks the current thread while the server is paused, and fails if it has crashed.
    ///
    /// On paused time, the thread is the test's. Tasks call [`Hooks::wait_while_paused`] instead.
    pub(crate) fn checkpoint(&self) -> Result<(), ShuttingDown> {
        while self.hooks.is_paused() && self.has_threads() && !self.shutdown.token().is_cancelled()
        {
            std::thread::park_timeout(Duration::from_millis(5));
        }
        if self.hooks.is_crashed() {
            Err(ShuttingDown)
        } else {
            Ok(())
        }
    }

    /// Returns `false` if the server runs as tasks on a runtime with paused time.
    pub(crate) fn has_threads(&self) -> bool {
        !self.clock.source.is_paused()
    }

    /// Leaves the ensemble and closes the log during shutdown.
    pub(crate) fn stop_replication(&self) {
        if let Some(quorum) = &self.quorum {
            quorum.leave();
        }
        self.log.close(&self.hooks);
    }

    /// Finishes the engine's pending work during shutdown. Called once no other thread needs the
    /// engine lock.
    pub(crate) fn finish_pending(&self) {
        if !self.hooks.is_crashed() {
            let persisted = self.take_persisted();
            // Ignore errors. If the server has failed, the next startup recovers the remaining
            // transactions from the log.
            let _ = self.with_engine(|engine, now| {
                if let Some(event) = persisted {
                    engine.on_peer_event(event, now, self.clock.wall_ms());
                }
                engine.drain_committed(now);
                engine.audit_stop();
            });
        }
    }

    /// Closes all remaining connections after the poller has exited.
    ///
    /// An application might keep a failed server around without dropping it. Closing the
    /// connections explicitly ensures that clients are not left waiting.
    pub(crate) fn drop_all_connections(&self) {
        // Ignoring lock poisoning is safe here, because this code does not access the engine.
        let mut locked = self.locked.lock();
        // Dropping a connection wakes its client, so a replay needs a fixed order.
        let mut conns: Vec<_> = locked.conns.drain().collect();
        conns.sort_unstable_by_key(|(conn_id, _)| *conn_id);
        drop(conns);
        locked.conns_per_ip.clear();
        drop(locked);
        // Drop any pipes that arrived too late for the poller to accept.
        self.poll_waker
            .take_pending(&mut Vec::new(), &mut Vec::new());
    }

    /// Returns the state of a stopped server that has no data directory.
    pub(crate) fn into_memory_state(self: Arc<Self>) -> Option<(Database, Secret)> {
        let shared = Arc::into_inner(self).filter(|shared| shared.config.data_dir.is_none())?;
        shared.locked.into_unpoisoned()?.engine.into_state()
    }

    fn take_buffer(&self) -> BytesMut {
        self.buffer_pool.lock().pop().unwrap_or_default()
    }

    fn recycle_buffer(&self, mut buffer: BytesMut) {
        if (1..=MAX_POOLED_BUFFER_BYTES).contains(&buffer.capacity()) {
            buffer.clear();
            let mut buffer_pool = self.buffer_pool.lock();
            if buffer_pool.len() < MAX_POOLED_BUFFERS {
                buffer_pool.push(buffer);
            }
        }
    }

    /// Registers a new connection, or rejects it if a connection limit has been reached.
    pub(crate) fn add_connection(
        &self,
        peer: SocketAddr,
        index: PollerIndex,
        transport: Transport,
    ) -> Result<Result<Arc<ConnHandle>, DisconnectReason>, ShuttingDown> {
        let mut locked = self.lock()?;
        let (max_total, max_per_ip) = (self.config.max_cnxns, self.config.max_client_cnxns);
        let too_many = |key, limit| Ok(Err(DisconnectReason::TooManyConnections { key, limit }));
        if max_total > 0 && locked.conns.len() >= max_total {
            return too_many("maxCnxns", max_total);
        }
        let count = locked.conns_per_ip.entry(peer.ip()).or_default();
        if max_per_ip > 0 && *count >= max_per_ip {
            return too_many("maxClientCnxns", max_per_ip);
        }
        *count += 1;
        let id = ConnId(locked.next_conn_id);
        locked.next_conn_id += 1;
        let conn = Arc::new(ConnHandle::new(
            id,
            peer,
            index,
            transport,
            Arc::clone(&self.poll_waker),
        ));
        locked.conns.insert(id, Arc::clone(&conn));
        locked.loopback_conns += usize::from(peer.ip().is_loopback());
        locked.engine.attach(id, peer.ip(), self.clock.now());
        Ok(Ok(conn))
    }

    /// Unregisters a closed connection.
    pub(crate) fn remove_connection(&self, conn: &ConnHandle) -> Result<(), ShuttingDown> {
        let mut locked = self.lock()?;
        if locked.conns.remove(&conn.id).is_some() {
            locked.engine.detach(conn.id);
            if let Some(interceptor) = self.hooks.interceptor() {
                interceptor.on_disconnect(conn.id);
            }
            self.notify_if_backlogged(&locked);
            let ip = conn.peer().ip();
            locked.loopback_conns -= usize::from(ip.is_loopback());
            if let Some(count) = locked.conns_per_ip.get_mut(&ip) {
                *count -= 1;
                if *count == 0 {
                    locked.conns_per_ip.remove(&ip);
                }
            }
        }
        Ok(())
    }

    /// Passes a connection's requests to the engine and queues the replies.
    ///
    /// Some requests may be left in `scratch.frames`. This happens if the engine cannot accept them
    /// yet, if `admit` holds one back, or if processing them would delay other connections.
    pub(crate) fn process_frames(
        &self,
        conn: &ConnHandle,
        scratch: &mut Scratch,
        mut admit: impl FnMut(&Bytes) -> bool,
    ) -> Result<(), ShuttingDown> {
        let (now, wall) = (self.clock.now(), self.clock.wall_ms());
        let buffer = self.take_buffer();
        let mut locked = self.lock()?;
        let locked = &mut *locked;
        if let Some(out) = locked.engine.output(conn.id)
            && out.capacity() == 0
        {
            *out = buffer;
        }
        let budget = Budget::new(locked.engine.work());
        while !budget.is_spent(locked.engine.work())
            && let Some(frame) = scratch.frames.front()
            && admit(frame)
            && (self.hooks.interceptor())
                .is_none_or(|interceptor| interceptor.admit_frame(&locked.engine, conn, frame))
            && locked.engine.handle_frame(conn.id, frame, now, wall)
        {
            if let Some(interceptor) = self.hooks.interceptor() {
                interceptor.on_request(&locked.engine, conn.id, frame);
            }
            scratch.frames.pop_front();
        }
        if self.config.security.sasl_users.is_some() {
            scratch.sasl_token = locked.engine.take_sasl_token(conn.id);
        }
        self.drain_engine(locked, now, &mut scratch.to_flush)?;
        locked.engine.finish_batch(now, || self.clock.now());
        let spare = locked
            .engine
            .output(conn.id)
            .filter(|out| out.is_empty())
            .map(std::mem::take);
        conn.set_read_enabled(locked.engine.can_read(conn.id));
        if let Some(spare) = spare {
            self.recycle_buffer(spare);
        }
        Ok(())
    }

    /// Sends the queued replies. Must be called after releasing the engine lock.
    pub(crate) fn flush_all(&self, scratch: &mut Scratch) {
        for conn in scratch.to_flush.drain(..) {
            self.flush(&conn);
        }
    }

    /// Calls `f` while holding the engine lock, then performs any I/O that the engine requested.
    pub(crate) fn with_engine<T>(
        &self,
        f: impl FnOnce(&mut Engine, Time) -> T,
    ) -> Result<T, ShuttingDown> {
        let mut locked = self.lock()?;
        let (now, mut to_flush) = (self.clock.now(), Vec::new());
        let result = f(&mut locked.engine, now);
        self.drain_engine(&mut locked, now, &mut to_flush)?;
        drop(locked);
        for conn in to_flush {
            self.flush(&conn);
        }
        Ok(result)
    }

    /// Has the backlog task notify the engine that all writes up to `last` are durable.
    pub(crate) fn defer_persisted(&self, last: Ticket) {
        self.deferred_ticket.fetch_max(last.0, Ordering::AcqRel);
        self.backlog_ready.notify_one();
    }

    /// Takes the event deferred by [`defer_persisted`](Self::defer_persisted), which the caller
    /// must report to the engine.
    pub(crate) fn take_persisted(&self) -> Option<PeerEvent> {
        let last = self.deferred_ticket.swap(0, Ordering::AcqRel);
        (last != 0).then_some(PeerEvent::Persisted(Ticket(last)))
    }

    /// Reports the connection's unsent byte count to the engine, then sends any output that the
    /// engine has buffered for it.
    pub(crate) fn pull_output(&self, conn: &Arc<ConnHandle>) -> Result<(), ShuttingDown> {
        let mut locked = self.lock()?;
        locked
            .engine
            .set_unsent_bytes(conn.id, conn.unsent_bytes(), self.clock.now());
        self.collect_output(&mut locked, conn);
        self.notify_if_backlogged(&locked);
        drop(locked);
        self.flush(conn);
        Ok(())
    }

    /// Advances the engine to the current time, expiring sessions as needed.
    ///
    /// The server may have stalled, so sessions that are long past their deadline get one extra
    /// tick before they expire.
    pub(crate) fn tick(&self) -> Result<(), ShuttingDown> {
        self.with_engine(|engine, now| engine.tick(now, self.clock.wall_ms()))?;
        let mut last = None;
        loop {
            let locked = self.lock()?;
            let before = last;
            for conn_id in locked
                .engine
                .paused_by_output(before)
                .take(WAKEUPS_PER_BATCH)
            {
                if let Some(conn) = locked.conns.get(&conn_id) {
                    conn.wake_poller();
                }
                last = Some(conn_id);
            }
            if last == before {
                return Ok(());
            }
        }
    }

    fn flush(&self, conn: &ConnHandle) {
        if let FlushOutcome::Complete(Some(buffer)) = conn.flush() {
            self.recycle_buffer(buffer);
        }
    }

    /// Executes the engine's commands and collects the pending output of all connections.
    fn drain_engine(
        &self,
        locked: &mut LockedState,
        now: Time,
        to_flush: &mut Vec<Arc<ConnHandle>>,
    ) -> Result<(), ShuttingDown> {
        locked.engine.take_commands(&mut locked.commands);
        let inbox = self.quorum.as_ref().map(|quorum| &*quorum.inbox);
        while !locked.commands.is_empty()
            && let Some(ticket) = self
                .log
                .submit(&mut locked.commands, inbox, &self.shutdown)?
        {
            locked
                .engine
                .on_peer_event(PeerEvent::Persisted(ticket), now, self.clock.wall_ms());
            locked.engine.take_commands(&mut locked.commands);
        }
        if let Some(quorum) = &self.quorum {
            quorum.submit(&mut locked.commands, locked.engine.quorum_deadline());
            quorum.set_read_only(locked.engine.is_read_only());
            quorum.set_serving(locked.engine.is_serving());
        }
        locked.engine.take_dirty(&mut locked.dirty);
        let mut dirty = std::mem::take(&mut locked.dirty);
        for conn_id in dirty.drain(..) {
            let Some(conn) = locked.conns.get(&conn_id).cloned() else {
                continue;
            };
            self.collect_output(locked, &conn);
            to_flush.push(conn);
        }
        locked.dirty = dirty;
        self.notify_if_backlogged(locked);
        Ok(())
    }

    /// Wakes the backlog task if the engine has pending work.
    fn notify_if_backlogged(&self, locked: &LockedState) {
        if locked.engine.has_pending() {
            self.backlog_ready.notify_one();
        }
    }

    /// Moves a connection's output from the engine to its queue, and closes the connection if the
    /// engine requested it.
    fn collect_output(&self, locked: &mut LockedState, conn: &Arc<ConnHandle>) {
        let close_reason = locked.engine.close_reason(conn.id);
        // If the connection is closing, collect its remaining output even if the connection is
        // blocked. The client may never read again, so we cannot wait for it.
        if (close_reason.is_some() || !conn.is_blocked())
            && let Some(out) = locked.engine.output(conn.id)
            && !out.is_empty()
        {
            let out = std::mem::take(out);
            match self.hooks.interceptor() {
                Some(interceptor) => interceptor.send(conn, out),
                None => conn.push(out),
            }
        }
        let Some(reason) = close_reason else {
            conn.set_read_enabled(locked.engine.can_read(conn.id));
            return;
        };
        let was_open = match reason {
            CloseReason::SlowClient | CloseReason::UnsentBudgetExceeded => conn.abort(),
            _ => conn.close(),
        };
        if was_open {
            let session = locked.engine.session_of(conn.id);
            self.log_disconnect(conn.peer(), session, DisconnectReason::Engine(reason));
        }
    }

    /// Logs why a connection was closed. `session` is 0 if the connection had no session.
    pub(crate) fn log_disconnect(
        &self,
        peer: SocketAddr,
        session: SessionId,
        reason: DisconnectReason,
    ) {
        let kind = match reason {
            DisconnectReason::CertificateRejected { kind, .. } => kind,
            _ => reason.message(),
        };
        if reason.is_routine() {
            tracing::debug!(%peer, session_id = %session, %reason, "closed client connection");
        } else if self.log_limiter.should_log(kind, self.clock.now()) {
            tracing::info!(%peer, session_id = %session, %reason, "closed client connection");
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Instant;

    use super::*;
    use crate::runtime::clock::TimeSource;

    pub(crate) fn shared() -> Shared {
        let clock = Clock::new(TimeSource::System);
        let config = ServerConfig::default();
        let engine = Engine::new((&config).into(), Database::empty(false), clock.now());
        Shared::new(engine, PollWaker::default(), clock, config)
    }

    #[test]
    fn connections_are_counted_as_local_or_remote() {
        let shared = shared();
        let connect = |peer: &str| {
            let (index, poll_waker) = (PollerIndex(0), Arc::clone(&shared.poll_waker));
            let pipe = Transport::pipe(tokio::io::duplex(1).0, poll_waker, index);
            let admitted = shared.add_connection(peer.parse().unwrap(), index, pipe);
            admitted.unwrap().unwrap()
        };
        let assert_counts = |remote, local| {
            let locked = shared.lock().unwrap();
            assert_eq!(locked.connection_count(), remote + local);
            assert_eq!(locked.local_connection_count(), local);
        };
        let conns = ["192.0.2.1:1", "192.0.2.2:1", "[::1]:1"].map(connect);
        assert_counts(2, 1);
        shared.remove_connection(&conns[0]).unwrap();
        assert_counts(1, 1);
    }

    #[test]
    fn engine_lock_is_fair() {
        let shared = shared();
        let acquired = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..100 {
                let locked = shared.lock().unwrap();
                acquired.store(false, Ordering::Relaxed);
                scope.spawn(|| {
                    let _locked = shared.lock().unwrap();
                    acquired.store(true, Ordering::Relaxed);
                });
                let start = Instant::now();
                while !shared.turnstile.is_locked() {
                    assert!(
                        start.elapsed() < Duration::from_secs(20),
                        "timed out waiting for the second thread to block on the lock"
                    );
                    std::thread::yield_now();
                }
                drop(locked);
                let _reacquired = shared.lock().unwrap();
                assert!(acquired.load(Ordering::Relaxed));
            }
        });
    }
}
