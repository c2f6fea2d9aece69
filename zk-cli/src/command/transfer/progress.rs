//! How far a long command is, on a terminal.

use std::io::{self, IsTerminal};

use indicatif::{ProgressBar, ProgressStyle};

/// On standard error. Gone when it is dropped.
pub(super) struct Progress(ProgressBar);

impl Progress {
    /// Nothing is shown where nobody looks, or where it would stand between the lines that `writes_stdout` says there are.
    pub(super) fn new(total: Option<u64>, quiet: bool, writes_stdout: bool) -> Self {
        let would_interleave = writes_stdout && io::stdout().is_terminal();
        let bar = if quiet || !io::stderr().is_terminal() || would_interleave {
            ProgressBar::hidden()
        } else if let Some(total) = total {
            let style = ProgressStyle::with_template("{bar:40} {pos} of {len} nodes, {eta} left");
            ProgressBar::new(total).with_style(style.expect("it is well formed"))
        } else {
            let style = ProgressStyle::with_template("{spinner} {pos} nodes in {elapsed}");
            ProgressBar::new_spinner().with_style(style.expect("it is well formed"))
        };
        Self(bar)
    }

    pub(super) fn add(&self, nodes: usize) {
        self.0.inc(nodes as u64);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
