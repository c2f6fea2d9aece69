//! What clients are told while leaders change.

use std::time::Duration;

use zk_zab::{Role, Timeouts};

use crate::world::World;

impl World {
    fn leader(&self) -> Option<usize> {
        let mut leaders = (0..self.servers.len()).filter(|at| !self.servers[*at].is_stopped);
        leaders.find(|at| matches!(self.role(*at), Role::Leading(_)))
    }
}

/// K2: the process of the leader stands still while the others find a new one.
#[test]
fn q3_who_leads_no_more_answers_no_sync() {
    let mut world = World::peaceful(3);
    let old = world.until(World::leader);
    world.servers[old].is_stopped = true;
    let new = world.until(World::leader);
    assert_ne!(new, old);
    world.ask_for_write(new);
    world.until(|world| (!world.committed.is_empty()).then_some(()));

    // It has not looked at the time, and not heard that its learners have left.
    world.servers[old].is_stopped = false;
    world.ask_for_sync(old);
    assert!(matches!(world.role(old), Role::Leading(1)));
    assert!(!world.servers[old].clients.owe_nothing());
    // There it has what the new leader's client has written.
    world.until(|world| matches!(world.role(old), Role::Following(2, _)).then_some(()));
    world.ask_for_sync(old);
    world.until(|world| world.servers[old].clients.owe_nothing().then_some(()));
    assert_eq!(world.servers[old].replica.len(), 1);
}

#[test]
fn q1_q2_a_learner_finds_its_requests_in_their_order() {
    let mut world = World::peaceful(3);
    let leader = world.until(World::leader);
    let at = (leader + 1) % 3;
    world.until(|world| (world.role(at) != Role::Looking).then_some(()));
    for _ in 0..3 {
        world.ask_for_write(at);
        world.ask_for_sync(at);
        world.ask_for_write(leader);
        world.ask_for_sync(leader);
    }
    // Whoever gets an answer looks whether it is the one that is due.
    world.until(|world| world.servers[at].clients.owe_nothing().then_some(()));
    assert!(world.servers[leader].clients.owe_nothing());
    assert_eq!(world.committed.len(), 6);
}

#[test]
fn q4_q5_the_leader_knows_which_sessions_live_and_where() {
    let mut world = World::peaceful(3);
    let leader = world.until(World::leader);
    for at in 0..3 {
        world.until(|world| (world.role(at) != Role::Looking).then_some(()));
        // A client is heard from, and another one comes with a session.
        world.ask_for_session(at);
    }
    world.until(|world| (world.touched == 3).then_some(()));
    for at in 0..3 {
        assert!(world.servers[at].clients.owe_nothing());
    }
    assert!(matches!(world.role(leader), Role::Leading(_)));
}

#[test]
fn q6_without_a_leader_nobody_is_asked() {
    let mut world = World::peaceful(3);
    let leader = world.until(World::leader);
    world.ask_for_sync(leader);
    world.ask_for_session(leader);
    (0..3)
        .filter(|at| *at != leader)
        .for_each(|at| world.crash(at));
    world.until(|world| (world.role(leader) == Role::Looking).then_some(()));
    assert!(world.servers[leader].clients.owe_nothing(), "all is void");
    world.ask_for_write(leader);
    world.ask_for_sync(leader);
    world.ask_for_session(leader);
    assert!(
        world.servers[leader].clients.owe_nothing(),
        "nothing was sent"
    );
}

/// With the usual times of `zoo.cfg`, of which `syncLimit` alone would be ten seconds.
#[test]
fn b7_another_leader_serves_two_seconds_after_one_fell_silent() {
    let limits = Timeouts {
        tick_time: Duration::from_secs(2),
        init_limit: 10,
        sync_limit: 5,
    };
    let mut world = World::peaceful_with(5, limits);
    let old = world.until(World::leader);
    let all_serve = |world: &World| {
        let mut others = (0..5).filter(|at| *at != old);
        let new = |at| matches!(world.role(at), Role::Leading(2) | Role::Following(2, _));
        others.all(new).then_some(())
    };
    // All have found the first one.
    world.until(|world| {
        (0..5)
            .all(|at| world.role(at) != Role::Looking)
            .then_some(())
    });
    world.servers[old].is_stopped = true;
    let since = world.now;
    world.until(all_serve);
    let took = world.now - since;
    assert!(took < Duration::from_secs(2), "{took:?}");
}

#[test]
fn q7_who_serves_again_knows_which_writes_were_lost() {
    let mut world = World::peaceful(3);
    let leader = world.until(World::leader);
    let at = (leader + 1) % 3;
    let follows = |world: &World| (world.role(at) != Role::Looking).then_some(());
    world.until(follows);
    world.ask_for_write(at);
    world.until(|world| world.servers[at].clients.owe_nothing().then_some(()));
    // The next one is proposed, the one behind it never comes to the leader.
    world.ask_for_write(at);
    world.until(|world| world.servers[leader].clients.asked.front().map(drop));
    world.prepare(leader);
    world.ask_for_write(at);
    world.set_cut(leader, at, true);
    world.until(|world| (world.role(at) == Role::Looking).then_some(()));
    world.set_cut(leader, at, false);
    world.until(follows);
    assert_eq!(world.servers[at].clients.lost.len(), 1);
    assert_eq!(world.servers[at].replica.len(), 2);
}
