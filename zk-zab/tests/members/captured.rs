//! Conversations of Apache ZooKeeper 3.8.0 and 3.9.5, in which a member of ours takes one side.
//!
//! The frames are those of `zk-proto`, in whose tests they are described.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use serde_json::Value;
use zk_proto::Zxid;
use zk_proto::quorum::{PacketDecoder, QuorumMessage};
use zk_zab::{RecoveredState, Role, Txn};

use crate::alone::Alone;
use crate::words;

const FRAMES: &str = include_str!("../../../zk-proto/tests/data/golden-quorum.jsonl");

#[derive(Debug)]
enum Said {
    Leader(QuorumMessage),
    Learner(QuorumMessage),
    /// The image behind a `SNAP`.
    Image,
}

/// By name; only those without passwords.
fn conversations() -> BTreeMap<String, Vec<Said>> {
    let mut conversations = BTreeMap::<_, Vec<_>>::new();
    for line in FRAMES.lines() {
        let frame: Value = serde_json::from_str(line).unwrap();
        let (name, direction) = (frame["name"].as_str().unwrap(), &frame["direction"]);
        let (conversation, name) = name.rsplit_once('/').unwrap();
        if frame["kind"] != "quorum" || conversation.starts_with("sasl") {
            continue;
        }
        let said = if name.ends_with("snap-body") {
            Said::Image
        } else {
            let hex = frame["hex"].as_str().unwrap();
            let bytes = (0..hex.len()).step_by(2);
            let bytes: Bytes = bytes
                .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
                .collect();
            let decoder = PacketDecoder::new(1 << 20);
            let packet = decoder
                .decode(&mut BytesMut::from(&bytes[..]))
                .unwrap()
                .unwrap();
            let message = QuorumMessage::from_packet(&packet).unwrap();
            if direction == "leader->learner" {
                Said::Leader(message)
            } else {
                Said::Learner(message)
            }
        };
        let conversation = conversations.entry(conversation.to_owned()).or_default();
        conversation.push(said);
    }
    assert!(conversations.len() > 20);
    conversations
}

/// With which epochs and which last transaction the learner has come.
fn learner(said: &[Said]) -> (u32, u32, Zxid) {
    let (mut accepted, mut current, mut last) = (0, 0, Zxid(0));
    for said in said {
        match said {
            Said::Learner(
                QuorumMessage::FollowerInfo(epoch, _) | QuorumMessage::ObserverInfo(epoch, _),
            ) => accepted = epoch.epoch(),
            Said::Learner(QuorumMessage::AckEpoch(zxid, epoch)) => {
                last = *zxid;
                current = epoch.map_or(last.epoch(), i32::cast_unsigned);
            }
            _ => {}
        }
    }
    (accepted, current, last)
}

/// Each leader's words lead our learner to where theirs came, and it has said what theirs had to say.
#[test]
fn our_learner_follows_leaders_of_apache_zookeeper() {
    for (name, conversation) in conversations() {
        let (accepted_epoch, current_epoch, floor) = learner(&conversation);
        let mut alone = Alone::follower(RecoveredState {
            accepted_epoch,
            current_epoch,
            base_zxid: floor,
            ..RecoveredState::default()
        });
        let (mut said, mut last, mut proposed) = (Vec::new(), floor, VecDeque::new());
        for heard in &conversation {
            let now = match heard {
                Said::Learner(_) => continue,
                Said::Image => {
                    alone.member.on_snapshot_received(alone.now, alone.link);
                    alone.outcome()
                }
                // These begin another list of members.
                Said::Leader(
                    QuorumMessage::CommitAndActivate(..) | QuorumMessage::InformAndActivate(..),
                ) => break,
                Said::Leader(message) => {
                    match message {
                        QuorumMessage::Trunc(zxid) | QuorumMessage::Snap(zxid) => last = *zxid,
                        // Parts of the long ones were left out.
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
                        // Theirs has asked for it.
                        QuorumMessage::Sync => drop(alone.member.sync(alone.now, 0)),
                        _ => {}
                    }
                    let message = match message {
                        // Some of these ensembles have dynamic reconfiguration switched on. Ours keeps out of such (E16); all else is the same there.
                        QuorumMessage::NewLeader(epoch, _) => {
                            QuorumMessage::NewLeader(*epoch, "version=0".into())
                        }
                        message => message.clone(),
                    };
                    alone.hear(message)
                }
            };
            assert!(!now.contains(&"hangs up".to_owned()), "{name}: {heard:?}");
            said.extend(now);
        }
        if alone.member.role() == Role::Looking {
            assert!(
                ["basic/quorum-08", "basic/quorum-09"].contains(&&name[..]),
                "{name}"
            );
            continue;
        }
        // What theirs said of its history, and that it has the new one.
        let theirs = conversation.iter().filter_map(|said| match said {
            Said::Learner(message @ QuorumMessage::AckEpoch(..)) => Some(message),
            Said::Learner(message @ QuorumMessage::Ack(zxid)) if zxid.counter() == 0 => {
                Some(message)
            }
            _ => None,
        });
        let theirs: Vec<_> = theirs.map(words::message).collect();
        let is_said = |said: &&String| {
            said.starts_with("ACKEPOCH") || said.starts_with("ACK ") && said.ends_with(":0")
        };
        let ours: Vec<_> = said.iter().filter(is_said).cloned().collect();
        assert_eq!(ours, theirs, "{name}");
    }
}

/// Where an epoch begins, our leader says the same as theirs.
#[test]
fn our_leader_says_what_leaders_of_apache_zookeeper_say() {
    let conversations = conversations();
    for name in ["default/quorum-01", "default/quorum-03"] {
        let conversation = &conversations[name];
        let (accepted_epoch, current_epoch, floor) = learner(conversation);
        let theirs: Vec<_> = conversation
            .iter()
            .filter_map(|said| match said {
                Said::Leader(message) => Some(message),
                _ => None,
            })
            .collect();
        let txns = theirs.iter().filter_map(|message| match message {
            QuorumMessage::Proposal(zxid, bytes) => Some(Txn {
                zxid: *zxid,
                bytes: bytes.clone(),
            }),
            _ => None,
        });
        let mut alone = Alone::leader(RecoveredState {
            accepted_epoch,
            current_epoch,
            base_zxid: floor,
            txns: txns.collect(),
            ..RecoveredState::default()
        });
        let link = alone.member.next_conn_id();
        alone.member.on_connect(alone.now, link);
        let mut said = Vec::new();
        for heard in conversation {
            if let Said::Learner(message) = heard {
                said.extend(alone.hear_from(link, message.clone()));
            }
        }
        let theirs: Vec<_> = theirs.into_iter().map(words::message).collect();
        said.retain(|said| said.starts_with(|first: char| first.is_ascii_uppercase()));
        assert_eq!(said, theirs, "{name}");
    }
}
