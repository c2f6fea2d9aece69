//! Stand-ins that let the fixtures compile on Windows, where no test sends a signal.

/// The Unix signals that the tests send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are standard")]
pub enum Signal {
    SIGCONT,
    SIGINT,
    SIGKILL,
    SIGSTOP,
    SIGTERM,
}

/// Always panics.
#[track_caller]
pub fn send_signal(pid: u32, signal: Signal) {
    panic!("cannot send {signal:?} to process {pid}; this test needs `#[cfg(unix)]`");
}

/// Does nothing.
pub fn unignore_signals() {}

/// Returns `u64::MAX`, because handles have no practical limit.
#[must_use]
pub fn hard_fd_limit() -> u64 {
    u64::MAX
}

/// Always returns `false`.
#[must_use]
pub fn is_stopped(_pid: u32) -> bool {
    false
}

pub(crate) fn inode(_metadata: &std::fs::Metadata) -> u64 {
    unreachable!("a `LossyDisk` cannot be created on Windows")
}
