//! `QuorumMessage`: what a packet between a leader and a learner means.
//!
//! Invariant: a message that was read is written as the bytes from which it came, unless they had something in a place where nothing has a
//! meaning.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::election::ServerId;
use super::packet::{PacketKind, QuorumPacket};
use crate::acl::Id;
use crate::code::OpCode;
use crate::error::DecodeError;
use crate::ids::{SessionId, Xid, Zxid};
use crate::jute::{Encode, Field, Reader, record};

/// What stands where a zxid has no meaning.
const NO_ZXID: Zxid = Zxid(-1);

/// What a leader (or a member that passes on its words) and a learner say to each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QuorumMessage {
    /// A learner passes on the request of a client. It is answered by the transaction that comes of it.
    Request(ForwardedRequest),
    /// The leader proposes a transaction to a follower: its header, its record and its digest, as the log has them.
    Proposal(Zxid, Bytes),
    /// A follower has the transaction on its disk, or, with the counter 0, the history up to this epoch.
    Ack(Zxid),
    /// The transaction is committed.
    Commit(Zxid),
    /// The leader asks whether a learner is there. With the last proposal.
    Ping(Zxid),
    /// A learner is there, and has heard from these sessions since it was asked last.
    Pong(Zxid, Vec<TouchedSession>),
    /// A learner asks whether a session lives that wants to go on there.
    Revalidate(TouchedSession),
    /// Whether it does.
    Revalidated(SessionId, bool),
    /// All that was committed before the request to sync has been sent.
    Sync,
    /// An observer is told of a committed transaction.
    Inform(Zxid, Bytes),
    /// The transaction is committed, and with it a new list of members, of whom this one is to lead.
    CommitAndActivate(Zxid, ServerId),
    /// The same for an observer, with the transaction.
    InformAndActivate(Zxid, ServerId, Bytes),
    /// What was sent so far is the history with which the epoch begins. With the members as the leader knows them.
    NewLeader(Zxid, Bytes),
    /// A follower says who it is, and which epoch it has accepted last.
    FollowerInfo(Zxid, LearnerInfo),
    /// The same of an observer.
    ObserverInfo(Zxid, LearnerInfo),
    /// A quorum has the history of the epoch: serve clients.
    UpToDate,
    /// The learner has nothing that the leader lacks; what it lacks follows, up to here.
    Diff(Zxid),
    /// The learner is to forget what comes after this transaction.
    Trunc(Zxid),
    /// An image of the tree follows, with which the learner begins anew.
    Snap(Zxid),
    /// The epoch that the leader proposes, the version of its protocol, and whatever it says beyond that.
    LeaderInfo(Zxid, i32, Bytes),
    /// The last transaction in a learner's log, and its epoch; `None`: it had accepted the proposed epoch before.
    AckEpoch(Zxid, Option<i32>),
    /// Something of a later protocol, which is to be ignored.
    Other(QuorumPacket),
}

/// The request of a learner's client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedRequest {
    /// The client's session.
    pub session: SessionId,
    /// The number by which the learner finds its transaction.
    pub cxid: Xid,
    /// What is asked for.
    pub op: OpCode,
    /// The request as the client sent it, without its header.
    pub body: Bytes,
    /// As whom the client is known.
    pub authinfo: Option<Arc<[Id]>>,
}

record! {
    /// A session that a learner has heard from.
    #[derive(Copy, Hash)]
    pub struct TouchedSession {
        /// Its id.
        pub id: SessionId,
        /// Its timeout in milliseconds.
        pub timeout: i32,
    }
}

/// Who a learner is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LearnerInfo {
    /// Its number.
    pub id: ServerId,
    /// The version of the protocol that it speaks: [`LearnerInfo::PROTOCOL`].
    pub protocol: i32,
    /// The version of its list of members; `None` from releases before 3.5.
    pub config_version: Option<i64>,
    /// Whatever it says beyond that. Apache ZooKeeper ignores it.
    pub extension: Bytes,
}

impl LearnerInfo {
    /// The version of the protocol since 3.4.
    pub const PROTOCOL: i32 = 0x1_0000;

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            id: ServerId::read(reader, "serverid")?,
            protocol: reader.int("protocolVersion")?,
            config_version: match reader.remaining() {
                0 => None,
                _ => Some(reader.long("configVersion")?),
            },
            extension: reader.rest(),
        })
    }

    fn write(&self, out: &mut BytesMut) {
        out.put_i64(self.id.0);
        out.put_i32(self.protocol);
        if let Some(version) = self.config_version {
            out.put_i64(version);
            out.put_slice(&self.extension);
        }
    }
}

impl QuorumMessage {
    /// Appends the packet to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        self.to_packet().encode(out);
    }

    /// The packet that says this.
    #[must_use]
    pub fn to_packet(&self) -> QuorumPacket {
        let packet = |kind, zxid| QuorumPacket {
            kind,
            zxid,
            data: None,
            authinfo: None,
        };
        let with_data = |kind, zxid, data: Bytes| QuorumPacket {
            data: Some(data),
            ..packet(kind, zxid)
        };
        let with_encoded = |kind, zxid, write: &dyn Fn(&mut BytesMut)| {
            let mut data = BytesMut::new();
            write(&mut data);
            with_data(kind, zxid, data.freeze())
        };
        match self {
            Self::Request(request) => QuorumPacket {
                authinfo: request.authinfo.as_deref().map(<[Id]>::to_vec),
                ..with_encoded(PacketKind::REQUEST, NO_ZXID, &|out| {
                    out.put_i64(request.session.0);
                    out.put_i32(request.cxid.0);
                    out.put_i32(request.op.0);
                    out.put_slice(&request.body);
                })
            },
            Self::Proposal(zxid, txn) => with_data(PacketKind::PROPOSAL, *zxid, txn.clone()),
            Self::Ack(zxid) => packet(PacketKind::ACK, *zxid),
            Self::Commit(zxid) => packet(PacketKind::COMMIT, *zxid),
            Self::Ping(zxid) => packet(PacketKind::PING, *zxid),
            // Java needs data here, if only none.
            Self::Pong(zxid, touched) => with_encoded(PacketKind::PING, *zxid, &|out| {
                touched.iter().for_each(|session| session.encode(out));
            }),
            Self::Revalidate(session) => {
                with_encoded(PacketKind::REVALIDATE, NO_ZXID, &|out| session.encode(out))
            }
            Self::Revalidated(session, is_valid) => {
                with_encoded(PacketKind::REVALIDATE, NO_ZXID, &|out| {
                    out.put_i64(session.0);
                    out.put_u8((*is_valid).into());
                })
            }
            Self::Sync => packet(PacketKind::SYNC, Zxid(0)),
            Self::Inform(zxid, txn) => with_data(PacketKind::INFORM, *zxid, txn.clone()),
            Self::CommitAndActivate(zxid, leader) => {
                with_encoded(PacketKind::COMMITANDACTIVATE, *zxid, &|out| {
                    out.put_i64(leader.0)
                })
            }
            Self::InformAndActivate(zxid, leader, txn) => {
                with_encoded(PacketKind::INFORMANDACTIVATE, *zxid, &|out| {
                    out.put_i64(leader.0);
                    out.put_slice(txn);
                })
            }
            Self::NewLeader(zxid, config) => {
                with_data(PacketKind::NEWLEADER, *zxid, config.clone())
            }
            Self::FollowerInfo(accepted, info) => {
                with_encoded(PacketKind::FOLLOWERINFO, *accepted, &|out| info.write(out))
            }
            Self::ObserverInfo(accepted, info) => {
                with_encoded(PacketKind::OBSERVERINFO, *accepted, &|out| info.write(out))
            }
            Self::UpToDate => packet(PacketKind::UPTODATE, NO_ZXID),
            Self::Diff(zxid) => packet(PacketKind::DIFF, *zxid),
            Self::Trunc(zxid) => packet(PacketKind::TRUNC, *zxid),
            Self::Snap(zxid) => packet(PacketKind::SNAP, *zxid),
            Self::LeaderInfo(epoch, protocol, extension) => {
                with_encoded(PacketKind::LEADERINFO, *epoch, &|out| {
                    out.put_i32(*protocol);
                    out.put_slice(extension);
                })
            }
            Self::AckEpoch(last_zxid, epoch) => {
                with_encoded(PacketKind::ACKEPOCH, *last_zxid, &|out| {
                    out.put_i32(epoch.unwrap_or(-1));
                })
            }
            Self::Other(packet) => packet.clone(),
        }
    }

    /// What a packet means.
    ///
    /// # Errors
    /// When it lacks something that its kind has.
    pub fn from_packet(packet: &QuorumPacket) -> Result<Self, DecodeError> {
        let zxid = packet.zxid;
        let data = packet.data.clone().unwrap_or_default();
        let record = packet.kind.name().unwrap_or("QuorumPacket");
        let mut reader = Reader::new(&data, record);
        Ok(match packet.kind {
            PacketKind::REQUEST => Self::Request(ForwardedRequest {
                session: SessionId::read(&mut reader, "sessionId")?,
                cxid: Xid::read(&mut reader, "cxid")?,
                op: OpCode(reader.int("type")?),
                body: reader.rest(),
                authinfo: packet.authinfo.as_deref().map(Arc::from),
            }),
            PacketKind::PROPOSAL => Self::Proposal(zxid, data),
            PacketKind::ACK => Self::Ack(zxid),
            PacketKind::COMMIT => Self::Commit(zxid),
            PacketKind::PING if packet.data.is_none() => Self::Ping(zxid),
            PacketKind::PING => {
                let mut touched = Vec::with_capacity(reader.remaining() / 12);
                while reader.remaining() > 0 {
                    touched.push(TouchedSession::read(&mut reader, "session")?);
                }
                Self::Pong(zxid, touched)
            }
            // The question has a timeout, the answer a byte.
            PacketKind::REVALIDATE if reader.remaining() == 9 => Self::Revalidated(
                SessionId::read(&mut reader, "sessionId")?,
                reader.boolean("valid")?,
            ),
            PacketKind::REVALIDATE => {
                Self::Revalidate(TouchedSession::read(&mut reader, "session")?)
            }
            PacketKind::SYNC => Self::Sync,
            PacketKind::INFORM => Self::Inform(zxid, data),
            PacketKind::COMMITANDACTIVATE => {
                Self::CommitAndActivate(zxid, ServerId::read(&mut reader, "leader")?)
            }
            PacketKind::INFORMANDACTIVATE => {
                let leader = ServerId::read(&mut reader, "leader")?;
                Self::InformAndActivate(zxid, leader, reader.rest())
            }
            PacketKind::NEWLEADER => Self::NewLeader(zxid, data),
            PacketKind::FOLLOWERINFO => Self::FollowerInfo(zxid, LearnerInfo::read(&mut reader)?),
            PacketKind::OBSERVERINFO => Self::ObserverInfo(zxid, LearnerInfo::read(&mut reader)?),
            PacketKind::UPTODATE => Self::UpToDate,
            PacketKind::DIFF => Self::Diff(zxid),
            PacketKind::TRUNC => Self::Trunc(zxid),
            PacketKind::SNAP => Self::Snap(zxid),
            PacketKind::LEADERINFO => {
                let protocol = reader.int("protocolVersion")?;
                Self::LeaderInfo(zxid, protocol, reader.rest())
            }
            PacketKind::ACKEPOCH => {
                let epoch = reader.int("currentEpoch")?;
                Self::AckEpoch(zxid, (epoch != -1).then_some(epoch))
            }
            _ => Self::Other(packet.clone()),
        })
    }
}
