//! Keeps CPU cores out of idle states during a measurement.
//!
//! A loopback request takes four times as long if the core that handles it has to wake up first. On
//! a lightly loaded machine, this happens unpredictably and makes the results noisy.
//!
//! This module runs a `SCHED_IDLE` busy loop on each core. The loop keeps the core awake, but runs
//! only when no other task is runnable. The results then match those from a busy machine.

use std::process::{Child, Command, Stdio};
use std::thread::available_parallelism;

use crate::error::{BenchResult, Context};

/// A set of idle-priority busy loops, one per core. Each runs in a child process that is killed on
/// drop.
pub(crate) struct IdleLoops(Vec<Child>);

impl IdleLoops {
    /// Starts the loops. Requires `chrt` from util-linux.
    pub(crate) fn start() -> BenchResult<Self> {
        let program =
            std::env::current_exe().with_context(|| "locate the current executable".into())?;
        let cores =
            available_parallelism().with_context(|| "determine the number of CPU cores".into())?;
        let mut loops = Self(Vec::new());
        for _ in 0..cores.get() {
            let mut command = Command::new("chrt");
            command.args(["--idle", "0"]).arg(&program).arg("spin");
            let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
            loops.0.push(child.with_context(|| "start chrt".into())?);
        }
        Ok(loops)
    }
}

impl Drop for IdleLoops {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // The child may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Runs a busy loop until the parent process exits or is killed.
pub(crate) fn spin() {
    #[cfg(unix)]
    let parent = std::os::unix::process::parent_id();
    #[cfg(unix)]
    while std::os::unix::process::parent_id() == parent {
        for _ in 0..100_000 {
            std::hint::spin_loop();
        }
    }
}
