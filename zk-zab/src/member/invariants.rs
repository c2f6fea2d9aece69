//! Invariants of a member, checked after every input.
//!
//! All builds check the constant-time invariants that protect the log and the replica, because a
//! crash is safer than acknowledging or delivering the wrong transactions. Debug builds check the
//! rest, so every test that runs an ensemble also checks them. Two more checks run on each write:
//! the history rejects a zxid gap, and the disk tracker rejects a decreasing epoch.
//!
//! A violation is a bug in this crate. Invalid packets must end the role or the connection instead.

use super::{Core, Member, Phase, Role};
use crate::history::is_successor;

impl Member {
    pub(super) fn check_invariants(&self) {
        self.core.check_safety();
        if !cfg!(debug_assertions) {
            return;
        }
        let core = &self.core;
        let next = self.core.history.after(self.core.last_applied).next();
        assert!(
            next.is_none_or(|txn| is_successor(core.last_applied, txn.zxid)),
            "the next transaction to deliver does not follow {}",
            core.last_applied
        );
        assert!(
            core.next_leader.is_none() || matches!(self.phase, Phase::Draining),
            "the next leader is known, but the role has not ended"
        );
        let membership = &core.membership;
        assert!(
            membership
                .pending
                .iter()
                .all(|pending| pending.version() > membership.committed.version()),
            "the pending configuration is not later than the committed one"
        );
        if self.role() == Role::Looking {
            assert!(
                core.touched_sessions.is_empty(),
                "sessions are touched while the member is not serving"
            );
        } else {
            assert!(
                !core.may_have_lost_log,
                "serving with a log that may be incomplete"
            );
        }
        match &self.phase {
            Phase::Draining => assert!(!core.disk.is_idle(), "waiting for an idle disk"),
            Phase::Looking => assert!(core.disk.is_idle(), "voting with writes in flight"),
            Phase::Leading(leader) => leader.check_invariants(core),
            Phase::Learning(learner) => learner.check_invariants(core),
        }
    }
}

impl Core {
    fn check_safety(&self) {
        let durable = self.disk.durable();
        let planned = self.disk.planned();
        assert!(
            durable.accepted_epoch <= planned.accepted_epoch
                && durable.current_epoch <= planned.current_epoch
                && (durable == planned || !self.disk.is_idle()),
            "the durable state {durable:?} does not lead to the planned state {planned:?}"
        );
        // TRUNC may name a zxid that no transaction has, such as the start of an epoch. The disk
        // state and the replica then take that zxid, while the history ends before it.
        let last = self.history.last_zxid();
        let truncated = self.disk.last_truncation();
        assert!(
            planned.last_zxid == last || planned.last_zxid == truncated && last < truncated,
            "the history ends at {last}, but the log ends at {}",
            planned.last_zxid
        );
        let base = self.history.base_zxid();
        let applied = self.last_applied;
        assert!(
            base <= applied && applied <= last.max(truncated),
            "the last applied zxid {applied} is outside the history from {base} to {last}"
        );
    }
}
