//! The log thread and the snapshot thread.

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use super::clock::wall_ms;
use super::disk_watchdog::{MAX_BULK_TIME, MAX_WRITE_TIME};
use super::log_writer::{LogWriter, Worker};
use super::shared::Shared;
use super::shutdown::ShuttingDown;
use crate::engine::PeerEvent;
use crate::storage::store::{CHUNK_LIMIT, Job, SnapshotJob, next_batch};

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
    let LogWriter::Thread(queue) = &shared.log else {
        unreachable!("only a threaded log writer has a log thread");
    };
    while queue.refill(&mut worker.jobs) {
        shared.hooks.checkpoint(&shared.shutdown)?;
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
        let (elapsed, has_more) = queue.on_job_done();
        shared.warn_if_disk_is_slow(elapsed);
        if let Some(quorum) = &shared.quorum {
            quorum.inbox.on_write_persisted(bytes);
        }
        shared.hooks.checkpoint(&shared.shutdown)?;
        match event {
            Some(PeerEvent::Persisted(ticket)) if has_more && count >= MIN_HANDOFF_BATCH_TXNS => {
                shared.defer_persisted(ticket);
            }
            Some(event) => {
                shared.with_engine(|engine, now| engine.on_peer_event(event, now, wall_ms()))?
            }
            None => {}
        }
    }
    worker.close(&shared.hooks);
    Ok(())
}

/// Writes snapshots until the log is closed, taking the engine lock for one chunk at a time.
pub(crate) fn run_snapshot_thread(
    shared: &Shared,
    jobs: Receiver<SnapshotJob>,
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
            if !job.is_behind_log() {
                std::thread::park_timeout(start.elapsed() * 3);
            }
        }
    }
    Ok(())
}
