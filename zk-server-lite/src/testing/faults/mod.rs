//! Fault injection for tests.
//!
//! Faults are injected between the engine and its clients and never modify the engine's state.
//! Clients therefore see the same behavior as in a real failure. [`rules`] decides which requests
//! and replies a fault affects, and this module carries out those decisions.

mod filter;
mod rules;

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::watch;
use zk_proto::SessionId;

pub use filter::{Operation, RequestFilter};

use crate::engine::{ConnId, Engine};
use crate::runtime::conn_handle::{ConnHandle, HoldReason};
use crate::runtime::hooks::Interceptor;
use crate::runtime::shared::Shared;
use crate::sync::Mutex;
use rules::{Admission, Effect, Rules};

/// The action to take on a connection after one of its requests or replies has been dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum AfterDrop {
    /// Close the connection instead of replying, as if the server had crashed.
    Close,
    /// Keep the connection open but send nothing more, as if the network dropped all packets.
    Blackhole,
}

/// A handle to an injected fault.
///
/// Use the handle to check that the fault was triggered. Otherwise, a test could pass without ever
/// exercising the failure.
///
/// Dropping the handle leaves the fault active. Call [`clear`](Self::clear) to remove it.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let server = zk_server_lite::ZkServer::start().await?;
///
/// let fault = server.refuse_connections();
/// assert!(!fault.triggered());
/// // The OS accepts the connection, then the server closes it.
/// tokio::net::TcpStream::connect(server.connect_string()).await?;
/// fault.wait().await;
/// fault.clear();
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
    /// Returns `true` if the fault has been triggered at least once.
    #[must_use]
    pub fn triggered(&self) -> bool {
        *self.triggered.borrow()
    }

    /// Waits until the fault has been triggered.
    ///
    /// Wrap the call in a timeout if the fault might never trigger.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the fault.
    pub async fn wait(&self) {
        // Cannot fail, because `self` keeps the sender alive.
        let _ = self
            .triggered
            .subscribe()
            .wait_for(|triggered| *triggered)
            .await;
    }

    /// Removes the fault. If it has not been triggered yet, it never will be.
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

/// The fault injection state of one server.
#[derive(Debug)]
struct FaultInjector {
    /// Whether any fault is active. If not, the fast path can skip locking `rules`.
    armed: AtomicBool,
    rules: Mutex<Rules<Fault>>,
    /// Whether the whole server is paused.
    paused: watch::Sender<bool>,
    runtime: Option<Handle>,
}

impl Shared {
    /// Returns the server's fault injector, and installs it if this is the first fault.
    fn faults(&self) -> &FaultInjector {
        let interceptor = self.hooks.interceptor.get_or_init(|| {
            Box::new(FaultInjector {
                armed: AtomicBool::new(false),
                rules: Mutex::default(),
                paused: self.hooks.paused.clone(),
                runtime: self.hooks.runtime.get().cloned(),
            })
        });
        let interceptor: &dyn Any = interceptor.as_ref();
        interceptor
            .downcast_ref()
            .expect("there is no other interceptor")
    }

    pub(crate) fn drop_next_request(
        self: &Arc<Self>,
        filter: RequestFilter,
        after: AfterDrop,
    ) -> Fault {
        assert!(
            filter.matches_outcome(false),
            "a dropped request is never executed, so it cannot match `succeeded()`"
        );
        self.inject_fault(Effect::DropRequest(filter, after))
    }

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
        let fault = self.inject_fault(Effect::Pause(session));
        match session {
            // The server's tasks cannot be in the middle of a request while the test runs.
            None if !self.has_threads() => fault.mark_triggered(),
            // Wake the poller, which marks the fault as triggered once it has stopped reading.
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

    /// Resumes the server and all paused sessions.
    pub(crate) fn resume(&self) {
        self.clear_faults(|effect, _| matches!(effect, Effect::Pause(_)));
    }

    /// Clears all faults, whether or not they have been triggered.
    pub(crate) fn clear_all_faults(&self) {
        self.clear_faults(|_, _| true);
    }

    fn inject_fault(self: &Arc<Self>, effect: Effect) -> Fault {
        let fault = Fault {
            triggered: Arc::default(),
            server: Arc::downgrade(self),
        };
        self.faults()
            .update_rules(|rules| rules.add(effect, fault.clone()));
        fault
    }

    fn clear_faults(&self, should_clear: impl Fn(&Effect, &Fault) -> bool) {
        self.faults()
            .update_rules(|rules| rules.remove_if(should_clear));
        // A server that has shut down has no connections to resume.
        let Ok(locked) = self.lock() else { return };
        let mut resumed: Vec<_> = {
            let rules = self.faults().rules.lock();
            let is_paused = |conn: &ConnHandle| {
                rules
                    .session_pause(locked.engine.session_of(conn.id))
                    .is_some()
            };
            // A connection that has no session yet is checked again on its first request.
            let conns = locked.conns().filter(|conn| !is_paused(conn));
            conns.cloned().collect()
        };
        drop(locked);
        // The order of a hash table would differ between the replays of a test.
        resumed.sort_unstable_by_key(|conn| conn.id);
        for conn in resumed {
            if conn.is_blackholed() {
                conn.stop_blackhole();
            }
            conn.wake_poller();
        }
    }
}

impl FaultInjector {
    fn update_rules<T>(&self, update: impl FnOnce(&mut Rules<Fault>) -> T) -> T {
        let mut rules = self.rules.lock();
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

    /// Holds back the connection's subsequent output for `delay`. Does nothing if the output is
    /// already being delayed.
    fn delay(&self, conn: &Arc<ConnHandle>, delay: Duration) {
        if let Some(runtime) = &self.runtime
            && !conn.hold_output(HoldReason::Delay)
        {
            // The timer can outlive the server, and must not keep the connection open.
            let conn = Arc::downgrade(conn);
            runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                if let Some(conn) = conn.upgrade() {
                    conn.release_output(HoldReason::Delay);
                    conn.flush();
                }
            });
        }
    }
}

impl Interceptor for FaultInjector {
    fn should_refuse_connection(&self) -> bool {
        let refusal = self
            .is_armed()
            .then(|| self.rules.lock().connection_refusal())
            .flatten();
        if let Some(fault) = &refusal {
            fault.mark_triggered();
        }
        refusal.is_some()
    }

    fn on_poller_paused(&self) {
        if let Some(fault) = self.rules.lock().server_pause() {
            fault.mark_triggered();
        }
    }

    fn admit_frame(&self, engine: &Engine, conn: &ConnHandle, frame: &Bytes) -> bool {
        if !self.is_armed() {
            return true;
        }
        let session = Some(engine.session_of(conn.id)).filter(|session| *session != SessionId(0));
        match self.update_rules(|rules| rules.admit(conn.id, session, frame)) {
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

    fn on_request(&self, engine: &Engine, conn_id: ConnId, frame: &Bytes) {
        if self.is_armed() {
            self.rules
                .lock()
                .on_request(conn_id, engine.session_of(conn_id), frame);
        }
    }

    fn on_disconnect(&self, conn_id: ConnId) {
        if self.is_armed() {
            self.update_rules(|rules| rules.on_disconnect(conn_id));
        }
    }

    fn send(&self, conn: &Arc<ConnHandle>, mut out: BytesMut) {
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
}
