//! The signals that a holding command handles, from before it queues to its end.

use std::ffi::OsString;
use std::io;
use std::task::Poll;

use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::failure::Failure;

/// Those that ask for the end.
const SHUTDOWN_SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];
/// What else means something to a command that runs. SIGTSTP is among them because it would stop this process, and let the session end;
/// a command that it stops is continued.
const FORWARDED_SIGNALS: [Signal; 5] = [
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGTSTP,
    Signal::SIGCONT,
];

/// Signals that do not end the process any more.
pub(crate) struct Signals {
    handled: Vec<(Signal, unix::Signal)>,
    /// The last one that came and asked for the end.
    shutdown_signal: Option<Signal>,
}

impl Signals {
    /// From now on, for something that is held while `command` runs; without one it has no words. One value serves from the queue to
    /// the release, so that no signal is lost in between. What this process was started to ignore, it and `command` go on to ignore: so
    /// work goes on that was started with `nohup`, or in the background of a script.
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
                "signals cannot be handled: {error}; nothing was acquired"
            ))
        });
        Ok(Self {
            handled: handled?,
            shutdown_signal: None,
        })
    }

    /// One that has come and asked for the end, also if it was passed on.
    pub(crate) fn shutdown_signal(&self) -> Option<Signal> {
        self.shutdown_signal
    }

    /// The next one that asks for the end. Others mean nothing before the command runs.
    ///
    /// # Cancellation
    /// Safe.
    pub(crate) async fn wait_for_shutdown(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if SHUTDOWN_SIGNALS.contains(&signal) {
                return signal;
            }
        }
    }

    /// The next one.
    ///
    /// # Cancellation
    /// Safe.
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

/// The signals that this process was started to ignore, a bit for each, from that of signal 1 up.
#[cfg(target_os = "linux")]
fn ignored_signal_mask() -> u64 {
    // Where there is no such file, all signals are handled.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.map_or(0, |bits| {
        u64::from_str_radix(bits.trim(), 16).unwrap_or_default()
    })
}

/// Here the system does not tell.
#[cfg(not(target_os = "linux"))]
fn ignored() -> u64 {
    0
}
