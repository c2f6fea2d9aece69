//! Benchmarks for servers.
//!
//! * [`compare`], [`lifecycle`]: the throughput, latency, startup time, memory use and recovery
//!   time of a standalone server.
//! * [`members`], [`member_join`], [`reconfig`]: ensembles, including how long a new member takes
//!   to join and a change pauses writes.
//! * [`snapshots`], [`data_files`]: snapshots and log growth under sustained writes.

pub(crate) mod compare;
mod data_files;
pub(crate) mod lifecycle;
mod member_join;
pub(crate) mod members;
mod reconfig;
pub(crate) mod snapshots;

use testkit::raw::four_letter;

use crate::error::{BenchError, BenchResult, Context as _};
use crate::server::Server;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the index of the leader in `members`.
pub(super) fn find_leader(members: &[Server]) -> BenchResult<usize> {
    for (index, member) in members.iter().enumerate() {
        let addr = member.target().addr;
        let reply = four_letter(addr, "srvr").with_context(|| format!("send srvr to {addr}"))?;
        if reply.contains("Mode: leader") {
            return Ok(index);
        }
    }
    Err(BenchError::Validation("the ensemble has no leader".into()))
}
