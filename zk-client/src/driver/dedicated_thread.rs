//! A thread with its own runtime, which runs a session independently of the application's runtime.

use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// How long to wait for the thread to close its session and exit.
///
/// That normally takes at most 100 ms, but an outage or a user-supplied stream may delay it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The runtime of a dedicated thread. It is `None` only while it is being dropped.
pub(crate) struct DedicatedThread(Option<Runtime>);

impl DedicatedThread {
    /// Creates the runtime without starting the thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the runtime cannot allocate its file descriptors.
    pub(crate) fn new() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    fn runtime(&self) -> &Runtime {
        self.0.as_ref().expect("only `drop` takes the runtime")
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.runtime().handle()
    }

    /// Spawns the thread, which shuts its runtime down once `main` has completed, and then
    /// drops the output of `main`.
    pub(crate) fn spawn(self, main: impl Future + Send + 'static) -> io::Result<ThreadHandle> {
        let (exit_sender, exited) = mpsc::channel();
        let builder = thread::Builder::new().name("zk-client".to_owned());
        let thread = builder.spawn(move || {
            let output = self.runtime().block_on(main);
            drop((self, output, exit_sender));
        })?;
        let id = thread.thread().id();
        Ok(ThreadHandle { id, exited })
    }

    /// Spawns the thread and runs `session` until it completes or the calling runtime shuts down.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub(crate) fn run(self, session: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        let (stop_sender, stop) = oneshot::channel();
        let thread = self.spawn(async move {
            tokio::select! {
                biased;
                () = session => {}
                // Dropping the session future sends `closeSession`.
                _ = stop => {}
            }
        })?;
        tokio::spawn(ShutdownGuard(Some((stop_sender, thread))).disarm_after_session());
        Ok(())
    }
}

impl Drop for DedicatedThread {
    fn drop(&mut self) {
        // Do not wait for a custom connector's blocking work, whose result is no longer needed.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Debug)]
pub(crate) struct ThreadHandle {
    pub(crate) id: thread::ThreadId,
    /// Disconnects when the thread exits.
    exited: mpsc::Receiver<!>,
}

impl ThreadHandle {
    /// Waits for the thread to exit. If the process exited first, its locks would outlive it by a
    /// session timeout.
    pub(crate) fn join(&self) {
        if thread::current().id() != self.id
            && self.exited.recv_timeout(SHUTDOWN_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            tracing::warn!("timed out waiting for the client's thread to close the session");
        }
    }
}

/// A guard that, when dropped, stops the session and waits for the dedicated thread to exit.
struct ShutdownGuard(Option<(oneshot::Sender<!>, ThreadHandle)>);

impl ShutdownGuard {
    async fn disarm_after_session(mut self) {
        if let Some((stop_sender, _)) = &mut self.0 {
            stop_sender.closed().await;
        }
        self.0 = None;
    }
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        if let Some((stop_sender, thread)) = self.0.take() {
            drop(stop_sender);
            thread.join();
        }
    }
}
