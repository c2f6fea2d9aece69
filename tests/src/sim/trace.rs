//! What happens in a simulated ensemble, in words: one line for each thing.

use bytes::Bytes;
use zk_proto::quorum::{Notification, QuorumMessage, ServerId};
use zk_proto::txn::{Txn, decode_txn};
use zk_proto::{OpCode, Xid, Zxid};
use zk_server_lite::pipeline::Command;
use zk_zab::{Role, Write};

use super::checks::{DiskState, Observation, ReplyBody, Request, Write as WriteOp};

/// A transaction, as failures name it.
pub(super) fn format_zxid(zxid: Zxid) -> String {
    match zxid {
        Zxid(..=0) => "nothing".to_owned(),
        zxid => zxid.to_string(),
    }
}

/// What a disk has.
pub(super) fn disk_state(state: DiskState) -> String {
    let DiskState {
        accepted_epoch: accepted,
        current_epoch: current,
        last_zxid: last,
    } = state;
    format!(
        "a log up to {}, current epoch {current}, accepted epoch {accepted}",
        format_zxid(last)
    )
}

/// Data that clients write are numbers.
fn data(data: Option<&Bytes>) -> String {
    let number = data.and_then(|data| Some(u64::from_be_bytes(data[..].try_into().ok()?)));
    number.map_or_else(|| format!("{data:?}"), |number| format!("[{number}]"))
}

fn txn(bytes: &Bytes) -> String {
    let Ok((header, txn, _)) = decode_txn(bytes) else {
        return format!("{} bytes that are no transaction", bytes.len());
    };
    let session = header.client_id;
    match header.cxid {
        Xid(0) => format!("{} for session {session}", txn_body(&txn)),
        cxid => format!("{} for session {session}, request {cxid}", txn_body(&txn)),
    }
}

fn txn_body(txn: &Txn<'_>) -> String {
    match txn {
        Txn::CreateSession { timeout } => format!("begin a session of {timeout} ms"),
        Txn::CloseSession { paths } => {
            let paths = paths.iter().flatten().map(|path| path.or_empty());
            let paths: Vec<_> = paths.collect();
            format!("end the session, with {paths:?}")
        }
        Txn::Create(create) | Txn::Create2(create) => {
            let kind = if create.ephemeral { " ephemeral" } else { "" };
            let (path, data) = (create.path.or_empty(), data(create.data.as_ref()));
            format!("create{kind} {path} {data}")
        }
        Txn::Delete(delete) => format!("delete {}", delete.path.or_empty()),
        Txn::SetData(set) => {
            let (path, data) = (set.path.or_empty(), data(set.data.as_ref()));
            format!("set {path} to {data}, version {}", set.version)
        }
        Txn::SetAcl(set) => format!("set access to {}", set.path.or_empty()),
        Txn::Check(check) => format!("check {}", check.path.or_empty()),
        Txn::Multi(txns) => {
            let ops: Vec<_> = txns.iter().map(txn_body).collect();
            format!("all of [{}]", ops.join(", "))
        }
        Txn::Error(code) => format!("nothing ({code:?})"),
        other => format!("{other:?}"),
    }
}

fn message(message: &QuorumMessage) -> Option<String> {
    Some(match message {
        // They say nothing, and there are very many.
        QuorumMessage::Ping(_) => return None,
        QuorumMessage::Pong(_, sessions) if sessions.is_empty() => return None,
        QuorumMessage::Pong(_, sessions) => {
            let sessions: Vec<_> = sessions.iter().map(|session| session.id).collect();
            format!("I have heard from {sessions:?}")
        }
        QuorumMessage::Request(request) if request.op == OpCode::SYNC => "sync".to_owned(),
        QuorumMessage::Request(request) => {
            let (op, session) = (request.op, request.session);
            format!("request {}: {op:?} for session {session}", request.cxid)
        }
        QuorumMessage::Proposal(zxid, bytes) => {
            format!("propose {}: {}", format_zxid(*zxid), txn(bytes))
        }
        QuorumMessage::Inform(zxid, bytes) => {
            format!("{} is agreed: {}", format_zxid(*zxid), txn(bytes))
        }
        QuorumMessage::Ack(zxid) => format!("I have {}", format_zxid(*zxid)),
        QuorumMessage::Commit(zxid) => format!("{} is agreed", format_zxid(*zxid)),
        QuorumMessage::Revalidate(session) => format!("does session {} live?", session.id),
        QuorumMessage::Revalidated(session, true) => format!("session {session} lives"),
        QuorumMessage::Revalidated(session, false) => format!("session {session} is over"),
        QuorumMessage::Sync => "sync".to_owned(),
        QuorumMessage::NewLeader(zxid, _) => {
            format!("this is the history of epoch {}", zxid.epoch())
        }
        QuorumMessage::FollowerInfo(zxid, _) => {
            format!("I follow, and have accepted epoch {}", zxid.epoch())
        }
        QuorumMessage::ObserverInfo(zxid, _) => {
            format!("I observe, and have accepted epoch {}", zxid.epoch())
        }
        QuorumMessage::UpToDate => "serve clients".to_owned(),
        QuorumMessage::Diff(zxid) => format!("you lack what follows, up to {}", format_zxid(*zxid)),
        QuorumMessage::Trunc(zxid) => format!("forget what is behind {}", format_zxid(*zxid)),
        QuorumMessage::Snap(zxid) => format!("begin anew with the image of {}", format_zxid(*zxid)),
        QuorumMessage::LeaderInfo(zxid, ..) => format!("I want to lead epoch {}", zxid.epoch()),
        QuorumMessage::AckEpoch(zxid, epoch) => {
            let epoch =
                epoch.map_or_else(|| "accepted before".to_owned(), |epoch| epoch.to_string());
            format!("my log ends with {}, of epoch {epoch}", format_zxid(*zxid))
        }
        other => format!("{other:?}"),
    })
}

fn vote(notification: &Notification) -> String {
    let Notification {
        state, vote, round, ..
    } = notification;
    if vote.leader == ServerId::NONE {
        // An observer has no vote.
        return format!("{state:?}, round {round}: nobody");
    }
    let (leader, epoch) = (vote.leader.0 - 1, vote.peer_epoch);
    let last = format_zxid(vote.zxid);
    format!("{state:?}, round {round}: member {leader} with {last} of epoch {epoch}")
}

fn write(write: &Write) -> String {
    match write {
        Write::AcceptedEpoch(epoch) => format!("accepted epoch {epoch}"),
        Write::CurrentEpoch(epoch) => format!("current epoch {epoch}"),
        Write::Append(txn) => format_zxid(txn.zxid),
        Write::Truncate(last) => format!("nothing behind {}", format_zxid(*last)),
        Write::InstallSnapshot(last) => format!("the image of {}", format_zxid(*last)),
        Write::MayHaveLostLog(true) => "that its log may lack something".to_owned(),
        Write::MayHaveLostLog(false) => "that its log has everything".to_owned(),
    }
}

/// What a member wants to have done; `None` if it is not worth a line.
pub(super) fn command(from: usize, to: Option<usize>, command: &Command) -> Option<String> {
    let to = || to.map_or_else(|| "nobody".to_owned(), |to| to.to_string());
    Some(match command {
        Command::SendVote(to, notification) => {
            format!("{from} -> {}  vote: {}", to.0 - 1, vote(notification))
        }
        Command::Connect(_, to) => format!("{from} -> {}  dials", to.0 - 1),
        Command::Send(_, packet) => format!("{from} -> {}  {}", to(), message(packet)?),
        Command::SendSnapshotChunk(_, bytes) => {
            format!("{from} -> {}  an image of {} bytes", to(), bytes.len())
        }
        Command::Close(_) => format!("{from} -> {}  ends the connection", to()),
        Command::Write(_, disk_write) => format!("member {from} writes {}", write(disk_write)),
        Command::Rebuild => format!("member {from} reads its disk again"),
        Command::ReadLog(_, last, _) => {
            format!("member {from} reads its log behind {}", format_zxid(*last))
        }
        Command::RoleChanged(Role::Looking) => format!("member {from} looks for a leader"),
        Command::RoleChanged(Role::Leading(epoch)) => format!("member {from} leads epoch {epoch}"),
        Command::RoleChanged(Role::Following(epoch, leader)) => {
            format!("member {from} follows {} in epoch {epoch}", leader.0 - 1)
        }
        Command::DigestMismatch(zxid) => {
            format!(
                "member {from} has another tree than the leader after {}",
                format_zxid(*zxid)
            )
        }
        Command::LogReason(reason) => format!("member {from}: {reason}"),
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
            "set {path} to {}{}",
            data(Some(payload)),
            version_suffix(*version)
        ),
        WriteOp::SetAcl { path } => format!("set access to {path}"),
        WriteOp::Check { path, version } => format!("check {path}{}", version_suffix(*version)),
    }
}

fn version_suffix(version: i32) -> String {
    match version {
        -1 => String::new(),
        version => format!(" if it has version {version}"),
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
                ", {payload} of {}, version {}",
                format_zxid(stat.mzxid),
                stat.version
            )
        }
        ReplyBody::Children(count, _) => format!(", {count} children"),
        ReplyBody::Multi(codes) => format!(", {codes:?}"),
    }
}

/// What a client asks for.
pub(super) fn request(request: &Request) -> String {
    match request {
        Request::Write(write) => write_op(write),
        Request::Multi(writes) => {
            let ops: Vec<_> = writes.iter().map(write_op).collect();
            format!("all of [{}]", ops.join(", "))
        }
        Request::Read(read, path, false) => format!("read {path} ({read:?})"),
        Request::Read(read, path, true) => format!("read {path} ({read:?}) and watch it"),
        Request::Sync => "sync".to_owned(),
        Request::AddWatch(path, false) => format!("watch {path} for good"),
        Request::AddWatch(path, true) => format!("watch {path} and all below it for good"),
        Request::SetWatches(since, watches) => {
            format!("since {}: {watches:?}", format_zxid(*since))
        }
        Request::CloseSession => "end the session".to_owned(),
        Request::Ping => "ping".to_owned(),
    }
}

/// What a client is told.
pub(super) fn observation(observation: &Observation) -> String {
    match observation {
        Observation::Connected(session) => format!("has session {session}"),
        Observation::Reply(reply) => {
            let (description, body) = (request(&reply.request), reply_body(&reply.body));
            format!(
                "{description}: {:?} at {}{body}",
                reply.err,
                format_zxid(reply.zxid)
            )
        }
        Observation::Event(zxid, kind, path) if zxid.0 > 0 => {
            format!("{kind:?} {path} by {}", format_zxid(*zxid))
        }
        Observation::Event(_, kind, path) => format!("{kind:?} {path}, which it has missed"),
        Observation::Disconnected(pending) => {
            let pending: Vec<_> = pending.iter().map(request).collect();
            format!("has lost its connection, and has no answer to {pending:?}")
        }
        Observation::Expired(session) => format!("is refused, as session {session} is over"),
    }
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
            config: None,
        };
        assert_eq!(vote(&notification), "Looking, round 3: nobody");
        notification.vote = Vote {
            leader: ServerId(2),
            zxid: Zxid::new(1, 5),
            peer_epoch: 1,
        };
        let expected = "Looking, round 3: member 1 with 0x100000005 of epoch 1";
        assert_eq!(vote(&notification), expected);
    }
}
