//! What all threads of a server share, and the lock that protects the engine.
//!
//! [`Locked`] is everything behind that lock: the engine, the connections with the counts that limit them, and the way to the
//! log.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;
use zk_proto::Zxid;

use super::alarm::{Alarm, PollerIndex};
use super::clock::{Clock, wall_ms};
use super::end_reason::EndReason;
use super::halt::{Failure, Halt, Halted};
use super::journal::Journal;
use super::link::{Flushed, Link, Transport};
use super::notices::Notices;
use crate::config::ServerConfig;
use crate::ensemble::Peers;
use crate::faults::Faults;
use crate::pipeline::{Append, Budget, CloseReason, ConnId, Engine, Order};
use crate::time::Time;

/// How many output buffers are kept to be used again, and how large they may be.
const POOLED: usize = 8;
const POOLED_BYTES: usize = 1 << 20;

/// How many connections the poller is told about before the lock is released in between.
const NUDGES: usize = 500;

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct Locked {
    pub(crate) engine: Engine,
    links: HashMap<ConnId, Arc<Link>>,
    /// How many connections come from a loopback address.
    local: usize,
    per_address: HashMap<IpAddr, usize>,
    next_conn: u64,
    journal: Box<dyn Journal>,
    appends: Vec<Append>,
    orders: Vec<Order>,
    dirty: Vec<ConnId>,
}

impl Locked {
    pub(crate) fn new(engine: Engine, journal: Box<dyn Journal>) -> Self {
        Self {
            engine,
            links: HashMap::new(),
            local: 0,
            per_address: HashMap::new(),
            next_conn: 1,
            journal,
            appends: Vec::new(),
            orders: Vec::new(),
            dirty: Vec::new(),
        }
    }

    pub(crate) fn link(&self, conn: ConnId) -> Option<&Arc<Link>> {
        self.links.get(&conn)
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.links.values()
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.links.len()
    }

    pub(crate) fn local_connection_count(&self) -> usize {
        self.local
    }

    pub(crate) fn close_journal(&mut self, crash: bool) {
        self.journal.close(crash);
    }

    /// Gives the engine back. A server without a data directory is started again with its state.
    pub(crate) fn into_engine(self) -> Engine {
        self.engine
    }
}

/// What all tasks and threads of one server share.
#[derive(Debug)]
pub(crate) struct Shared {
    locked: Mutex<Locked>,
    /// Held by the thread that waits for `locked`. So a thread that has just released `locked` cannot take it again before
    /// the waiting one.
    entrance: Mutex<()>,
    /// Wakes the task that continues work which a thread left to others when it released the lock.
    pub(crate) behind: Notify,
    /// The last transaction that is stored and that was left to that task. 0: none, or the engine knows of it.
    stored: AtomicI64,
    pool: Mutex<Vec<BytesMut>>,
    scratches: Mutex<Vec<Scratch>>,
    pub(crate) alarm: Arc<Alarm>,
    pub(crate) clock: Clock,
    pub(crate) config: ServerConfig,
    pub(crate) halt: Halt,
    pub(crate) faults: Faults,
    pub(crate) notices: Notices,
    pub(crate) metrics: crate::four_letter::metrics::Metrics,
    pub(crate) questions: crate::four_letter::Questions,
    /// The other members of its ensemble; `None` for a server that stands alone.
    pub(crate) peers: Option<Peers>,
}

/// Memory for handling one group of requests. It is lent to the thread that does it, and used again.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    pub(crate) bytes: BytesMut,
    pub(crate) frames: VecDeque<Bytes>,
    touched: Vec<Arc<Link>>,
}

impl Shared {
    pub(crate) fn new(locked: Locked, alarm: Alarm, clock: Clock, config: ServerConfig) -> Self {
        Self {
            locked: Mutex::new(locked),
            entrance: Mutex::default(),
            behind: Notify::new(),
            stored: AtomicI64::new(0),
            alarm: Arc::new(alarm),
            pool: Mutex::default(),
            scratches: Mutex::default(),
            clock,
            config,
            halt: Halt::default(),
            faults: Faults::default(),
            notices: Notices::default(),
            metrics: crate::four_letter::metrics::Metrics::default(),
            questions: crate::four_letter::Questions::default(),
            peers: None,
        }
    }

    /// Takes the lock. Threads get it in the order in which they began to wait. With a mutex alone, a thread that releases
    /// the lock could take it again before a waiting thread has woken up.
    ///
    /// # Errors
    /// When another thread panicked while it had the lock. The engine's state can be inconsistent then, and the server ends.
    pub(crate) fn lock(&self) -> Result<MutexGuard<'_, Locked>, Halted> {
        let entrance = lock(&self.entrance);
        let locked = self.locked.lock().map_err(|_| {
            self.halt.fail(Failure::Panic("engine"));
            Halted
        });
        drop(entrance);
        locked
    }

    /// Finishes the engine's remaining work when the server stops. No other thread needs the lock then.
    pub(crate) fn finish(&self) {
        if !self.faults.is_crashed() {
            let stored = self.take_stored();
            // A server that halted leaves it to its log.
            let _ = self.with_engine(|engine, now| {
                if let Some(last) = stored {
                    engine.committed(last, now);
                }
                engine.finish(now);
            });
        }
    }

    /// Closes the remaining connections after the poller has ended. The program can keep a failed server for long, and its
    /// clients must not wait for that.
    pub(crate) fn hang_up(&self) {
        // Also when somebody panicked: nothing is done with the engine.
        let mut locked = lock(&self.locked);
        locked.links.clear();
        locked.per_address.clear();
        drop(locked);
        // Pipes that came too late to be taken up.
        self.alarm.take(&mut Vec::new(), &mut Vec::new());
    }

    pub(crate) fn into_locked(self) -> Option<Locked> {
        self.locked.into_inner().ok()
    }

    pub(crate) fn take_scratch(&self) -> Scratch {
        lock(&self.scratches).pop().unwrap_or_default()
    }

    pub(crate) fn give_scratch(&self, scratch: Scratch) {
        let mut scratches = lock(&self.scratches);
        if scratches.len() < POOLED && scratch.bytes.capacity() <= POOLED_BYTES {
            scratches.push(scratch);
        }
    }

    fn take_buffer(&self) -> BytesMut {
        lock(&self.pool).pop().unwrap_or_default()
    }

    fn give_buffer(&self, mut buffer: BytesMut) {
        if (1..=POOLED_BYTES).contains(&buffer.capacity()) {
            buffer.clear();
            let mut pool = lock(&self.pool);
            if pool.len() < POOLED {
                pool.push(buffer);
            }
        }
    }

    /// Registers a new connection, unless there are too many already.
    pub(crate) fn admit(
        &self,
        peer: SocketAddr,
        index: PollerIndex,
        transport: Transport,
    ) -> Result<Result<Arc<Link>, EndReason>, Halted> {
        let mut locked = self.lock()?;
        let (total, each) = (self.config.max_cnxns, self.config.max_client_cnxns);
        let too_many = |key, limit| Ok(Err(EndReason::TooMany { key, limit }));
        if total > 0 && locked.links.len() >= total {
            return too_many("maxCnxns", total);
        }
        let count = locked.per_address.entry(peer.ip()).or_default();
        if each > 0 && *count >= each {
            return too_many("maxClientCnxns", each);
        }
        *count += 1;
        let id = ConnId(locked.next_conn);
        locked.next_conn += 1;
        let link = Arc::new(Link::new(
            id,
            peer,
            index,
            transport,
            Arc::clone(&self.alarm),
        ));
        locked.links.insert(id, Arc::clone(&link));
        locked.local += usize::from(peer.ip().is_loopback());
        locked.engine.attach(id, peer.ip(), self.clock.now());
        Ok(Ok(link))
    }

    /// Removes a connection that has ended.
    pub(crate) fn dismiss(&self, link: &Link) -> Result<(), Halted> {
        let mut locked = self.lock()?;
        if locked.links.remove(&link.id).is_some() {
            locked.engine.detach(link.id);
            self.faults.connection_gone(link.id);
            self.note_backlog(&locked);
            let ip = link.peer().ip();
            locked.local -= usize::from(ip.is_loopback());
            if let Some(count) = locked.per_address.get_mut(&ip) {
                *count -= 1;
                if *count == 0 {
                    locked.per_address.remove(&ip);
                }
            }
        }
        Ok(())
    }

    /// Hands a connection's requests to the engine and collects the answers. Requests that the engine does not take yet, or
    /// that would delay other connections, stay in `scratch.frames`.
    pub(crate) fn feed(&self, link: &Link, scratch: &mut Scratch) -> Result<(), Halted> {
        let (now, wall) = (self.clock.now(), wall_ms());
        let lent = self.take_buffer();
        let mut locked = self.lock()?;
        let locked = &mut *locked;
        if let Some(out) = locked.engine.output(link.id)
            && out.capacity() == 0
        {
            *out = lent;
        }
        let budget = Budget::new(locked.engine.work());
        while !budget.is_spent(locked.engine.work())
            && let Some(frame) = scratch.frames.front()
            && self.faults.let_in(&locked.engine, link, frame)
            && locked.engine.handle_frame(link.id, frame, now, wall)
        {
            self.faults.request_seen(&locked.engine, link.id, frame);
            scratch.frames.pop_front();
        }
        self.drain(locked, now, &mut scratch.touched)?;
        let spare = locked
            .engine
            .output(link.id)
            .filter(|out| out.is_empty())
            .map(std::mem::take);
        link.allow_reading(locked.engine.may_read(link.id));
        let _ = locked;
        if let Some(spare) = spare {
            self.give_buffer(spare);
        }
        Ok(())
    }

    /// Sends the collected answers. To be called after the lock was released.
    pub(crate) fn deliver(&self, scratch: &mut Scratch) {
        for link in scratch.touched.drain(..) {
            self.flush(&link);
        }
    }

    /// Runs `tell` with the engine, and then does what the engine decided.
    pub(crate) fn with_engine<T>(
        &self,
        tell: impl FnOnce(&mut Engine, Time) -> T,
    ) -> Result<T, Halted> {
        let mut scratch = self.take_scratch();
        let told = {
            let mut locked = self.lock()?;
            let now = self.clock.now();
            let told = tell(&mut locked.engine, now);
            self.drain(&mut locked, now, &mut scratch.touched)?;
            told
        };
        self.deliver(&mut scratch);
        self.give_scratch(scratch);
        Ok(told)
    }

    /// All transactions up to this one are stored. The task that continues work tells the engine, because the calling thread has
    /// something else to do.
    pub(crate) fn leave_stored(&self, last: Zxid) {
        self.stored.fetch_max(last.0, Ordering::AcqRel);
        self.behind.notify_one();
    }

    /// Takes what was [left](Self::leave_stored). The caller tells the engine.
    pub(crate) fn take_stored(&self) -> Option<Zxid> {
        let last = self.stored.swap(0, Ordering::AcqRel);
        (last != 0).then_some(Zxid(last))
    }

    /// Tells the engine how much output the client has not taken yet, and sends what the engine has for it.
    pub(crate) fn pull(&self, link: &Arc<Link>) -> Result<(), Halted> {
        let mut locked = self.lock()?;
        locked
            .engine
            .unsent(link.id, link.unsent(), self.clock.now());
        self.collect(&mut locked, link);
        drop(locked);
        self.flush(link);
        Ok(())
    }

    /// Tells the engine the time, so that sessions expire. Paused time moves on in leaps, and nobody was late then: the engine hears
    /// of every deadline in between, as if it had lived through that time.
    pub(crate) fn tick(&self) -> Result<(), Halted> {
        let mut last = None;
        while self.clock.stands() {
            let next = self.with_engine(|engine, now| {
                let due = |deadline: &Time| *deadline < now && Some(*deadline) > last;
                let deadline = engine.next_deadline().filter(due)?;
                engine.tick(deadline, wall_ms());
                Some(deadline)
            })?;
            if next.is_none() {
                break;
            }
            last = next;
        }
        self.tick_once()
    }

    /// The same for a server that may have been late. Sessions that are long over get one more tick.
    pub(crate) fn tick_once(&self) -> Result<(), Halted> {
        self.with_engine(|engine, now| engine.tick(now, wall_ms()))?;
        let mut last = None;
        loop {
            let locked = self.lock()?;
            let before = last;
            for conn in locked.engine.unread_for_output(before).take(NUDGES) {
                if let Some(link) = locked.links.get(&conn) {
                    link.nudge();
                }
                last = Some(conn);
            }
            if last == before {
                return Ok(());
            }
        }
    }

    fn flush(&self, link: &Link) {
        if let Flushed::All(Some(buffer)) = link.flush() {
            self.give_buffer(buffer);
        }
    }

    /// Gives new transactions to the log, and collects the output of all connections that have some.
    fn drain(
        &self,
        locked: &mut Locked,
        now: Time,
        touched: &mut Vec<Arc<Link>>,
    ) -> Result<(), Halted> {
        loop {
            locked.engine.take_appends(&mut locked.appends);
            if locked.appends.is_empty() {
                break;
            }
            match locked.journal.submit(&mut locked.appends) {
                Ok(Some(safe)) => locked.engine.committed(safe, now),
                Ok(None) => {}
                Err(failure) => {
                    self.halt.fail(failure);
                    return Err(Halted);
                }
            }
        }
        if let Some(peers) = &self.peers {
            locked.engine.take_orders(&mut locked.orders);
            peers.submit(&mut locked.orders, locked.engine.member_deadline());
        }
        self.note_backlog(locked);
        locked.engine.take_dirty(&mut locked.dirty);
        let mut dirty = std::mem::take(&mut locked.dirty);
        for conn in dirty.drain(..) {
            let Some(link) = locked.links.get(&conn).cloned() else {
                continue;
            };
            self.collect(locked, &link);
            touched.push(link);
        }
        locked.dirty = dirty;
        Ok(())
    }

    /// Wakes the task that continues the engine's work, if some is left.
    fn note_backlog(&self, locked: &Locked) {
        if locked.engine.is_behind() {
            self.behind.notify_one();
        }
    }

    /// Takes a connection's output from the engine, and closes the connection if the engine wants that.
    fn collect(&self, locked: &mut Locked, link: &Arc<Link>) {
        let close = locked.engine.wants_close(link.id);
        // The last output of a connection does not wait in the engine for a peer that may never take it.
        if (close.is_some() || !link.is_blocked())
            && let Some(out) = locked.engine.output(link.id)
            && !out.is_empty()
        {
            let out = std::mem::take(out);
            self.faults.send(link, out);
        }
        let Some(reason) = close else {
            link.allow_reading(locked.engine.may_read(link.id));
            return;
        };
        let first = match reason {
            CloseReason::NotReading => link.cut(),
            _ => link.close(),
        };
        if first {
            let session = locked.engine.session_of(link.id);
            self.log_end(link.peer(), session, EndReason::Engine(reason));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::{Duration, Instant};

    use super::*;
    use crate::driver::journal::MemoryJournal;
    use crate::pipeline::Database;

    fn shared() -> Shared {
        let clock = Clock::new();
        let config = ServerConfig::default();
        let engine = Engine::new(
            config.engine(Some([0; 32].into()), 0),
            Database::empty(false),
            clock.now(),
        );
        let poll = mio::Poll::new().unwrap();
        let alarm = Alarm::new(mio::Waker::new(poll.registry(), mio::Token(0)).unwrap());
        Shared::new(
            Locked::new(engine, Box::new(MemoryJournal)),
            alarm,
            clock,
            config,
        )
    }

    #[test]
    fn connections_are_counted_as_local_or_remote() {
        let shared = shared();
        let admit = |peer: &str| {
            let (index, alarm) = (PollerIndex(0), Arc::clone(&shared.alarm));
            let pipe = Transport::pipe(tokio::io::duplex(1).0, alarm, index);
            let admitted = shared.admit(peer.parse().unwrap(), index, pipe);
            admitted.unwrap().unwrap()
        };
        let assert_counts = |remote, local| {
            let text = crate::four_letter::metrics::mntr(&shared).unwrap();
            let lines =
                format!("remote_conn_count\t{remote}\nzk_non_mtls_local_conn_count\t{local}\n");
            assert!(text.contains(&lines), "{text}");
        };
        let links = ["192.0.2.1:1", "192.0.2.2:1", "[::1]:1"].map(admit);
        assert_counts(2, 1);
        shared.dismiss(&links[0]).unwrap();
        assert_counts(1, 1);
    }

    /// A thread that gives the lock back and wants it again at once does not have it before one that waits.
    #[test]
    fn whoever_waits_has_the_lock_next() {
        let shared = shared();
        let had_it = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..100 {
                let locked = shared.lock().unwrap();
                had_it.store(false, Ordering::Relaxed);
                scope.spawn(|| {
                    let _core = shared.lock().unwrap();
                    had_it.store(true, Ordering::Relaxed);
                });
                let begun = Instant::now();
                while shared.entrance.try_lock().is_ok() {
                    assert!(begun.elapsed() < Duration::from_secs(20), "nobody waits");
                    std::thread::yield_now();
                }
                drop(locked);
                let _again = shared.lock().unwrap();
                assert!(had_it.load(Ordering::Relaxed));
            }
        });
    }
}
