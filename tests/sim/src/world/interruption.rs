//! Fault injection during learner synchronization.
//!
//! While a learner is syncing, it holds a mix of old and new state.

use std::collections::BTreeSet;

use zk_proto::quorum::QuorumMessage;
use zk_server_lite::engine::PeerEvent;
use zk_zab::QuorumConnId;

use super::{Event, MemberIndex, World};

/// A fault that interrupts a learner sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// The connection drops after this many messages.
    Connection(u32),
    /// The leader crashes after this many messages.
    Leader(u32),
    /// The learner crashes after this many disk operations.
    Learner(u64),
    /// The learner completes this many fsyncs, and the next one fails.
    Write(u64),
}

/// Tracks scheduled sync interruptions and the connections and members that they have affected.
#[derive(Debug, Default)]
pub(super) struct Interruptions {
    next: Option<Interruption>,
    next_trunc_or_snap: Option<Interruption>,
    /// The connection that is about to be interrupted. The `Interruption` holds the number of
    /// messages left.
    countdown: Option<(MemberIndex, QuorumConnId, Interruption)>,
    /// Connections on which all further messages are dropped.
    broken: BTreeSet<(MemberIndex, QuorumConnId)>,
    /// The most recently interrupted member.
    last: Option<MemberIndex>,
}

impl Interruptions {
    /// Clears the state for a member that has restarted. This is needed because the new process
    /// reuses connection ids.
    pub(super) fn on_start(&mut self, member: MemberIndex) {
        self.broken.retain(|(to, _)| *to != member);
        self.countdown.take_if(|(to, ..)| *to == member);
    }
}

impl World {
    /// Schedules an interruption of the next learner sync. Passing `None` cancels a scheduled
    /// interruption.
    pub fn interrupt_next_sync(&mut self, interruption: Option<Interruption>) {
        self.interruptions.next = interruption;
        self.interruptions.countdown = None;
        self.interruptions.last = None;
    }

    /// Schedules an interruption of the next TRUNC or SNAP sync. These syncs are much rarer than
    /// DIFF syncs.
    pub fn interrupt_next_trunc_or_snap(&mut self, interruption: Option<Interruption>) {
        self.interruptions.next_trunc_or_snap = interruption;
    }

    /// Returns the member whose sync was most recently interrupted, if any. Calling
    /// [`interrupt_next_sync`](Self::interrupt_next_sync) resets this value.
    #[must_use]
    pub fn interrupted(&self) -> Option<usize> {
        self.interruptions.last
    }

    /// Returns whether a scheduled connection drop or leader crash is still pending.
    #[must_use]
    pub fn has_pending_interruption(&self) -> bool {
        self.interruptions.next.is_some() || self.interruptions.countdown.is_some()
    }

    /// Drops all messages still in flight to `member` on this connection.
    pub(super) fn drop_in_flight(&mut self, member: MemberIndex, conn_id: QuorumConnId) {
        self.interruptions.broken.insert((member, conn_id));
    }

    /// Breaks every quorum connection with a message in flight, even if its sender has closed it.
    pub(crate) fn drop_all_in_flight(&mut self) {
        for event in self.pending.values() {
            if let Event::Peer(member, _, PeerEvent::Message(conn_id, _)) = event {
                self.interruptions.broken.insert((*member, *conn_id));
            }
        }
    }

    pub(super) fn is_broken(&self, member: MemberIndex, conn_id: QuorumConnId) -> bool {
        self.interruptions.broken.contains(&(member, conn_id))
    }

    /// Counts `message` toward the scheduled interruption, and triggers the interruption if it is
    /// due. Returns `true` if `message` must be dropped.
    pub(super) fn interrupt_if_due(
        &mut self,
        member: MemberIndex,
        conn_id: QuorumConnId,
        message: &QuorumMessage,
    ) -> bool {
        let is_trunc_or_snap = matches!(message, QuorumMessage::Trunc(_) | QuorumMessage::Snap(_));
        let starts_sync = is_trunc_or_snap || matches!(message, QuorumMessage::Diff(_));
        let next_trunc_or_snap = self
            .interruptions
            .next_trunc_or_snap
            .take_if(|_| is_trunc_or_snap);
        let next = next_trunc_or_snap.or_else(|| self.interruptions.next.take_if(|_| starts_sync));
        if let Some(next) = next {
            self.interruptions.last = Some(member);
            match next {
                Interruption::Learner(steps) => {
                    let crash = self.random_crash();
                    self.crash_after_disk_steps(member, steps, crash);
                }
                Interruption::Write(writes) => self.fail_disk(member, writes),
                countdown => self.interruptions.countdown = Some((member, conn_id, countdown)),
            }
        }
        let countdown = self.interruptions.countdown.as_mut();
        let Some((_, _, interruption)) =
            countdown.filter(|(to, conn, _)| (*to, *conn) == (member, conn_id))
        else {
            return self.is_broken(member, conn_id);
        };
        if let Interruption::Connection(left) | Interruption::Leader(left) = interruption
            && *left > 0
        {
            *left -= 1;
            return false;
        }
        let crashes_leader = matches!(interruption, Interruption::Leader(_));
        self.interruptions.countdown = None;
        self.drop_in_flight(member, conn_id);
        match self.other_end(member, conn_id) {
            Some((leader, ..)) if crashes_leader => {
                let crash = self.random_crash();
                self.crash(leader, crash);
            }
            _ => self.close(member, conn_id),
        }
        true
    }
}
