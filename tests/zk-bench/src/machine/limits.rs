//! Measures the machine's raw loopback, disk and memory performance, without a server.
//!
//! Hardware performance depends on what else is running on the machine, so every comparison reports
//! these measurements along with its results.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::error::{BenchResult, Context};
use crate::sample::{Spread, latency_histogram, nanos_to_micros};

const SYNC_WRITE_BYTES: usize = 4096;
const MEMCPY_BLOCK_BYTES: usize = 64 << 20;
const PING_BYTES: usize = 100;
/// The size of the transaction log entry for a small write.
const LOG_ENTRY_BYTES: usize = 200;
/// Number of bytes to preallocate, by writing zeros, in the files used to measure fsync latency.
const PREALLOC_BYTES: u64 = 16 << 20;

/// One measurement of the machine's loopback, disk and memory performance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Median loopback round-trip time for 100 bytes between two threads, in microseconds.
    pub(crate) round_trip_us: f64,
    /// Median time to write and fsync 4 KiB in a preallocated (zero-filled) file, in microseconds.
    pub(crate) sync_zeroed_us: f64,
    /// Median time to append and fsync 4 KiB in a growing file, in microseconds.
    pub(crate) sync_growing_us: f64,
    /// Memory copy throughput for 64 MiB blocks, in GiB/s.
    pub(crate) memcpy_gib: f64,
}

impl Limits {
    /// Runs each measurement for about `duration`, using `dir` for temporary files.
    pub(crate) fn measure(dir: &Path, duration: Duration) -> BenchResult<Self> {
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(Self {
            round_trip_us: round_trip_us(duration)?,
            sync_zeroed_us: fsync_us(&dir.join("zeroed"), true, duration)?,
            sync_growing_us: fsync_us(&dir.join("growing"), false, duration)?,
            memcpy_gib: memcpy_gib_per_sec(duration),
        })
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "round_trip_us": self.round_trip_us,
            "sync_zeroed_us": self.sync_zeroed_us,
            "sync_growing_us": self.sync_growing_us,
            "memcpy_gib_per_s": self.memcpy_gib,
        })
    }
}

fn record(histogram: &mut Histogram<u64>, since: Instant) {
    histogram.saturating_record(u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX));
}

fn round_trip_us(duration: Duration) -> BenchResult<f64> {
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).with_context(|| "listen on loopback".into())?;
    let addr = listener
        .local_addr()
        .with_context(|| "get the listener's address".into())?;
    let mut client = TcpStream::connect(addr).with_context(|| "connect over loopback".into())?;
    let (mut server, _) = listener
        .accept()
        .with_context(|| "accept a loopback connection".into())?;
    client
        .set_nodelay(true)
        .and_then(|()| server.set_nodelay(true))
        .with_context(|| "set TCP_NODELAY".into())?;
    let echo = std::thread::spawn(move || {
        let mut bytes = [0; PING_BYTES];
        // Runs until the client closes the connection.
        while server.read_exact(&mut bytes).is_ok() && server.write_all(&bytes).is_ok() {}
    });
    let mut histogram = latency_histogram();
    let mut bytes = [7; PING_BYTES];
    let start = Instant::now();
    while start.elapsed() < duration {
        let sent = Instant::now();
        client
            .write_all(&bytes)
            .and_then(|()| client.read_exact(&mut bytes))
            .with_context(|| "ping over loopback".into())?;
        record(&mut histogram, sent);
    }
    drop(client);
    echo.join().expect("the echo thread cannot panic");
    Ok(nanos_to_micros(histogram.value_at_quantile(0.5)))
}

/// Creates a file, zero-filling its first [`PREALLOC_BYTES`] if `zeroed` is set.
fn create_file(path: &Path, zeroed: bool) -> BenchResult<File> {
    let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
    if zeroed {
        let action = || format!("write and fsync {}", path.display());
        let zeroes = vec![0; 1 << 20];
        for offset in (0..PREALLOC_BYTES).step_by(zeroes.len()) {
            file.write_all_at(&zeroes, offset).with_context(action)?;
        }
        file.sync_all().with_context(action)?;
    }
    Ok(file)
}

/// The median times for a set of concurrent fsyncs to complete, in microseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParallelFsync {
    /// Until a majority has completed. This is the lower bound on the write latency of an ensemble
    /// whose members share one disk.
    pub(crate) quorum_us: f64,
    /// Until all have completed.
    pub(crate) all_us: f64,
}

/// Repeatedly writes and fsyncs a small log entry in `files` preallocated files at the same time.
pub(crate) fn parallel_fsync(
    dir: &Path,
    files: usize,
    duration: Duration,
) -> BenchResult<ParallelFsync> {
    let paths: Vec<_> = (0..files)
        .map(|index| dir.join(format!("log-{index}")))
        .collect();
    let opened = paths.iter().map(|path| create_file(path, true));
    let opened: Vec<_> = opened.collect::<BenchResult<_>>()?;
    let (start_barrier, end_barrier) = (Barrier::new(files + 1), Barrier::new(files + 1));
    let stop = AtomicBool::new(false);
    let sync_loop = |file: &File| {
        let mut result = Ok(());
        let mut intervals = Vec::new();
        let mut offset = 0;
        loop {
            start_barrier.wait();
            if stop.load(Ordering::Relaxed) {
                return result.map(|()| intervals);
            }
            // After an error, skip the write but still wait on both barriers, or the other threads
            // would deadlock.
            if result.is_ok() {
                let start = Instant::now();
                let written = file.write_all_at(&[b'x'; LOG_ENTRY_BYTES], offset);
                result = written.and_then(|()| file.sync_data());
                intervals.push(start..Instant::now());
            }
            offset = (offset + LOG_ENTRY_BYTES as u64) % (PREALLOC_BYTES - LOG_ENTRY_BYTES as u64);
            end_barrier.wait();
        }
    };
    let results = std::thread::scope(|scope| {
        let threads = opened.iter().map(|file| scope.spawn(|| sync_loop(file)));
        let threads: Vec<_> = threads.collect();
        let start = Instant::now();
        loop {
            start_barrier.wait();
            end_barrier.wait();
            if start.elapsed() >= duration {
                break;
            }
        }
        stop.store(true, Ordering::Relaxed);
        start_barrier.wait();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.collect::<Vec<_>>()
    });
    let mut intervals = Vec::new();
    for result in results {
        let result = result.expect("the fsync threads cannot panic");
        let action = || format!("write and fsync files in {}", dir.display());
        intervals.push(result.with_context(action)?);
    }
    for path in paths {
        fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(ParallelFsync {
        quorum_us: median_completion_us(&intervals, files / 2 + 1),
        all_us: median_completion_us(&intervals, files),
    })
}

/// Returns the median time from the start of an iteration's first fsync until `count` of its fsyncs
/// have completed. `intervals` is indexed by file, then by iteration.
///
/// The threads take their own timestamps, so that the time spent at the barriers is not included.
fn median_completion_us(intervals: &[Vec<Range<Instant>>], count: usize) -> f64 {
    let times = (0..intervals[0].len()).filter_map(|iteration| {
        let concurrent = intervals.iter().map(|file| &file[iteration]);
        let start = concurrent.clone().map(|fsync| fsync.start).min()?;
        let mut ends: Vec<_> = concurrent.map(|fsync| fsync.end).collect();
        ends.sort_unstable();
        Some((ends[count - 1] - start).as_secs_f64() * 1e6)
    });
    Spread::of(times)
        .expect("at least one iteration ran")
        .median
}

fn fsync_us(path: &Path, zeroed: bool, duration: Duration) -> BenchResult<f64> {
    let file = create_file(path, zeroed)?;
    let action = || format!("write and fsync {}", path.display());
    let mut histogram = latency_histogram();
    let mut offset = 0;
    let start = Instant::now();
    while start.elapsed() < duration {
        let op_start = Instant::now();
        file.write_all_at(&[b'x'; SYNC_WRITE_BYTES], offset)
            .with_context(action)?;
        file.sync_data().with_context(action)?;
        record(&mut histogram, op_start);
        offset += SYNC_WRITE_BYTES as u64;
        if zeroed && offset >= PREALLOC_BYTES {
            // Wrap around to stay within the preallocated region.
            offset = 0;
        }
    }
    drop(file);
    fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
    Ok(nanos_to_micros(histogram.value_at_quantile(0.5)))
}

#[expect(
    clippy::cast_precision_loss,
    reason = "the number of bytes copied is far below 2^52"
)]
fn memcpy_gib_per_sec(duration: Duration) -> f64 {
    let from = vec![1_u8; MEMCPY_BLOCK_BYTES];
    let mut to = vec![0_u8; MEMCPY_BLOCK_BYTES];
    let mut copied = 0_usize;
    let start = Instant::now();
    while start.elapsed() < duration {
        to.copy_from_slice(std::hint::black_box(&from));
        std::hint::black_box(&mut to);
        copied += MEMCPY_BLOCK_BYTES;
    }
    copied as f64 / start.elapsed().as_secs_f64() / f64::from(1 << 30)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_is_timed_from_the_first_start_to_the_nth_end() {
        let origin = Instant::now();
        let at = |secs| origin + Duration::from_secs(secs);
        let intervals = [(1, 9), (2, 3), (3, 5)].map(|(start, end)| vec![at(start)..at(end); 2]);
        assert_eq!(median_completion_us(&intervals, 2), 4e6);
        assert_eq!(median_completion_us(&intervals, 3), 8e6);
    }

    #[test]
    fn measurements_are_positive_and_temp_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let limits = Limits::measure(dir.path(), Duration::from_millis(20)).unwrap();
        assert!(
            limits.round_trip_us > 0.0
                && limits.sync_zeroed_us > 0.0
                && limits.sync_growing_us > 0.0
        );
        assert!(limits.memcpy_gib > 0.0);
        let fsync = parallel_fsync(dir.path(), 3, Duration::from_millis(20)).unwrap();
        assert!(0.0 < fsync.quorum_us && fsync.quorum_us <= fsync.all_us);
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            0,
            "temporary files must be removed"
        );
    }
}
