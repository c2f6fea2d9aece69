//! Fuzzy snapshots, which are written in small steps while the server keeps serving.
//!
//! A snapshot must not outlive the history that it was taken from, or recovery would restore
//! discarded transactions. Two rules prevent this:
//!
//! * A step fails once the engine has started to replace its state.
//! * The store deletes the unfinished file before it truncates, replaces or reloads its files. This
//!   covers a snapshot whose last chunk was encoded just before the engine's decision.
//!
//! A failed snapshot is not fatal, because the log still contains every transaction.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use tokio::time::Instant;
use zk_proto::txn::SnapshotDigest;

use super::Files;
use crate::engine::{Engine, SnapshotEncoder};
use crate::state::Work;
use crate::storage::format::StorageError;

/// The maximum amount of tree data to copy before releasing the engine lock.
///
/// Copying a chunk takes tens of microseconds. A chunk can exceed this limit if it contains a very
/// large node.
pub(crate) const CHUNK_LIMIT: Work = Work {
    items: 400,
    bytes: 128 << 10,
};

/// A snapshot in progress. A store has at most one, and dropping it abandons the snapshot.
///
/// Call [`encode`](Self::encode) and [`write`](Self::write) in turn until either returns `false`.
#[derive(Debug)]
pub struct SnapshotJob {
    files: Arc<Files>,
    started: Instant,
    /// The encoder, and the generation of the state that it reads. `None` before the first step.
    encoder: Option<(SnapshotEncoder, u64)>,
    chunk: BytesMut,
    digest: Option<SnapshotDigest>,
    bytes_written: u64,
    is_durable: bool,
}

impl SnapshotJob {
    /// Starts a snapshot, unless one is in progress.
    pub(crate) fn start(files: &Arc<Files>) -> Option<Self> {
        let is_running = files.is_snapshot_running.swap(true, Ordering::AcqRel);
        (!is_running).then(|| Self {
            files: Arc::clone(files),
            started: Instant::now(),
            encoder: None,
            // Avoid allocating under the engine lock.
            chunk: BytesMut::with_capacity(2 * CHUNK_LIMIT.bytes as usize),
            digest: None,
            bytes_written: 0,
            is_durable: false,
        })
    }

    /// Returns the snapshot's zxid and uncompressed size, once it is complete and durable.
    #[cfg(feature = "http")]
    pub(crate) fn outcome(&self) -> Option<(zk_proto::Zxid, u64)> {
        let (encoder, _) = self.encoder.as_ref().filter(|_| self.is_durable)?;
        Some((encoder.zxid(), self.bytes_written))
    }

    /// Copies the next chunk out of the engine, without I/O. Returns `false` if the snapshot must
    /// be abandoned because the engine is replacing its state.
    pub fn encode(&mut self, engine: &Engine, limit: Work) -> bool {
        let (encoder, generation) = (self.encoder).get_or_insert_with(|| {
            (
                SnapshotEncoder::new(engine.tree()),
                engine.state_generation(),
            )
        });
        if engine.is_state_being_replaced() || *generation != engine.state_generation() {
            return false;
        }
        encoder.next_chunk(
            engine.tree(),
            engine.session_table(),
            limit,
            &mut self.chunk,
        );
        self.digest = engine.snapshot_digest();
        true
    }

    /// Writes the encoded chunk, and returns whether more chunks follow. Errors are logged.
    pub fn write(&mut self) -> bool {
        self.try_write().unwrap_or_else(|error| {
            // Do not make the next attempt wait for the log to grow.
            self.files.snapshot_bytes.store(0, Ordering::Release);
            self.files
                .metrics
                .snapshot_errors
                .fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                %error,
                "failed to write snapshot; the data is still safe in the transaction log"
            );
            false
        })
    }

    /// Returns whether the log has grown by more than the snapshot since the snapshot started.
    ///
    /// The caller should then stop pacing the snapshot, to bound what recovery has to replay.
    pub(crate) fn is_behind_log(&self) -> bool {
        self.files.log_bytes.load(Ordering::Relaxed) > self.bytes_written
    }

    fn try_write(&mut self) -> Result<bool, StorageError> {
        let (files, Some((encoder, _))) = (&self.files, &self.encoder) else {
            return Ok(true);
        };
        let mut slot = files.snapshot_writer.lock();
        let mut writer = match slot.take() {
            Some(writer) => writer,
            None if self.bytes_written == 0 => files.create_snapshot()?,
            None => return Ok(false),
        };
        writer.write(&self.chunk)?;
        self.bytes_written = writer.bytes_written();
        if !encoder.is_done() {
            *slot = Some(writer);
            return Ok(true);
        }
        writer.finish(encoder.zxid(), self.digest)?;
        self.is_durable = true;
        files
            .snapshot_bytes
            .store(self.bytes_written, Ordering::Release);
        let elapsed = self.started.elapsed();
        files.metrics.snapshot.add(elapsed);
        let took_ms = elapsed.as_millis() as u64;
        tracing::info!(zxid = %encoder.zxid(), bytes = self.bytes_written, took_ms, "wrote snapshot");
        Ok(false)
    }
}

impl Drop for SnapshotJob {
    fn drop(&mut self) {
        *self.files.snapshot_writer.lock() = None;
        self.files
            .is_snapshot_running
            .store(false, Ordering::Release);
    }
}
