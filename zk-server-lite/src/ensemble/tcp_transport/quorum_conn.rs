//! `QuorumConn`: a connection between the quorum ports of a leader and a learner.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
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
use crate::ensemble::inbox::{Inbox, Incoming};
use crate::pipeline::PeerEvent;

/// The longest data of the first packet of somebody who has dialled, which only says who it is.
const MAX_HANDSHAKE_BYTES: usize = 4 << 10;
/// How much is read at once, and with how little room it is still worth a system call.
const READ_BUFFER_BYTES: usize = 64 << 10;
const MIN_READ_CAPACITY_BYTES: usize = 4 << 10;
/// How many messages are written at once.
const MAX_MESSAGES_PER_WRITE: usize = 256;

/// How many bytes may wait for the other side: some seconds of what a leader sends at most. A learner that is further behind is synchronised again from
/// the disk, which takes no memory.
const MAX_UNSENT_BYTES: usize = 128 << 20;
/// What a message takes beside its transaction or its request.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

#[derive(Debug)]
enum Outgoing {
    Message(QuorumMessage),
    SnapshotChunk(Bytes),
    /// Tells the member that all before it is sent.
    ReadLog(Zxid, bool),
}

/// How much memory a message takes.
fn estimated_size(message: &QuorumMessage) -> usize {
    MESSAGE_OVERHEAD_BYTES
        + match message {
            QuorumMessage::Proposal(_, txn) | QuorumMessage::Inform(_, txn) => txn.len(),
            QuorumMessage::Request(request) => request.body.len(),
            _ => 0,
        }
}

/// Somebody who has dialled, and not said yet who it is: for how long that may take, and its place among such.
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) timeout: Duration,
    pub(super) slot: HandshakeSlot,
}

#[derive(Debug)]
pub(super) struct QuorumConn {
    outgoing_tx: mpsc::UnboundedSender<Outgoing>,
    /// How many bytes wait.
    unsent_bytes: Arc<AtomicUsize>,
    /// Told for each piece of an image that the member has read.
    chunk_ack_tx: mpsc::UnboundedSender<()>,
    reader: AbortHandle,
    writer: AbortHandle,
}

impl QuorumConn {
    /// No packet has more data than the longest transaction. Room is made for what has come, and not for what is announced.
    ///
    /// `on_closed` is called if the other side ends it, or does not keep to the protocol.
    pub(super) fn start(
        conn_id: QuorumConnId,
        stream: TcpStream,
        handshake: Option<Handshake>,
        max_txn_bytes: usize,
        inbox: Arc<Inbox>,
        on_closed: impl Fn() + Clone + Send + 'static,
    ) -> Self {
        let (read_half, write_half) = stream.into_split();
        let (outgoing_tx, outgoing_rx) = mpsc::unbounded_channel();
        let (chunk_ack_tx, chunk_ack_rx) = mpsc::unbounded_channel();
        let (reader_inbox, on_reader_closed) = (Arc::clone(&inbox), on_closed.clone());
        let reader = tokio::spawn(async move {
            let result = read_loop(
                conn_id,
                read_half,
                handshake,
                max_txn_bytes,
                &reader_inbox,
                chunk_ack_rx,
            )
            .await;
            tracing::debug!(?conn_id, ?result, "a quorum port hung up");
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
                tracing::debug!(?conn_id, %error, "a quorum port takes nothing more");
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

    /// False if too much waits already: the connection has to end.
    #[must_use]
    pub(super) fn send(&self, message: QuorumMessage) -> bool {
        let size = estimated_size(&message);
        let before = self.unsent_bytes.fetch_add(size, Ordering::Relaxed);
        // A writer that has ended has told so.
        let _ = self.outgoing_tx.send(Outgoing::Message(message));
        before <= MAX_UNSENT_BYTES
    }

    /// The member may read on in its log once everything is sent.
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

    /// Ends it once everything is sent, or this time is over.
    pub(super) fn close(self, timeout: Duration) {
        self.reader.abort();
        let writer = self.writer.clone();
        tokio::spawn(async move {
            tokio::time::sleep(timeout).await;
            writer.abort();
        });
    }

    /// Ends it now.
    pub(super) fn abort(self) {
        self.reader.abort();
        self.writer.abort();
    }
}

async fn read_loop(
    conn_id: QuorumConnId,
    mut read_half: OwnedReadHalf,
    mut handshake: Option<Handshake>,
    max_txn_bytes: usize,
    inbox: &Inbox,
    mut chunk_ack_rx: mpsc::UnboundedReceiver<()>,
) -> io::Result<()> {
    // Learners dial their leader, and only a leader sends an image.
    let peer_is_leader = handshake.is_none();
    let mut decoder = PacketDecoder::new(match peer_is_leader {
        true => max_txn_bytes,
        false => MAX_HANDSHAKE_BYTES,
    });
    let timeout = handshake.as_ref().map(|handshake| handshake.timeout);
    let deadline = Instant::now() + timeout.unwrap_or_default();
    let mut snapshot: Option<SnapshotDecoder> = None;
    let mut buffer = BytesMut::new();
    loop {
        if let Some(snapshot_decoder) = &mut snapshot {
            match snapshot_decoder
                .decode(&mut buffer)
                .map_err(io::Error::other)?
            {
                Some(SnapshotChunk::Records(chunk)) => {
                    inbox.push(Incoming::SnapshotChunk(conn_id, chunk));
                    // There is only one in memory.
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
                    return Err(io::Error::other("a learner sends an image"));
                }
                snapshot = Some(SnapshotDecoder::default());
            }
            inbox.push(Incoming::Event(PeerEvent::Message(conn_id, message)));
            continue;
        }
        inbox.wait_for_capacity().await;
        if peer_is_leader {
            inbox.wait_for_disk_capacity().await;
        }
        // Otherwise few bytes come at a time, and each piece of an image has one node. What is left is used first: messages that are kept share it.
        if buffer.capacity() - buffer.len() < MIN_READ_CAPACITY_BYTES {
            buffer.reserve(READ_BUFFER_BYTES.max(buffer.len()));
        }
        let read = read_half.read_buf(&mut buffer);
        let count = match &mut handshake {
            Some(Handshake { slot, .. }) => tokio::select! {
                read = read => read,
                () = tokio::time::sleep_until(deadline) => Err(io::ErrorKind::TimedOut.into()),
                () = slot.evicted() => Err(io::Error::other("others need its place")),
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
    mut write_half: OwnedWriteHalf,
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
        buffer.clear();
        unsent_bytes.fetch_sub(std::mem::take(&mut batch_bytes), Ordering::Relaxed);
    }
    write_half.shutdown().await
}
