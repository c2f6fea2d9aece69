//! Runs a server on dedicated threads.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;

use super::StartError;
use super::prepared::{MemoryState, Prepared};
use crate::admin;
use crate::net::client::connection::Handlers;
use crate::runtime::log_thread::{run_log_thread, write_snapshots};
use crate::runtime::peer_thread::run_peer_thread;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;
use crate::runtime::{backlog, maintenance, ticker};

/// The `zk-server` thread, which starts and joins the others.
pub(super) struct ServerThreads {
    thread: JoinHandle<Option<MemoryState>>,
    exit_rx: oneshot::Receiver<()>,
}

impl ServerThreads {
    /// Calls `prepare` on a new thread, and waits until the server accepts connections.
    pub(super) async fn spawn(
        prepare: impl FnOnce(&Handle) -> Result<Prepared, StartError> + Send + 'static,
    ) -> Result<(Self, Arc<Shared>), StartError> {
        let (ready_tx, ready_rx) = oneshot::channel();
        let (exit_tx, exit_rx) = oneshot::channel::<()>();
        let run = move || {
            let _exit_tx = exit_tx;
            let mut ready_tx = Some(ready_tx);
            // Sending fails if the future was dropped, which stops the server.
            let mut report = |result| ready_tx.take().is_some_and(|tx| tx.send(result).is_ok());
            let result = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .map_err(StartError::system("create the tokio runtime"))
                .and_then(|runtime| {
                    prepare(runtime.handle())?.run(runtime, |ready| report(Ok(ready)))
                });
            result.map_err(|error| report(Err(error))).ok().flatten()
        };
        let thread = std::thread::Builder::new().name("zk-server".to_owned());
        let thread = thread
            .spawn(run)
            .map_err(StartError::system("spawn the server thread"))?;
        let shared = ready_rx.await.map_err(|_| {
            StartError::system("start the server")(io::Error::other("the server thread panicked"))
        })??;
        Ok((Self { thread, exit_rx }, shared))
    }

    /// Waits until [`join`](Self::join) would not block.
    pub(super) async fn exited(&mut self) {
        // The sender is dropped when the thread exits, even on a panic.
        let _ = (&mut self.exit_rx).await;
    }

    /// Blocks until a shutdown is complete.
    pub(super) fn join(self) -> Option<MemoryState> {
        self.thread.join().ok().flatten()
    }
}

impl Prepared {
    /// Runs the server until shutdown, and returns its state if it has no data directory.
    ///
    /// The server stops at once if `on_ready` returns `false`.
    fn run(
        self,
        runtime: Runtime,
        on_ready: impl FnOnce(Arc<Shared>) -> bool,
    ) -> Result<Option<MemoryState>, StartError> {
        let Self {
            peer_runtime,
            shared,
            poller,
            http,
            auth,
            files,
            log_worker,
            snapshots,
        } = self;
        let mut threads = Vec::new();
        let spawn_all = || {
            if let Some(worker) = log_worker {
                threads.push(spawn(&shared, "zk-log", |shared| {
                    run_log_thread(shared, worker)
                })?);
            }
            if let Some(jobs) = snapshots {
                threads.push(spawn(&shared, "zk-snapshot", |shared| {
                    write_snapshots(shared, jobs)
                })?);
            }
            if let Some(runtime) = peer_runtime {
                threads.push(spawn(&shared, "zk-peers", |shared| {
                    run_peer_thread(shared, runtime)
                })?);
            }
            if let Some(http) = http {
                threads.push(spawn(&shared, "zk-http", |shared| {
                    http.run(shared);
                    Ok(())
                })?);
            }
            let (auth, worker) = auth;
            if let Some(worker) = worker {
                threads.push(spawn(&shared, "zk-auth", |_| {
                    worker.run();
                    Ok(())
                })?);
            }
            let on_word = admin::start(&shared, &runtime);
            let handlers = Handlers { on_word, auth };
            spawn(&shared, "zk-net", |shared| poller.run(shared, handlers))
        };
        let poller_thread = spawn_all();
        runtime.block_on(async {
            tokio::spawn(ticker::run(Arc::clone(&shared)));
            tokio::spawn(backlog::run(Arc::clone(&shared)));
            if let Some(files) = &files {
                tokio::spawn(maintenance::run(Arc::clone(&shared), Arc::clone(files)));
                if files.watermark().is_some() {
                    tokio::spawn(maintenance::sync_watermark(Arc::clone(files)));
                }
            }
            if poller_thread.is_err() || !on_ready(Arc::clone(&shared)) {
                shared.shutdown.trigger();
            }
            shared.shutdown.token().cancelled().await;
        });

        // Stop reading requests, then persist pending writes and send their replies while the
        // sockets are still open. A thread's panic guard has already reported any panic.
        shared.poll_waker.wake();
        let started = poller_thread.map(|thread| drop(thread.join()));
        shared.stop_replication();
        threads.into_iter().for_each(|thread| drop(thread.join()));
        shared.finish_pending();
        drop(runtime);
        shared.drop_all_connections();
        started?;
        Ok(shared.into_memory_state())
    }
}

/// Spawns a thread that shuts the server down if it panics.
fn spawn(
    shared: &Arc<Shared>,
    name: &'static str,
    run: impl FnOnce(&Arc<Shared>) -> Result<(), ShuttingDown> + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    let shared = Arc::clone(shared);
    let thread = std::thread::Builder::new().name(name.to_owned());
    let thread = thread.spawn(move || {
        let _guard = shared.shutdown.panic_guard(name);
        let (Ok(()) | Err(ShuttingDown)) = run(&shared);
    });
    thread.map_err(StartError::system("spawn a server thread"))
}
