//! Peer connections on the election port.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use zk_proto::frame::{FrameDecoder, begin_frame, end_frame};
use zk_proto::quorum::{
    InitialMessage, MAX_NOTIFICATION_BYTES, Notification, ProtocolVersion, ServerId,
};

use super::TransportConfig;
use super::auth::{explain_invalid_frame, rejection_reason};
use super::diagnostics::check_settings;
use super::streams::{PeerStream, ReadHalf, WriteHalf, connect};
use crate::engine::PeerEvent;
use crate::runtime::inbox::{Inbox, Incoming};

/// A handle to an election connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct ElectionConn {
    /// The next notification to send. A newer notification replaces an unsent one.
    outgoing_tx: watch::Sender<Option<Notification>>,
    task: AbortHandle,
}

impl ElectionConn {
    /// Spawns the connection's task. Calls `on_closed` if the peer disconnects or an error occurs,
    /// with the reason if that was a TLS or SASL problem.
    pub(super) fn start(
        peer_id: ServerId,
        stream: PeerStream,
        settings: Bytes,
        inbox: Arc<Inbox>,
        on_closed: impl FnOnce(Option<String>) + Send + 'static,
    ) -> Self {
        let (outgoing_tx, outgoing_rx) = watch::channel(None);
        let is_outbound = stream.is_outbound;
        let (buffer, read_half, write_half) = stream.split();
        let task = tokio::spawn(async move {
            let result = tokio::select! {
                result = read_loop(peer_id, read_half, buffer, &settings, &inbox) => result,
                result = write_loop(write_half, &settings, outgoing_rx) => result,
            };
            tracing::debug!(peer_sid = peer_id.0, ?result, "election connection closed");
            on_closed(
                result
                    .err()
                    .and_then(|error| rejection_reason(&error, is_outbound)),
            );
        });
        Self {
            outgoing_tx,
            task: task.abort_handle(),
        }
    }

    pub(super) fn send(&self, notification: Notification) {
        self.outgoing_tx.send_replace(Some(notification));
    }
}

impl Drop for ElectionConn {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn read_loop(
    peer_id: ServerId,
    mut read_half: ReadHalf,
    mut buffer: BytesMut,
    settings: &[u8],
    inbox: &Inbox,
) -> io::Result<()> {
    let decoder = FrameDecoder::new(MAX_NOTIFICATION_BYTES);
    let mut is_first = true;
    loop {
        while let Some(frame) = decoder.decode(&mut buffer).map_err(|error| {
            explain_invalid_frame(&buffer).unwrap_or_else(|| io::Error::other(error))
        })? {
            match Notification::decode(&frame) {
                Ok(mut notification) => {
                    if let Some(config) = notification.config.as_mut().filter(|_| is_first) {
                        check_settings(peer_id, settings, config);
                    }
                    is_first = false;
                    inbox.push(Incoming::Event(PeerEvent::Vote(peer_id, notification)))
                }
                // Skip malformed notifications, as Apache ZooKeeper does. The peer may be running a
                // version that uses a different format.
                Err(error) => {
                    tracing::debug!(
                        peer_sid = peer_id.0,
                        %error,
                        "ignoring malformed election notification"
                    )
                }
            }
        }
        inbox.wait_for_capacity().await;
        if read_half.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}

async fn write_loop(
    mut write_half: WriteHalf,
    settings: &[u8],
    mut outgoing_rx: watch::Receiver<Option<Notification>>,
) -> io::Result<()> {
    let mut settings = Some(settings);
    while outgoing_rx.changed().await.is_ok() {
        let latest = outgoing_rx.borrow_and_update().clone();
        if let Some(mut notification) = latest {
            if let (Some(settings), Some(config)) = (settings.take(), &mut notification.config) {
                *config = [settings, config].concat().into();
            }
            let mut out = BytesMut::new();
            let mark = begin_frame(&mut out);
            notification.encode(&mut out);
            end_frame(&mut out, mark);
            write_half.write_all(&out).await?;
            write_half.flush().await?;
        }
    }
    // The `ElectionConn` was dropped, so this task is about to be aborted.
    std::future::pending().await
}

/// Connects to a peer's election port and sends the handshake that identifies this server.
///
/// C6: `announced` is the address in the peer's last handshake. It is used if the peer is not in
/// the configuration, or has moved.
pub(super) async fn connect_and_handshake(
    config: &TransportConfig,
    to: ServerId,
    announced: Option<(String, u16)>,
) -> io::Result<PeerStream> {
    let (ensemble, timeout) = (&config.ensemble, config.ensemble.connect_timeout);
    // The peer must prove the configured host name, wherever it claims to have moved.
    let configured_host = ensemble.member(to).map(|peer| &peer.host);
    let host = configured_host
        .or_else(|| announced.as_ref().map(|(host, _)| host))
        .cloned();
    let mut stream = match ensemble.member(to) {
        Some(peer) => connect(&peer.host, peer.election_port, timeout).await,
        None => Err(io::Error::other("the peer has no server.N line")),
    };
    if let (Err(_), Some((host, port))) = (&stream, announced) {
        stream = connect(&host, port, timeout).await.or(stream);
    }
    let handshake = InitialMessage {
        version: ProtocolVersion::V1,
        sid: ensemble.local.id,
        addresses: vec![ensemble.local.election_address()],
    };
    let mut out = BytesMut::new();
    handshake.encode(&mut out);
    config
        .initiate(stream?, host.unwrap_or_default(), out)
        .await
}

/// Reads the handshake of an inbound connection.
pub(super) async fn read_handshake(stream: &mut PeerStream) -> io::Result<InitialMessage> {
    // Read one byte at a time to avoid consuming a notification that follows the handshake.
    let mut buffer = BytesMut::new();
    loop {
        if let Some(handshake) = InitialMessage::decode(&mut buffer).map_err(io::Error::other)? {
            return Ok(handshake);
        }
        buffer.extend_from_slice(&[stream.io().read_u8().await?]);
    }
}
