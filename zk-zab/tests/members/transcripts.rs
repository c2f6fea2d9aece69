//! Golden-file tests that compare the members' messages and actions against recorded transcripts.
//!
//! The files in `tests/transcripts` also serve as documentation. To regenerate them, run the tests
//! with `ZAB_TRANSCRIPTS=write` and review the diff.

use std::assert_matches;
use std::path::Path;

use zk_zab::{Epoch, Role};

use crate::world::World;

/// The header of every transcript file.
const LEGEND: &str = "\
# `3 -> 1  COMMIT 1:7` is a packet from member 3 to member 1.
# `3       logs 1:7` is a local action of member 3.
# `1:7` is the zxid with epoch 1 and counter 7. Pings are omitted.
";

impl World {
    fn heading(&mut self, title: &str) {
        self.record(format!("\n# {title}"));
    }

    /// Runs the simulation until no new lines are added to the transcript.
    fn settle(&mut self) {
        let (mut last_len, mut idle_steps) = (self.transcript.len(), 0);
        while idle_steps < 30 {
            self.run_step();
            let len = self.transcript.len();
            idle_steps = if len == last_len { idle_steps + 1 } else { 0 };
            last_len = len;
        }
    }

    fn assert_transcript(&self, name: &str) {
        let lines = self.transcript.iter().map(|(_, line)| format!("{line}\n"));
        let actual = LEGEND.to_owned() + &lines.collect::<String>();
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts");
        let path = path.join(format!("{name}.txt"));
        if std::env::var("ZAB_TRANSCRIPTS").is_ok_and(|mode| mode == "write") {
            std::fs::write(&path, actual).unwrap();
            return;
        }
        let expected = std::fs::read_to_string(&path).unwrap_or_default();
        let (expected, actual): (Vec<_>, Vec<_>) =
            (expected.lines().collect(), actual.lines().collect());
        if let Some(index) = (0..expected.len().max(actual.len()))
            .find(|index| expected.get(*index) != actual.get(*index))
        {
            panic!(
                "{}:{}: transcript mismatch\nexpected: {:?}\n  actual: {:?}\nif the change is intended, rerun with ZAB_TRANSCRIPTS=write",
                path.display(),
                index + 1,
                expected.get(index),
                actual.get(index)
            );
        }
    }
}

#[test]
fn new_ensemble_elects_a_leader_and_serves_requests() {
    let mut world = World::unstarted(3, 0);
    world.heading("Three members start for the first time.");
    (0..3).for_each(|index| world.start(index));
    world.settle();
    world.heading("A client of member 1 writes.");
    world.submit_write(0);
    world.settle();
    world.heading("Clients of member 1 and of the leader each write and then sync.");
    for index in [0, 2] {
        world.submit_write(index);
        world.submit_sync(index);
    }
    world.settle();
    world.heading("A client moves its session to member 1.");
    world.submit_revalidation(0);
    world.settle();
    world.assert_transcript("cold_start");
}

/// Starts an ensemble and crashes its leader, member 3. At the time of the crash, the leader has
/// logged two proposals that no other member has received.
fn crash_leader_with_uncommitted_proposals() -> World {
    let mut world = World::started(3);
    world.settle();
    world.submit_write(2);
    world.settle();
    world.transcript.clear();
    world.heading(
        "Member 3 is the leader. Its proposals are lost in a partition, and then it crashes.",
    );
    (0..2).for_each(|index| world.set_partitioned(2, index, true));
    world.propose_internal(2);
    world.propose_internal(2);
    world.complete_writes(2, usize::MAX);
    world.crash(2);
    world.settle();
    (0..2).for_each(|index| world.set_partitioned(2, index, false));
    world
}

#[test]
fn restarted_leader_truncates_uncommitted_proposals() {
    let mut world = crash_leader_with_uncommitted_proposals();
    world.heading("Member 3 restarts and truncates its uncommitted proposals.");
    world.start(2);
    world.settle();
    world.heading("A client writes.");
    world.submit_write(2);
    world.settle();
    assert_eq!(world.servers[2].replica.len(), 2);
    world.assert_transcript("trunc");
}

#[test]
fn former_leader_receives_snapshot_if_its_history_diverged() {
    let mut world = crash_leader_with_uncommitted_proposals();
    world.heading("A client of the new leader writes.");
    world.submit_write(1);
    world.settle();
    world.heading(
        "Member 3 restarts. The leader cannot determine where its log diverged, so it sends a \
         SNAP.",
    );
    world.start(2);
    world.settle();
    assert_eq!(world.servers[2].replica.len(), 2);
    world.assert_transcript("fork");
}

#[test]
fn lagging_member_catches_up_with_diff() {
    let mut world = World::started(3);
    world.settle();
    world.submit_write(2);
    world.settle();
    world.crash(0);
    (0..3).for_each(|_| world.submit_write(2));
    world.settle();
    world.transcript.clear();
    world.heading("Member 1 restarts and catches up with a DIFF while a client writes.");
    world.start(0);
    world.run_until(|world| {
        let last_entry = world.transcript.last();
        last_entry
            .is_some_and(|(_, line)| line.contains("ACKEPOCH"))
            .then_some(())
    });
    world.submit_write(2);
    world.settle();
    world.assert_transcript("diff");
}

#[test]
fn lagging_member_receives_snapshot_if_leader_log_was_compacted() {
    let mut world = World::started(3);
    world.settle();
    world.crash(0);
    (0..2).for_each(|_| world.submit_write(2));
    world.settle();
    for index in [1, 2] {
        world.crash(index);
        let all = world.servers[index].disk.log.len();
        world.servers[index].disk.compact(all);
    }
    world.transcript.clear();
    world.heading("Members 2 and 3 restart from a snapshot. Member 1 then joins and gets a SNAP.");
    (1..3).for_each(|index| world.start(index));
    world.settle();
    world.start(0);
    world.settle();
    world.assert_transcript("snap");
}

#[test]
fn observer_joins_and_forwards_a_write_to_the_leader() {
    let mut world = World::unstarted(3, 1);
    (0..3).for_each(|index| world.start(index));
    world.settle();
    world.submit_write(2);
    world.settle();
    world.transcript.clear();
    world.heading("Member 4 joins as an observer.");
    world.start(3);
    world.settle();
    world.heading("A client of the observer writes.");
    world.submit_write(3);
    world.settle();
    assert_matches!(
        world.role(3),
        Role::Following {
            epoch: Epoch(1),
            ..
        }
    );
    world.assert_transcript("observer");
}

#[test]
fn b1_new_epoch_starts_when_zxid_counter_is_exhausted() {
    let mut world = World::unstarted(3, 0);
    world.max_zxid_counter = 2;
    (0..3).for_each(|index| world.start(index));
    world.settle();
    world.transcript.clear();
    world.heading("Epoch 1 has only two zxids, and three clients write.");
    (0..3).for_each(|index| world.submit_write(index));
    world.settle();
    assert_eq!(world.committed.len(), 2);
    let leads = |index| matches!(world.role(index), Role::Leading(Epoch(2)));
    assert!((0..3).any(leads));
    world.assert_transcript("new_epoch");
}
