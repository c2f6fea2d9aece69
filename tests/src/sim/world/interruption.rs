//! Faults that come while a member takes a leader's history: that is when it has part of one thing and part of another.

use std::collections::BTreeSet;

use zk_proto::quorum::QuorumMessage;
use zk_zab::QuorumConnId;

use super::{MemberIndex, World};

/// What ends, or fails, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// The connection, after so many messages.
    Connection(u32),
    /// The leader, after so many messages.
    Leader(u32),
    /// The learner, after so many steps of its disk.
    Learner(u64),
    /// A write of the learner, after so many others.
    Write(u64),
}

/// What is planned, and what has come of it.
#[derive(Debug, Default)]
pub(super) struct Interruptions {
    next: Option<Interruption>,
    next_trunc_or_snap: Option<Interruption>,
    /// Where messages are counted.
    countdown: Option<(MemberIndex, QuorumConnId, Interruption)>,
    /// Connections of which nothing arrives any more.
    broken: BTreeSet<(MemberIndex, QuorumConnId)>,
    /// Who was interrupted last.
    last: Option<MemberIndex>,
}

impl Interruptions {
    /// A member starts, and counts its connections anew.
    pub(super) fn on_start(&mut self, member: MemberIndex) {
        self.broken.retain(|(to, _)| *to != member);
        self.countdown.take_if(|(to, ..)| *to == member);
    }
}

impl World {
    /// Interrupts the member that is next given a history, or none.
    pub fn interrupt_next_sync(&mut self, interruption: Option<Interruption>) {
        self.interruptions.next = interruption;
        self.interruptions.countdown = None;
        self.interruptions.last = None;
    }

    /// Interrupts the member that next has to forget something or gets an image. Few do.
    pub fn interrupt_next_trunc_or_snap(&mut self, interruption: Option<Interruption>) {
        self.interruptions.next_trunc_or_snap = interruption;
    }

    /// The member that was interrupted since the last call of [`interrupt_next_sync`](Self::interrupt_next_sync).
    #[must_use]
    pub fn interrupted(&self) -> Option<usize> {
        self.interruptions.last
    }

    /// Whether the connection or the leader has not ended yet that is to end.
    #[must_use]
    pub fn has_pending_interruption(&self) -> bool {
        self.interruptions.next.is_some() || self.interruptions.countdown.is_some()
    }

    /// Nothing that is on its way arrives any more on this connection.
    pub(super) fn drop_in_flight(&mut self, member: MemberIndex, conn_id: QuorumConnId) {
        self.interruptions.broken.insert((member, conn_id));
    }

    pub(super) fn is_broken(&self, member: MemberIndex, conn_id: QuorumConnId) -> bool {
        self.interruptions.broken.contains(&(member, conn_id))
    }

    /// Whether a member does not hear this any more.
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
