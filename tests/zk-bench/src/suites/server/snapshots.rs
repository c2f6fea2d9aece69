//! The `snapshots` subcommand, which shows whether snapshots keep up with sustained writes.
//!
//! It fills a large tree, overwrites its nodes through every server, and meanwhile observes the
//! [data files](super::data_files). It then kills all servers and times their recovery.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::data_files::DataFiles;
use super::lifecycle::ratio;
use crate::error::{BenchResult, Context, ensure};
use crate::load::workload::{LargeTree, Overwritten, Span};
use crate::report::Report;
use crate::server::{Fsync, Programs, Server, prepare_ensemble};
use crate::suites::Harness;

const MEGABYTE: usize = 1_000_000;
/// The writes stop early if the files of all servers exceed this size. That leaves room within
/// 10 GB for the snapshots that are in progress or are written during recovery.
const MAX_DISK_BYTES: u64 = 7_000_000_000;
/// How often the data files are inspected. This is the resolution of snapshot durations.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Benchmark parameters.
pub(crate) struct Plan {
    pub(crate) members: usize,
    pub(crate) megabytes: usize,
    pub(crate) duration: Duration,
}

pub(crate) fn run(harness: &Harness, plan: &Plan) -> BenchResult<Report> {
    harness.run_rounds(|kind, dir, figures| {
        let mut servers = prepare_ensemble(kind, dir, Fsync::On, plan.members)?;
        start_all(&mut servers, &harness.programs)?;
        let files = servers
            .iter()
            .map(|server| DataFiles::new(server.version_dir()));
        let mut files: Vec<_> = files.collect();

        let addr = servers[0].target().addr;
        let tree = LargeTree::create(addr, plan.megabytes * MEGABYTE, servers.len(), || {
            let mut stats = FileStats::default();
            stats.poll(&mut files)?;
            ensure!(
                !stats.is_disk_full(),
                "the tree does not fit in the disk space limit; reduce --megabytes"
            );
            Ok(())
        })?;

        let start = Instant::now();
        let (writes, stats) = overwrite(&tree, &servers, &mut files, plan.duration)?;
        let write_time = start.elapsed();
        if stats.is_disk_full() {
            eprintln!("{kind}: reached the disk space limit after {write_time:.0?} of writes");
        }

        servers.iter_mut().for_each(Server::crash);
        let start = Instant::now();
        start_all(&mut servers, &harness.programs)?;
        let recovery_ms = millis(start.elapsed());
        for server in &servers {
            writes
                .iter()
                .try_for_each(|write| write.verify(server.target().addr))?;
        }

        let mut add = |label: &str, value| figures.add(label, kind, value);
        add("duration of the writes, s", write_time.as_secs_f64());
        add(
            "writes/s",
            writes.iter().map(|write| write.sample.rate).sum(),
        );
        let latencies = writes.iter().filter_map(|write| write.sample.latency);
        let p99 = latencies
            .clone()
            .map(|latency| latency.p99)
            .fold(0.0, f64::max);
        let max = latencies.map(|latency| latency.max).fold(0.0, f64::max);
        add("write p99 on the slowest server, ms", p99 / 1e3);
        add("slowest write, ms", max / 1e3);
        add(
            "snapshots completed per server",
            ratio(stats.snapshots.len() as u64, servers.len()),
        );
        for duration in &stats.snapshots {
            add("snapshot duration, ms", millis(*duration));
        }
        add(
            "most log to replay on one server, MB",
            ratio(stats.max_replay_bytes, MEGABYTE),
        );
        add("recovery (until all servers serve reads), ms", recovery_ms);
        Ok(())
    })
}

fn start_all(servers: &mut [Server], programs: &Programs) -> BenchResult<()> {
    for server in &mut *servers {
        server.launch(programs)?;
    }
    servers
        .iter_mut()
        .try_for_each(|server| server.wait_until_serving("/"))
}

/// Writes through every server for `duration`, or until the disk space limit is reached.
fn overwrite(
    tree: &LargeTree,
    servers: &[Server],
    files: &mut [DataFiles],
    duration: Duration,
) -> BenchResult<(Vec<Overwritten>, FileStats)> {
    let span = Span {
        warm_up: Duration::ZERO,
        measure: duration,
    };
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (sender, finished) = mpsc::channel();
        for (index, server) in servers.iter().enumerate() {
            let (addr, sender) = (server.target().addr, sender.clone());
            // The send fails only if the run has already failed.
            scope.spawn(move || drop(sender.send(tree.overwrite(index, addr, span, stop))));
        }
        drop(sender);
        let mut observe = || {
            let (mut writes, mut stats) = (Vec::new(), FileStats::default());
            loop {
                match finished.recv_timeout(POLL_INTERVAL) {
                    Ok(result) => writes.push(result?),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return Ok((writes, stats)),
                }
                stats.poll(files)?;
                stop.store(stats.is_disk_full(), Ordering::Relaxed);
            }
        };
        let result = observe();
        stop.store(true, Ordering::Relaxed);
        result
    })
}

/// A summary of the observations of all servers' data files.
#[derive(Default)]
struct FileStats {
    /// The duration of each completed snapshot.
    snapshots: Vec<Duration>,
    max_replay_bytes: u64,
    max_disk_bytes: u64,
}

impl FileStats {
    fn poll(&mut self, servers: &mut [DataFiles]) -> BenchResult<()> {
        let mut disk_bytes = 0;
        for files in servers {
            let seen = files.poll(Instant::now());
            let seen = seen.with_context(|| "inspect a server's data files".into())?;
            self.snapshots.extend(seen.completed_snapshot);
            self.max_replay_bytes = self.max_replay_bytes.max(seen.replay_bytes);
            disk_bytes += seen.disk_bytes;
        }
        self.max_disk_bytes = self.max_disk_bytes.max(disk_bytes);
        Ok(())
    }

    fn is_disk_full(&self) -> bool {
        self.max_disk_bytes > MAX_DISK_BYTES
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
