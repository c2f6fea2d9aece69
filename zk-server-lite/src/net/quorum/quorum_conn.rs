//! Connections between a leader and a learner on the quorum port.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use zk_proto::Zxid;
use zk_proto::jute::put_ustring;
use zk_proto::quorum::{
    PacketDecoder, QuorumMessage, SNAPSHOT_SIGNATURE, SnapshotChunk, SnapshotDecoder,
};
use zk_zab::QuorumConnId;

use super::pending_handshakes::HandshakeSlot;
use super::streams::{PeerStream, ReadHalf, WriteHalf};
use crate::engine::PeerEvent;
use crate::runtime::inbox::{Inbox, Incoming};

/// Maximum payload size of the first packet on an inbound connection. The limit is small because
/// this packet only identifies the peer.
const MAX_HANDSHAKE_BYTES: usize = 4 << 10;
/// Minimum number of bytes to reserve when growing the read buffer.
///
/// The buffer grows when its spare capacity drops below `MIN_READ_CAPACITY_BYTES`.
const READ_BUFFER_BYTES: usize = 64 << 10;
const MIN_READ_CAPACITY_BYTES: usize = 4 << 10;
const MAX_MESSAGES_PER_WRITE: usize = 256;
/// How often to report a message that is still arriving, or that reading is paused.
const PARTIAL_MESSAGE_INTERVAL: Duration = Duration::from_millis(25);

/// Maximum size of the send queue, in bytes. At peak throughput, a leader sends this much data in a
/// few seconds.
///
/// If a learner's queue exceeds the limit, the learner is disconnected. The leader then resyncs it
/// from disk instead of buffering messages in memory.
const MAX_UNSENT_BYTES: usize = 128 << 20;
/// Estimated memory use of a message, excluding its transaction or request body.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

#[derive(Debug)]
enum Outgoing {
    Message(QuorumMessage),
    SnapshotChunk(Bytes),
    /// A deferred request to read the log. The writer task moves it to the member's inbox once all
    /// earlier output has been sent.
    ReadLog(Zxid, bool),
}

/// Returns the approximate memory use of `message` in bytes.
fn estimated_size(message: &QuorumMessage) -> usize {
    MESSAGE_OVERHEAD_BYTES
        + match message {
            QuorumMessage::Proposal(_, txn) | QuorumMessage::Inform(_, txn) => txn.len(),
            QuorumMessage::Request(request) => request.body.len(),
            _ => 0,
        }
}

/// The state of an inbound connection that has not completed its handshake. Holds the timeout and
/// the [`HandshakeSlot`].
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) timeout: Duration,
    pub(super) slot: HandshakeSlot,
}

#[derive(Debug)]
pub(super) struct QuorumConn {
    outgoing_tx: mpsc::UnboundedSender<Outgoing>,
    /// Estimated size of the messages in the send queue.
    unsent_bytes: Arc<AtomicUsize>,
    /// Signaled each time the member has consumed a snapshot chunk.
    chunk_ack_tx: mpsc::UnboundedSender<()>,
    reader: AbortHandle,
    writer: AbortHandle,
}

impl QuorumConn {
    /// Spawns the reader and writer tasks for a connection.
    ///
    /// Packet payloads are limited to `max_txn_bytes`. The read buffer grows only as data arrives.
    /// It is never preallocated based on the length in a packet header.
    ///
    /// Calls `on_closed` if the peer disconnects or violates the protocol.
    pub(super) fn start(
        conn_id: QuorumConnId,
        stream: PeerStream,
        handshake: Option<Handshake>,
        max_txn_bytes: usize,
        inbox: Arc<Inbox>,
        on_closed: impl Fn() + Clone + Send + 'static,
    ) -> Self {
        let (buffer, read_half, write_half) = stream.split();
        let (outgoing_tx, outgoing_rx) = mpsc::unbounded_channel();
        let (chunk_ack_tx, chunk_ack_rx) = mpsc::unbounded_channel();
        let (reader_inbox, on_reader_closed) = (Arc::clone(&inbox), on_closed.clone());
        let reader = tokio::spawn(async move {
            let result = read_loop(
                conn_id,
                read_half,
                buffer,
                handshake,
                max_txn_bytes,
                &reader_inbox,
                chunk_ack_rx,
            )
            .await;
            tracing::debug!(?conn_id, ?result, "quorum connection closed");
            on_reader_closed();
        });
        let unsent_bytes = Arc::new(AtomicUsize::new(0));
        let writer_unsent_bytes = Arc::clone(&unsent_bytes);
        let writer = tokio::spawn(async move {
            if let Err(error) = write_loop(
                conn_id,
                write_half,
                outgoing_rx,
                &writer_unsent_bytes,
                &inbox,
            )
            .await
            {
                tracing::debug!(?conn_id, %error, "failed to write to quorum connection");
                on_closed();
            }
        });
        Self {
            outgoing_tx,
            unsent_bytes,
            chunk_ack_tx,
            reader: reader.abort_handle(),
            writer: writer.abort_handle(),
        }
    }

    /// Queues `message` for sending.
    ///
    /// Returns `false` if the send queue is full, in which case the caller must close the
    /// connection.
    #[must_use]
    pub(super) fn send(&self, message: QuorumMessage) -> bool {
        let size = estimated_size(&message);
        let before = self.unsent_bytes.fetch_add(size, Ordering::Relaxed);
        // If the writer has exited, it has already called `on_closed`.
        let _ = self.outgoing_tx.send(Outgoing::Message(message));
        before <= MAX_UNSENT_BYTES
    }

    /// Defers a log read until all queued output has been sent. The request is then delivered to
    /// the member's inbox.
    pub(super) fn queue_read_log(&self, last_zxid: Zxid, allow_snapshot: bool) {
        let _ = self
            .outgoing_tx
            .send(Outgoing::ReadLog(last_zxid, allow_snapshot));
    }

    pub(super) fn send_snapshot_chunk(&self, chunk: Bytes) {
        let _ = self.outgoing_tx.send(Outgoing::SnapshotChunk(chunk));
    }

    pub(super) fn ack_snapshot_chunk(&self) {
        let _ = self.chunk_ack_tx.send(());
    }

    /// Closes the connection after the send queue has been flushed or `timeout` has elapsed,
    /// whichever comes first.
    pub(super) fn close(self, timeout: Duration) {
        self.reader.abort();
        let writer = self.writer.clone();
        tokio::spawn(async move {
            tokio::time::sleep(timeout).await;
            writer.abort();
        });
    }

    /// Closes the connection immediately, discarding unsent output.
    pub(super) fn abort(self) {
        self.reader.abort();
        self.writer.abort();
    }
}

async fn read_loop(
    conn_id: QuorumConnId,
    mut read_half: ReadHalf,
    mut buffer: BytesMut,
    mut handshake: Option<Handshake>,
    max_txn_bytes: usize,
    inbox: &Inbox,
    mut chunk_ack_rx: mpsc::UnboundedReceiver<()>,
) -> io::Result<()> {
    // Only the leader sends snapshots, and learners always initiate the connection. A snapshot is
    // therefore valid only on an outbound connection.
    let peer_is_leader = handshake.is_none();
    let mut decoder = PacketDecoder::new(if peer_is_leader {
        max_txn_bytes
    } else {
        MAX_HANDSHAKE_BYTES
    });
    let timeout = handshake.as_ref().map(|handshake| handshake.timeout);
    let deadline = Instant::now() + timeout.unwrap_or_default();
    let mut snapshot: Option<SnapshotDecoder> = None;
    let report_partial = || inbox.push(Incoming::Event(PeerEvent::PartialMessage(conn_id)));
    let mut last_report = Instant::now();
    loop {
        if let Some(snapshot_decoder) = &mut snapshot {
            match snapshot_decoder
                .decode(&mut buffer)
                .map_err(io::Error::other)?
            {
                Some(SnapshotChunk::Records(chunk)) => {
                    inbox.push(Incoming::SnapshotChunk(conn_id, chunk));
                    // Wait for the acknowledgment, so that only one chunk is in memory at a time.
                    chunk_ack_rx.recv().await;
                    continue;
                }
                Some(SnapshotChunk::End) => {
                    snapshot = None;
                    continue;
                }
                None => {}
            }
        } else if let Some(packet) = decoder.decode(&mut buffer).map_err(io::Error::other)? {
            let message = QuorumMessage::from_packet(&packet).map_err(io::Error::other)?;
            if handshake.take().is_some() {
                decoder = PacketDecoder::new(max_txn_bytes);
            }
            if matches!(message, QuorumMessage::Snap(_)) {
                if !peer_is_leader {
                    return Err(io::Error::other("unexpected SNAP from a learner"));
                }
                snapshot = Some(SnapshotDecoder::default());
            }
            inbox.push(Incoming::Event(PeerEvent::Message(conn_id, message)));
            continue;
        }
        if !buffer.is_empty()
            && handshake.is_none()
            && last_report.elapsed() >= PARTIAL_MESSAGE_INTERVAL
        {
            last_report = Instant::now();
            report_partial();
        }
        inbox.wait_for_capacity().await;
        // The leader must not time out while this member's own disk keeps it from reading.
        while peer_is_leader
            && tokio::time::timeout(PARTIAL_MESSAGE_INTERVAL, inbox.wait_for_disk_capacity())
                .await
                .is_err()
        {
            report_partial();
        }
        // Read in large blocks. With small reads, each snapshot chunk would contain only one node.
        // Grow the buffer only when it is nearly full, because the old allocation cannot be freed
        // while messages still refer to it.
        if buffer.capacity() - buffer.len() < MIN_READ_CAPACITY_BYTES {
            buffer.reserve(READ_BUFFER_BYTES.max(buffer.len()));
        }
        let read = read_half.read_buf(&mut buffer);
        let count = match &mut handshake {
            Some(Handshake { slot, .. }) => tokio::select! {
                read = read => read,
                () = tokio::time::sleep_until(deadline) => Err(io::ErrorKind::TimedOut.into()),
                () = slot.evicted() => Err(io::Error::other("handshake aborted to make room for a \
                    newer connection")),
            },
            None => read.await,
        };
        if count? == 0 {
            return Ok(());
        }
    }
}

async fn write_loop(
    conn_id: QuorumConnId,
    mut write_half: WriteHalf,
    mut outgoing_rx: mpsc::UnboundedReceiver<Outgoing>,
    unsent_bytes: &AtomicUsize,
    inbox: &Inbox,
) -> io::Result<()> {
    let (mut batch, mut buffer) = (Vec::new(), BytesMut::new());
    let (mut in_snapshot, mut batch_bytes) = (false, 0);
    while outgoing_rx
        .recv_many(&mut batch, MAX_MESSAGES_PER_WRITE)
        .await
        > 0
    {
        for item in batch.drain(..) {
            match item {
                Outgoing::Message(message) => {
                    if std::mem::take(&mut in_snapshot) {
                        put_ustring(&mut buffer, Some(SNAPSHOT_SIGNATURE));
                    }
                    batch_bytes += estimated_size(&message);
                    message.encode(&mut buffer);
                }
                Outgoing::ReadLog(last_zxid, allow_snapshot) => {
                    write_half.write_all(&buffer).await?;
                    buffer.clear();
                    write_half.flush().await?;
                    inbox.push(Incoming::ReadLog(conn_id, last_zxid, allow_snapshot));
                }
                Outgoing::SnapshotChunk(chunk) => {
                    in_snapshot = true;
                    write_half.write_all(&buffer).await?;
                    buffer.clear();
                    write_half.write_all(&chunk).await?;
                    inbox.push(Incoming::Event(PeerEvent::SnapshotProgress(conn_id)));
                }
            }
        }
        write_half.write_all(&buffer).await?;
        write_half.flush().await?;
        buffer.clear();
        unsent_bytes.fetch_sub(std::mem::take(&mut batch_bytes), Ordering::Relaxed);
    }
    write_half.shutdown().await
}
