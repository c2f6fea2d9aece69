//! Heartbeats between `zk-zab` members, and the record of a peer's activity (B7).
//!
//! PINGs alone cannot tell a busy peer from a dead one: a PING waits behind a large packet, and the
//! sender cannot see that packet drain from the socket buffers. Both sides therefore send
//! heartbeats on their own schedule. A heartbeat shows that the sender is alive, and reports
//! whether it has made progress, so that a peer that is alive but stuck still times out.
//!
//! A few lost segments stall a TCP connection for longer than the peer timeout. A member therefore
//! also probes a quiet peer's election port, and ends an established role only if the silence
//! affects a quorum.

use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::{PacketKind, QuorumMessage, QuorumPacket};

use super::Core;

/// The packet type, far from Apache ZooKeeper's. Apache members never receive it.
const HEARTBEAT: PacketKind = PacketKind(0x7a6b);
/// A peer counts as quiet, and is probed, after this fraction of the time that makes it silent.
const QUIET_DIVISOR: u32 = 2;

/// Returns a heartbeat. Its zxid is 1 if the sender has made progress since the previous one.
pub(super) fn heartbeat(has_progress: bool) -> QuorumMessage {
    QuorumMessage::Other(QuorumPacket {
        kind: HEARTBEAT,
        zxid: Zxid(has_progress.into()),
        data: None,
        authinfo: None,
    })
}

/// Returns whether a heartbeat reports progress, or `None` if `message` is not a heartbeat.
pub(super) fn reported_progress(message: &QuorumMessage) -> Option<bool> {
    match message {
        QuorumMessage::Other(packet) if packet.kind == HEARTBEAT => Some(packet.zxid != Zxid(0)),
        _ => None,
    }
}

/// The latest activity of the peer on a quorum connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Activity {
    /// When anything last arrived from the peer.
    pub(super) last_recv: Duration,
    /// When the peer last did more than show that it is alive.
    pub(super) last_progress: Duration,
}

impl Activity {
    pub(super) fn at(now: Duration) -> Self {
        Self {
            last_recv: now,
            last_progress: now,
        }
    }

    /// Returns whether the peer has sent nothing for long enough to be probed.
    pub(super) fn is_quiet(&self, core: &Core, now: Duration) -> bool {
        let Some(silence) = core.timeouts.silence() else {
            return false;
        };
        now.saturating_sub(self.last_recv) >= silence / QUIET_DIVISOR
    }

    /// Returns whether the peer has sent nothing for the peer timeout.
    pub(super) fn is_silent(&self, core: &Core, now: Duration) -> bool {
        let Some(silence) = core.timeouts.silence() else {
            return false;
        };
        now >= core.pauses_until && core.has_timed_out(now, self.last_recv, silence)
    }

    pub(super) fn on_message(&mut self, now: Duration, message: &QuorumMessage) {
        self.last_recv = now;
        if reported_progress(message) != Some(false) {
            self.last_progress = now;
        }
    }
}
