//! Regression tests for bugs found by the simulation.
//!
//! The tests are scripted, so they do not depend on a particular seed.

use std::time::Duration;

use bytes::BytesMut;
use fastrand::Rng;
use zk_proto::SessionId;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse};
use zk_server_lite::storage::format::memory::CrashMode;

use super::scenario::{Scenario, catch_panic};
use super::{ClientConnId, World};

/// Advances simulated time until `find` returns a value.
fn wait_for<T>(world: &mut World, what: &str, mut find: impl FnMut(&mut World) -> Option<T>) -> T {
    let deadline = world.now() + Duration::from_secs(20);
    loop {
        if let Some(found) = find(world) {
            return found;
        }
        assert!(world.now() < deadline, "timed out waiting for {what}");
        world.run_until(world.now() + Duration::from_millis(1));
    }
}

/// Connects to `member` and requests a new session, or resumes `session` if given.
fn connect(world: &mut World, member: usize, session: Option<&ConnectResponse>) -> ClientConnId {
    let request = ConnectRequest {
        timeout: 1000,
        session_id: session.map_or(SessionId(0), |session| session.session_id),
        passwd: session.map_or_else(Default::default, |session| session.passwd.clone()),
        ..ConnectRequest::default()
    };
    let mut frame = BytesMut::new();
    request.encode(&mut frame);
    let conn = world.attach(member);
    world.send_frame(conn, frame.freeze());
    conn
}

/// Waits for the handshake reply. Returns `None` if the connection closes first.
fn recv_connect_response(world: &mut World, conn: ClientConnId) -> Option<ConnectResponse> {
    wait_for(world, "a connect response or a disconnect", |world| {
        let (mut bytes, is_open) = world.receive(conn);
        let frame = FrameDecoder::new(1 << 20).decode(&mut bytes).unwrap();
        match frame {
            Some(frame) => {
                let response = ConnectResponse::decode(&mut Reader::new(&frame, "ConnectResponse"));
                Some(Some(response.unwrap()))
            }
            None if !is_open => Some(None),
            None => None,
        }
    })
}

/// K2: a leader that resumes from a pause does not yet know that it was replaced. It must not
/// report a session as expired while the new leader considers the session live. This applies even
/// if the session has timed out on the old leader, or the old leader has never seen it.
#[test]
fn fs_k2_deposed_leader_does_not_report_live_session_as_expired() {
    for seed in 0..20 {
        let mut world = World::new(seed, 3, 0);
        let old_leader = wait_for(&mut world, "a leader", |world| world.leader());
        let conn = connect(&mut world, old_leader, None);
        let old_session =
            recv_connect_response(&mut world, conn).expect("the leader accepts new sessions");
        world.detach(conn);
        world.pause(old_leader, Duration::from_millis(2200));
        let leader = wait_for(&mut world, "a new leader", |world| {
            let is_leading =
                |member: &usize| matches!(world.role(*member), Some(zk_zab::Role::Leading(_)));
            let is_serving = |member: &usize| {
                world
                    .engine(*member)
                    .is_some_and(|engine| engine.is_serving())
            };
            let mut others = (0..3).filter(|member| *member != old_leader);
            others.find(|member| is_leading(member) && is_serving(member))
        });
        let conn = connect(&mut world, leader, None);
        let new_session =
            recv_connect_response(&mut world, conn).expect("the new leader accepts new sessions");
        // Reconnect both sessions to the old leader. It replies once it resumes.
        let conns = [&old_session, &new_session]
            .map(|session| connect(&mut world, old_leader, Some(session)));
        for conn in conns {
            if let Some(response) = recv_connect_response(&mut world, conn) {
                let is_live = world.engine(leader).is_some_and(|engine| {
                    let mut sessions = engine.sessions();
                    sessions.any(|(id, _)| {
                        [old_session.session_id, new_session.session_id].contains(&id)
                    })
                });
                assert!(
                    response.session_id != SessionId(0) || !is_live,
                    "seed {seed}: a live session was reported as expired"
                );
            }
        }
    }
}

/// W6: a member's disk is wiped, and the power fails before the member has recovered its full
/// history. Some transactions that it had acknowledged now exist only on the leader, which stays
/// down. The third member does not have them either, because its disk is slow. The wiped member
/// must neither vote for the third member nor become leader itself.
#[test]
fn wiped_member_with_partial_log_does_not_vote() {
    for steps in [15, 25, 35] {
        let mut scenario = Scenario::new(&mut Rng::with_seed(steps), 3, 0);
        let result = catch_panic(|| lose_disk_and_power(&mut scenario, steps));
        assert_eq!(
            result,
            Ok(()),
            "power failure after {steps} operations on the new disk"
        );
    }
}

fn lose_disk_and_power(scenario: &mut Scenario, steps: u64) -> Result<(), String> {
    let election_time = Duration::from_millis(1500);
    scenario.run_for(election_time / 2)?;
    assert_eq!(scenario.world.leader(), Some(2));
    scenario.world.slow_disk(1, election_time);
    scenario.run_for(Duration::from_millis(50))?;
    scenario.world.wipe(0);
    scenario
        .world
        .crash_after_disk_steps(0, steps, CrashMode::KeepAll);
    scenario.world.start(0);
    let deadline = scenario.world.now() + election_time;
    while scenario.world.engine(0).is_some() {
        assert!(
            scenario.world.now() < deadline,
            "timed out waiting for member 0 to crash"
        );
        scenario.run_for(Duration::from_millis(1))?;
    }
    for member in 0..3 {
        scenario.world.crash(member, CrashMode::LoseAll);
    }
    scenario.recover_disks();
    scenario.start_all_except(Some(2));
    scenario.run_for(election_time)?;
    scenario.finish()
}

/// Tests the staleness bound (I14) explicitly, because partitions in random runs rarely last long
/// enough to exceed it.
#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn isolated_members_do_not_serve_stale_reads_during_long_partition() {
    // Isolate each of these in turn: a follower, an observer, the leader, and the leader together
    // with the observer.
    for (seed, group) in (0..).zip([&[0][..], &[3], &[2], &[2, 3]]) {
        let mut scenario = Scenario::new(&mut Rng::with_seed(seed), 3, 1);
        let result = catch_panic(|| {
            scenario.run_for(Duration::from_secs(1))?;
            scenario.world.isolate(group);
            scenario.run_for(Duration::from_secs(7))?;
            scenario.finish()
        });
        assert_eq!(result, Ok(()), "members {group:?} isolated");
    }
}
