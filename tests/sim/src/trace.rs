//! Formatting of simulation events as human-readable trace lines.

use bytes::Bytes;
use zk_proto::quorum::{Notification, QuorumMessage, ServerId};
use zk_proto::txn::{Txn, decode_txn};
use zk_proto::{OpCode, Xid, Zxid};
use zk_server_lite::engine::Command;
use zk_zab::{Role, Write};

use super::checks::{DiskState, Observation, ReplyBody, Request, Write as WriteOp};

/// Formats a zxid in the same way as violation messages do. Returns `none` if the zxid is zero or
/// negative.
pub(super) fn format_zxid(zxid: Zxid) -> String {
    match zxid {
        Zxid(..=0) => "none".to_owned(),
        zxid => zxid.to_string(),
    }
}

pub(super) fn disk_state(state: DiskState) -> String {
    let DiskState {
        accepted_epoch: accepted,
        current_epoch: current,
        last_zxid: last,
        ..
    } = state;
    format!(
        "last zxid {}, currentEpoch {current}, acceptedEpoch {accepted}",
        format_zxid(last)
    )
}

/// Formats node data. Simulated clients write big-endian `u64` counters.
fn data(data: Option<&Bytes>) -> String {
    let number = data.and_then(|data| Some(u64::from_be_bytes(data[..].try_into().ok()?)));
    number.map_or_else(|| format!("{data:?}"), |number| format!("[{number}]"))
}

fn txn(bytes: &Bytes) -> String {
    let Ok((header, txn, _)) = decode_txn(bytes) else {
        return format!("undecodable transaction ({} bytes)", bytes.len());
    };
    let session = header.client_id;
    match header.cxid {
        Xid(0) => format!("{} for session {session}", txn_body(&txn)),
        cxid => format!("{} for session {session}, cxid {cxid}", txn_body(&txn)),
    }
}

fn txn_body(txn: &Txn<'_>) -> String {
    match txn {
        Txn::CreateSession { timeout } => format!("createSession with timeout {timeout} ms"),
        Txn::CloseSession { paths } => {
            let paths = paths.iter().flatten().map(|path| path.or_empty());
            let paths: Vec<_> = paths.collect();
            format!("closeSession deleting {paths:?}")
        }
        Txn::Create(create) | Txn::Create2(create) => {
            let kind = if create.ephemeral { " ephemeral" } else { "" };
            let (path, data) = (create.path.or_empty(), data(create.data.as_ref()));
            format!("create{kind} {path} {data}")
        }
        Txn::Delete(delete) => format!("delete {}", delete.path.or_empty()),
        Txn::SetData(set) => {
            let (path, data) = (set.path.or_empty(), data(set.data.as_ref()));
            format!("setData {path} {data}, version {}", set.version)
        }
        Txn::SetAcl(set) => format!("setACL {}", set.path.or_empty()),
        Txn::Check(check) => format!("check {}", check.path.or_empty()),
        Txn::Multi(txns) => {
            let ops: Vec<_> = txns.iter().map(txn_body).collect();
            format!("multi [{}]", ops.join(", "))
        }
        Txn::Error(code) => format!("error {code:?}"),
        other => format!("{other:?}"),
    }
}

fn message(message: &QuorumMessage) -> Option<String> {
    Some(match message {
        // Omit plain heartbeats, which would flood the trace.
        QuorumMessage::Ping(_) | QuorumMessage::Other(_) => return None,
        QuorumMessage::Pong(_, sessions) if sessions.is_empty() => return None,
        QuorumMessage::Pong(_, sessions) => {
            let sessions: Vec<_> = sessions.iter().map(|session| session.id).collect();
            format!("PING touching sessions {sessions:?}")
        }
        QuorumMessage::Request(request) if request.op == OpCode::SYNC => "REQUEST sync".to_owned(),
        QuorumMessage::Request(request) => {
            let (op, session) = (request.op, request.session);
            format!(
                "REQUEST cxid {}: {op:?} for session {session}",
                request.cxid
            )
        }
        QuorumMessage::Proposal(zxid, bytes) => {
            format!("PROPOSAL {}: {}", format_zxid(*zxid), txn(bytes))
        }
        QuorumMessage::Inform(zxid, bytes) => {
            format!("INFORM {}: {}", format_zxid(*zxid), txn(bytes))
        }
        QuorumMessage::Ack(zxid) => format!("ACK {}", format_zxid(*zxid)),
        QuorumMessage::Commit(zxid) => format!("COMMIT {}", format_zxid(*zxid)),
        QuorumMessage::Revalidate(session) => format!("REVALIDATE session {}", session.id),
        QuorumMessage::Revalidated(session, true, _) => {
            format!("REVALIDATE session {session}: valid")
        }
        QuorumMessage::Revalidated(session, false, _) => {
            format!("REVALIDATE session {session}: expired")
        }
        QuorumMessage::Sync => "SYNC".to_owned(),
        QuorumMessage::NewLeader(zxid, _) => {
            format!("NEWLEADER epoch {}", zxid.epoch())
        }
        QuorumMessage::FollowerInfo(zxid, _) => {
            format!("FOLLOWERINFO acceptedEpoch {}", zxid.epoch())
        }
        QuorumMessage::ObserverInfo(zxid, _) => {
            format!("OBSERVERINFO acceptedEpoch {}", zxid.epoch())
        }
        QuorumMessage::UpToDate => "UPTODATE".to_owned(),
        QuorumMessage::Diff(zxid) => format!("DIFF up to {}", format_zxid(*zxid)),
        QuorumMessage::Trunc(zxid) => format!("TRUNC to {}", format_zxid(*zxid)),
        QuorumMessage::Snap(zxid) => format!("SNAP at {}", format_zxid(*zxid)),
        QuorumMessage::LeaderInfo(zxid, ..) => format!("LEADERINFO epoch {}", zxid.epoch()),
        QuorumMessage::AckEpoch(zxid, epoch) => {
            let epoch = epoch.map_or_else(
                || "omitted (epoch already accepted)".to_owned(),
                |epoch| epoch.to_string(),
            );
            format!(
                "ACKEPOCH last zxid {}, currentEpoch {epoch}",
                format_zxid(*zxid)
            )
        }
        other => format!("{other:?}"),
    })
}

fn vote(notification: &Notification) -> String {
    let Notification {
        state, vote, round, ..
    } = notification;
    if vote.leader == ServerId::NONE {
        // Observers do not vote.
        return format!("{state:?}, round {round}: no candidate");
    }
    let (leader, epoch) = (vote.leader.0 - 1, vote.peer_epoch);
    let last = format_zxid(vote.zxid);
    format!("{state:?}, round {round}: member {leader}, zxid {last}, epoch {epoch}")
}

fn write(write: &Write) -> String {
    match write {
        Write::AcceptedEpoch(epoch) => format!("acceptedEpoch {epoch}"),
        Write::CurrentEpoch(epoch) => format!("currentEpoch {epoch}"),
        Write::Append(txn) => format_zxid(txn.zxid),
        Write::Truncate(last) => format!("a truncation to {}", format_zxid(*last)),
        Write::InstallSnapshot(last, _) => format!("the snapshot at {}", format_zxid(*last)),
        Write::PendingConfig(None) => "no pending configuration".to_owned(),
        Write::PendingConfig(Some(config)) => format!("pending {}", configuration(config)),
        Write::CommittedConfig(config) => format!("committed {}", configuration(config)),
        Write::EnsembleId(id) => format!("ensembleId {id}"),
        Write::MayHaveLostLog(true) => "may_have_lost_log = true".to_owned(),
        Write::MayHaveLostLog(false) => "may_have_lost_log = false".to_owned(),
    }
}

/// Formats a command issued by member `from`, or returns `None` if it is omitted from the trace.
pub(super) fn command(from: usize, to: Option<usize>, command: &Command) -> Option<String> {
    let to = || to.map_or_else(|| "(unreachable)".to_owned(), |to| to.to_string());
    Some(match command {
        Command::SendVote(to, notification) => {
            format!("{from} -> {}  vote: {}", to.0 - 1, vote(notification))
        }
        Command::Connect(_, to) => format!("{from} -> {}  connect", to.0 - 1),
        Command::Send(_, packet) => format!("{from} -> {}  {}", to(), message(packet)?),
        Command::SendSnapshotChunk(_, bytes) => {
            format!(
                "{from} -> {}  snapshot chunk of {} bytes",
                to(),
                bytes.len()
            )
        }
        Command::Close(_) => format!("{from} -> {}  close connection", to()),
        Command::Write(_, disk_write) => format!("member {from} writes {}", write(disk_write)),
        Command::Rebuild => format!("member {from} reloads its database from disk"),
        Command::ReadLog(_, last, _) => {
            format!("member {from} reads its log after {}", format_zxid(*last))
        }
        Command::RoleChanged(Role::Looking) => format!("member {from} enters LOOKING"),
        Command::RoleChanged(Role::Leading(epoch)) => format!("member {from} leads epoch {epoch}"),
        Command::RoleChanged(Role::Following { epoch, leader }) => {
            format!("member {from} follows {} in epoch {epoch}", leader.0 - 1)
        }
        Command::Discard(_) | Command::SetMembership(_) => return None,
        Command::LogReason(reason, _) => format!("member {from}: {reason}"),
    })
}

fn write_op(write: &WriteOp) -> String {
    match write {
        WriteOp::Create {
            path,
            data: payload,
            is_ephemeral,
            ..
        } => {
            let kind = if *is_ephemeral { " ephemeral" } else { "" };
            format!("create{kind} {path} {}", data(Some(payload)))
        }
        WriteOp::Delete { path, version } => format!("delete {path}{}", version_suffix(*version)),
        WriteOp::Set {
            path,
            data: payload,
            version,
        } => format!(
            "setData {path} {}{}",
            data(Some(payload)),
            version_suffix(*version)
        ),
        WriteOp::SetAcl { path } => format!("setACL {path}"),
        WriteOp::Check { path, version } => format!("check {path}{}", version_suffix(*version)),
    }
}

fn version_suffix(version: i32) -> String {
    match version {
        -1 => String::new(),
        version => format!(" if version is {version}"),
    }
}

fn reply_body(body: &ReplyBody) -> String {
    match body {
        ReplyBody::Empty => String::new(),
        ReplyBody::Path(path) => format!(", {path}"),
        ReplyBody::Node(stat, payload) => {
            let payload = payload
                .as_ref()
                .map_or(String::new(), |payload| data(Some(payload)));
            format!(
                ", {payload} mzxid {}, version {}",
                format_zxid(stat.mzxid),
                stat.version
            )
        }
        ReplyBody::Children(count, _) => format!(", {count} children"),
        ReplyBody::Multi(codes) => format!(", {codes:?}"),
    }
}

pub(super) fn request(request: &Request) -> String {
    match request {
        Request::Write(write) => write_op(write),
        Request::Multi(writes) => {
            let ops: Vec<_> = writes.iter().map(write_op).collect();
            format!("multi [{}]", ops.join(", "))
        }
        Request::Read(read, path, false) => format!("read {path} ({read:?})"),
        Request::Read(read, path, true) => format!("read {path} ({read:?}) with watch"),
        Request::Sync => "sync".to_owned(),
        Request::AddWatch(path, false) => format!("addWatch {path} (persistent)"),
        Request::AddWatch(path, true) => format!("addWatch {path} (persistent recursive)"),
        Request::SetWatches(since, watches) => {
            format!("setWatches since {}: {watches:?}", format_zxid(*since))
        }
        Request::CloseSession => "closeSession".to_owned(),
        Request::Ping => "ping".to_owned(),
    }
}

pub(super) fn observation(observation: &Observation) -> String {
    match observation {
        Observation::Connected(session) => format!("connected with session {session}"),
        Observation::Reply(reply) => {
            let (description, body) = (request(&reply.request), reply_body(&reply.body));
            format!(
                "{description}: {:?} at {}{body}",
                reply.err,
                format_zxid(reply.zxid)
            )
        }
        Observation::Event(zxid, kind, path) if zxid.0 > 0 => {
            format!("event {kind:?} {path} at {}", format_zxid(*zxid))
        }
        Observation::Event(_, kind, path) => {
            format!("event {kind:?} {path} (replayed by setWatches)")
        }
        Observation::Disconnected(pending) => {
            let pending: Vec<_> = pending.iter().map(request).collect();
            format!("disconnected with requests in flight: {pending:?}")
        }
        Observation::Expired(session) => format!("session {session} expired"),
    }
}

fn configuration(config: &zk_zab::QuorumConfig) -> String {
    let voters: Vec<_> = config.voters().map(|id| id.0 - 1).collect();
    format!(
        "configuration {} with voters {voters:?}",
        format_zxid(config.version())
    )
}

#[cfg(test)]
mod tests {
    use zk_proto::quorum::{PeerState, Vote};

    use super::*;

    #[test]
    fn formats_vote_with_and_without_candidate() {
        let mut notification = Notification {
            state: PeerState::Looking,
            vote: Vote {
                leader: ServerId::NONE,
                zxid: Zxid(i64::MIN),
                peer_epoch: i64::MIN,
            },
            round: 3,
            ..Notification::default()
        };
        assert_eq!(vote(&notification), "Looking, round 3: no candidate");
        notification.vote = Vote {
            leader: ServerId(2),
            zxid: Zxid::new(1, 5),
            peer_epoch: 1,
        };
        let expected = "Looking, round 3: member 1, zxid 0x100000005, epoch 1";
        assert_eq!(vote(&notification), expected);
    }
}
