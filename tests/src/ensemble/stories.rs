//! What the simulation has found, as short stories that do not depend on a seed.

use std::time::Duration;

use bytes::BytesMut;
use fastrand::Rng;
use zk_proto::SessionId;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse};
use zk_server_lite::storage::memory::Crash;

use super::scene::{Scene, no_panic};
use super::{Conn, World};

/// Lets time pass until something is there.
fn wait<T>(world: &mut World, what: &str, mut find: impl FnMut(&mut World) -> Option<T>) -> T {
    let end = world.now() + Duration::from_secs(20);
    loop {
        if let Some(found) = find(world) {
            return found;
        }
        assert!(world.now() < end, "not in time: {what}");
        world.run_until(world.now() + Duration::from_millis(1));
    }
}

/// Connects, to go on with a session or to begin one.
fn connect(world: &mut World, at: usize, session: Option<&ConnectResponse>) -> Conn {
    let request = ConnectRequest {
        timeout: 1000,
        session_id: session.map_or(SessionId(0), |session| session.session_id),
        passwd: session.map_or_else(Default::default, |session| session.passwd.clone()),
        ..ConnectRequest::default()
    };
    let mut frame = BytesMut::new();
    request.encode(&mut frame);
    let conn = world.attach(at);
    world.send_frame(conn, frame.freeze());
    conn
}

/// The answer to the handshake; `None` if the connection has ended without one.
fn answer(world: &mut World, conn: Conn) -> Option<ConnectResponse> {
    wait(world, "an answer, or the end", |world| {
        let (mut bytes, is_open) = world.receive(conn);
        let frame = FrameDecoder::new(1 << 20).decode(&mut bytes).unwrap();
        match frame {
            Some(frame) => {
                let response = ConnectResponse::decode(&mut Reader::new(&frame, "Answer"));
                Some(Some(response.unwrap()))
            }
            None if !is_open => Some(None),
            None => None,
        }
    })
}

/// K2: a leader that has stood still does not know yet that others lead. It must not say that a session is over which lives with them: also not
/// if its client was silent for too long as far as it knows, nor if it has never heard of the session.
#[test]
fn fs_k2_a_former_leader_refuses_no_session() {
    for seed in 0..20 {
        let mut world = World::new(seed, 3, 0);
        let former = wait(&mut world, "a leader", |world| world.leader());
        let conn = connect(&mut world, former, None);
        let old = answer(&mut world, conn).expect("it serves");
        world.detach(conn);
        world.pause(former, Duration::from_millis(2200));
        let leader = wait(&mut world, "another leader", |world| {
            let leads = |at: &usize| matches!(world.role(*at), Some(zk_zab::Role::Leading(_)));
            let serves = |at: &usize| world.engine(*at).is_some_and(|engine| engine.serves());
            let mut others = (0..3).filter(|at| *at != former);
            others.find(|at| leads(at) && serves(at))
        });
        let conn = connect(&mut world, leader, None);
        let new = answer(&mut world, conn).expect("it serves");
        // They want to go on at the former leader, which answers when it goes on itself.
        let conns = [&old, &new].map(|session| connect(&mut world, former, Some(session)));
        for conn in conns {
            if let Some(answer) = answer(&mut world, conn) {
                let lives = world.engine(leader).is_some_and(|engine| {
                    let mut sessions = engine.sessions();
                    sessions.any(|(id, _)| [old.session_id, new.session_id].contains(&id))
                });
                assert!(
                    answer.session_id != SessionId(0) || !lives,
                    "seed {seed}: a session was refused that lives"
                );
            }
        }
    }
}

/// W6: a member has lost its disk, and gets a part of its history back before the power fails. What it had acknowledged is on the leader's disk alone,
/// which is away. It must not elect the third member, whose disk was slow, nor be elected.
#[test]
fn fs_s20_a_part_of_a_history_gives_no_vote() {
    for steps in [15, 25, 35] {
        let mut scene = Scene::new(&mut Rng::with_seed(steps), 3, 0);
        let held = no_panic(|| lose_disk_and_power(&mut scene, steps));
        assert_eq!(held, Ok(()), "after {steps} steps of the new disk");
    }
}

fn lose_disk_and_power(scene: &mut Scene, steps: u64) -> Result<(), String> {
    let term = Duration::from_millis(1500);
    scene.pass(term / 2)?;
    assert_eq!(scene.world.leader(), Some(2));
    scene.world.slow_disk(1, term);
    scene.pass(Duration::from_millis(50))?;
    scene.world.wipe(0);
    scene.world.end_disk(0, steps, Crash::KeepAll);
    scene.world.start(0);
    let late = scene.world.now() + term;
    while scene.world.engine(0).is_some() {
        assert!(scene.world.now() < late, "the disk does not end");
        scene.pass(Duration::from_millis(1))?;
    }
    for at in 0..3 {
        scene.world.crash(at, Crash::LoseAll);
    }
    scene.recover_disks();
    scene.start_all_but(Some(2));
    scene.pass(term)?;
    scene.end()
}

/// Random runs rarely keep a partition for as long as the staleness bound of I14.
#[test]
fn long_partition_serves_no_stale_reads() {
    // A follower, an observer, the leader, and the leader with the observer.
    for (seed, group) in (0..).zip([&[0][..], &[3], &[2], &[2, 3]]) {
        let mut scene = Scene::new(&mut Rng::with_seed(seed), 3, 1);
        let held = no_panic(|| {
            scene.pass(Duration::from_secs(1))?;
            scene.world.isolate(group);
            scene.pass(Duration::from_secs(7))?;
            scene.end()
        });
        assert_eq!(held, Ok(()), "members {group:?} isolated");
    }
}
