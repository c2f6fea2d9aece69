//! The log thread and the snapshot thread, and the task that replaces both on paused time.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use super::disk_watchdog::{MAX_BULK_TIME, MAX_WRITE_TIME};
use super::log_writer::Worker;
use super::shared::Shared;
use super::shutdown::ShuttingDown;
use crate::engine::PeerEvent;
use crate::storage::store::{CHUNK_LIMIT, Job, SnapshotJob, next_batch};
use crate::sync::Mutex;

/// The minimum batch size for handing replies off to the backlog task, so that the log thread can
/// keep the disk busy. For smaller batches, waking the task costs more than sending the replies.
const MIN_HANDOFF_BATCH_TXNS: usize = 16;

impl Shared {
    /// Logs a warning if the disk has been busy with one job for too long.
    pub(super) fn warn_if_disk_is_slow(&self, busy_time: Option<Duration>) {
        const MESSAGE: &str = "slow fsync: the transaction log is delaying writes; check the disk, or move dataLogDir to a dedicated one";
        if let Some(elapsed) = busy_time.filter(|time| *time > self.config.fsync_warning_threshold)
            && self.log_limiter.should_log(MESSAGE, self.clock.now())
        {
            tracing::warn!(elapsed_ms = elapsed.as_millis() as u64, "{MESSAGE}");
        }
    }
}

/// Runs the queued jobs until the log is closed.
pub(crate) fn run_log_thread(shared: &Shared, mut worker: Worker) -> Result<(), ShuttingDown> {
    while shared.log.queue().refill(&mut worker.jobs) {
        run_batch(shared, &mut worker)?;
    }
    worker.close(&shared.hooks);
    Ok(())
}

/// Runs the queued jobs, and writes the snapshots that they start.
pub(crate) async fn run_log_task(
    shared: Arc<Shared>,
    worker: Arc<Mutex<Option<Worker>>>,
    snapshots: Receiver<SnapshotJob>,
) -> Result<(), ShuttingDown> {
    let queue = shared.log.queue();
    loop {
        poll_fn(|cx| queue.poll_ready(cx)).await;
        shared.hooks.wait_while_paused(&shared.shutdown).await;
        let mut worker = worker.lock();
        let worker = worker.as_mut().ok_or(ShuttingDown)?;
        queue.refill(&mut worker.jobs);
        while !worker.jobs.is_empty() {
            run_batch(&shared, worker)?;
            write_snapshots(&shared, snapshots.try_iter())?;
        }
    }
}

/// Runs the next job or batch of writes, and reports the result to the engine.
fn run_batch(shared: &Shared, worker: &mut Worker) -> Result<(), ShuttingDown> {
    shared.checkpoint()?;
    let (count, bytes, _) = next_batch(&worker.jobs);
    let is_bulk = worker.jobs.iter().take(count.max(1)).any(Job::is_bulk);
    let limit = if is_bulk {
        MAX_BULK_TIME
    } else {
        MAX_WRITE_TIME
    };
    let watch = shared.disk_watchdog.watch(limit);
    let event = worker.run_next(&shared.shutdown)?;
    drop(watch);
    let (elapsed, has_more) = shared.log.queue().on_job_done();
    shared.warn_if_disk_is_slow(elapsed);
    if let Some(quorum) = &shared.quorum {
        quorum.inbox.on_write_persisted(bytes);
    }
    shared.checkpoint()?;
    match event {
        Some(PeerEvent::Persisted(ticket)) if has_more && count >= MIN_HANDOFF_BATCH_TXNS => {
            shared.defer_persisted(ticket);
        }
        Some(event) => shared
            .with_engine(|engine, now| engine.on_peer_event(event, now, shared.clock.wall_ms()))?,
        None => {}
    }
    Ok(())
}

/// Writes snapshots, taking the engine lock for one chunk at a time.
pub(crate) fn write_snapshots(
    shared: &Shared,
    jobs: impl IntoIterator<Item = SnapshotJob>,
) -> Result<(), ShuttingDown> {
    for mut job in jobs {
        while !shared.shutdown.token().is_cancelled() {
            let start = Instant::now();
            let is_valid = job.encode(&shared.lock()?.engine, CHUNK_LIMIT);
            let watch = shared.disk_watchdog.watch(MAX_WRITE_TIME);
            if !is_valid || !job.write() {
                break;
            }
            drop(watch);
            // Stay busy at most 25% of the time, so that snapshots do not slow down writes.
            if shared.has_threads() && !job.is_behind_log() {
                std::thread::park_timeout(start.elapsed() * 3);
            }
        }
    }
    Ok(())
}
