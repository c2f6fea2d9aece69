//! A member without data joins an ensemble that has many nodes: how long that takes, and how much memory all members need then.
//!
//! The nodes are written once, by `zk-server` alone. Members of both kinds start with copies of its files.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::failure::{Outcome, Tried, demand};
use crate::procfs;
use crate::server::{FILES, Forcing, Kind, Programs, Server, prepare_ensemble};
use crate::workload;

/// Files with many nodes.
#[derive(Debug)]
pub(crate) struct Forest {
    files: PathBuf,
    /// The node that was created last.
    last: String,
}

/// What a member took.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Joined {
    /// From the start of its process until it has answered a read of the last node, in milliseconds.
    pub(crate) ms: f64,
    /// Resident memory of all members in MiB, at rest.
    pub(crate) resident_mib: f64,
}

impl Forest {
    /// Creates so many nodes of 100 bytes.
    pub(crate) fn plant(programs: &Programs, dir: &Path, nodes: usize) -> Outcome<Self> {
        programs.require(&[Kind::Ours])?;
        let (server, _) = Server::start(Kind::Ours, programs, dir, Forcing::On)?;
        let filled = workload::fill(server.target().addr, nodes)?;
        server.kill();
        Ok(Self {
            files: dir.join("data").join(FILES),
            last: filled.last,
        })
    }

    fn copy_to(&self, to: &Path) -> Outcome<()> {
        fs::create_dir_all(to).tried(|| format!("create {}", to.display()))?;
        let failed = || format!("copy {} to {}", self.files.display(), to.display());
        for entry in fs::read_dir(&self.files).tried(failed)? {
            let name = entry.tried(failed)?.file_name();
            let text = name.to_string_lossy();
            if text.starts_with("log.") || text.starts_with("snapshot.") {
                fs::copy(self.files.join(&name), to.join(&name)).tried(failed)?;
                // Otherwise the disk is still busy with it when it matters.
                let copy = File::open(to.join(&name));
                copy.and_then(|copy| copy.sync_all()).tried(failed)?;
            }
        }
        Ok(())
    }

    /// Starts an ensemble with these nodes, and then the first member, which has none.
    pub(crate) fn join(
        &self,
        kind: Kind,
        programs: &Programs,
        dir: &Path,
        members: usize,
    ) -> Outcome<Joined> {
        let mut started = prepare_ensemble(kind, dir, Forcing::On, members)?;
        let mut new = started.remove(0);
        for member in &started {
            self.copy_to(&member.files())?;
        }
        for member in &mut started {
            member.launch(programs)?;
        }
        for member in &mut started {
            member.serves(&self.last)?;
        }
        let begun = Instant::now();
        new.launch(programs)?;
        new.serves(&self.last)?;
        let ms = begun.elapsed().as_secs_f64() * 1e3;
        started.push(new);
        let mut resident = 0;
        for member in &started {
            if kind == Kind::Apache {
                collect_garbage(member.pid())?;
            }
            resident += procfs::resident(member.pid())?;
        }
        Ok(Joined {
            ms,
            resident_mib: mib(resident),
        })
    }
}

/// Has a Java process give back what it does not need.
fn collect_garbage(pid: u32) -> Outcome<()> {
    let mut command = Command::new("jcmd");
    command.args([&pid.to_string(), "GC.run"]);
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    let status = status.tried(|| "run jcmd, which comes with a JDK".into())?;
    demand!(status.success(), "jcmd GC.run ended with {status}");
    Ok(())
}

#[expect(
    clippy::cast_precision_loss,
    reason = "bytes of memory are far below 2^52"
)]
fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
