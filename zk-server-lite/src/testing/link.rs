//! One direction of the simulated network between two members.

use std::collections::VecDeque;
use std::time::Duration;

use zk_zab::QuorumConnId;

use crate::runtime::inbox::Incoming;
use crate::state::Time;

/// A queue of messages in flight. Like TCP, it delays them but neither loses nor reorders them.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) is_partitioned: bool,
    pub(super) latency: Duration,
    in_flight: VecDeque<Packet>,
}

#[derive(Debug)]
struct Packet {
    sent_at: Time,
    /// The receiver's id for the quorum connection that carries the message, if any.
    conn_id: Option<QuorumConnId>,
    message: Incoming,
}

impl Link {
    pub(super) fn send(&mut self, now: Time, conn_id: Option<QuorumConnId>, message: Incoming) {
        self.in_flight.push_back(Packet {
            sent_at: now,
            conn_id,
            message,
        });
    }

    /// Returns when the next message arrives, unless a partition holds it back.
    pub(super) fn next_arrival(&self) -> Option<Time> {
        let next = self.in_flight.front().filter(|_| !self.is_partitioned)?;
        Some(next.sent_at + self.latency)
    }

    /// Removes the next message if it has arrived by `now`.
    pub(super) fn receive(&mut self, now: Time) -> Option<Incoming> {
        self.next_arrival().filter(|time| *time <= now)?;
        Some(self.in_flight.pop_front()?.message)
    }

    /// Discards the messages for a connection that the receiver has closed.
    pub(super) fn discard(&mut self, conn_id: QuorumConnId) {
        self.in_flight
            .retain(|message| message.conn_id != Some(conn_id));
    }

    /// Discards all messages, because the receiver has stopped.
    pub(super) fn clear(&mut self) {
        self.in_flight.clear();
    }
}
