//! A thread with a small runtime for the tasks of one session, so that they run while the threads of the user's runtime are blocked.
//!
//! The thread ends with the session. And the session ends with the runtime on which the client was started, as it does without a
//! thread of its own: a task there, the [`ShutdownGuard`], is dropped with that runtime, and waits until the server was told.

use std::convert::Infallible;
use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// How long a runtime that ends waits for the thread. To tell the server takes a tenth of a second at most; a stream of the user's own
/// may block for longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct DedicatedThread(Runtime);

impl DedicatedThread {
    /// # Errors
    /// When the system gives no descriptors for the runtime.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Builder::new_current_thread().enable_all().build()?))
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.0.handle()
    }

    /// Runs the session's tasks until `session` is over, or the runtime ends on which this is called.
    ///
    /// # Errors
    /// When the system gives no thread. Nothing runs then.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub(crate) fn run(self, session: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        let Self(runtime) = self;
        let (stop_sender, stop) = oneshot::channel::<Infallible>();
        let (done_sender, done) = oneshot::channel::<Infallible>();
        let (exit_sender, exited) = mpsc::channel::<Infallible>();
        let main_task = async move {
            // Dropped when the session is over.
            let _done_sender = done_sender;
            tokio::select! {
                biased;
                () = session => {}
                // The session says goodbye when it is dropped.
                _ = stop => {}
            }
        };
        thread::Builder::new()
            .name("zk-client".to_owned())
            .spawn(move || {
                runtime.block_on(main_task);
                // The look-up of a name may take its time, and nobody wants the answer.
                runtime.shutdown_background();
                drop(exit_sender);
            })?;
        let guard = ShutdownGuard(Some((stop_sender, exited)));
        tokio::spawn(async move {
            // Nothing is sent: the other end goes with the session.
            let _ = done.await;
            guard.disarm();
        });
        Ok(())
    }
}

/// Ends the session with the runtime on which it lives: the way to the thread, and the thread's end.
struct ShutdownGuard(Option<(oneshot::Sender<Infallible>, mpsc::Receiver<Infallible>)>);

impl ShutdownGuard {
    /// The session is over: there is nothing left to end.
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
                    "a session of its own thread takes long to end; its runtime does not wait"
                );
            }
        }
    }
}
