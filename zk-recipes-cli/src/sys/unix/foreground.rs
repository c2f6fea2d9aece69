//! Gives control of the terminal to a command that runs in a separate process group.
//!
//! The kernel stops a background process group that reads from the terminal or changes its
//! settings. The command's group is moved to the foreground only after it has been stopped in this
//! way. Moving it earlier would break pipelines such as `zk lock /a -- ./report | less`, where
//! `less` needs the terminal.

use std::fs::File;

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{self, Pid};

/// A guard that keeps another process group in the foreground. The original foreground group is
/// restored on drop.
#[derive(Debug)]
pub(super) struct ForegroundGuard {
    terminal: File,
    original_group: Pid,
    foreground_group: Pid,
}

impl ForegroundGuard {
    /// Moves `group` to the foreground. Fails unless this process is currently in the foreground.
    pub(super) fn new(group: Pid) -> nix::Result<Self> {
        let terminal = File::open("/dev/tty").map_err(|_| nix::Error::ENOTTY)?;
        let original_group = unistd::getpgrp();
        if unistd::tcgetpgrp(&terminal)? != original_group {
            return Err(nix::Error::EPERM);
        }
        unistd::tcsetpgrp(&terminal, group)?;
        Ok(Self {
            terminal,
            original_group,
            foreground_group: group,
        })
    }
}

impl Drop for ForegroundGuard {
    fn drop(&mut self) {
        // The shell may have given the terminal to another job in the meantime.
        if unistd::tcgetpgrp(&self.terminal) != Ok(self.foreground_group) {
            return;
        }
        // Calling `tcsetpgrp` from the background raises SIGTTOU, which would stop this process.
        let mut blocked = SigSet::empty();
        blocked.add(Signal::SIGTTOU);
        if blocked.thread_block().is_ok() {
            // Ignore errors: the terminal may have been closed.
            let _gone = unistd::tcsetpgrp(&self.terminal, self.original_group);
            let _unblocked = blocked.thread_unblock();
        }
    }
}
