//! The peer thread of an ensemble member, which delivers its peers' messages to the engine.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};
use zk_proto::quorum::QuorumMessage;
use zk_zab::QuorumConnId;

use super::disk_watchdog::MAX_WRITE_TIME;
use super::inbox::Incoming;
use super::quorum_peer::QuorumIo;
use super::shared::Shared;
use super::shutdown::{Failure, ShuttingDown};
use crate::engine::{Budget, PeerEvent, SnapshotDecoder};
use crate::storage::format::{SnapshotWriter, StorageError};
use crate::storage::store::Job;

/// The maximum number of events to deliver before releasing the engine lock.
const MAX_EVENTS_PER_BATCH: usize = 64;

/// The maximum time the peer thread sleeps, regardless of the engine's next deadline.
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the peer thread, which delivers messages from other members to the engine.
///
/// The transport's tasks share `runtime`, so a message goes from its socket to the engine, and the
/// response back, without changing threads.
pub(crate) fn run_peer_thread(shared: &Arc<Shared>, runtime: Runtime) -> Result<(), ShuttingDown> {
    // Waking a task is cheaper than waking the future passed to `block_on`.
    let result = runtime.block_on(runtime.spawn(serve_peers(Arc::clone(shared))));
    // Do not wait for DNS lookups in flight. They can be slow and are no longer needed.
    runtime.shutdown_background();
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Delivers the incoming events to the engine, then ticks the engine if its deadline has passed.
fn dispatch_incoming(
    shared: &Shared,
    quorum: &QuorumIo,
    incoming: &mut VecDeque<Incoming>,
    snapshot: &mut Option<IncomingSnapshot>,
) -> Result<(), ShuttingDown> {
    while !incoming.is_empty() {
        let mut accepts = Vec::new();
        let (mut decoded, mut replaced) = (None, None);
        if let Some(Incoming::SnapshotChunk(conn_id, chunk)) = incoming.front() {
            // Decoding can be slow, so do it outside the engine lock.
            decoded = read_snapshot_chunk(shared, quorum, snapshot, *conn_id, chunk)?;
            incoming.pop_front();
        }
        shared.with_engine(|engine, now| {
            let is_expected = match &decoded {
                Some((PeerEvent::SnapshotReceived(conn_id, _), _)) => {
                    engine.expects_snapshot(*conn_id)
                }
                _ => true,
            };
            if is_expected && let Some((event, file)) = decoded.take() {
                shared.log.push(file.map(Job::StageSnapshot));
                engine.on_peer_event(event, now, shared.clock.wall_ms());
            }
            let budget = Budget::new(engine.work());
            for _ in 0..MAX_EVENTS_PER_BATCH {
                let is_chunk = matches!(incoming.front(), Some(Incoming::SnapshotChunk(..)));
                if is_chunk || budget.is_spent(engine.work()) {
                    break;
                }
                let Some(next) = incoming.pop_front() else {
                    break;
                };
                let event = match next {
                    Incoming::Event(event) => event,
                    Incoming::ConnectRequest(accept_id) => {
                        accepts.extend(
                            engine
                                .next_quorum_conn_id()
                                .map(|conn_id| (conn_id, accept_id)),
                        );
                        continue;
                    }
                    Incoming::ReadLog(conn_id, last_zxid, allow_snapshot) => {
                        shared
                            .log
                            .push([Job::ReadLog(conn_id, last_zxid, allow_snapshot)]);
                        continue;
                    }
                    Incoming::PortChanges(changes) => {
                        shared.port_changes.lock().extend(changes);
                        shared.poll_waker.wake();
                        continue;
                    }
                    Incoming::Failed(failure) => {
                        shared.shutdown.fail(failure);
                        continue;
                    }
                    Incoming::SnapshotChunk(..) => continue,
                };
                if let PeerEvent::Message(conn_id, QuorumMessage::Snap(zxid)) = &event {
                    let decoder = SnapshotDecoder::new(*zxid, shared.config.extended_types);
                    replaced = snapshot.replace(IncomingSnapshot {
                        conn_id: *conn_id,
                        decoder,
                        file: None,
                    });
                }
                engine.on_peer_event(event, now, shared.clock.wall_ms());
            }
        })?;
        drop(replaced);
        for (conn_id, accept_id) in accepts {
            quorum.peer.transport.accept(conn_id, accept_id);
        }
    }
    let abandoned = shared.with_engine(|engine, now| {
        let is_due = |deadline| deadline <= now;
        if engine.quorum_deadline().is_some_and(is_due) {
            engine.tick_quorum(now, shared.clock.wall_ms());
        }
        // Discard a partially received snapshot if either side has closed the connection.
        snapshot.take_if(|snapshot| !engine.expects_snapshot(snapshot.conn_id))
    })?;
    // Freeing a large tree can be slow, so do it outside the engine lock.
    drop(abandoned);
    Ok(())
}

/// A snapshot that is arriving from the leader.
struct IncomingSnapshot {
    conn_id: QuorumConnId,
    decoder: SnapshotDecoder,
    /// `None` before the first chunk, and without a data directory.
    file: Option<StagedFile>,
}

impl IncomingSnapshot {
    /// Writes without an fsync, which would delay this thread's heartbeats.
    fn write(&mut self, shared: &Shared, chunk: &[u8]) -> Result<(), StorageError> {
        let _watch = shared.disk_watchdog.watch(MAX_WRITE_TIME);
        if let (None, Some(files)) = (&self.file, shared.files.upgrade()) {
            self.file = Some(Box::new(files.stage_snapshot()?));
        }
        self.file.as_mut().map_or(Ok(()), |file| file.write(chunk))
    }
}

/// Decodes and stores one snapshot chunk. Returns the resulting event, and the file after the last
/// chunk. Returns `None` if no snapshot is expected on this connection.
fn read_snapshot_chunk(
    shared: &Shared,
    quorum: &QuorumIo,
    slot: &mut Option<IncomingSnapshot>,
    conn_id: QuorumConnId,
    chunk: &Bytes,
) -> Result<Option<(PeerEvent, Option<StagedFile>)>, ShuttingDown> {
    // Acknowledge first, so that the leader prepares the next chunk while this one is decoded.
    quorum.peer.transport.ack_snapshot_chunk(conn_id);
    let Some(mut snapshot) = slot.take_if(|snapshot| snapshot.conn_id == conn_id) else {
        return Ok(None);
    };
    if let Err(error) = snapshot.write(shared, chunk) {
        shared.shutdown.fail(Failure::Disk(error.to_string()));
        return Err(ShuttingDown);
    }
    Ok(Some(match snapshot.decoder.decode_chunk(chunk) {
        Ok(false) => {
            *slot = Some(snapshot);
            (PeerEvent::SnapshotProgress(conn_id), None)
        }
        Ok(true) => {
            let database = Box::new(snapshot.decoder.finish());
            (
                PeerEvent::SnapshotReceived(conn_id, database),
                snapshot.file,
            )
        }
        Err(error) => {
            tracing::error!(
                sid = quorum.peer.id.0,
                %error,
                "failed to decode the leader's snapshot; closing the connection"
            );
            (PeerEvent::QuorumDisconnected(conn_id), None)
        }
    }))
}

/// Delivers incoming events and ticks the quorum's timers, until shutdown.
pub(crate) async fn serve_peers(shared: Arc<Shared>) -> Result<(), ShuttingDown> {
    let quorum = shared
        .quorum
        .as_ref()
        .expect("only a member has a peer thread");
    let mut snapshot = None;
    let mut incoming = VecDeque::new();
    let (mut timer, mut timer_deadline) = (pin!(sleep(Duration::ZERO)), None);
    // Run the engine's startup work now. In a single-member ensemble, no incoming message would
    // ever trigger it.
    shared.with_engine(|engine, now| engine.run_pending(now, shared.clock.wall_ms()))?;
    loop {
        let deadline = shared.lock()?.engine.quorum_deadline();
        let now = shared.clock.now();
        let until = deadline.map_or(now + MAX_POLL_INTERVAL, |deadline| {
            deadline.min(now + MAX_POLL_INTERVAL)
        });
        if timer_deadline.replace(until) != Some(until) || timer.is_elapsed() {
            timer.as_mut().reset(Instant::now() + until.since(now));
        }
        if !quorum.inbox.wait(until, timer.as_mut()).await {
            // Read what has arrived before deciding that a peer is silent.
            tokio::task::yield_now().await;
        }
        if !shared.has_threads() {
            shared.hooks.wait_while_paused(&shared.shutdown).await;
        }
        let is_open = quorum.inbox.drain(&mut incoming);
        shared.checkpoint()?;
        if !is_open || shared.shutdown.token().is_cancelled() {
            return Ok(());
        }
        dispatch_incoming(&shared, quorum, &mut incoming, &mut snapshot)?;
    }
}

type StagedFile = Box<SnapshotWriter>;
