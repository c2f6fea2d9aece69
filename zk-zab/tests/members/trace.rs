//! Formatting of packets and member outputs as trace lines.

use zk_proto::quorum::{
    ForwardedRequest, LearnerInfo, Notification, PeerState, QuorumMessage, ServerId,
};
use zk_proto::{OpCode, Zxid};
use zk_zab::{Output, Role, Write};

/// Formats a zxid as `epoch:counter`.
pub(crate) fn zxid(zxid: Zxid) -> String {
    format!("{}:{}", zxid.epoch(), zxid.counter())
}

pub(crate) fn vote(notification: &Notification) -> String {
    let state = match notification.state {
        PeerState::Looking => "LOOKING",
        PeerState::Following => "FOLLOWING",
        PeerState::Leading => "LEADING",
        PeerState::Observing => "OBSERVING",
    };
    if notification.vote.leader == ServerId::NONE {
        return format!("{state} leader=none round={}", notification.round);
    }
    format!(
        "{state} leader={} zxid={} peerEpoch={} round={}",
        notification.vote.leader.0,
        zxid(notification.vote.zxid),
        notification.vote.peer_epoch,
        notification.round
    )
}

fn info(info: &LearnerInfo) -> String {
    let extension = String::from_utf8_lossy(&info.extension);
    format!("sid={} {extension}", info.id.0)
        .trim_end()
        .to_owned()
}

fn request_summary(request: &ForwardedRequest) -> String {
    let name = request.op.name().unwrap_or("?");
    match request.op {
        OpCode::SYNC => name.to_owned(),
        _ => format!("{name} cxid={}", request.cxid.0),
    }
}

pub(crate) fn message(message: &QuorumMessage) -> String {
    match message {
        QuorumMessage::FollowerInfo(last, learner) => {
            format!("FOLLOWERINFO {} {}", zxid(*last), info(learner))
        }
        QuorumMessage::ObserverInfo(last, learner) => {
            format!("OBSERVERINFO {} {}", zxid(*last), info(learner))
        }
        QuorumMessage::LeaderInfo(epoch, _, extension) => {
            let extension = String::from_utf8_lossy(extension);
            format!("LEADERINFO {} {extension}", zxid(*epoch))
                .trim_end()
                .to_owned()
        }
        QuorumMessage::AckEpoch(last, Some(epoch)) => {
            format!("ACKEPOCH {} currentEpoch={epoch}", zxid(*last))
        }
        QuorumMessage::AckEpoch(last, None) => format!("ACKEPOCH {} currentEpoch=-1", zxid(*last)),
        QuorumMessage::Diff(last) => format!("DIFF {}", zxid(*last)),
        QuorumMessage::Trunc(last) => format!("TRUNC {}", zxid(*last)),
        QuorumMessage::Snap(last) => format!("SNAP {}", zxid(*last)),
        QuorumMessage::Proposal(last, _) => format!("PROPOSAL {}", zxid(*last)),
        QuorumMessage::Commit(last) => format!("COMMIT {}", zxid(*last)),
        QuorumMessage::Inform(last, _) => format!("INFORM {}", zxid(*last)),
        QuorumMessage::Ack(last) => format!("ACK {}", zxid(*last)),
        QuorumMessage::NewLeader(epoch, _) => format!("NEWLEADER {}", zxid(*epoch)),
        QuorumMessage::UpToDate => "UPTODATE".to_owned(),
        QuorumMessage::Ping(last) => format!("PING {}", zxid(*last)),
        QuorumMessage::Pong(last, touched) => {
            format!("PING {} sessions={}", zxid(*last), touched.len())
        }
        QuorumMessage::Request(request) => format!("REQUEST {}", request_summary(request)),
        QuorumMessage::Sync => "SYNC".to_owned(),
        QuorumMessage::Revalidate(session) => format!("REVALIDATE {}", session.id),
        QuorumMessage::Revalidated(session, is_valid, _) => {
            format!("REVALIDATE {session} valid={is_valid}")
        }
        QuorumMessage::CommitAndActivate(last, leader) => {
            format!("COMMITANDACTIVATE {} leader={leader}", zxid(*last))
        }
        other => format!("{other:?}"),
    }
}

/// Formats an output as a trace line. Returns `None` for election notifications and
/// `Output::Touched`.
///
/// If the output is a packet, the line starts with the packet name in uppercase. All other lines
/// start with a lowercase letter.
pub(crate) fn output(output: &Output) -> Option<String> {
    Some(match output {
        Output::SendNotification(..)
        | Output::Heartbeat(..)
        | Output::Touched(_)
        | Output::Membership(_) => return None,
        Output::Send(_, packet) => message(packet),
        Output::SendSnapshot(_) => "snapshot data".to_owned(),
        Output::Connect(_, leader) => format!("connects to {}", leader.0),
        Output::Close(_) => "closes connection".to_owned(),
        Output::Write(_, Write::AcceptedEpoch(epoch)) => format!("writes acceptedEpoch {epoch}"),
        Output::Write(_, Write::CurrentEpoch(epoch)) => format!("writes currentEpoch {epoch}"),
        Output::Write(_, Write::Append(txn)) => format!("logs {}", zxid(txn.zxid)),
        Output::Write(_, Write::Truncate(last)) => format!("truncates log after {}", zxid(*last)),
        Output::Write(_, Write::InstallSnapshot(last, _)) => {
            format!("writes snapshot {}", zxid(*last))
        }
        Output::Write(_, Write::MayHaveLostLog(true)) => "sets lost-log marker".to_owned(),
        Output::Write(_, Write::MayHaveLostLog(false)) => "clears lost-log marker".to_owned(),
        Output::Write(_, Write::EnsembleId(id)) => format!("writes ensembleId {id}"),
        Output::Write(_, Write::PendingConfig(None)) => "drops pending config".to_owned(),
        Output::Write(_, Write::PendingConfig(Some(config))) => {
            format!("stores pending config {}", zxid(config.version()))
        }
        Output::Write(_, Write::CommittedConfig(config)) => {
            format!("stores committed config {}", zxid(config.version()))
        }
        Output::Deliver(txn) => format!("applies {}", zxid(txn.zxid)),
        Output::Rebuild => "rebuilds tree from disk".to_owned(),
        Output::InstallSnapshot => "installs snapshot".to_owned(),
        Output::ReadLog {
            after,
            allow_snapshot,
            ..
        } => {
            let suffix = if *allow_snapshot {
                " (may fall back to SNAP)"
            } else {
                ""
            };
            format!("reads log after {}{suffix}", zxid(*after))
        }
        Output::RoleEnded(reason) => format!("ends role: {reason}"),
        Output::Role(Role::Looking) => "enters LOOKING".to_owned(),
        Output::Role(Role::Leading(epoch)) => format!("leads epoch {epoch}"),
        Output::Role(Role::Following { epoch, leader }) => {
            format!("follows {} in epoch {epoch}", leader.0)
        }
        Output::Prepare { request, .. } => format!("prepares {}", request_summary(request)),
        Output::Synced(token) => format!("completes sync {token}"),
        Output::Revalidate { session, .. } => format!("revalidates session {}", session.id),
        Output::Revalidated {
            session, is_valid, ..
        } => {
            format!("revalidated session {session} valid={is_valid}")
        }
    })
}
