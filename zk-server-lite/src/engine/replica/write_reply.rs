//! Encodes the replies to write requests.
//!
//! If this server prepared the transaction, it builds the reply from the prepared operations.
//! Otherwise, it decodes the transaction and builds the reply from that.

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Encode, Reader};
use zk_proto::session::{
    CreateResponse, GetDataResponse, MultiOp, MultiResult, PathResponse, ReplyHeader, StatResponse,
    put_multi_end,
};
use zk_proto::txn::{Txn, TxnHeader};
use zk_proto::{ErrorCode, OpCode, Stat};

use super::Clients;
use super::apply::TxnBody;
use super::conn::LeaderRequestKind;
use crate::engine::ConnId;
use crate::engine::classify::created_path;
use crate::engine::prep::outstanding::{OutstandingChanges, PreparedOp};

impl Clients {
    /// Sends the reply to the write request at the front of a connection's queue.
    ///
    /// The request's transaction must already have been applied.
    pub(super) fn reply_to_write(
        &mut self,
        conn: ConnId,
        txn: &TxnHeader,
        body: &TxnBody<'_>,
        op: OpCode,
        stats: &[Option<Stat>],
    ) {
        self.flush_notifications(conn);
        let is_multi = txn.op == OpCode::MULTI;
        let err = match body {
            TxnBody::Prepared(prepared) => match prepared.operations.clone().next() {
                Some(PreparedOp::Error(code)) if !is_multi => *code,
                _ => ErrorCode::OK,
            },
            TxnBody::Decoded(Txn::Error(code)) => *code,
            TxnBody::Decoded(_) => ErrorCode::OK,
        };
        let state = self.conns.get(&conn);
        let request = state.and_then(|state| state.queue.front_leader_request());
        let header = ReplyHeader {
            // The transaction of a forwarded request carries a cxid that this member assigned.
            xid: request.map_or(txn.cxid, |request| request.xid),
            zxid: txn.zxid,
            err,
        };
        let request_body = match request.map(|request| &request.kind) {
            Some(LeaderRequestKind::Forward(request)) if is_multi => request.body.clone(),
            _ => Bytes::new(),
        };
        self.write_reply(conn, header, |out| {
            let prepared = match body {
                TxnBody::Prepared(prepared) => prepared,
                TxnBody::Decoded(txn) => {
                    return put_reply_from_txn(txn, op, &request_body, stats, out);
                }
            };
            let mut operations = prepared.operations.clone();
            if is_multi {
                return put_multi_reply(operations, prepared.changes, stats, out);
            }
            let stat = stats.first().copied().flatten().unwrap_or_default();
            match operations.next() {
                Some(PreparedOp::Create { slot, .. }) => {
                    let path = prepared.changes.path(*slot).0.into();
                    if op == OpCode::CREATE {
                        PathResponse { path }.encode(out);
                    } else {
                        CreateResponse { path, stat }.encode(out);
                    }
                }
                Some(PreparedOp::SetData { data, .. }) if op == OpCode::RECONFIG => {
                    let data = data
                        .clone()
                        .map(|range| Bytes::copy_from_slice(&prepared.payload[range]));
                    GetDataResponse { data, stat }.encode(out);
                }
                Some(PreparedOp::SetData { .. } | PreparedOp::SetAcl { .. }) => {
                    StatResponse { stat }.encode(out);
                }
                // Error replies and replies to delete and closeSession have no body.
                _ => {}
            }
        });
    }
}

/// Encodes the reply body for a request of type `op`.
///
/// `txn` is the request's transaction, and `stats` holds the node stats produced by applying it.
fn put_reply_from_txn(
    txn: &Txn<'_>,
    op: OpCode,
    request_body: &Bytes,
    stats: &[Option<Stat>],
    out: &mut BytesMut,
) {
    let stat = stats.first().copied().flatten().unwrap_or_default();
    match txn {
        Txn::Multi(txns) => put_multi_reply_from_txns(txns, request_body, stats, out),
        Txn::Reconfig(set) => {
            let data = set.data.as_deref().map(Bytes::copy_from_slice);
            GetDataResponse { data, stat }.encode(out);
        }
        Txn::SetData(_) | Txn::SetAcl(_) => StatResponse { stat }.encode(out),
        _ => match created_path(txn) {
            Some(path) if op == OpCode::CREATE => PathResponse { path }.encode(out),
            Some(path) => CreateResponse { path, stat }.encode(out),
            // Error replies and replies to delete and closeSession have no body.
            None => {}
        },
    }
}

fn put_multi_reply_from_txns(
    txns: &[Txn<'_>],
    request_body: &Bytes,
    stats: &[Option<Stat>],
    out: &mut BytesMut,
) {
    let mut request = Reader::new(request_body, "MultiRequest");
    let failed = txns.iter().any(|txn| matches!(txn, Txn::Error(_)));
    for (index, txn) in txns.iter().enumerate() {
        let stat = stats.get(index).copied().flatten().unwrap_or_default();
        // A create2 operation is logged as a plain create, so check the original request to see
        // whether the reply needs a `Stat`.
        let wants_stat = matches!(
            MultiOp::decode_next(&mut request),
            Ok(Some(MultiOp::Create2(_)))
        );
        let result = match txn {
            Txn::Error(code) => MultiResult::Error(*code),
            // In a failed multi, the operations that precede the failure are logged but never
            // applied.
            _ if failed => MultiResult::Error(ErrorCode::OK),
            Txn::Create(create) if !wants_stat => MultiResult::Create(create.path.clone()),
            Txn::SetData(_) => MultiResult::SetData(stat),
            Txn::Check(_) => MultiResult::Check,
            _ => match created_path(txn) {
                Some(path) => MultiResult::Create2(path, stat),
                None => MultiResult::Delete,
            },
        };
        result.encode(out);
    }
    put_multi_end(out);
}

/// Encodes the reply body for a multi from its prepared operations and the resulting stats.
fn put_multi_reply<'a>(
    operations: impl Iterator<Item = &'a PreparedOp>,
    changes: &OutstandingChanges,
    stats: &[Option<Stat>],
    out: &mut BytesMut,
) {
    for (operation, stat) in operations.zip(stats) {
        let stat = stat.unwrap_or_default();
        let result = match operation {
            PreparedOp::Create {
                op: OpCode::CREATE,
                slot,
                ..
            } => MultiResult::Create(changes.path(*slot).0.into()),
            PreparedOp::Create { slot, .. } => {
                MultiResult::Create2(changes.path(*slot).0.into(), stat)
            }
            PreparedOp::SetData { .. } => MultiResult::SetData(stat),
            PreparedOp::Check => MultiResult::Check,
            PreparedOp::Error(code) => MultiResult::Error(*code),
            // `SetAcl` and `Encoded` never occur in a multi.
            PreparedOp::Delete { .. } | PreparedOp::SetAcl { .. } | PreparedOp::Encoded => {
                MultiResult::Delete
            }
        };
        result.encode(out);
    }
    put_multi_end(out);
}
