//! A dedicated thread and runtime that keep a session running while the application's runtime is
//! blocked.
//!
//! The thread exits when the session ends. Shutting down the application's runtime ends the
//! session, just as it would without a dedicated thread. To detect the shutdown, a task on that
//! runtime holds a [`ShutdownGuard`]. Dropping the guard blocks until the close request has been
//! sent.

use std::convert::Infallible;
use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// How long to wait for the dedicated thread to exit when the application's runtime shuts down.
///
/// Sending the close request normally takes at most 100 ms, but a user-supplied stream may block
/// for longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct DedicatedThread(Runtime);

impl DedicatedThread {
    /// Creates the runtime without starting the thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the runtime cannot allocate its file descriptors.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Builder::new_current_thread().enable_all().build()?))
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.0.handle()
    }

    /// Spawns the thread and runs `session` until it completes or the calling runtime shuts down.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread cannot be spawned, in which case `session` never runs.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub(crate) fn run(self, session: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        let Self(runtime) = self;
        let (stop_sender, stop) = oneshot::channel::<Infallible>();
        let (done_sender, done) = oneshot::channel::<Infallible>();
        let (exit_sender, exited) = mpsc::channel::<Infallible>();
        let main_task = async move {
            // Dropped when the session ends.
            let _done_sender = done_sender;
            tokio::select! {
                biased;
                () = session => {}
                // Dropping the session future sends `closeSession`.
                _ = stop => {}
            }
        };
        thread::Builder::new()
            .name("zk-client".to_owned())
            .spawn(move || {
                runtime.block_on(main_task);
                // Do not wait for a slow DNS lookup whose result is no longer needed.
                runtime.shutdown_background();
                drop(exit_sender);
            })?;
        let guard = ShutdownGuard(Some((stop_sender, exited)));
        tokio::spawn(async move {
            // Resolves when the sender is dropped at the end of the session.
            let _ = done.await;
            guard.disarm();
        });
        Ok(())
    }
}

/// A guard that, when dropped, stops the session and waits for the dedicated thread to exit.
struct ShutdownGuard(Option<(oneshot::Sender<Infallible>, mpsc::Receiver<Infallible>)>);

impl ShutdownGuard {
    /// Drops the guard without waiting for the thread. Call this when the session has already
    /// ended.
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        if let Some((stop_sender, exited)) = self.0.take() {
            drop(stop_sender);
            if exited.recv_timeout(SHUTDOWN_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                tracing::warn!(
                    "timed out waiting for the client's dedicated thread to exit; continuing \
                     runtime shutdown"
                );
            }
        }
    }
}
