//! The benchmarks behind the subcommands, and the [`Harness`] that they share.
//!
//! [`server`] measures servers, and [`sdk`] measures client libraries and recipes. [`warm_up`]
//! waits for throughput to stabilize.

pub(crate) mod sdk;
pub(crate) mod server;
pub(crate) mod warm_up;

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::error::{BenchResult, Context};
use crate::report::{Figures, Report};
use crate::server::{Programs, ServerKind};

/// The settings that all benchmarks have.
pub(crate) struct Harness {
    pub(crate) programs: Programs,
    /// The parent of the scratch directories.
    pub(crate) dir: PathBuf,
    /// The servers to measure, with `zk-server` first.
    pub(crate) kinds: Vec<ServerKind>,
    pub(crate) rounds: usize,
}

impl Harness {
    /// Creates a directory that is removed on drop.
    pub(crate) fn scratch(&self) -> BenchResult<TempDir> {
        let action = || format!("create a directory in {}", self.dir.display());
        tempfile::tempdir_in(&self.dir).with_context(action)
    }

    /// Returns the indices of `competitors` competitors for all rounds. The order is reversed after
    /// each round, so that none of them always runs first.
    fn turns(&self, competitors: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.rounds).flat_map(move |round| {
            (0..competitors).map(move |turn| match round % 2 {
                0 => turn,
                _ => competitors - 1 - turn,
            })
        })
    }

    /// Calls `measure` once per server in each round, passing it a new scratch directory.
    fn run_rounds(
        &self,
        mut measure: impl FnMut(ServerKind, &Path, &mut Figures) -> BenchResult<()>,
    ) -> BenchResult<Report> {
        self.programs.require(&self.kinds)?;
        let mut figures = Figures::default();
        for index in self.turns(self.kinds.len()) {
            eprintln!("measuring {}", self.kinds[index]);
            measure(self.kinds[index], self.scratch()?.path(), &mut figures)?;
        }
        Ok(figures.report())
    }
}
