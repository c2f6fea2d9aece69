//! The periodic tasks that maintain the data directory, on tokio's blocking thread pool.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use super::shared::Shared;
use crate::storage::format::Watermark;
use crate::storage::store::{Files, Job};
use crate::sync::Mutex;

/// A scrub pauses for [`SCRUB_PAUSE`] after this many bytes, which limits it to 5 MiB/s.
const SCRUB_BURST_BYTES: usize = 256 << 10;
const SCRUB_PAUSE: Duration = Duration::from_millis(50);

/// How often to check whether the log has gone idle.
const WATERMARK_INTERVAL: Duration = Duration::from_millis(100);
/// The watermark of a busy log is fsynced after this many intervals.
const WATERMARK_BUSY_INTERVALS: u32 = 10;

/// Purges and scrubs the data directory until shutdown.
pub(crate) async fn run(shared: Arc<Shared>, files: Arc<Files>) {
    let _guard = shared.shutdown.panic_guard("maintenance task");
    let both = async { tokio::join!(purge(&shared, Arc::clone(&files)), scrub(&shared, files)) };
    shared.shutdown.token().run_until_cancelled(both).await;
}

/// Fsyncs the watermark, rarely enough that the log's own fsyncs do not notice.
pub(crate) async fn sync_watermark(files: Arc<Files>) {
    let unsynced = || files.watermark().map_or(0, Watermark::unsynced);
    loop {
        for _ in 0..WATERMARK_BUSY_INTERVALS {
            let before = unsynced();
            tokio::time::sleep(WATERMARK_INTERVAL).await;
            if unsynced() == before {
                break;
            }
        }
        if unsynced() > 0 {
            let files = Arc::clone(&files);
            run_blocking("fsync", move || {
                files.watermark().into_iter().for_each(Watermark::sync)
            })
            .await;
        }
    }
}

/// Purges periodically, like Apache ZooKeeper's `DatadirCleanupManager`. Startup has just purged.
async fn purge(shared: &Shared, files: Arc<Files>) {
    let retain = shared.config.snap_retain_count;
    let interval = shared.config.purge_interval;
    if !interval.is_zero() {
        let purge = move || files.purge(retain);
        run_periodically("purge", interval, shared.has_threads(), purge).await;
    }
}

/// Scrubs the files and expires displaced ones periodically. Recovery has just read the newest.
async fn scrub(shared: &Arc<Shared>, files: Arc<Files>) {
    let (interval, reported) = (shared.config.scrub_interval, Mutex::new(BTreeSet::new()));
    let server = Arc::clone(shared);
    let scrub = move || {
        files.maintain_displaced();
        let mut unpaced = 0;
        let mut pace = |bytes| {
            unpaced += bytes;
            while unpaced >= SCRUB_BURST_BYTES && !server.shutdown.token().is_cancelled() {
                unpaced -= SCRUB_BURST_BYTES;
                if server.has_threads() {
                    std::thread::park_timeout(SCRUB_PAUSE);
                }
            }
            unpaced < SCRUB_BURST_BYTES
        };
        if files.scrub(&mut reported.lock(), &mut pace) {
            server.log.push([Job::ForceSnapshot]);
        }
    };
    run_periodically("scrub", interval, shared.has_threads(), scrub).await;
}

/// Runs `work` after every `interval`, measured from the start of the previous run.
async fn run_periodically(
    name: &str,
    interval: Duration,
    has_threads: bool,
    work: impl Fn() + Send + Sync + 'static,
) {
    let work = Arc::new(work);
    let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let work = Arc::clone(&work);
        if has_threads {
            run_blocking(name, move || work()).await;
        } else {
            work();
        }
    }
}

async fn run_blocking(name: &str, work: impl FnOnce() + Send + 'static) {
    // `spawn_blocking` panics if the OS cannot create a thread. Call it from a separate task so that
    // such a panic does not end the caller's loop.
    let task = tokio::spawn(async move { tokio::task::spawn_blocking(work).await });
    if !matches!(task.await, Ok(Ok(()))) {
        tracing::warn!(
            "failed to {name} the data directory: the task panicked or its thread could not be \
             spawned; retrying at the next interval"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn purge_keeps_running_on_schedule_after_panic() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let (sender, receiver) = channel();
        let start = Instant::now();
        let purge = move || {
            sender.send(start.elapsed()).unwrap();
            panic!("injected purge failure");
        };
        let purging = run_periodically("purge", hours(24), true, purge);
        let purging = tokio::time::timeout(hours(100), purging);
        assert!(
            purging.await.is_err(),
            "the purge loop should survive panics"
        );
        let times: Vec<_> = receiver.try_iter().collect();
        assert_eq!(times, [24, 48, 72, 96].map(hours));
    }
}
