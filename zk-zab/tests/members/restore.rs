//! Tests of restoring a backup (H17).

use std::time::Duration;

use zk_proto::Zxid;
use zk_zab::{Epoch, Role, Txn};

use crate::harness::{scaled, txn};
use crate::world::World;

const MIN_EPOCH: Epoch = Epoch(1007);

/// Waits until all running members serve, and returns the leader and its epoch.
fn wait_until_serving(world: &mut World) -> (usize, Epoch) {
    world.run_until(|world| {
        let running = (0..world.servers.len()).filter(|it| world.servers[*it].member.is_some());
        let roles: Vec<_> = running.map(|index| (index, world.role(index))).collect();
        let is_serving = roles.iter().all(|(_, role)| *role != Role::Looking);
        roles.into_iter().find_map(|(index, role)| match role {
            Role::Leading(epoch) if is_serving => Some((index, epoch)),
            _ => None,
        })
    })
}

/// Returns three members that have committed a transaction, and their leader.
fn ensemble_with_history() -> (World, usize) {
    let mut world = World::started_with(3, crate::harness::TIMEOUTS);
    let (leader, _) = wait_until_serving(&mut world);
    world.propose_internal(leader);
    world.run_until(|world| (world.servers.iter().all(|it| it.replica.len() == 1)).then_some(()));
    (world, leader)
}

fn backup() -> Vec<Txn> {
    vec![txn(7, 1), txn(7, 2)]
}

fn restore(world: &mut World, index: usize) -> Option<Zxid> {
    world.servers[index].received_snapshot = backup();
    let mut zxid = None;
    world.with_member(index, |member, now| zxid = member.restore(now, MIN_EPOCH));
    zxid
}

fn outcome(world: &World, index: usize, zxid: Zxid) -> Option<bool> {
    let member = world.servers[index].member.as_ref();
    member.unwrap().restore_outcome(zxid)
}

/// Runs for `duration` without completing the disk writes of `slow`.
fn run_with_slow_disk(world: &mut World, slow: usize, duration: Duration) {
    let (writes, end) = (
        std::mem::take(&mut world.servers[slow].writes),
        world.now + duration,
    );
    while world.now < end {
        world.run_step();
    }
    world.servers[slow].writes = writes;
}

#[test]
fn h17_restore_reaches_every_member_despite_slow_disk_and_stopped_member() {
    let (mut world, leader) = ensemble_with_history();
    let sync_limit = world.timeouts.tick_time * world.timeouts.sync_limit;
    let stopped = (leader + 1) % 3;
    assert_eq!(restore(&mut world, stopped), None, "only a leader restores");
    let zxid = restore(&mut world, leader).unwrap();
    run_with_slow_disk(&mut world, leader, sync_limit / 2);
    assert_eq!(outcome(&world, leader, zxid), None);
    world.crash(stopped);

    assert_eq!(wait_until_serving(&mut world), (leader, MIN_EPOCH.next()));
    assert_eq!(outcome(&world, leader, zxid), Some(true));
    world.start(stopped);
    wait_until_serving(&mut world);
    assert!(world.servers.iter().all(|it| it.replica == backup()));
}

#[test]
fn h17_restore_has_no_effect_if_the_followers_elect_another_leader() {
    let (mut world, leader) = ensemble_with_history();
    let zxid = restore(&mut world, leader).unwrap();
    run_with_slow_disk(&mut world, leader, Duration::from_secs(60));
    wait_until_serving(&mut world);
    assert_eq!(outcome(&world, leader, zxid), Some(false));
    assert!(world.servers.iter().all(|it| it.replica == world.committed));
}

#[test]
fn h17_members_agree_after_a_crash_at_any_point_of_a_restore() {
    let (mut kept, mut discarded) = (0, 0);
    let cases = (0..=2).flat_map(|writes| {
        let steps = (0..40).step_by(scaled(3, 1));
        steps.flat_map(move |steps| [0, 100].map(|downtime| (writes, steps, downtime)))
    });
    for (writes, steps, downtime) in cases {
        let (mut world, leader) = ensemble_with_history();
        restore(&mut world, leader).unwrap();
        world.complete_writes(leader, writes);
        (0..steps).for_each(|_| world.run_step());
        world.crash(leader);
        (0..downtime).for_each(|_| world.run_step());
        world.start(leader);
        let (_, epoch) = wait_until_serving(&mut world);
        let state = &world.servers[0].replica;
        assert!(world.servers.iter().all(|it| it.replica == *state));
        if *state == backup() {
            assert!(epoch > MIN_EPOCH, "zxids of the backup could be reused");
            kept += 1;
        } else {
            assert_eq!(*state, world.committed);
            discarded += 1;
        }
    }
    assert!(kept > 0 && discarded > 0, "{kept} and {discarded}");
}

#[test]
fn h17_restore_is_refused_with_an_apache_learner() {
    let mut world = World::unstarted(3, 0);
    world.servers[0].is_apache = true;
    (0..3).for_each(|index| world.start(index));
    let (leader, _) = wait_until_serving(&mut world);
    assert_ne!(leader, 0);
    assert_eq!(restore(&mut world, leader), None);
}

#[test]
fn o7_member_with_unrelated_data_and_matching_zxids_receives_the_backup() {
    let (mut world, leader) = ensemble_with_history();
    let returning = (leader + 1) % 3;
    world.crash(returning);
    // The data of an Apache ensemble, which contains the zxid that the restore takes.
    let disk = &mut world.servers[returning].disk;
    (disk.ensemble_id, disk.log) = (None, (1..=3).map(|counter| txn(1, counter)).collect());
    assert_eq!(restore(&mut world, leader), Some(Zxid::new(1, 2)));
    wait_until_serving(&mut world);
    world.start(returning);
    wait_until_serving(&mut world);
    assert_eq!(world.servers[returning].replica, backup());
}
