//! A simulated ensemble under client load.
//!
//! Invariants are checked continuously as time advances. Once all faults are cleared, the ensemble
//! must resume serving and its members must converge.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::format::memory::CrashMode;

use super::World;
use super::clients::{Client, SharedState};
use super::world::Layout;
use crate::tree_checks::Checks;

/// The time allowed for the ensemble to resume serving.
///
/// This is twice the sum of `initLimit` (the time to sync with a leader) and `syncLimit` (the time
/// to detect a failed peer).
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `work` and converts a panic into an error, so that a failed server assertion is reported
/// like any other violation.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| Some((*panic.downcast_ref::<&str>()?).to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

/// An ensemble, its clients and the invariant checkers.
pub(super) struct Scenario {
    pub(super) world: World,
    clients: Vec<Client>,
    clients_paused: bool,
    shared: SharedState,
    checks: Checks,
    leader: Option<usize>,
    pub(super) leader_changes: u64,
    /// Whether a majority of the voters has lost files (I26).
    pub(super) has_lost_majority: bool,
}

impl Scenario {
    /// Starts a new ensemble with three clients.
    pub(super) fn new(rng: &mut Rng, voters: usize, observers: usize) -> Self {
        Self::with_layout(rng, Layout { voters, observers }, false)
    }

    pub(super) fn with_layout(rng: &mut Rng, layout: Layout, reconfig_enabled: bool) -> Self {
        Self {
            has_lost_majority: false,
            world: World::with_layout(rng.u64(..), layout, reconfig_enabled),
            clients: (0..3).map(|id| Client::new(id, rng.u64(..))).collect(),
            clients_paused: false,
            shared: SharedState::default(),
            checks: Checks::default(),
            leader: None,
            leader_changes: 0,
        }
    }

    pub(super) fn replies(&self) -> u64 {
        self.shared.replies
    }

    /// Advances simulated time by `duration` while the clients run.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub(super) fn run_for(&mut self, duration: Duration) -> Result<(), String> {
        let deadline = self.world.now() + duration;
        while self.world.now() < deadline {
            let next = self.world.now() + Duration::from_micros(500);
            self.world.run_until(next);
            self.checks.check(&mut self.world)?;
            if let Some(reason) = self.world.unexpected_step_down() {
                return Err(reason.to_owned());
            }
            let leader = self.world.leader();
            if leader.is_some() && leader != self.leader {
                self.leader_changes += 1;
                self.leader = leader;
            }
            if self.clients_paused {
                continue;
            }
            for client in &mut self.clients {
                client.step(&mut self.world, &mut self.shared)?;
                client.check(self.checks.history())?;
            }
        }
        Ok(())
    }

    /// Pauses the clients until the next call to [`set_clients_busy`](Self::set_clients_busy).
    pub(super) fn pause_clients(&mut self) {
        self.clients_paused = true;
    }

    /// Unpauses the clients and sets whether they issue new requests.
    pub(super) fn set_clients_busy(&mut self, is_busy: bool) {
        self.clients_paused = false;
        for client in &mut self.clients {
            client.is_busy = is_busy;
        }
    }

    /// Returns whether every running member is serving and every client is connected or
    /// deliberately offline.
    pub(super) fn is_healthy(&self) -> bool {
        let engines = (0..self.world.members()).map(|member| self.world.engine(member));
        let mut clients = self.clients.iter();
        engines.flatten().all(|engine| engine.is_serving())
            && clients.all(Client::is_connected_or_offline)
    }

    /// Clears all network and disk faults and restarts stopped members.
    pub(super) fn recover(&mut self) {
        self.world.interrupt_next_sync(None);
        self.world.interrupt_next_trunc_or_snap(None);
        self.world.heal();
        self.recover_disks();
        self.start_all_except(None);
    }

    /// Starts every stopped member other than `except`.
    pub(super) fn start_all_except(&mut self, except: Option<usize>) {
        for member in 0..self.world.members() {
            if Some(member) != except && self.world.engine(member).is_none() {
                self.world.start(member);
            }
        }
    }

    pub(super) fn recover_disks(&mut self) {
        for member in 0..self.world.members() {
            self.world.heal_disk(member);
        }
    }

    /// Clears all faults, then checks that the ensemble recovers in time and that its members
    /// converge.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub(super) fn finish(&mut self) -> Result<(), String> {
        self.set_clients_busy(true);
        self.recover();
        let since = self.world.now();
        let deadline = since + RECOVERY_TIMEOUT;
        while !self.is_healthy()
            || !self
                .clients
                .iter()
                .all(|client| client.has_acked_write_since(since))
        {
            self.clients.iter_mut().for_each(Client::go_online);
            // A disk error that was already pending may have crashed a member since the last
            // `recover` call.
            self.recover();
            if self.world.now() > deadline {
                return Err(self.liveness_error());
            }
            self.run_for(Duration::from_millis(20))?;
        }
        self.run_for(Duration::from_millis(200))?;
        self.set_clients_busy(false);
        let deadline = self.world.now() + RECOVERY_TIMEOUT;
        while !self.is_quiescent() && self.world.now() < deadline {
            self.run_for(Duration::from_millis(20))?;
        }
        self.checks.check_final(&mut self.world)?;
        let history = self.checks.history();
        let (has_revoked, expected) = (
            history.revoked_sessions().next().is_some(),
            self.has_lost_majority,
        );
        if has_revoked != expected {
            return Err(format!(
                "I26: sessions revoked: {has_revoked}, but majority lost: {expected}"
            ));
        }
        for client in &mut self.clients {
            client.check_final(history)?;
        }
        self.world.detach_all();
        self.world.run_until(self.world.now() + RECOVERY_TIMEOUT);
        self.checks.check(&mut self.world)?;
        Checks::check_all_expired(self.checks.history())
    }

    pub(super) fn liveness_error(&self) -> String {
        let members = (0..self.world.members()).filter(|member| {
            let engine = self.world.engine(*member);
            !engine.is_some_and(|engine| engine.is_serving())
        });
        let clients = (0..self.clients.len()).filter(|client| !self.clients[*client].is_idle());
        let (members, clients): (Vec<_>, Vec<_>) = (members.collect(), clients.collect());
        format!(
            "I11: no recovery after all faults were cleared: members {members:?} are not serving \
             and clients {clients:?} are still waiting"
        )
    }

    /// Returns whether all running members are at the same zxid and every client is idle.
    fn is_quiescent(&self) -> bool {
        let engines = (0..self.world.members()).filter_map(|member| self.world.engine(member));
        let mut last: Vec<_> = engines.map(|engine| engine.tree().last_zxid()).collect();
        last.dedup();
        last.len() == 1 && self.clients.iter().all(Client::is_idle)
    }
}

pub(super) fn random_crash(rng: &mut Rng) -> CrashMode {
    match rng.u8(0..3) {
        0 => CrashMode::KeepAll,
        1 => CrashMode::LoseAll,
        _ => CrashMode::Tear(rng.u64(..)),
    }
}
