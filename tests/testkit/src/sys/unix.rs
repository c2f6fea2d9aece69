//! Signals and process states on Linux and macOS.

use std::process::Command;
use std::sync::Once;

pub use nix::sys::signal::Signal;
use nix::sys::signal::kill;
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
            if is_ignored(kind) {
                let _context = runtime.enter();
                // The handler stays installed after the signal stream and the runtime are dropped.
                drop(signal(kind).expect("failed to install a signal handler"));
            }
        }
        // Dropping the runtime would panic if the caller is in an async context.
        runtime.shutdown_background();
    });
}

/// Returns whether this process ignores a signal. Without procfs, assumes that it does not.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.map_or(Ok(0), |mask| u128::from_str_radix(mask.trim(), 16));
    mask.expect("SigIgn is hexadecimal") >> (kind.as_raw_value() - 1) & 1 == 1
}

/// Returns the hard limit on this process's open files.
#[must_use]
pub fn hard_fd_limit() -> u64 {
    rlimit::Resource::NOFILE.get_hard().unwrap_or(u64::MAX)
}

/// Returns whether the process exists and is not a zombie.
#[must_use]
pub fn is_running(pid: u32) -> bool {
    states(pid).iter().any(|state| *state != 'Z')
}

/// Returns whether all threads of the process are stopped or have exited.
#[must_use]
pub fn is_stopped(pid: u32) -> bool {
    states(pid).iter().all(|state| matches!(state, 'T' | 'Z'))
}

/// Returns the state of each thread on Linux, and of the whole process elsewhere.
fn states(pid: u32) -> Vec<char> {
    if !cfg!(target_os = "linux") {
        return ps("state", pid).chars().take(1).collect();
    }
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let state = |thread: std::fs::DirEntry| {
        // A thread that has just exited has no `stat` file. The state field follows the
        // parenthesized name.
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    };
    threads
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(state)
        .collect()
}

pub(crate) fn inode(metadata: &std::fs::Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::ino(metadata)
}

fn ps(column: &str, pid: u32) -> String {
    let output = Command::new("ps")
        .args(["-o", &format!("{column}="), "-p", &pid.to_string()])
        .output();
    String::from_utf8_lossy(&output.expect("failed to run ps").stdout)
        .trim()
        .to_owned()
}
