//! A terminal progress bar for long transfers and scans.

use std::io::{self, IsTerminal};

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar on stderr, cleared on drop.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Creates a progress bar, or a spinner if `total` is unknown.
    ///
    /// The bar is hidden if `quiet` is set or stderr is not a terminal. It is also hidden if the
    /// command writes to stdout and stdout is a terminal, because the bar would garble that output.
    pub(crate) fn new(total: Option<u64>, quiet: bool, writes_stdout: bool) -> Self {
        let would_interleave = writes_stdout && io::stdout().is_terminal();
        let bar = if quiet || !io::stderr().is_terminal() || would_interleave {
            ProgressBar::hidden()
        } else if let Some(total) = total {
            let style = ProgressStyle::with_template("{bar:40} {pos} of {len} nodes, {eta} left");
            ProgressBar::new(total).with_style(style.expect("the progress template is valid"))
        } else {
            let style = ProgressStyle::with_template("{spinner} {pos} nodes in {elapsed}");
            ProgressBar::new_spinner().with_style(style.expect("the progress template is valid"))
        };
        Self(bar)
    }

    pub(crate) fn add(&self, nodes: usize) {
        self.0.inc(nodes as u64);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
