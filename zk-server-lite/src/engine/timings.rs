//! The durations that the engine measures, from the timestamps that its driver passes in.

use zk_proto::OpCode;
use zk_zab::{Member, Role};

use super::Engine;
use super::classify::is_write;
use crate::metrics::Distribution;
use crate::state::Time;

/// Server-wide duration statistics since startup or the last reset.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timings {
    pub(crate) read: Distribution,
    pub(crate) update: Distribution,
    pub(crate) quorum_ack: Distribution,
    pub(crate) propagation: Distribution,
    pub(crate) election: Distribution,
    pub(crate) follower_sync: Distribution,
    pub(crate) observer_sync: Distribution,
    pub(crate) unavailable: Distribution,
    /// The requests that completed on arrival, and that [`Engine::finish_batch`] has yet to time.
    untimed_reads: u32,
    untimed_updates: u32,
}

impl Timings {
    pub(super) fn record_request(&mut self, op: OpCode, received: Time, now: Time) {
        let (times, untimed) = if is_write(op) || op == OpCode::CREATE_SESSION {
            (&mut self.update, &mut self.untimed_updates)
        } else {
            (&mut self.read, &mut self.untimed_reads)
        };
        if received == now {
            *untimed = untimed.saturating_add(1);
        } else {
            times.add(now.since(received), now);
        }
    }
}

impl Engine {
    pub(crate) fn timings(&self) -> &Timings {
        &self.replica.clients.timings
    }

    /// Records the latency of the requests that completed in the batch that arrived at `received`.
    ///
    /// Time does not advance within a batch, so only the driver can time a request that never
    /// waits. `clock` is read once, and only if the batch had such a request.
    pub(crate) fn finish_batch(&mut self, received: Time, clock: impl Fn() -> Time) {
        let (timings, mut now) = (&mut *self.replica.clients.timings, None);
        for (times, untimed) in [
            (&mut timings.read, &mut timings.untimed_reads),
            (&mut timings.update, &mut timings.untimed_updates),
        ] {
            if *untimed > 0 {
                let now = *now.get_or_insert_with(&clock);
                times.add_many(now.since(received), std::mem::take(untimed), now);
            }
        }
    }

    /// Returns when this member last gained or lost a leader, or `None` on a standalone server.
    pub(crate) fn role_since(&self) -> Option<Time> {
        Some(self.quorum()?.phase_timer.role_since)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Election,
    /// Between an election and the broadcast phase, in either direction.
    Transition,
    Broadcast,
}

/// A timer for a member's elections, syncs and periods without a leader.
#[derive(Debug)]
pub(super) struct PhaseTimer {
    phase: Phase,
    phase_since: Time,
    /// When the member last entered or left the broadcast phase.
    role_since: Time,
}

impl PhaseTimer {
    pub(super) fn new(now: Time) -> Self {
        Self {
            phase: Phase::Election,
            phase_since: now,
            role_since: now,
        }
    }

    /// Records the duration of the phase that `zab` has left since the last call, if any.
    pub(super) fn observe(&mut self, zab: &Member, timings: &mut Timings, now: Time) {
        let role = zab.role();
        let phase = match role {
            Role::Looking if zab.is_electing() => Phase::Election,
            Role::Looking => Phase::Transition,
            _ => Phase::Broadcast,
        };
        if phase == self.phase {
            return;
        }
        let elapsed = now.since(std::mem::replace(&mut self.phase_since, now));
        match (std::mem::replace(&mut self.phase, phase), role) {
            (Phase::Election, _) => timings.election.add(elapsed, now),
            (Phase::Transition, Role::Following { .. }) => {
                if zab.is_observer() {
                    timings.observer_sync.add(elapsed, now);
                } else {
                    timings.follower_sync.add(elapsed, now);
                }
            }
            (Phase::Transition, _) => {}
            (Phase::Broadcast, _) => self.role_since = now,
        }
        if phase == Phase::Broadcast {
            let since = std::mem::replace(&mut self.role_since, now);
            timings.unavailable.add(now.since(since), now);
        }
    }
}
