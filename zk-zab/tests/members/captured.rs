//! Tests that replay traffic captured from Apache ZooKeeper 3.8.0 and 3.9.5. A `Member` takes the
//! place of either the leader or the learner.
//!
//! The captured frames come from `zk-proto`, and are described in that crate's tests.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use serde_json::Value;
use zk_proto::Zxid;
use zk_proto::quorum::{PacketDecoder, QuorumMessage, ServerId};
use zk_zab::{Epoch, Membership, QuorumConfig, RecoveredState, Role, Txn};

use crate::harness::{Harness, TIMEOUTS};
use crate::trace;

const FRAMES: &str = include_str!("../../../zk-proto/tests/data/golden-quorum.jsonl");

#[derive(Debug)]
enum Frame {
    Leader(QuorumMessage),
    Learner(QuorumMessage),
    /// The snapshot that follows a SNAP packet.
    Snapshot,
}

/// Returns the captured leader-learner conversations, keyed by name. Conversations that use SASL
/// are excluded.
fn conversations() -> BTreeMap<String, Vec<Frame>> {
    let mut conversations = BTreeMap::<_, Vec<_>>::new();
    for line in FRAMES.lines() {
        let json: Value = serde_json::from_str(line).unwrap();
        let (name, direction) = (json["name"].as_str().unwrap(), &json["direction"]);
        let (conversation, name) = name.rsplit_once('/').unwrap();
        if json["kind"] != "quorum" || conversation.starts_with("sasl") {
            continue;
        }
        let frame = if name.ends_with("snap-body") {
            Frame::Snapshot
        } else {
            let hex = json["hex"].as_str().unwrap();
            let bytes = (0..hex.len()).step_by(2);
            let bytes: Bytes = bytes
                .map(|offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap())
                .collect();
            let decoder = PacketDecoder::new(1 << 20);
            let packet = decoder
                .decode(&mut BytesMut::from(&bytes[..]))
                .unwrap()
                .unwrap();
            let message = QuorumMessage::from_packet(&packet).unwrap();
            if direction == "leader->learner" {
                Frame::Leader(message)
            } else {
                Frame::Learner(message)
            }
        };
        let conversation = conversations.entry(conversation.to_owned()).or_default();
        conversation.push(frame);
    }
    assert!(conversations.len() > 20);
    conversations
}

/// Returns the accepted epoch, current epoch and last zxid that the captured learner reported.
fn learner_state(frames: &[Frame]) -> (Epoch, Epoch, Zxid) {
    let (mut accepted, mut current, mut last) = (0, 0, Zxid(0));
    for frame in frames {
        match frame {
            Frame::Learner(
                QuorumMessage::FollowerInfo(epoch, _) | QuorumMessage::ObserverInfo(epoch, _),
            ) => accepted = epoch.epoch(),
            Frame::Learner(QuorumMessage::AckEpoch(zxid, epoch)) => {
                last = *zxid;
                current = epoch.map_or(last.epoch(), i32::cast_unsigned);
            }
            _ => {}
        }
    }
    (Epoch(accepted), Epoch(current), last)
}

/// Replays the packets of each captured leader to a member. The member must accept them, and must
/// acknowledge the new epoch with the same ACKEPOCH and ACK packets as the captured learner.
#[test]
fn learner_accepts_traffic_captured_from_apache_leaders() {
    for (name, conversation) in conversations() {
        let (accepted_epoch, current_epoch, base_zxid) = learner_state(&conversation);
        let mut membership = Membership::from(QuorumConfig::majority([1, 2, 3].map(ServerId)));
        membership.reconfig_enabled = true;
        let state = RecoveredState {
            accepted_epoch,
            current_epoch,
            base_zxid,
            ..RecoveredState::default()
        };
        let mut harness = Harness::looking_in(membership, state, TIMEOUTS);
        harness.elect(3);
        let (mut outputs, mut last, mut proposed) = (Vec::new(), base_zxid, VecDeque::new());
        for frame in &conversation {
            let outputs_of_frame = match frame {
                Frame::Learner(_) => continue,
                Frame::Snapshot => {
                    harness
                        .member
                        .on_snapshot_received(harness.now, harness.conn_id);
                    harness.drain_outputs()
                }
                // These packets activate a new configuration, which depends on the captured ids.
                Frame::Leader(
                    QuorumMessage::CommitAndActivate(..) | QuorumMessage::InformAndActivate(..),
                ) => break,
                Frame::Leader(message) => {
                    match message {
                        QuorumMessage::Trunc(zxid) | QuorumMessage::Snap(zxid) => last = *zxid,
                        // Long captures are abridged, so stop at the first gap.
                        QuorumMessage::Proposal(zxid, _) | QuorumMessage::Inform(zxid, _)
                            if zxid.epoch() == last.epoch() && zxid.0 != last.0 + 1 =>
                        {
                            break;
                        }
                        QuorumMessage::Commit(zxid) if proposed.pop_front() != Some(*zxid) => break,
                        QuorumMessage::Proposal(zxid, _) => {
                            last = *zxid;
                            proposed.push_back(last);
                        }
                        QuorumMessage::Inform(zxid, _) => last = *zxid,
                        // The captured learner requested this sync, so request one here too.
                        QuorumMessage::Sync => drop(harness.member.sync(harness.now, 0)),
                        _ => {}
                    }
                    let message = match message {
                        // The captured members have other ids than the harness, so keep its own.
                        QuorumMessage::NewLeader(epoch, _) => {
                            QuorumMessage::NewLeader(*epoch, "version=0".into())
                        }
                        message => message.clone(),
                    };
                    harness.recv(message)
                }
            };
            assert!(
                !outputs_of_frame.contains(&"closes connection".to_owned()),
                "{name}: {frame:?}"
            );
            outputs.extend(outputs_of_frame);
        }
        if harness.member.role() == Role::Looking {
            assert!(
                ["basic/quorum-08", "basic/quorum-09"].contains(&&name[..]),
                "{name}"
            );
            continue;
        }
        // Compare the ACKEPOCH and the ACKs of the new epoch.
        let expected = conversation.iter().filter_map(|frame| match frame {
            Frame::Learner(message @ QuorumMessage::AckEpoch(..)) => Some(message),
            Frame::Learner(message @ QuorumMessage::Ack(zxid)) if zxid.counter() == 0 => {
                Some(message)
            }
            _ => None,
        });
        let expected: Vec<_> = expected.map(trace::message).collect();
        let is_epoch_ack = |line: &&String| {
            line.starts_with("ACKEPOCH") || line.starts_with("ACK ") && line.ends_with(":0")
        };
        let actual: Vec<_> = outputs.iter().filter(is_epoch_ack).cloned().collect();
        assert_eq!(actual, expected, "{name}");
    }
}

/// At the start of an epoch, the leader must send the same packets as the captured leader.
#[test]
fn leader_sends_the_same_packets_as_apache_leaders() {
    let conversations = conversations();
    for name in ["default/quorum-01", "default/quorum-03"] {
        let conversation = &conversations[name];
        let (accepted_epoch, current_epoch, base_zxid) = learner_state(conversation);
        let expected: Vec<_> = conversation
            .iter()
            .filter_map(|frame| match frame {
                Frame::Leader(message) => Some(message),
                _ => None,
            })
            .collect();
        let txns = expected.iter().filter_map(|message| match message {
            QuorumMessage::Proposal(zxid, bytes) => Some(Txn {
                zxid: *zxid,
                bytes: bytes.clone(),
            }),
            _ => None,
        });
        let mut harness = Harness::leader(RecoveredState {
            accepted_epoch,
            current_epoch,
            base_zxid,
            txns: txns.collect(),
            ..RecoveredState::default()
        });
        let conn_id = harness.member.next_conn_id();
        harness.member.on_connect(harness.now, conn_id);
        let mut outputs = Vec::new();
        for frame in conversation {
            if let Frame::Learner(message) = frame {
                outputs.extend(harness.recv_on(conn_id, message.clone()));
            }
        }
        let expected: Vec<_> = expected.into_iter().map(trace::message).collect();
        outputs.retain(|line| line.starts_with(|first: char| first.is_ascii_uppercase()));
        assert_eq!(outputs, expected, "{name}");
    }
}
