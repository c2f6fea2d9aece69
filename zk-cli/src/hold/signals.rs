//! Signal handling for commands that hold a resource.
//!
//! The handlers are installed before the resource is acquired and stay active until exit.

use std::ffi::OsString;
use std::io;
use std::task::Poll;

use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::failure::Failure;

/// Signals that request a shutdown.
const SHUTDOWN_SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];
/// Signals that are forwarded to the child command, in addition to the shutdown signals.
///
/// SIGTSTP is included because it would otherwise stop `zk` and let the session expire. If the
/// forwarded signal stops the command, `zk` resumes it.
const FORWARDED_SIGNALS: [Signal; 5] = [
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGTSTP,
    Signal::SIGCONT,
];

/// A set of signal handlers. Once they are installed, the signals no longer terminate the process.
pub(crate) struct Signals {
    handled: Vec<(Signal, unix::Signal)>,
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
        let ignored = ignored_signal_mask();
        let not_ignored = signals
            .iter()
            .filter(|signal| ignored & (1 << (**signal as u32 - 1)) == 0);
        let handled = not_ignored.map(|signal| {
            let stream = unix::signal(SignalKind::from_raw(*signal as i32))?;
            Ok((*signal, stream))
        });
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

/// Returns a bitmask of the signals that were ignored when this process started. Bit 0 corresponds
/// to signal 1.
#[cfg(target_os = "linux")]
fn ignored_signal_mask() -> u64 {
    // Without `/proc`, assume that no signal is ignored.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.map_or(0, |bits| {
        u64::from_str_radix(bits.trim(), 16).unwrap_or_default()
    })
}

/// Returns an empty mask, because this platform does not expose the ignored signals.
#[cfg(not(target_os = "linux"))]
fn ignored_signal_mask() -> u64 {
    0
}
