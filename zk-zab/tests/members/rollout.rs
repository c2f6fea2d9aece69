//! Tests of elections among members whose configurations differ.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{Notification, PeerState, ServerId, Vote};
use zk_zab::{
    Action, Candidate, ConnectionAction, Election, ElectionConnId, ElectionConnections, Epoch,
    QuorumConfig,
};

use crate::harness::zxid;

const NOW: Duration = Duration::ZERO;

/// Starts an election on server `id` of `voters`, whose log ends at 1:5.
fn looking(id: i64, voters: i64) -> Election {
    let quorum = QuorumConfig::majority((1..=voters).map(ServerId));
    let mut election = Election::new(ServerId(id), quorum.into());
    restart(&mut election);
    election
}

fn restart(election: &mut Election) {
    let candidate = Candidate {
        epoch: Epoch(1),
        last_zxid: zxid(1, 5),
        ..Candidate::default()
    };
    election.look_for_leader(NOW, candidate);
}

/// Delivers a vote for `leader` at zxid 1:`counter` from a peer that lists `voters` voters.
fn receive(
    election: &mut Election,
    (from, voters): (i64, i64),
    state: PeerState,
    (leader, counter): (i64, u32),
) {
    let lines = (1..=voters).map(|id| format!("server.{id}=zk{id}:2888:3888:participant\n"));
    let notification = Notification {
        extension: Bytes::new(),
        state,
        vote: Vote {
            leader: ServerId(leader),
            zxid: zxid(1, counter),
            peer_epoch: 1,
        },
        round: election.round(),
        config: Some((lines.collect::<String>() + "version=0").into()),
    };
    election.on_notification(NOW, ServerId(from), &notification);
}

/// Returns the candidate in each notification sent since the last call.
fn sent(election: &mut Election) -> Vec<ServerId> {
    let actions = std::iter::from_fn(|| election.poll_action());
    let votes = actions.filter_map(|action| match action {
        Action::Send(_, notification) => Some(notification.vote.leader),
        _ => None,
    });
    votes.collect()
}

fn actions(connections: &mut ElectionConnections) -> Vec<ConnectionAction> {
    std::iter::from_fn(|| connections.poll_action()).collect()
}

#[test]
fn d1_oldest_unknown_server_is_evicted_and_none_is_redialed() {
    let mut connections = ElectionConnections::new(NOW, ServerId(2), []);
    let conn = |sid: i64| ElectionConnId(sid.cast_unsigned());
    for sid in 10..18 {
        connections.on_initial_message(NOW, ServerId(sid), conn(sid));
        let connected = ConnectionAction::ConnectivityChanged(ServerId(sid), true);
        assert_eq!(actions(&mut connections), [connected]);
    }
    connections.on_initial_message(NOW, ServerId(18), conn(18));
    assert_eq!(
        actions(&mut connections)[0],
        ConnectionAction::Close(conn(10))
    );
    connections.on_disconnect(NOW, conn(18));
    assert_eq!(connections.next_deadline(), None);
}

#[test]
fn d1_unknown_server_with_lower_sid_is_dialed_once() {
    let mut connections = ElectionConnections::new(NOW, ServerId(2), []);
    connections.on_initial_message(NOW, ServerId(1), ElectionConnId(1));
    assert_eq!(
        actions(&mut connections)[1..],
        [ConnectionAction::Connect(ServerId(1))]
    );
    connections.on_connect_result(NOW, ServerId(1), None);
    assert_eq!(connections.next_deadline(), None);
}

#[test]
fn d2_reply_to_non_voter_is_not_repeated_immediately() {
    let mut election = looking(1, 3);
    sent(&mut election);
    for _ in 0..3 {
        receive(&mut election, (4, 4), PeerState::Leading, (4, 5));
    }
    assert_eq!(sent(&mut election), [ServerId(1)]);
}

#[test]
fn d3_member_joins_leader_that_has_a_quorum_of_its_own_configuration() {
    for (peer_voters, state) in [(3, PeerState::Following), (4, PeerState::Looking)] {
        let mut election = looking(3, 4);
        receive(&mut election, (2, peer_voters), PeerState::Leading, (2, 9));
        assert_eq!(election.state(), PeerState::Looking);
        receive(
            &mut election,
            (1, peer_voters),
            PeerState::Following,
            (2, 9),
        );
        assert_eq!(election.state(), state);
    }
}

#[test]
fn d3_member_counts_itself_only_for_a_leader_with_another_configuration() {
    for (leader_voters, state) in [(5, PeerState::Following), (3, PeerState::Looking)] {
        let mut election = looking(1, 3);
        receive(
            &mut election,
            (3, leader_voters),
            PeerState::Leading,
            (3, 9),
        );
        assert_eq!(election.state(), state);
    }
}

#[test]
fn d4_voter_that_a_peer_does_not_list_votes_only_for_others() {
    let mut election = looking(4, 4);
    receive(&mut election, (1, 3), PeerState::Looking, (1, 4));
    sent(&mut election);
    restart(&mut election);
    assert_eq!(sent(&mut election), [ServerId::NONE; 3]);
    receive(&mut election, (1, 3), PeerState::Looking, (1, 4));
    assert_eq!(sent(&mut election), [], "voted for an older history");
    receive(&mut election, (2, 4), PeerState::Looking, (2, 5));
    assert_eq!(sent(&mut election), [ServerId(2); 3]);
    election.on_peer_connectivity(NOW, ServerId(1), false);
    assert_eq!(sent(&mut election), [ServerId(4); 3]);
}

#[test]
fn d5_quorum_does_not_elect_a_leader_while_the_others_could_elect_another() {
    let mut election = looking(3, 5);
    receive(&mut election, (1, 3), PeerState::Looking, (1, 4));
    for from in [4, 5] {
        receive(&mut election, (from, 5), PeerState::Looking, (3, 5));
    }
    election.tick(Duration::from_secs(1));
    assert_eq!(election.state(), PeerState::Looking);
    receive(&mut election, (1, 3), PeerState::Looking, (3, 5));
    election.tick(Duration::from_secs(2));
    assert_eq!(election.state(), PeerState::Leading);
}

#[test]
fn d5_member_joins_established_leader_although_the_others_could_elect_another() {
    let mut election = looking(3, 5);
    receive(&mut election, (1, 3), PeerState::Looking, (1, 4));
    receive(&mut election, (2, 5), PeerState::Leading, (2, 9));
    for from in [4, 5] {
        receive(&mut election, (from, 5), PeerState::Following, (2, 9));
    }
    assert_eq!(election.state(), PeerState::Following);
}
