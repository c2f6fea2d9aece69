//! Measures the *fsync floor*, the lower bound on the write latency of an ensemble whose members
//! share one disk.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::error::{BenchResult, Context};
use crate::sample::Spread;

/// The size of the transaction log entry for a small write.
const LOG_ENTRY_BYTES: usize = 200;
/// Number of bytes to preallocate, by writing zeros, in the files used to measure fsync latency.
const PREALLOC_BYTES: u64 = 16 << 20;

fn preallocate(path: &Path) -> BenchResult<File> {
    let action = || format!("preallocate {}", path.display());
    let mut file = File::create(path).with_context(action)?;
    let zeroes = vec![0; 1 << 20];
    for _ in (0..PREALLOC_BYTES).step_by(zeroes.len()) {
        file.write_all(&zeroes).with_context(action)?;
    }
    file.sync_all().with_context(action)?;
    Ok(file)
}

/// Repeatedly writes and fsyncs a small log entry in `files` preallocated files at the same time.
/// Returns the median time until a majority has completed, in microseconds.
pub(crate) fn floor_us(dir: &Path, files: usize, duration: Duration) -> BenchResult<f64> {
    let paths: Vec<_> = (0..files)
        .map(|index| dir.join(format!("log-{index}")))
        .collect();
    let opened = paths.iter().map(|path| preallocate(path));
    let opened: Vec<_> = opened.collect::<BenchResult<_>>()?;
    let (start_barrier, end_barrier) = (Barrier::new(files + 1), Barrier::new(files + 1));
    let stop = AtomicBool::new(false);
    let sync_loop = |mut file: &File| {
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
                let sought = file.seek(SeekFrom::Start(offset));
                let start = Instant::now();
                let written = sought.and_then(|_| file.write_all(&[b'x'; LOG_ENTRY_BYTES]));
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
    Ok(median_completion_us(&intervals, files / 2 + 1))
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
}
