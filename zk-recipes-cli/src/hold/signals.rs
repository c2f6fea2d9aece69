//! Signal handling for commands that hold a resource.
//!
//! The handlers are installed before the resource is acquired and stay active until exit.

use std::ffi::OsString;
use std::io;
use std::task::Poll;

use crate::failure::Failure;
use crate::sys::{self, FORWARDED_SIGNALS, Signal, SignalStream};

/// Signals that request a shutdown.
const SHUTDOWN_SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];

/// A set of signal handlers. Once they are installed, the signals no longer terminate the process.
pub(crate) struct Signals {
    handled: Vec<(Signal, SignalStream)>,
    /// The most recent shutdown signal received.
    shutdown_signal: Option<Signal>,
}

impl Signals {
    /// Installs the signal handlers. `command` is the child command, or empty if there is none.
    ///
    /// Use the same `Signals` value from acquisition until release, so that no signal is lost in
    /// between.
    ///
    /// Signals that were ignored at startup stay ignored for both `zk` and `command`. This keeps
    /// the work running if it was started with `nohup` or as a background job in a script.
    pub(crate) fn install(command: &[OsString]) -> Result<Self, Failure> {
        let signals = if command.is_empty() {
            SHUTDOWN_SIGNALS.to_vec()
        } else {
            [&SHUTDOWN_SIGNALS[..], &FORWARDED_SIGNALS].concat()
        };
        let not_ignored = signals
            .into_iter()
            .filter(|signal| !sys::is_ignored(*signal));
        let handled = not_ignored.map(|signal| Ok((signal, sys::listen(signal)?)));
        let handled: io::Result<_> = handled.collect();
        let handled = handled.map_err(|error| {
            Failure::new(format!(
                "failed to install signal handlers: {error}; nothing was acquired"
            ))
        });
        Ok(Self {
            handled: handled?,
            shutdown_signal: None,
        })
    }

    /// Returns a set without handlers, which would outlast a test.
    #[cfg(test)]
    pub(super) fn none() -> Self {
        Self {
            handled: Vec::new(),
            shutdown_signal: None,
        }
    }

    /// Returns the most recent shutdown signal received, even if it was forwarded to the command.
    pub(crate) fn shutdown_signal(&self) -> Option<Signal> {
        self.shutdown_signal
    }

    /// Waits for a shutdown signal.
    ///
    /// Other signals are discarded, because they matter only while a child command runs.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_for_shutdown(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if SHUTDOWN_SIGNALS.contains(&signal) {
                return signal;
            }
        }
    }

    /// Waits for any of the handled signals to arrive.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            for (signal, stream) in &mut self.handled {
                if stream.poll_recv(cx).is_ready() {
                    if SHUTDOWN_SIGNALS.contains(signal) {
                        self.shutdown_signal = Some(*signal);
                    }
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}
