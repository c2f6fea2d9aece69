//! Tests of client request handling during normal operation and across leader changes.

use std::assert_matches;
use std::time::Duration;

use zk_zab::{Epoch, Role, Timeouts};

use crate::world::World;

impl World {
    fn leader(&self) -> Option<usize> {
        let mut leaders = (0..self.servers.len()).filter(|index| !self.servers[*index].is_paused);
        leaders.find(|index| matches!(self.role(*index), Role::Leading(_)))
    }
}

/// The leader's process is paused while the other members elect a new leader (fs K2).
#[test]
fn q3_deposed_leader_does_not_complete_sync() {
    let mut world = World::started(3);
    let old = world.run_until(World::leader);
    world.servers[old].is_paused = true;
    let new = world.run_until(World::leader);
    assert_ne!(new, old);
    world.submit_write(new);
    world.run_until(|world| (!world.committed.is_empty()).then_some(()));

    // The old leader has not yet processed its timers or noticed that its learners left.
    world.servers[old].is_paused = false;
    world.submit_sync(old);
    assert_matches!(world.role(old), Role::Leading(Epoch(1)));
    assert!(!world.servers[old].clients.is_idle());
    // After the old leader rejoins as a follower, a sync must make the new leader's write visible.
    world.run_until(|world| {
        matches!(
            world.role(old),
            Role::Following {
                epoch: Epoch(2),
                ..
            }
        )
        .then_some(())
    });
    world.submit_sync(old);
    world.run_until(|world| world.servers[old].clients.is_idle().then_some(()));
    assert_eq!(world.servers[old].replica.len(), 1);
}

#[test]
fn q1_q2_forwarded_writes_and_syncs_complete_in_order() {
    let mut world = World::started(3);
    let leader = world.run_until(World::leader);
    let index = (leader + 1) % 3;
    world.run_until(|world| (world.role(index) != Role::Looking).then_some(()));
    for _ in 0..3 {
        world.submit_write(index);
        world.submit_sync(index);
        world.submit_write(leader);
        world.submit_sync(leader);
    }
    // The simulated clients check the order of the replies.
    world.run_until(|world| world.servers[index].clients.is_idle().then_some(()));
    assert!(world.servers[leader].clients.is_idle());
    assert_eq!(world.committed.len(), 6);
}

#[test]
fn q4_q5_leader_revalidates_sessions_and_is_notified_of_session_activity() {
    let mut world = World::started(3);
    let leader = world.run_until(World::leader);
    for index in 0..3 {
        world.run_until(|world| (world.role(index) != Role::Looking).then_some(()));
        // Touch one session and revalidate another.
        world.submit_revalidation(index);
    }
    world.run_until(|world| (world.touched == 3).then_some(()));
    for server in &world.servers {
        assert!(server.clients.is_idle());
    }
    assert_matches!(world.role(leader), Role::Leading(_));
}

#[test]
fn q6_requests_are_dropped_when_there_is_no_leader() {
    let mut world = World::started(3);
    let leader = world.run_until(World::leader);
    world.submit_sync(leader);
    world.submit_revalidation(leader);
    (0..3)
        .filter(|index| *index != leader)
        .for_each(|index| world.crash(index));
    world.run_until(|world| (world.role(leader) == Role::Looking).then_some(()));
    assert!(
        world.servers[leader].clients.is_idle(),
        "the role change must discard pending requests"
    );
    world.submit_write(leader);
    world.submit_sync(leader);
    world.submit_revalidation(leader);
    assert!(
        world.servers[leader].clients.is_idle(),
        "a LOOKING member must reject requests"
    );
}

/// This test uses typical `zoo.cfg` timeouts. If the members relied on `syncLimit` alone, they
/// would take ten seconds to detect the failure.
#[test]
fn b7_failover_takes_under_two_seconds_when_leader_is_unresponsive() {
    let timeouts = Timeouts::new(Duration::from_secs(2), 10, 5);
    let mut world = World::started_with(5, timeouts);
    let old = world.run_until(World::leader);
    let all_serve = |world: &World| {
        let mut others = (0..5).filter(|index| *index != old);
        let new = |index| {
            matches!(
                world.role(index),
                Role::Leading(Epoch(2))
                    | Role::Following {
                        epoch: Epoch(2),
                        ..
                    }
            )
        };
        others.all(new).then_some(())
    };
    // Wait until every member has joined the first leader.
    world.run_until(|world| {
        (0..5)
            .all(|index| world.role(index) != Role::Looking)
            .then_some(())
    });
    world.servers[old].is_paused = true;
    let start = world.now;
    world.run_until(all_serve);
    let elapsed = world.now - start;
    assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
}
