//! Lends the terminal to a command in a process group of its own.
//!
//! The system stops a background group that reads the terminal or changes its settings. It is given the terminal then, and not
//! before: in `zk lock /a -- ./report | less` it is `less` that needs it.

use std::fs::File;

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{self, Pid};

/// The terminal, while another group has it. Dropping this takes it back.
#[derive(Debug)]
pub(super) struct ForegroundGuard {
    terminal: File,
    original_group: Pid,
    foreground_group: Pid,
}

impl ForegroundGuard {
    /// Gives the terminal to `group`, if it is this process's to give.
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
        // A shell may have taken it for another job since.
        if unistd::tcgetpgrp(&self.terminal) != Ok(self.foreground_group) {
            return;
        }
        // Taken back from the background, which this signal would stop.
        let mut blocked = SigSet::empty();
        blocked.add(Signal::SIGTTOU);
        if blocked.thread_block().is_ok() {
            // A terminal that is gone needs no owner.
            let _gone = unistd::tcsetpgrp(&self.terminal, self.original_group);
            let _unblocked = blocked.thread_unblock();
        }
    }
}
