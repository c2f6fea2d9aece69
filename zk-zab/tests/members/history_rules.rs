//! Tests for the rules about lost histories (L1 to L6) and their origin (O1 to O7).

use std::time::Duration;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, Notification, PeerState, QuorumMessage, ServerId, Vote};
use zk_zab::{EnsembleId, Epoch, RecoveredState, Role};

use crate::harness::{Harness, recovered, txn, zxid};
use crate::world::{Disk, World};

/// Longer than the wait before empty members start a new ensemble.
const LONG: Duration = Duration::from_secs(8);

const NONE: [usize; 0] = [];

fn empty_disk() -> Disk {
    Disk {
        may_have_lost_log: true,
        ..Disk::default()
    }
}

/// Returns the disk of another installation that has been through more elections.
fn foreign_disk() -> Disk {
    Disk {
        accepted_epoch: Epoch(9),
        current_epoch: Epoch(9),
        ensemble_id: "f1".parse().ok(),
        log: vec![txn(9, 1)],
        ..Disk::default()
    }
}

impl World {
    fn empty(voters: usize) -> Self {
        let mut world = Self::unstarted(voters, 0);
        for server in &mut world.servers {
            server.disk = empty_disk();
        }
        world
    }

    /// Returns an ensemble in which every member has one committed transaction.
    fn with_history(voters: usize) -> Self {
        let mut world = Self::started(voters);
        world.commit();
        world
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.run_step();
        }
    }

    fn serving(&self) -> Vec<usize> {
        let members = 0..self.servers.len();
        members
            .filter(|it| self.role(*it) != Role::Looking)
            .collect()
    }

    fn run_until_serving(&mut self, count: usize) {
        self.run_until(|world| (world.serving().len() == count).then_some(()));
    }

    fn commit(&mut self) {
        let is_leader = |world: &Self, it| matches!(world.role(it), Role::Leading(_));
        let leader = self.run_until(|world| (0..world.voters).find(|it| is_leader(world, *it)));
        self.propose_internal(leader);
        self.run_for(Duration::from_secs(1));
    }

    fn replace_disk(&mut self, index: usize, disk: Disk) {
        self.crash(index);
        self.servers[index].disk = disk;
    }

    fn start_each(&mut self, members: &[usize]) {
        members.iter().for_each(|index| self.start(*index));
    }

    fn ids(&self) -> Vec<Option<EnsembleId>> {
        self.servers.iter().map(|it| it.disk.ensemble_id).collect()
    }

    /// Starts a member, and asserts that it stays out and affects neither its disk nor the others.
    fn assert_stays_out(&mut self, index: usize) {
        let state = |world: &Self| {
            let roles: Vec<_> = (0..world.servers.len()).map(|it| world.role(it)).collect();
            (roles, format!("{:?}", world.servers[index].disk))
        };
        let before = state(self);
        self.start(index);
        self.run_for(LONG);
        assert_eq!(state(self), before, "{}", self.recent_trace());
    }
}

#[test]
fn l1_member_that_lost_its_log_is_ranked_by_its_last_zxid_and_gets_a_snapshot() {
    let mut world = World::with_history(3);
    world.commit();
    (0..3).for_each(|index| world.crash(index));
    world.servers[1].disk = empty_disk();
    let partial = &mut world.servers[2].disk;
    partial.compact(1);
    partial.log.clear();
    partial.may_have_lost_log = true;
    (partial.accepted_epoch, partial.current_epoch) = (Epoch(4), Epoch(4));
    world.start_each(&[0, 1, 2]);
    world.run_until_serving(3);
    assert!(world.servers.iter().all(|it| it.replica.len() == 2));
    assert_eq!(world.servers[2].disk.snapshot.1.len(), 2);

    let mut harness = Harness::follower(RecoveredState {
        accepted_epoch: Epoch(4),
        current_epoch: Epoch(4),
        may_have_lost_log: true,
        ..recovered(1..3)
    });
    let info = QuorumMessage::LeaderInfo(zxid(5, 0), LearnerInfo::PROTOCOL, Bytes::new());
    assert_eq!(harness.recv(info)[1], "ACKEPOCH 1:2 currentEpoch=1");
}

#[test]
fn l2_newest_history_leads_only_once_all_voters_are_present() {
    for is_apache in [false, true] {
        let mut world = World::with_history(5);
        world.crash(1);
        world.commit();
        world.crash(0);
        world.servers[0].is_apache = is_apache;
        (2..5).for_each(|index| world.replace_disk(index, empty_disk()));
        world.start_each(&[1, 2, 3, 4]);
        world.run_for(LONG);
        assert_eq!(world.serving(), NONE);
        world.start(0);
        world.run_until_serving(5);
        assert!(world.servers.iter().all(|it| it.replica.len() == 2));
    }
}

#[test]
fn l2_ensemble_recovers_if_every_member_may_have_lost_its_log() {
    for strict_bootstrap in [false, true] {
        let mut world = World::with_history(3);
        world.strict_bootstrap = strict_bootstrap;
        world.crash(2);
        world.commit();
        for index in 0..3 {
            world.crash(index);
            world.servers[index].disk.may_have_lost_log = true;
        }
        world.start_each(&[0, 1, 2]);
        if strict_bootstrap {
            world.run_for(LONG);
            assert_eq!(world.serving(), NONE);
            for index in [0, 2] {
                world.crash(index);
                world.servers[index].disk.consent = Some(Epoch(0));
                world.start(index);
            }
        }
        world.run_until_serving(3);
        assert!(world.servers.iter().all(|it| it.replica.len() == 2));
    }
}

/// Each letter is a voter: intact, wiped, repaired or absent. They start in this order.
#[test]
fn l5_l6_epochs_are_skipped_only_if_no_intact_voter_of_some_quorum_takes_part() {
    for (voters, min_epoch) in [
        ("iir", 0),
        ("rii", 0),
        ("iri", 0),
        ("rriii", 0),
        ("wi", 0),
        ("wiwi", 0),
        ("iww", 1000),
        ("iiwww", 1000),
        ("r", 5000),
        ("ira", 5000),
        ("ria", 5000),
        ("rra", 5000),
        ("rrr", 5000),
        ("rww", 5000),
        ("iiraa", 5000),
        ("iwwwr", 5000),
    ] {
        let mut world = World::with_history(voters.len());
        (0..voters.len()).for_each(|index| world.crash(index));
        for (index, kind) in voters.char_indices() {
            let disk = &mut world.servers[index].disk;
            match kind {
                'a' => continue,
                'w' => *disk = empty_disk(),
                'r' => (disk.may_have_lost_log, disk.consent) = (true, Some(Epoch(5000))),
                _ => {}
            }
            world.start(index);
            world.run_for(Duration::from_secs(1));
        }
        world.run_for(LONG);
        assert_eq!(
            world.serving().len(),
            voters.replace('a', "").len(),
            "{voters}"
        );
        let epoch = world.servers[0].disk.current_epoch.0;
        assert_eq!(epoch / 1000 * 1000, min_epoch, "{voters}");
    }
}

/// This happens if all members get the same wrong `dataLogDir`.
#[test]
fn l4_strict_bootstrap_does_not_mistake_members_without_logs_for_a_new_ensemble() {
    let mut world = World::with_history(3);
    world.strict_bootstrap = true;
    for index in 0..3 {
        world.crash(index);
        let disk = &mut world.servers[index].disk;
        disk.log.clear();
        disk.may_have_lost_log = true;
    }
    world.start_each(&[0, 1, 2]);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
}

#[test]
fn l2_wiped_member_does_not_lead_with_votes_for_its_lost_history() {
    let mut harness = Harness::looking(RecoveredState {
        may_have_lost_log: true,
        ..RecoveredState::default()
    });
    for _ in 0..3 {
        harness.elect(2);
    }
    let (_, outputs) = harness.connect_learner(1, 9, b"");
    assert_eq!(outputs, [""; 0]);
}

#[test]
fn l2_new_ensemble_starts_only_once_all_voters_are_present() {
    let mut world = World::empty(3);
    world.start_each(&[0, 1]);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
    world.start(2);
    world.run_until_serving(3);

    let mut world = World::empty(3);
    world.start_each(&[0, 1, 2]);
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.serving(), [0, 1, 2]);
}

#[test]
fn l2_empty_quorum_waits_for_the_unreachable_voter_that_has_the_data() {
    let mut world = World::with_history(3);
    world.crash(0);
    (1..3).for_each(|index| world.replace_disk(index, empty_disk()));
    world.start_each(&[1, 2]);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
    world.start(0);
    world.run_until_serving(3);
    assert!(world.servers.iter().all(|it| it.replica.len() == 1));
}

#[test]
fn l5_empty_quorum_starts_at_once_only_if_all_of_it_has_consent() {
    let mut world = World::empty(3);
    world.servers[0].disk.consent = Some(Epoch(0));
    world.start_each(&[0, 1]);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
    world.crash(1);
    world.servers[1].disk.consent = Some(Epoch(0));
    world.start(1);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.serving(), [0, 1]);
    world.start(2);
    world.run_until_serving(3);
}

#[test]
fn l4_strict_bootstrap_waits_for_all_voters_or_the_operator() {
    let mut world = World::empty(3);
    world.strict_bootstrap = true;
    world.start_each(&[0, 1]);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
    world.start(2);
    world.commit();
    (1..3).for_each(|index| world.replace_disk(index, empty_disk()));
    world.start_each(&[1, 2]);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
    world.replace_disk(1, Disk::default());
    world.start(1);
    world.run_until_serving(3);
    assert!(world.servers.iter().all(|it| it.replica.len() == 1));
}

#[test]
fn o1_first_leader_assigns_id_before_any_proposal() {
    let mut world = World::unstarted(3, 0);
    world.servers[0].is_apache = true;
    world.start_each(&[0, 2]);
    world.run_until_serving(2);
    world.run_step();
    let id = world.ids()[2];
    assert!(id.is_some());
    world.start(1);
    world.commit();
    assert_eq!(world.ids(), [None, id, id]);
}

#[test]
fn o1_crashes_during_first_start_never_lock_out_a_member() {
    for (steps, seed) in (0..12).flat_map(|steps| (0..4).map(move |seed| (steps, seed))) {
        let mut world = World::unstarted(3, 0);
        world.rng.seed(seed);
        world.start_each(&[1, 2]);
        (0..steps).for_each(|_| world.run_step());
        world.crash(1);
        // The first leader is absent while the others form a quorum.
        world.crash(2);
        world.start_each(&[0, 1]);
        world.commit();
        world.start(2);
        world.commit();
        let ids = world.ids();
        assert_eq!(world.serving(), [0, 1, 2], "{}", world.recent_trace());
        assert!(ids[0].is_some() && ids == [ids[0]; 3], "{ids:?}");
    }
}

#[test]
fn o2_existing_history_gets_an_id_once_all_voters_run_zk_zab() {
    let mut world = World::unstarted(3, 0);
    for index in 0..3 {
        world.servers[index].is_apache = true;
        world.start(index);
    }
    world.commit();
    for index in 0..3 {
        assert_eq!(world.ids(), [None; 3]);
        world.crash(index);
        world.commit();
        world.servers[index].is_apache = false;
        world.start(index);
        world.commit();
    }
    let ids = world.ids();
    assert!(ids[0].is_some() && ids == [ids[0]; 3], "{ids:?}");
}

#[test]
fn o2_leader_without_id_adopts_the_id_of_a_returning_member() {
    let mut world = World::with_history(3);
    let ids = world.ids();
    (0..3).for_each(|index| world.crash(index));
    (1..3).for_each(|index| world.servers[index].disk.ensemble_id = None);
    world.start_each(&[1, 2]);
    world.commit();
    world.start(0);
    world.commit();
    assert_eq!(world.ids(), ids);
}

#[test]
fn o3_standalone_history_seeds_an_ensemble_but_stays_out_of_an_empty_one() {
    let standalone = || Disk {
        log: vec![txn(0, 1)],
        ..Disk::default()
    };
    let mut world = World::empty(3);
    world.servers[0].disk = standalone();
    world.start_each(&[0, 1, 2]);
    world.commit();
    // Another copy of the same directory belongs to this ensemble.
    world.replace_disk(1, standalone());
    world.start(1);
    world.commit();
    assert!(world.servers.iter().all(|it| it.replica.len() == 3));

    let mut world = World::with_history(3);
    world.replace_disk(0, standalone());
    world.assert_stays_out(0);
}

#[test]
fn o4_foreign_member_neither_joins_nor_wins_a_later_election() {
    let mut world = World::with_history(3);
    world.replace_disk(0, foreign_disk());
    world.assert_stays_out(0);
    world.crash(2);
    world.run_for(LONG);
    assert_eq!(world.serving(), NONE);
    world.start(2);
    world.commit();
    assert_eq!(world.serving(), [1, 2]);
    assert_eq!(world.servers[1].disk.accepted_epoch, Epoch(2));
}

#[test]
fn o4_survivor_keeps_its_data_after_wiped_members_start_a_new_ensemble() {
    let mut world = World::with_history(3);
    world.crash(0);
    (1..3).for_each(|index| world.replace_disk(index, empty_disk()));
    (1..3).for_each(|index| world.servers[index].disk.consent = Some(Epoch(0)));
    world.committed.clear();
    world.start_each(&[1, 2]);
    world.run_for(LONG);
    assert_eq!(world.serving(), [1, 2]);
    world.assert_stays_out(0);
}

#[test]
fn o4_handshake_with_another_ensemble_is_rejected_before_its_epoch_is_used() {
    let state = || RecoveredState {
        ensemble_id: "a1".parse().ok(),
        ..recovered(1..3)
    };
    let mut leader = Harness::leader(state());
    let (conn_id, _) = leader.connect_learner(1, 1, b"zk-zab 1 id=a1");
    let (_, outputs) = leader.connect_learner(3, 9, b"zk-zab 1 id=f1");
    assert_eq!(outputs, ["closes connection"]);
    assert!(leader.member.is_connected(conn_id));

    let extension = Bytes::from_static(b"zk-zab 1 id=f1");
    let info = QuorumMessage::LeaderInfo(zxid(9, 0), LearnerInfo::PROTOCOL, extension);
    assert_eq!(Harness::follower(state()).recv(info), ["closes connection"]);
}

#[test]
fn o4_votes_that_apache_members_relay_for_a_foreign_member_are_ignored() {
    let mut harness = Harness::looking(RecoveredState {
        ensemble_id: "a1".parse().ok(),
        ..recovered(1..3)
    });
    let notification = Notification {
        state: PeerState::Looking,
        vote: Vote {
            leader: ServerId(3),
            zxid: Zxid::new(9, 1),
            peer_epoch: 9,
        },
        extension: Bytes::from_static(b"zk-zab 1 id=f1"),
        ..Notification::default()
    };
    (harness.member).on_notification(harness.now, ServerId(3), &notification);
    for (round, extension) in [(7, ""), (7, "zk-zab 1 id=f1")] {
        let from = ServerId(if extension.is_empty() { 1 } else { 3 });
        let notification = Notification {
            round,
            extension: extension.into(),
            ..notification.clone()
        };
        (harness.member).on_notification(harness.now, from, &notification);
    }
    assert_eq!(harness.advance_ms(1000), [""; 0]);
}

#[test]
fn o5_member_without_id_does_not_choose_between_conflicting_histories() {
    for disk in [empty_disk(), Disk::default()] {
        let mut world = World::with_history(3);
        world.replace_disk(0, foreign_disk());
        world.replace_disk(1, disk);
        world.crash(2);
        world.start_each(&[0, 1, 2]);
        world.run_for(LONG);
        assert_eq!(world.serving(), NONE);
        world.replace_disk(0, empty_disk());
        world.start(0);
        world.run_until_serving(3);
        assert!(world.servers.iter().all(|it| it.replica.len() == 1));
    }
}

fn foreign_disk_without_id() -> Disk {
    Disk {
        ensemble_id: None,
        ..foreign_disk()
    }
}

#[test]
fn o6_member_without_id_is_not_elected_and_gets_the_ensembles_history() {
    let without_txns = Disk {
        log: Vec::new(),
        ..foreign_disk_without_id()
    };
    for disk in [foreign_disk_without_id(), without_txns] {
        let mut world = World::with_history(3);
        (0..3).for_each(|index| world.crash(index));
        world.replace_disk(0, disk);
        world.start_each(&[0, 1]);
        world.run_for(LONG);
        assert_eq!(world.serving(), NONE);
        world.start(2);
        world.commit();
        world.run_until_serving(3);
        assert!(world.servers.iter().all(|it| it.replica.len() == 2));
        assert_eq!(world.ids(), [world.ids()[2]; 3]);
    }
}

#[test]
fn o6_majority_without_id_keeps_its_writes_if_the_only_holder_of_the_id_lags() {
    let mut world = World::with_history(3);
    world.crash(0);
    world.commit();
    for index in 1..3 {
        world.crash(index);
        world.servers[index].disk.ensemble_id = None;
    }
    world.start_each(&[0, 1, 2]);
    world.run_until_serving(3);
    assert!(world.servers.iter().all(|it| it.replica.len() == 2));
}

#[test]
fn o6_member_that_has_synced_from_an_apache_leader_votes_without_an_id() {
    let mut world = World::with_history(3);
    (0..3).for_each(|index| world.crash(index));
    world.servers[0].disk.ensemble_id = None;
    world.servers[2].is_apache = true;
    world.start_each(&[1, 2]);
    world.commit();
    world.start(0);
    world.run_until_serving(3);
    assert_eq!(world.ids()[0], None);
    world.crash(2);
    world.commit();
    assert_eq!(world.serving(), [0, 1]);
}

#[test]
fn o7_id_is_stored_only_after_the_history_and_the_epoch() {
    let mut harness = Harness::follower(recovered(1..3));
    let extension = Bytes::from_static(b"zk-zab 1 id=a1");
    let info = QuorumMessage::LeaderInfo(zxid(2, 0), LearnerInfo::PROTOCOL, extension);
    harness.recv(info);
    assert_eq!(harness.recv(QuorumMessage::Snap(zxid(1, 7))), [""; 0]);
    harness.snapshot_received();
    harness.drain_outputs();
    let outputs = harness.recv(QuorumMessage::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(outputs[0], "writes currentEpoch 2");
    assert!(outputs[1].ends_with("00a1"), "{outputs:?}");
}
