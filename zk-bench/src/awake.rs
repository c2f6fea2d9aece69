//! Keeps the cores from sleeping while something is measured.
//!
//! A request on the loopback takes four times as long when the core that answers it has to wake up first, and on a quiet
//! machine that changes from second to second. With an idle loop on each core (`SCHED_IDLE`: it runs only when nothing
//! else does) no core sleeps, and the figures are those of a machine that has work to do.

use std::process::{Child, Command, Stdio};
use std::thread::available_parallelism;

use crate::error::{BenchResult, Context};

/// One idle loop per core, each in a process of its own, until dropped.
pub(crate) struct IdleLoops(Vec<Child>);

impl IdleLoops {
    /// Starts the loops. `chrt` comes with util-linux.
    pub(crate) fn start() -> BenchResult<Self> {
        let program = std::env::current_exe().with_context(|| "find this program".into())?;
        let cores = available_parallelism().with_context(|| "count the cores".into())?;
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
            // One that has ended by itself needs no end.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The loop: ends with the process that started it, however that one ends.
pub(crate) fn spin() {
    let parent = std::os::unix::process::parent_id();
    while std::os::unix::process::parent_id() == parent {
        for _ in 0..100_000 {
            std::hint::spin_loop();
        }
    }
}
