//! A scene: an ensemble with clients at work. While time passes, everything is checked that must hold. When all faults are over, the ensemble has
//! to serve again, and its members have to be equal.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fastrand::Rng;

use super::World;
use super::checks::Checks;
use super::clients::{Book, Client};

/// How long an ensemble may take until it serves again: twice what a leader and its learners have to agree on a history and to find out
/// that one is gone.
const RECOVERY: Duration = Duration::from_secs(15);

/// An assertion in a server is a finding, too.
pub(super) fn no_panic<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| Some((*panic.downcast_ref::<&str>()?).to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

/// Members, clients, and what must hold.
pub(super) struct Scene {
    pub(super) world: World,
    clients: Vec<Client>,
    clients_paused: bool,
    book: Book,
    checks: Checks,
    leader: Option<usize>,
    /// Changes of the leader.
    pub(super) leaders: u64,
}

impl Scene {
    /// Members that are started for the first time, and three clients.
    pub(super) fn new(rng: &mut Rng, voters: usize, observers: usize) -> Self {
        Self {
            world: World::new(rng.u64(..), voters, observers),
            clients: (0..3).map(|name| Client::new(name, rng.u64(..))).collect(),
            clients_paused: false,
            book: Book::default(),
            checks: Checks::default(),
            leader: None,
            leaders: 0,
        }
    }

    /// Requests of clients that were answered.
    pub(super) fn answers(&self) -> u64 {
        self.book.answers
    }

    /// Lets time pass, in which the clients work.
    ///
    /// # Errors
    /// What did not hold.
    pub(super) fn pass(&mut self, time: Duration) -> Result<(), String> {
        let end = self.world.now() + time;
        while self.world.now() < end {
            let next = self.world.now() + Duration::from_micros(500);
            self.world.run_until(next);
            self.checks.look(&mut self.world)?;
            if let Some(strange) = self.world.strange() {
                return Err(strange.to_owned());
            }
            let leader = self.world.leader();
            if leader.is_some() && leader != self.leader {
                self.leaders += 1;
                self.leader = leader;
            }
            if self.clients_paused {
                continue;
            }
            for client in &mut self.clients {
                client.step(&mut self.world, &mut self.book)?;
                client.judge(self.checks.history())?;
            }
        }
        Ok(())
    }

    /// Stops the clients until the next [`let_write`](Self::let_write). They do not even reconnect,
    /// which would log a transaction.
    pub(super) fn pause_clients(&mut self) {
        self.clients_paused = true;
    }

    /// Whether the clients ask for more.
    pub(super) fn let_write(&mut self, is_busy: bool) {
        self.clients_paused = false;
        for client in &mut self.clients {
            client.is_busy = is_busy;
        }
    }

    /// Whether all members and all clients are served.
    pub(super) fn is_well(&self) -> bool {
        let engines = (0..self.world.members()).map(|at| self.world.engine(at));
        let mut clients = self.clients.iter();
        engines.flatten().all(|engine| engine.serves()) && clients.all(Client::is_content)
    }

    /// Everybody runs and hears everybody.
    pub(super) fn recover(&mut self) {
        self.world.interrupt_next(None);
        self.world.interrupt_next_cut(None);
        self.world.heal();
        self.recover_disks();
        self.start_all_but(None);
    }

    /// Starts whoever does not run, but for one.
    pub(super) fn start_all_but(&mut self, away: Option<usize>) {
        for at in 0..self.world.members() {
            if Some(at) != away && self.world.engine(at).is_none() {
                self.world.start(at);
            }
        }
    }

    pub(super) fn recover_disks(&mut self) {
        for at in 0..self.world.members() {
            self.world.mend_disk(at);
        }
    }

    /// Ends all faults. Everybody has to be served in time, and to have the same in the end.
    ///
    /// # Errors
    /// What did not hold.
    pub(super) fn end(&mut self) -> Result<(), String> {
        self.let_write(true);
        self.recover();
        let since = self.world.now();
        let end = since + RECOVERY;
        while !self.is_well() || !self.clients.iter().all(|client| client.is_served(since)) {
            self.clients.iter_mut().for_each(Client::come_back);
            // A disk may still have failed.
            self.recover();
            if self.world.now() > end {
                return Err(self.who_is_not_served());
            }
            self.pass(Duration::from_millis(20))?;
        }
        self.pass(Duration::from_millis(200))?;
        self.let_write(false);
        let end = self.world.now() + RECOVERY;
        while !self.is_quiet() && self.world.now() < end {
            self.pass(Duration::from_millis(20))?;
        }
        self.checks.end(&mut self.world)?;
        let history = self.checks.history();
        for client in &mut self.clients {
            client.end(history)?;
        }
        self.world.detach_all();
        self.world.run_until(self.world.now() + RECOVERY);
        self.checks.look(&mut self.world)?;
        Checks::all_expired(self.checks.history())
    }

    fn who_is_not_served(&self) -> String {
        let members = (0..self.world.members()).filter(|at| {
            let engine = self.world.engine(*at);
            !engine.is_some_and(|engine| engine.serves())
        });
        let clients = (0..self.clients.len()).filter(|at| !self.clients[*at].is_idle());
        let (members, clients): (Vec<_>, Vec<_>) = (members.collect(), clients.collect());
        format!(
            "I11: all faults are over, and members {members:?} do not serve, nor are clients {clients:?} served"
        )
    }

    /// Whether all members have the same history, and no client waits.
    fn is_quiet(&self) -> bool {
        let engines = (0..self.world.members()).filter_map(|at| self.world.engine(at));
        let mut last: Vec<_> = engines.map(|engine| engine.tree().last_zxid()).collect();
        last.dedup();
        last.len() == 1 && self.clients.iter().all(Client::is_idle)
    }
}
