//! Helpers for sending signals to child processes.

use std::sync::Once;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};

/// Sends a signal to a process.
///
/// # Panics
/// If the process does not exist.
#[track_caller]
pub fn send_signal(pid: u32, signal: Signal) {
    if let Err(error) = kill(Pid::from_raw(pid.cast_signed()), signal) {
        panic!("failed to send {signal} to process {pid}: {error}");
    }
}

/// Ensures that child processes start with the default handling of SIGHUP, SIGINT, SIGQUIT and
/// SIGTERM.
///
/// A test process that was started with `nohup`, or with `&` in a script, ignores some of these
/// signals. Its children would ignore them too, so a test that interrupts a child would hang.
/// `exec` resets handled signals to their defaults, so this function installs a no-op handler for
/// each ignored signal.
///
/// # Panics
/// If a handler cannot be installed.
pub fn unignore_signals() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Without procfs, assume that no signal is ignored.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else {
            return;
        };
        let mask = u128::from_str_radix(mask.trim(), 16).expect("SigIgn is hexadecimal");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime
            .enable_io()
            .build()
            .expect("failed to build a runtime");
        for kind in [
            SignalKind::hangup(),
            SignalKind::interrupt(),
            SignalKind::quit(),
            SignalKind::terminate(),
        ] {
            if mask >> (kind.as_raw_value() - 1) & 1 == 1 {
                let _context = runtime.enter();
                // The handler stays installed after the signal stream and the runtime are dropped.
                drop(signal(kind).expect("failed to install a signal handler"));
            }
        }
        // Dropping the runtime would panic if the caller is in an async context.
        runtime.shutdown_background();
    });
}

/// Returns whether all threads of the process are stopped or have exited. Always returns `true` if
/// procfs is not available.
pub(super) fn is_stopped(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().all(|thread| {
        // A thread that has just exited has no `stat` file. The state field follows the
        // parenthesized name.
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let state = stat.rsplit_once(") ");
        state.is_none_or(|(_, state)| state.starts_with(['T', 'Z']))
    })
}
