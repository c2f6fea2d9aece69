//! Runs a server as tasks on a runtime whose time is paused.
//!
//! Tokio advances paused time as soon as all of its tasks are idle, and cannot know that a thread
//! or a socket is about to produce work. A server on paused time therefore has neither. Each loop
//! that would have a thread runs as a task, and disk I/O blocks the runtime, which takes no time on
//! its clock.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, coop};
use zk_auth::sasl::Users;
use zk_proto::quorum::ServerId;

use super::StartError;
use super::prepared::{MemoryState, Prepared};
use crate::admin;
use crate::config::ServerConfig;
use crate::net::client::connection::Handlers;
use crate::runtime::log_thread::{run_log_task, run_log_thread};
use crate::runtime::log_writer::Worker;
use crate::runtime::peer_thread::serve_peers;
use crate::runtime::shared::Shared;
use crate::runtime::{backlog, maintenance, ticker};
use crate::sync::Mutex;

/// Returns the host and port that stand for a server in connect strings.
///
/// The name never resolves (RFC 6761), and shows why in the error of a client that tries TCP.
pub(crate) fn placeholder_address(member: Option<ServerId>) -> (String, u16) {
    const FIRST_PORT: u16 = 2181;
    let Some(id) = member else {
        return ("server.paused-time.invalid".to_owned(), FIRST_PORT);
    };
    // The members share a host, so a reconfiguration would warn about equal ports.
    let index = u16::try_from(id.0 - 1).unwrap_or_default();
    (
        format!("member-{index}.paused-time.invalid"),
        FIRST_PORT.saturating_add(index),
    )
}

/// Refuses the settings that need a socket or another process.
pub(super) fn check(config: &ServerConfig) -> Result<(), StartError> {
    let setting = if config.ensemble.is_some() {
        "an ensemble over TCP (`server.N`)"
    } else if config.security.has_client_tls() {
        "TLS"
    } else if matches!(config.security.sasl_users, Some(Users::Kerberos(_))) {
        "Kerberos"
    } else if config.http.is_enabled() {
        "an HTTP port"
    } else if config
        .client_address
        .is_some_and(|address| address.port() != 0)
    {
        "a fixed client port"
    } else {
        return Ok(());
    };
    Err(StartError::NeedsRealTime { setting })
}

/// The tasks of a running server.
pub(super) struct ServerTasks {
    shared: Arc<Shared>,
    tasks: Vec<Task>,
    /// Shared with the log task, so that [`stop`](Self::stop) can finish its jobs.
    log_worker: Arc<Mutex<Option<Worker>>>,
}

impl ServerTasks {
    pub(super) fn spawn(prepared: Prepared, runtime: &Handle) -> Self {
        let log_worker = Arc::new(Mutex::new(prepared.log_worker));
        let mut server = Self {
            shared: prepared.shared,
            tasks: Vec::new(),
            log_worker: Arc::clone(&log_worker),
        };
        let handlers = Handlers {
            on_word: Box::new(admin::respond),
            auth: prepared.auth.0,
        };
        server.add(runtime, "poller", |shared| {
            prepared.poller.run_as_task(shared, handlers)
        });
        server.add(runtime, "ticker", ticker::run);
        server.add(runtime, "backlog task", backlog::run);
        if server.shared.quorum.is_some() {
            server.add(runtime, "peer task", serve_peers);
        }
        if let Some((files, snapshots)) = prepared.files.zip(prepared.snapshots) {
            server.add(runtime, "log task", |shared| {
                run_log_task(shared, log_worker, snapshots)
            });
            server.add(runtime, "maintenance task", |shared| {
                maintenance::run(shared, files)
            });
        }
        // Clients and peers must notice a failure even if the test never stops the server.
        server.add(runtime, "supervisor", |shared| async move {
            shared.shutdown.token().cancelled().await;
            shared.poll_waker.wake();
            shared.stop_replication();
            shared.drop_all_connections();
        });
        server
    }

    /// Spawns a task that shuts the server down if it panics.
    fn add<F: Future + Send + 'static>(
        &mut self,
        runtime: &Handle,
        name: &'static str,
        run: impl FnOnce(Arc<Shared>) -> F,
    ) {
        let shared = Arc::clone(&self.shared);
        // A pipe would look empty or full whenever the task has spent tokio's budget.
        let future = coop::unconstrained(run(Arc::clone(&shared)));
        let guarded = async move {
            let _guard = shared.shutdown.panic_guard(name);
            future.await;
        };
        self.tasks.push(Task::spawn(runtime, Box::pin(guarded)));
    }

    /// Completes a shutdown without the runtime's help, so that it also works in a destructor.
    pub(super) fn stop(self) -> Option<MemoryState> {
        drop(self.tasks);
        self.shared.stop_replication();
        // After a disk error, nothing more may be written.
        let has_failed = self.shared.shutdown.failure().is_some();
        if let Some(worker) = self.log_worker.lock().take().filter(|_| !has_failed) {
            // The queue is closed, so this does not wait. It has logged any error.
            let _ = run_log_thread(&self.shared, worker);
        }
        self.shared.finish_pending();
        self.shared.drop_all_connections();
        self.shared.into_memory_state()
    }
}

type BoxFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A task whose future is dropped together with this handle.
///
/// An aborted task would keep its connections and the data directory's lock until tokio runs again.
struct Task {
    future: Arc<Mutex<BoxFuture>>,
    handle: AbortHandle,
}

impl Task {
    fn spawn(runtime: &Handle, future: BoxFuture) -> Self {
        let future = Arc::new(Mutex::new(future));
        let weak = Arc::downgrade(&future);
        let task = runtime.spawn(poll_fn(move |cx| match weak.upgrade() {
            Some(future) => future.lock().as_mut().poll(cx),
            None => Poll::Ready(()),
        }));
        let handle = task.abort_handle();
        Self { future, handle }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
        // If the server is dropped on another thread, this waits for a poll in progress.
        *self.future.lock() = Box::pin(async {});
    }
}
