//! The faults that a test can ask for.
//!
//! They act between the engine and its clients, and never change the engine. So clients see exactly what a real fault would
//! show them. [`rules`] decides which requests and replies a fault concerns, and this module carries it out. Without a fault,
//! the cost is one atomic load for each request and each answer.

mod filter;
mod rules;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::watch;
use zk_proto::SessionId;

pub use filter::{Operation, RequestFilter};

use crate::driver::conn_handle::{ConnHandle, HoldReason};
use crate::driver::shared::Shared;
use crate::driver::shutdown::Shutdown;
use crate::pipeline::{ConnId, Engine};
use rules::{Admission, Effect, Rules};

/// What happens to a connection after its reply was swallowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterDrop {
    /// The connection is closed in place of the reply, as when a server crashes after it has carried out a request.
    Close,
    /// The connection stays open, and the server sends nothing more on it, as when the network loses all packets.
    Blackhole,
}

/// A fault that a test asked for. It says whether the fault has happened; a test whose fault never happened has tested
/// nothing.
///
/// Dropping this value does not end the fault; [`end`](Self::end) does.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let server = zk_server_lite::ZkServer::start().await?;
///
/// let refusing = server.refuse_connections();
/// assert!(!refusing.triggered());
/// tokio::net::TcpStream::connect(server.connect_string()).await?; // accepted by the system, closed by the server
/// refusing.wait().await;
/// refusing.end();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Fault {
    triggered: Arc<watch::Sender<bool>>,
    server: Weak<Shared>,
}

impl Fault {
    /// Whether the fault has had an effect, at least once.
    #[must_use]
    pub fn triggered(&self) -> bool {
        *self.triggered.borrow()
    }

    /// Waits until the fault has had an effect. Use a timeout if that may never happen.
    ///
    /// # Cancellation
    /// Safe: nothing is lost by dropping the future.
    pub async fn wait(&self) {
        // The sending end is this value's.
        let _ = self
            .triggered
            .subscribe()
            .wait_for(|triggered| *triggered)
            .await;
    }

    /// Ends the fault. If it has not happened yet, it never will.
    pub fn clear(&self) {
        if let Some(server) = self.server.upgrade() {
            server.clear_faults(|_, fault| Arc::ptr_eq(&fault.triggered, &self.triggered));
        }
    }

    fn mark_triggered(&self) {
        self.triggered
            .send_if_modified(|triggered| !std::mem::replace(triggered, true));
    }
}

/// The hooks of one server.
#[derive(Debug)]
pub(crate) struct FaultInjector {
    /// Whether there is any rule.
    armed: AtomicBool,
    rules: Mutex<Rules<Fault>>,
    /// Whether the whole server stands still.
    paused: watch::Sender<bool>,
    crashed: AtomicBool,
    runtime: OnceLock<Handle>,
}

impl Default for FaultInjector {
    fn default() -> Self {
        Self {
            armed: AtomicBool::new(false),
            rules: Mutex::default(),
            paused: watch::Sender::new(false),
            crashed: AtomicBool::new(false),
            runtime: OnceLock::new(),
        }
    }
}

impl Shared {
    pub(crate) fn drop_next_reply(
        self: &Arc<Self>,
        filter: RequestFilter,
        after: AfterDrop,
    ) -> Fault {
        self.inject_fault(Effect::DropReply(filter, after))
    }

    pub(crate) fn delay_replies(self: &Arc<Self>, filter: RequestFilter, delay: Duration) -> Fault {
        self.inject_fault(Effect::Delay(filter, delay))
    }

    pub(crate) fn refuse_connections(self: &Arc<Self>, session: Option<SessionId>) -> Fault {
        self.inject_fault(Effect::Refuse(session))
    }

    pub(crate) fn pause(self: &Arc<Self>, session: Option<SessionId>) -> Fault {
        // With paused time, the client first gets everything that the server has for it.
        self.quiesce();
        let fault = self.inject_fault(Effect::Pause(session));
        match session {
            // The poller reports the fault when it has stopped. It may be asleep now.
            None => self.poll_waker.wake(),
            Some(session) => {
                let Ok(locked) = self.lock() else {
                    return fault;
                };
                let conn_id = locked.engine.connection_of(session);
                if let Some(conn) = conn_id.and_then(|conn_id| locked.conn(conn_id)) {
                    conn.start_blackhole();
                    fault.mark_triggered();
                }
            }
        }
        fault
    }

    /// Ends all freezes, of the server and of sessions.
    pub(crate) fn resume(&self) {
        self.clear_faults(|effect, _| matches!(effect, Effect::Pause(_)));
    }

    /// Ends all faults that last or have not happened.
    pub(crate) fn clear_all_faults(&self) {
        self.clear_faults(|_, _| true);
    }

    fn inject_fault(self: &Arc<Self>, effect: Effect) -> Fault {
        let fault = Fault {
            triggered: Arc::default(),
            server: Arc::downgrade(self),
        };
        self.faults
            .update_rules(|rules| rules.add(effect, fault.clone()));
        fault
    }

    fn clear_faults(&self, should_clear: impl Fn(&Effect, &Fault) -> bool) {
        let was_paused = self.faults.is_paused();
        self.faults
            .update_rules(|rules| rules.remove_if(should_clear));
        // A server that has halted has nobody left to thaw.
        let Ok(locked) = self.lock() else { return };
        let resumed: Vec<_> = {
            let rules = lock(&self.faults.rules);
            let is_paused = |conn: &ConnHandle| {
                rules
                    .session_pause(locked.engine.session_of(conn.id))
                    .is_some()
            };
            // A new connection without a session is checked again with its first request.
            let conns = locked.conns().filter(|conn| !is_paused(conn));
            conns.cloned().collect()
        };
        drop(locked);
        for conn in resumed {
            if conn.is_blackholed() {
                conn.stop_blackhole();
            }
            conn.wake_poller();
        }
        if was_paused {
            self.quiesce_after_pause();
        } else {
            self.quiesce();
        }
    }
}

impl FaultInjector {
    /// Gives the runtime on which delays are waited for.
    pub(crate) fn attach_runtime(&self, runtime: Handle) {
        let _ = self.runtime.set(runtime);
    }

    fn update_rules<T>(&self, update: impl FnOnce(&mut Rules<Fault>) -> T) -> T {
        let mut rules = lock(&self.rules);
        let result = update(&mut rules);
        self.armed.store(!rules.is_empty(), Ordering::Release);
        let paused = rules.server_pause().is_some();
        self.paused
            .send_if_modified(|before| std::mem::replace(before, paused) != paused);
        result
    }

    fn is_armed(&self) -> bool {
        self.armed.load(Ordering::Acquire)
    }

    /// Whether a connection that is being made is to be closed. Counts as done.
    pub(crate) fn should_refuse_connection(&self) -> bool {
        let refusal = self
            .is_armed()
            .then(|| lock(&self.rules).connection_refusal())
            .flatten();
        if let Some(fault) = &refusal {
            fault.mark_triggered();
        }
        refusal.is_some()
    }

    pub(crate) fn is_paused(&self) -> bool {
        *self.paused.borrow()
    }

    /// The thread of the connections has found the server frozen, so nothing more is read.
    pub(crate) fn on_poller_paused(&self) {
        if let Some(fault) = lock(&self.rules).server_pause() {
            fault.mark_triggered();
        }
    }

    /// From now on nothing is written or sent any more.
    pub(crate) fn set_crashed(&self) {
        self.crashed.store(true, Ordering::Release);
    }

    pub(crate) fn is_crashed(&self) -> bool {
        self.crashed.load(Ordering::Acquire)
    }

    /// Waits while the server is frozen. True if it was.
    pub(crate) async fn wait_while_paused(&self, shutdown: &Shutdown) -> bool {
        if !self.is_paused() {
            return false;
        }
        let mut paused = self.paused.subscribe();
        tokio::select! {
            // The sender is a field of this value, so it is not gone.
            _ = paused.wait_for(|paused| !paused) => {}
            () = shutdown.token().cancelled() => {}
        }
        true
    }

    /// The same for a thread that may block.
    pub(crate) fn park_while_paused(&self, shutdown: &Shutdown) {
        while self.is_paused() && !shutdown.token().is_cancelled() {
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }

    /// Whether the engine may see a request. If not, its connection is kept silent, or closed.
    pub(crate) fn admit_frame(&self, engine: &Engine, conn: &ConnHandle, frame: &Bytes) -> bool {
        if !self.is_armed() {
            return true;
        }
        let session = Some(engine.session_of(conn.id)).filter(|session| *session != SessionId(0));
        match lock(&self.rules).admit(session, frame) {
            Admission::Accept => return true,
            Admission::Blackhole(fault) => {
                conn.start_blackhole();
                fault.mark_triggered();
            }
            Admission::Refuse(fault) => {
                conn.abort();
                fault.mark_triggered();
            }
        }
        false
    }

    /// The engine has taken a request.
    pub(crate) fn on_request(&self, engine: &Engine, conn_id: ConnId, frame: &Bytes) {
        if self.is_armed() {
            lock(&self.rules).on_request(conn_id, engine.session_of(conn_id), frame);
        }
    }

    /// A connection is gone.
    pub(crate) fn on_disconnect(&self, conn_id: ConnId) {
        if self.is_armed() {
            lock(&self.rules).on_disconnect(conn_id);
        }
    }

    /// Queues a connection's output, without replies that are swallowed, and later if it is delayed.
    pub(crate) fn send(&self, conn: &Arc<ConnHandle>, mut out: BytesMut) {
        if !self.is_armed() {
            conn.push(out);
            return;
        }
        let action = self.update_rules(|rules| rules.on_output(conn.id, &out));
        if let Some((start, ..)) = &action.drop {
            out.truncate(*start);
        }
        if let Some((start, delay, fault)) = action.delay {
            conn.push(out.split_to(start));
            self.delay(conn, delay);
            fault.mark_triggered();
        }
        conn.push(out);
        if let Some((_, after, fault)) = action.drop {
            conn.mute();
            if after == AfterDrop::Close {
                conn.close();
            }
            fault.mark_triggered();
        }
    }

    /// Holds back what is queued from now on, unless somebody does already.
    fn delay(&self, conn: &Arc<ConnHandle>, delay: Duration) {
        if let Some(runtime) = self.runtime.get()
            && !conn.hold_output(HoldReason::Delay)
        {
            let conn = Arc::clone(conn);
            runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                conn.release_output(HoldReason::Delay);
                conn.flush();
            });
        }
    }
}

/// These locks guard plain lists that no panic leaves half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
