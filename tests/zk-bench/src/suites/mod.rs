//! The benchmarks behind the subcommands, and the [`Harness`] that they share.
//!
//! [`compare`] measures servers, and [`sdk`] measures client libraries and recipes. [`warm_up`]
//! waits for throughput to stabilize.

pub(crate) mod compare;
pub(crate) mod sdk;
pub(crate) mod warm_up;

use std::path::PathBuf;

use tempfile::TempDir;

use crate::error::{BenchResult, Context};
use crate::server::{Fsync, Programs, ServerKind};

/// The settings that all benchmarks have.
#[derive(Clone)]
pub(crate) struct Harness {
    pub(crate) programs: Programs,
    /// The parent of the scratch directories.
    pub(crate) dir: PathBuf,
    /// The servers to measure, with `zk-server` first.
    pub(crate) kinds: Vec<ServerKind>,
    /// The modes in which to measure workloads that write.
    pub(crate) fsync_modes: Vec<Fsync>,
    pub(crate) rounds: usize,
}

impl Harness {
    /// Creates a directory that is removed on drop.
    pub(crate) fn scratch(&self) -> BenchResult<TempDir> {
        let action = || format!("create a directory in {}", self.dir.display());
        tempfile::tempdir_in(&self.dir).with_context(action)
    }

    /// Returns the indices of `competitors` competitors for all rounds.
    fn turns(&self, competitors: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.rounds).flat_map(move |round| turns_in(round, competitors))
    }
}

/// Returns the indices of `competitors` competitors for one round. The order is reversed after each
/// round, so that none of them always runs first.
fn turns_in(round: usize, competitors: usize) -> impl Iterator<Item = usize> {
    (0..competitors).map(move |turn| match round % 2 {
        0 => turn,
        _ => competitors - 1 - turn,
    })
}
