//! Request encoding and reply decoding for the simulated clients.

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Encode, Reader, Ustring};
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, CheckVersionRequest, Children2Response, CreateRequest,
    DeleteRequest, GetDataResponse, MultiOp, MultiRequest, MultiResponse, MultiResult, PathRequest,
    PathResponse, PathWatchRequest, RequestHeader, SetAclRequest, SetDataRequest, SetWatches2,
    StatResponse,
};
use zk_proto::{Acl, CreateMode, DecodeError, ErrorCode, OpCode, Xid};

use crate::checks::{Read, ReplyBody, Request, Write, hash_name};

/// Encodes `request` with its header.
pub(super) fn encode(xid: Xid, request: &Request) -> Bytes {
    let mut out = BytesMut::new();
    let op = op(request);
    RequestHeader { xid, op }.encode(&mut out);
    match request {
        Request::Write(Write::SetAcl { path }) => {
            // This differs from the ACL set at creation but still grants full access.
            let acl = vec![Acl::open_unsafe(), Acl::read_unsafe()];
            SetAclRequest {
                path: path.as_str().into(),
                acl: Some(acl),
                version: -1,
            }
            .encode(&mut out);
        }
        Request::Write(write) => write_op(write).encode(&mut out),
        Request::Multi(writes) => {
            let ops = writes.iter().map(write_op).collect();
            MultiRequest { ops }.encode(&mut out);
        }
        Request::Read(_, path, watch) => PathWatchRequest {
            path: path.as_str().into(),
            watch: *watch,
        }
        .encode(&mut out),
        Request::Sync => PathRequest { path: "/".into() }.encode(&mut out),
        Request::AddWatch(path, is_recursive) => AddWatchRequest {
            path: path.as_str().into(),
            mode: match is_recursive {
                true => AddWatchMode::PERSISTENT_RECURSIVE,
                false => AddWatchMode::PERSISTENT,
            },
        }
        .encode(&mut out),
        Request::SetWatches(since, watches) => {
            fn list(paths: &std::collections::BTreeSet<String>) -> Option<Vec<Ustring<'_>>> {
                Some(paths.iter().map(|path| path.as_str().into()).collect())
            }
            SetWatches2 {
                relative_zxid: *since,
                data_watches: list(&watches.data),
                exist_watches: list(&watches.exist),
                child_watches: list(&watches.child),
                persistent_watches: list(&watches.persistent),
                persistent_recursive_watches: list(&watches.recursive),
            }
            .encode(&mut out);
        }
        Request::CloseSession | Request::Ping => {}
    }
    out.freeze()
}

fn op(request: &Request) -> OpCode {
    match request {
        Request::Write(Write::SetAcl { .. }) => OpCode::SET_ACL,
        Request::Write(write) => write_op(write).op(),
        Request::Multi(_) => OpCode::MULTI,
        Request::Read(Read::Exists, ..) => OpCode::EXISTS,
        Request::Read(Read::Data, ..) => OpCode::GET_DATA,
        Request::Read(Read::Children, ..) => OpCode::GET_CHILDREN2,
        Request::Sync => OpCode::SYNC,
        Request::AddWatch(..) => OpCode::ADD_WATCH,
        Request::SetWatches(..) => OpCode::SET_WATCHES2,
        Request::CloseSession => OpCode::CLOSE_SESSION,
        Request::Ping => OpCode::PING,
    }
}

fn write_op(write: &Write) -> MultiOp<'_> {
    match write {
        Write::Create {
            path,
            data,
            is_ephemeral,
            is_sequential,
        } => MultiOp::Create(CreateRequest {
            path: path.as_str().into(),
            data: Some(data.clone()),
            acl: Some(vec![Acl::open_unsafe()]),
            flags: match (is_ephemeral, is_sequential) {
                (false, false) => CreateMode::Persistent,
                (false, true) => CreateMode::PersistentSequential,
                (true, false) => CreateMode::Ephemeral,
                (true, true) => CreateMode::EphemeralSequential,
            }
            .flags(),
        }),
        Write::Delete { path, version } => MultiOp::Delete(DeleteRequest {
            path: path.as_str().into(),
            version: *version,
        }),
        Write::Set {
            path,
            data,
            version,
        } => MultiOp::SetData(SetDataRequest {
            path: path.as_str().into(),
            data: Some(data.clone()),
            version: *version,
        }),
        Write::Check { path, version } => MultiOp::Check(CheckVersionRequest {
            path: path.as_str().into(),
            version: *version,
        }),
        Write::SetAcl { .. } => unreachable!("a multi cannot contain setACL"),
    }
}

/// Decodes the body of the reply to `request`.
pub(super) fn decode(
    request: &Request,
    err: ErrorCode,
    reader: &mut Reader<'_>,
) -> Result<ReplyBody, DecodeError> {
    if err != ErrorCode::OK {
        return Ok(ReplyBody::Empty);
    }
    Ok(match request {
        Request::Write(Write::Create { .. }) => {
            ReplyBody::Path(PathResponse::decode(reader)?.path.or_empty().to_owned())
        }
        Request::Write(Write::Set { .. }) | Request::Read(Read::Exists, ..) => {
            ReplyBody::Node(StatResponse::decode(reader)?.stat, None)
        }
        Request::Read(Read::Data, ..) => {
            let GetDataResponse { data, stat } = Decode::decode(reader)?;
            ReplyBody::Node(stat, data)
        }
        Request::Read(Read::Children, ..) => {
            let names = Children2Response::decode(reader)?.children;
            let names = names.unwrap_or_default();
            let hashes = names.iter().map(|name| hash_name(name.or_empty()));
            ReplyBody::Children(names.len(), hashes.fold(0, u64::wrapping_add))
        }
        Request::Multi(_) => {
            let results = MultiResponse::decode(reader)?.results;
            let codes = results.iter().map(|result| match result {
                MultiResult::Error(code) => *code,
                _ => ErrorCode::OK,
            });
            ReplyBody::Multi(codes.collect())
        }
        _ => ReplyBody::Empty,
    })
}
