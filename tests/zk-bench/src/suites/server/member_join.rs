//! Measures how long a new, empty member takes to join an ensemble that holds a large data tree.
//! Also measures the ensemble's memory use after the join.
//!
//! The tree is created once, on a standalone `zk-server`. That server's data files are then copied
//! to initialize both the `zk-server` ensemble and the Apache ZooKeeper ensemble.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use super::lifecycle::ratio;
use crate::error::{BenchResult, Context, ensure};
use crate::load::workload;
use crate::machine::procfs;
use crate::server::{Fsync, Programs, Server, ServerKind, VERSION_DIR, prepare_ensemble};

/// The snapshots and transaction logs of a large data tree.
#[derive(Debug)]
pub(crate) struct Dataset {
    data_dir: PathBuf,
    /// The path of the last node created.
    last_path: String,
}

/// The measurements taken when a new member joins an ensemble.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JoinResult {
    /// How long the new member took to catch up, in milliseconds. Measured from process start until
    /// the most recently created node can be read from that member.
    pub(crate) elapsed_ms: f64,
    /// The total resident memory of all members when idle, in MiB.
    pub(crate) resident_mib: f64,
}

impl Dataset {
    /// Creates a dataset of `nodes` nodes, each with 100 bytes of data.
    pub(crate) fn create(programs: &Programs, dir: &Path, nodes: usize) -> BenchResult<Self> {
        programs.require(&[ServerKind::Ours])?;
        let (server, _) = Server::start(ServerKind::Ours, programs, dir, Fsync::On)?;
        let filled = workload::fill(server.target().addr, nodes)?;
        server.kill();
        Ok(Self {
            data_dir: dir.join("data").join(VERSION_DIR),
            last_path: filled.last_path,
        })
    }

    fn copy_to(&self, to: &Path) -> BenchResult<()> {
        fs::create_dir_all(to).with_context(|| format!("create {}", to.display()))?;
        let action = || format!("copy {} to {}", self.data_dir.display(), to.display());
        for entry in fs::read_dir(&self.data_dir).with_context(action)? {
            let name = entry.with_context(action)?.file_name();
            let name_str = name.to_string_lossy();
            if name_str.starts_with("log.") || name_str.starts_with("snapshot.") {
                fs::copy(self.data_dir.join(&name), to.join(&name)).with_context(action)?;
                // Flush now so that writeback does not compete with the measurement.
                let copy = File::open(to.join(&name));
                copy.and_then(|copy| copy.sync_all()).with_context(action)?;
            }
        }
        Ok(())
    }

    /// Measures how long a member with no data takes to join a running ensemble.
    ///
    /// The other members are started first, each from a copy of this dataset.
    pub(crate) fn measure_join(
        &self,
        kind: ServerKind,
        programs: &Programs,
        dir: &Path,
        members: usize,
    ) -> BenchResult<JoinResult> {
        let mut servers = prepare_ensemble(kind, dir, Fsync::On, members)?;
        let mut joiner = servers.remove(0);
        for member in &servers {
            self.copy_to(&member.version_dir())?;
        }
        for member in &mut servers {
            member.launch(programs)?;
        }
        for member in &mut servers {
            member.wait_until_serving(&self.last_path)?;
        }
        let start = Instant::now();
        joiner.launch(programs)?;
        joiner.wait_until_serving(&self.last_path)?;
        let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
        servers.push(joiner);
        let mut resident = 0;
        for member in &servers {
            if kind == ServerKind::Apache {
                collect_garbage(member.pid())?;
            }
            resident += procfs::resident_bytes(member.pid())?;
        }
        Ok(JoinResult {
            elapsed_ms,
            resident_mib: ratio(resident, 1 << 20),
        })
    }
}

/// Forces a full garbage collection so that the JVM releases unused memory.
fn collect_garbage(pid: u32) -> BenchResult<()> {
    let mut command = Command::new("jcmd");
    command.args([&pid.to_string(), "GC.run"]);
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    let status = status.with_context(|| "run jcmd (requires a JDK)".into())?;
    ensure!(status.success(), "jcmd GC.run failed with {status}");
    Ok(())
}
