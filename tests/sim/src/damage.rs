//! Exhaustive testing of damage to one file of one member (I19 to I21).
//!
//! Each case builds a history, damages a file, and then starts the members in the order that gives
//! the damaged one the best chance to spread its history.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, VERSION_DIR};
use zk_server_lite::storage::store::repair;
use zk_zab::Write;

use super::member::RunningMember;
use super::rollout::wait_all_serving;
use super::scenario::{Scenario, catch_panic};
use crate::DATA_DIR;

/// The damaged member has the highest id, so it wins the elections that end in a tie.
const VICTIM: usize = 2;
const INTACT: usize = 1;
const LAGGING: usize = 0;
/// More transactions than a leader keeps in memory.
const LONG_HISTORY: u32 = 550;

/// The file to damage. Logs and snapshots are counted from the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum File {
    Log(usize),
    Snapshot,
    Metadata(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    Flip(Position),
    ZeroSector(Position),
    Cut(Position),
    Remove,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    Start,
    Middle,
    End,
}

/// How the damaged member got the snapshot that its three newest logs follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum History {
    OwnSnapshot,
    JoinedBySnap,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    /// All members are killed with the same history, and the damaged one starts first.
    Tie,
    /// The only other member with the latest writes starts last.
    IntactLast { is_clean_stop: bool },
    /// The damaged member keeps leading, and syncs a member that missed its newest logs.
    LeaderSyncs,
}

/// One combination of file, damage, history and start order.
#[derive(Debug, Clone, Copy)]
pub struct DamageCase {
    file: File,
    damage: Damage,
    history: History,
    order: Order,
}

impl DamageCase {
    /// Returns every combination that a server must survive.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let metadata = [
            "txnLogState",
            "txnLogToken",
            "txnLogWatermark",
            "ensembleId",
            "acceptedEpoch",
            "currentEpoch",
        ];
        let files = [File::Log(0), File::Log(1), File::Log(2), File::Snapshot];
        let mut damages = vec![Damage::Remove];
        for at in [Position::Start, Position::Middle, Position::End] {
            damages.extend([Damage::Flip(at), Damage::ZeroSector(at), Damage::Cut(at)]);
        }
        let stops = [false, true].map(|is_clean_stop| Order::IntactLast { is_clean_stop });
        let mut cases = Vec::new();
        for file in files.into_iter().chain(metadata.map(File::Metadata)) {
            for damage in damages.iter().copied() {
                for history in [History::OwnSnapshot, History::JoinedBySnap] {
                    for order in [Order::Tie, stops[0], stops[1], Order::LeaderSyncs] {
                        cases.push(Self {
                            file,
                            damage,
                            history,
                            order,
                        });
                    }
                }
            }
        }
        cases.retain(|case| !case.is_redundant());
        cases
    }

    /// A running member reads only its logs, and metadata is the same after any history.
    fn is_redundant(self) -> bool {
        let is_metadata = matches!(self.file, File::Metadata(_));
        self.order == Order::LeaderSyncs && !matches!(self.file, File::Log(_))
            || is_metadata && (self.history == History::JoinedBySnap || self.order == Order::Tie)
    }

    /// Runs the case.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub fn run(self, seed: u64) -> Result<(), String> {
        let mut scenario = Scenario::new(&mut Rng::with_seed(seed), 3, 0);
        catch_panic(|| self.execute(&mut scenario))
            .map_err(|error| format!("seed {seed}, {self:?}: {error}"))
    }

    fn execute(self, scenario: &mut Scenario) -> Result<(), String> {
        self.build_history(scenario)?;
        if self.order == Order::LeaderSyncs {
            self.apply(&scenario.world.disk(VICTIM))?;
            return scenario.finish();
        }
        let is_clean_stop = true;
        if self.order == (Order::IntactLast { is_clean_stop }) {
            scenario.world.stop(VICTIM);
        }
        kill_all(scenario);
        let disk = scenario.world.disk(VICTIM);
        let original = disk.crash(CrashMode::KeepAll);
        self.apply(&disk)?;
        self.check_recovery(&disk, &original)?;
        scenario.world.recorder.logs.on_damage(VICTIM);
        scenario.world.start(VICTIM);
        scenario.world.start(LAGGING);
        scenario.run_for(Duration::from_secs(1))?;
        scenario.finish()
    }

    fn build_history(self, scenario: &mut Scenario) -> Result<(), String> {
        match self.history {
            History::OwnSnapshot => {
                write(scenario, 20)?;
                scenario.world.start_snapshot(VICTIM);
            }
            History::JoinedBySnap => {
                scenario.world.wipe(VICTIM);
                scenario.world.start(VICTIM);
                write(scenario, LONG_HISTORY)?;
                scenario.world.wipe(VICTIM);
                scenario.world.start(VICTIM);
                wait_all_serving(scenario)?;
            }
        }
        scenario.run_for(Duration::from_millis(100))?;
        // Each restart begins an epoch and a log file.
        for round in 0..3 {
            kill_all(scenario);
            let lags = match self.order {
                Order::Tie => false,
                Order::IntactLast { .. } => round == 2,
                Order::LeaderSyncs => round > 0,
            };
            scenario.start_all_except(lags.then_some(LAGGING));
            let is_long = self.order == Order::LeaderSyncs && round == 2;
            write(scenario, if is_long { LONG_HISTORY } else { 30 })?;
        }
        Ok(())
    }

    fn apply(self, disk: &MemoryDisk) -> Result<(), String> {
        let newest = |prefix, index| {
            let mut names = disk.list(&data_path("")).unwrap_or_default();
            names.retain(|name| name.starts_with(prefix));
            names.sort_by_key(String::len);
            names.into_iter().nth_back(index)
        };
        let name = match self.file {
            File::Log(index) => newest("log.", index),
            File::Snapshot => newest("snapshot.", 0),
            File::Metadata(name) => Some(name.to_owned()),
        };
        let path = data_path(&name.ok_or("the history lacks the file")?);
        let mut bytes = disk.content(&path).ok_or("the history lacks the file")?;
        let len = bytes.len();
        let offset = |position| match position {
            Position::Start => 0,
            Position::Middle => len / 2,
            // Inside the last record of a log.
            Position::End => len - 1 - len.saturating_sub(1).min(10),
        };
        match self.damage {
            Damage::Flip(at) => bytes[offset(at)] ^= 1,
            Damage::ZeroSector(at) => {
                let start = offset(at) / 512 * 512;
                bytes[start..len.min(start + 512)].fill(0);
            }
            Damage::Cut(at) => bytes.truncate(offset(at)),
            Damage::Remove => return disk.remove(&path).map_err(|error| error.to_string()),
        }
        disk.put(&path, &bytes);
        Ok(())
    }

    /// Checks that the member recovers everything, or a gapless prefix that it knows to be
    /// incomplete (I21). If it refuses to start, this applies the documented remedy.
    fn check_recovery(self, disk: &MemoryDisk, original: &MemoryDisk) -> Result<(), String> {
        let open = |disk: &MemoryDisk| {
            let copy = Arc::new(disk.crash(CrashMode::KeepAll));
            RunningMember::open(copy).map_err(|error| error.to_string())
        };
        let (mut store, mut expected, complete) = open(original)?;
        let is_epoch = matches!(self.file, File::Metadata(name) if name.ends_with("Epoch"));
        if is_epoch && open(disk).is_err_and(|error| error.contains("zk repair --apply")) {
            repair(disk, Path::new(DATA_DIR), None, true).map_err(|error| error.to_string())?;
        }
        let (_, database, recovered) = open(disk).map_err(|error| format!("I19: {error}"))?;
        let last = database.tree.last_zxid();
        if last < expected.tree.last_zxid() {
            if !recovered.may_have_lost_log {
                return Err(format!(
                    "I21: the member takes {last} for its whole history"
                ));
            }
            // Without its only snapshot, the member has no history to compare.
            if last < complete.log_start {
                return Ok(());
            }
            let truncated = store.write([Write::Truncate(last)]);
            expected = (truncated.and_then(|()| store.rebuild())).map_err(|it| it.to_string())?;
        }
        match database.tree.digest() == expected.tree.digest() {
            true => Ok(()),
            false => Err(format!("I21: the member's history up to {last} has a gap")),
        }
    }
}

fn data_path(name: &str) -> PathBuf {
    Path::new(DATA_DIR).join(VERSION_DIR).join(name)
}

fn kill_all(scenario: &mut Scenario) {
    for member in [LAGGING, INTACT, VICTIM] {
        scenario.world.crash(member, CrashMode::KeepAll);
    }
}

/// Lets the clients write `count` transactions in a new epoch, and waits until all are logged.
fn write(scenario: &mut Scenario, count: u32) -> Result<(), String> {
    let last = |scenario: &Scenario| Some(scenario.world.engine(INTACT)?.tree().last_zxid());
    let before = last(scenario).unwrap_or_default();
    scenario.set_clients_busy(true);
    let deadline = scenario.world.now() + Duration::from_secs(30);
    while last(scenario).is_none_or(|it| it.epoch() == before.epoch() || it.counter() < count) {
        if scenario.world.now() > deadline {
            return Err(scenario.liveness_error());
        }
        scenario.run_for(Duration::from_millis(10))?;
    }
    scenario.pause_clients();
    scenario.run_for(Duration::from_millis(50))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_of_the_damage_matrix_loses_nothing() {
        let stride = testkit::scaled(97, 5);
        for case in DamageCase::all().into_iter().step_by(stride) {
            case.run(7).unwrap();
        }
    }
}
